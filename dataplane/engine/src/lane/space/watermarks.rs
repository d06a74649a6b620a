//! The watermarks of free slots that decide when a lane compacts, and how much garbage a victim must have.
//!
//! | Free slots of the fullest store | Garbage in a victim | Writers |
//! |---|---|---|
//! | 1/8 or more | no compaction | |
//! | down to the low watermark | at least 8x the free share | run freely |
//! | below it | at least 1/16 | are throttled |
//!
//! All lanes of a node see the same free share, wherever they are open. Without any coordination, the lanes
//! with the most garbage therefore compact first.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::timeout::with_deadline;
use ashlar_env::{Env, Instant};

use crate::chunks::{Chunks, StoreInfo};
use crate::ids::StoreSet;
use crate::lane::base::Base;
use crate::lane::requests::Requests;

/// The denominator of all shares.
pub(crate) const WHOLE: u32 = 256;

/// The free share below which compaction starts.
const HIGH_WATERMARK: u32 = 32;

/// Minimum share of garbage in any victim.
pub(crate) const GARBAGE_SHARE_MIN: u32 = 16;

/// The low watermark is at least this many slots, or 1/16 of all slots on a small store.
const FREE_SLOTS_MIN: u32 = 5;

/// A store is nearly full with less than this share of its slots free, which is half of the default low watermark.
const NEARLY_FULL_SHARE: u32 = 4;

/// Writers could take this many free slots during one round, so they are limited to what is free below it.
const UNTHROTTLED_SLOTS_MIN: u32 = 16;

/// Above the low watermark, a lane that has run out of victims looks again after this many new segments, or
/// after 1/256 of the number in its table. Each search scores the whole table.
const SEARCH_INTERVAL_MIN: u32 = 4;

/// The interval at which a lane checks whether the lanes on other nodes have freed a slot.
const REMOTE_GC_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// After such a wait has been in vain, writes fail without one for this long.
const REMOTE_GC_PAUSE: Duration = Duration::from_secs(10);

/// The time after which a lane repeats a round that has found no slot. It doubles with each such round in a row, because even
/// those rounds write.
const FULL_RETRY_INTERVAL: Duration = Duration::from_secs(3);
const FULL_RETRY_DOUBLINGS_MAX: u32 = 6;

/// Compares the free space of a lane's stores with the watermarks, and tracks the progress of the attempts to
/// gain more.
pub(crate) struct FreeSpace<E: Env, C: Chunks> {
    pub(super) base: Rc<Base<E, C>>,
    pub(super) requests: Rc<Requests<E, C>>,

    /// Net space reclaimed: bytes of deleted segments minus bytes written to streams. Counted in bytes
    /// because a round may reclaim less than a segment.
    reclaimed_bytes: Cell<i64>,
    /// The next segment number, and the required share of garbage, when compaction last ran out of victims.
    stalled_at: Cell<Option<(u64, u32)>>,
    /// The stores that were below the low watermark at that time.
    stalled_on: Cell<StoreSet>,
    /// When a round that has found no slot is repeated, and the number of such rounds since the last gain.
    retry_at: Cell<Option<Instant>>,
    full_rounds: Cell<u32>,
    /// True if the last search of all segments found victims for several further rounds.
    has_many_victims: Cell<bool>,
    /// When writers stop waiting for the lanes on other nodes.
    remote_gc_deadline: Cell<Option<Instant>>,
}

