//! The target's messages between reactors.

use std::sync::Arc;

use ashlar_env::rdma::{ConnectRequest, Setup};
use ashlar_env::reservation::Notice;
use ashlar_target_common::admission::ConnectionPermit;
use ashlar_target_common::dispatcher;

use crate::controller_manager::{ConnectError, ConnectedQueue, ConnectionId, Endpoints, IoError};
use crate::wire::{Cqe, Sqe};

/// A message between two reactors; `A` is an accepted connection.
pub type Message<A> = dispatcher::Message<A, Routed, Reply>;

/// A message for the server on a reactor.
pub enum Routed {
    /// For the controller manager.
    Manager(Request),
    /// An admitted RDMA connection, which the reactor is to accept and serve.
    Rdma(Box<(ConnectRequest, Setup)>, ConnectionPermit),
}

/// A request from a connection to the controller manager.
pub enum Request {
    /// A Connect command.
    Connect {
        /// The requesting connection.
        connection: ConnectionId,
        /// The connection's addresses.
        endpoints: Endpoints,
        /// Submission queue entry.
        sqe: Box<Sqe>,
        /// Connect data.
        data: Box<[u8]>,
    },
    /// An admin or Fabrics command.
    Command {
        /// The requesting connection.
        connection: ConnectionId,
        /// Submission queue entry.
        sqe: Box<Sqe>,
        /// Host-to-controller data.
        data: Box<[u8]>,
    },
    /// The host has reused the CID of an Asynchronous Event Request. Answered by [`Reply::Abandoned`].
    Abandon {
        /// The requesting connection.
        connection: ConnectionId,
        /// CID of the abandoned request.
        cid: u16,
    },
    /// A connection has ended.
    Disconnected {
        /// The connection.
        connection: ConnectionId,
    },
    /// Reservation notices to deliver to hosts.
    Notices(Box<[Notice]>),
    /// An I/O command has failed.
    IoError {
        /// The connection that received the command.
        connection: ConnectionId,
        /// The command and its status.
        error: IoError,
    },
}

/// A message from the controller manager to a connection.
pub enum Reply {
    /// The result of Connect. A rejection includes the Connect data.
    Connected(Result<Arc<ConnectedQueue>, (ConnectError, Box<[u8]>)>),
    /// The host has authenticated, and the queue may start.
    Authenticated(Arc<ConnectedQueue>),
    /// An authentication transaction has failed for this reason.
    AuthenticationFailed(&'static str),
    /// A command has completed.
    Complete {
        /// Command identifier.
        cid: u16,
        /// Completion queue entry.
        cqe: Cqe,
        /// Data to send before the completion.
        data: Option<Arc<[u8]>>,
    },
    /// No completion of the abandoned request follows this reply.
    Abandoned,
    /// The connection must close.
    Close,
}
