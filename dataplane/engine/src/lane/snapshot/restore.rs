//! Restores: rolling all volumes of a lane back to one of its snapshots.

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::ids::SnapshotNumber;
use crate::lane::LaneError;
use crate::lane::requests::Request;
use crate::lane::snapshot::operations::Snapshots;

impl<E: Env, C: Chunks> Snapshots<E, C> {
    /// Rolls all volumes back to snapshot `number`. See [`crate::lane::Lane::restore`].
    pub(crate) async fn restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.prepare_restore(number).await?;
        // The exclusive lock also excludes new snapshots.
        let _exclusive = self.write_lock.exclusive().await;
        self.check_restore(number)?;
        self.restore_locked(number).await
    }

    /// Does the slow part of a restore to snapshot `number` while hosts keep writing: saves the snapshot's
    /// maps, and completes the deletion of later snapshots. See [`crate::lane::Lane::prepare_restore`].
    pub(crate) async fn prepare_restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.persist_snapshot(number).await?;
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
        let volumes: Vec<_> = self.base.state().volumes.keys().copied().collect();
        for volume in volumes {
            match self.check_version_readable(volume, number).await {
                // Volumes created after the snapshot are left unchanged.
                Ok(()) | Err(LaneError::NoVolume) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Checks that no later snapshot than `number` awaits reclamation, in memory or in the last committed
    /// checkpoint. After a crash it would be compared with the restored volumes, which do not descend from it.
    pub(super) fn check_restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.check_snapshot(number)?;
        let deleted = self.base.state().deletion_in_progress_after(number);
        deleted.map_or(Ok(()), |later| {
            Err(LaneError::InUse(format!("the later snapshot {later} is still being deleted; try again")))
        })
    }

    /// Logs the intent to restore all lanes of the group to snapshot `number`. The lane must be paused.
    pub(super) async fn begin_restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let is_latest = self.base.state().snapshots.range(number.next()..).next().is_none();
        let intent = if is_latest { Control::RestoreIntent } else { Control::RestoreIntentFor { number } };
        self.appender.log_control_locked(intent).await
    }

    /// Returns the snapshot of an unfinished group restore, if there is one.
    pub(super) fn pending_restore(&self) -> Option<SnapshotNumber> {
        let state = self.base.state();
        let live = state.snapshots.iter().rev().filter(|(_, snapshot)| !snapshot.is_deleted());
        let latest = live.map(|(number, _)| *number).next();
        state.lineage.restore_target.or(latest).filter(|_| state.restoring)
    }

    /// Rolls the volumes back to snapshot `number`. The caller must hold the write lock exclusively.
    pub(super) async fn restore_locked(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.appender.log_control_locked(Control::Restore { number }).await?;
        self.base.shared.work.notify();
        Ok(())
    }
}
