//! Reports of failed logins for the operator's log. The initiator gets only a status code.

use crate::wire::LoginStatus;

/// A failed login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoginFailure {
    /// The initiator name as sent, which may be invalid; empty if none was sent.
    pub initiator: String,
    /// The target name as sent; empty for discovery.
    pub target: String,
    /// The reason. It never contains a secret.
    pub reason: &'static str,
}

/// Describes a login status for the log.
pub(super) fn describe(status: LoginStatus) -> &'static str {
    match status {
        LoginStatus::Success | LoginStatus::MovedTemporarily => "no error",
        LoginStatus::InitiatorError => "the initiator violated the login protocol",
        LoginStatus::AuthenticationFailed => "authentication failed",
        LoginStatus::NotAuthorized => "the initiator is not allowed to access this target",
        LoginStatus::TargetNotFound => "no such target at this address",
        LoginStatus::TargetRemoved => "the target was deleted during the login",
        LoginStatus::UnsupportedVersion => "unsupported iSCSI version",
        LoginStatus::TooManyConnections => "only one connection per session is supported",
        LoginStatus::MissingParameter => "InitiatorName or TargetName is missing",
        LoginStatus::SessionTypeNotSupported => "unsupported SessionType",
        LoginStatus::NoSuchSession => "the session named by the TSIH does not exist",
        LoginStatus::InvalidDuringLogin => "the initiator sent a PDU other than a Login Request during login",
        LoginStatus::ServiceUnavailable => {
            "a newer login superseded this one, or the target has moved; the initiator may retry"
        }
        LoginStatus::OutOfResources => "the session limit of the initiator or the node has been reached",
    }
}
