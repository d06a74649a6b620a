//! Intents: validated actions that wait for their node.

use serde::{Deserialize, Serialize};

use crate::model::layout::usage::is_default;
use crate::{Action, Name, NodeId};

/// Maximum number of intents of one node.
pub const INTENTS_PER_NODE_MAX: usize = 256;

/// A validated action that waits for its node. A node performs its intents one at a time, ordered by round
/// and then by number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Intent {
    /// Its number, from 1; never reused.
    pub id: u64,
    /// Each project has at most one intent in a round, so that the projects take turns at the node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub round: u64,
    /// The node that submitted it and waits for the outcome.
    pub origin: NodeId,
    /// The node that must perform it.
    pub node: NodeId,
    /// The name of the group that it is about.
    pub group: Option<Name>,
    /// The action as it was submitted.
    pub action: Action,
    /// When it was submitted, in milliseconds since 1970 UTC.
    pub created_ms: u64,
    /// The name of the API token that requested it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<Name>,
}
