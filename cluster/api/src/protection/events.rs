//! The event log.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use ashlar_state::Severity;

/// The selection of a page of the event log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct EventQuery {
    /// Only events with a lower id.
    pub before: Option<u64>,
    /// Only events with a higher id.
    pub after: Option<u64>,
    /// The maximum number of events: 100 by default, and limited to the range from 1 to 1000.
    pub limit: Option<usize>,
    /// The lowest severity.
    pub severity: Option<Severity>,
    /// Only the requests of the API token with this name.
    pub actor: Option<String>,
}

/// A change or a failure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventView {
    /// Its position in the log, which is the same on every node.
    pub id: u64,
    /// When it was committed, by the clock of one node.
    pub time_ms: u64,
    /// How much attention it needs.
    pub severity: Severity,
    /// Its type, such as `create_volume` or `node_down`.
    pub kind: String,
    /// The name of the API token that requested the change; null if the cluster acted by itself.
    pub actor: Option<String>,
    /// The node that received the request, or that the event is about.
    pub node: String,
    /// What happened. The wording may change between releases.
    pub message: String,
    /// The number of events directly before this one that the log no longer has, whether selected or not.
    pub evicted_before: u64,
}

/// A page of the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventList {
    /// The events, newest first.
    pub events: Vec<EventView>,
    /// The value of `before` for the next page; null on the last page.
    pub next_before: Option<u64>,
}
