//! The work of operations on backup repositories.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{GroupId, Name, Retention, SnapshotName};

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
    /// Describes the task as a request, such as `verify backup vm@monday in repository vault`.
    pub fn describe(&self, repository: &Name) -> String {
        let place = format!("repository {repository}");
        match self {
            Self::Create { backup, .. } => format!("create backup {backup} in {place}"),
            Self::Restore { backup, to, .. } => format!("restore backup {backup} from {place} to group {to}"),
            Self::Verify { backup, .. } => format!("verify backup {backup} in {place}"),
            Self::Delete { backup, .. } => format!("delete backup {backup} from {place}"),
            Self::Prune { group, .. } => format!("prune the backups of group {group} in {place}"),
        }
    }

    /// Returns the group that the task backs up.
    pub fn source(&self) -> Option<GroupId> {
        if let Self::Create { group, .. } = self { Some(*group) } else { None }
    }
}

/// The work of an [`Operation`](crate::Operation) on a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupJob {
    /// Identifies the job's lease and backup in the repository.
    pub id: Uuid,
    /// The repository.
    pub repository: Name,
    /// Its task.
    pub task: BackupTask,
    /// The snapshot that a backup reads.
    pub snapshot: Option<Name>,
    /// The import session of a restore, and otherwise 0. All runners share it, because they write the same bytes.
    pub session: u64,
}
