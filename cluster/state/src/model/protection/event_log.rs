//! The entries of the event log.

use serde::{Deserialize, Serialize};

use crate::Name;

/// How much attention an event needs.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// A change, or a recovery.
    #[default]
    Info,
    /// A fault that the cluster can tolerate, or a request that failed.
    Warning,
    /// A failure that needs an operator.
    Error,
}

impl Severity {
    /// All severities, from the lowest.
    pub const ALL: [Self; 3] = [Self::Info, Self::Warning, Self::Error];

    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// An entry of the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogEntry {
    /// Its time, in milliseconds since 1970 UTC. Consensus reports changes of membership without a time, so it
    /// is `None` until the next proposal.
    pub time_ms: Option<u64>,
    /// How much attention it needs.
    pub severity: Severity,
    /// Its type, such as `node_down` or the [label](crate::Action::label) of an action.
    pub kind: String,
    /// The name of the API token that requested the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<Name>,
    /// The name of the node that received the request, or that the entry is about.
    pub node: String,
    /// What happened.
    pub message: String,
    /// True for a request that can destroy data or disguise its destruction, or that creates a credential.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_destructive: bool,
}

/// A change of the event log alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LogAction {
    /// Append an entry about something that no other action records.
    Append {
        /// See [`LogEntry::severity`].
        severity: Severity,
        /// See [`LogEntry::kind`].
        kind: String,
        /// See [`LogEntry::actor`].
        actor: Option<Name>,
        /// See [`LogEntry::message`].
        message: String,
    },
    /// Give this proposal's time to the entries that have none.
    Timestamp,
}
