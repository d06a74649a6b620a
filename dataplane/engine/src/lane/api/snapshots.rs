//! The methods of a lane that take, clone, restore, compare and export its snapshots.

use ashlar_env::Env;
use ashlar_env::units::{ByteRange, VolumeId};

use crate::chunks::Chunks;
use crate::ids::SnapshotNumber;
use crate::lane::requests::Request;
use crate::lane::state::VolumeNumber;
use crate::lane::{Lane, LaneError, RestorePoint};

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Returns the concatenated contents of `ranges` of `volume` in snapshot `number`. The future can safely be
    /// dropped.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], also if it is deleted during the call; [`LaneError::NoVolume`];
    /// [`LaneError::OutOfRange`]; or any error from a read.
    pub async fn read_snapshot(
        &self,
        volume: VolumeNumber,
        number: SnapshotNumber,
        ranges: &[ByteRange],
    ) -> Result<Vec<u8>, LaneError> {
        self.0.exporter.read_snapshot(volume, number, ranges).await
    }

    /// Returns the 4 KiB blocks of `volume` in snapshot `to`, from block `start` on, that may differ from snapshot
    /// `from`, or else from zeros. The two snapshots need not descend from each other.
    ///
    /// The result is as for [`Self::diff`], but a call does a bounded amount of work. It may therefore return a
    /// block at which to resume without any range.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], also if one is deleted during the call; [`LaneError::NoVolume`]; or any error from
    /// reading the maps or querying the parent.
    pub async fn snapshot_changes(
        &self,
        volume: VolumeNumber,
        from: Option<SnapshotNumber>,
        to: SnapshotNumber,
        start: u64,
        ranges_max: usize,
    ) -> Result<(Vec<(u64, u64)>, Option<u64>), LaneError> {
        self.0.exporter.snapshot_changes(volume, from, to, start, ranges_max).await
    }

    /// Copies all blocks that the current version of `volume` shares with its origin or inherits, while hosts
    /// use it. The future can safely be dropped.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or any error from a read or a write. The blocks copied so far stay until [`Self::reshare`].
    pub async fn flatten(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        self.0.flattener.flatten(volume).await
    }

    /// Returns true if [`Self::flatten`] has something to copy.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or any error from reading the map.
    pub async fn shares_blocks(&self, volume: VolumeNumber) -> Result<bool, LaneError> {
        self.0.flattener.shares_blocks(volume).await
    }

    /// Completes a flattening: the current version of `volume` releases its origin for good. Returns false, and changes
    /// nothing, if that version still shares or inherits a block.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or any error from reading the map or from the log.
    pub async fn detach(&self, volume: VolumeNumber) -> Result<bool, LaneError> {
        self.0.flattener.detach(volume).await
    }

    /// Undoes a flattening while hosts use `volume`: frees the blocks that equal those of its origin, or else of its parent.
    /// With `has_parent`, the caller promises to keep that parent. Skips unreadable data. The future can safely be dropped.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], an unreachable parent, or any error from reading the map or from the log.
    pub async fn reshare(&self, volume: VolumeNumber, has_parent: bool) -> Result<(), LaneError> {
        self.0.flattener.reshare(volume, has_parent).await?;
        // The replaced blocks count as garbage only once a checkpoint has merged their leaves.
        self.0.requests.execute(Request::Checkpoint).await
    }

    /// Returns true if neither `volume` nor any of its snapshots has an origin or an inherited block. That holds until
    /// [`Self::reshare`], because every later version derives from one of these. Reads up to all of their maps.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or any error from reading the maps, which may be caused by concurrent changes.
    pub async fn is_independent(&self, volume: VolumeNumber) -> Result<bool, LaneError> {
        self.0.flattener.is_independent(volume).await
    }

    /// Takes a snapshot of all volumes, and returns its number. It contains every write that completed before
    /// the call and none that starts after it returns. Costs one log record, regardless of the number and
    /// size of the volumes.
    ///
    /// # Errors
    /// [`LaneError::ReservationRefused`] if no space can be reserved for overwriting thick volumes
    /// afterwards, or any error from the log.
    pub async fn snapshot(&self) -> Result<SnapshotNumber, LaneError> {
        self.0.snapshots.snapshot().await
    }

    /// Deletes a snapshot. Its space is reclaimed in the background.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::InUse`] while a clone depends on it, or any error from the
    /// log.
    pub async fn delete_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.0.snapshots.delete_snapshot(number).await
    }

    /// Deletes a snapshot even if it has clones. Its space is reclaimed once they are deleted or flattened.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], or any error from the log.
    pub async fn retire_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.0.snapshots.retire_snapshot(number).await
    }

    /// Waits until a full checkpoint with the maps of snapshot `number` is committed. Cloning and restoring
    /// require that, because recovery may ignore any other checkpoint and could then not replay them. This
    /// can take a while for a large group.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::Full`] if there is no space for the checkpoint,
    /// [`LaneError::Unavailable`] if it cannot be committed, or any other error from the checkpoint.
    pub async fn persist_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.0.snapshots.persist_snapshot(number).await
    }

    /// Creates volume `id` as a clone of volume `of` in snapshot `number`, and returns its number.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::NoVolume`], [`LaneError::Exists`], or any error from the log.
    pub async fn clone_volume(
        &self,
        id: VolumeId,
        number: SnapshotNumber,
        of: VolumeNumber,
    ) -> Result<VolumeNumber, LaneError> {
        self.0.snapshots.create_clone(id, number, of, false).await
    }

    /// Creates a base volume: a clone that clones in other lanes read as their [`Parent`](crate::lane::Parent).
    /// Later snapshots do not contain it, so it must never be written.
    ///
    /// # Errors
    /// As for [`Self::clone_volume`].
    pub async fn create_base(
        &self,
        id: VolumeId,
        number: SnapshotNumber,
        of: VolumeNumber,
    ) -> Result<VolumeNumber, LaneError> {
        self.0.snapshots.create_clone(id, number, of, true).await
    }

    /// Returns the 4 KiB blocks of `volume`, from block `start` on, that differ between snapshot `from` and
    /// snapshot `to` (or the current volume if `to` is `None`).
    ///
    /// The result is a list of (first block, count) ranges, ascending and coalesced. After about `ranges_max`
    /// ranges the search stops early and also returns the block at which to resume.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::NoVolume`], or any error from reading the maps.
    pub async fn diff(
        &self,
        volume: VolumeNumber,
        from: SnapshotNumber,
        to: Option<SnapshotNumber>,
        start: u64,
        ranges_max: usize,
    ) -> Result<(Vec<(u64, u64)>, Option<u64>), LaneError> {
        self.0.snapshots.diff(volume, from, to, start, ranges_max).await
    }

    /// Rolls all volumes, or one, back to a snapshot. Later snapshots stay. Writes block during the rollback.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::NoVolume`] if it lacks the one volume, [`LaneError::InUse`] if later
    /// snapshots keep being deleted or their reclamation is not committed, or any error from the log.
    pub async fn restore(&self, point: impl Into<RestorePoint>) -> Result<(), LaneError> {
        self.0.snapshots.restore(point.into()).await
    }

    /// Does the slow part of a restore while hosts keep writing: saves the snapshot's
    /// maps, and completes the deletion of later snapshots.
    ///
    /// # Errors
    /// The errors of [`Self::persist_snapshot`], and read errors of the snapshot's maps.
    pub async fn prepare_restore(&self, point: impl Into<RestorePoint>) -> Result<(), LaneError> {
        self.0.snapshots.prepare_restore(point.into()).await
    }
}
