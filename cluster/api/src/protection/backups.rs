//! The requests and responses of `/v1/backup`.

use ashlar_state::{BackupLocation, BackupSchedule, Retention};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A repository to add. It is created if it does not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddRepositoryRequest {
    /// Its name in this cluster.
    pub name: String,
    /// How to access it.
    pub location: BackupLocation,
}

/// A backup job to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum BackupJobRequest {
    /// Back up a group.
    Create {
        /// `group`, or `group@snapshot` for an existing snapshot.
        source: String,
        /// Whether to upload all data instead of the changes.
        #[serde(default)]
        full: bool,
    },
    /// Restore a backup into a new group.
    Restore {
        /// `group@backup`.
        backup: String,
        /// The new group; by default it has the original name.
        to: Option<String>,
        /// Its replica count; by default that of any new group.
        replicas: Option<u8>,
        /// Whether it is encrypted at rest; by default like the original group. Only an admin may send false.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        encrypt: Option<bool>,
    },
    /// Download and check a backup.
    Verify {
        /// `group@backup`.
        backup: String,
    },
    /// Delete a backup. Needs the admin role.
    Delete {
        /// `group@backup`.
        backup: String,
    },
    /// Delete the backups that a rule does not retain, and all unused objects of the group. Needs the admin role.
    Prune {
        /// The group's name in the repository.
        group: String,
        /// The backups to retain; by default all.
        #[serde(default)]
        retention: Retention,
    },
}

/// The backup repositories of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryList {
    /// The repositories, ordered by name.
    pub repositories: Vec<RepositoryView>,
}

/// A backup repository, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryView {
    /// Its name in this cluster.
    pub name: String,
    /// The bucket or directory.
    pub url: String,
    /// The S3 server, unless it is AWS.
    pub endpoint: Option<String>,
    /// Whether the backups are encrypted.
    pub encrypted: bool,
    /// Whether it accepts backups of encrypted groups without encrypting them.
    #[serde(default)]
    pub allow_plaintext: bool,
    /// The bandwidth limit of each job.
    pub bytes_per_second: Option<u64>,
    /// The groups of this cluster that are backed up to it.
    pub groups: Vec<BackupGroupView>,
}

/// The state of a group's backups in one repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupGroupView {
    /// The group.
    pub group: String,
    /// Its schedule.
    pub schedule: Option<BackupSchedule>,
    /// The time of the snapshot that was last backed up.
    pub last_success_ms: Option<u64>,
    /// The size of that backup's upload.
    pub last_uploaded_bytes: u64,
    /// The error of the running backup, or else of the last one.
    pub error: Option<String>,
    /// Whether the schedule has produced no backup for two intervals.
    pub overdue: bool,
}

/// The backups in a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupList {
    /// The backups by group, oldest first.
    pub backups: Vec<BackupView>,
    /// Problems of the repository.
    pub warnings: Vec<String>,
}

/// A complete backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupView {
    /// `group@backup`.
    pub name: String,
    /// The time of its snapshot.
    pub created_ms: u64,
    /// The total size of its volumes.
    pub size_bytes: u64,
    /// The size of the data and indexes that it added to the repository.
    pub uploaded_bytes: u64,
    /// Whether a schedule created it.
    pub scheduled: bool,
    /// Whether a verification or restore has found it corrupt.
    pub corrupt: bool,
}
