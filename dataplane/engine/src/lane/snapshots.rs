//! Volumes and snapshots: made, changed and deleted.

use ashlar_env::Env;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::ids::BLOCK_SHIFT;
use crate::map::Tree;

use super::background::Want;
use super::control::Control;
use super::core::{SnapshotNumber, VolumeNumber, blocks_of};
use super::pack::Compression;
use super::place::Place;
use super::write::Clear;
use super::{Lane, LaneError};

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Makes an empty volume of `size_bytes`.
    ///
    /// # Errors
    /// [`LaneError::Exists`], or what the log says.
    pub async fn create_volume(&self, id: VolumeId, size_bytes: u64) -> Result<VolumeNumber, LaneError> {
        let volume = self.fresh_number(id)?;
        self.0.log_control(Control::Create { volume, id, size_bytes, thick: false }).await?;
        self.made(volume)
    }

    /// The volume, unless another of its identity was made at the same moment.
    fn made(&self, volume: VolumeNumber) -> Result<VolumeNumber, LaneError> {
        if self.0.core().volumes.contains_key(&volume) { Ok(volume) } else { Err(LaneError::Exists) }
    }

    /// Makes an empty volume of `size_bytes` whose whole size has space from now on.
    ///
    /// # Errors
    /// As [`Self::create_volume`]; [`LaneError::Unreserved`] where that cannot be had.
    pub async fn create_thick_volume(
        &self,
        id: VolumeId,
        size_bytes: u64,
    ) -> Result<VolumeNumber, LaneError> {
        let inner = &*self.0;
        let volume = self.fresh_number(id)?;
        let what = "the volume could be written in full";
        let held = inner.hold_bytes(size_bytes).await;
        let held = held.map_err(|error| error.unreserved(what, size_bytes))?;
        let made = inner.log_control(Control::Create { volume, id, size_bytes, thick: true }).await;
        drop(held);
        inner.adjust_promise(false).await;
        made.and_then(|()| self.made(volume))
    }

    /// Compacts where that gains space. Ready when that is done.
    ///
    /// # Errors
    /// What a checkpoint says.
    pub async fn make_space(&self) -> Result<(), LaneError> {
        self.0.turn(Want::Space).await
    }

    /// Takes a number for volume `id`.
    fn fresh_number(&self, id: VolumeId) -> Result<VolumeNumber, LaneError> {
        let mut core = self.0.core();
        if core.number_of(id).is_some() {
            return Err(LaneError::Exists);
        }
        core.next_volume += 1;
        Ok(core.next_volume - 1)
    }

    /// Changes a volume's size; what lies beyond the new end is lost.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or what the log says.
    pub async fn resize_volume(&self, volume: VolumeNumber, size_bytes: u64) -> Result<(), LaneError> {
        // Whatever comes later meets the new size, whatever came before has been done.
        let from = size_bytes >> BLOCK_SHIFT;
        let place = Place::of(&self.0, volume, (from, u64::MAX), true).await;
        let resized = self.resize_inside(volume, size_bytes).await;
        place.end(resized)
    }

    async fn resize_inside(&self, volume: VolumeNumber, size_bytes: u64) -> Result<(), LaneError> {
        let inner = &*self.0;
        let _inside = inner.admitted().await?;
        let (before, is_thick) = {
            let core = inner.core();
            let found = core.volumes.get(&volume).ok_or(LaneError::NoVolume)?;
            (found.size_bytes, found.thick.is_some())
        };
        let more = if is_thick { size_bytes.saturating_sub(before) } else { 0 };
        let what = "the volume could be written in full";
        let _held = match more {
            0 => None,
            _ => Some(inner.hold_bytes(more).await.map_err(|error| error.unreserved(what, more))?),
        };
        if size_bytes < before {
            // Whoever grows the volume again finds zeros.
            inner.clear_inside(volume, size_bytes, before, Clear::Unmap).await?;
        }
        inner.log_control_inside(Control::Resize { volume, size_bytes }).await
    }

    /// Deletes a volume. What snapshots hold of it stays. Its space is free some time later.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or what the log says.
    pub async fn delete_volume(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        // What is being copied from it stays until the copy refers to it.
        let place = Place::of(&self.0, volume, (0, u64::MAX), true).await;
        let deleted = self.delete_inside(volume).await;
        place.end(deleted)
    }

    async fn delete_inside(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        if !inner.core().volumes.contains_key(&volume) {
            return Err(LaneError::NoVolume);
        }
        inner.log_control(Control::Delete { volume }).await?;
        inner.shared.work.notify();
        Ok(())
    }

    /// Cuts a snapshot of all volumes: all writes that completed before the call are in it, none that begins after its
    /// end. One record, whatever the volumes' number and size.
    ///
    /// # Errors
    /// [`LaneError::Unreserved`] where thick volumes could not be overwritten afterwards, or what the log says.
    pub async fn snapshot(&self) -> Result<SnapshotNumber, LaneError> {
        let inner = &*self.0;
        if inner.promised.get() == 0 {
            let _inside = inner.admitted().await?;
            // Not before: of those who wait at the gate any may be the first, and numbers ascend in the log.
            let number = self.next_snapshot();
            inner.core().next_snapshot = number + 1;
            inner.log_control_inside(Control::Snapshot { number }).await?;
            return Ok(number);
        }
        match self.snapshot_alone().await {
            Err(LaneError::Unreserved { .. }) => {
                self.make_space_for_cut().await?;
                self.snapshot_alone().await
            }
            made => made,
        }
    }

    async fn snapshot_alone(&self) -> Result<SnapshotNumber, LaneError> {
        // No write comes between what is reserved and the cut.
        let _alone = self.0.gate.close().await;
        let number = self.next_snapshot();
        self.cut(number).await?;
        Ok(number)
    }

    /// Makes space for a snapshot that was refused, while hosts write: to let go of what was deleted may take minutes.
    pub(super) async fn make_space_for_cut(&self) -> Result<(), LaneError> {
        // What has been overwritten is known for certain after a checkpoint. One turn does both.
        self.0.ask(Want::Checkpoint);
        self.make_space().await
    }

    /// The lowest number that a snapshot can have now.
    pub(super) fn next_snapshot(&self) -> SnapshotNumber {
        let core = self.0.core();
        core.next_snapshot.max(core.birth)
    }

    /// Cuts snapshot `number`, for whoever has closed the gate.
    pub(super) async fn cut(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        inner.core().next_snapshot = number + 1;
        let _held = match inner.promised.get() {
            0 => None,
            _ => Some(inner.hold_for_cut().await?),
        };
        inner.log_control_inside(Control::Snapshot { number }).await
    }

    /// Deletes a snapshot. Its space is free some time later.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::InUse`] while a clone hangs on it, or what the log says.
    pub async fn delete_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        self.check_snapshot(number)?;
        // Where a clone was made meanwhile the snapshot has stayed.
        while self.check_snapshot(number).is_ok() {
            if inner.core().has_clones(number) {
                return Err(LaneError::InUse(format!("clones hang on snapshot {number}; delete them first")));
            }
            inner.log_control(Control::DeleteSnapshot { number }).await?;
        }
        inner.shared.work.notify();
        Ok(())
    }

    fn check_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let core = self.0.core();
        let found = core.snapshots.get(&number).filter(|snapshot| !snapshot.is_deleted());
        found.map(|_| ()).ok_or(LaneError::NoSnapshot)
    }

    /// Waits for a checkpoint after the snapshot's cut: from then on its maps have places on disk. A clone and a restore need
    /// that; for a large group it takes a while.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::Full`] where there is no space for the checkpoint, or what that says.
    pub async fn settle(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        self.check_snapshot(number)?;
        let is_behind = || inner.core().snapshots.get(&number).is_some_and(|snapshot| !snapshot.settled);
        while is_behind() {
            inner.turn(Want::Checkpoint).await?;
            let is_full = is_behind() && inner.background.get().is_full;
            if is_full && !inner.segments.store(0).ask_others(inner.id).await {
                return Err(LaneError::Full);
            }
        }
        self.check_snapshot(number)
    }

    /// Makes a volume `id` that begins as volume `of` was in snapshot `number`.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::NoVolume`], [`LaneError::Exists`], or what the log says.
    pub async fn clone_volume(
        &self,
        id: VolumeId,
        number: SnapshotNumber,
        of: VolumeNumber,
    ) -> Result<VolumeNumber, LaneError> {
        let inner = &*self.0;
        self.settle(number).await?;
        self.try_version(of, number).await?;
        let volume = self.fresh_number(id)?;
        inner.log_control(Control::Clone { volume, id, snapshot: number, of }).await?;
        // It may have been deleted meanwhile.
        self.made(volume).or_else(|exists| self.check_snapshot(number).and(Err(exists)))?;
        inner.load_inner(volume).await?;
        Ok(volume)
    }

    /// Makes all volumes again what they were in snapshot `number`, the latest one. Writes wait meanwhile.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::InUse`] where later snapshots are in the way, or what the log says.
    pub async fn restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.prepare_restore(number).await?;
        // No snapshot is cut from here on.
        let _alone = self.0.gate.close().await;
        self.may_restore(number)?;
        self.restore_inside(number).await
    }

    /// Does the slow part of a restore to snapshot `number` while hosts keep writing: saves the snapshot's
    /// maps, and completes the deletion of later snapshots.
    ///
    /// # Errors
    /// The errors of [`Self::settle`], and read errors of the snapshot's maps.
    pub async fn prepare_restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.settle(number).await?;
        while self.deletion_in_progress_after(number).is_some() {
            self.0.turn(Want::Checkpoint).await?;
            // After a turn that had space, only a refused commit or a new deletion can be in the way.
            // `may_restore` reports those.
            if !self.0.background.get().is_full {
                break;
            }
            if !self.0.segments.store(0).ask_others(self.0.id).await {
                return Err(LaneError::Full);
            }
        }
        let volumes: Vec<_> = self.0.core().volumes.keys().copied().collect();
        for volume in volumes {
            match self.try_version(volume, number).await {
                // Those that are younger than the snapshot stay as they are.
                Ok(()) | Err(LaneError::NoVolume) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Whether a volume can begin as `volume` was in snapshot `number`. To be known before the log says that it does: there is no way back,
    /// and without its inner pages neither the volume nor the group can be used.
    async fn try_version(&self, volume: VolumeNumber, number: SnapshotNumber) -> Result<(), LaneError> {
        let read = self.0.try_inner(volume, self.version(volume, Some(number))?).await;
        // What was let go of meanwhile cannot be read either.
        self.check_snapshot(number).and(read)
    }

    /// Returns a deleted snapshot later than `number` that a recovery would still find.
    fn deletion_in_progress_after(&self, number: SnapshotNumber) -> Option<SnapshotNumber> {
        let core = self.0.core();
        let deleted = core.snapshots.range(number + 1..).find(|(_, snapshot)| snapshot.is_deleted());
        deleted.map(|(later, _)| *later).or(core.reclaimed_uncommitted.filter(|later| *later > number))
    }

    /// Checks that no later snapshot than `number` exists, in memory or in the last committed checkpoint.
    /// Reclamation and compaction rely on snapshots forming one line of descent.
    pub(super) fn may_restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.check_snapshot(number)?;
        if let Some(later) = self.deletion_in_progress_after(number) {
            return Err(LaneError::InUse(format!(
                "the later snapshot {later} is still being deleted; try again"
            )));
        }
        let later = self.0.core().snapshots.range(number + 1..).map(|(number, _)| *number).next();
        later.map_or(Ok(()), |later| {
            Err(LaneError::InUse(format!("snapshot {later} is later; delete it first")))
        })
    }

    /// Restores the volumes, for whoever has closed the gate.
    pub(super) async fn restore_inside(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        inner.log_control_inside(Control::Restore { number }).await?;
        let volumes: Vec<_> = inner.core().volumes.keys().copied().collect();
        for volume in volumes {
            inner.load_inner(volume).await?;
        }
        inner.shared.work.notify();
        Ok(())
    }

    /// Compresses blocks so from now on, or does not any more. What is there stays as it is.
    ///
    /// # Errors
    /// What the log says.
    pub async fn set_compression(&self, method: Compression) -> Result<(), LaneError> {
        self.0.log_control(Control::Compress { method }).await
    }

    /// The blocks of `volume` (4 KiB each) from `start` on in which snapshot `from` differs from snapshot `to`, or from the volume
    /// as it is: ranges of first block and count, ascending, adjoining ones as one. With more than about `ranges_max` of them it
    /// ends early, and says from which block to go on.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::NoVolume`], or what a read says.
    pub async fn diff(
        &self,
        volume: VolumeNumber,
        from: SnapshotNumber,
        to: Option<SnapshotNumber>,
        start: u64,
        ranges_max: usize,
    ) -> Result<(Vec<(u64, u64)>, Option<u64>), LaneError> {
        let (from, to) = (self.version(volume, Some(from))?, self.version(volume, to)?);
        // Each walk passes over what only the other has.
        let (mut ranges, one) = self.0.changes(volume, &from, &to, start, ranges_max).await?;
        let (others, other) = self.0.changes(volume, &to, &from, start, ranges_max).await?;
        let end = one.into_iter().chain(other).min();
        ranges.extend(others);
        ranges.retain(|(first, _)| end.is_none_or(|end| *first < end));
        Ok((joined(ranges, end.unwrap_or(u64::MAX)), end))
    }

    /// The map of a volume, as it is or as a snapshot holds it.
    pub(super) fn version(
        &self,
        volume: VolumeNumber,
        snapshot: Option<SnapshotNumber>,
    ) -> Result<Tree, LaneError> {
        let core = self.0.core();
        match snapshot {
            None => core.volumes.get(&volume).map(|volume| volume.tree.clone()).ok_or(LaneError::NoVolume),
            Some(number) => {
                let snapshot = core.snapshots.get(&number).ok_or(LaneError::NoSnapshot)?;
                let held = snapshot.volumes.get(&volume).ok_or(LaneError::NoVolume)?;
                Ok(held.tree.clone())
            }
        }
    }

    /// The number of volume `id`.
    #[must_use]
    pub fn number_of(&self, id: VolumeId) -> Option<VolumeNumber> {
        self.0.core().number_of(id)
    }

    /// Blocks that a volume has.
    #[must_use]
    pub fn blocks(&self, volume: VolumeNumber) -> Option<u64> {
        self.0.core().volumes.get(&volume).map(|volume| blocks_of(volume.size_bytes))
    }
}

/// The union of `ranges` before block `end`, ascending.
fn joined(mut ranges: Vec<(u64, u64)>, end: u64) -> Vec<(u64, u64)> {
    ranges.sort_unstable();
    let mut all: Vec<(u64, u64)> = Vec::new();
    for (first, count) in ranges {
        let behind = (first + count).min(end);
        match all.last_mut() {
            Some((before, count)) if *before + *count >= first => *count = (*count).max(behind - *before),
            _ => all.push((first, behind - first)),
        }
    }
    all
}
