//! Space reservation for thick volumes. Their full size is reserved at creation, so writes to them never run
//! out of space.
//!
//! A lane's *worst-case usage* is its live data, minus the data that thick volumes own exclusively, plus the
//! sizes of those volumes: the usage if all of them were fully written without compression. The lane reserves
//! enough segments on its stores that this fills at most 80 % of them. Compaction can then always reclaim
//! space, and a thick volume can be written, overwritten and unmapped without a further reservation.
//!
//! | Event | Worst-case usage |
//! |---|---|
//! | write to or unmap of a thick volume | unchanged |
//! | a thick volume is created or grows | grows by that size; refused if it cannot be reserved |
//! | snapshot | grows by the exclusive data of thick volumes; refused if it cannot be reserved |
//! | write to a thin volume of the group | grows by that size; out of space if it cannot be reserved |
//! | a snapshot or volume is reclaimed | shrinks; the exclusive data of thick volumes is recounted |
//!
//! A reflink would share a thick volume's blocks, so copies from and to thick volumes copy the data instead.
//!
//! A pool keeps reservations only in memory. The coordinator therefore records them too, for the nodes that restart.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::sync::WaitList;

use crate::chunks::Chunks;
use crate::ids::{BLOCK_BYTES, GRANULE_BYTES};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::maps::Maps;
use crate::lane::requests::{Request, Requests};
use crate::lane::state::VolumeNumber;
use crate::log::Coordinator;
use crate::rw_lock::RwLock;

/// The fraction of the reserved segments that data may fill.
const UTILISATION_MAX: (u64, u64) = (4, 5);

/// Segments reserved in addition to those for data: the log, map and checkpoint segments that are open or
/// about to be deleted.
const OVERHEAD_SEGMENTS: u32 = 8;

/// The shortest time between two records of a reservation that changes by itself, as thin volumes of the lane are written.
const RECORD_INTERVAL: Duration = Duration::from_secs(2);

/// A guard for bytes reserved in addition to the lane's worst-case usage.
#[must_use = "the reservation is released when this is dropped"]
pub(crate) struct ReservedBytes<'a>(&'a Cell<u64>, u64);

/// Why a reservation failed.
pub(crate) enum ReserveError {
    /// Not enough space; the value is the number of bytes that could be reserved.
    Full(u64),
    /// Space reclamation failed.
    Failed(LaneError),
}

impl From<ReserveError> for LaneError {
    fn from(error: ReserveError) -> Self {
        match error {
            ReserveError::Full(_) => Self::Full,
            ReserveError::Failed(error) => error,
        }
    }
}

impl ReserveError {
    /// Converts to a lane error that names the purpose `what` and the size `bytes` of the reservation.
    pub(crate) fn refused(self, what: &'static str, bytes: u64) -> LaneError {
        match self {
            Self::Full(bytes_max) => LaneError::ReservationRefused { what, bytes, bytes_max },
            Self::Failed(error) => error,
        }
    }
}

impl<'a> ReservedBytes<'a> {
    fn new(all: &'a Cell<u64>, bytes: u64) -> Self {
        all.set(all.get() + bytes);
        Self(all, bytes)
    }
}

impl Drop for ReservedBytes<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get().checked_sub(self.1).expect("no more bytes are released than were claimed"));
    }
}

/// The lock guard that serialises reservation requests to the stores.
struct ReservationLock<'a> {
    is_locked: &'a Cell<bool>,
    unlocked: &'a WaitList,
}

impl Drop for ReservationLock<'_> {
    fn drop(&mut self) {
        self.is_locked.set(false);
        self.unlocked.notify();
    }
}

/// A guard held while a snapshot is taken, during which the exclusive data of thick volumes counts as shared.
#[must_use = "the data counts as exclusive again when this is dropped"]
pub(crate) struct SnapshotReservation<'a>(&'a Cell<bool>);

impl<'a> SnapshotReservation<'a> {
    fn new(is_snapshotting: &'a Cell<bool>) -> Self {
        is_snapshotting.set(true);
        Self(is_snapshotting)
    }
}

impl Drop for SnapshotReservation<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

/// The space that a lane has reserved on its stores.
pub(crate) struct SpaceReservation<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    requests: Rc<Requests<E, C>>,
    maps: Rc<Maps<E, C>>,
    coordinator: Rc<dyn Coordinator>,

    /// Segments reserved on the stores.
    reserved: Cell<u32>,
    /// Bytes of the reservation claimed by operations in flight.
    claimed_bytes: Cell<u64>,
    /// True while a snapshot is being taken. It will share the blocks that thick volumes now own exclusively.
    is_snapshotting: Cell<bool>,
    /// True while a task holds the [`ReservationLock`].
    is_locked: Cell<bool>,
    unlocked: WaitList,
    /// True if the coordinator's record may differ from the reservation.
    is_unrecorded: Cell<bool>,
    /// Held while the coordinator records the reservation, so that an older record cannot overtake a newer one.
    recording: RwLock,
}

