//! The sans-IO login state machine (RFC 7143, section 6): takes requests and returns verdicts.
//!
//! ```text
//! security (CSG 0) --------------> full feature phase (NSG 3)
//!        |                                ^
//!        +-> operational (CSG 1) ---------+        a login without authentication may start here
//! ```
//!
//! This module never touches an existing session. The registry decides whether the new session replaces one,
//! after [`Verdict::Done`], which is returned only once any required authentication has succeeded.

pub mod chap;
mod failure;
mod names;
pub mod parameters;
mod security;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::limits::{LOGIN_BYTES_MAX, LOGIN_REQUESTS_MAX, LONG_TEXT_BYTES_MAX, TEXT_BYTES_MAX};
use crate::view::Targets;
use crate::wire::LoginStatus;
use crate::wire::bhs::{CONTINUE, FINAL};
use crate::wire::request::{self, Isid};
use crate::wire::text;
use chap::Challenge;
pub use failure::LoginFailure;
use names::{Identity, LoginError};
use parameters::Parameters;
use security::Security;

/// A stage of login (section 6.3), with its code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
enum Stage {
    Security = 0,
    Operational = 1,
    FullFeature = 3,
}

impl Stage {
    fn from_code(code: u8) -> Option<Self> {
        [Self::Security, Self::Operational, Self::FullFeature]
            .into_iter()
            .find(|stage| *stage as u8 == code & 3)
    }
}

/// The action to take for a Login Request.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Send this response; the login continues.
    Continue(Response),
    /// Negotiation is complete. This is the final response, to be sent once the session is registered.
    Done(Response, Box<Established>),
    /// Respond with this status and close the connection.
    Refuse(LoginStatus),
    /// Respond with this status after a delay, then close. The delay slows down the guessing of secrets.
    RefuseAfterDelay(LoginStatus),
    /// Redirect the initiator to this address and close the connection.
    Redirect(SocketAddr),
}

/// The fields of a Login Response that are not copied from the request.
#[derive(Debug, PartialEq, Eq)]
pub struct Response {
    /// T, CSG and NSG.
    pub flags: u8,
    /// The text.
    pub text: Vec<u8>,
}

/// The result of a successful login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Established {
    /// The initiator's name, in lower case.
    pub initiator: String,
    /// The initiator's part of the session identifier.
    pub isid: Isid,
    /// The TSIH in the request; 0 for a new session.
    pub tsih: u16,
    /// The connection ID.
    pub cid: u16,
    /// The target's name in lower case; `None` for a discovery session.
    pub target: Option<String>,
    /// The tag of the portal group.
    pub portal_tag: u16,
    /// The local address to which the initiator connected.
    pub local: SocketAddr,
    /// The negotiated parameters.
    pub parameters: Parameters,
    /// The configuration under which the initiator was admitted.
    pub admitted_by: Arc<Targets>,
}

impl Established {
    /// Returns true if `targets` has the same access rule for this initiator. The configuration may have
    /// changed during the login.
    #[must_use]
    pub fn is_admitted_by(&self, targets: &Targets) -> bool {
        let Some(name) = &self.target else { return true };
        let rule = |targets: &Targets| {
            targets.targets.get(name).and_then(|target| target.access.allowed_host(&self.initiator))
        };
        rule(targets).is_some_and(|now| rule(&self.admitted_by) == Some(now))
    }
}

