//! Takes the stores that were unreachable into use again, and reconciles their chunks with the lane's
//! segments.

use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;

use crate::chunks::{Chunks, StoreError, timeout_error};
use crate::ids::ReplicaSet;
use crate::lane::LaneConfig;
use crate::lane::base::Base;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::integrity::repair::Repair;
use crate::lane::reservation::SpaceReservation;
use crate::segment::{FenceMode, Listings};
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
        let list = |at| segments.store(at).refresh_listing(self.base.id.key);
        if !segments.listing_time().is_zero() {
            // A long listing must not pass for a store that lags. The next one is short.
            with_deadline(self.base.sleep(segments.listing_time()), join(present.iter().map(list))).await;
        }
        segments.join_stores(segments.timer(), present.iter().map(|at| (at, list(at)))).await;
        self.list_draining(present).await;
        segments.locate_all(present).await;
        self.shards.refresh_stores(true).await;
    }

    /// Takes a store into use again whenever it is absent or the log lacks it, until the lane is closed or
    /// has failed.
    pub(crate) async fn watch_store(&self, replica_index: u8) {
        let (segments, store) = (&self.base.segments, ReplicaSet::single(replica_index));
        let interval = self.base.config.log.create_retry_interval;
        let sleep = |intervals: u32| self.base.sleep(interval * intervals);
        // The log is meant to use a spare only for a time.
        let in_use = || self.base.log().replica_set().with(segments.spares()).without(segments.absent());
        let is_unused = || !in_use().contains(replica_index);
        let (mut backoff, mut last_attempt) = (1, self.base.env.now());
        while self.base.unless_stopped(self.sweep_until(replica_index, is_unused)).await {
            if self.base.env.now().since(last_attempt) > interval * STABLE_INTERVALS {
                backoff = 1;
            }
            // Writes wait for this store if the lane has too few others.
            let due = with_deadline(segments.wait_until(|| segments.lacks_stores()), sleep(backoff - 1));
            if !self.base.unless_stopped(async { _ = due.await }).await {
                return;
            }
            // The parts of the table that are loaded already would not know the chunks of a further store.
            if !segments.visible().contains(replica_index) && self.base.loaded().await.is_err() {
                return;
            }
            let has_returned = self.fence_if_returned(replica_index).await;
            if segments.absent().contains(replica_index) {
                self.base.unless_stopped(self.base.log().widen_to_spare()).await;
            } else {
                self.base.log().add_replicas().await;
            }
            if has_returned && self.base.is_loaded() {
                self.list_draining(store).await;
                self.reconcile_chunks(store).await;
            }
            if !self.base.unless_stopped(sleep(1)).await {
                return;
            }
            (backoff, last_attempt) = ((backoff * 2).min(BACKOFF_MAX), self.base.env.now());
        }
    }

    /// Starts [`Self::watch_store`] for each spare that the lane has or gets, until the lane is closed or has failed.
    pub(crate) async fn watch_spares(self: &Rc<Self>) {
        let (segments, mut watched) = (&self.base.segments, ReplicaSet::EMPTY);
        while self.base.unless_stopped(segments.wait_until(|| segments.spares() != watched)).await {
            for replica_index in segments.spares().without(watched).iter() {
                let this = Rc::clone(self);
                self.base.env.spawn(async move { this.watch_store(replica_index).await });
            }
            watched = segments.spares();
        }
    }

    /// Deletes the unneeded chunks of a store at intervals, until `condition` holds. A create or a delete whose
    /// connection is lost can leave a chunk behind, although the store never becomes absent.
    async fn sweep_until(&self, replica_index: u8, condition: impl Fn() -> bool) {
        let segments = &self.base.segments;
        loop {
            let due = self.base.sleep(segments.sweep_interval());
            if with_deadline(due, segments.wait_until(&condition)).await.is_some() {
                return;
            }
            if self.base.is_loaded()
                && segments
                    .with_timeout(segments.store(replica_index).refresh_listing(self.base.id.key))
                    .await
                    .is_ok()
            {
                self.reconcile_chunks(ReplicaSet::single(replica_index)).await;
            }
        }
    }

    /// Fences and lists a store if it is absent but appears to be reachable. Returns true if that has taken
    /// it into use again.
    async fn fence_if_returned(&self, replica_index: u8) -> bool {
        let (segments, store) = (&self.base.segments, ReplicaSet::single(replica_index));
        if !segments.absent().contains(replica_index) || !segments.store(replica_index).can_hold(0) {
            return false;
        }
        let deadline = self.base.listing_deadline(|| fence_deadline(&self.base.env, &self.base.config));
        if let Err(fenced) = segments.fence(store, FenceMode::List, pending(), deadline).await {
            self.base.fail(fenced.into());
        }
        if segments.absent().contains(replica_index) {
            return false;
        }
        segments.locate_all(store).await;
        self.reservation.renew().await;
        true
    }

    /// Makes the draining holders of `stores` visible if they respond promptly.
    pub(super) async fn list_draining(&self, stores: ReplicaSet) {
        let lag = || pause_tolerant_sleep(self.base.env.clone(), self.base.config.log.fence_timeout);
        let lag = || self.base.listing_deadline(lag);
        if let Err(fenced) = self.base.segments.list_draining(stores, lag, &mut Listings::default()).await {
            self.base.fail(fenced.into());
        }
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
    pub(crate) async fn reconcile_chunks(&self, stores: ReplicaSet) {
        self.base.segments.locate_all(stores).await;
        self.sweep(stores).await;
        self.repair.seal_fallbacks(stores, |_| true).await;
    }

    /// Deletes the garbage on `stores`, one chunk at a time.
    pub(super) async fn sweep(&self, stores: ReplicaSet) {
        assert!(self.base.is_loaded(), "the chunks of a segment that is not loaded pass for garbage");
        if !self.base.may_sweep() {
            return;
        }
        let segments = &self.base.segments;
        let chunks = segments.list_on(stores, &mut |at, stat| segments.is_garbage(at, stat)).await;
        for (replica_index, stat) in chunks {
            let is_reachable = stores.without(segments.absent()).contains(replica_index);
            if self.base.check().is_err() || !is_reachable || !segments.is_garbage(replica_index, &stat) {
                continue;
            }
            match segments.delete_chunk(replica_index, stat.id).await {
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
