//! One job on its runner: attempts until it has an outcome, and then the cleanup.

use std::cell::RefCell;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_state::{
    Action, ApiErrorKind, BackupAction, BackupJob, BackupTask, GroupId, Name, NodeReport, Operation,
    OperationKind, OperationProgress, OperationReport, OperationState, RestoreLoss, Severity, SnapshotName,
};
use futures_util::FutureExt;
use uuid::Uuid;

use super::retry::Attempts;
use super::slots::Slots;
use super::volumes::{ImportSink, SnapshotSource};
use crate::prune::Selection;
use crate::{Error, Progress, Repository, Result};

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How long an unreachable store may delay the end of a job.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

struct Job {
    control: ControlHandle,
    number: u64,
    epoch: u64,
    record: BackupJob,
    progress: Progress,
    attempts: RefCell<Attempts>,
}

/// Gives a job its outcome, or ends one that has it. Is aborted if the job moves to another node.
pub(super) async fn run(control: ControlHandle, operation: Operation, slots: Rc<Slots>) {
    let Operation { id: number, kind: OperationKind::Backup(record), epoch, report, .. } = operation else {
        return;
    };
    // The steps of a former runner may be those of another backup.
    let is_resumable = !matches!(record.task, BackupTask::VerifyOldest { .. });
    let counters = if is_resumable { report.progress } else { OperationProgress::default() };
    let progress = Progress { counters: counters.into(), ..Progress::default() };
    let job = Job { control, number, epoch, record: *record, attempts: RefCell::default(), progress };
    if report.state.is_outcome() {
        let mut attempts = 0;
        while let Err(error) =
            job.end(matches!(report.state, OperationState::Done | OperationState::Partial)).await
        {
            tracing::warn!(operation = number, %error, "cannot end a backup job yet");
            back_off(&mut attempts).await;
        }
        return;
    }
    let bug = |_| Err(Error::Refused(ApiErrorKind::Failed, "the job panicked; see the node's log".into()));
    let (outcome, message) =
        match AssertUnwindSafe(Box::pin(job.retry(&slots))).catch_unwind().await.unwrap_or_else(bug) {
            Ok(remark) if job.progress.loss().is_some() => (OperationState::Partial, remark),
            Ok(remark) => (OperationState::Done, remark),
            Err(error) => (OperationState::Failed, Some(error.to_string())),
        };
    // If this fails, the group's next job reports them.
    let _ = tokio::time::timeout(RELEASE_TIMEOUT, job.report_problems()).await;
    while job.report(outcome, message.clone()).await.is_err() {
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Waits for 1 s at first, doubling up to 32 s.
async fn back_off(attempts: &mut u32) {
    tokio::time::sleep(Duration::from_secs(1 << *attempts)).await;
    *attempts = 5.min(*attempts + 1);
}

impl Job {
    async fn submit(&self, action: Action) -> Result<()> {
        self.control.submit(action).await?;
        Ok(())
    }

    async fn report(&self, state: OperationState, message: Option<String>) -> Result<()> {
        let loss = self.progress.loss().filter(|_| state == OperationState::Partial).map(Box::new);
        let report = OperationReport { state, progress: self.progress.get(), message, loss };
        self.submit(Action::ReportOperation { operation: self.number, epoch: self.epoch, report }).await
    }

    /// Reports the progress of an attempt. The previous error stays until the attempt gets further than that one.
    async fn report_progress(&self) -> Infallible {
        let mut reported = self.progress.get();
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let now = self.progress.get();
            if now.done_bytes > reported.done_bytes
                && self.report(OperationState::Running, None).await.is_ok()
            {
                reported = now;
            }
        }
    }

    /// Copies the problems of the group's catalog to the control state, for the status and the metrics.
    async fn report_problems(&self) -> Result<()> {
        let repository = self.record.repository.clone();
        let group = self.record.task.group().clone();
        let own = self.control.state().catalog().groups().get(&group).map(|it| it.id);
        let problems = self.open().await?.problems(&group, own).await?;
        let known =
            self.control.state().backups().find_repository(&repository)?.problems.get(&group).copied();
        if problems == known.unwrap_or_default() {
            return Ok(());
        }
        self.submit(Action::Backup(BackupAction::ReportProblems { repository, group, problems })).await
    }

    /// Returns true, and records that, if the group `of` was backed up to `opened`, but nothing is left of it there.
    async fn report_if_vanished(&self, opened: &Repository, of: GroupId) -> Result<bool> {
        let repository = self.record.repository.clone();
        let group = self.record.task.group().clone();
        let was_stored = self.control.state().backups().find_repository(&repository)?.has_stored(of, &group);
        if !was_stored || !opened.lacks(&group).await? {
            return Ok(false);
        }
        self.submit(Action::Backup(BackupAction::ReportVanished { repository, group, of })).await?;
        Ok(true)
    }

    async fn open(&self) -> Result<Repository> {
        let record = self.control.state().backups().find_repository(&self.record.repository)?.clone();
        let retry_window = self.attempts.borrow().retry_window();
        Repository::open_with(&record.location.revealed(self.control.keys())?, Some(record.id), retry_window)
            .await
    }

    /// Repeats attempts until one succeeds or fails permanently. Returns a remark for the operator.
    async fn retry(&self, slots: &Slots) -> Result<Option<String>> {
        let queue = slots.queue_of(&self.record.task);
        let group = self.record.task.group().as_str();
        let project = self.control.state().tenancy().project_of(group).map(|(name, _)| name.clone());
        let mut is_logged = false;
        loop {
            let slot = queue.acquire(project.as_ref()).await;
            let result = tokio::select! {
                result = Box::pin(self.attempt()) => result,
                never = self.report_progress() => match never {},
            };
            drop(slot);
            let Err(error) = result else { return result };
            let Some(pause) = self.attempts.borrow_mut().record_failure(&error, self.progress.get()) else {
                return Err(error);
            };
            let cause = error.to_string();
            if !std::mem::replace(&mut is_logged, true) {
                let what = self.record.task.describe(&self.record.repository);
                let message =
                    format!("operation {} ({what}) was interrupted, and is retried: {cause}", self.number);
                self.control.log_event(Severity::Warning, "backup_interrupted", message).await;
            }
            // The next attempt reports again.
            let _ = self.report(OperationState::Running, Some(cause)).await;
            tokio::time::sleep(pause).await;
        }
    }

    async fn attempt(&self) -> Result<Option<String>> {
        self.control.read_barrier().await?;
        let control = &self.control;
        let progress = &self.progress;
        let lease = self.record.id;
        match &self.record.task {
            BackupTask::Create { backup, group, full, .. } => {
                control.state().check_backup_encryption(&self.record.repository, *group)?;
                let name = self.record.snapshot.as_ref().unwrap_or(&backup.snapshot);
                // A snapshot that an operator has named is gone if all its volumes were deleted.
                let is_own = matches!(self.record.task, BackupTask::Create { snapshot: None, .. });
                let source = SnapshotSource::take(control, *group, name, is_own, *full).await?;
                let repository = self.open().await?;
                self.report_if_vanished(&repository, *group).await?;
                repository.back_up(source.manifest(&self.record, backup)?, &source, progress).await?;
                let remark = "objects of the previous backup were damaged. This backup is complete, and the affected ones are marked";
                Ok((!progress.findings().damaged.is_empty()).then(|| remark.to_owned()))
            }
            BackupTask::Restore { backup, id, to, options } => {
                let sink = ImportSink::new(control, to, self.record.session, options);
                sink.check_session()?;
                let result = self.open().await?.read(backup, Some(*id), lease, Some(&sink), progress).await;
                sink.check_session()?;
                result?;
                let lost = progress.loss().map(|RestoreLoss { lost_bytes, .. }| {
                    format!(
                        "DATA WAS LOST: {lost_bytes} bytes of group {to} read as zeros; `ashlar operation show {}` lists them",
                        self.number
                    )
                });
                let state = self.control.state();
                let group = state.catalog().groups().get(to);
                let outage = group
                    .and_then(|it| ashlar_api::RedundancyView::note_on_outage(&state, to.as_str(), it, &[]));
                let redundancy = group.and_then(ashlar_api::RedundancyView::of);
                let redundancy = redundancy.map(|redundancy| format!("the group has {redundancy}"));
                let remarks: Vec<String> =
                    lost.into_iter().chain(sink.remarks.take()).chain(redundancy).chain(outage).collect();
                Ok((!remarks.is_empty()).then(|| remarks.join("; ")))
            }
            BackupTask::Verify { backup, id } => {
                self.open().await?.read(backup, Some(*id), lease, None, progress).await.map(|()| None)
            }
            BackupTask::Delete { backup, id } => self.prune(&backup.group, Selection::One(*id)).await,
            BackupTask::VerifyOldest { group, of } => {
                let repository = self.open().await?;
                if self.report_if_vanished(&repository, *of).await? {
                    let cause = format!(
                        "all backups of group {group} have vanished, and a new one is due; check the store and its lifecycle rules"
                    );
                    return Err(Error::Refused(ApiErrorKind::NotFound, cause));
                }
                let verified = repository.verify_oldest(group, lease, progress).await?;
                Ok(verified.map(|backup| format!("backup {backup} is intact")))
            }
            BackupTask::Prune { group, retention } => self.prune(group, Selection::Expired(*retention)).await,
            BackupTask::Expire { group, of } => {
                let retentions =
                    control.state().backups().find_repository(&self.record.repository)?.retentions(*of);
                self.prune(group, Selection::Scheduled(*of, &retentions)).await
            }
            BackupTask::Repair { group } => {
                let (backups, unreadable) = self.open().await?.repair(group).await?;
                Ok(Some(format!("backups: {backups}, unreadable manifests: {unreadable}")))
            }
        }
    }

    async fn prune(&self, group: &Name, selection: Selection<'_>) -> Result<Option<String>> {
        Ok(Some(self.open().await?.prune(group, selection, &self.progress).await?.to_string()))
    }

    /// Deletes what the outcome has made obsolete, and ends the job.
    async fn end(&self, is_done: bool) -> Result<()> {
        self.control.read_barrier().await?;
        let state = self.control.state();
        let task = &self.record.task;
        match task {
            BackupTask::Create { group, snapshot: None, .. } => {
                self.delete_snapshots(*group, is_done).await?
            }
            // After a rollback the session is suspended, and the volumes may hold the writes of hosts.
            BackupTask::Restore { to, .. }
                if !is_done && state.imports().check_session(to, self.record.session).is_ok() =>
            {
                for volume in state.catalog().visible_volumes_of(to) {
                    self.submit(
                        Action::DeleteVolume { volume: volume.name.clone() }.in_import(self.record.session),
                    )
                    .await?;
                }
            }
            _ => {}
        }
        match task {
            BackupTask::Create { backup, group, scheduled: true, .. } if is_done => {
                self.start_pruning(&backup.group, *group).await?
            }
            BackupTask::Create { .. }
            | BackupTask::Restore { .. }
            | BackupTask::Verify { .. }
            | BackupTask::VerifyOldest { .. }
                if !is_done =>
            {
                let release = async {
                    if let Ok(repository) = self.open().await {
                        repository.release(task.group(), self.record.id).await;
                    }
                };
                let _ = tokio::time::timeout(RELEASE_TIMEOUT, release).await;
            }
            _ => {}
        }
        self.submit(Action::Report(NodeReport::FinishOperation { operation: self.number, failure: None }))
            .await
    }

    /// Deletes the snapshots of earlier jobs after a success, and otherwise that of this job.
    async fn delete_snapshots(&self, group: GroupId, is_done: bool) -> Result<()> {
        let state = self.control.state();
        let repository = state.backups().find_repository(&self.record.repository)?;
        let Some((name, group)) = state.catalog().group_by_id(group) else { return Ok(()) };
        for snapshot in group.snapshots.values() {
            let job = repository.job_of_snapshot(&snapshot.name);
            if job.is_some_and(|job| if is_done { job < self.number } else { job == self.number }) {
                let snapshot = SnapshotName { group: name.clone(), snapshot: snapshot.name.clone() };
                // A snapshot that is in use is left to the next backup.
                if let Err(error @ Error::Unavailable(_)) =
                    self.submit(Action::DeleteSnapshot { snapshot }).await
                {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Applies the retention of the schedules in a job of its own, whose failure does not affect the backup.
    async fn start_pruning(&self, group: &Name, id: GroupId) -> Result<()> {
        let state = self.control.state();
        let repository = self.record.repository.clone();
        let record = state.backups().find_repository(&repository)?;
        if !record.location.is_append_only()
            && record
                .retentions(id)
                .iter()
                .any(|(schedule, it)| self.record.schedules.contains(schedule) && !it.is_empty())
        {
            let task = BackupTask::Expire { group: group.clone(), of: id };
            // If this fails, the next backup prunes.
            let _ = self
                .submit(Action::Backup(BackupAction::Start { id: Uuid::new_v4(), repository, task }))
                .await;
        }
        Ok(())
    }
}
