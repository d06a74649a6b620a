//! The security negotiation stage: AuthMethod, and one-way or mutual CHAP.

use super::chap::{Algorithm, CHALLENGE_BYTES_MAX, Challenge, DIGEST_BYTES_MAX, constant_time_eq};
use crate::view::{Credentials, Host};
use crate::wire::LoginStatus;
use crate::wire::text;

/// The progress of authentication.
///
/// ```text
/// Open -> Passed                            None
/// Open -> Chosen -> Challenged -> Passed    CHAP
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Open,
    Chosen,
    Challenged(Algorithm),
    Complete,
}

/// Reasons for an authentication failure, for the operator's log.
pub(super) const CHAP_REQUIRED: &str = "the target requires CHAP, but the initiator did not authenticate";
const NO_COMMON_METHOD: &str =
    "no common AuthMethod: the initiator offers neither None nor CHAP with a configured secret";
const NO_HASH: &str = "CHAP: no hash algorithm in CHAP_A is supported";
const MALFORMED: &str = "CHAP: the response is malformed";
const WRONG_NAME: &str = "CHAP: the user name differs from the one configured for this host";
const WRONG_SECRET: &str = "CHAP: wrong secret";
const REFLECTED: &str = "CHAP: the initiator reflected the target's challenge";
const NOT_MUTUAL: &str = "CHAP: the initiator requests mutual CHAP, but no target secret is configured";

pub(super) struct Security {
    challenge: Challenge,
    credentials: Vec<Host>,
    /// If false, CHAP is used only if the initiator does not offer None.
    required: bool,
    progress: Progress,
    failure: Option<&'static str>,
}

/// Returns true for the keys that only [`Security::step`] handles.
pub(super) fn is_security(key: &str) -> bool {
    matches!(key, "AuthMethod" | "CHAP_A" | "CHAP_I" | "CHAP_C" | "CHAP_N" | "CHAP_R")
}

impl Security {
    pub fn new(challenge: Challenge) -> Self {
        Self { challenge, credentials: Vec::new(), required: false, progress: Progress::Open, failure: None }
    }

    /// Sets the credentials for the initiator that the first request named, and whether CHAP is required.
    pub fn set_rules(&mut self, credentials: Vec<Host>, required: bool) {
        self.credentials = credentials;
        self.required = required;
    }

    /// Returns true if no further authentication is required.
    pub fn is_complete(&self) -> bool {
        self.progress == Progress::Complete || self.progress == Progress::Open && !self.required
    }

    /// Records the reason for an authentication failure and returns its status.
    pub fn fail(&mut self, reason: &'static str) -> LoginStatus {
        self.failure = Some(reason);
        LoginStatus::AuthenticationFailed
    }

    /// Returns the reason for the authentication failure, if any.
    pub fn failure(&self) -> Option<&'static str> {
        self.failure
    }

    /// Returns true if a challenge has been sent and not yet answered correctly.
    pub fn was_challenged(&self) -> bool {
        matches!(self.progress, Progress::Challenged(_))
    }

    /// Processes one request of the security stage. Returns true if a transit is allowed.
    pub fn step(
        &mut self,
        pairs: &[(&str, &str)],
        wants_transit: bool,
        out: &mut Vec<u8>,
    ) -> Result<bool, LoginStatus> {
        let get = |wanted: &str| pairs.iter().find(|(key, _)| *key == wanted).map(|(_, value)| *value);
        let chap = pairs.iter().any(|(key, _)| key.starts_with("CHAP_"));
        match self.progress {
            Progress::Open => match get("AuthMethod") {
                Some(list) if !chap => self.choose(list, out)?,
                None if !(chap || wants_transit && self.required) => {}
                _ => return Err(self.fail(CHAP_REQUIRED)),
            },
            Progress::Chosen => {
                let algorithm = get("CHAP_A").and_then(Algorithm::first_of);
                let algorithm = algorithm.ok_or_else(|| self.fail(NO_HASH))?;
                self.send_challenge(algorithm, out);
            }
            Progress::Challenged(algorithm) => {
                self.verify_chap_response(algorithm, &get, out).map_err(|reason| self.fail(reason))?;
            }
            Progress::Complete if chap => return Err(LoginStatus::InitiatorError),
            Progress::Complete => {}
        }
        Ok(self.is_complete())
    }

    fn choose(&mut self, list: &str, out: &mut Vec<u8>) -> Result<(), LoginStatus> {
        let offers = |method| list.split(',').any(|offered| offered == method);
        let (method, progress) = if !self.required && offers("None") {
            ("None", Progress::Complete)
        } else if offers("CHAP") && !self.credentials.is_empty() {
            ("CHAP", Progress::Chosen)
        } else {
            return Err(self.fail(if self.required { CHAP_REQUIRED } else { NO_COMMON_METHOD }));
        };
        text::push(out, "AuthMethod", method);
        self.progress = progress;
        Ok(())
    }

    fn send_challenge(&mut self, algorithm: Algorithm, out: &mut Vec<u8>) {
        text::push(out, "CHAP_A", &(algorithm as u8).to_string());
        text::push(out, "CHAP_I", &self.challenge.id.to_string());
        text::push(out, "CHAP_C", &text::to_hex(self.challenge.bytes(algorithm)));
        self.progress = Progress::Challenged(algorithm);
    }

    /// Verifies the initiator's response and, for mutual CHAP, appends the target's response.
    fn verify_chap_response<'a>(
        &mut self,
        algorithm: Algorithm,
        get: &impl Fn(&str) -> Option<&'a str>,
        out: &mut Vec<u8>,
    ) -> Result<(), &'static str> {
        let name = get("CHAP_N").ok_or(MALFORMED)?;
        let response = get("CHAP_R").and_then(|value| text::binary(value, DIGEST_BYTES_MAX));
        let response = response.ok_or(MALFORMED)?;
        let mutual_challenge = match (get("CHAP_I"), get("CHAP_C")) {
            (None, None) => None,
            (Some(id), Some(challenge)) => {
                let id = text::number(id).and_then(|id| u8::try_from(id).ok()).ok_or(MALFORMED)?;
                let challenge = text::binary(challenge, CHALLENGE_BYTES_MAX).ok_or(MALFORMED)?;
                Some((id, challenge))
            }
            _ => return Err(MALFORMED),
        };
        let target_challenge = self.challenge.bytes(algorithm);
        let host = self.credentials.iter().fold(None, |found, host| {
            let is_match = host.chap.as_ref().is_some_and(|chap| {
                let expected = algorithm.respond(self.challenge.id, chap.secret.bytes(), target_challenge);
                constant_time_eq(&expected, &response)
                    & constant_time_eq(chap.user.as_bytes(), name.as_bytes())
            });
            found.or(is_match.then_some(host))
        });
        let host = host.ok_or_else(|| {
            let mut names = self.credentials.iter().filter_map(|host| host.chap.as_ref());
            if names.any(|chap| chap.user == name) { WRONG_SECRET } else { WRONG_NAME }
        })?;
        if let Some((id, challenge)) = mutual_challenge {
            if challenge == target_challenge {
                return Err(REFLECTED);
            }
            let Credentials { user, secret } = host.mutual.as_ref().ok_or(NOT_MUTUAL)?;
            text::push(out, "CHAP_N", user);
            text::push(out, "CHAP_R", &text::to_hex(&algorithm.respond(id, secret.bytes(), &challenge)));
        }
        self.progress = Progress::Complete;
        Ok(())
    }
}
