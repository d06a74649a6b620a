//! Follows the lane's layout, takes the stores that were unreachable into use again, and reconciles their chunks with the
//! lane's segments.

use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;

use crate::chunks::{Chunks, StoreError, timeout_error};
use crate::ids::{SegmentKind, StoreSet};
use crate::lane::LaneConfig;
use crate::lane::base::Base;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::integrity::repair::Repair;
use crate::lane::reservation::SpaceReservation;
use crate::protocol::BoxedFuture;
use crate::segment::FenceMode;
use crate::timeout::pause_tolerant_sleep;

/// Maximum interval between attempts to use a store again, in retry intervals. Each attempt with a store that
/// still lags delays writes once.
const BACKOFF_MAX: u32 = 32;

/// The time, in retry intervals, for which a store must have worked to reset that interval.
const STABLE_INTERVALS: u32 = 100;

/// Keeps the lane's view of its stores up to date.
pub(crate) struct StoreWatcher<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    reservation: Rc<SpaceReservation<E, C>>,
    shards: Rc<ShardRepair<E, C>>,
    repair: Rc<Repair<E, C>>,
    /// The [revision](crate::segment::Segments::revision) of the stores at which all chunks were last located.
    located_at: Cell<Option<u64>>,
}

impl<E: Env, C: Chunks> StoreWatcher<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        reservation: &Rc<SpaceReservation<E, C>>,
        shards: &Rc<ShardRepair<E, C>>,
        repair: &Rc<Repair<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            reservation: Rc::clone(reservation),
            shards: Rc::clone(shards),
            repair: Rc::clone(repair),
            located_at: Cell::default(),
        }
    }

    /// Lists the chunks on the stores again, so that [`crate::lane::Lane::replication_status`] reflects
    /// the devices that their nodes have lost or regained.
    pub(crate) async fn refresh_replicas(&self) {
        let segments = &self.base.segments;
        let present = segments.all().without(segments.absent());
        let list = |at| -> BoxedFuture<_> { Box::pin(segments.store(at).refresh_listing(self.base.id.key)) };
        if !segments.listing_time().is_zero() {
            // A long listing must not pass for a store that lags. The next one is short.
            with_deadline(self.base.sleep(segments.listing_time()), join(present.iter().map(list))).await;
        }
        segments.join_stores(segments.timer(), present.iter().map(|at| (at, list(at)))).await;

        segments.locate_all(present).await;
        self.shards.refresh_stores(true).await;
    }

    /// Takes a store into use again whenever it is absent, or the log lacks it although it is in the log's copyset,
    /// until the lane is closed or
    /// has failed.
    async fn watch_store(&self, store_number: u8) {
        let segments = &self.base.segments;
        let store = StoreSet::single(store_number);
        let interval = self.base.config.log.create_retry_interval;
        let sleep = |intervals: u32| self.base.sleep(interval * intervals);
        let is_unused = || {
            let log = self.base.log().store_set();
            segments.absent().with(segments.nearest_copyset(log).without(log)).contains(store_number)
        };
        let mut backoff = 1;
        let mut last_attempt = self.base.env.now();
        while self.base.unless_stopped(self.sweep_until(store_number, is_unused)).await {
            if self.base.env.now().since(last_attempt) > interval * STABLE_INTERVALS {
                backoff = 1;
            }
            // Writes wait for this store if the lane has too few others.
            let due = with_deadline(segments.wait_until(|| segments.lacks_stores()), sleep(backoff - 1));
            if !self.base.unless_stopped(async { _ = due.await }).await {
                return;
            }
            // The parts of the table that are loaded already would not know the chunks of a further store.
            if !segments.visible().contains(store_number) && self.base.loaded().await.is_err() {
                return;
            }
            let has_returned = self.fence_if_returned(store_number).await;
            if segments.absent().contains(store_number) {
                self.base.unless_stopped(self.base.log().widen_to_spare()).await;
            } else {
                self.base.log().add_replicas().await;
            }
            if has_returned && self.base.is_loaded() {
                self.reconcile_chunks(store).await;
            }
            if !self.base.unless_stopped(sleep(1)).await {
                return;
            }
            (backoff, last_attempt) = ((backoff * 2).min(BACKOFF_MAX), self.base.env.now());
        }
    }

    /// Adopts each new layout, starts [`Self::watch_store`] for each store, and moves the log when it has better stores. Runs
    /// until the lane is closed or has failed.
    pub(crate) async fn follow_layout(self: &Rc<Self>) {
        let segments = &self.base.segments;
        let log = self.base.log();
        let mut watched = StoreSet::EMPTY;
        let interval = self.base.config.log.create_retry_interval;
        // A store that the log's copyset lacks is left to `watch_store`, which backs off if that store keeps failing.
        let must_move = || {
            let copyset = segments.nearest_copyset(log.store_set());
            (segments.has_several_copysets() || !copyset.includes(log.store_set()))
                && log.has_better_stores()
                && copyset.without(log.store_set()).and(segments.placeable(log.store_set())).is_empty()
        };
        // The log also adopts a layout by itself, when it has got a spare.
        let mut applied_version = segments.layout().version;
        loop {
            if applied_version != segments.layout().version {
                applied_version = segments.layout().version;
                log.notice_minimum();
            }
            for store_number in segments.all().without(watched).iter() {
                let this = Rc::clone(self);
                self.base.env.spawn(async move { this.watch_store(store_number).await });
            }
            watched = watched.with(segments.all());
            let is_applied =
                || applied_version == segments.layout().version && watched.includes(segments.all());
            let has_work = || !is_applied() || log.has_outdated_layout() || must_move();
            if !self.base.unless_stopped(segments.wait_until(has_work)).await {
                return;
            }
            if log.has_outdated_layout() && !self.base.unless_stopped(self.adopt_layout()).await {
                return;
            }
            if !is_applied() {
                continue;
            }
            if must_move() {
                log.add_replicas().await;
            }
            // The coordinator may not answer, and the better stores may fail again and again.
            if !self.base.unless_stopped(self.base.sleep(interval)).await {
                return;
            }
        }
    }

    /// Divides the segments among the copysets. Maps are left alone, because they are soon replaced.
    pub(crate) async fn plan_spread(&self) {
        let is_data = |kind| matches!(kind, SegmentKind::Log | SegmentKind::Relocated);
        let is_movable = |segment| {
            let state = self.base.state();
            state
                .table()
                .get(segment)
                .is_some_and(|it| is_data(it.kind) && it.sealed.is_some() && it.has_chunks())
                && !state.table().is_empty(segment)
        };
        if self.base.is_loaded() {
            self.base.segments.plan_spread(self.base.log().store_set(), is_movable).await;
        }
    }

    /// Adopts the coordinator's layout, unless the coordinator fails. The new stores are fenced first if they respond
    /// promptly, so that no new segment lacks a replica meanwhile.
    async fn adopt_layout(&self) {
        let segments = &self.base.segments;
        let Ok(layout) = self.base.log().current_layout().await else { return };
        let fence = |added| async move {
            let deadline = pause_tolerant_sleep(self.base.env.clone(), self.base.config.log.fence_timeout);
            if let Err(fenced) = segments.fence(added, FenceMode::List, pending(), deadline).await {
                self.base.fail(fenced.into());
            }
        };
        segments.adopt_layout(layout, fence).await;
        if self.reservation.is_active() {
            self.reservation.renew().await;
        }
    }

    /// Deletes the unneeded chunks of a store at intervals, until `condition` holds. A create or a delete whose
    /// connection is lost can leave a chunk behind, although the store never becomes absent.
    async fn sweep_until(&self, store_number: u8, condition: impl Fn() -> bool) {
        let segments = &self.base.segments;
        loop {
            let due = self.base.sleep(segments.sweep_interval());
            if with_deadline(due, segments.wait_until(&condition)).await.is_some() {
                return;
            }
            if self.base.is_loaded()
                && segments.all().contains(store_number)
                && segments
                    .with_timeout(segments.store(store_number).refresh_listing(self.base.id.key))
                    .await
                    .is_ok()
            {
                self.reconcile_chunks(StoreSet::single(store_number)).await;
            }
        }
    }

    /// Fences and lists a store if it is absent but appears to be reachable. Returns true if that has taken
    /// it into use again.
    async fn fence_if_returned(&self, store_number: u8) -> bool {
        let segments = &self.base.segments;
        let store = StoreSet::single(store_number);
        if !segments.absent().contains(store_number) || !segments.store(store_number).can_hold(0) {
            return false;
        }
        let deadline = self.base.listing_deadline(|| fence_deadline(&self.base.env, &self.base.config));
        if let Err(fenced) = segments.fence(store, FenceMode::List, pending(), deadline).await {
            self.base.fail(fenced.into());
        }
        if segments.absent().contains(store_number) {
            return false;
        }
        segments.locate_all(store).await;
        self.reservation.renew().await;
        true
    }

    /// Locates the chunks again if a device or a node has left or returned since the last call.
    pub(crate) async fn follow_changes(&self) {
        let segments = &self.base.segments;
        let revision = Some(segments.revision());
        if self.base.is_loaded() && self.located_at.get() != revision {
            segments.locate_all(segments.all()).await;
            segments.stripes().locate_all().await;
            self.located_at.set(revision);
        }
    }

    /// Locates the listed chunks on `stores`, seals those that have missed their seal, and deletes the garbage.
    pub(crate) async fn reconcile_chunks(&self, stores: StoreSet) {
        self.base.segments.locate_all(stores).await;
        self.sweep(stores).await;
        self.repair.seal_fallbacks(stores, |_| true).await;
    }

    /// Deletes the garbage on `stores`, one chunk at a time.
    pub(super) async fn sweep(&self, stores: StoreSet) {
        assert!(self.base.is_loaded(), "the chunks of a segment that is not loaded pass for garbage");
        if !self.base.may_sweep() {
            return;
        }
        let segments = &self.base.segments;
        let chunks = segments.list_on(stores, &mut |at, stat| segments.is_garbage(at, stat)).await;
        for (store_number, stat) in chunks {
            let is_reachable = stores.without(segments.absent()).contains(store_number);
            if self.base.check().is_err() || !is_reachable || !segments.is_garbage(store_number, &stat) {
                continue;
            }
            match segments.delete_chunk(store_number, stat.id).await {
                Ok(()) | Err(StoreError::NotFound) => {}
                Err(fenced @ StoreError::Fenced { .. }) => return drop(self.base.fail(fenced.into())),
                // A drain of a failed device waits for an attempt to delete each of its unlisted chunks.
                Err(error) if error.is_device_error() && error != timeout_error() => {}
                // The next call continues.
                Err(_) => return,
            }
        }
    }
}

/// Returns the deadline for fencing and listing a store that the caller cannot do without.
pub(crate) fn fence_deadline<E: Env>(env: &E, config: &LaneConfig) -> impl Future<Output = ()> + use<E> {
    pause_tolerant_sleep(env.clone(), config.log.response_timeout.max(config.log.fence_timeout))
}
