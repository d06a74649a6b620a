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
use std::time::Duration;

use ashlar_env::timeout::with_deadline;
use ashlar_env::{Env, Instant};

use crate::chunks::{Chunks, StoreInfo};
use crate::lane::{Inner, Lane};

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

/// How long a shared lane waits for the lanes on other nodes to notice a full store and to free a slot. Their
/// nodes poll the store every second, and check their idle lanes every second.
const REMOTE_GC_TIMEOUT: Duration = Duration::from_secs(3);
const REMOTE_GC_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// After such a wait has been in vain, writes fail without one for this long.
const REMOTE_GC_PAUSE: Duration = Duration::from_secs(10);

/// The outcome of a lane's recent attempts to free space.
#[derive(Default)]
pub(crate) struct Pressure {
    /// The next segment number, and the required share of garbage, when compaction last ran out of victims.
    stalled_at: Cell<Option<(u32, u32)>>,
    /// When writers stop waiting for the lanes on other nodes.
    remote_gc_deadline: Cell<Option<Instant>>,
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Has the lane compact if one of its stores is short of space, and waits for that until `deadline`. An
    /// idle lane does not notice by itself that others have filled a store.
    pub(crate) async fn relieve_stores(&self, deadline: Instant) {
        let inner = &*self.0;
        if inner.scheduler.is_out_of_space() && inner.free_bytes() > 0 {
            inner.compactor.pressure.stalled_at.set(None);
        }
        if inner.wants_compaction() && !inner.segments.lacks_stores() {
            inner.shared.work.notify();
            let done = inner.scheduler.wait_until(|| !inner.wants_compaction() || inner.check().is_err());
            with_deadline(inner.env.sleep_until(deadline), done).await;
        }
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Returns the number of free slots below which a store is low on space.
    fn low_watermark(&self, info: &StoreInfo) -> u32 {
        let share = (u64::from(info.slots) * u64::from(self.config.free_share_min)).div_ceil(WHOLE.into());
        if share == 0 { 0 } else { (share as u32).max((info.slots / 16).min(FREE_SLOTS_MIN)) }
    }

    /// Returns true if a store is below the low watermark.
    pub(crate) fn is_low_on_space(&self) -> bool {
        self.segments.infos().any(|info| info.free < self.low_watermark(&info))
    }

    /// Returns true if compaction has failed to keep the store of a replica at the low watermark, so that writes are
    /// about to fail.
    pub(crate) fn is_nearly_full(&self) -> bool {
        let is_short = |info: StoreInfo| info.free < info.slots / (WHOLE / NEARLY_FULL_SHARE);
        self.free_bytes() == 0 || self.segments.infos().any(is_short)
    }

    /// Returns true if the store of a replica is below the high watermark, and no store for shards is fuller.
    pub(crate) fn is_replica_store_fullest(&self) -> bool {
        self.garbage_share_for(self.segments.infos())
            .is_some_and(|share| Some(share) == self.garbage_share_min())
    }

    /// Returns the share of garbage that makes a segment worth compacting now, or `None` if all stores are
    /// above the high watermark.
    pub(crate) fn garbage_share_min(&self) -> Option<u32> {
        self.garbage_share_for(self.segments.infos().chain(self.segments.stripes().infos()))
    }

    fn garbage_share_for(&self, infos: impl Iterator<Item = StoreInfo>) -> Option<u32> {
        let required = |info: StoreInfo| {
            if info.free < self.low_watermark(&info) {
                return Some(GARBAGE_SHARE_MIN);
            }
            let free = (u64::from(info.free) * u64::from(WHOLE)).checked_div(info.slots.into())? as u32;
            (free < HIGH_WATERMARK).then(|| (free * (WHOLE / HIGH_WATERMARK)).max(GARBAGE_SHARE_MIN))
        };
        infos.filter(|_| self.config.free_share_min > 0).filter_map(required).min()
    }

    /// Returns true if a store is below a watermark, and the lane may have victims.
    pub(crate) fn wants_compaction(&self) -> bool {
        let Some(share) = self.garbage_share_min() else { return false };
        let Some((segment, stalled_share)) = self.compactor.pressure.stalled_at.get() else { return true };
        let interval = match self.is_low_on_space() {
            true => 1,
            false => SEARCH_INTERVAL_MIN.max(self.state().table.all().size_hint().0 as u32 / WHOLE),
        };
        share < stalled_share || self.segments.next_number() - segment >= interval
    }

    /// Records that another round is futile until the lane has new segments or the stores have less space.
    pub(crate) fn mark_stalled(&self) {
        let stalled_at = self.garbage_share_min().map(|share| (self.segments.next_number(), share));
        self.compactor.pressure.stalled_at.set(stalled_at);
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
        self.segments.infos().filter_map(budget).min().map(|bytes| bytes.min(self.free_bytes()))
    }

    /// Pauses a writer that has found no space, while lanes on other nodes may still be about to free some.
    /// Returns false if the write should fail.
    pub(crate) async fn wait_for_remote_gc(&self) -> bool {
        let (now, known) = (self.env.now(), &self.compactor.pressure.remote_gc_deadline);
        let deadline = known.get().filter(|deadline| now < deadline.plus(REMOTE_GC_PAUSE));
        let deadline = deadline.unwrap_or(now.plus(REMOTE_GC_TIMEOUT));
        known.set(Some(deadline));
        if !self.segments.is_shared() || now >= deadline {
            return false;
        }
        self.unless_stopped(self.env.sleep_until(now.plus(REMOTE_GC_POLL_INTERVAL))).await
    }

    /// Delays a rebuild for a limited time while its target is far below the low watermark, so that compaction
    /// keeps up with it and the last slots are left to hosts.
    pub(crate) async fn wait_for_rebuild_space(&self, replica_index: u8) {
        let deadline = self.env.now().plus(REMOTE_GC_TIMEOUT);
        let is_short = || {
            let info = self.segments.store(replica_index).info();
            info.free < self.low_watermark(&info) / 2
        };
        // The slots that are reserved for the lane do not count as free.
        let may_wait = self.segments.is_shared() && !self.reservation.is_active();
        while may_wait && is_short() && self.env.now() < deadline && self.check().is_ok() {
            self.env.sleep_until(self.env.now().plus(REMOTE_GC_POLL_INTERVAL)).await;
        }
    }

    /// Records that a write has succeeded after [`Self::wait_for_remote_gc`].
    pub(crate) fn end_remote_gc_wait(&self) {
        self.compactor.pressure.remote_gc_deadline.set(None);
    }
}
