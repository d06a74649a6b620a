//! The lane's background task, which schedules checkpoints, reclamation and compaction and runs them one at a
//! time.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::timeout::with_deadline;

use super::LaneError;
use crate::chunks::{Chunks, StoreError};
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::compaction::address_rewrite::Readdresser;
use crate::lane::compaction::garbage_collection::Compactor;
use crate::lane::compaction::victims::{Garbage, VictimSelector, Victims};
use crate::lane::defragmentation::Defragmenter;
use crate::lane::erasure::Encoder;
use crate::lane::integrity::census::Census;
use crate::lane::integrity::rebuild::Rebuilder;
use crate::lane::requests::{Request, Requests};
use crate::lane::reservation::SpaceReservation;
use crate::lane::snapshot::deletion::Reclaimer;
use crate::lane::space::budget::Budget;
use crate::lane::space::headroom::Headroom;
use crate::lane::space::watermarks::FreeSpace;
use crate::lane::space::write_throttle::WriteThrottle;
use crate::log::{LogError, Sink};
use crate::store::SEGMENTS_TO_FREE_SPACE;

/// Back-off after a round failed for lack of space.
const OUT_OF_SPACE_BACKOFF: Duration = Duration::from_millis(10);

/// While nobody asks for a round, the back-off doubles this often, to about 1 s. A lane may be refused for as long as its pool is full.
const OUT_OF_SPACE_DOUBLINGS_MAX: u32 = 7;

/// An idle log keeps its segment while at least this many others are created.
const LOG_AGE_MIN: u64 = 64;

/// A checkpoint is due after more switches and takeovers than this, which each add a run to the lane record.
const RUNS_PER_CHECKPOINT_MAX: usize = 16;

/// Decides which background work is due, and runs it.
pub(crate) struct Scheduler<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    throttle: Rc<WriteThrottle>,
    requests: Rc<Requests<E, C>>,
    budget: Rc<Budget<E, C>>,
    space: Rc<FreeSpace<E, C>>,
    reservation: Rc<SpaceReservation<E, C>>,
    headroom: Rc<Headroom<E, C>>,
    encoder: Rc<Encoder<E, C>>,
    checkpointer: Rc<Checkpointer<E, C>>,
    victims: Rc<VictimSelector<E, C>>,
    compactor: Rc<Compactor<E, C>>,
    readdresser: Rc<Readdresser<E, C>>,
    reclaimer: Rc<Reclaimer<E, C>>,
    rebuilder: Rc<Rebuilder<E, C>>,
    defragmenter: Rc<Defragmenter<E, C>>,
    census: Rc<Census<E, C>>,
}

