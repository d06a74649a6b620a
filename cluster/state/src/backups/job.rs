//! Rules for the jobs on repositories, which are operations. The machine begins and ends the import of a restore.

use super::Backups;
use crate::catalog::Catalog;
use crate::imports::Imports;
use crate::operations::Operations;
use crate::{
    ApiErrorKind, BackupJob, BackupTask, GroupId, Name, Operation, OperationState, Reason, Snapshot,
    SnapshotName,
};

/// Maximum number of jobs that have not ended. Schedules may use half of them.
const JOBS_RUNNING_MAX: usize = 512;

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

    /// Checks that `task` can start as the next operation, and returns the snapshot that it reads.
    pub(crate) fn admit_job(
        &self,
        catalog: &Catalog,
        imports: &Imports,
        operations: &Operations,
        repository: &Name,
        task: &BackupTask,
        time_ms: u64,
    ) -> Result<Option<Name>, Reason> {
        let record = self.find_repository(repository)?;
        let is_rival = |job: &BackupJob| {
            job.task == *task || (task.source().is_some() && job.task.source() == task.source())
        };
        if let Some((Operation { id, .. }, _)) =
            operations.backups().find(|(_, job)| job.repository == *repository && is_rival(job))
        {
            return Err(Reason::new(ApiErrorKind::InUse, format!("operation {id} is still running"))
                .hint(format!("wait for it with `ashlar operation wait {id}`, or cancel it")));
        }
        let is_scheduled = matches!(task, BackupTask::Create { scheduled: true, .. });
        let limit = if is_scheduled { JOBS_RUNNING_MAX / 2 } else { JOBS_RUNNING_MAX };
        if operations.backups().count() >= limit {
            return Err(Reason::new(ApiErrorKind::Limit, format!("{limit} backup jobs are running")));
        }
        let BackupTask::Create { backup, group, snapshot, .. } = task else { return Ok(None) };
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
        let number = operations.last_id().saturating_add(1);
        Ok(snapshot.clone().or_else(|| Name::parse(&format!("{}{number}", record.snapshot_prefix())).ok()))
    }

    /// Records the start of an [admitted](Self::admit_job) job in the series of its group.
    pub(crate) fn record_start(&mut self, catalog: &Catalog, job: &BackupJob, time_ms: u64) {
        if let BackupTask::Create { group, scheduled: true, .. } = job.task {
            self.update_series(catalog, &job.repository, group, |series| {
                series.last_scheduled_ms = Some(time_ms)
            });
        }
    }

    /// Records the outcome of a job in the series of its group.
    pub(crate) fn record_end(&mut self, catalog: &Catalog, operation: &Operation, job: &BackupJob) {
        let (Some(group), report) = (job.task.source(), &operation.report) else { return };
        // A backup protects the data as of its snapshot, however long the upload took.
        let snapshot =
            catalog.group_by_id(group).and_then(|(_, group)| group.snapshot(job.snapshot.as_ref()?));
        let taken_ms = snapshot.map_or(operation.started_ms, |snapshot| snapshot.created_ms);
        self.update_series(catalog, &job.repository, group, |series| match report.state {
            OperationState::Done => {
                (series.last_success_ms, series.failure) = (Some(taken_ms), None);
                series.last_uploaded_bytes = report.progress.transferred_bytes;
            }
            OperationState::Failed => series.failure.clone_from(&report.message),
            _ => {}
        });
    }
}
