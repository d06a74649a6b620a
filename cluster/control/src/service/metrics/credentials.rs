//! Metrics, findings and log messages about a node's certificates and about the clients that it refuses.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Mutex;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use ashlar_api::Finding;
use ashlar_member::{ConnectionError, Observer, Refusal};

/// Minimum interval between log messages about refusals with the same labels.
const LOG_INTERVAL_MS: u64 = 10_000;

type Labels<const N: usize> = [(&'static str, &'static str); N];

/// The state of one node's credentials. All labels come from fixed sets.
#[derive(Debug, Default)]
pub struct CredentialMonitor {
    expiry: Family<Labels<1>, Gauge>,
    has_warning: Family<Labels<1>, Gauge>,
    findings: Mutex<BTreeMap<&'static str, Finding>>,
    refusals: Family<Labels<2>, Counter>,
    logged_at_ms: Mutex<BTreeMap<Labels<2>, u64>>,
}

impl CredentialMonitor {
    pub(in crate::service) fn register(&self, registry: &mut Registry) {
        let help = "Expiry of a certificate of this node, since 1970 UTC";
        registry.register("ashlar_certificate_expiry_timestamp_seconds", help, self.expiry.clone());
        let help = "1 if a certificate of this node is unusable, or expires soon and has not been renewed";
        registry.register("ashlar_certificate_warning", help, self.has_warning.clone());
        let help = "Refused API requests and connections to the peer port, by reason";
        registry.register("ashlar_refusals", help, self.refusals.clone());
        // A family without a sample is not exported.
        self.refusals.get_or_create(&[("interface", "api"), ("reason", "unauthenticated")]).inc_by(0);
    }

    /// Records the state of the certificate `name`, and logs the start of a finding.
    pub fn set_certificate(&self, name: &'static str, expires_at_ms: Option<u64>, finding: Option<Finding>) {
        let labels = [("certificate", name)];
        if let Some(time_ms) = expires_at_ms {
            self.expiry.get_or_create(&labels).set((time_ms / 1000).cast_signed());
        }
        self.has_warning.get_or_create(&labels).set(finding.is_some().into());
        let mut findings = self.findings.lock().expect("no panic while held");
        let is_new = findings.remove(name).is_none();
        if let Some(finding) = finding {
            if is_new {
                tracing::warn!(code = finding.code, "{}", finding.cause);
            }
            findings.insert(name, finding);
        }
    }

    /// Returns the findings about the certificates.
    pub fn findings(&self) -> Vec<Finding> {
        self.findings.lock().expect("no panic while held").values().cloned().collect()
    }

    /// Counts a refusal, and logs it unless a similar one was logged recently. `details` must have no secret.
    pub fn refuse(&self, interface: &'static str, reason: &'static str, details: &dyn Display, now_ms: u64) {
        let labels = [("interface", interface), ("reason", reason)];
        let total = self.refusals.get_or_create(&labels).inc() + 1;
        let mut logged_at_ms = self.logged_at_ms.lock().expect("no panic while held");
        if logged_at_ms.get(&labels).is_none_or(|last| last.abs_diff(now_ms) >= LOG_INTERVAL_MS) {
            logged_at_ms.insert(labels, now_ms);
            drop(logged_at_ms);
            tracing::warn!(interface, reason, total, "refused {details}");
        }
    }

    #[cfg(test)]
    pub(in crate::service) fn expires_at_ms(&self, name: &'static str) -> u64 {
        self.expiry.get_or_create(&[("certificate", name)]).get().cast_unsigned() * 1000
    }
}

impl Observer for CredentialMonitor {
    fn handshake_failed(&self, source: SocketAddr, error: &ConnectionError, wall_ms: u64) {
        let reason = match error {
            // Not logged, because health checks and restarts cause these too.
            ConnectionError::Net(_) | ConnectionError::ClosedByPeer => {
                self.refusals.get_or_create(&[("interface", "peer"), ("reason", "abandoned")]).inc();
                return;
            }
            ConnectionError::Refused(Refusal::Unavailable) => return,
            ConnectionError::Untrusted(_) | ConnectionError::Refused(Refusal::NotAuthenticated) => {
                "unauthenticated"
            }
            ConnectionError::Refused(Refusal::NotMember) => "not_member",
            ConnectionError::Refused(Refusal::Version { .. }) => "version",
            ConnectionError::Refused(_) => "join",
            ConnectionError::ConnectTimeout => "timeout",
            ConnectionError::Overloaded => "overloaded",
            _ => "malformed",
        };
        self.refuse("peer", reason, &format_args!("a connection from {source}: {error}"), wall_ms);
    }
}