impl<E: Env, C: Chunks> Scheduler<E, C> {
    #[expect(clippy::too_many_arguments, reason = "one for each component that it uses")]
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        throttle: &Rc<WriteThrottle>,
        requests: &Rc<Requests<E, C>>,
        budget: &Rc<Budget<E, C>>,
        space: &Rc<FreeSpace<E, C>>,
        reservation: &Rc<SpaceReservation<E, C>>,
        headroom: &Rc<Headroom<E, C>>,
        encoder: &Rc<Encoder<E, C>>,
        checkpointer: &Rc<Checkpointer<E, C>>,
        victims: &Rc<VictimSelector<E, C>>,
        compactor: &Rc<Compactor<E, C>>,
        readdresser: &Rc<Readdresser<E, C>>,
        reclaimer: &Rc<Reclaimer<E, C>>,
        rebuilder: &Rc<Rebuilder<E, C>>,
        defragmenter: &Rc<Defragmenter<E, C>>,
        census: &Rc<Census<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            throttle: Rc::clone(throttle),
            requests: Rc::clone(requests),
            budget: Rc::clone(budget),
            space: Rc::clone(space),
            reservation: Rc::clone(reservation),
            headroom: Rc::clone(headroom),
            encoder: Rc::clone(encoder),
            checkpointer: Rc::clone(checkpointer),
            victims: Rc::clone(victims),
            compactor: Rc::clone(compactor),
            readdresser: Rc::clone(readdresser),
            reclaimer: Rc::clone(reclaimer),
            rebuilder: Rc::clone(rebuilder),
            defragmenter: Rc::clone(defragmenter),
            census: Rc::clone(census),
        }
    }

    /// Does the background work now: reclaims deleted snapshots and volumes, defragments, compacts until that
    /// gains nothing, and erasure-codes what it can. See [`crate::lane::Lane::optimize`].
    pub(super) async fn optimize(&self) -> Result<(), LaneError> {
        self.requests.execute(Request::Checkpoint).await?;
        self.defragmenter.defragment_all().await?;
        // Hosts may produce garbage as fast as it is reclaimed.
        let rounds_max = self.base.state().table().len();
        for _ in 0..rounds_max {
            let before = self.space.reclaimed_bytes();
            self.requests.execute(Request::Space).await?;
            if self.space.reclaimed_bytes() <= before {
                break;
            }
        }
        self.encoder.encode_all().await
    }

    /// Runs the background task until the lane is closed or has failed.
    pub(super) async fn run(&self) {
        let mut doublings = 0;
        loop {
            self.base
                .shared
                .work
                .wait_until(|| self.is_due() || self.space.wants_compaction() || self.base.check().is_err())
                .await;
            // A round without a victim would only write a checkpoint, which itself takes space.
            let is_futile = self.base.check().is_ok() && !self.is_due() && !self.victims.has_victims().await;
            if self.base.check().is_err() {
                self.base.task_exited();
                return;
            }
            if is_futile {
                self.space.mark_stalled();
                self.base.notify_progress();
                continue;
            }
            let round = self.requests.begin_round();
            self.base.segments.set_space_to_free(self.has_space_to_free());
            let result = self.round_with_enough_stores(round.wants_full_checkpoint, round.wants_space).await;
            self.base.segments.set_space_to_free(self.has_space_to_free());
            match &result {
                // A lack of space or of replicas is not fatal. The waiters learn of it from the round's result.
                Ok(())
                | Err(LaneError::Full | LaneError::Closed | LaneError::Log(LogError::TooFewReplicas)) => {}
                Err(error) => {
                    self.base.fail(error.clone());
                }
            }
            self.requests.end_round(round, &result);
            if result == Err(LaneError::Full) {
                // Only other tasks can free space now.
                let end = self.base.env.now().plus(OUT_OF_SPACE_BACKOFF * (1 << doublings));
                self.base.sleep(OUT_OF_SPACE_BACKOFF).await;
                let is_wanted = || self.requests.is_any_pending() || self.base.check().is_err();
                with_deadline(self.base.env.sleep_until(end), self.base.shared.work.wait_until(is_wanted))
                    .await;
                doublings = OUT_OF_SPACE_DOUBLINGS_MAX.min(doublings + 1);
            } else {
                doublings = 0;
            }
        }
    }

    /// Returns true if the lane has deletions to complete, or garbage that outweighs the segments that it may have to open.
    fn has_space_to_free(&self) -> bool {
        let garbage_segments = || {
            let Garbage { replica_bytes, shard_bytes, .. } = self.census.garbage();
            (replica_bytes + shard_bytes) / u64::from(self.base.segments.segment_bytes())
                + self.base.state().dead_segment_count() as u64
        };
        let has_deletions = self.base.state().has_pending_deletions();
        has_deletions || (self.space.is_low_on_space() && garbage_segments() >= SEGMENTS_TO_FREE_SPACE.into())
    }

    fn is_due(&self) -> bool {
        let logged_bytes = self.base.shared.logged_bytes.get();
        self.requests.is_any_pending()
            || logged_bytes >= self.budget.checkpoint_bytes()
            || self.base.log().run_count() > RUNS_PER_CHECKPOINT_MAX
            || self.base.state().has_pending_deletions()
            || self.base.state().needs_recount()
            // A checkpoint may reveal garbage, so it is written even if no victim is known.
            || (logged_bytes > 0 && self.space.is_low_on_space() && self.space.wants_compaction())
            || self.budget.is_leaf_cache_overfull()
            || self.headroom.needs_headroom()
    }

    /// Runs a round, and repeats it for a limited time while it fails for lack of stores.
    async fn round_with_enough_stores(&self, full: bool, space: bool) -> Result<(), LaneError> {
        let deadline = self.base.env.now().plus(self.base.config.log.replica_wait_max);
        let mut has_tried_log = false;
        loop {
            let result = match self.rebuilder.restore_min_replicas().await {
                Ok(()) if self.base.may_sweep() => self.round(full, space).await,
                Ok(()) if self.base.log().lacks_slot_for_switch() => Err(LaneError::Full),
                Ok(()) => Err(StoreError::NoDevice.into()),
                failed => failed,
            };
            // A checkpoint needs the map pages that have changes, and waits for them like for a store.
            if result != Err(StoreError::NoDevice.into()) && result != Err(LaneError::Unreachable) {
                return result;
            }
            if self.base.env.now() >= deadline {
                return Err(LogError::TooFewReplicas.into());
            }
            // A store can become unavailable without any operation failing.
            self.base.segments.notify_change();
            // A store whose disk hangs returns at once after each timeout. Only a write to the log then leads to a spare.
            let needs_switch = self.base.segments.lacks_stores()
                || self.base.log().is_switch_postponed()
                || (!has_tried_log && result != Err(LaneError::Unreachable));
            if needs_switch
                && self.base.shared.is_checkpoint_awaited()
                && self.base.segments.min_replicas() > 1
            {
                has_tried_log = true;
                self.base.log().demand_stores();
            }
            let retry = self.base.sleep(self.base.config.log.create_retry_interval);
            self.base.unless_stopped(retry).await;
            self.base.check()?;
        }
    }

    async fn round(&self, full: bool, space: bool) -> Result<(), LaneError> {
        assert!(!self.base.state().is_checkpoint_running(), "a round begins during a full checkpoint");
        self.base.log().make_room_for_markers().await;
        let log_age = self.base.segments.next_number() - self.base.log().segment().0;
        let is_log_old = log_age > self.base.config.recent_segments.max(LOG_AGE_MIN);
        // On a full store, failed creations age the log, and reclaiming its rolled segments would pass for progress.
        if is_log_old && self.base.log().backlog() == 0 && !self.space.is_nearly_full() {
            // A takeover loads all segments that are newer than the log's before it serves hosts.
            drop(self.base.log().roll());
        }
        let full = full || self.base.state().needs_recount() || !self.checkpointer.may_be_incremental();
        if full {
            // Readdressing is not logged, so only a full checkpoint can make it durable.
            self.readdresser.readdress().await?;
            self.checkpoint_and_reclaim().await?;
        }
        if self.encoder.take_conversion_request() && !space {
            return self.compact_and_checkpoint(Victims::Outdated).await;
        }
        // Encoding frees space without relocating anything.
        if (space || self.space.is_low_on_space()) && self.encoder.encode_for_space().await {
            return self.checkpointer.checkpoint_log().await;
        }
        let compacts = space
            || self.space.is_low_on_space()
            || (self.space.garbage_share_min().is_some() && self.victims.has_victims().await);
        if !compacts {
            self.space.mark_stalled();
            return if full { Ok(()) } else { self.checkpointer.checkpoint_log().await };
        }
        let before = self.space.reclaimed_bytes();
        let compacted = self.compact_and_checkpoint(if space { Victims::Best } else { Victims::Due }).await;
        if compacted == Err(LaneError::Full) {
            self.space.mark_full();
        }
        compacted?;
        if space && self.space.reclaimed_bytes() <= before {
            // Overwritten blocks are only fully accounted for once a full checkpoint has merged the maps.
            self.checkpoint_and_reclaim().await?;
            self.compact_and_checkpoint(Victims::Emptiest).await?;
        }
        if self.space.reclaimed_bytes() <= before {
            self.space.mark_stalled();
        } else {
            self.space.mark_gain();
        }
        Ok(())
    }

    /// Writes a full checkpoint and reclaims one batch of deleted snapshots and volumes.
    async fn checkpoint_and_reclaim(&self) -> Result<(), LaneError> {
        // The first checkpoint gives the pages of the deleted versions their addresses. The second one makes
        // the release durable, and frees the segments that it has emptied.
        self.base.state_mut().begin_reclamation();
        let members = self.base.state().deletions().members().to_vec();
        self.checkpointer.checkpoint().await?;
        if self.reclaimer.reclaim_batch(&members).await? {
            self.checkpointer.checkpoint().await?;
        }
        self.reservation.recount_thick().await;
        Ok(())
    }

    /// Runs a compaction round, then checkpoints to delete the emptied segments.
    async fn compact_and_checkpoint(&self, choice: Victims) -> Result<(), LaneError> {
        let relocated = self.compactor.compact(choice).await;
        let saved = match &relocated {
            // The durable length of a target is unknown now, so recovery must start from an earlier checkpoint.
            Err(LaneError::Store(error)) if *error != StoreError::NoDevice => Ok(()),
            // Checkpoint the completed relocations even if compaction failed later.
            _ => self.checkpointer.checkpoint_log().await,
        };
        // Throttle writers only for this part, not for the rest of the background round.
        self.throttle.end();
        saved.and(relocated.map(drop))
    }
}
