//! Counters of the control plane.

mod credentials;

use std::sync::Arc;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

pub use self::credentials::CredentialMonitor;
use ashlar_api::codes::cluster::NO_QUORUM;
use ashlar_api::{Severity, StatusView};
use ashlar_state::ApiErrorKind;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ActionLabels {
    action: &'static str,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MoveLabels {
    cause: &'static str,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    method: &'static str,
    status: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FindingLabels {
    code: String,
    severity: &'static str,
}

/// Counters of the control plane; clones share them.
#[derive(Debug, Clone, Default)]
pub struct ControlMetrics {
    actions: Family<ActionLabels, Counter>,
    moves: Family<MoveLabels, Counter>,
    requests: Family<RequestLabels, Counter>,
    quorum: Gauge,
    findings: Family<FindingLabels, Gauge>,
    credentials: Arc<CredentialMonitor>,
}

impl ControlMetrics {
    /// Creates counters and registers them in `registry`.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = ControlMetrics::default();
        let actions = metrics.actions.clone();
        registry.register(
            "ashlar_control_actions",
            "Commands submitted to the control state, by action and outcome",
            actions,
        );
        let help =
            "Moves of replicas and owners that this node has submitted as the leader, by cause and outcome";
        registry.register("ashlar_planned_moves", help, metrics.moves.clone());
        let requests = metrics.requests.clone();
        registry.register("ashlar_api_requests", "Requests to the API, by method and status", requests);
        let help = "1 if this node reaches a majority of the voting nodes";
        registry.register("ashlar_cluster_quorum", help, metrics.quorum.clone());
        let help = "Findings of the cluster, by code and severity. The leader reports them; other nodes only no_quorum";
        registry.register("ashlar_findings", help, metrics.findings.clone());
        metrics.credentials.register(registry);
        metrics
    }

    /// Returns the monitor of certificates and refusals.
    pub fn credentials(&self) -> &Arc<CredentialMonitor> {
        &self.credentials
    }

    /// Records the result of the read barrier that precedes a scrape, and the cluster's `status` if this node leads.
    pub fn set_status(&self, has_quorum: bool, status: Option<&StatusView>) {
        self.quorum.set(has_quorum.into());
        self.findings.clear();
        let add = |code: &str, severity: Severity, count: u64| {
            let labels = FindingLabels { code: code.to_owned(), severity: severity.as_str() };
            self.findings.get_or_create(&labels).inc_by(count.cast_signed());
        };
        add(NO_QUORUM.code, NO_QUORUM.severity, (!has_quorum).into());
        if let Some(status) = status.filter(|_| has_quorum) {
            status.findings.iter().for_each(|it| add(&it.code, it.severity, 1));
            status.omitted_findings.iter().for_each(|it| add(&it.code, it.severity, it.count));
        }
    }

    pub(crate) fn count_action(&self, action: &'static str, error: Option<ApiErrorKind>) {
        let outcome = error.map_or("done", ApiErrorKind::as_str);
        self.actions.get_or_create(&ActionLabels { action, outcome }).inc();
    }

    pub(crate) fn count_move(&self, cause: &'static str, error: Option<ApiErrorKind>) {
        let outcome = error.map_or("done", ApiErrorKind::as_str);
        self.moves.get_or_create(&MoveLabels { cause, outcome }).inc();
    }

    /// Counts an API request. `method` must be from a fixed set, so that clients cannot grow the family.
    pub fn count_request(&self, method: &'static str, status: u16) {
        self.requests.get_or_create(&RequestLabels { method, status }).inc();
    }
}
