//! Snapshot schedules.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use ashlar_state::Retention;

/// Creates or replaces the snapshot schedule of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetScheduleRequest {
    /// The time between snapshots, from 10 s to 7 days. By default the shortest period that `retention` has.
    #[serde(default)]
    pub interval_seconds: Option<u64>,
    /// The scheduled snapshots to retain, at most 1000.
    pub retention: Retention,
}

/// The snapshot schedule of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScheduleView {
    /// The group.
    pub group: String,
    /// The time between snapshots.
    pub interval_seconds: u64,
    /// The scheduled snapshots to retain.
    pub retention: Retention,
    /// The number of its snapshots that exist.
    pub snapshots: u64,
    /// The newest of them, as `group@snapshot`.
    pub last_snapshot: Option<String>,
    /// When that snapshot was taken.
    pub last_snapshot_ms: Option<u64>,
    /// When the next snapshot is or was due.
    pub next_ms: u64,
    /// True while the group is a replica or is being restored.
    pub paused: bool,
    /// True if the next snapshot is late.
    pub overdue: bool,
    /// The cause, if the next snapshot could not be taken.
    pub failure: Option<String>,
}

/// All snapshot schedules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScheduleList {
    /// The schedules, ordered by group.
    pub schedules: Vec<ScheduleView>,
}
