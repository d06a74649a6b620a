//! Messages between reactors.

use std::collections::BTreeSet;

use ashlar_target_common::dispatcher;
pub use ashlar_target_common::dispatcher::ConnectionId;

use crate::login::Established;
use crate::login::parameters::Parameters;
use crate::wire::LoginStatus;

/// A message between two reactors; `A` is an accepted connection.
pub type Message<A> = dispatcher::Message<A, RoutedRequest, Reply>;

/// A request and the connection that sent it.
pub type RoutedRequest = (ConnectionId, Request);

/// A request from a connection to the session registry.
#[derive(Debug)]
pub enum Request {
    /// Registers a session. Sent at most once per connection.
    Register(Box<Established>),
    /// The connection has closed, so the session can no longer be confirmed. Its operations are draining.
    Closed,
    /// The connection has closed and none of its operations can still take effect.
    Disconnected,
    /// Quiesces all other sessions that reach the same volumes, through any target: their earlier commands
    /// must finish or be aborted.
    Quiesce {
        /// The tag of the task management function.
        tag: u32,
        /// The LUN in this session's target; `None` for all LUNs.
        lun: Option<u16>,
    },
    /// Ends all sessions of the target, including this one.
    EndAll,
    /// The [`Reply::Quiesce`] with this job number has completed.
    Quiesced(u64),
    /// The initiator has proved each [`Reply::Confirm`] up to this number.
    Confirmed(u64),
    /// The initiator cannot prove a [`Reply::Confirm`], because it does not respond to pings.
    IgnoresPings,
}

/// A message from the registry or the server to a connection.
#[derive(Debug)]
pub enum Reply {
    /// The result of registering the session.
    Registered(Result<Registration, LoginStatus>),
    /// Quiesce the commands on some or all logical units, then send [`Request::Quiesced`].
    Quiesce {
        /// The job number to report.
        job: u64,
        /// The LUNs in this session's target; `None` for all LUNs.
        luns: Option<BTreeSet<u16>>,
    },
    /// All other sessions have been quiesced.
    AllQuiesced {
        /// The tag of the task management function.
        tag: u32,
    },
    /// The logical units have been reset.
    ResetDone {
        /// The tag of the task management function.
        tag: u32,
    },
    /// Ping the initiator for the confirmation with this number.
    Confirm(u64),
    /// The session must end.
    End,
    /// The node is shutting down.
    Drain,
}

/// A registered session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The TSIH; never 0.
    pub tsih: u16,
    /// The session number, unique for the lifetime of the node; never 0.
    pub session: u64,
    /// The effective parameters. A reinstated connection inherits the session-wide values.
    pub parameters: Parameters,
}
