//! Backup repositories, schedules and jobs. The backups themselves are listed only in their repository.

pub(crate) mod job;
pub(crate) mod location;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::retention::period_of;
use crate::{BackupLocation, BackupTask, GroupId, Map, Name, Retention};

/// After a failure, a schedule tries again within this time.
const RETRY_SECONDS: u64 = 900;

/// When a group is backed up, and which of those backups are retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupSchedule {
    /// The time between two backups, up to 366 days.
    pub interval_seconds: u64,
    /// The scheduled backups to retain; by default all.
    #[serde(default)]
    pub retention: Retention,
}

/// The backups of one group in one repository. Times are in milliseconds since 1970 UTC.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSeries {
    /// The schedule.
    pub schedule: Option<BackupSchedule>,
    /// When the group got a schedule.
    pub scheduled_since_ms: u64,
    /// When the schedule last started a job.
    pub last_scheduled_ms: Option<u64>,
    /// The time of the snapshot that was last backed up.
    pub last_success_ms: Option<u64>,
    /// The size of that backup's upload.
    pub last_uploaded_bytes: u64,
    /// The error of the last job, if it failed.
    pub failure: Option<String>,
}

impl BackupSeries {
    /// Returns true if the schedule has not started a job in the period that contains `now_ms`.
    pub fn is_due(&self, now_ms: u64) -> bool {
        let Some(BackupSchedule { interval_seconds, .. }) = self.schedule else { return false };
        let seconds =
            if self.failure.is_some() { interval_seconds.min(RETRY_SECONDS) } else { interval_seconds };
        self.last_scheduled_ms
            .is_none_or(|last| period_of(last / 1000, seconds) != period_of(now_ms / 1000, seconds))
    }
}

/// A repository that the cluster knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupRepository {
    /// The UUID that is stored in the repository.
    pub id: Uuid,
    /// How to access it.
    pub location: BackupLocation,
    /// The groups that are backed up to it. Some may have been deleted.
    pub series: Map<GroupId, BackupSeries>,
}

impl BackupRepository {
    /// Returns how the names of the snapshots that its jobs take begin. The operation's number follows.
    pub fn snapshot_prefix(&self) -> String {
        format!("backup-{:08x}-", self.id.as_fields().0)
    }
}

/// A change of a backup repository or schedule, or the start of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BackupAction {
    /// Add a repository, or change how it is accessed.
    SetRepository {
        /// Its name in this cluster.
        repository: Name,
        /// The UUID that is stored in it.
        id: Uuid,
        /// How to access it.
        location: Box<BackupLocation>,
    },
    /// Forget a repository and its schedules.
    RemoveRepository {
        /// The repository.
        repository: Name,
    },
    /// Set or remove the schedule of a group.
    SetSchedule {
        /// The repository.
        repository: Name,
        /// The group.
        group: Name,
        /// The schedule.
        schedule: Option<BackupSchedule>,
    },
    /// Start a job, as an operation.
    Start {
        /// A new UUID.
        id: Uuid,
        /// The repository.
        repository: Name,
        /// The task of the job.
        task: BackupTask,
    },
}

impl BackupAction {
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::SetRepository { repository, .. } => format!("add backup repository {repository}"),
            Self::RemoveRepository { repository } => format!("remove backup repository {repository}"),
            Self::SetSchedule { group, schedule: Some(_), .. } => {
                format!("schedule backups of group {group}")
            }
            Self::SetSchedule { group, .. } => format!("remove the backup schedule of group {group}"),
            Self::Start { repository, task, .. } => task.describe(repository),
        }
    }
}
