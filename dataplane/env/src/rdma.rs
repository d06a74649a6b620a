//! The passive side of RDMA reliable connections: rdma-core in production, a model in the simulator.
//!
//! A peer can only send messages. It never gets a key to this node's memory, so all data moves on this side's
//! initiative, and into or out of buffers that the queue pair owns meanwhile.

use core::net::SocketAddr;
use std::any::Any;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use crate::buf::{Buf, BufMut};
use crate::net::NetError;

/// The size of every message that this side sends, in bytes.
pub const SEND_BYTES: usize = 16;

/// A step of connection management, which may take milliseconds.
pub type Pending<T> = Pin<Box<dyn Future<Output = Result<T, NetError>>>>;

/// One reactor's access to the machine's RDMA devices.
pub trait Rdma {
    /// Listens at `address`. RDMA's port numbers are independent of those of TCP.
    fn listen_rdma(&self, address: SocketAddr) -> Pending<Box<dyn RdmaListener>>;

    /// Accepts a request of any reactor's listener, with all receive buffers posted. The queue pair belongs to this
    /// reactor.
    fn accept_rdma(&self, request: ConnectRequest, setup: Setup) -> Pending<Box<dyn QueuePair>>;

    /// Rejects a request, and tells the peer `private_data`.
    fn reject_rdma(&self, request: ConnectRequest, private_data: &[u8]);
}

/// A listening address. Its connections outlive it.
pub trait RdmaListener {
    /// Polls for the next request. An error is final: the device or the address is gone.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Result<ConnectRequest, NetError>>;
}

/// A peer's request for a connection. Dropping it rejects the request.
pub struct ConnectRequest {
    /// The peer's address.
    pub peer: SocketAddr,
    /// The address that the peer connected to.
    pub local: SocketAddr,
    /// The peer's parameters for the upper protocol, possibly with padding. Untrusted.
    pub private_data: Vec<u8>,
    /// The number of concurrent RDMA READs that both the peer and the local device support.
    pub read_depth: u8,
    /// The implementation's state.
    pub handle: Box<dyn Any + Send>,
}

/// The dimensions of a queue pair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    /// The number of receive buffers.
    pub receives: u16,
    /// The size of each, in bytes. A longer message breaks the connection.
    pub receive_bytes: usize,
    /// The maximum number of incomplete sends, writes and reads together.
    pub send_depth: u16,
    /// The maximum number of incomplete reads; at most [`ConnectRequest::read_depth`].
    pub read_depth: u8,
    /// This side's parameters for the upper protocol.
    pub private_data: Vec<u8>,
}

/// Memory of the peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoteMemory {
    /// The address of the first byte.
    pub address: u64,
    /// The key that grants access.
    pub key: u32,
}

/// A work request. Sends, writes and reads reach the peer, and complete, in the order in which they were posted.
#[derive(Debug)]
pub enum Work {
    /// Posts the receive buffer with this index again, before any later send.
    Receive(u16),
    /// Sends a message.
    Send {
        /// The message.
        message: [u8; SEND_BYTES],
        /// A key of the peer to invalidate, if the device can.
        invalidate: Option<u32>,
    },
    /// Writes the data to the peer's memory (RDMA WRITE). Without data, the key is not checked.
    Write(Buf, RemoteMemory),
    /// Fills the buffer from the peer's memory (RDMA READ).
    Read(BufMut, RemoteMemory),
}

/// A successful work request.
#[derive(Debug)]
pub enum Completion {
    /// The receive buffer with this index has a message; see [`QueuePair::message`].
    Received(u16),
    /// The peer's device has acknowledged a message.
    Sent,
    /// The peer's device has acknowledged this data.
    Written(Buf),
    /// This buffer has been filled.
    Read(BufMut),
}

/// A connection. One task uses it. Dropping it disconnects, and frees the buffers of incomplete work once the device
/// no longer accesses them.
pub trait QueuePair {
    /// Queues `work` for [`Self::submit`].
    ///
    /// # Panics
    /// May panic if `work` exceeds a depth of the [`Setup`], or names a receive buffer that is already posted.
    fn post(&mut self, work: Work);

    /// Passes all posted work to the device. A failure is reported by [`Self::poll`].
    fn submit(&mut self);

    /// Polls for the next completion. An error is final: the peer has disconnected, does not respond, or has refused
    /// an access.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Completion, NetError>>;

    /// Returns the message in the receive buffer with this index.
    ///
    /// # Panics
    /// If the buffer is posted.
    fn message(&self, index: u16) -> &[u8];
}
