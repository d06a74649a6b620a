//! The errors of a member.

use ashlar_consensus::storage::{StorageError, StorageErrorKind};
use ashlar_consensus::{DecodeError, MembershipError, Rejection, StoreError};
use ashlar_env::net::NetError;
use ashlar_peer::ConnectionError;

/// The reason why a request to a running member failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request had no effect.
    #[error(transparent)]
    Rejected(Rejection),
    /// The request was sent, and then timed out or the member halted. It is applied at most once.
    #[error("a majority of the voters did not confirm the change in time; it may still take effect")]
    Unknown,
    /// This node cannot write to its store. It recovers when the cause is resolved.
    #[error("{error}")]
    Storage {
        /// The failure of the latest write.
        error: StorageError,
        /// True if the request will never be applied. Otherwise it is applied at most once.
        is_outcome_known: bool,
    },
    /// A change of membership was committed and had no effect.
    #[error(transparent)]
    Membership(MembershipError),
    /// The member had halted, and the request had no effect.
    #[error(transparent)]
    Halted(Halt),
    /// The request needs a peer listener.
    #[error("this node does not listen for peers; configure a cluster address and restart it")]
    NoListener,
}

impl Error {
    /// Returns true if the request had no effect and never will.
    #[must_use]
    pub fn is_outcome_known(&self) -> bool {
        !matches!(self, Self::Unknown | Self::Storage { is_outcome_known: false, .. })
    }
}

/// The reason why a member has ended its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Halt {
    /// [`Member::stop`](crate::Member::stop) was called.
    #[error("this node is shutting down")]
    Stopped,
    /// The cluster has removed this node.
    #[error("this node was removed from the cluster; to use it again, join with an empty data directory")]
    Removed,
    /// Another process has this node's identity, and the peers have accepted it first.
    #[error(
        "another process is running as this node, so its data directory was copied; stop one of them, and join \
         the copy with an empty data directory"
    )]
    Duplicate,
    /// The store lacks entries that this node has acknowledged.
    #[error(
        "the data directory is older than the changes that this node has acknowledged, so it was copied or \
         restored; remove the node from the cluster, and join it with an empty data directory"
    )]
    RolledBack,
    /// The cluster has moved on to a version that this node does not support.
    #[error(
        "the cluster has a later version than this node supports; upgrade the node, or raise cluster.max_version"
    )]
    Outdated,
    /// The committed log entry with this index cannot be decoded.
    #[error(
        "this release cannot decode entry {0} of the cluster's log, and has applied only the entries before it; \
         install the release that the other nodes run, and restart the node"
    )]
    UndecodableEntry(u64),
    /// The leader's snapshot cannot be decoded.
    #[error(
        "this release cannot decode the cluster's state, and has not replaced its own; install the release that the \
         other nodes run, and restart the node"
    )]
    UndecodableSnapshot,
    /// The executor dropped a write.
    #[error("the thread that writes the control state has ended; restart the node")]
    StorageLost,
}

/// The reason why a member did not start. The start may be repeated with the same store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// The store cannot be read or created, or is corrupt.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The peer address cannot be bound.
    #[error("cannot accept connections from peers: {0}")]
    Listen(NetError),
    /// No node of the token admitted this one.
    #[error("cannot join the cluster: {0}")]
    Join(ConnectionError),
    /// The node has joined, but the leader has not sent it the state within the timeout.
    #[error(
        "this node has joined the cluster but has not received its state; check that a majority of the voters \
         is running and can connect to this node's cluster address, then start it again"
    )]
    NoState,
    /// The member halted while it started.
    #[error(transparent)]
    Halted(Halt),
    /// The configuration or the kind of start does not fit the store, which was not changed.
    #[error("{0}")]
    Invalid(String),
}

impl StartError {
    /// Returns the failure of the store, if that is the cause.
    #[must_use]
    pub fn storage(&self) -> Option<&StorageError> {
        if let Self::Storage(error) = self { Some(error) } else { None }
    }

    pub(crate) fn invalid(problem: &str) -> Self {
        Self::Invalid(problem.to_owned())
    }
}

/// Returns the error for invalid records.
pub(crate) fn corrupt(cause: impl std::fmt::Display) -> StorageError {
    let message = format!("the control state is corrupt, or from a newer release: {cause}");
    StorageError { kind: StorageErrorKind::Corrupt, message }
}

/// Returns the error for intact records that this release cannot decode.
pub(crate) fn undecodable(cause: &str) -> StorageError {
    let message = format!("this release cannot decode the control state: {cause}");
    StorageError { kind: StorageErrorKind::Version, message }
}

impl From<StoreError> for StartError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Storage(error) => Self::Storage(error),
            StoreError::Corrupt(cause) => corrupt(cause).into(),
            StoreError::Undecodable(cause) => undecodable(&cause).into(),
            // The identity is written atomically with the first records of Raft.
            StoreError::Empty | StoreError::NotEmpty => corrupt("a record is missing").into(),
            StoreError::Config(_) | StoreError::Invalid(_) => Self::Invalid(error.to_string()),
        }
    }
}

impl From<DecodeError> for StartError {
    fn from(error: DecodeError) -> Self {
        corrupt(error).into()
    }
}
