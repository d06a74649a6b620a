//! Rules for the jobs on repositories, which are operations. The machine begins and ends the import of a restore.

use ashlar_env::share;

use super::Backups;
use crate::catalog::Catalog;
use crate::imports::Imports;
use crate::operations::Operations;
use crate::{
    ApiErrorKind, BackupJob, BackupTask, GroupId, Name, Operation, OperationState, ProjectName, Reason,
    ScheduleId, Snapshot, SnapshotName,
};

/// Maximum number of jobs that have not ended. Schedules may use half of them.
const JOBS_RUNNING_MAX: usize = 512;

/// Maximum number of scheduled verifications among them. They are slow, and must not crowd out the backups.
const VERIFICATIONS_MAX: usize = 32;

impl Backups {
    /// Names the operation that still reads `snapshot`.
    pub(crate) fn holder_of(operations: &Operations, group: GroupId, snapshot: &Snapshot) -> Option<String> {
        let (operation, _) = operations.backups().find(|(operation, job)| {
            job.task.source() == Some(group)
                && !operation.report.state.is_outcome()
                && job.snapshot.as_ref() == Some(&snapshot.name)
        })?;
        Some(format!("the backup of operation {}", operation.id))
    }

    /// Checks that `project` may start `task`, if that is a scheduled backup or verification. A project decides by its
    /// labels how many of those are due, and a group without a backup goes first. Without a share, a project that keeps
    /// creating groups would get all the jobs.
    pub(crate) fn check_scheduled_share(
        operations: &Operations,
        project: &ProjectName,
        task: &BackupTask,
    ) -> Result<(), Reason> {
        let check = |what: &str, limit: usize, counts: fn(&BackupTask) -> bool| {
            let running = || operations.backups().map(|(_, job)| &job.task).filter(|task| counts(task));
            let held = running().filter(|task| project.contains(task.group().as_str())).count();
            if share::fits(held, 1, limit.saturating_sub(running().count())) {
                return Ok(());
            }
            let cause = format!("project {project} has {held} running {what}, which is its share");
            Err(Reason::new(ApiErrorKind::Limit, cause))
        };
        let is_verification = |task: &BackupTask| matches!(task, BackupTask::VerifyOldest { .. });
        if is_verification(task) {
            check("verifications", VERIFICATIONS_MAX, is_verification)?;
        }
        if is_verification(task) || matches!(task, BackupTask::Create { scheduled: true, .. }) {
            check("backup jobs", JOBS_RUNNING_MAX / 2, |_| true)?;
        }
        Ok(())
    }

