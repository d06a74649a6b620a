//! Taking, deleting, cloning and comparing snapshots.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::timeout::with_deadline;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::ids::SnapshotNumber;
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::committer::commit_failed;
use crate::lane::io::append::Appender;
use crate::lane::maps::Maps;
use crate::lane::requests::{Request, Requests};
use crate::lane::reservation::SpaceReservation;
use crate::lane::state::VolumeNumber;
use crate::lane::volumes::Volumes;
use crate::map::Tree;
use crate::rw_lock::RwLock;

/// Takes, deletes, clones, compares and restores the snapshots of a lane.
pub(crate) struct Snapshots<E: Env, C: Chunks> {
    pub(super) base: Rc<Base<E, C>>,
    pub(super) write_lock: Rc<RwLock>,
    pub(super) requests: Rc<Requests<E, C>>,
    pub(super) maps: Rc<Maps<E, C>>,
    reservation: Rc<SpaceReservation<E, C>>,
    pub(super) appender: Rc<Appender<E, C>>,
    volumes: Rc<Volumes<E, C>>,
}

impl<E: Env, C: Chunks> Snapshots<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        write_lock: &Rc<RwLock>,
        requests: &Rc<Requests<E, C>>,
        maps: &Rc<Maps<E, C>>,
        reservation: &Rc<SpaceReservation<E, C>>,
        appender: &Rc<Appender<E, C>>,
        volumes: &Rc<Volumes<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            write_lock: Rc::clone(write_lock),
            requests: Rc::clone(requests),
            maps: Rc::clone(maps),
            reservation: Rc::clone(reservation),
            appender: Rc::clone(appender),
            volumes: Rc::clone(volumes),
        }
    }

    /// Takes a snapshot of all volumes, and returns its number. See [`crate::lane::Lane::snapshot`].
    pub(crate) async fn snapshot(&self) -> Result<SnapshotNumber, LaneError> {
        if !self.reservation.is_active() {
            let _admitted = self.appender.admit_write().await?;
            // Assign the number only now: waiters acquire the write lock in any order, and numbers must
            // ascend in the log.
            let number = self.base.state().next_snapshot();
            self.use_number(number)?;
            self.appender.log_control_locked(Control::Snapshot { number }).await?;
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
        let _exclusive = self.write_lock.exclusive().await;
        let number = self.base.state().next_snapshot();
        self.take_snapshot(number).await?;
        Ok(number)
    }

    /// Reclaims space for a snapshot that was refused. Hosts keep writing, because reclamation can take
    /// minutes.
    pub(crate) async fn reclaim_space_for_snapshot(&self) -> Result<(), LaneError> {
        // Overwritten blocks are only fully accounted for after a checkpoint. One round serves both requests.
        self.requests.submit(Request::Checkpoint);
        self.requests.execute(Request::Space).await
    }

    /// Blocks new writes and drains those in flight. See [`crate::lane::multi_lane::SnapshotLane::pause`].
    pub(crate) async fn pause(&self, timeout: Duration) -> Result<Option<SnapshotNumber>, LaneError> {
        self.base.check()?;
        let deadline = self.base.sleep(timeout);
        let exclusive = with_deadline(deadline, self.write_lock.exclusive()).await;
        // Nothing resumes a lane that was closed during the wait.
        self.base.check()?;
        Ok(exclusive.map(|exclusive| {
            exclusive.keep_locked();
            self.base.state().next_snapshot()
        }))
    }

    /// Resumes the writes of a paused lane.
    pub(crate) fn resume(&self) {
        self.write_lock.unlock_exclusive();
    }

    /// Records that no later snapshot can get `number`. Fails if the lane has used up its numbers.
    fn use_number(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        if number > SnapshotNumber::LAST {
            return Err(LaneError::InUse(format!(
                "the group has used all {} snapshot numbers; its data is unchanged. Clone its volumes into a new group",
                SnapshotNumber::LAST
            )));
        }
        self.base.state_mut().use_snapshot_number(number);
        Ok(())
    }

    /// Takes snapshot `number`. The caller must hold the write lock exclusively.
    pub(crate) async fn take_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.use_number(number)?;
        let _reserved = match self.reservation.is_active() {
            true => Some(self.reservation.reserve_for_snapshot().await?),
            false => None,
        };
        self.appender.log_control_locked(Control::Snapshot { number }).await
    }

    /// Deletes a snapshot. See [`crate::lane::Lane::delete_snapshot`].
    pub(crate) async fn delete_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.check_snapshot(number)?;
        // The deletion has no effect if a clone was created concurrently, so check again.
        while self.check_snapshot(number).is_ok() {
            if self.base.state().has_clones(number) {
                return Err(LaneError::InUse(format!("snapshot {number} has clones; delete them first")));
            }
            self.appender.log_control(Control::DeleteSnapshot { number }).await?;
        }
        self.base.shared.work.notify();
        Ok(())
    }

    /// Deletes a snapshot even if it has clones. See [`crate::lane::Lane::retire_snapshot`].
    pub(crate) async fn retire_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.check_snapshot(number)?;
        self.appender.log_control(Control::RetireSnapshot { number }).await?;
        self.base.shared.work.notify();
        Ok(())
    }

    pub(super) fn check_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let state = self.base.state();
        let found = state.snapshots().get(&number).filter(|snapshot| !snapshot.is_deleted());
        found.map(|_| ()).ok_or(LaneError::NoSnapshot)
    }

    /// Checks that neither snapshot `number` nor `volume` has been deleted.
    pub(super) fn check_member(&self, volume: VolumeNumber, number: SnapshotNumber) -> Result<(), LaneError> {
        self.check_snapshot(number)?;
        if self.base.state().volumes().contains_key(&volume) { Ok(()) } else { Err(LaneError::NoVolume) }
    }

    /// Waits until a full checkpoint with the maps of snapshot `number` is committed. See
    /// [`crate::lane::Lane::persist_snapshot`].
    pub(crate) async fn persist_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        self.check_snapshot(number)?;
        let is_pending = || self.base.state().awaits_commit(number);
        while is_pending() {
            self.requests.execute(Request::Checkpoint).await?;
            let is_full = is_pending() && self.requests.is_out_of_space();
            if is_full && !self.base.segments.request_gc().await {
                return Err(LaneError::Full);
            }
            if !is_full && is_pending() {
                return Err(commit_failed());
            }
        }
        self.check_snapshot(number)
    }

    pub(crate) async fn create_clone(
        &self,
        id: VolumeId,
        number: SnapshotNumber,
        of: VolumeNumber,
        is_base: bool,
    ) -> Result<VolumeNumber, LaneError> {
        self.persist_snapshot(number).await?;
        self.check_version_readable(of, number).await?;
        let volume = self.volumes.allocate_volume_number(id)?;
        self.appender.log_control(Control::Clone { volume, id, snapshot: number, of, is_base }).await?;
        // The source may have been deleted concurrently.
        self.volumes
            .check_created(volume)
            .or_else(|exists| self.check_member(of, number).and(Err(exists)))?;
        Ok(volume)
    }

    /// Checks that the root of the map of `volume` in snapshot `number` is readable. This must precede logging a clone
    /// or restore: the record cannot be undone, and without that page the whole volume is unusable.
    pub(super) async fn check_version_readable(
        &self,
        volume: VolumeNumber,
        number: SnapshotNumber,
    ) -> Result<(), LaneError> {
        let read = self.maps.check_root(volume, self.version(volume, Some(number))?).await;
        // The read also fails if the version was reclaimed concurrently; report that instead.
        self.check_member(volume, number).and(read)
    }

    /// Returns the 4 KiB blocks of `volume`, from block `start` on, that differ between snapshot `from` and
    /// snapshot `to` (or the current volume if `to` is `None`). See [`crate::lane::Lane::diff`].
    pub(crate) async fn diff(
        &self,
        volume: VolumeNumber,
        from: SnapshotNumber,
        to: Option<SnapshotNumber>,
        start: u64,
        ranges_max: usize,
    ) -> Result<(Vec<(u64, u64)>, Option<u64>), LaneError> {
        if to.is_none() {
            self.base.bind(volume, start..u64::MAX).await?;
        }
        let from = self.version(volume, Some(from))?;
        let to = self.version(volume, to)?;
        // Walk in both directions, because each walk skips subtrees that only the other version has.
        let (mut ranges, one) = self.maps.changes(volume, &from, &to, start, ranges_max).await?;
        let (others, other) = self.maps.changes(volume, &to, &from, start, ranges_max).await?;
        let end = one.into_iter().chain(other).min();
        ranges.extend(others);
        ranges.retain(|(first, _)| end.is_none_or(|end| *first < end));
        Ok((coalesce(ranges, end.unwrap_or(u64::MAX)), end))
    }

    /// Returns the map of `volume` in `snapshot`, or its current map if `snapshot` is `None`.
    pub(super) fn version(
        &self,
        volume: VolumeNumber,
        snapshot: Option<SnapshotNumber>,
    ) -> Result<Tree, LaneError> {
        let state = self.base.state();
        match snapshot {
            None => state.volumes().get(&volume).map(|volume| volume.tree.clone()).ok_or(LaneError::NoVolume),
            Some(number) => {
                let snapshot = state.snapshots().get(&number).ok_or(LaneError::NoSnapshot)?;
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
