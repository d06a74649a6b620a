//! The errors of connections and calls.

use ashlar_env::net::NetError;

use crate::identity::NodeId;
use crate::ids::ServiceId;

/// The reason that a server gives for refusing a connection or a join.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The two nodes have no protocol version in common.
    #[error(
        "no common protocol version: the server supports {min} to {max}; run the same release on both nodes. A \
         development build cannot be upgraded in place: back up its volumes and restore them \
         into a new cluster"
    )]
    Version {
        /// The server's oldest version.
        min: u16,
        /// The server's newest version.
        max: u16,
    },
    /// The client has no certificate for the node that it claims to be, or a joiner does not hold its key.
    #[error("the client has not proved the identity that it claims")]
    NotAuthenticated,
    /// The server's control state does not list the client.
    #[error("the server does not list this node as a member of the cluster")]
    NotMember,
    /// The server cannot handle the request now. A later attempt, or another node, may succeed.
    #[error("the server is busy or has no quorum; try again")]
    Unavailable,
    /// The cluster did not issue the token, or has revoked it.
    #[error("the cluster does not know this join token; create a new one")]
    UnknownToken,
    /// Another node has joined with the token.
    #[error("another node has already used this join token; create a new one")]
    TokenUsed,
    /// The token has expired.
    #[error("the join token has expired; create a new one")]
    TokenExpired,
    /// The control state rejected the join for another reason, such as a duplicate name. The joiner receives
    /// at most 512 characters, with those outside printable ASCII replaced.
    #[error("{0}")]
    Rejected(String),
}

/// Why a connection could not be established, or ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionError {
    /// The network failed.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The peer closed the connection.
    #[error("the peer closed the connection")]
    ClosedByPeer,
    /// The local client or endpoint was closed.
    #[error("the connection was closed locally")]
    Closed,
    /// Connecting or the handshake exceeded its timeout.
    #[error("timed out while connecting")]
    ConnectTimeout,
    /// Nothing arrived within [`Config::idle_timeout`](crate::Config::idle_timeout).
    #[error("the peer stopped responding")]
    Unresponsive,
    /// The peer's certificate is missing, from another cluster, or for another node.
    #[error("the peer is not the expected node of this cluster: {0}")]
    Untrusted(String),
    /// TLS failed for another reason, which includes the peer's rejection of the local certificate.
    #[error("TLS failed: {0}")]
    Tls(String),
    /// The server refused the connection.
    #[error("refused: {0}")]
    Refused(#[from] Refusal),
    /// The local control state does not list the peer.
    #[error("node {0} is not a member of the cluster")]
    NotMember(NodeId),
    /// The server dropped the connection because too many handshakes were in progress.
    #[error("too many handshakes are in progress")]
    Overloaded,
    /// The client has opened a newer connection.
    #[error("replaced by a newer connection")]
    Superseded,
    /// The connection's path has failed, and the next connection takes another.
    #[error("the link has failed; reconnecting by another path")]
    Rerouted,
    /// The node that was to relay the connection has failed or refused.
    #[error("cannot connect through node {relay}: {cause}")]
    Relay {
        /// That node.
        relay: NodeId,
        /// The failure.
        cause: String,
    },
    /// A message is malformed, corrupt or not allowed.
    #[error("protocol error: {0}")]
    Protocol(&'static str),
}

impl ConnectionError {
    pub(crate) fn unknown_key() -> Self {
        Self::Untrusted("the cluster has not recorded its key for that node".into())
    }
}

impl From<rustls::Error> for ConnectionError {
    fn from(error: rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented => {
                Self::Untrusted(error.to_string())
            }
            _ => Self::Tls(error.to_string()),
        }
    }
}

/// Why a call has no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request was not transmitted and never will be. Repeating it is always safe.
    #[error("the request was not sent: {0}")]
    NotSent(Cause),
    /// The peer may have executed the request, or may still execute it.
    #[error("the outcome of the request is unknown: {0}")]
    OutcomeUnknown(Cause),
}

/// The cause of a [`CallError`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// The call's deadline passed.
    #[error("the deadline passed")]
    Deadline,
    /// The connection failed, or could not be established.
    #[error(transparent)]
    Connection(ConnectionError),
    /// The peer does not offer the service on this connection.
    #[error("the peer does not offer service {0} on this connection")]
    UnknownService(ServiceId),
    /// The arguments, the payload or the reply space exceed their maximum.
    #[error("the message is too large")]
    TooLarge,
    /// The client already has 4096 unfinished calls to the service.
    #[error("too many calls are pending")]
    QueueFull,
    /// The service dropped the request, or its reply exceeded the reply space.
    #[error("the service did not reply")]
    Unanswered,
}

#[cfg(test)]
mod tests {
    use super::Refusal;

    #[test]
    fn a_version_refusal_explains_how_to_leave_a_development_build() {
        let text = Refusal::Version { min: 6, max: 6 }.to_string();
        assert!(text.contains("cannot be upgraded in place") && text.contains("back up"), "{text}");
    }
}
