//! Restores: rolling all volumes of a lane back to one of its snapshots.

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::ids::SnapshotNumber;
use crate::lane::background::Request;
use crate::lane::{Lane, LaneError};

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Rolls all volumes back to snapshot `number`. Later snapshots stay. Writes block during the rollback.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::InUse`] if a later snapshot is being reclaimed, or any error from the log.
    pub async fn restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.prepare_restore(number).await?;
        // The exclusive lock also excludes new snapshots.
        let _exclusive = self.0.write_lock.exclusive().await;
        self.check_restore(number)?;
        self.restore_locked(number).await
    }

    /// Does the slow part of a restore to snapshot `number` while hosts keep writing: saves the snapshot's
    /// maps, and completes the deletion of later snapshots.
    ///
    /// # Errors
    /// The errors of [`Self::persist_snapshot`], and read errors of the snapshot's maps.
    pub async fn prepare_restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.persist_snapshot(number).await?;
        while self.0.state().deletion_in_progress_after(number).is_some() {
            self.0.request(Request::Checkpoint).await?;
            // If the round had enough space, only a refused commit or a new deletion can still block the
            // restore. `check_restore` reports those.
            if !self.0.scheduler.is_out_of_space() {
                break;
            }
            if !self.0.segments.request_gc().await {
                return Err(LaneError::Full);
            }
        }
        let volumes: Vec<_> = self.0.state().volumes.keys().copied().collect();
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
        let deleted = self.0.state().deletion_in_progress_after(number);
        deleted.map_or(Ok(()), |later| {
            Err(LaneError::InUse(format!("the later snapshot {later} is still being deleted; try again")))
        })
    }

    /// Rolls the volumes back to snapshot `number`. The caller must hold the write lock exclusively.
    pub(super) async fn restore_locked(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        inner.log_control_locked(Control::Restore { number }).await?;
        let volumes: Vec<_> = inner.state().volumes.keys().copied().collect();
        for volume in volumes {
            inner.load_inner_pages(volume).await?;
        }
        inner.shared.work.notify();
        Ok(())
    }
}
