//! The identity keys of the first Login Request: initiator name, target name and session type.

use std::net::SocketAddr;

use crate::view::{Host, Targets};
use crate::wire::LoginStatus;
use crate::wire::text;

/// Maximum length of an iSCSI name in bytes (RFC 7143, section 4.2.7.1).
const NAME_BYTES_MAX: usize = 223;

/// The names from the first request, and the configuration that applies to them.
pub(super) struct Identity {
    /// The initiator's name, in lower case.
    pub initiator: String,
    /// The target's name, in lower case; `None` for discovery.
    pub target: Option<String>,
    pub alias: String,
    pub portal_tag: u16,
    /// The credentials with which the initiator may authenticate: at most one for a normal session, any
    /// number for discovery.
    pub credentials: Vec<Host>,
    /// True if authentication is required.
    pub authenticates: bool,
}

/// The reason why a login does not proceed.
pub(super) enum LoginError {
    Status(LoginStatus),
    /// The target is served at this address instead of the one to which the initiator connected.
    Redirect(SocketAddr),
}

impl From<LoginStatus> for LoginError {
    fn from(status: LoginStatus) -> Self {
        Self::Status(status)
    }
}

/// Returns true for the keys that only [`identify`] handles.
pub(super) fn is_identity(key: &str) -> bool {
    matches!(key, "InitiatorName" | "InitiatorAlias" | "TargetName" | "SessionType")
}

/// Parses the keys of the first request and checks them against the configuration (section 6.3).
pub(super) fn identify(
    pairs: &[(&str, &str)],
    targets: &Targets,
    local: SocketAddr,
) -> Result<Identity, LoginError> {
    let get = |wanted: &str| pairs.iter().find(|(key, _)| *key == wanted).map(|(_, value)| *value);
    let initiator = get("InitiatorName").ok_or(LoginStatus::MissingParameter)?;
    let valid = initiator.starts_with(|first: char| first.is_alphanumeric())
        && initiator.len() <= NAME_BYTES_MAX
        && !initiator.contains(|sign: char| sign.is_control() || sign.is_whitespace());
    if !valid {
        return Err(LoginStatus::InitiatorError.into());
    }
    let initiator = initiator.to_lowercase();
    let portal_tag = targets.portal_at(local).map_or(1, |portal| portal.tag);
    match get("SessionType").unwrap_or("Normal") {
        "Discovery" => {
            let credentials = targets.targets.values().filter_map(|target| target.credentials_of(&initiator));
            let credentials = credentials.collect();
            let alias = String::new();
            Ok(Identity { initiator, target: None, alias, portal_tag, credentials, authenticates: false })
        }
        "Normal" => {
            let name = get("TargetName").ok_or(LoginStatus::MissingParameter)?;
            let (name, target) = targets.find(name).ok_or(LoginStatus::TargetNotFound)?;
            let rule = target.access.allowed_host(&initiator);
            if !target.is_reached_at(local) {
                // Do not reveal the target's address to an unauthorised initiator.
                let redirect = rule.and_then(|_| targets.redirect_address(target, local));
                return Err(redirect.map_or(LoginStatus::TargetNotFound.into(), LoginError::Redirect));
            }
            let rule = rule.ok_or(LoginStatus::NotAuthorized)?;
            let credentials = target.credentials_of(&initiator).into_iter().collect();
            let (target, alias) = (Some(name.to_owned()), target.alias.clone());
            let authenticates = rule.chap.is_some();
            Ok(Identity { initiator, target, alias, portal_tag, credentials, authenticates })
        }
        _ => Err(LoginStatus::SessionTypeNotSupported.into()),
    }
}

impl Identity {
    /// Appends the keys with which the first response describes the target.
    pub fn declare_target(&self, out: &mut Vec<u8>) {
        if self.target.is_none() {
            return;
        }
        text::push(out, "TargetPortalGroupTag", &self.portal_tag.to_string());
        if !self.alias.is_empty() {
            text::push(out, "TargetAlias", &self.alias);
        }
    }
}