impl<E: Env, C: Chunks> FreeSpace<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>, requests: &Rc<Requests<E, C>>) -> Self {
        Self {
            base: Rc::clone(base),
            requests: Rc::clone(requests),
            reclaimed_bytes: Cell::default(),
            stalled_at: Cell::default(),
            stalled_on: Cell::default(),
            retry_at: Cell::default(),
            full_rounds: Cell::default(),
            has_many_victims: Cell::default(),
            remote_gc_deadline: Cell::default(),
        }
    }

    /// Has the lane compact if one of its stores is short of space, and waits for that until `deadline`. See
    /// [`crate::lane::Lane::relieve_stores`].
    pub(crate) async fn relieve_stores(&self, deadline: Instant) {
        let is_retry_due = self.retry_at.get().is_some_and(|at| self.base.env.now() >= at);
        if is_retry_due || (self.requests.is_out_of_space() && self.free_bytes() > 0) {
            self.retry_at.set(None);
            self.stalled_at.set(None);
        }
        if self.wants_compaction() && !self.base.segments.lacks_stores() {
            self.base.shared.work.notify();
            let done = self.base.wait_until(|| !self.wants_compaction() || self.base.check().is_err());
            with_deadline(self.base.env.sleep_until(deadline), done).await;
        }
    }

    /// Returns the number of free slots below which a store is low on space.
    fn low_watermark(&self, info: &StoreInfo) -> u32 {
        let share =
            (u64::from(info.slots) * u64::from(self.base.config.free_share_min)).div_ceil(WHOLE.into());
        if share == 0 { 0 } else { (share as u32).max((info.slots / 16).min(FREE_SLOTS_MIN)) }
    }

    /// Returns true if a store is below the low watermark.
    pub(crate) fn is_low_on_space(&self) -> bool {
        self.base.segments.infos().any(|info| info.free < self.low_watermark(&info))
    }

    /// Returns true if optional writes leave all stores above the low watermark. The high one would not do: garbage
    /// keeps an aged store below it, however little data is live.
    pub(crate) fn has_spare_slots(&self) -> bool {
        let mut infos = self.base.segments.infos().chain(self.base.segments.stripes().infos_for_new());
        infos.all(|info| self.can_spare_slots(&info))
    }

    /// Returns true if optional writes leave the store with `info` above the low watermark.
    pub(crate) fn can_spare_slots(&self, info: &StoreInfo) -> bool {
        // The log takes a segment and preallocates the next.
        info.free >= self.low_watermark(info) * 5 / 4 + 2
    }

    /// Returns true if compaction has failed to keep the store of a replica at the low watermark, so that writes are
    /// about to fail.
    pub(crate) fn is_nearly_full(&self) -> bool {
        let is_short = |info: StoreInfo| info.free < info.slots / (WHOLE / NEARLY_FULL_SHARE);
        self.free_bytes() == 0 || self.base.segments.infos().any(is_short)
    }

    /// Returns true if the store of a replica is below the high watermark, and no store for shards is fuller.
    pub(crate) fn is_replica_store_fullest(&self) -> bool {
        self.garbage_share_for(self.base.segments.infos())
            .is_some_and(|share| Some(share) == self.garbage_share_min())
    }

    /// Returns the share of garbage that makes a segment worth compacting now, or `None` if all stores are
    /// above the high watermark.
    pub(crate) fn garbage_share_min(&self) -> Option<u32> {
        self.garbage_share_min_on(self.base.segments.all())
    }

    /// Returns [`Self::garbage_share_min`] for a segment that has replicas only on `stores`.
    ///
    /// The other replicas' stores do not count, because compacting that segment would make them fuller. Let the segment be
    /// on A and B, and let the new replica on C be short of space. C would get the live data, and has no chunk to delete.
    pub(crate) fn garbage_share_min_on(&self, stores: StoreSet) -> Option<u32> {
        let segments = &self.base.segments;
        self.garbage_share_for(segments.infos_among(stores).chain(segments.stripes().infos()))
    }

    fn garbage_share_for(&self, infos: impl Iterator<Item = StoreInfo>) -> Option<u32> {
        let required = |info: StoreInfo| {
            if info.free < self.low_watermark(&info) {
                return Some(GARBAGE_SHARE_MIN);
            }
            let free = (u64::from(info.free) * u64::from(WHOLE)).checked_div(info.slots.into())? as u32;
            (free < HIGH_WATERMARK).then(|| (free * (WHOLE / HIGH_WATERMARK)).max(GARBAGE_SHARE_MIN))
        };
        infos.filter(|_| self.base.config.free_share_min > 0).filter_map(required).min()
    }

    /// Returns true if a store is below a watermark, and the lane may have victims.
    pub(crate) fn wants_compaction(&self) -> bool {
        let Some(share) = self.garbage_share_min() else { return false };
        let Some((segment, stalled_share)) = self.stalled_at.get() else { return true };
        let interval = match self.is_low_on_space() {
            true => 1,
            false => SEARCH_INTERVAL_MIN.max(self.base.state().table().len() as u32 / WHOLE),
        };
        share < stalled_share
            || self.base.segments.next_number() - segment >= u64::from(interval)
            || !self.stalled_on.get().includes(self.low_stores())
    }

    /// Returns the stores of a lane with several copysets that are below the low watermark. Each has victims of its own: a lane
    /// that has found none on A may have many on B.
    fn low_stores(&self) -> StoreSet {
        let segments = &self.base.segments;
        let is_low = |at: &u8| {
            let info = segments.store(*at).info();
            info.free < self.low_watermark(&info)
        };
        match segments.has_several_copysets() {
            true => segments.regular().without(segments.absent()).iter().filter(is_low).collect(),
            false => StoreSet::EMPTY,
        }
    }

    /// Records the number of victims that a search of all segments has found.
    pub(crate) fn set_victim_count(&self, count: usize) {
        self.has_many_victims.set(count > 2 * self.base.config.victims_max);
    }

    /// Returns true if further rounds are likely to gain space, even if the last one has not.
    pub(crate) fn has_many_victims(&self) -> bool {
        self.has_many_victims.get()
    }

    /// Records that another round is futile until the lane has new segments or the stores have less space.
    pub(crate) fn mark_stalled(&self) {
        let stalled_at = self.garbage_share_min().map(|share| (self.base.segments.next_number(), share));
        self.stalled_at.set(stalled_at);
        self.stalled_on.set(self.low_stores());
    }

    /// Records that a round has found no slot. Other lanes may have held the reserve, and a lane does not see them return it.
    /// An idle lane would then keep garbage that the hosts of those lanes need, so the round is repeated after a while.
    pub(crate) fn mark_full(&self) {
        self.mark_stalled();
        let doublings = self.full_rounds.replace((self.full_rounds.get() + 1).min(FULL_RETRY_DOUBLINGS_MAX));
        self.retry_at.set(Some(self.base.env.now().plus(FULL_RETRY_INTERVAL * (1 << doublings))));
    }

    /// Records that a round has gained space.
    pub(crate) fn mark_gain(&self) {
        self.full_rounds.set(0);
    }

    /// Returns the bytes that writers may log during a round that reclaims `gain_bytes`, or `None` if there is
    /// no limit. Below the low watermark that is less than the gain, however many lanes share the store.
    pub(crate) fn round_budget(&self, gain_bytes: u64) -> Option<u64> {
        let budget = |info: StoreInfo| {
            let low = u64::from(self.low_watermark(&info));
            let free = u64::from(info.free);
            match free < low {
                true => Some((gain_bytes * free / low).max(gain_bytes / 4)),
                false => (info.free < UNTHROTTLED_SLOTS_MIN).then_some(u64::MAX),
            }
        };
        self.base.segments.infos().filter_map(budget).min().map(|bytes| bytes.min(self.free_bytes()))
    }

    /// Pauses a writer that has found no space, while lanes on other nodes may still be about to free some.
    /// Returns false if the write should fail.
    pub(crate) async fn wait_for_remote_gc(&self) -> bool {
        let now = self.base.env.now();
        let known = &self.remote_gc_deadline;
        let deadline = known.get().filter(|deadline| now < deadline.plus(REMOTE_GC_PAUSE));
        let deadline = deadline.unwrap_or(now.plus(self.base.config.remote_gc_timeout));
        known.set(Some(deadline));
        if now >= deadline {
            return false;
        }
        self.base.unless_stopped(self.base.env.sleep_until(now.plus(REMOTE_GC_POLL_INTERVAL))).await
    }

    /// Returns true if a store is so far below the low watermark that its free slots are left to hosts.
    pub(crate) fn has_only_last_slots(&self, store_number: u8) -> bool {
        let info = self.base.segments.store(store_number).info();
        info.free < self.low_watermark(&info) / 2
    }

    /// Delays a rebuild for a limited time while its target is far below the low watermark, so that compaction
    /// keeps up with it and the last slots are left to hosts. Returns false if the target is still that full.
    pub(crate) async fn wait_for_rebuild_space(&self, store_number: u8) -> bool {
        let deadline = self.base.env.now().plus(self.base.config.remote_gc_timeout);
        let is_short = || self.has_only_last_slots(store_number);
        while is_short() && self.base.env.now() < deadline && self.base.check().is_ok() {
            self.base.sleep(REMOTE_GC_POLL_INTERVAL).await;
        }
        !is_short()
    }

    /// Records that a write has succeeded after [`Self::wait_for_remote_gc`].
    pub(crate) fn end_remote_gc_wait(&self) {
        self.remote_gc_deadline.set(None);
    }

    /// Returns the number of free slots on the fullest store.
    pub(crate) fn free_slots(&self) -> u32 {
        self.base.segments.infos().map(|info| info.free).min().unwrap_or(0)
    }

    /// Returns the free bytes on the fullest store, excluding the slot that the log preallocates.
    pub(crate) fn free_bytes(&self) -> u64 {
        u64::from(self.free_slots().saturating_sub(1)) * u64::from(self.base.segments.segment_bytes())
    }

    /// Returns the net space reclaimed since the lane was opened, in bytes.
    pub(crate) fn reclaimed_bytes(&self) -> i64 {
        self.reclaimed_bytes.get()
    }

    /// Adds `bytes` to the net space reclaimed. A negative value records space consumed.
    pub(crate) fn add_reclaimed(&self, bytes: i64) {
        self.reclaimed_bytes.set(self.reclaimed_bytes.get() + bytes);
    }
}
