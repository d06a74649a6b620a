//! The lane's background task, which schedules checkpoints, reclamation and compaction and runs them one at a
//! time.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;

use crate::chunks::Chunks;

use super::{Inner, LaneError};

/// Compaction starts below this many free slots, or below 1/16 of all slots on a small store.
const FREE_SLOTS_MIN: u32 = 5;

/// Back-off after a round failed for lack of space.
const OUT_OF_SPACE_BACKOFF: Duration = Duration::from_millis(10);

/// A request to the background task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// A full checkpoint of all operations applied so far, which saves the maps and makes the counters exact.
    Checkpoint,
    /// A checkpoint of either kind, which shortens log replay.
    Log,
    /// Reclamation of as much space as possible.
    Space,
}

/// The request state of the background task.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Requests {
    /// The number of requests made.
    asked: u64,
    /// The number of requests completed.
    pub ended: u64,
    /// Whether a pending request wants a full checkpoint, and whether one wants space.
    full: bool,
    space: bool,
    /// True if the last round failed for lack of space.
    pub is_full: bool,
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Submits a request to the background task and waits until a round has served it.
    pub(super) async fn request(&self, want: Request) -> Result<(), LaneError> {
        let ticket = self.submit_request(want);
        self.progressed.wait_until(|| self.background.get().ended >= ticket || self.check().is_err()).await;
        self.check()
    }

    /// Submits a request to the background task and returns its number.
    pub(super) fn submit_request(&self, want: Request) -> u64 {
        let mut requests = self.background.get();
        requests.asked += 1;
        requests.full |= want == Request::Checkpoint;
        requests.space |= want == Request::Space;
        self.background.set(requests);
        self.shared.work.notify();
        requests.asked
    }

    /// Runs the background task until the lane is closed or has failed.
    pub(super) async fn run(self: Rc<Self>) {
        loop {
            self.shared.work.wait_until(|| self.is_due() || self.check().is_err()).await;
            if self.check().is_err() {
                self.running.set(false);
                self.progressed.notify();
                return;
            }
            let mut requests = self.background.get();
            let (asked, full, space) = (requests.asked, requests.full, requests.space);
            (requests.full, requests.space) = (false, false);
            self.background.set(requests);
            let ended = self.round(full, space).await;
            let is_full = ended == Err(LaneError::Full);
            match ended {
                // Out of space is not fatal; the waiters detect it themselves.
                Ok(()) | Err(LaneError::Full | LaneError::Closed) => {}
                Err(error) => {
                    self.fail(error);
                }
            }
            let mut requests = self.background.get();
            (requests.ended, requests.is_full) = (asked, is_full);
            self.background.set(requests);
            self.progressed.notify();
            if is_full {
                // Only other tasks can free space now.
                self.env.sleep_until(self.env.now().plus(OUT_OF_SPACE_BACKOFF)).await;
            }
        }
    }

    fn is_due(&self) -> bool {
        let requests = self.background.get();
        requests.asked > requests.ended
            || self.shared.logged_bytes.get() >= self.config.checkpoint_bytes
            || self.state().has_pending_deletions()
            || self.state().needs_recount()
            || (self.is_low_on_space() && self.segments.next_number() != self.no_progress_segment.get())
            || self.is_leaf_cache_overfull()
            || self.needs_headroom()
    }

    /// Returns true if the leaf cache is more than 25 % over its limit, so that leaves must be saved and
    /// evicted.
    pub(super) fn is_leaf_cache_overfull(&self) -> bool {
        self.state().leaves.len() > self.leaves_max.get() + self.leaves_max.get() / 4
    }

    async fn round(&self, full: bool, space: bool) -> Result<(), LaneError> {
        let full = full || self.state().needs_recount() || !self.may_be_incremental();
        if full {
            self.readdress().await?;
            self.checkpoint_and_reclaim().await?;
        } else if !space && !self.is_low_on_space() {
            self.checkpoint_log().await?;
        }
        if !space && !self.is_low_on_space() {
            return Ok(());
        }
        let before = self.reclaimed_bytes.get();
        let made = self.compact_and_checkpoint(false).await;
        if made == Err(LaneError::Full) {
            // A retry would fail in the same way until something changes.
            self.no_progress_segment.set(self.segments.next_number());
        }
        made?;
        if space && self.reclaimed_bytes.get() <= before {
            // Overwritten blocks are only fully accounted for once a full checkpoint has merged the maps.
            self.checkpoint_and_reclaim().await?;
            self.compact_and_checkpoint(true).await?;
        }
        if self.reclaimed_bytes.get() <= before {
            self.no_progress_segment.set(self.segments.next_number());
        }
        Ok(())
    }

    /// Writes a full checkpoint and reclaims one batch of deleted snapshots and volumes.
    async fn checkpoint_and_reclaim(&self) -> Result<(), LaneError> {
        self.state().begin_reclamation();
        self.checkpoint().await?;
        if self.reclaim_batch().await? {
            self.checkpoint().await?;
        }
        self.recount_thick().await;
        Ok(())
    }

    /// Runs a compaction round, then checkpoints to delete the emptied segments.
    async fn compact_and_checkpoint(&self, urgent: bool) -> Result<(), LaneError> {
        let moved = self.compact(urgent).await;
        // Checkpoint the completed relocations even if compaction failed later.
        let saved = self.checkpoint_log().await;
        // Throttle writers only for this part, not for the rest of the background round.
        self.throttle.end();
        saved.and(moved.map(drop))
    }

    /// Returns true if so few slots are free that compaction is due. The threshold is low, because space held
    /// free has no other use, but not zero, because writers consume free slots while compaction runs.
    fn is_low_on_space(&self) -> bool {
        let part = self.config.free_share_min;
        part > 0
            && self.segments.stores().iter().any(|store| {
                let info = store.info();
                let some = (info.slots / 16).min(FREE_SLOTS_MIN);
                info.free < some || u64::from(info.free) * 256 < u64::from(info.slots) * u64::from(part)
            })
    }
}
