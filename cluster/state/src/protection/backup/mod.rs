//! Backup repositories, schedules and jobs. The backups themselves are listed only in their repository.

pub(crate) mod job;
pub(crate) mod location;

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::retention::period_of;
use crate::machine::apply::Outcome;
use crate::machine::invariants::ensure;
use crate::{ApiErrorKind, Event, GroupId, Map, Name, NodeId, Reason, Retention, State};
use job::{BackupJob, BackupReport, BackupTask};
use location::BackupLocation;

const REPOSITORIES_MAX: usize = 64;
const INTERVAL_SECONDS: RangeInclusive<u64> = 1..=366 * 86_400;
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
    /// Returns how the names of the snapshots that its jobs take begin. The job's number follows.
    pub fn snapshot_prefix(&self) -> String {
        format!("backup-{:08x}-", self.id.as_fields().0)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Backups {
    pub repositories: Map<Name, BackupRepository>,
    jobs: Map<u64, BackupJob>,
    last_job: u64,
}

impl Backups {
    pub(crate) fn is_unused(&self) -> bool {
        self.repositories.is_empty() && self.jobs.is_empty() && self.last_job == 0
    }
}

/// A change of a backup repository, schedule or job.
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
    /// Start a job.
    Start {
        /// A new UUID.
        id: Uuid,
        /// The repository.
        repository: Name,
        /// The task of the job.
        task: BackupTask,
    },
    /// Record the progress or the outcome of a job.
    Report {
        /// The job's number.
        job: u64,
        /// Its runner.
        node: NodeId,
        /// The report.
        report: BackupReport,
    },
    /// Cancel a job, unless it has an outcome.
    Cancel {
        /// The job's number.
        job: u64,
    },
    /// End a job that has an outcome. This opens a restored group to hosts.
    End {
        /// The job's number.
        job: u64,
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
            Self::Start { task, .. } => task.describe(),
            Self::Report { job, .. } => format!("record the progress of backup job {job}"),
            Self::Cancel { job } => format!("cancel backup job {job}"),
            Self::End { job } => format!("end backup job {job}"),
        }
    }

    pub(crate) fn label(&self) -> &'static str {
        if matches!(self, Self::Report { .. }) { "report_backup" } else { "backup" }
    }
}

impl State {
    /// Returns all backup repositories by name.
    pub fn backup_repositories(&self) -> &Map<Name, BackupRepository> {
        &self.backups.repositories
    }

    /// Returns the running and the recently ended backup jobs by number.
    pub fn backup_jobs(&self) -> &Map<u64, BackupJob> {
        &self.backups.jobs
    }

    /// Looks up a backup repository by name.
    pub fn find_backup_repository(&self, name: &Name) -> Result<&BackupRepository, Reason> {
        self.backups.repositories.get(name).ok_or_else(|| {
            Reason::new(ApiErrorKind::NotFound, format!("there is no backup repository {name}"))
                .hint("run `ashlar backup repository list` to see the existing repositories")
        })
    }

