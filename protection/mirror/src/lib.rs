//! Asynchronous mirroring of volume groups between clusters. `docs/design/mirror.md` has the design.
//!
//! Each node has one [`MirrorService`]. It reaches the clock through a [`Runtime`] and other clusters through a [`Link`], so
//! the same code runs in a process and in the simulator.
//!
//! | Module | Contents |
//! |---|---|
//! | `wire` | the messages between clusters |
//! | `remotes` | calls to remotes, and their last known status |
//! | `server` | the answers to remotes |
//! | `pairing`, `commands` | the requests of operators |
//! | `supervisor`, `worker` | the background work |
//! | `views` | status, lag and findings |

mod commands;
mod environment;
mod pairing;
mod remotes;
mod server;
mod service;
mod supervisor;
mod views;
mod windows;
mod wire;
mod worker;

pub use environment::{Endpoint, Link, Runtime};
pub use service::{MirrorService, PlantedBug};
pub use views::Overview;
pub use wire::{RESPONSE_BYTES_MAX, decode_any};
