//! The chunk service: the transport of the engine's [chunk protocol](ashlar_engine::protocol) between nodes.
//!
//! * [`serve`] passes the requests that one reactor receives to the reactors that execute them.
//! * [`serve_pulls`] executes the pulls that it receives.
//! * [`Clients`] gives the lanes of one reactor their links to other nodes, each over a [`Connection`].
//!
//! `docs/design/chunk-service.md` describes the protocol and its guarantees.
//!
//! **Architecture invariant:** this crate has no `unsafe` and does all I/O through the environment.

mod clients;
mod connection;
mod intake;
mod pulls;
mod wire;

use ashlar_peer::{Encryption, Service, ServiceId};

pub use clients::{Clients, Cluster};
pub use connection::Connection;
pub use intake::serve;
pub use pulls::serve_pulls;
#[doc(hidden)]
pub use wire::fuzz;

/// All requests but pulls use one service, because a seal must not overtake the appends before it.
const CHUNKS: ServiceId = ServiceId::new(4).unwrap();

/// The flow control window per connection, in bytes: the largest log records in flight of 8 lanes.
const WINDOW_BYTES: u32 = 64 << 20;

/// A pull waits for reads on another node, which may be pulling from this one. Pulls therefore have a window of their own.
const PULLS: ServiceId = ServiceId::new(5).unwrap();

/// The window for pulls, in bytes. It admits 256 of them, which is more than an owner sends to one node.
const PULL_WINDOW_BYTES: u32 = 1 << 20;

/// Returns the services that the endpoint of [`serve`] and of [`serve_pulls`] must offer, in that order.
#[must_use]
pub const fn services(encryption: Encryption) -> [Service; 2] {
    [
        Service { id: CHUNKS, window_bytes: WINDOW_BYTES, encryption },
        Service { id: PULLS, window_bytes: PULL_WINDOW_BYTES, encryption },
    ]
}
