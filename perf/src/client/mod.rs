//! An NVMe/TCP host on plain non-blocking sockets.
//!
//! The host also serves to test the target, so it is strict: any protocol violation by the controller ends
//! the connection with a descriptive error. It uses a minimal feature set: one outstanding R2T per command,
//! in-order data, and digests only on request.
//!
//! Polling a [`Queue`] never spawns a thread or sleeps. The blocking helpers ([`Queue::call`] and all of
//! [`Controller`]) wait on the socket between polls and time out at a deadline.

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
use std::os::fd::BorrowedFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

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

/// Sleeps until one of `sockets` is readable or closed, for at most `timeout`.
pub(crate) fn wait_readable<const N: usize>(sockets: [BorrowedFd<'_>; N], timeout: Duration) {
    let mut sockets = sockets.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN));
    let timeout = Timespec { tv_sec: timeout.as_secs() as _, tv_nsec: timeout.subsec_nanos().into() };
    // An early return is harmless, because callers poll their sockets in a loop.
    let _ = poll(&mut sockets, Some(&timeout));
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
