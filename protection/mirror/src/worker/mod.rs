//! The worker of one side of a mirror.
//!
//! It has no state but the record in the control state, so it can be dropped at any point and continue on another
//! node. After an error it claims a new epoch, which fences whatever it had left in flight.

mod copy;
mod description;
mod receiver;
mod shortage;
mod source;

use std::time::Duration;

use ashlar_state::{
    Action, ApiErrorKind, GroupId, Mirror, MirrorChange, MirrorProgress, MirrorRole, Name, Reason,
    RecoveryPoint, Severity, Snapshot, SnapshotName,
};

use crate::service::{MirrorService, failed_step};
use crate::wire::{Side, point_suffix};
use shortage::Shortage;

/// The interval at which an idle worker looks for work.
pub(crate) const TICK: Duration = Duration::from_millis(200);
/// The delay after an error doubles this many times, from [`TICK`].
const BACKOFF_STEPS_MAX: u32 = 5;
/// Consecutive errors that are not reported, because every failover of a node causes some.
const TOLERATED_ERRORS: u32 = 3;

/// The start of the name of a snapshot that retains discarded writes.
const DISCARDED_PREFIX: &str = "discarded-";

/// Returns the newest recovery point that both sides have.
pub(crate) fn common_point<'a>(own: &'a Mirror, other: &Side) -> Option<&'a RecoveryPoint> {
    own.progress.points.iter().rfind(|point| other.points.contains(&point.name))
}

/// Returns true if neither side can become the replica without losing writes.
pub(crate) fn is_split(own: &Mirror, other: &Side) -> bool {
    use MirrorRole::{Demoting, HandingOver, Primary};
    match (own.role, other.role) {
        (Primary, Primary) => own.progress.has_diverged && other.has_diverged,
        (HandingOver | Demoting, _) => own.progress.has_diverged,
        (_, HandingOver | Demoting) => other.has_diverged,
        _ => false,
    }
}

pub(crate) struct Worker<'a> {
    service: &'a MirrorService,
    group: &'a Name,
    /// The record after this worker's last change.
    own: Mirror,
    /// The import session of the claimed epoch, unless the group is a primary.
    session: Option<u64>,
    /// The number of errors since the last progress.
    errors: u32,
    shortage: Shortage,
    /// When it last asked the primary for its labels, targets and hosts.
    described_ms: Option<u64>,
}

impl<'a> Worker<'a> {
    pub fn new(service: &'a MirrorService, group: &'a Name) -> Result<Self, Reason> {
        let own = service.control.state().mirrors().find(group)?.clone();
        Ok(Self {
            service,
            group,
            own,
            session: None,
            errors: 0,
            shortage: Shortage::default(),
            described_ms: None,
        })
    }

    pub fn role(&self) -> MirrorRole {
        self.own.role
    }

    /// Works on `group` for as long as its mirror has `revision`.
    pub async fn run(service: &'a MirrorService, group: &'a Name, revision: u64) {
        let mut errors = 0;
        let mut shortage = Shortage::default();
        while let Some(mut worker) = Self::new(service, group).ok().filter(|it| it.own.revision == revision) {
            worker.errors = errors;
            worker.shortage = shortage;
            let Err(reason) = worker.work().await else { return };
            tracing::debug!(%group, cause = reason.cause, "a step of the mirror has failed");
            errors = worker.errors.saturating_add(1);
            shortage = worker.shortage;
            if errors > TOLERATED_ERRORS {
                worker.report_failure(reason.cause).await;
            }
            service.runtime.sleep(TICK * (1 << errors.min(BACKOFF_STEPS_MAX))).await;
        }
    }

    /// Works until the role changes.
    async fn work(&mut self) -> Result<(), Reason> {
        self.claim().await?;
        let role = self.own.role;
        loop {
            self.record_split().await?;
            match role {
                MirrorRole::Primary => self.publish().await?,
                MirrorRole::Replica => self.follow().await?,
                MirrorRole::Promoting => self.promote().await?,
                MirrorRole::HandingOver | MirrorRole::Demoting => self.step_down().await?,
                MirrorRole::Suspended => return Ok(()),
            }
            if self.own.role != role {
                return Ok(());
            }
            self.delete_unused_snapshots().await?;
            self.report_progress().await?;
            self.service.runtime.sleep(TICK).await;
            // Commands can set the interval within an epoch, and a former owner can make a late claim.
            let state = self.service.control.state();
            let current = state.mirrors().find(self.group)?;
            if current.epoch > self.own.epoch {
                return Err(Reason::new(ApiErrorKind::Conflict, "another node has taken over the mirror"));
            }
            self.own.interval_ms = current.interval_ms;
        }
    }

    /// Records the start or the end of a split brain of the paused mirror of `group`.
    pub async fn watch(service: &'a MirrorService, group: &'a Name) -> Result<(), Reason> {
        let mut worker = Self::new(service, group)?;
        if worker.own.is_paused && worker.has_split() != worker.own.progress.is_split {
            worker.claim().await?;
            worker.record_split().await?;
        }
        Ok(())
    }

    async fn record_split(&mut self) -> Result<(), Reason> {
        let has_split = self.has_split();
        self.record(|progress| progress.is_split = has_split).await
    }

