//! Creation, modification and deletion of volumes and snapshots.

use ashlar_env::Env;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::format::compression::Compression;
use crate::format::control::Control;
use crate::ids::{BLOCK_SHIFT, SnapshotNumber};
use crate::lane::background::Request;
use crate::lane::io::range_guard::RangeGuard;
use crate::lane::io::write::Clear;
use crate::lane::state::{VolumeNumber, blocks_of};
use crate::lane::{Lane, LaneError};
use crate::map::Tree;

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Creates an empty thin volume of `size_bytes` bytes, and returns its number.
    ///
    /// # Errors
    /// [`LaneError::Exists`] if `id` is in use, or any error from the log.
    pub async fn create_volume(&self, id: VolumeId, size_bytes: u64) -> Result<VolumeNumber, LaneError> {
        let volume = self.allocate_volume_number(id)?;
        self.0.log_control(Control::Create { volume, id, size_bytes, thick: false }).await?;
        self.check_created(volume)
    }

    /// Returns `volume`, or [`LaneError::Exists`] if a concurrent request with the same UUID won the race.
    fn check_created(&self, volume: VolumeNumber) -> Result<VolumeNumber, LaneError> {
        if self.0.state().volumes.contains_key(&volume) { Ok(volume) } else { Err(LaneError::Exists) }
    }

    /// Creates an empty thick volume, with space reserved for all of its `size_bytes` bytes.
    ///
    /// # Errors
    /// As for [`Self::create_volume`]; [`LaneError::ReservationRefused`] if the space cannot be reserved.
    pub async fn create_thick_volume(
        &self,
        id: VolumeId,
        size_bytes: u64,
    ) -> Result<VolumeNumber, LaneError> {
        let inner = &*self.0;
        let volume = self.allocate_volume_number(id)?;
        let what = "for the full size of the thick volume";
        let reserved = inner.reserve_bytes(size_bytes).await;
        let reserved = reserved.map_err(|error| error.refused(what, size_bytes))?;
        let created = inner.log_control(Control::Create { volume, id, size_bytes, thick: true }).await;
        drop(reserved);
        inner.adjust_reservation(false).await;
        created.and_then(|()| self.check_created(volume))
    }

    /// Runs compaction to reclaim space, and waits for it to finish.
    ///
    /// # Errors
    /// Any error from a checkpoint.
    pub async fn reclaim_space(&self) -> Result<(), LaneError> {
        self.0.request(Request::Space).await
    }

    /// Allocates a volume number for `id`.
    fn allocate_volume_number(&self, id: VolumeId) -> Result<VolumeNumber, LaneError> {
        let mut state = self.0.state();
        if state.number_of(id).is_some() {
            return Err(LaneError::Exists);
        }
        state.next_volume += 1;
        Ok(state.next_volume - 1)
    }

    /// Resizes a volume to `size_bytes` bytes. Data beyond the new end is discarded.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or any error from the log.
    pub async fn resize_volume(&self, volume: VolumeNumber, size_bytes: u64) -> Result<(), LaneError> {
        // Lock the tail exclusively: earlier operations complete first, and later ones see the new size.
        let from = size_bytes >> BLOCK_SHIFT;
        let guard = RangeGuard::lock(&self.0, volume, (from, u64::MAX), true).await;
        let resized = self.resize_locked(volume, size_bytes).await;
        guard.end(resized)
    }

    async fn resize_locked(&self, volume: VolumeNumber, size_bytes: u64) -> Result<(), LaneError> {
        let inner = &*self.0;
        let _admitted = inner.admit_write().await?;
        let (before, is_thick) = {
            let state = inner.state();
            let found = state.volumes.get(&volume).ok_or(LaneError::NoVolume)?;
            (found.size_bytes, found.thick.is_some())
        };
        let more = if is_thick { size_bytes.saturating_sub(before) } else { 0 };
        let what = "for the full size of the thick volume";
        let _reserved = match more {
            0 => None,
            _ => Some(inner.reserve_bytes(more).await.map_err(|error| error.refused(what, more))?),
        };
        if size_bytes < before {
            // The range must read as zeros if the volume grows again.
            inner.clear_locked(volume, size_bytes, before, Clear::Unmap).await?;
        }
        inner.log_control_locked(Control::Resize { volume, size_bytes }).await
    }

    /// Deletes a volume. Its data in snapshots is retained. Space is reclaimed in the background.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or any error from the log.
    pub async fn delete_volume(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        // Wait for reflinks in flight from this volume to take their references.
        let guard = RangeGuard::lock(&self.0, volume, (0, u64::MAX), true).await;
        let deleted = self.delete_locked(volume).await;
        guard.end(deleted)
    }

    async fn delete_locked(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        if !inner.state().volumes.contains_key(&volume) {
            return Err(LaneError::NoVolume);
        }
        inner.log_control(Control::Delete { volume }).await?;
        inner.shared.work.notify();
        Ok(())
    }

    /// Takes a snapshot of all volumes, and returns its number. It contains every write that completed before
    /// the call and none that starts after it returns. Costs one log record, regardless of the number and
    /// size of the volumes.
    ///
    /// # Errors
    /// [`LaneError::ReservationRefused`] if no space can be reserved for overwriting thick volumes
    /// afterwards, or any error from the log.
    pub async fn snapshot(&self) -> Result<SnapshotNumber, LaneError> {
        let inner = &*self.0;
        if !inner.reservation.is_active() {
            let _admitted = inner.admit_write().await?;
            // Assign the number only now: waiters acquire the write lock in any order, and numbers must
            // ascend in the log.
            let number = self.next_snapshot();
            inner.state().next_snapshot = number.next();
            inner.log_control_locked(Control::Snapshot { number }).await?;
            return Ok(number);
        }
        match self.snapshot_exclusive().await {
            Err(LaneError::ReservationRefused { .. }) => {
                self.reclaim_space_for_snapshot().await?;
                self.snapshot_exclusive().await
            }
            created => created,
        }
    }

    async fn snapshot_exclusive(&self) -> Result<SnapshotNumber, LaneError> {
        // Exclude writers between the space reservation and the snapshot record.
        let _exclusive = self.0.write_lock.exclusive().await;
        let number = self.next_snapshot();
        self.take_snapshot(number).await?;
        Ok(number)
    }

    /// Reclaims space for a snapshot that was refused. Hosts keep writing, because reclamation can take
    /// minutes.
    pub(crate) async fn reclaim_space_for_snapshot(&self) -> Result<(), LaneError> {
        // Overwritten blocks are only fully accounted for after a checkpoint. One round serves both requests.
        self.0.submit_request(Request::Checkpoint);
        self.reclaim_space().await
    }

    /// Returns the lowest number available for a new snapshot.
    pub(crate) fn next_snapshot(&self) -> SnapshotNumber {
        let state = self.0.state();
        state.next_snapshot.max(state.birth.first_snapshot())
    }

    /// Takes snapshot `number`. The caller must hold the write lock exclusively.
    pub(crate) async fn take_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        inner.state().next_snapshot = number.next();
        let _reserved = match inner.reservation.is_active() {
            true => Some(inner.reserve_for_snapshot().await?),
            false => None,
        };
        inner.log_control_locked(Control::Snapshot { number }).await
    }

    /// Deletes a snapshot. Its space is reclaimed in the background.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::InUse`] while a clone depends on it, or any error from the
    /// log.
    pub async fn delete_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        self.check_snapshot(number)?;
        // The deletion has no effect if a clone was created concurrently, so check again.
        while self.check_snapshot(number).is_ok() {
            if inner.state().has_clones(number) {
                return Err(LaneError::InUse(format!("snapshot {number} has clones; delete them first")));
            }
            inner.log_control(Control::DeleteSnapshot { number }).await?;
        }
        inner.shared.work.notify();
        Ok(())
    }

    fn check_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let state = self.0.state();
        let found = state.snapshots.get(&number).filter(|snapshot| !snapshot.is_deleted());
        found.map(|_| ()).ok_or(LaneError::NoSnapshot)
    }

    /// Waits until a full checkpoint has persisted the maps of snapshot `number`, which cloning and restoring
    /// require. This can take a while for a large group.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::Full`] if there is no space for the checkpoint, or any other
    /// error from the checkpoint.
    pub async fn persist_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        self.check_snapshot(number)?;
        let is_pending =
            || inner.state().snapshots.get(&number).is_some_and(|snapshot| !snapshot.is_checkpointed);
        while is_pending() {
            inner.request(Request::Checkpoint).await?;
            let is_full = is_pending() && inner.scheduler.is_out_of_space();
            if is_full && !inner.segments.store(0).request_gc(inner.id).await {
                return Err(LaneError::Full);
            }
        }
        self.check_snapshot(number)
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
        let inner = &*self.0;
        self.persist_snapshot(number).await?;
        self.check_version_readable(of, number).await?;
        let volume = self.allocate_volume_number(id)?;
        inner.log_control(Control::Clone { volume, id, snapshot: number, of }).await?;
        // The snapshot may have been deleted concurrently.
        self.check_created(volume).or_else(|exists| self.check_snapshot(number).and(Err(exists)))?;
        inner.load_inner_pages(volume).await?;
        Ok(volume)
    }

    /// Rolls all volumes back to snapshot `number`, which must be the latest. Writes block during the
    /// rollback.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::InUse`] if a later snapshot exists, or any error from the log.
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
            if !self.0.segments.store(0).request_gc(self.0.id).await {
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

    /// Checks that the inner map pages of `volume` in snapshot `number` are readable. This must precede
    /// logging a clone or restore: the record cannot be undone, and without those pages the whole group is
    /// unusable.
    async fn check_version_readable(
        &self,
        volume: VolumeNumber,
        number: SnapshotNumber,
    ) -> Result<(), LaneError> {
        let read = self.0.check_inner_pages(volume, self.version(volume, Some(number))?).await;
        // The read also fails if the snapshot was reclaimed concurrently; report that instead.
        self.check_snapshot(number).and(read)
    }

    /// Checks that no later snapshot than `number` exists, in memory or in the last committed checkpoint.
    /// Reclamation and compaction rely on snapshots forming one line of descent.
    pub(crate) fn check_restore(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.check_snapshot(number)?;
        let deleted = self.0.state().deletion_in_progress_after(number);
        if let Some(later) = deleted {
            return Err(LaneError::InUse(format!(
                "the later snapshot {later} is still being deleted; try again"
            )));
        }
        let later = self.0.state().snapshots.range(number.next()..).map(|(number, _)| *number).next();
        later.map_or(Ok(()), |later| {
            Err(LaneError::InUse(format!("the later snapshot {later} exists; delete it first")))
        })
    }

    /// Rolls the volumes back to snapshot `number`. The caller must hold the write lock exclusively.
    pub(crate) async fn restore_locked(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        inner.log_control_locked(Control::Restore { number }).await?;
        let volumes: Vec<_> = inner.state().volumes.keys().copied().collect();
        for volume in volumes {
            inner.load_inner_pages(volume).await?;
        }
        inner.shared.work.notify();
        Ok(())
    }

    /// Sets the compression method for future writes. Existing blocks are not rewritten.
    ///
    /// # Errors
    /// Any error from the log.
    pub async fn set_compression(&self, method: Compression) -> Result<(), LaneError> {
        self.0.log_control(Control::Compress { method }).await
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
        let (from, to) = (self.version(volume, Some(from))?, self.version(volume, to)?);
        // Walk in both directions, because each walk skips subtrees that only the other version has.
        let (mut ranges, one) = self.0.changes(volume, &from, &to, start, ranges_max).await?;
        let (others, other) = self.0.changes(volume, &to, &from, start, ranges_max).await?;
        let end = one.into_iter().chain(other).min();
        ranges.extend(others);
        ranges.retain(|(first, _)| end.is_none_or(|end| *first < end));
        Ok((coalesce(ranges, end.unwrap_or(u64::MAX)), end))
    }

    /// Returns the map of `volume` in `snapshot`, or its current map if `snapshot` is `None`.
    pub(crate) fn version(
        &self,
        volume: VolumeNumber,
        snapshot: Option<SnapshotNumber>,
    ) -> Result<Tree, LaneError> {
        let state = self.0.state();
        match snapshot {
            None => state.volumes.get(&volume).map(|volume| volume.tree.clone()).ok_or(LaneError::NoVolume),
            Some(number) => {
                let snapshot = state.snapshots.get(&number).ok_or(LaneError::NoSnapshot)?;
                let member = snapshot.volumes.get(&volume).ok_or(LaneError::NoVolume)?;
                Ok(member.tree.clone())
            }
        }
    }

    /// Returns the number of the volume with UUID `id`, if it exists.
    #[must_use]
    pub fn number_of(&self, id: VolumeId) -> Option<VolumeNumber> {
        self.0.state().number_of(id)
    }

    /// Returns the size of `volume` in 4 KiB blocks, if it exists.
    #[must_use]
    pub fn blocks(&self, volume: VolumeNumber) -> Option<u64> {
        self.0.state().volumes.get(&volume).map(|volume| blocks_of(volume.size_bytes))
    }
}

/// Returns the union of `ranges`, clipped at block `end`, in ascending order.
fn coalesce(mut ranges: Vec<(u64, u64)>, end: u64) -> Vec<(u64, u64)> {
    ranges.sort_unstable();
    let mut all: Vec<(u64, u64)> = Vec::new();
    for (first, count) in ranges {
        let range_end = (first + count).min(end);
        match all.last_mut() {
            Some((before, count)) if *before + *count >= first => *count = (*count).max(range_end - *before),
            _ => all.push((first, range_end - first)),
        }
    }
    all
}