    /// Refuses to back up an encrypted group to an unencrypted repository, unless an admin has allowed that.
    pub fn check_backup_encryption(&self, repository: &Name, group: GroupId) -> Result<(), Reason> {
        let location = &self.find_backup_repository(repository)?.location;
        match self.group_by_id(group) {
            Some((name, group))
                if group.is_encrypted() && location.key.is_none() && !location.allow_plaintext =>
            {
                let cause = format!("group {name} is encrypted, but repository {repository} is not");
                Err(Reason::new(ApiErrorKind::Conflict, cause)
                    .hint("use a repository with a key, or add this one again with --allow-plaintext"))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn apply_backup(&mut self, action: &BackupAction, time_ms: u64) -> Outcome {
        match action {
            BackupAction::SetRepository { repository, id, location } => {
                self.set_backup_repository(repository, *id, location)
            }
            BackupAction::RemoveRepository { repository } => self.remove_backup_repository(repository),
            BackupAction::SetSchedule { repository, group, schedule } => {
                self.set_backup_schedule(repository, group, *schedule, time_ms)
            }
            BackupAction::Start { id, repository, task } => {
                self.start_backup_job(*id, repository, task, time_ms)
            }
            BackupAction::Report { job, node, report } => self.report_backup_job(*job, *node, report),
            BackupAction::Cancel { job } => self.cancel_backup_job(*job),
            BackupAction::End { job } => self.end_backup_job(*job, time_ms),
        }
    }

    fn set_backup_repository(&mut self, name: &Name, id: Uuid, location: &BackupLocation) -> Outcome {
        location.check()?;
        let all = &mut self.backups.repositories;
        if let Some((other, _)) = all.iter().find(|(other, it)| (*other == name) != (it.id == id)) {
            let cause = match other == name {
                true => "another repository has that name".to_owned(),
                false => format!("the repository was already added as {other}"),
            };
            return Err(Reason::new(ApiErrorKind::Exists, cause));
        }
        if !all.contains_key(name) && all.len() >= REPOSITORIES_MAX {
            let cause = format!("the limit of {REPOSITORIES_MAX} repositories has been reached");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        let series = all.get(name).map(|old| old.series.clone()).unwrap_or_default();
        all.insert(name.clone(), BackupRepository { id, location: location.clone(), series });
        Ok(vec![Event::BackupsChanged])
    }

    fn remove_backup_repository(&mut self, name: &Name) -> Outcome {
        self.find_backup_repository(name)?;
        if let Some((number, _)) = self.running_backup_jobs().find(|(_, job)| job.repository == *name) {
            return Err(Reason::new(ApiErrorKind::InUse, format!("backup job {number} uses it"))
                .hint(format!("wait for the job, or run `ashlar backup cancel {number}`")));
        }
        self.backups.repositories.remove(name);
        Ok(vec![Event::BackupsChanged])
    }

    fn set_backup_schedule(
        &mut self,
        repository: &Name,
        group: &Name,
        schedule: Option<BackupSchedule>,
        time_ms: u64,
    ) -> Outcome {
        self.find_backup_repository(repository)?;
        let group = self.find_group(group)?.id;
        if schedule.is_some() {
            self.check_backup_encryption(repository, group)?;
        }
        if schedule.is_some_and(|it| !INTERVAL_SECONDS.contains(&it.interval_seconds)) {
            return Err(Reason::new(ApiErrorKind::Invalid, "the interval must be from 1 s to 366 days"));
        }
        self.update_backup_series(repository, group, |series| {
            if schedule.is_none() {
                (series.failure, series.last_scheduled_ms, series.scheduled_since_ms) = (None, None, 0);
            } else if series.schedule.is_none() {
                series.scheduled_since_ms = time_ms;
            }
            series.schedule = schedule;
        });
        Ok(vec![Event::BackupsChanged])
    }

    /// Changes a series. Also drops those of deleted groups, once they are the majority.
    fn update_backup_series(
        &mut self,
        repository: &Name,
        group: GroupId,
        change: impl FnOnce(&mut BackupSeries),
    ) {
        let Some(record) = self.backups.repositories.get_mut(repository) else { return };
        record.series.update(group, change);
        if record.series.len() > 2 * self.groups.len() {
            let existing = record.series.iter().filter(|(id, _)| self.index.group_names.contains_key(id));
            record.series = existing.map(|(id, series)| (*id, series.clone())).collect();
        }
    }

    pub(crate) fn check_backups(&self) -> Result<(), String> {
        for (name, repository) in &self.backups.repositories {
            let mut schedules = repository.series.values().filter_map(|series| series.schedule);
            let is_valid = repository.location.check().is_ok()
                && schedules.all(|it| INTERVAL_SECONDS.contains(&it.interval_seconds));
            ensure(is_valid, || format!("backup repository {name} has an invalid location or schedule"))?;
        }
        self.running_backup_jobs().try_for_each(|(number, job)| {
            let is_valid =
                number <= self.backups.last_job && self.backups.repositories.contains_key(&job.repository);
            ensure(is_valid, || format!("backup job {number} has an invalid number or repository"))
        })
    }
}
