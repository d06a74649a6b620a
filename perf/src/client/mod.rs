//! An NVMe/TCP host on plain non-blocking sockets.
//!
//! The host also serves to test the target, so it is strict: any protocol violation by the controller ends
//! the connection with a descriptive error. It uses a minimal feature set: one outstanding R2T per command,
//! in-order data, and digests only on request.
//!
//! Polling a [`Queue`] never spawns a thread or sleeps. The blocking helpers ([`Queue::call`] and all of
//! [`Controller`]) yield the CPU between polls and time out at a deadline.

mod controller;
pub(crate) mod error;
pub mod fabrics;
pub mod io;
mod queue;
pub mod raw;
mod rx;
pub(crate) mod tx;

pub use controller::{Controller, HostOptions, KeepAliveThread, Namespace};
pub use error::{ClientError, Result};
pub use queue::{Completion, Data, Queue, QueueOptions, Reply, Shape};
pub use rx::RX_BYTES;

use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

/// Which digests a connection carries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digests {
    /// CRC32C over every header.
    pub header: bool,
    /// CRC32C over the data of every PDU that has any.
    pub data: bool,
}

impl Digests {
    /// No digests.
    pub const NONE: Self = Self { header: false, data: false };
    /// Both digests.
    pub const BOTH: Self = Self { header: true, data: true };

    /// Encodes the DGST field of ICReq and ICResp.
    #[must_use]
    pub const fn field(self) -> u8 {
        self.header as u8 | (self.data as u8) << 1
    }

    /// Returns the size of the header digest in bytes.
    pub(crate) const fn header_bytes(self) -> usize {
        if self.header { 4 } else { 0 }
    }

    /// Returns the size of the data digest in bytes.
    pub(crate) const fn data_bytes(self) -> usize {
        if self.data { 4 } else { 0 }
    }
}

/// Connects to `addr` within `timeout`, with Nagle's algorithm disabled.
///
/// # Errors
/// If the name does not resolve, or none of its addresses accepts the connection.
pub fn dial(addr: &str, timeout: Duration) -> Result<TcpStream> {
    let mut last = None;
    for to in addr.to_socket_addrs()? {
        match TcpStream::connect_timeout(&to, timeout) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                return Ok(stream);
            }
            Err(error) => last = Some(error),
        }
    }
    Err(last.map_or_else(|| ClientError::Setup(format!("{addr} has no address")), ClientError::Io))
}
