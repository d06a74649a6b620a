//! Jobs on backup repositories.
//!
//! A job first gets its outcome, from its runner or by cancellation. The runner then deletes the snapshots or
//! volumes that this outcome makes obsolete, and ends the job. A former runner therefore never deletes anything
//! that its successor needs.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{GroupId, Name, NodeId, Retention, SnapshotName};

/// The task of a job. Backups are named like snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BackupTask {
    /// Back up a group.
    Create {
        /// The new backup.
        backup: SnapshotName,
        /// The group, which may be renamed in the meantime.
        group: GroupId,
        /// An existing snapshot; by default the job takes one.
        snapshot: Option<Name>,
        /// Whether to upload all data instead of the changes.
        full: bool,
        /// Whether the group's schedule started the job.
        scheduled: bool,
    },
    /// Restore a backup into a new group.
    Restore {
        /// The backup.
        backup: SnapshotName,
        /// Its UUID.
        id: Uuid,
        /// The new group.
        to: Name,
        /// Its replica count; by default that of any new group.
        replicas: Option<u8>,
        /// Whether it is encrypted; by default like the original group.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        encrypt: Option<bool>,
    },
    /// Download and check a backup.
    Verify {
        /// The backup.
        backup: SnapshotName,
        /// Its UUID.
        id: Uuid,
    },
    /// Delete a backup.
    Delete {
        /// The backup.
        backup: SnapshotName,
        /// Its UUID.
        id: Uuid,
    },
    /// Delete the backups that a rule does not retain.
    Prune {
        /// The group's name in the repository.
        group: Name,
        /// The rule.
        retention: Retention,
        /// Limits the rule to the scheduled backups of this group.
        scheduled_of: Option<GroupId>,
    },
}

impl BackupTask {
    /// Describes the task as a request, such as `verify backup vm@monday`.
    pub fn describe(&self) -> String {
        match self {
            Self::Create { backup, .. } => format!("create backup {backup}"),
            Self::Restore { backup, to, .. } => format!("restore backup {backup} to group {to}"),
            Self::Verify { backup, .. } => format!("verify backup {backup}"),
            Self::Delete { backup, .. } => format!("delete backup {backup}"),
            Self::Prune { group, .. } => format!("prune the backups of group {group}"),
        }
    }

    /// Returns the group that the task backs up.
    pub fn source(&self) -> Option<GroupId> {
        if let Self::Create { group, .. } = self { Some(*group) } else { None }
    }
}

/// The progress of a job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupProgress {
    /// The part of `total_bytes` that is done.
    pub done_bytes: u64,
    /// The size of the address ranges that the job covers.
    pub total_bytes: u64,
    /// The size of the uploaded, downloaded or deleted objects.
    pub transferred_bytes: u64,
    /// The number of leading regions that a restore or verification has completed.
    pub regions: u64,
}

/// The result of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupOutcome {
    /// It has succeeded.
    Done,
    /// It has failed, and is not retried.
    Failed,
    /// An operator has cancelled it.
    Cancelled,
}

/// A report from the runner of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupReport {
    /// The progress.
    pub progress: BackupProgress,
    /// The result, which is final once it is set.
    pub outcome: Option<BackupOutcome>,
    /// A remark on a success, and otherwise the latest error.
    pub message: Option<String>,
}

/// A running or recently ended job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupJob {
    /// Identifies the job's lease and backup in the repository.
    pub id: Uuid,
    /// The repository.
    pub repository: Name,
    /// Its task.
    pub task: BackupTask,
    /// The node that started it, or that last reported on it.
    pub node: NodeId,
    /// The snapshot that a backup reads.
    pub snapshot: Option<Name>,
    /// The import session of a restore, and otherwise 0. All runners share it, because they write the same bytes.
    pub session: u64,
    /// The latest report.
    pub report: BackupReport,
    /// When it started, in milliseconds since 1970 UTC.
    pub started_ms: u64,
    /// When it ended, in milliseconds since 1970 UTC.
    pub ended_ms: Option<u64>,
}

impl BackupJob {
    /// Returns a job that `node` is about to start.
    pub(crate) fn new(id: Uuid, repository: &Name, task: &BackupTask, node: NodeId, time_ms: u64) -> Self {
        Self {
            id,
            repository: repository.clone(),
            task: task.clone(),
            node,
            snapshot: None,
            session: 0,
            report: BackupReport::default(),
            started_ms: time_ms,
            ended_ms: None,
        }
    }
}
