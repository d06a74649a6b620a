//! The data plane of a node, assembled from the engine, the volumes and both targets.
//!
//! A [`Node`] is generic over its [`Platform`]: the `ashlar` binary supplies Linux, and the simulator supplies
//! a model. It runs on the platform's control reactor, next to the control task, and implements the control
//! plane's `DataPlane` interface. Host I/O runs on the data reactors and never passes through it.
//!
//! `data` runs on the data reactors, and knows nothing of `control`, which runs on the control reactor. `control`
//! sees only the trait objects of `data::interface`, so [`Node`] and [`start_reactor`] can be instantiated in
//! different crates, and optimised differently.
//!
//! **Architecture invariant:** this crate reaches disks, sockets, clocks and other reactors only through
//! `ashlar-env` and [`Platform`]. It has no threads and no process-wide state, so many nodes can share one
//! simulation.

mod control;
mod counters;
mod data;
#[cfg(feature = "testing")]
pub mod objects;
mod ownership;
pub mod platform;
mod recorded;
mod settings;

pub use control::exports::{Addresses, CannotListen};
pub use control::node::Node;
pub use counters::EngineCounters;
pub use counters::{Counters, StorageCounters, TargetCounters, ThrottleRow, ThrottleTable};
pub use data::engine::check_offline;
pub use data::engine::lane_record::engine_lane_record;
pub use data::{operation_future_bytes, start_reactor};
pub use platform::Platform;
pub use platform::message::Message;
pub use settings::Protocol;
pub use settings::{FlowLimits, Planted, Settings, TargetLimits};