impl<E: Env, C: Chunks> SpaceReservation<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        requests: &Rc<Requests<E, C>>,
        maps: &Rc<Maps<E, C>>,
        coordinator: &Rc<dyn Coordinator>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            requests: Rc::clone(requests),
            maps: Rc::clone(maps),
            coordinator: Rc::clone(coordinator),
            reserved: Cell::default(),
            claimed_bytes: Cell::default(),
            is_snapshotting: Cell::default(),
            is_locked: Cell::default(),
            unlocked: WaitList::default(),
            is_unrecorded: Cell::new(true),
            recording: RwLock::default(),
        }
    }

    /// Returns true if any space is reserved, which means that the lane has or is creating a thick volume.
    pub(crate) fn is_active(&self) -> bool {
        self.reserved.get() > 0
    }

    /// Returns the number of segments reserved.
    pub(crate) fn segments(&self) -> u32 {
        self.reserved.get()
    }

    /// Returns the bytes of the reservation that operations in flight have claimed.
    pub(crate) fn claimed_bytes(&self) -> u64 {
        self.claimed_bytes.get()
    }

    /// Acquires the reservation lock. The stores may be on another reactor, so the reserved amount is known
    /// only while no request is in flight.
    async fn lock(&self) -> ReservationLock<'_> {
        self.unlocked.wait_until(|| !self.is_locked.replace(true)).await;
        ReservationLock { is_locked: &self.is_locked, unlocked: &self.unlocked }
    }

    /// Returns the number of segments to reserve for `bytes` of data.
    fn segments_for(&self, bytes: u64) -> u32 {
        let each = u64::from(self.base.segments.segment_bytes()) * UTILISATION_MAX.0 / UTILISATION_MAX.1;
        u32::try_from(bytes.div_ceil(each)).unwrap_or(u32::MAX / 8).saturating_add(OVERHEAD_SEGMENTS)
    }

    async fn request_reservation(
        &self,
        segments: u32,
        force: bool,
        _lock: &ReservationLock<'_>,
    ) -> Result<(), u32> {
        // A decrease takes effect immediately, an increase only once the stores have granted it.
        self.reserved.set(segments.min(self.segments()));
        let unanswered = if force || segments <= self.segments() { Ok(()) } else { Err(self.segments()) };
        let granted = self.base.segments.reserve_space(segments, force).await.unwrap_or(unanswered);
        match granted {
            Ok(()) => self.reserved.set(segments),
            // Other stores may have granted it.
            Err(_) => _ = self.base.segments.reserve_space(self.segments(), true).await,
        }
        self.is_unrecorded.set(true);
        granted
    }

    /// Repeats the reservation, for a store that has missed a change or has restarted.
    pub(crate) async fn renew(&self) {
        let _lock = self.lock().await;
        let _ = self.base.segments.reserve_space(self.segments(), true).await;
        self.is_unrecorded.update(|it| it || self.is_active());
    }

    /// Has the coordinator record the reservation. [`Self::record_changes`] repeats that after a failure.
    pub(crate) async fn record(&self) {
        let _recording = self.recording.exclusive().await;
        if !self.is_unrecorded.get() {
            return;
        }
        let lock = self.lock().await;
        self.is_unrecorded.set(false);
        let chunks = self.base.segments.reserved_chunks(self.segments());
        drop(lock);
        match self.coordinator.record_reservation(self.base.id, self.base.epoch, chunks).await {
            // A node that has restarted since the decrease has taken the larger reservation from the previous record.
            Ok(true) => self.renew().await,
            Ok(false) => {}
            Err(_) => self.is_unrecorded.set(true),
        }
    }

    /// Records each change of the reservation, until the lane is closed or has failed.
    pub(crate) async fn record_changes(&self) {
        let record_next = async || {
            self.unlocked.wait_until(|| self.is_unrecorded.get()).await;
            Box::pin(self.record()).await;
            if self.is_active() || self.is_unrecorded.get() {
                self.base.sleep(RECORD_INTERVAL).await;
            }
        };
        while self.base.unless_stopped(record_next()).await {}
    }

    /// Returns how many more bytes fit in a reservation of `segments`, beyond the worst-case usage and the
    /// bytes held by operations in flight.
    fn available_in(&self, segments: u32) -> u64 {
        let each = u64::from(self.base.segments.segment_bytes()) * UTILISATION_MAX.0 / UTILISATION_MAX.1;
        let all = u64::from(segments.saturating_sub(OVERHEAD_SEGMENTS)) * each;
        let state = self.base.state();
        let taken = state.worst_case_bytes(state.thick_exclusive()).unwrap_or_else(|| state.live_bytes());
        let available = all.saturating_sub(taken.saturating_add(self.claimed_bytes()));
        available - available % BLOCK_BYTES as u64
    }

    /// Returns the segments needed for the worst-case usage plus the bytes held by operations in flight; 0 if
    /// nothing needs a reservation.
    fn needed_segments(&self) -> u32 {
        let more = self.claimed_bytes();
        let state = self.base.state();
        // The snapshot also shares any data that a recount or merge finds to be exclusive before it is taken.
        let exclusive = if self.is_snapshotting.get() { 0 } else { state.thick_exclusive() };
        let bytes = state.worst_case_bytes(exclusive).or_else(|| (more > 0).then(|| state.live_bytes()));
        bytes.map_or(0, |bytes| self.segments_for(bytes.saturating_add(more)))
    }

    /// Adjusts the reservation to the current worst-case usage, if the stores have the space; unconditionally
    /// with `force`.
    pub(crate) async fn adjust(&self, force: bool) {
        let lock = self.lock().await;
        let needed_segments = self.needed_segments();
        if needed_segments != self.segments() {
            // A refused increase is requested again at the next change.
            let _ = self.request_reservation(needed_segments, force, &lock).await;
        }
    }

    /// Raises the reservation to the amount needed now.
    ///
    /// # Errors
    /// The number of segments that the stores could reserve.
    async fn reserve_needed(&self, lock: &ReservationLock<'_>) -> Result<(), u32> {
        let needed_segments = self.needed_segments();
        if needed_segments <= self.segments() {
            Ok(())
        } else {
            self.request_reservation(needed_segments, false, lock).await
        }
    }

    /// Reserves the space needed once a snapshot shares the exclusive data of thick volumes, until the guard
    /// is dropped. The caller must hold the write lock exclusively, so this reclaims no space: hosts would
    /// wait for it.
    ///
    /// # Errors
    /// [`LaneError::ReservationRefused`] if the stores lack the space.
    pub(crate) async fn reserve_for_snapshot(&self) -> Result<SnapshotReservation<'_>, LaneError> {
        let lock = self.lock().await;
        let guard = SnapshotReservation::new(&self.is_snapshotting);
        let Err(segments) = self.reserve_needed(&lock).await else { return Ok(guard) };
        drop(guard);
        let bytes = self.base.state().thick_exclusive() * GRANULE_BYTES as u64;
        let what = "for overwriting thick volumes after the snapshot";
        Err(ReserveError::Full(self.available_in(segments)).refused(what, bytes))
    }

    /// Reserves `bytes` in addition to the worst-case usage, until the guard is dropped. Reclaims space and
    /// retries once if the stores refuse.
    ///
    /// # Errors
    /// [`ReserveError`] if the space is still unavailable or reclamation fails.
    pub(crate) async fn reserve_bytes(&self, bytes: u64) -> Result<ReservedBytes<'_>, ReserveError> {
        let mut bytes_max = 0;
        for again in [false, true] {
            if again {
                self.requests.execute(Request::Space).await.map_err(ReserveError::Failed)?;
            }
            let lock = self.lock().await;
            // Add the bytes only under the lock: earlier requests would otherwise include them and might be
            // refused.
            let claim = ReservedBytes::new(&self.claimed_bytes, bytes);
            match self.reserve_needed(&lock).await {
                Ok(()) => return Ok(claim),
                Err(segments) => {
                    drop(claim);
                    bytes_max = self.available_in(segments);
                }
            }
        }
        Err(ReserveError::Full(bytes_max))
    }

    /// Ensures that writing `bytes` to `volume` does not consume space reserved for thick volumes.
    ///
    /// # Errors
    /// [`LaneError::Full`] if there is no unreserved space.
    pub(crate) async fn admit_bytes(
        &self,
        volume: VolumeNumber,
        bytes: u64,
    ) -> Result<Option<ReservedBytes<'_>>, LaneError> {
        if bytes == 0 || !self.is_active() || self.base.state().is_thick(volume) {
            return Ok(None);
        }
        Ok(Some(self.reserve_bytes(bytes).await?))
    }

    /// Recounts the exclusive space of the thick volumes for which it may have grown.
    pub(crate) async fn recount_thick(&self) {
        let mut counted = false;
        // Versions that await reclamation may still share blocks.
        while !self.base.state().has_pending_deletions() {
            counted |= self.base.state().needs_recount();
            let Some((number, generation)) = self.base.state_mut().begin_recount() else { break };
            // If the map is unreadable, only data written from now on counts as exclusive.
            let exclusive = self.maps.volume_exclusive_bytes(number).await.unwrap_or(0);
            let granules = (exclusive / GRANULE_BYTES as u64) as i64;
            if !self.base.state_mut().finish_recount(number, generation, granules) {
                // A snapshot was taken during the count; retry in the next round.
                break;
            }
        }
        if counted {
            self.adjust(false).await;
        }
    }
}
