//! Reports of failed logins for the operator's log. The initiator gets only a status code.

use crate::wire::LoginStatus;

/// A failed login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The initiator name as sent, which may be invalid; empty if none was sent.
    pub initiator: String,
    /// The target name as sent; empty for discovery.
    pub target: String,
    /// The reason. It never contains a secret.
    pub why: &'static str,
}

/// Describes a login status for the log.
pub(super) fn why(status: LoginStatus) -> &'static str {
    match status {
        LoginStatus::Success | LoginStatus::MovedTemporarily => "it was not",
        LoginStatus::InitiatorError => "it does not keep to the rules of login",
        LoginStatus::AuthenticationFailed => "it has not shown who it is",
        LoginStatus::NotAuthorized => "the target does not let this host in",
        LoginStatus::TargetNotFound => "there is no such target at this address",
        LoginStatus::TargetRemoved => "the target was deleted meanwhile",
        LoginStatus::UnsupportedVersion => "it speaks another version of iSCSI",
        LoginStatus::TooManyConnections => "it asks for a second connection in one session",
        LoginStatus::MissingParameter => "it did not name itself, or no target",
        LoginStatus::SessionTypeNotSupported => "it asks for an unknown type of session",
        LoginStatus::NoSuchSession => "the session that it wants to go on with is gone",
        LoginStatus::InvalidDuringLogin => "it sent something else before it had logged in",
        LoginStatus::ServiceUnavailable => {
            "another login took its place, or the target has moved: it may try again"
        }
        LoginStatus::OutOfResources => "it, or the node, has as many sessions as the limits allow",
    }
}
