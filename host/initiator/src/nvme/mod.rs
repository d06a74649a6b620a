//! An NVMe/TCP host on plain non-blocking sockets.
//!
//! The host also serves to test the target, so it is strict: any protocol violation by the controller ends
//! the connection with a descriptive error. It uses a minimal feature set: one outstanding R2T per command,
//! in-order data, and digests only on request.
//!
//! Polling a [`Queue`] never spawns a thread or sleeps. The blocking helpers ([`Queue::call`] and all of
//! [`Controller`]) wait on the socket between polls and time out at a deadline.

mod authentication;
mod controller;
pub mod fabrics;
pub mod io;
mod queue;
pub mod raw;
mod rx;
mod socket;

pub use ashlar_nvmeof::view::{DhchapKey, DhchapKeys, TlsKey};
pub use controller::{Controller, HostOptions, KeepAliveThread, Namespace};
pub use queue::{Completion, Data, Queue, QueueOptions, Reply, Shape};
pub use rx::RX_BYTES;
pub use socket::Socket;

pub use crate::{ClientError, Digests, Result, dial, wait_readable};
