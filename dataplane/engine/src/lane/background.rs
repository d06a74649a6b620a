//! The lane's background task, which schedules checkpoints, reclamation and compaction and runs them one at a
//! time. Also starts and stops all tasks of the lane.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::sync::WaitList;

use crate::chunks::{Chunks, Reservation, StoreError};
use crate::log::LogError;

use super::compaction::Victims;
use super::{Inner, Lane, LaneError};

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

/// The state of the background task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TaskState {
    /// Not started yet, or exited because the lane failed.
    #[default]
    Inactive,
    Running,
    /// The lane is closed, and the task is finishing its round.
    Closing,
    /// The lane is closed, and the task has exited.
    Closed,
}

/// The requests to the background task, and the lane's life cycle.
#[derive(Default)]
pub(super) struct Scheduler {
    task: Cell<TaskState>,
    /// The number of requests submitted, and the number served.
    submitted: Cell<u64>,
    served: Cell<u64>,
    /// Whether a pending request wants a full checkpoint, and whether one wants space.
    wants_full_checkpoint: Cell<bool>,
    wants_space: Cell<bool>,
    /// True if the last round failed for lack of space.
    is_out_of_space: Cell<bool>,
    /// The number of rounds that were abandoned because too few stores were available for too long.
    replica_timeouts: Cell<u64>,
    /// Cloned by each operation that cannot continue without a round.
    waiters: Rc<()>,
    /// Wakes the tasks that wait for progress of the background task.
    progressed: WaitList,
}

impl Scheduler {
    /// Returns true once a round has served the request with the number `ticket`.
    pub(super) fn is_served(&self, ticket: u64) -> bool {
        self.served.get() >= ticket
    }

    /// Returns true if the last round failed for lack of space.
    pub(super) fn is_out_of_space(&self) -> bool {
        self.is_out_of_space.get()
    }

    /// Returns true once the lane has been closed, even if the background task is still running.
    pub(super) fn is_closed(&self) -> bool {
        matches!(self.task.get(), TaskState::Closing | TaskState::Closed)
    }

    /// Waits until `condition` holds. It is evaluated whenever the background task makes progress, and when
    /// the lane stops.
    pub(super) fn wait_until(&self, condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
        self.progressed.wait_until(condition)
    }

    /// Returns true while an operation is in [`Self::wait_for_replicas_until`].
    pub(super) fn is_awaited(&self) -> bool {
        Rc::strong_count(&self.waiters) > 1
    }

    /// Waits like [`Self::wait_until`], but only for as long as the background task waits for stores.
    ///
    /// # Errors
    /// [`LogError::TooFewReplicas`] if a round is abandoned first.
    pub(super) async fn wait_for_replicas_until(
        &self,
        condition: impl FnMut() -> bool,
    ) -> Result<(), LaneError> {
        let _waiter = Rc::clone(&self.waiters);
        self.wait_unless_abandoned(condition).await
    }

    async fn wait_unless_abandoned(&self, mut condition: impl FnMut() -> bool) -> Result<(), LaneError> {
        let before = self.replica_timeouts.get();
        self.wait_until(|| condition() || self.replica_timeouts.get() != before).await;
        if self.replica_timeouts.get() == before { Ok(()) } else { Err(LogError::TooFewReplicas.into()) }
    }

    /// Wakes the tasks in [`Self::wait_until`].
    pub(super) fn notify_progress(&self) {
        self.progressed.notify();
    }

    fn is_running(&self) -> bool {
        matches!(self.task.get(), TaskState::Running | TaskState::Closing)
    }

    fn close(&self) {
        self.task.set(if self.is_running() { TaskState::Closing } else { TaskState::Closed });
    }

