//! The terms of a request for a certificate: its holder and its lifetime.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use ashlar_api::{Finding, codes};
use ashlar_state::{NodeId, PublicKey, format_utc};

/// The longest lifetime that a node grants to another.
const LIFETIME_MAX: Duration = Duration::from_secs(365 * 86_400);
/// The longest lifetime of an API certificate that a node stores. A client with only a copy of the CA trusts a removed
/// node that lacks the CA's key for this long. It is also how long an API outlasts all nodes with the master key.
const STORED_API_LIFETIME_MAX: Duration = Duration::from_secs(86_400);
/// The longest interval between checks, which bounds the reaction to a step of the wall clock.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The lifetime of certificates, and the schedule that follows from it. Times are in milliseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lifetime(pub Duration);

impl Default for Lifetime {
    fn default() -> Self {
        Self(ashlar_member::Config::default().certificate_lifetime)
    }
}

impl Lifetime {
    fn ms(self) -> u64 {
        self.0.min(LIFETIME_MAX).as_millis() as u64
    }

    /// Returns the lifetime that a [`Subject::Api`] gets if it asks for this one.
    #[must_use]
    pub fn of_stored_api_certificate(self) -> Self {
        Self(self.0.min(STORED_API_LIFETIME_MAX))
    }

    /// Returns the expiry of a certificate that is issued at `now_ms`.
    pub fn expiry_ms(self, now_ms: u64) -> u64 {
        now_ms.saturating_add(self.ms())
    }

    /// Returns true once a third of the lifetime has passed, and for a certificate that lasts too long because
    /// a wrong clock has issued it.
    pub fn is_due(self, expires_at_ms: u64, now_ms: u64) -> bool {
        !(self.ms() / 3 * 2..=self.ms() * 2).contains(&expires_at_ms.saturating_sub(now_ms))
    }

    /// Returns the interval at which to call [`Self::is_due`].
    pub fn check_interval(self) -> Duration {
        (self.0 / 12).min(CHECK_INTERVAL_MAX)
    }

    /// Returns a finding if less than a third of the lifetime is left after an attempt to renew. `purpose` says which
    /// certificate of `node` this is.
    pub fn finding(
        self,
        node: &str,
        purpose: &str,
        expires_at_ms: u64,
        now_ms: u64,
        failure: Option<&str>,
    ) -> Option<Finding> {
        (expires_at_ms.saturating_sub(now_ms) < self.ms() / 3).then(|| {
            let verb = if expires_at_ms > now_ms { "expires" } else { "expired" };
            let failure = failure.unwrap_or("the clocks of this node and of the issuing node differ");
            let time = format_utc(expires_at_ms);
            let cause =
                format!("The {purpose} certificate of node {node} {verb} at {time}. Its renewal fails.");
            Finding::new(&codes::security::CERTIFICATE_NOT_RENEWED, node, cause).detail(failure)
        })
    }
}

/// The holder of a certificate.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Subject {
    /// A member, with a key that the control state has for it.
    Node(NodeId, PublicKey),
    /// The API of a node.
    Api {
        /// Its host names and IP addresses.
        names: Vec<String>,
        /// The key to certify.
        key: PublicKey,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_schedule_follows_the_clock_in_both_directions() {
        let lifetime = Lifetime(Duration::from_millis(90));
        let at = |now_ms| {
            (lifetime.is_due(1090, now_ms), lifetime.finding("a", "API", 1090, now_ms, None).is_some())
        };
        assert_eq!([1000, 1030].map(at), [(false, false); 2]);
        assert_eq!([0, 1031, 1060].map(at), [(true, false); 3]);
        assert_eq!([1061, 1090, u64::MAX].map(at), [(true, true); 3]);
    }
}
