//! The requests and responses of `/v1/backup`.

use std::collections::BTreeMap;
use std::ops::Not;

use ashlar_state::{BackupLocation, BackupSchedule, Compression, Retention};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A repository to add.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddRepositoryRequest {
    /// Its name in this cluster.
    pub name: String,
    /// How to access it.
    pub location: BackupLocation,
    /// Whether to create the repository if there is none. An existing, empty directory becomes one regardless.
    #[serde(default)]
    pub create: bool,
}

/// A schedule for all groups that match a selector, now or later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SelectorScheduleRequest {
    /// Conditions on the labels of groups, such as `app=db,tier!=test`.
    pub selector: String,
    /// The schedule, which replaces an earlier one with the same selector.
    pub schedule: BackupSchedule,
    /// Whether to accept a new selector that matches no group yet.
    #[serde(default)]
    pub allow_empty: bool,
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
    /// Restore a backup into a new group. That has the policy of the original, unless a field says otherwise.
    Restore {
        /// `group@backup`, or `group@latest` for the newest.
        backup: String,
        /// The new group; by default it has the original name.
        to: Option<String>,
        /// Its replica count, in place of the original count or erasure code.
        replicas: Option<u8>,
        /// Its erasure code, such as `4+2`, in place of the original count or code.
        erasure_code: Option<String>,
        /// Its minimum replica count. The original one applies only with the original redundancy and failure domain.
        min_replicas: Option<u8>,
        /// Its failure domain: `device`, `node`, or a label of nodes.
        failure_domain: Option<String>,
        /// The class of its devices.
        class: Option<String>,
        /// The conditions on the labels of its nodes.
        node_selector: Option<String>,
        /// Whether it lacks the original node selector.
        #[serde(default)]
        any_node: bool,
        /// Its compression.
        compression: Option<Compression>,
        /// Whether all its volumes are thick, or all are thin.
        thick: Option<bool>,
        /// Whether it stays out of the original dedup domain.
        #[serde(default)]
        no_dedup: bool,
        /// Whether its volumes have no QoS limits.
        #[serde(default)]
        no_limits: bool,
        /// Whether it lacks the original labels. Under a new name, it always lacks those with a `/` in their key.
        #[serde(default)]
        no_labels: bool,
        /// Labels to add or replace.
        #[serde(default)]
        labels: BTreeMap<String, String>,
        /// Whether to restore the data of damaged objects as zeros. The operation then ends as `partial`.
        #[serde(default)]
        skip_damaged: bool,
        /// Whether it is encrypted at rest; by default like the original group. Only an admin may send false.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        encrypt: Option<bool>,
    },
    /// Download and check a backup.
    Verify {
        /// `group@backup`, or `group@latest` for the newest.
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
    /// Accept the rebuilt catalog of a group, so that its earlier backups can be deleted again. Needs the admin role.
    Repair {
        /// The group's name in the repository.
        group: String,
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
    /// Whether the cluster deletes nothing in it. The retention of schedules then has no effect.
    pub append_only: bool,
    /// The bandwidth limit of each job.
    pub bytes_per_second: Option<u64>,
    /// The groups of this cluster that are backed up to it, and others whose backups have problems.
    pub groups: Vec<BackupGroupView>,
    /// The schedules that select groups by their labels.
    pub selectors: Vec<SelectorScheduleView>,
    /// True in the response to the request that has created it.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub created: bool,
    /// In the response to adding a directory, the nodes that did not answer whether they share it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unchecked_nodes: Vec<String>,
    /// In the response to its removal, those of its snapshots that remain because they are in use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remaining_snapshots: Vec<String>,
}

/// The schedule of all groups that match a selector.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SelectorScheduleView {
    /// The conditions on their labels.
    pub selector: String,
    /// Their schedule.
    pub schedule: BackupSchedule,
}

/// The state of a group's backups in one repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupGroupView {
    /// The group.
    pub group: String,
    /// Its schedule; of several, the most frequent one.
    pub schedule: Option<BackupSchedule>,
    /// The schedule that names the group.
    pub own_schedule: Option<BackupSchedule>,
    /// The selectors of its other schedules.
    pub selectors: Vec<String>,
    /// The time of the snapshot that was last backed up.
    pub last_success_ms: Option<u64>,
    /// The size of that backup's upload.
    pub last_uploaded_bytes: u64,
    /// The error of the running backup, or else of the last one.
    pub error: Option<String>,
    /// Whether the schedule has produced no backup for two intervals.
    pub overdue: bool,
    /// The number of its backups that need a damaged object.
    pub damaged_backups: u32,
    /// Whether its catalog was rebuilt. The backups from before are not deleted until a `repair` job has run.
    pub catalog_rebuilt: bool,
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
    /// Identifies the group that was backed up. Groups that merely have the same name have different lineages.
    pub lineage: String,
    /// The time of its snapshot.
    pub created_ms: u64,
    /// The total size of its volumes.
    pub size_bytes: u64,
    /// The size of the data and indexes that it added to the repository.
    pub uploaded_bytes: u64,
    /// Whether a schedule created it.
    pub scheduled: bool,
    /// Whether it needs an object that a job has found missing, truncated or altered.
    pub corrupt: bool,
    /// When it passed its last verification. Null if there was none, if that one failed, or if it is damaged.
    pub verified_ms: Option<u64>,
    /// Whether its last verification failed.
    pub verification_failed: bool,
    /// In the last backup of a group, the labels by which selectors find the group; otherwise absent.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}
