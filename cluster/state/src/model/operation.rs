//! Operations: the one record of all long-running work. `docs/design/operations.md` has the rules.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{BackupJob, BackupTask, GroupId, Name, NodeId, RestoreLoss, VolumeId, VolumeName};

/// The number of ended operations that are retained per [label](OperationKind::label), so that frequent kinds do not
/// displace rare ones.
pub const OPERATIONS_ENDED_MAX: usize = 100;

/// The work of an operation. Names are those at its start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum OperationKind {
    /// Migrates a device's data to other devices.
    DrainDevice {
        /// The device.
        device: Uuid,
        /// Its path, for display.
        path: String,
    },
    /// Lasts until the planner has moved all replicas off the operation's node.
    DrainNode {
        /// The node's name, for display.
        name: String,
    },
    /// Rebuilds missing replicas.
    RebuildReplicas {},
    /// Reads and verifies the data of groups.
    CheckGroups {
        /// The group; `None` for all groups.
        group: Option<Name>,
    },
    /// Deduplicates, compacts and encodes a group.
    OptimizeGroup {
        /// The group's name, for display.
        group: Name,
        /// The group.
        id: GroupId,
    },
    /// Makes a clone independent of its source.
    FlattenVolume {
        /// The clone's name, for display.
        volume: VolumeName,
        /// The clone.
        id: VolumeId,
    },
    /// Creates, reads or deletes backups.
    Backup(Box<BackupJob>),
    /// Receives a recovery point from another cluster.
    MirrorTransfer {
        /// The replica.
        group: Name,
        /// The other cluster.
        remote: Name,
        /// The recovery point.
        point: Name,
    },
}

impl OperationKind {
    /// All values of [`Self::label`].
    pub const LABELS: [&str; 11] = [
        "backup",
        "check",
        "drain_device",
        "drain_node",
        "flatten",
        "mirror",
        "optimize",
        "prune_backups",
        "rebuild",
        "restore",
        "verify_backup",
    ];

    /// Returns the name used in JSON, in metrics and on the command line.
    pub fn label(&self) -> &'static str {
        match self {
            Self::DrainDevice { .. } => "drain_device",
            Self::DrainNode { .. } => "drain_node",
            Self::RebuildReplicas {} => "rebuild",
            Self::CheckGroups { .. } => "check",
            Self::OptimizeGroup { .. } => "optimize",
            Self::FlattenVolume { .. } => "flatten",
            Self::Backup(job) => match job.task {
                BackupTask::Create { .. } => "backup",
                BackupTask::Restore { .. } => "restore",
                BackupTask::Verify { .. } | BackupTask::VerifyOldest { .. } => "verify_backup",
                BackupTask::Delete { .. }
                | BackupTask::Prune { .. }
                | BackupTask::Expire { .. }
                | BackupTask::Repair { .. } => "prune_backups",
            },
            Self::MirrorTransfer { .. } => "mirror",
        }
    }

    /// Describes the work as a request, such as `drain device /dev/sdb`.
    pub fn describe(&self) -> String {
        match self {
            Self::DrainDevice { path, .. } => format!("drain device {path}"),
            Self::DrainNode { name } => format!("drain node {name}"),
            Self::RebuildReplicas {} => "rebuild missing replicas".to_owned(),
            Self::CheckGroups { group: Some(group) } => format!("verify group {group}"),
            Self::CheckGroups { group: None } => "verify all groups".to_owned(),
            Self::OptimizeGroup { group, .. } => format!("optimize group {group}"),
            Self::FlattenVolume { volume, .. } => format!("flatten volume {volume}"),
            Self::Backup(job) => job.task.describe(&job.repository),
            Self::MirrorTransfer { group, remote, .. } => {
                format!("receive group {group} from remote {remote}")
            }
        }
    }

    /// Returns the device being drained, if this is its drain.
    pub fn drained_device(&self) -> Option<Uuid> {
        if let Self::DrainDevice { device, .. } = self { Some(*device) } else { None }
    }

    /// Returns the job, if this is work on a backup repository.
    pub fn backup(&self) -> Option<&BackupJob> {
        if let Self::Backup(job) = self { Some(job) } else { None }
    }

    /// Returns true if another node can continue the work, so that it outlives the removal of its runner.
    pub(crate) fn is_portable(&self) -> bool {
        match self {
            Self::DrainDevice { .. }
            | Self::DrainNode { .. }
            | Self::RebuildReplicas {}
            | Self::CheckGroups { .. } => false,
            Self::OptimizeGroup { .. }
            | Self::FlattenVolume { .. }
            | Self::Backup(_)
            | Self::MirrorTransfer { .. } => true,
        }
    }

    /// Returns true for periodic work, whose success would displace other entries of the event log.
    pub(crate) fn is_routine(&self) -> bool {
        match self {
            Self::Backup(job) => job.task.is_scheduled(),
            _ => matches!(self, Self::MirrorTransfer { .. }),
        }
    }
}

