//! The methods of a lane that start and stop it, and run its background work on demand.

use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;
use ashlar_env::{DiskError, Env};

use crate::chunks::{Chunks, StoreError};
use crate::ids::Epoch;
use crate::lane::activity::Activity;
use crate::lane::handle::components::Components;
use crate::lane::recovery::Deferred;
use crate::lane::requests::Request;
use crate::lane::{Lane, LaneError};
use crate::log::LogError;
use crate::segment::ReplicaError;
use crate::segment::Segments;

/// The interval at which a failed lane checks whether it could be opened again.
const WRITABLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Returns the counts of background activity since the lane was created or opened.
    #[must_use]
    pub fn activity(&self) -> Activity {
        self.0.base.activity.get()
    }

    /// Returns the error that made the lane reject writes, if any. A failed lane must be reopened.
    #[must_use]
    pub fn failure(&self) -> Option<LaneError> {
        self.0.base.shared.failed.borrow().clone()
    }

    /// Spawns the lane's tasks. The background task begins with the `deferred` part of the recovery.
    pub(crate) fn start(components: Rc<Components<E, C>>, deferred: Option<Box<Deferred>>) -> Self {
        let this = Self(components);
        let base = &this.0.base;
        base.task_started();
        this.spawn(async |lane| {
            if let Some(deferred) = deferred {
                Box::pin(deferred.run(lane)).await;
            }
            lane.scheduler.run().await;
        });
        this.spawn(async |lane| lane.checkpointer.run_timed_checkpoints().await);
        this.spawn(async |lane| lane.range_locks.release_orphaned_locks().await);
        this.spawn(async |lane| lane.fetcher.watch_reads().await);
        if this.0.defragmenter.is_enabled() {
            this.spawn_once_loaded(async |lane| lane.defragmenter.run().await);
        }
        this.spawn_once(Segments::is_replicated, async |lane| lane.repair.run_repairs().await);
        let has_shard_stores = |segments: &Segments<C>| segments.stripes().has_stores();
        this.spawn_once(has_shard_stores, async |lane| {
            let tasks: [Pin<Box<dyn Future<Output = ()>>>; 3] = [
                Box::pin(lane.encoder.run()),
                Box::pin(lane.shards.maintain()),
                Box::pin(lane.shards.list_periodically()),
            ];
            join(tasks).await;
        });
        this.spawn(async |lane| lane.stores.follow_layout().await);
        this.spawn(async |lane| lane.reservation.record_changes().await);
        this.spawn(async |lane| lane.space.serve_gc_requests().await);
        this
    }

    /// Spawns a task that keeps the lane's components alive until it ends.
    fn spawn(&self, task: impl AsyncFnOnce(&Components<E, C>) + 'static) {
        let components = Rc::clone(&self.0);
        self.0.base.env.spawn(async move { task(&components).await });
    }

    /// Spawns a task like [`Self::spawn_once_loaded`] that only lanes with certain layouts need. It starts when `is_needed`
    /// holds, and takes little memory until then.
    fn spawn_once(
        &self,
        is_needed: fn(&Segments<C>) -> bool,
        task: impl AsyncFnOnce(&Components<E, C>) + 'static,
    ) {
        self.spawn_once_loaded(async move |lane| {
            let segments = &lane.base.segments;
            if lane.base.unless_stopped(segments.wait_until(|| is_needed(segments))).await {
                Box::pin(task(lane)).await;
            }
        });
    }

    /// Spawns a task like [`Self::spawn`] that needs to know all segments.
    pub(crate) fn spawn_once_loaded(&self, task: impl AsyncFnOnce(&Components<E, C>) + 'static) {
        self.spawn(async |lane| {
            if lane.base.loaded().await.is_ok() {
                task(lane).await;
            }
        });
    }

    /// Returns false while a large lane serves hosts, but is still loading its segment table. The redundancy and the
    /// physical size of its data are unknown until then.
    #[must_use]
    pub fn is_loaded(&self) -> bool {
        self.0.base.is_loaded()
    }

    /// Waits until the lane [is loaded](Self::is_loaded).
    ///
    /// # Errors
    /// The error with which the lane has stopped before that. It must then be opened again.
    pub async fn loaded(&self) -> Result<(), LaneError> {
        self.0.base.loaded().await
    }

    /// Runs compaction to reclaim space, and waits for it to finish.
    ///
    /// # Errors
    /// Any error from a checkpoint.
    pub async fn reclaim_space(&self) -> Result<(), LaneError> {
        self.0.requests.execute(Request::Space).await
    }

    /// Does the background work now: reclaims deleted snapshots and volumes, defragments, compacts until that gains
    /// nothing, and erasure-codes what it can.
    ///
    /// # Errors
    /// Any error from a checkpoint, or from [`Self::encode_all`].
    pub async fn optimize(&self) -> Result<(), LaneError> {
        self.0.scheduler.optimize().await
    }

    /// Keeps defragmentation from logging further rewrites until the result is dropped.
    #[must_use]
    pub fn pause_defragmentation(&self) -> impl Sized {
        self.0.defragmenter.pause()
    }

    /// Does most of the work of [`Self::close`] and of the next recovery while hosts keep writing: saves the
    /// maps, and seals the open map and relocation segments, which a recovery would have to verify.
    pub async fn prepare_close(&self) {
        // A store that hangs may still look available.
        if !self.0.base.segments.lacks_stores()
            && self.0.base.segments.suffices(self.0.base.log().healthy_replicas())
        {
            self.0.checkpointer.request_roll();
            // `close` reports a lasting error.
            let _ = self.0.requests.execute_optional(Request::Checkpoint).await;
        }
    }

    /// Waits until the lane is closed, or has failed and should be opened again.
    ///
    /// A lane whose devices reject writes still serves reads, which it could not once it is closed: an opening
    /// writes. This therefore waits until a device takes new chunks.
    pub async fn stopped(&self) {
        let base = &self.0.base;
        base.unless_stopped(std::future::pending()).await;
        while !base.is_closed() && self.is_read_only() {
            with_deadline(base.sleep(WRITABLE_POLL_INTERVAL), base.wait_until(|| base.is_closed())).await;
        }
    }

    /// Waits until the lane is closed.
    pub async fn closed(&self) {
        let base = &self.0.base;
        base.wait_until(|| base.is_closed()).await;
    }

    /// Returns true if the lane has failed to write to the devices of this node, and would fail again.
    fn is_read_only(&self) -> bool {
        let cause = match self.failure() {
            Some(
                LaneError::Store(cause) | LaneError::Log(LogError::Failed(ReplicaError { error: cause, .. })),
            ) => cause,
            _ => return false,
        };
        let segments = &self.0.base.segments;
        segments.regular().iter().map(|at| segments.store(at)).all(|store| match &cause {
            _ if !store.is_local() => false,
            StoreError::Disk(DiskError::Gone) => false,
            StoreError::Full | StoreError::Disk(DiskError::NoSpace) => store.info().free == 0,
            cause => cause.is_device_error() && !store.can_hold(0),
        })
    }

    /// Writes a final checkpoint, so that the next recovery replays no log, and stops the lane's tasks.
    ///
    /// # Errors
    /// The checkpoint's error. No acknowledged write is lost.
    pub async fn close(&self) -> Result<(), LaneError> {
        let _paused = self.pause_defragmentation();
        let saved = self.0.requests.final_checkpoint().await;
        self.abandon().await;
        saved
    }

    /// Stops the lane's tasks without a checkpoint, for a group that is about to be deleted or has a new
    /// owner. The space reservation passes to that owner.
    pub async fn abandon(&self) {
        self.0.base.close();
        // Its operations may be waiting for stores, which nothing takes into use any more.
        self.0.base.log().stop();
        self.0.base.wake_all_tasks();
        self.0.base.wait_until(|| !self.0.base.is_running()).await;
        // Let blocked writers see that the lane is closed.
        self.0.write_lock.unlock_exclusive();
    }

    /// Returns the name and amount of each resource that operations currently hold.
    #[doc(hidden)]
    #[must_use]
    pub fn held_resources(&self) -> Vec<(&'static str, u64)> {
        let lane = &*self.0;
        let (locks, orphans) = lane.range_locks.counts();
        let all = [
            ("range locks", locks as u64),
            ("range locks of cancelled operations", orphans as u64),
            ("shared write locks", lane.write_lock.shared_count() as u64),
            ("reserved bytes", lane.reservation.claimed_bytes()),
            ("log operations", lane.base.log().backlog() as u64),
            ("buffers", lane.pools.buffers_in_use() as u64),
        ];
        all.into_iter().filter(|(_, count)| *count > 0).collect()
    }

    /// Returns the epoch under which the lane is written.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.0.base.epoch
    }
}
