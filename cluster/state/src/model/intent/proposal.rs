//! The entries of the replicated log.

use serde::{Deserialize, Serialize};

use crate::{Action, ApiError, Name, Placement, Tombstone};

/// A change and its timestamp. With its proposer, it carries every input that is not in the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proposal {
    /// The proposer's clock, in milliseconds since 1970 UTC.
    pub time_ms: u64,
    /// The name of the API token that requested it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<Name>,
    /// The change to apply.
    pub change: Change,
}

/// A change that a node proposes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    /// Apply an action, or queue it as an intent if it needs the data plane.
    Submit {
        /// The action.
        action: Action,
        /// The group epoch under which the proposer acts, by default [`State::epoch_of`](crate::State::epoch_of) the
        /// action. Checked only for a report.
        epoch: u64,
        /// Where a new group or device may be placed.
        placement: Placement,
    },
    /// End the proposer's first intent.
    Finish {
        /// The intent.
        intent: u64,
        /// [`State::epoch_of`](crate::State::epoch_of) its action, as the proposer knows it.
        epoch: u64,
        /// The action with the values that the node has filled in; or an error, after which the node has
        /// undone its work.
        result: Result<Action, ApiError>,
    },
    /// End an intent without waiting for its node.
    Cancel {
        /// The intent.
        intent: u64,
    },
    /// Record that the proposer has deleted the data of its tombstones.
    ClearTombstones {
        /// At most [`CLEARED_TOMBSTONES_MAX`](crate::CLEARED_TOMBSTONES_MAX) tombstones.
        tombstones: Vec<Tombstone>,
    },
}

impl Change {
    /// Returns a human-readable description of the change, used as the `request` of an error.
    pub fn describe(&self) -> String {
        match self {
            Self::Submit { action, .. } | Self::Finish { result: Ok(action), .. } => action.describe(),
            Self::Finish { result: Err(error), .. } => error.request.clone(),
            Self::Cancel { intent } => format!("cancel request {intent}"),
            Self::ClearTombstones { .. } => "record that deleted data was released".to_owned(),
        }
    }
}