/// The state of an operation. The last four are its *outcome*, which is final.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationState {
    /// It is queued, working, retrying or cleaning up.
    #[default]
    Running,
    /// It continues once an operator has acted.
    Waiting,
    /// It has succeeded.
    Done,
    /// It is a restore that has created its group, with zeros in place of damaged data.
    Partial,
    /// It has failed, and is not retried.
    Failed,
    /// It was cancelled, or has become obsolete.
    Cancelled,
}

impl OperationState {
    /// Returns true if the state is final.
    pub fn is_outcome(self) -> bool {
        !matches!(self, Self::Running | Self::Waiting)
    }

    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Waiting => "waiting",
            Self::Done => "done",
            Self::Partial => "partial",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

/// The recorded progress of an operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperationProgress {
    /// The part of `total_bytes` that is done.
    pub done_bytes: u64,
    /// The amount of work; 0 if unknown.
    pub total_bytes: u64,
    /// The data that was sent to, received from or deleted in another system.
    pub transferred_bytes: u64,
    /// The number of leading steps that the next runner may skip, such as the regions of a restore.
    pub steps: u64,
}

/// The part of an operation that its runner records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperationReport {
    /// The state.
    pub state: OperationState,
    /// The progress.
    pub progress: OperationProgress,
    /// The latest error if it is running or has failed, and otherwise a remark.
    pub message: Option<String>,
    /// The data that a [partial](OperationState::Partial) restore has lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<Box<RestoreLoss>>,
}

/// A running or recently ended operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// Its number, from 1; never reused.
    pub id: u64,
    /// Its work.
    pub kind: OperationKind,
    /// Its runners. Only a check of all groups can have several.
    pub nodes: BTreeSet<NodeId>,
    /// The runners that have yet to finish their part.
    pub pending: BTreeSet<NodeId>,
    /// Increases whenever it gets another runner, which fences the reports of earlier ones.
    pub epoch: u64,
    /// Its progress and outcome. It can have an outcome before its end, while its runners clean up.
    pub report: OperationReport,
    /// When it began, in milliseconds since 1970 UTC.
    pub started_ms: u64,
    /// When it ended, in milliseconds since 1970 UTC.
    pub ended_ms: Option<u64>,
}

impl Operation {
    /// Returns true if the operation has not ended.
    pub fn is_running(&self) -> bool {
        self.ended_ms.is_none()
    }

    /// Returns true if the operation has its outcome, but has not ended.
    pub fn is_cleaning_up(&self) -> bool {
        self.is_running() && self.report.state.is_outcome()
    }

    /// Returns the state that operators see, which is an outcome only after the end.
    pub fn state(&self) -> OperationState {
        if self.is_cleaning_up() { OperationState::Running } else { self.report.state }
    }

    /// Returns why it has failed or is retrying.
    pub fn failure(&self) -> Option<&str> {
        let is_error = matches!(self.report.state, OperationState::Running | OperationState::Failed);
        self.report.message.as_deref().filter(|_| is_error)
    }

    /// Returns its first runner.
    pub fn runner(&self) -> NodeId {
        *self.nodes.first().expect("an operation has a runner")
    }
}
