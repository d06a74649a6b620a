//! Counters of the control plane.

mod credentials;

use std::sync::Arc;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

pub use self::credentials::CredentialMonitor;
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

/// Counters of the control plane; clones share them.
#[derive(Debug, Clone, Default)]
pub struct ControlMetrics {
    actions: Family<ActionLabels, Counter>,
    moves: Family<MoveLabels, Counter>,
    requests: Family<RequestLabels, Counter>,
    quorum: Gauge,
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
        metrics.credentials.register(registry);
        metrics
    }

    /// Returns the monitor of certificates and refusals.
    pub fn credentials(&self) -> &Arc<CredentialMonitor> {
        &self.credentials
    }

    /// Records the result of the read barrier that precedes a scrape.
    pub fn set_quorum(&self, has_quorum: bool) {
        self.quorum.set(has_quorum.into());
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
