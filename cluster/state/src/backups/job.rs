//! Rules for backup jobs. The machine begins and ends the import of a restore.

use super::Backups;
use crate::catalog::Catalog;
use crate::imports::Imports;
use crate::master_keys::MasterKeys;
use crate::membership::Membership;
use crate::model::event::Outcome;
use crate::{
    ApiErrorKind, BackupJob, BackupOutcome, BackupReport, BackupTask, Event, GroupId, Name, NodeId, Reason,
    Snapshot, SnapshotName,
};

/// Maximum number of jobs that have not ended. Schedules may use half of them.
const JOBS_RUNNING_MAX: usize = 512;

/// Number of ended jobs that are retained.
const JOBS_ENDED_MAX: usize = 256;

const MESSAGE_CHARS_MAX: usize = 1000;

impl Backups {
    /// Returns the backup jobs that have not ended, with their numbers.
    pub fn running_jobs(&self) -> impl Iterator<Item = (u64, &BackupJob)> {
        self.jobs.iter().filter(|(_, job)| job.ended_ms.is_none()).map(|(number, job)| (*number, job))
    }

    /// Looks up a backup job by its number.
    pub fn find_job(&self, number: u64) -> Result<&BackupJob, Reason> {
        self.jobs.get(&number).ok_or_else(|| {
            Reason::new(ApiErrorKind::NotFound, format!("there is no backup job {number}"))
                .hint("run `ashlar backup jobs` to see the recent jobs")
        })
    }

    /// Names the job that still reads `snapshot`.
    pub(crate) fn holder_of(&self, group: GroupId, snapshot: &Snapshot) -> Option<String> {
        let (number, _) = self.running_jobs().find(|(_, job)| {
            job.task.source() == Some(group)
                && job.report.outcome.is_none()
                && job.snapshot.as_ref() == Some(&snapshot.name)
        })?;
        Some(format!("backup job {number}"))
    }

    /// Returns the node that runs `job`: the owner of its group, or else its previous node, or else any live one.
    pub fn runner(
        membership: &Membership,
        master_keys: &MasterKeys,
        catalog: &Catalog,
        job: &BackupJob,
    ) -> NodeId {
        let group = match &job.task {
            BackupTask::Create { group, .. } => catalog.group_by_id(*group).map(|(_, group)| group),
            BackupTask::Restore { to, .. } => catalog.groups().get(to),
            _ => None,
        };
        let candidates = || {
            let all = group
                .map(|it| it.owner)
                .into_iter()
                .chain([job.node])
                .chain(membership.nodes().keys().copied());
            all.filter(|node| membership.check_member(*node).is_ok())
        };
        let node = candidates()
            .find(|node| membership.incarnation_of(*node).is_some())
            .or_else(|| candidates().next())
            .unwrap_or(job.node);
        master_keys.key_holder_for(membership, node)
    }

    /// Checks that a new `job` can start, and returns it with the snapshot that it reads. [`Self::start_job`] stores it.
    pub(crate) fn admit_job(
        &self,
        catalog: &Catalog,
        imports: &Imports,
        job: BackupJob,
    ) -> Result<BackupJob, Reason> {
        let (repository, task, time_ms) = (&job.repository, &job.task, job.started_ms);
        let record = self.find_repository(repository)?;
        let is_rival = |job: &BackupJob| {
            job.task == *task || (task.source().is_some() && job.task.source() == task.source())
        };
        if let Some((number, _)) =
            self.running_jobs().find(|(_, job)| job.repository == *repository && is_rival(job))
        {
            return Err(Reason::new(ApiErrorKind::InUse, format!("backup job {number} is still running"))
                .hint(format!("wait for it with `ashlar backup watch {number}`, or cancel it")));
        }
        let is_scheduled = matches!(task, BackupTask::Create { scheduled: true, .. });
        let limit = if is_scheduled { JOBS_RUNNING_MAX / 2 } else { JOBS_RUNNING_MAX };
        if self.running_jobs().count() >= limit {
            return Err(Reason::new(ApiErrorKind::Limit, format!("{limit} backup jobs are running")));
        }
        let number = self.last_job.saturating_add(1);
        if let BackupTask::Create { backup, group, snapshot, .. } = task {
            if catalog.find_group(&backup.group)?.id != *group {
                return Err(Reason::new(ApiErrorKind::Conflict, "the group was replaced in the meantime"));
            }
            // A scheduled job starts and then fails, so that the status reports the cause.
            if !is_scheduled {
                self.check_encryption(catalog, repository, *group)?;
            }
            if let Some(snapshot) = snapshot.clone() {
                catalog.find_snapshot(&SnapshotName { group: backup.group.clone(), snapshot })?;
            } else {
                imports.check_not_importing(&backup.group)?;
            }
            if is_scheduled && !record.series.get(group).is_some_and(|series| series.is_due(time_ms)) {
                return Err(Reason::new(ApiErrorKind::Conflict, "no backup of the group is due"));
            }
            let snapshot = snapshot
                .clone()
                .or_else(|| Name::parse(&format!("{}{number}", record.snapshot_prefix())).ok());
            return Ok(BackupJob { snapshot, ..job });
        }
        Ok(job)
    }