    /// Returns true if the sides have a split brain, or had one when the other side last answered.
    fn has_split(&self) -> bool {
        let Ok(other) = self.service.remotes.recent_side(&self.own) else {
            return self.own.progress.is_split;
        };
        other.is_some_and(|other| {
            // A side in these roles still has its writes, but may not have compared them yet.
            let is_undecided = [self.own.role, other.role]
                .iter()
                .any(|role| matches!(role, MirrorRole::Demoting | MirrorRole::Suspended));
            is_split(&self.own, &other) || (self.own.progress.is_split && is_undecided)
        })
    }

    /// Starts a new epoch, unless another one has started since the record was read.
    async fn claim(&mut self) -> Result<(), Reason> {
        self.change(MirrorChange::Claim { epoch: self.own.epoch }).await
    }

    /// Commits an update of the progress, if it changes anything.
    async fn record(&mut self, update: impl FnOnce(&mut MirrorProgress)) -> Result<(), Reason> {
        let mut progress = Box::new(self.own.progress.clone());
        update(&mut progress);
        if *progress == self.own.progress {
            return Ok(());
        }
        self.change(MirrorChange::Record { epoch: self.own.epoch, role: self.own.role, progress }).await
    }

    /// Commits the next role, which ends this worker.
    async fn assume(&mut self, role: MirrorRole, progress: MirrorProgress) -> Result<(), Reason> {
        tracing::info!(group = %self.group, role = role.as_str(), "changing the mirror role");
        self.change(MirrorChange::Record { epoch: self.own.epoch, role, progress: Box::new(progress) })
            .await?;
        self.log(Severity::Info, "mirror_role", &format!("this side has the role {}", role.as_str())).await;
        Ok(())
    }

    /// Commits a change that is conditional on the epoch. The resulting epoch is therefore this worker's.
    async fn change(&mut self, change: MirrorChange) -> Result<(), Reason> {
        let state = self.service.change(self.group, change).await.map_err(failed_step)?;
        self.own = state.mirrors().find(self.group)?.clone();
        self.session = state.imports().get(self.group).map(|import| import.session);
        Ok(())
    }

    async fn report_failure(&mut self, cause: String) {
        let state = self.service.control.state();
        let Ok(current) = state.mirrors().find(self.group) else { return };
        if current.revision != self.own.revision || current.progress.failure.as_ref() == Some(&cause) {
            return;
        }
        let is_first = current.progress.failure.is_none();
        // The failed step may have been committed after all. The claim settles that, and reloads the record.
        let is_recorded =
            self.claim().await.is_ok() && self.record(|it| it.failure = Some(cause.clone())).await.is_ok();
        if is_recorded && is_first {
            tracing::warn!(group = %self.group, cause, "the mirror is failing");
            self.log(Severity::Error, "mirror_failed", &cause).await;
        }
    }

    async fn report_progress(&mut self) -> Result<(), Reason> {
        self.errors = 0;
        self.record(|it| it.failure = None).await
    }

    async fn log(&self, severity: Severity, kind: &'static str, text: &str) {
        let message = format!("mirror of group {} with remote {}: {text}", self.group, self.own.remote);
        self.service.control.log_event(severity, kind, message).await;
    }

    /// Returns the other side if it is known. It may be seconds old, so it only tells whether there may be work.
    fn recent_side(&self) -> Option<Side> {
        self.service.remotes.recent_side(&self.own).ok().flatten()
    }

    fn group_id(&self) -> Result<GroupId, Reason> {
        Ok(self.service.control.state().catalog().find_group(self.group)?.id)
    }

    fn snapshot_name(&self, name: &Name) -> SnapshotName {
        SnapshotName { group: self.group.clone(), snapshot: name.clone() }
    }

    /// Changes the volumes or snapshots of the group.
    async fn submit(&self, action: Action) -> Result<(), Reason> {
        let action = match self.session {
            Some(session) => action.in_import(session),
            None => action,
        };
        self.service.control.submit(action).await.map(drop).map_err(failed_step)
    }

    /// Takes the snapshot `name` unless an earlier attempt has, and returns it.
    async fn ensure_snapshot(&self, name: &Name) -> Result<Snapshot, Reason> {
        let snapshot = self.snapshot_name(name);
        if self.service.control.state().catalog().find_snapshot(&snapshot).is_err() {
            self.submit(Action::CreateSnapshot { snapshot: snapshot.clone(), id: None }).await?;
        }
        Ok(self.service.control.state().catalog().find_snapshot(&snapshot)?.1.clone())
    }

    /// Deletes the snapshots that were recovery points, or were about to become one.
    async fn delete_unused_snapshots(&self) -> Result<(), Reason> {
        let state = self.service.control.state();
        let Some(group) = state.catalog().groups().get(self.group) else { return Ok(()) };
        let current = state.mirrors().find(self.group)?;
        let pinned = current.pin.as_ref().filter(|(_, until_ms)| self.service.runtime.now_ms() < *until_ms);
        for snapshot in group.snapshots.values().filter(|it| point_suffix(&it.name).is_some()) {
            let is_used = current.progress.points.iter().any(|point| point.name == snapshot.name)
                || pinned.is_some_and(|(name, _)| *name == snapshot.name)
                || state.snapshot_holder(self.group, snapshot).is_some();
            if !is_used {
                self.submit(Action::DeleteSnapshot { snapshot: self.snapshot_name(&snapshot.name) }).await?;
            }
        }
        Ok(())
    }
}