    fn task_exited(&self) {
        self.task.set(if self.is_closed() { TaskState::Closed } else { TaskState::Inactive });
        self.notify_progress();
    }
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Spawns the lane's tasks.
    pub(super) fn start(inner: Rc<Inner<E, C>>) -> Self {
        inner.scheduler.task.set(TaskState::Running);
        inner.env.spawn(Rc::clone(&inner).run());
        inner.env.spawn(Rc::clone(&inner).run_timed_checkpoints());
        inner.env.spawn(Rc::clone(&inner).release_orphaned_locks());
        inner.env.spawn(Rc::clone(&inner).serve_gc_requests(0));
        if inner.segments.is_replicated() {
            inner.env.spawn(Rc::clone(&inner).run_repairs());
        }
        inner.env.spawn(Rc::clone(&inner).watch_reads());
        if inner.segments.stripes().has_stores() {
            inner.env.spawn(Rc::clone(&inner).run_encoder());
            inner.env.spawn(Rc::clone(&inner).maintain_shards());
        }
        if inner.segments.is_shared() {
            if inner.config.log.stand_in_timeout.is_some() {
                inner.env.spawn(Rc::clone(&inner).watch_minimum());
            }
            for replica_index in inner.segments.all().iter() {
                inner.env.spawn(Rc::clone(&inner).watch_store(replica_index));
                if replica_index > 0 {
                    inner.env.spawn(Rc::clone(&inner).serve_gc_requests(replica_index));
                }
            }
        }
        Self(inner)
    }

    /// Runs compaction to reclaim space, and waits for it to finish.
    ///
    /// # Errors
    /// Any error from a checkpoint.
    pub async fn reclaim_space(&self) -> Result<(), LaneError> {
        self.0.request(Request::Space).await
    }

    /// Does the background work now: reclaims deleted snapshots and volumes, compacts until that gains nothing, and
    /// erasure-codes what it can.
    ///
    /// # Errors
    /// Any error from a checkpoint, or from [`Self::encode_all`].
    pub async fn optimize(&self) -> Result<(), LaneError> {
        let inner = &*self.0;
        inner.request(Request::Checkpoint).await?;
        // Hosts may produce garbage as fast as it is reclaimed.
        let rounds_max = inner.state().table.all().count();
        for _ in 0..rounds_max {
            let before = inner.compactor.reclaimed_bytes();
            inner.request(Request::Space).await?;
            if inner.compactor.reclaimed_bytes() <= before {
                break;
            }
        }
        self.encode_all().await
    }

    /// Does most of the work of [`Self::close`] and of the next recovery while hosts keep writing: saves the
    /// maps, and seals the open map and relocation segments, which a recovery would have to verify.
    pub async fn prepare_close(&self) {
        // A store that hangs may still look available.
        if !self.0.segments.lacks_stores() && self.0.segments.suffices(self.0.log().healthy_replicas()) {
            self.0.checkpointer.request_roll();
            // `close` reports a lasting error.
            let _ = self.0.request_optional(Request::Checkpoint).await;
        }
    }

    /// Waits until the lane is closed or has failed.
    pub async fn stopped(&self) {
        self.0.unless_stopped(std::future::pending()).await;
    }

    /// Writes a final checkpoint, so that the next recovery replays nothing, and stops the lane's tasks.
    ///
    /// # Errors
    /// The checkpoint's error. No acknowledged write is lost.
    pub async fn close(&self) -> Result<(), LaneError> {
        let saved = self.0.final_checkpoint().await;
        self.abandon().await;
        saved
    }

