//! Restores: rolling all volumes of a lane, or one of them, back to one of its snapshots.

use ashlar_env::Env;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::ids::SnapshotNumber;
use crate::lane::LaneError;
use crate::lane::requests::Request;
use crate::lane::snapshot::operations::Snapshots;
use crate::lane::state::{LaneState, VolumeNumber};

/// Maximum number of times that a restore is prepared. Until it has blocked the writers, a deletion or the end of a
/// flattening can release another later snapshot.
pub(crate) const RESTORE_ATTEMPTS_MAX: usize = 4;

/// The scope of a restore. A snapshot's number alone selects all its volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestorePoint {
    /// The snapshot.
    pub snapshot: SnapshotNumber,
    /// The only volume to restore. It is a UUID, because the lanes of a group may number it differently.
    pub volume: Option<VolumeId>,
}

impl From<SnapshotNumber> for RestorePoint {
    fn from(snapshot: SnapshotNumber) -> Self {
        Self { snapshot, volume: None }
    }
}

impl<E: Env, C: Chunks> Snapshots<E, C> {
    /// Rolls back to `point`. See [`crate::lane::Lane::restore`].
    pub(crate) async fn restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            self.prepare_restore(point).await?;
            // The exclusive lock also excludes new snapshots.
            let _exclusive = self.write_lock.exclusive().await;
            match self.check_restore(point) {
                Ok(()) => return self.restore_locked(point).await,
                Err(LaneError::InUse(_)) if attempts < RESTORE_ATTEMPTS_MAX => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the number of the only volume of `point`, which its snapshot must contain.
    fn only_volume(&self, point: RestorePoint) -> Result<Option<VolumeNumber>, LaneError> {
        let Some(id) = point.volume else { return Ok(None) };
        let state = self.base.state();
        let snapshot = state.snapshots().get(&point.snapshot).ok_or(LaneError::NoSnapshot)?;
        let volume = state.number_of(id).filter(|volume| snapshot.volumes.contains_key(volume));
        volume.map(Some).ok_or(LaneError::NoVolume)
    }

    /// Does the slow part of a restore to `point` while hosts keep writing: saves the snapshot's
    /// maps, and completes the deletion of later snapshots. See [`crate::lane::Lane::prepare_restore`].
    pub(crate) async fn prepare_restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        let number = point.snapshot;
        self.persist_snapshot(number).await?;
        self.reclaim_after(number).await?;
        let volumes = match self.only_volume(point)? {
            Some(volume) => vec![volume],
            None => self.base.state().volumes().keys().copied().collect(),
        };
        for volume in volumes {
            match self.check_version_readable(volume, number).await {
                // Volumes created after the snapshot are left unchanged.
                Ok(()) | Err(LaneError::NoVolume) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Waits until no snapshot after `number` awaits reclamation, or is about to. Each batch can release further snapshots,
    /// so this continues for as long as the existing ones make progress. [`Self::check_restore`] reports what remains:
    /// a refused commit, or snapshots that were taken and deleted meanwhile.
    async fn reclaim_after(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let end = self.base.state().next_snapshot();
        let is_pending = |state: &LaneState| {
            state.may_release_retained() || state.deletion_in_progress_after(number).is_some()
        };
        while is_pending(&self.base.state()) {
            let steps = self.base.state().deletion_steps_before(end);
            self.requests.execute(Request::Checkpoint).await?;
            if self.requests.is_out_of_space()
                && self.base.state().deletion_in_progress_after(number).is_some()
            {
                if !self.base.segments.request_gc().await {
                    return Err(LaneError::Full);
                }
            } else if self.base.state().deletion_steps_before(end) >= steps {
                break;
            }
        }
        Ok(())
    }

    /// Checks that no later snapshot than that of `point` awaits reclamation, in memory or in the last committed
    /// checkpoint. After a crash it would be compared with the restored volumes, which do not descend from it.
    pub(crate) fn check_restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        self.check_snapshot(point.snapshot)?;
        self.only_volume(point)?;
        let deleted = self.base.state().deletion_in_progress_after(point.snapshot);
        deleted.map_or(Ok(()), |later| {
            Err(LaneError::InUse(format!("the later snapshot {later} is still being deleted; try again")))
        })
    }

    /// Logs the intent to restore all lanes of the group to `point`. The lane must be paused.
    pub(crate) async fn begin_restore(&self, point: RestorePoint) -> Result<(), LaneError> {
        let number = point.snapshot;
        let is_latest = self.base.state().snapshots().range(number.next()..).next().is_none();
        let intent = match self.only_volume(point)? {
            Some(volume) => Control::RestoreVolumeIntent { number, volume },
            None if is_latest => Control::RestoreIntent,
            None => Control::RestoreIntentFor { number },
        };
        self.appender.log_control_locked(intent).await
    }

    /// Returns the point of an unfinished group restore, if there is one.
    pub(crate) fn pending_restore(&self) -> Option<RestorePoint> {
        let state = self.base.state();
        let live = state.snapshots().iter().rev().filter(|(_, snapshot)| !snapshot.is_deleted());
        let latest = live.map(|(number, _)| *number).next();
        let snapshot = state.lineage().restore_target.or(latest).filter(|_| state.is_restoring())?;
        let volume = match state.lineage().restored_volume {
            Some(number) => Some(state.volumes().get(&number)?.id),
            None => None,
        };
        Some(RestorePoint { snapshot, volume })
    }

    /// Rolls back to `point`. The caller must hold the write lock exclusively.
    pub(crate) async fn restore_locked(&self, point: RestorePoint) -> Result<(), LaneError> {
        let number = point.snapshot;
        let restore = match self.only_volume(point)? {
            Some(volume) => Control::RestoreVolume { number, volume },
            None => Control::Restore { number },
        };
        self.appender.log_control_locked(restore).await?;
        self.base.shared.work.notify();
        Ok(())
    }
}