/// The state of one login.
pub struct Login {
    targets: Arc<Targets>,
    local: SocketAddr,
    /// The header fields that must be identical in all requests; `None` before the first request.
    fixed: Option<FixedFields>,
    stage: Stage,
    /// The number of requests so far; `bytes` is the total length of their text.
    requests: u32,
    bytes: usize,
    /// Text accumulated from requests with the C bit.
    text: Vec<u8>,
    /// The keys received so far. Values are stored only for the identity keys.
    seen: BTreeMap<String, String>,
    identity: Option<Identity>,
    security: Security,
    parameters: Parameters,
    declared: bool,
    unsolicited_data: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FixedFields {
    isid: Isid,
    tsih: u16,
    itt: u32,
    cid: u16,
    version_max: u8,
    version_min: u8,
}

impl Login {
    /// Starts the login of an initiator that connected to `local`.
    #[must_use]
    pub fn new(targets: Arc<Targets>, local: SocketAddr, challenge: Challenge) -> Self {
        Self {
            targets,
            local,
            fixed: None,
            stage: Stage::Security,
            requests: 0,
            bytes: 0,
            text: Vec::new(),
            seen: BTreeMap::new(),
            identity: None,
            security: Security::new(challenge),
            parameters: Parameters::default(),
            declared: false,
            unsolicited_data: true,
        }
    }

    /// Sets whether the login may negotiate immediate and unsolicited data. By default it may.
    #[must_use]
    pub fn with_unsolicited_data(self, unsolicited_data: bool) -> Self {
        Self { unsolicited_data, ..self }
    }

    /// Processes a Login Request with its data segment.
    pub fn request(&mut self, header: &request::Login, data: &[u8]) -> Verdict {
        match self.take(header, data) {
            Ok(verdict) => verdict,
            Err(LoginError::Status(LoginStatus::AuthenticationFailed)) if self.security.was_challenged() => {
                Verdict::RefuseAfterDelay(LoginStatus::AuthenticationFailed)
            }
            Err(LoginError::Status(status)) => Verdict::Refuse(status),
            Err(LoginError::Redirect(address)) => Verdict::Redirect(address),
        }
    }

    fn take(&mut self, header: &request::Login, data: &[u8]) -> Result<Verdict, LoginError> {
        self.requests += 1;
        self.bytes += data.len();
        let long = data.len() > TEXT_BYTES_MAX || self.bytes > LOGIN_BYTES_MAX;
        if long || self.requests > LOGIN_REQUESTS_MAX || self.text.len() + data.len() > LONG_TEXT_BYTES_MAX {
            return Err(LoginStatus::InitiatorError.into());
        }
        let next = self.check_header(header)?;
        self.text.extend_from_slice(data);
        let flags = (self.stage as u8) << 2;
        if header.flags & CONTINUE != 0 {
            return Ok(Verdict::Continue(Response { flags, text: Vec::new() }));
        }
        let request = std::mem::take(&mut self.text);
        let mut text = Vec::new();
        let may_transit = self.take_text(&request, next, &mut text)?;
        if text.len() > TEXT_BYTES_MAX {
            return Err(LoginStatus::InitiatorError.into());
        }
        let Some(next) = next.filter(|_| may_transit) else {
            return Ok(Verdict::Continue(Response { flags, text }));
        };
        self.stage = next;
        let response = Response { flags: FINAL | flags | next as u8, text };
        if next != Stage::FullFeature {
            return Ok(Verdict::Continue(response));
        }
        Ok(Verdict::Done(response, Box::new(self.established(header)?)))
    }

    /// Validates the header. Returns the next stage if the initiator requests a transit.
    fn check_header(&mut self, header: &request::Login) -> Result<Option<Stage>, LoginStatus> {
        let fixed = FixedFields {
            isid: header.isid,
            tsih: header.tsih.get(),
            itt: header.itt.get(),
            cid: header.cid.get(),
            version_max: header.version_max,
            version_min: header.version_min,
        };
        let stage = Stage::from_code(header.flags >> 2).ok_or(LoginStatus::InitiatorError)?;
        if self.fixed.is_none() {
            if header.version_min != 0 {
                return Err(LoginStatus::UnsupportedVersion);
            }
            self.fixed = Some(fixed);
            self.stage = stage;
        }
        let transit = header.flags & FINAL != 0;
        let bad = self.fixed != Some(fixed)
            || stage != self.stage
            || stage == Stage::FullFeature
            || transit && header.flags & CONTINUE != 0;
        if bad {
            return Err(LoginStatus::InitiatorError);
        }
        let next = Stage::from_code(header.flags).filter(|next| *next > stage);
        match (transit, next) {
            (false, _) => Ok(None),
            (true, Some(next)) => Ok(Some(next)),
            (true, None) => Err(LoginStatus::InitiatorError),
        }
    }

