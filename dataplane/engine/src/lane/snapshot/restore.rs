//! Restores: rolling all volumes of a lane, or one of them, back to one of its snapshots.

use ashlar_env::Env;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::ids::SnapshotNumber;
use crate::lane::LaneError;
use crate::lane::requests::Request;
use crate::lane::snapshot::operations::Snapshots;
use crate::lane::state::VolumeNumber;

/// Maximum number of reclamation batches for which a restore waits because they may release a later snapshot.
const RELEASE_ROUNDS_MAX: usize = 4;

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
        self.prepare_restore(point).await?;
        // The exclusive lock also excludes new snapshots.
        let _exclusive = self.write_lock.exclusive().await;
        self.check_restore(point)?;
        self.restore_locked(point).await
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
        for _ in 0..RELEASE_ROUNDS_MAX {
            if !self.base.state().may_release_retained() {
                break;
            }
            self.requests.execute(Request::Checkpoint).await?;
        }
        while self.base.state().deletion_in_progress_after(number).is_some() {
            self.requests.execute(Request::Checkpoint).await?;
            // If the round had enough space, only a refused commit or a new deletion can still block the
            // restore. `check_restore` reports those.
            if !self.requests.is_out_of_space() {
                break;
            }
            if !self.base.segments.request_gc().await {
                return Err(LaneError::Full);
            }
        }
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