    /// Checks that `task` can start as the next operation, and returns the snapshot that it reads and the schedules that it serves.
    pub(crate) fn admit_job(
        &self,
        catalog: &Catalog,
        imports: &Imports,
        operations: &Operations,
        repository: &Name,
        task: &BackupTask,
        time_ms: u64,
    ) -> Result<(Option<Name>, Vec<ScheduleId>), Reason> {
        let record = self.find_repository(repository)?;
        let deletes =
            matches!(task, BackupTask::Delete { .. } | BackupTask::Prune { .. } | BackupTask::Expire { .. });
        if deletes && record.location.is_append_only() {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                format!("repository {repository} is append-only"),
            )
            .hint(
                "on a machine outside the cluster, use a key that can delete, and the URL as --repository",
            ));
        }
        let is_rival = |job: &BackupJob| {
            job.task == *task || (task.source().is_some() && job.task.source() == task.source())
        };
        if let Some((Operation { id, .. }, _)) =
            operations.backups().find(|(_, job)| job.repository == *repository && is_rival(job))
        {
            return Err(Reason::new(ApiErrorKind::InUse, format!("operation {id} is still running"))
                .hint(format!("wait for it with `ashlar operation wait {id}`, or cancel it")));
        }
        let is_scheduled =
            matches!(task, BackupTask::Create { scheduled: true, .. } | BackupTask::VerifyOldest { .. });
        let limit = if is_scheduled { JOBS_RUNNING_MAX / 2 } else { JOBS_RUNNING_MAX };
        if operations.backups().count() >= limit {
            return Err(Reason::new(ApiErrorKind::Limit, format!("{limit} backup jobs are running")));
        }
        let schedules = record.schedules_of(catalog, imports, task.group());
        if let BackupTask::VerifyOldest { of, .. } = task {
            let others =
                operations.backups().filter(|(_, job)| matches!(job.task, BackupTask::VerifyOldest { .. }));
            if others.count() >= VERIFICATIONS_MAX {
                return Err(Reason::new(
                    ApiErrorKind::Limit,
                    format!("{VERIFICATIONS_MAX} verifications are running"),
                ));
            }
            if !record.series.get(of).is_some_and(|series| series.is_verification_due(&schedules, time_ms)) {
                return Err(Reason::new(ApiErrorKind::Conflict, "no verification of the group is due"));
            }
        }
        let BackupTask::Create { backup, group, snapshot, .. } = task else { return Ok((None, Vec::new())) };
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
        let series = record.series.get(group).cloned().unwrap_or_default();
        let due = if is_scheduled { series.due_schedules(&schedules, time_ms) } else { Vec::new() };
        if is_scheduled && due.is_empty() {
            return Err(Reason::new(ApiErrorKind::Conflict, "no backup of the group is due"));
        }
        let number = operations.last_id().saturating_add(1);
        let own = || Name::parse(&format!("{}{number}", record.snapshot_prefix())).ok();
        Ok((snapshot.clone().or_else(own), due))
    }

    /// Records the start of an [admitted](Self::admit_job) job in the series of its group.
    pub(crate) fn record_start(&mut self, catalog: &Catalog, job: &BackupJob, time_ms: u64) {
        match job.task {
            BackupTask::Create { group, scheduled: true, .. } => {
                self.update_series(catalog, &job.repository, group, |series| {
                    // A selector's schedule begins when it first finds the group.
                    if series.scheduled_since_ms == 0 {
                        series.scheduled_since_ms = time_ms;
                    }
                    series.last_scheduled_ms = Some(time_ms);
                });
            }
            BackupTask::VerifyOldest { of, .. } => {
                self.update_series(catalog, &job.repository, of, |series| {
                    series.last_verification_ms = Some(time_ms)
                });
            }
            _ => {}
        }
    }

    /// Forgets that `group` was ever backed up, so that all its schedules are due.
    pub(crate) fn record_vanished(&mut self, catalog: &Catalog, repository: &Name, group: GroupId) {
        self.update_series(catalog, repository, group, |series| {
            (series.last_success_ms, series.last_name, series.last_uploaded_bytes) = (None, None, 0);
            (series.last_scheduled_ms, series.last_covered_ms) = (None, None);
            series.failure = Some("all earlier backups have vanished from the repository".to_owned());
            series.failed_on_schedule = false;
        });
    }

    /// Records the outcome of a job in the series of its group.
    pub(crate) fn record_end(&mut self, catalog: &Catalog, operation: &Operation, job: &BackupJob) {
        let (Some(group), report) = (job.task.source(), &operation.report) else { return };
        // The group may have been deleted during the job.
        if catalog
            .group_by_id(group)
            .is_none_or(|(name, _)| catalog.visible_volumes_of(name).next().is_none())
        {
            return;
        }
        // A backup protects the data as of its snapshot, however long the upload took.
        let snapshot =
            catalog.group_by_id(group).and_then(|(_, group)| group.snapshot(job.snapshot.as_ref()?));
        let taken_ms = snapshot.map_or(operation.started_ms, |snapshot| snapshot.created_ms);
        self.update_series(catalog, &job.repository, group, |series| match report.state {
            OperationState::Done => {
                (series.last_success_ms, series.failure) = (Some(taken_ms), None);
                series.last_name = Some(job.task.group().clone());
                series.last_uploaded_bytes = report.progress.transferred_bytes;
                series.failed_on_schedule = false;
                if job.task.is_scheduled() {
                    series.last_covered_ms = Some(operation.started_ms);
                }
            }
            OperationState::Failed => {
                (series.failure, series.failed_on_schedule) =
                    (report.message.clone(), job.task.is_scheduled());
            }
            // It may have been stored nevertheless. If the period stayed due, cancellations could fill the retention
            // of a slow schedule at the rate of a fast one.
            OperationState::Cancelled if job.task.is_scheduled() => {
                series.last_covered_ms = Some(operation.started_ms);
            }
            _ => {}
        });
    }
}
