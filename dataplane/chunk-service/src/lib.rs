//! The chunk service: the transport of the engine's [chunk protocol](ashlar_engine::protocol) between nodes.
//!
//! * [`serve`] passes the requests that one reactor receives to the reactors that execute them.
//! * [`Clients`] gives the lanes of one reactor their links to other nodes, each over a [`Connection`].
//!
//! `docs/design/chunk-service.md` describes the protocol and its guarantees.
//!
//! **Architecture invariant:** this crate has no `unsafe` and does all I/O through the environment.

mod clients;
mod connection;
mod intake;
mod wire;

use ashlar_peer::{Encryption, Service, ServiceId};

pub use clients::{Clients, Cluster};
pub use connection::Connection;
pub use intake::serve;
#[doc(hidden)]
pub use wire::fuzz;

/// All requests use one service, because a seal must not overtake the appends before it.
const CHUNKS: ServiceId = ServiceId::new(4).unwrap();

/// The flow control window per connection, in bytes: the largest log records in flight of 8 lanes.
const WINDOW_BYTES: u32 = 64 << 20;

/// Returns the service that the endpoint of [`serve`] must offer.
#[must_use]
pub const fn service(encryption: Encryption) -> Service {
    Service { id: CHUNKS, window_bytes: WINDOW_BYTES, encryption }
}
