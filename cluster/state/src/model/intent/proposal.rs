//! The entries of the replicated log.

use serde::{Deserialize, Serialize};

use crate::{Action, ApiError, GroupId, LaneUpdate, Name, Placement, Tombstone};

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
    /// Apply several [`NodeReport::UpdateLane`](crate::NodeReport::UpdateLane) of the proposer in one log entry. Each
    /// succeeds or is refused by itself; see [`Effects::parts`](crate::Effects::parts).
    UpdateLanes {
        /// At most [`LANE_REPORTS_MAX`] updates, which are applied in order.
        reports: Vec<LaneReport>,
    },
    /// Continue the first of the [unfinished reassignments](crate::Membership::reassignments), if there is one.
    ReassignGroups,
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

/// Maximum number of updates in a [`Change::UpdateLanes`].
pub const LANE_REPORTS_MAX: usize = 128;

/// One update in a [`Change::UpdateLanes`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneReport {
    /// The lane's id in the storage engine.
    pub group: GroupId,
    /// The lane's index.
    pub lane: u16,
    /// The group epoch under which the proposer has opened the lane.
    pub epoch: u64,
    /// The update.
    pub update: LaneUpdate,
}

impl Change {
    /// Returns a human-readable description of the change, used as the `request` of an error.
    pub fn describe(&self) -> String {
        match self {
            Self::Submit { action, .. } | Self::Finish { result: Ok(action), .. } => action.describe(),
            Self::Finish { result: Err(error), .. } => error.request.clone(),
            Self::UpdateLanes { reports } => format!("update the metadata of {} lanes", reports.len()),
            Self::ReassignGroups => "reassign the groups of a node whose lease has changed".to_owned(),
            Self::Cancel { intent } => format!("cancel request {intent}"),
            Self::ClearTombstones { .. } => "record that deleted data was released".to_owned(),
        }
    }
}