    /// Stores an [admitted](Self::admit_job) job under the next number.
    pub(crate) fn start_job(&mut self, catalog: &Catalog, job: BackupJob) {
        assert!(self.repositories.contains_key(&job.repository), "the job has a repository");
        if let BackupTask::Create { group, scheduled, .. } = job.task {
            self.update_series(catalog, &job.repository, group, |series| {
                series.last_scheduled_ms = scheduled.then_some(job.started_ms).or(series.last_scheduled_ms);
            });
        }
        self.last_job = self.last_job.saturating_add(1);
        self.jobs.insert(self.last_job, job);
    }

    /// Records the `report` of the job's runner. A former runner is refused.
    pub(crate) fn report_job(
        &mut self,
        membership: &Membership,
        master_keys: &MasterKeys,
        catalog: &Catalog,
        number: u64,
        node: NodeId,
        report: &BackupReport,
    ) -> Outcome {
        let job = self.find_job(number)?;
        if job.report.outcome.is_some() || Self::runner(membership, master_keys, catalog, job) != node {
            return Err(Reason::new(ApiErrorKind::Conflict, "the node no longer runs the job"));
        }
        let message = report.message.as_ref().map(|text| text.chars().take(MESSAGE_CHARS_MAX).collect());
        let job = BackupJob { node, report: BackupReport { message, ..*report }, ..job.clone() };
        self.jobs.insert(number, job);
        Ok(vec![Event::BackupsChanged])
    }

    /// Cancels a job, unless it has an outcome.
    pub(crate) fn cancel_job(&mut self, number: u64) -> Outcome {
        let mut job = self.find_job(number)?.clone();
        if job.report.outcome.is_some() {
            return Ok(Vec::new());
        }
        (job.report.outcome, job.report.message) = (Some(BackupOutcome::Cancelled), None);
        self.jobs.insert(number, job);
        Ok(vec![Event::BackupsChanged])
    }

    /// Records the end of a job that has an outcome, and evicts the oldest ended one if there are too many.
    pub(crate) fn end_job(&mut self, catalog: &Catalog, number: u64, time_ms: u64) {
        let job = self.jobs[&number].clone();
        let outcome = job.report.outcome.expect("the job has an outcome");
        if let Some(group) = job.task.source() {
            // A backup protects the data as of its snapshot, however long the upload took.
            let snapshot =
                catalog.group_by_id(group).and_then(|(_, group)| group.snapshot(job.snapshot.as_ref()?));
            let taken_ms = snapshot.map_or(job.started_ms, |snapshot| snapshot.created_ms);
            self.update_series(catalog, &job.repository, group, |series| match outcome {
                BackupOutcome::Done => {
                    (series.last_success_ms, series.failure) = (Some(taken_ms), None);
                    series.last_uploaded_bytes = job.report.progress.transferred_bytes;
                }
                BackupOutcome::Failed => series.failure.clone_from(&job.report.message),
                BackupOutcome::Cancelled => {}
            });
        }
        let ended = || self.jobs.iter().filter_map(|(number, job)| Some((job.ended_ms?, *number)));
        let oldest = ended().min().filter(|_| ended().count() >= JOBS_ENDED_MAX);
        if let Some((_, oldest)) = oldest {
            self.jobs.remove(&oldest);
        }
        self.jobs.insert(number, BackupJob { ended_ms: Some(time_ms), ..job });
    }
}
