//! Backup repositories, schedules and jobs. The backups themselves are listed only in their repository.

pub(crate) mod job;
pub(crate) mod location;
pub(crate) mod restore;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::retention::period_of;
use crate::{BackupLocation, BackupTask, GroupId, Labels, Map, Name, Retention, Selector};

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
    /// The time between two verifications, up to 366 days; by default there are none. Each downloads the backup of the
    /// group that has gone unchecked for the longest time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_interval_seconds: Option<u64>,
}

/// Identifies one of the schedules of a group. Backups store it, so it derives from nothing but the selector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ScheduleId(u64);

impl ScheduleId {
    /// The schedule that names the group.
    pub const OWN: Self = Self(0);

    /// Returns the id of the schedule of `selector`: the FNV-1a hash of its sorted terms.
    pub fn of(selector: &Selector) -> Self {
        let text = selector.to_string();
        let mut terms: Vec<&str> = text.split(',').collect();
        terms.sort_unstable();
        let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        Self(terms.join(",").bytes().fold(0xcbf2_9ce4_8422_2325, step).max(1))
    }
}

/// The schedule of all groups that match a selector, now or later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SelectorSchedule {
    /// The groups.
    pub selector: Selector,
    /// Their schedule.
    pub schedule: BackupSchedule,
    /// When the selector got a schedule, in milliseconds since 1970 UTC.
    pub since_ms: u64,
}

/// The problems of the backups of one group in a repository, as of its last job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupProblems {
    /// The number of backups that need a damaged object.
    pub damaged_backups: u32,
    /// Whether the newest backup of this cluster's group is among the damaged ones.
    pub is_latest_damaged: bool,
    /// Whether the catalog was rebuilt, and awaits a [repair](BackupTask::Repair).
    pub is_rebuilt: bool,
}

/// The backups of one group in one repository. Times are in milliseconds since 1970 UTC.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSeries {
    /// The schedule that names the group.
    pub schedule: Option<BackupSchedule>,
    /// When the group got a schedule.
    pub scheduled_since_ms: u64,
    /// When a schedule last started a backup.
    pub last_scheduled_ms: Option<u64>,
    /// The time of the snapshot that was last backed up.
    pub last_success_ms: Option<u64>,
    /// The name that the group had in that backup. A renamed group has no backups under its new name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_name: Option<Name>,
    /// The size of that backup's upload.
    pub last_uploaded_bytes: u64,
    /// The error of the last job, if it failed.
    pub failure: Option<String>,
    /// Whether a schedule had started that job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed_on_schedule: bool,
    /// When the last successful scheduled backup started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_covered_ms: Option<u64>,
    /// When a schedule last started a verification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_verification_ms: Option<u64>,
}

/// The schedules that apply to a group in one repository.
pub type GroupSchedules = Vec<(ScheduleId, BackupSchedule)>;

fn is_in_period(time_ms: Option<u64>, now_ms: u64, seconds: u64) -> bool {
    time_ms.is_some_and(|time_ms| period_of(time_ms / 1000, seconds) == period_of(now_ms / 1000, seconds))
}

impl BackupSeries {
    /// Returns the `schedules` that a backup at `now_ms` would serve: those without a backup in their current period.
    /// Returns none if no backup is due.
    ///
    /// A frequent schedule thus adds nothing to the history of a rare one, and cannot displace it.
    pub fn due_schedules(&self, schedules: &GroupSchedules, now_ms: u64) -> Vec<ScheduleId> {
        let open = || {
            schedules
                .iter()
                .filter(|(_, it)| !is_in_period(self.last_covered_ms, now_ms, it.interval_seconds))
        };
        let seconds_max = if self.failure.is_some() { RETRY_SECONDS } else { u64::MAX };
        let is_due = open().any(|(_, it)| {
            !is_in_period(self.last_scheduled_ms, now_ms, it.interval_seconds.min(seconds_max))
        });
        open().filter(|_| is_due).map(|(id, _)| *id).collect()
    }

    /// Returns true if the group has a backup, and one of `schedules` has not started a verification in its period.
    pub fn is_verification_due(&self, schedules: &GroupSchedules, now_ms: u64) -> bool {
        let mut intervals = schedules.iter().filter_map(|(_, it)| it.verify_interval_seconds);
        self.last_success_ms.is_some()
            && intervals.any(|seconds| !is_in_period(self.last_verification_ms, now_ms, seconds))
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
    /// The schedules that select groups by their labels.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pub selectors: Map<ScheduleId, SelectorSchedule>,
    /// The groups whose backups have problems, by their names in the repository. The cluster may not have them.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pub problems: Map<Name, BackupProblems>,
}

impl BackupRepository {
    /// The start of the names of the snapshots that backups take.
    pub(crate) const SNAPSHOT_PREFIX: &str = "backup-";

    /// Returns the schedules of the selectors that match `labels`.
    pub fn selecting<'a>(
        &'a self,
        labels: &'a Labels,
    ) -> impl Iterator<Item = (&'a ScheduleId, &'a SelectorSchedule)> {
        self.selectors.iter().filter(move |(_, it)| it.selector.matches(labels))
    }

    /// Returns the retention of each schedule that may have backed up `group`, whatever its labels are now.
    pub fn retentions(&self, group: GroupId) -> Vec<(ScheduleId, Retention)> {
        let own =
            self.series.get(&group).and_then(|it| it.schedule).map(|it| (ScheduleId::OWN, it.retention));
        own.into_iter().chain(self.selectors.iter().map(|(id, it)| (*id, it.schedule.retention))).collect()
    }

    /// Returns true if the last backup of `group` was stored under `name`.
    pub fn has_stored(&self, group: GroupId, name: &Name) -> bool {
        self.series.get(&group).is_some_and(|series| series.last_name.as_ref() == Some(name))
    }

    /// Returns how the names of the snapshots that its jobs take begin. The operation's number follows.
    pub fn snapshot_prefix(&self) -> String {
        format!("{}{:08x}-", Self::SNAPSHOT_PREFIX, self.id.as_fields().0)
    }

    /// Returns the number of the operation that took `snapshot` for this repository, or `None` for another snapshot.
    pub fn job_of_snapshot(&self, snapshot: &Name) -> Option<u64> {
        snapshot.as_str().strip_prefix(&self.snapshot_prefix())?.parse().ok()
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
    /// Forget a repository and its schedules, and delete the snapshots that its jobs have taken.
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
    /// Set or remove the schedule of all groups that match a selector, now or later.
    SetSelectorSchedule {
        /// The repository.
        repository: Name,
        /// The groups.
        selector: Selector,
        /// The schedule.
        schedule: Option<BackupSchedule>,
    },
    /// Record what a job has seen in the catalog of a group.
    ReportProblems {
        /// The repository.
        repository: Name,
        /// The group's name in the repository.
        group: Name,
        /// The problems, which replace the earlier ones.
        problems: BackupProblems,
    },
    /// Record that a repository has lost all backups of a group, and their catalog. This makes a backup due.
    ReportVanished {
        /// The repository.
        repository: Name,
        /// The group's name in the repository.
        group: Name,
        /// The group.
        of: GroupId,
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
            Self::SetSelectorSchedule { selector, schedule: Some(_), .. } => {
                format!("schedule backups of the groups with {selector}")
            }
            Self::SetSelectorSchedule { selector, .. } => {
                format!("remove the backup schedule of the groups with {selector}")
            }
            Self::ReportProblems { group, .. } | Self::ReportVanished { group, .. } => {
                format!("record the state of the backups of group {group}")
            }
            Self::Start { repository, task, .. } => task.describe(repository),
        }
    }
}