    /// Stops the lane's tasks without a checkpoint, for a group that is about to be deleted or has a new
    /// owner.
    pub async fn abandon(&self) {
        let scheduler = &self.0.scheduler;
        scheduler.close();
        if self.0.segments.waits_for_stores() {
            // Its operations may be waiting for stores, which nothing takes into use any more.
            self.0.log().stop();
        }
        self.0.wake_all_tasks();
        scheduler.wait_until(|| !scheduler.is_running()).await;
        // Let blocked writers see that the lane is closed.
        self.0.write_lock.unlock_exclusive();
        // The space reservation of a shared lane passes to its next owner.
        if !self.0.segments.is_shared() {
            // Releasing a space reservation is never refused.
            let _ = self.0.segments.store(0).reserve_space(self.0.id, Reservation::default(), false).await;
        }
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Submits a request to the background task and waits until a round has served it.
    pub(super) async fn request(&self, want: Request) -> Result<(), LaneError> {
        let ticket = self.submit_request(want);
        let is_done = || self.scheduler.is_served(ticket) || self.check().is_err();
        self.scheduler.wait_for_replicas_until(is_done).await?;
        self.check()
    }

    /// Like [`Self::request`], for a round that is not worth leaving a replica behind. Fails at once if the lane
    /// lacks stores.
    pub(super) async fn request_optional(&self, want: Request) -> Result<(), LaneError> {
        if self.segments.waits_for_stores() && self.segments.lacks_stores() {
            return Err(LogError::TooFewReplicas.into());
        }
        let ticket = self.submit_request(want);
        let is_done = || self.scheduler.is_served(ticket) || self.check().is_err();
        self.scheduler.wait_unless_abandoned(is_done).await?;
        self.check()
    }

    /// Writes the checkpoint of a lane that is closing. Does not wait for stores to return.
    pub(super) async fn final_checkpoint(&self) -> Result<(), LaneError> {
        self.request_optional(Request::Checkpoint).await
    }

    /// Submits a request to the background task and returns its number.
    pub(super) fn submit_request(&self, want: Request) -> u64 {
        let scheduler = &self.scheduler;
        let ticket = scheduler.submitted.get() + 1;
        scheduler.submitted.set(ticket);
        match want {
            Request::Checkpoint => scheduler.wants_full_checkpoint.set(true),
            Request::Space => scheduler.wants_space.set(true),
            Request::Log => {}
        }
        self.shared.work.notify();
        ticket
    }

    /// Waits for `event`. Returns false if the lane is closed or fails first.
    pub(super) async fn unless_stopped(&self, event: impl Future<Output = ()>) -> bool {
        let mut event = pin!(event);
        let mut stopped = pin!(self.scheduler.wait_until(|| self.check().is_err()));
        poll_fn(|cx| {
            if stopped.as_mut().poll(cx).is_ready() {
                return Poll::Ready(false);
            }
            event.as_mut().poll(cx).map(|()| true)
        })
        .await
    }

    /// Wakes every task of the lane, so that it sees that the lane is closed or has failed.
    pub(super) fn wake_all_tasks(&self) {
        self.shared.work.notify();
        self.scheduler.notify_progress();
        self.shared.log_advanced.notify();
        self.range_locks.wake();
        self.repair.wake();
    }

    /// Runs the background task until the lane is closed or has failed.
    async fn run(self: Rc<Self>) {
        loop {
            self.shared
                .work
                .wait_until(|| self.is_due() || self.wants_compaction() || self.check().is_err())
                .await;
            let is_futile = self.check().is_ok() && !self.is_due() && !self.has_victims().await;
            if self.check().is_err() {
                self.scheduler.task_exited();
                return;
            }
            let scheduler = &self.scheduler;
            if is_futile {
                self.mark_stalled();
                scheduler.notify_progress();
                continue;
            }
            let submitted = scheduler.submitted.get();
            let (full, space) = (scheduler.wants_full_checkpoint.take(), scheduler.wants_space.take());
            let result = self.round_with_enough_stores(full, space).await;
            let is_out_of_space = result == Err(LaneError::Full);
            match result {
                // Out of space is not fatal; the waiters detect it themselves.
                Ok(()) | Err(LaneError::Full | LaneError::Closed) => {}
                Err(LaneError::Log(LogError::TooFewReplicas)) => {
                    scheduler.replica_timeouts.set(scheduler.replica_timeouts.get() + 1);
                }
                Err(error) => {
                    self.fail(error);
                }
            }
            scheduler.served.set(submitted);
            scheduler.is_out_of_space.set(is_out_of_space);
            scheduler.notify_progress();
            if is_out_of_space {
                // Only other tasks can free space now.
                self.env.sleep_until(self.env.now().plus(OUT_OF_SPACE_BACKOFF)).await;
            }
        }
    }

    fn is_due(&self) -> bool {
        !self.scheduler.is_served(self.scheduler.submitted.get())
            || self.shared.logged_bytes.get() >= self.budget.checkpoint_bytes()
            || self.state().has_pending_deletions()
            || self.state().needs_recount()
            // A checkpoint may reveal garbage, so it is written even if no victim is known.
            || (self.shared.logged_bytes.get() > 0 && self.is_low_on_space() && self.wants_compaction())
            || self.is_leaf_cache_overfull()
            || self.needs_headroom()
    }

    /// Returns true if the leaf cache is more than 25 % over its limit, so that leaves must be saved and
    /// evicted.
    pub(super) fn is_leaf_cache_overfull(&self) -> bool {
        self.state().leaves.len() > self.leaves_max.get() + self.leaves_max.get() / 4
    }

    /// Runs a round, and repeats it for a limited time while it fails for lack of stores.
    async fn round_with_enough_stores(&self, full: bool, space: bool) -> Result<(), LaneError> {
        let deadline = self.env.now().plus(self.config.log.replica_wait_max);
        loop {
            let result = match self.restore_min_replicas().await {
                Ok(()) => self.round(full, space).await,
                failed => failed,
            };
            if !self.segments.waits_for_stores() || result != Err(StoreError::NoDevice.into()) {
                return result;
            }
            if self.env.now() >= deadline {
                return Err(LogError::TooFewReplicas.into());
            }
            // A store can become unavailable without any operation failing.
            self.segments.notify_change();
            let retry = self.env.sleep_until(self.env.now().plus(self.config.log.create_retry_interval));
            self.unless_stopped(retry).await;
            self.check()?;
        }
    }

    async fn round(&self, full: bool, space: bool) -> Result<(), LaneError> {
        let full = full || self.state().needs_recount() || !self.may_be_incremental();
        if full {
            self.readdress().await?;
            self.checkpoint_and_reclaim().await?;
        }
        if self.encoder.take_conversion_request() && !space {
            return self.compact_and_checkpoint(Victims::Outdated).await;
        }
        // Encoding frees space without relocating anything.
        if (space || self.is_low_on_space()) && self.encode_for_space().await {
            return self.checkpoint_log().await;
        }
        let compacts = space
            || self.is_low_on_space()
            || (self.garbage_share_min().is_some() && self.has_victims().await);
        if !compacts {
            self.mark_stalled();
            return if full { Ok(()) } else { self.checkpoint_log().await };
        }
        let before = self.compactor.reclaimed_bytes();
        let compacted = self.compact_and_checkpoint(if space { Victims::Best } else { Victims::Due }).await;
        if compacted == Err(LaneError::Full) {
            // A retry would fail in the same way until something changes.
            self.mark_stalled();
        }
        compacted?;
        if space && self.compactor.reclaimed_bytes() <= before {
            // Overwritten blocks are only fully accounted for once a full checkpoint has merged the maps.
            self.checkpoint_and_reclaim().await?;
            self.compact_and_checkpoint(Victims::Emptiest).await?;
        }
        if self.compactor.reclaimed_bytes() <= before {
            self.mark_stalled();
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
    async fn compact_and_checkpoint(&self, choice: Victims) -> Result<(), LaneError> {
        let relocated = self.compact(choice).await;
        let saved = match &relocated {
            // The durable length of a target is unknown now, so recovery must start from an earlier checkpoint.
            Err(LaneError::Store(error)) if *error != StoreError::NoDevice => Ok(()),
            // Checkpoint the completed relocations even if compaction failed later.
            _ => self.checkpoint_log().await,
        };
        // Throttle writers only for this part, not for the rest of the background round.
        self.throttle.end();
        saved.and(relocated.map(drop))
    }
}