    /// Processes a complete text and appends the responses to `out`. Returns true if a transit is allowed.
    fn take_text(
        &mut self,
        request: &[u8],
        next: Option<Stage>,
        out: &mut Vec<u8>,
    ) -> Result<bool, LoginError> {
        let pairs: Result<Vec<_>, _> = text::pairs(request).collect();
        let pairs = pairs.map_err(|_| LoginStatus::InitiatorError)?;
        for &(key, value) in &pairs {
            self.record_key(key, value)?;
        }
        if self.identity.is_none() {
            let identity = names::identify(&pairs, &self.targets, self.local)?;
            self.security.set_rules(identity.credentials.clone(), identity.authenticates);
            identity.declare_target(out);
            self.identity = Some(identity);
        }
        if self.stage == Stage::Operational && !self.security.is_complete() {
            return Err(self.security.fail(security::CHAP_REQUIRED).into());
        }
        let discovery = self.identity.as_ref().is_some_and(|identity| identity.target.is_none());
        self.parameters.prescan(&pairs);
        for &(key, value) in pairs.iter().filter(|(key, _)| !names::is_identity(key)) {
            if self.stage == Stage::Security && security::is_security(key) {
                continue;
            }
            // The result functions of these keys are OR and AND (RFC 7143, sections 13.10 and 13.11).
            let value = match (key, value) {
                ("InitialR2T", "No") if !self.unsolicited_data => "Yes",
                ("ImmediateData", "Yes") if !self.unsolicited_data => "No",
                _ => value,
            };
            self.parameters.negotiate(key, value, discovery, out)?;
        }
        if self.stage == Stage::Security {
            return Ok(self.security.step(&pairs, next.is_some(), out)?);
        }
        if !std::mem::replace(&mut self.declared, true) {
            self.parameters.declare(out);
        }
        Ok(true)
    }

    /// Records a key, which may occur only once per login (section 6.2). Identity keys may be repeated with
    /// the same value, because some initiators resend them in the next stage.
    fn record_key(&mut self, key: &str, value: &str) -> Result<(), LoginStatus> {
        let identity = names::is_identity(key);
        match self.seen.get(key) {
            None => {
                let value = if identity { value.to_owned() } else { String::new() };
                self.seen.insert(key.to_owned(), value);
                Ok(())
            }
            Some(before) if identity && before.to_lowercase() == value.to_lowercase() => Ok(()),
            Some(_) => Err(LoginStatus::InitiatorError),
        }
    }

    /// Builds the operator's report for a login that failed with `status`, here or in the registry.
    #[must_use]
    pub fn refused(&self, status: LoginStatus) -> LoginFailure {
        let name = |key| self.seen.get(key).cloned().unwrap_or_default();
        let failed = self.security.failure().filter(|_| status == LoginStatus::AuthenticationFailed);
        let reason = failed.unwrap_or_else(|| failure::describe(status));
        LoginFailure { initiator: name("InitiatorName"), target: name("TargetName"), reason }
    }

    fn established(&self, header: &request::Login) -> Result<Established, LoginStatus> {
        let identity = self.identity.as_ref().filter(|_| self.security.is_complete());
        let identity = identity.ok_or(LoginStatus::AuthenticationFailed)?;
        Ok(Established {
            initiator: identity.initiator.clone(),
            isid: header.isid,
            tsih: header.tsih.get(),
            cid: header.cid.get(),
            target: identity.target.clone(),
            portal_tag: identity.portal_tag,
            local: self.local,
            parameters: self.parameters.effective(),
            admitted_by: Arc::clone(&self.targets),
        })
    }
}
