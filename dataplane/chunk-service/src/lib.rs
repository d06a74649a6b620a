//! The chunk service, through which a lane stores replicas on other nodes.
//!
//! * [`Server`] offers a node's pool, on the pool's reactor.
//! * [`Relay`] offers it on any other reactor, through the [`RelayServer`].
//! * [`Clients`] gives the lanes of one reactor their stores on other nodes.
//!
//! `docs/design/chunk-service.md` describes the protocol and its guarantees.
//!
//! **Architecture invariant:** this crate has no `unsafe` and does all I/O through the environment.

mod clients;
mod intake;
mod link;
mod relay;
mod server;
mod store;
mod wire;

use ashlar_engine::chunks::StoreError;
use ashlar_env::disk::DiskError;
use ashlar_peer::{Encryption, Service, ServiceId};

pub use clients::{Clients, Cluster};
pub use relay::{Relay, RelayMessage, RelayServer};
pub use server::Server;
#[doc(hidden)]
pub use wire::fuzz;

/// All requests use one service, because a seal must not overtake the appends before it.
const CHUNKS: ServiceId = ServiceId::new(4).unwrap();

/// The flow control window per connection, in bytes: the largest log records in flight of 8 lanes.
const WINDOW_BYTES: u32 = 64 << 20;

/// The error of a store that is unreachable, or that cannot tell.
const GONE: StoreError = StoreError::Disk(DiskError::Gone);

/// Returns the service that the endpoint of a [`Server`] or a [`Relay`] must offer.
#[must_use]
pub const fn service(encryption: Encryption) -> Service {
    Service { id: CHUNKS, window_bytes: WINDOW_BYTES, encryption }
}
