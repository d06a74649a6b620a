//! Jobs on backup repositories.
//!
//! A job first gets its outcome, from its runner or by cancellation. The runner then deletes the snapshots or
//! volumes that this outcome makes obsolete, and ends the job. A former runner therefore never deletes anything
//! that its successor needs.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::machine::apply::Outcome;
use crate::{
    ApiErrorKind, Event, GroupId, ImportPurpose, Name, NodeId, Reason, Retention, Snapshot, SnapshotName,
    State,
};

/// Maximum number of jobs that have not ended. Schedules may use half of them.
const JOBS_RUNNING_MAX: usize = 512;
/// Number of ended jobs that are retained.
const JOBS_ENDED_MAX: usize = 256;
const MESSAGE_CHARS_MAX: usize = 1000;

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

/// Names the job that still reads `snapshot`.
pub(crate) fn holder(state: &State, group: &Name, snapshot: &Snapshot) -> Option<String> {
    let group = state.groups.get(group)?.id;
    let (number, _) = state.running_backup_jobs().find(|(_, job)| {
        job.task.source() == Some(group)
            && job.report.outcome.is_none()
            && job.snapshot.as_ref() == Some(&snapshot.name)
    })?;
    Some(format!("backup job {number}"))
}

impl State {
    /// Returns the backup jobs that have not ended, with their numbers.
    pub fn running_backup_jobs(&self) -> impl Iterator<Item = (u64, &BackupJob)> {
        self.backups.jobs.iter().filter(|(_, job)| job.ended_ms.is_none()).map(|(number, job)| (*number, job))
    }

    /// Looks up a backup job by its number.
    pub fn find_backup_job(&self, number: u64) -> Result<&BackupJob, Reason> {
        self.backups.jobs.get(&number).ok_or_else(|| {
            Reason::new(ApiErrorKind::NotFound, format!("there is no backup job {number}"))
                .hint("run `ashlar backup jobs` to see the recent jobs")
        })
    }

    /// Returns the node that runs `job`: the owner of its group, or else its previous node, or else any live one.
    pub fn backup_runner(&self, job: &BackupJob) -> NodeId {
        let group = match &job.task {
            BackupTask::Create { group, .. } => self.group_by_id(*group).map(|(_, group)| group),
            BackupTask::Restore { to, .. } => self.groups.get(to),
            _ => None,
        };
        let candidates = || {
            let all =
                group.map(|it| it.owner).into_iter().chain([job.node]).chain(self.nodes.keys().copied());
            all.filter(|node| self.check_member(*node).is_ok())
        };
        let node = candidates()
            .find(|node| self.incarnation_of(*node).is_some())
            .or_else(|| candidates().next())
            .unwrap_or(job.node);
        self.key_holder_for(node)
    }

    pub(super) fn start_backup_job(
        &mut self,
        id: Uuid,
        repository: &Name,
        task: &BackupTask,
        time_ms: u64,
    ) -> Outcome {
        let record = self.find_backup_repository(repository)?;
        let is_rival = |job: &BackupJob| {
            job.task == *task || (task.source().is_some() && job.task.source() == task.source())
        };
        if let Some((number, _)) =
            self.running_backup_jobs().find(|(_, job)| job.repository == *repository && is_rival(job))
        {
            return Err(Reason::new(ApiErrorKind::InUse, format!("backup job {number} is still running"))
                .hint(format!("wait for it with `ashlar backup watch {number}`, or cancel it")));
        }
        let is_scheduled = matches!(task, BackupTask::Create { scheduled: true, .. });
        let limit = if is_scheduled { JOBS_RUNNING_MAX / 2 } else { JOBS_RUNNING_MAX };
        if self.running_backup_jobs().count() >= limit {
            return Err(Reason::new(ApiErrorKind::Limit, format!("{limit} backup jobs are running")));
        }
        let number = self.backups.last_job.saturating_add(1);
        let mut job = BackupJob {
            id,
            repository: repository.clone(),
            task: task.clone(),
            node: self.local_node(),
            snapshot: None,
            session: 0,
            report: BackupReport::default(),
            started_ms: time_ms,
            ended_ms: None,
        };
        let mut events = vec![Event::BackupsChanged];
        match task {
            BackupTask::Create { backup, group, snapshot, .. } => {
                if self.find_group(&backup.group)?.id != *group {
                    return Err(Reason::new(
                        ApiErrorKind::Conflict,
                        "the group was replaced in the meantime",
                    ));
                }
                // A scheduled job starts and then fails, so that the status reports the cause.
                if !is_scheduled {
                    self.check_backup_encryption(repository, *group)?;
                }
                if let Some(snapshot) = snapshot.clone() {
                    self.find_snapshot(&SnapshotName { group: backup.group.clone(), snapshot })?;
                } else {
                    self.check_not_importing(&backup.group)?;
                }
                if is_scheduled && !record.series.get(group).is_some_and(|series| series.is_due(time_ms)) {
                    return Err(Reason::new(ApiErrorKind::Conflict, "no backup of the group is due"));
                }
                job.snapshot = snapshot
                    .clone()
                    .or_else(|| Name::parse(&format!("{}{number}", record.snapshot_prefix())).ok());
                self.update_backup_series(repository, *group, |series| {
                    series.last_scheduled_ms = is_scheduled.then_some(time_ms).or(series.last_scheduled_ms);
                });
            }
            BackupTask::Restore { to, .. } => {
                if self.groups.contains_key(to) || self.has_intents(to) {
                    return Err(Reason::new(ApiErrorKind::Exists, format!("group {to} already exists"))
                        .hint("a restore never overwrites a group; name a new one with --to"));
                }
                events.extend(self.begin_import(to, ImportPurpose::Restore)?);
                job.session = self.import(to).map_or(0, |import| import.session);
            }
            _ => {}
        }
        self.backups.last_job = number;
        self.backups.jobs.insert(number, job);
        Ok(events)
    }

