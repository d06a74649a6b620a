//! Taking, deleting, cloning and comparing snapshots.

use ashlar_env::Env;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::ids::SnapshotNumber;
use crate::lane::background::Request;
use crate::lane::recovery::commit_failed;
use crate::lane::state::VolumeNumber;
use crate::lane::{Lane, LaneError};
use crate::map::Tree;

impl<E: Env, C: Chunks> Lane<E, C> {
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
    pub(super) async fn reclaim_space_for_snapshot(&self) -> Result<(), LaneError> {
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
    pub(super) async fn take_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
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

    /// Deletes a snapshot even if it has clones. Its space is reclaimed once they are deleted or flattened.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], or any error from the log.
    pub async fn retire_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.check_snapshot(number)?;
        self.0.log_control(Control::RetireSnapshot { number }).await?;
        self.0.shared.work.notify();
        Ok(())
    }

    pub(super) fn check_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let state = self.0.state();
        let found = state.snapshots.get(&number).filter(|snapshot| !snapshot.is_deleted());
        found.map(|_| ()).ok_or(LaneError::NoSnapshot)
    }

    /// Waits until a full checkpoint with the maps of snapshot `number` is committed. Cloning and restoring
    /// require that, because recovery may ignore any other checkpoint and could then not replay them. This
    /// can take a while for a large group.
    ///
    /// # Errors
    /// [`LaneError::NoSnapshot`], [`LaneError::Full`] if there is no space for the checkpoint,
    /// [`LaneError::Unavailable`] if it cannot be committed, or any other error from the checkpoint.
    pub async fn persist_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        self.check_snapshot(number)?;
        let is_pending = || inner.state().awaits_commit(number);
        while is_pending() {
            inner.request(Request::Checkpoint).await?;
            let is_full = is_pending() && inner.scheduler.is_out_of_space();
            if is_full && !inner.segments.request_gc().await {
                return Err(LaneError::Full);
            }
            if !is_full && is_pending() {
                return Err(commit_failed());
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
        self.create_clone(id, number, of, false).await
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
        self.create_clone(id, number, of, true).await
    }

    async fn create_clone(
        &self,
        id: VolumeId,
        number: SnapshotNumber,
        of: VolumeNumber,
        is_base: bool,
    ) -> Result<VolumeNumber, LaneError> {
        let inner = &*self.0;
        self.persist_snapshot(number).await?;
        self.check_version_readable(of, number).await?;
        let volume = self.allocate_volume_number(id)?;
        inner.log_control(Control::Clone { volume, id, snapshot: number, of, is_base }).await?;
        // The snapshot may have been deleted concurrently.
        self.check_created(volume).or_else(|exists| self.check_snapshot(number).and(Err(exists)))?;
        inner.load_inner_pages(volume).await?;
        Ok(volume)
    }

    /// Checks that the inner map pages of `volume` in snapshot `number` are readable. This must precede
    /// logging a clone or restore: the record cannot be undone, and without those pages the whole group is
    /// unusable.
    pub(super) async fn check_version_readable(
        &self,
        volume: VolumeNumber,
        number: SnapshotNumber,
    ) -> Result<(), LaneError> {
        let read = self.0.check_inner_pages(volume, self.version(volume, Some(number))?).await;
        // The read also fails if the snapshot was reclaimed concurrently; report that instead.
        self.check_snapshot(number).and(read)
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
}

/// Returns the union of `ranges`, clipped at block `end`, in ascending order.
pub(super) fn coalesce(mut ranges: Vec<(u64, u64)>, end: u64) -> Vec<(u64, u64)> {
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
