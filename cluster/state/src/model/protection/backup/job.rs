//! The work of operations on backup repositories.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{GroupId, Name, RestoreOptions, Retention, ScheduleId, SnapshotName};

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
        /// How it differs from the original.
        options: Box<RestoreOptions>,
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
    },
    /// Accept the rebuilt catalog of a group, after adding the backups that it lacks.
    Repair {
        /// The group's name in the repository.
        group: Name,
    },
    /// Delete the scheduled backups of a group that its schedules no longer retain.
    Expire {
        /// The group's name in the repository.
        group: Name,
        /// The group.
        of: GroupId,
    },
    /// Verify the backup of a group that has gone unchecked for the longest time, as its schedule demands.
    VerifyOldest {
        /// The group's name in the repository.
        group: Name,
        /// The group.
        of: GroupId,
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
            Self::Prune { group, .. } | Self::Expire { group, .. } => {
                format!("prune the backups of group {group} in {place}")
            }
            Self::Repair { group } => format!("repair the catalog of group {group} in {place}"),
            Self::VerifyOldest { group, .. } => format!("verify a backup of group {group} in {place}"),
        }
    }

    /// Returns the name that the group of the task has in the repository.
    pub fn group(&self) -> &Name {
        match self {
            Self::Create { backup, .. }
            | Self::Restore { backup, .. }
            | Self::Verify { backup, .. }
            | Self::Delete { backup, .. } => &backup.group,
            Self::Prune { group, .. }
            | Self::Repair { group }
            | Self::Expire { group, .. }
            | Self::VerifyOldest { group, .. } => group,
        }
    }

    /// Returns true if a schedule starts the task.
    pub fn is_scheduled(&self) -> bool {
        matches!(self, Self::Create { scheduled: true, .. } | Self::Expire { .. } | Self::VerifyOldest { .. })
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
    /// The schedules whose period a scheduled backup covers. Only they can make it expire.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<ScheduleId>,
}