    pub(super) fn report_backup_job(&mut self, number: u64, node: NodeId, report: &BackupReport) -> Outcome {
        let job = self.find_backup_job(number)?;
        if job.report.outcome.is_some() || self.backup_runner(job) != node {
            return Err(Reason::new(ApiErrorKind::Conflict, "the node no longer runs the job"));
        }
        let message = report.message.as_ref().map(|text| text.chars().take(MESSAGE_CHARS_MAX).collect());
        let job = BackupJob { node, report: BackupReport { message, ..*report }, ..job.clone() };
        self.backups.jobs.insert(number, job);
        Ok(vec![Event::BackupsChanged])
    }

    pub(super) fn cancel_backup_job(&mut self, number: u64) -> Outcome {
        let mut job = self.find_backup_job(number)?.clone();
        if job.report.outcome.is_some() {
            return Ok(Vec::new());
        }
        (job.report.outcome, job.report.message) = (Some(BackupOutcome::Cancelled), None);
        self.backups.jobs.insert(number, job);
        Ok(vec![Event::BackupsChanged])
    }

    pub(super) fn end_backup_job(&mut self, number: u64, time_ms: u64) -> Outcome {
        let job = self.find_backup_job(number)?.clone();
        let Some(outcome) = job.report.outcome.filter(|_| job.ended_ms.is_none()) else {
            return Err(Reason::new(ApiErrorKind::Conflict, "the job is still running or has ended"));
        };
        let mut events = vec![Event::BackupsChanged];
        if let BackupTask::Restore { to, .. } = &job.task
            && let Some(import) = self.import(to).filter(|import| import.session == job.session)
        {
            if outcome != BackupOutcome::Done && !import.is_suspended && self.volumes_of(to).next().is_some()
            {
                return Err(Reason::new(
                    ApiErrorKind::Conflict,
                    "the group still has partly restored volumes",
                ));
            }
            events.extend(self.end_import(to)?);
        }
        if let Some(group) = job.task.source() {
            // A backup protects the data as of its snapshot, however long the upload took.
            let snapshot =
                self.group_by_id(group).and_then(|(_, group)| group.snapshot(job.snapshot.as_ref()?));
            let taken_ms = snapshot.map_or(job.started_ms, |snapshot| snapshot.created_ms);
            self.update_backup_series(&job.repository, group, |series| match outcome {
                BackupOutcome::Done => {
                    (series.last_success_ms, series.failure) = (Some(taken_ms), None);
                    series.last_uploaded_bytes = job.report.progress.transferred_bytes;
                }
                BackupOutcome::Failed => series.failure.clone_from(&job.report.message),
                BackupOutcome::Cancelled => {}
            });
        }
        let ended = || self.backups.jobs.iter().filter_map(|(number, job)| Some((job.ended_ms?, *number)));
        let oldest = ended().min().filter(|_| ended().count() >= JOBS_ENDED_MAX);
        if let Some((_, oldest)) = oldest {
            self.backups.jobs.remove(&oldest);
        }
        self.backups.jobs.insert(number, BackupJob { ended_ms: Some(time_ms), ..job });
        Ok(events)
    }
}
