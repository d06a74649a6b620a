//! The lanes of one reactor, indexed by [`LaneKey`], over a pool of devices.
//!
//! One reactor of a node owns the pool. Lanes may run on that reactor or on others ([`LaneSet::remote`]), and
//! other reactors access their volumes by message. A volume group that spans several reactors has one lane on
//! each.

mod budget;
mod dedup;
mod shared;
mod unwritten;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_env::units::VolumeId;
use ashlar_env::{Disk, Env, Instant};
use uuid::Uuid;

use crate::chunks::{Chunks, StoreError};
use crate::dedup::Domains;
use crate::ids::{Epoch, LaneId, LaneKey, REPLICAS_MAX, SegmentKind, SnapshotNumber};
use crate::lane::{
    Compression, Lane, LaneConfig, LaneError, LaneReport, RebuildBudget, Recovery, ReplicationStatus,
    ScrubProgress, Stores, VolumeDisk, issue_epoch,
};
use crate::log::{Coordinator, LocalCoordinator};
use crate::remote::{AnyPool, AnyStore, PeerPools, ReadHandles, RemotePool};
use crate::store::pool::{Added, Pool, PoolError};
use crate::store::{ChunkStore, reserve_slots};
use crate::stripe::{Code, ShardRole, ShardStore};
pub use shared::{ShardNode, SharedLane, SharedMember};
use unwritten::Unwritten;
pub use unwritten::{UnwrittenDisk, UnwrittenLane};

/// Minimum interval between the starts of two scrubs of a lane.
const SCRUB_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// Interval at which the scrub task checks for a lane that is due.
const SCRUB_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A lane in a pool, with one store per replica.
pub type PoolLane<E, D> = Lane<E, AnyStore<E, D>>;

/// Maximum replica count of a lane.
pub const LANE_REPLICAS_MAX: usize = 4;
const _: () = assert!(LANE_REPLICAS_MAX <= REPLICAS_MAX);

/// Maximum number of attempts to open a lane when devices fail during recovery.
const OPEN_ATTEMPTS_MAX: usize = 3;

/// The lanes of a reactor. Clones share state.
pub struct LaneSet<E: Env, D: Disk> {
    inner: Rc<Inner<E, D>>,
}

impl<E: Env, D: Disk> Clone for LaneSet<E, D> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

struct Inner<E: Env, D: Disk> {
    env: E,
    pool: AnyPool<E, D>,
    config: LaneConfig,
    coordinator: RefCell<Rc<dyn Coordinator>>,
    lanes: RefCell<BTreeMap<LaneKey, PoolLane<E, D>>>,
    /// Lanes that the control state records as never written. One that is being materialized is also in
    /// `lanes`.
    unwritten: RefCell<BTreeMap<LaneKey, Rc<Unwritten>>>,
    /// Number of lanes on the node's other reactors.
    remote_lane_count: Cell<usize>,
    /// The lanes that are declared shared, whether or not they are open.
    shared: RefCell<BTreeMap<LaneKey, SharedLane>>,
    peer_pools: RefCell<Option<Rc<dyn PeerPools>>>,
    domains: RefCell<Option<Rc<dyn Domains>>>,
    /// The erasure codes of the lanes that have not been materialized.
    pending_codes: RefCell<BTreeMap<LaneKey, Code>>,
}

impl<E: Env, D: Disk> LaneSet<E, D> {
    /// Creates an empty set of lanes over a new, empty pool of `cluster`. `config` applies to each lane,
    /// except that its leaf cache limit is shared by all lanes.
    #[must_use]
    pub fn new(env: E, cluster: Uuid, config: LaneConfig) -> Self {
        let pool = AnyPool::Local(Pool::new(&env, cluster));
        Self::with_pool(env, pool, config)
    }

    /// Creates an empty set of lanes over a pool on another reactor.
    #[must_use]
    pub fn remote(env: E, pool: RemotePool, config: LaneConfig) -> Self {
        Self::with_pool(env, AnyPool::Remote(pool, ReadHandles::default()), config)
    }

    fn with_pool(env: E, pool: AnyPool<E, D>, config: LaneConfig) -> Self {
        let coordinator: Rc<dyn Coordinator> = Rc::new(LocalCoordinator::default());
        let coordinator = RefCell::new(coordinator);
        let (lanes, unwritten, remote_lane_count) = (RefCell::default(), RefCell::default(), Cell::new(0));
        let (shared, peer_pools, domains) = Default::default();
        let inner = Rc::new(Inner {
            env,
            pool,
            config,
            coordinator,
            lanes,
            unwritten,
            remote_lane_count,
            shared,
            peer_pools,
            domains,
            pending_codes: RefCell::default(),
        });
        inner.env.spawn(budget::run(inner.env.clone(), Rc::downgrade(&inner)));
        if config.scrub_bytes_per_second > 0 {
            inner.env.spawn(scrub(inner.env.clone(), Rc::downgrade(&inner), config.scrub_bytes_per_second));
        }
        Self { inner }
    }

    /// Sets the coordinator for lanes that are created or opened from now on. The default in-memory
    /// coordinator suffices for unreplicated lanes.
    pub fn set_coordinator(&self, coordinator: Rc<dyn Coordinator>) {
        *self.inner.coordinator.borrow_mut() = coordinator;
    }

    fn coordinator(&self) -> Rc<dyn Coordinator> {
        Rc::clone(&self.inner.coordinator.borrow())
    }

    /// Sets the GC reserve of `store` and adds it to the pool.
    ///
    /// # Errors
    /// [`PoolError`]; the pool is then unchanged.
    pub async fn add(&self, store: ChunkStore<E, D>) -> Result<Added, PoolError> {
        store.set_reserve(reserve_slots(store.info().slots));
        self.pool().add(store).await
    }

    /// Calls [`ChunkStore::refresh`] for a store of the pool, and scales its reserve if it has grown.
    ///
    /// # Errors
    /// See [`ChunkStore::refresh`].
    pub async fn refresh(&self, store: &ChunkStore<E, D>, size_bytes_min: u64) -> Result<(), StoreError> {
        let slots = store.info().slots;
        let refreshed = store.refresh(size_bytes_min).await;
        if store.info().slots != slots {
            store.set_reserve(reserve_slots(store.info().slots));
        }
        refreshed
    }

    /// Returns the pool.
    ///
    /// # Panics
    /// If the pool is on another reactor.
    #[must_use]
    pub fn pool(&self) -> &Pool<E, D> {
        match &self.inner.pool {
            AnyPool::Local(pool) => pool,
            AnyPool::Remote(..) => panic!("the devices are on another reactor"),
        }
    }

    /// Returns this reactor's shared read handles, if the pool is on another reactor.
    #[must_use]
    pub fn read_handles(&self) -> Option<&ReadHandles<D>> {
        match &self.inner.pool {
            AnyPool::Local(_) => None,
            AnyPool::Remote(_, read_handles) => Some(read_handles),
        }
    }

    /// Returns all lanes that have chunks in the pool, whether or not they are open on any reactor.
    ///
    /// # Panics
    /// If the pool is on another reactor.
    #[must_use]
    pub fn stored_lanes(&self) -> BTreeSet<LaneKey> {
        self.pool().list(None).into_iter().map(|stat| stat.id.lane.key).collect()
    }

    /// Returns the open lanes, including those that were never written.
    #[must_use]
    pub fn open_lanes(&self) -> Vec<LaneKey> {
        let (lanes, unwritten) = (self.inner.lanes.borrow(), self.inner.unwritten.borrow());
        lanes.keys().chain(unwritten.keys()).copied().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns true if `key` is one of [`Self::open_lanes`].
    #[must_use]
    pub fn is_open(&self, key: LaneKey) -> bool {
        self.lane(key).is_some() || self.unwritten(key).is_some()
    }

    /// Returns an open lane, unless it has not been materialized.
    #[must_use]
    pub fn lane(&self, key: LaneKey) -> Option<PoolLane<E, D>> {
        self.inner.lanes.borrow().get(&key).cloned()
    }

    /// Recovers a lane from the pool, inferring its replica count from its chunks.
    ///
    /// # Errors
    /// See [`Lane::open`].
    pub async fn open(&self, key: LaneKey) -> Result<Recovery, LaneError> {
        self.open_with(key, None).await
    }

    /// Recovers a lane with `replicas` replicas, some of which may be missing.
    ///
    /// # Errors
    /// See [`Lane::open_with`].
    pub async fn open_replicated(&self, key: LaneKey, replicas: usize) -> Result<Recovery, LaneError> {
        self.open_with(key, Some(replicas)).await
    }

    async fn open_with(&self, key: LaneKey, replicas: Option<usize>) -> Result<Recovery, LaneError> {
        if let Some(shared) = self.shared(key) {
            return Box::pin(self.open_shared(key, shared)).await;
        }
        let inner = &self.inner;
        let mut attempts = 0;
        let (lane, replicas, recovery) = loop {
            attempts += 1;
            let (env, stores) = (inner.env.clone(), inner.pool.register_lane(lane_of(key), replicas).await);
            let replicas = stores.len();
            let (coordinator, stores) = (self.coordinator(), self.with_shard_store(key, stores).await);
            match Lane::open_with(env, stores, lane_of(key), coordinator, inner.config).await {
                // A device failed during recovery. Retry without it.
                Err(LaneError::Store(error))
                    if replicas > 1 && error.is_device_error() && attempts < OPEN_ATTEMPTS_MAX => {}
                opened => {
                    let (lane, recovery) = opened?;
                    break (lane, replicas, recovery);
                }
            }
        };
        self.insert(key, &lane);
        if replicas > 1 {
            inner.pool.delete_shadowed(key).await;
        }
        // Do this before opening the next lane, which may need the slot.
        lane.release_empty_log_segments().await;
        Ok(recovery)
    }

    /// Deletes all remaining chunks of a lane that is not open.
    ///
    /// # Errors
    /// The first error from a store. If the coordinator issues epochs, the errors of [`Lane::discard`], and
    /// [`LaneError::Unavailable`] if it issues none to this caller.
    pub async fn discard(&self, key: LaneKey) -> Result<(), LaneError> {
        let (inner, lane, coordinator) = (&self.inner, lane_of(key), self.coordinator());
        let stores = inner.pool.register_lane(lane, None).await;
        let newest = stores.iter().flat_map(|store| store.list(Some(key))).map(|stat| stat.epoch).max();
        let issued = issue_epoch(&*coordinator, lane, newest.unwrap_or(Epoch(0))).await?;
        coordinator.forget(lane);
        let Some(epoch) = issued else { return Ok(inner.pool.discard(lane).await?) };
        Lane::discard(inner.env.clone(), stores, lane, epoch, inner.config).await
    }

    /// Creates an empty volume, and its unreplicated lane if that does not exist.
    ///
    /// # Errors
    /// [`LaneError::Exists`], [`LaneError::Full`], or a store error.
    pub async fn create_volume(
        &self,
        key: LaneKey,
        id: VolumeId,
        size_bytes: u64,
        compression: Compression,
    ) -> Result<(), LaneError> {
        self.create_replicated_volume(key, 1, id, size_bytes, compression).await
    }

    /// Creates an empty volume. If its lane does not exist, creates it with `replicas` replicas on distinct
    /// devices.
    ///
    /// # Errors
    /// As [`Self::create_volume`]; [`StoreError::NoDevice`] if there are too few devices.
    pub async fn create_replicated_volume(
        &self,
        key: LaneKey,
        replicas: usize,
        id: VolumeId,
        size_bytes: u64,
        compression: Compression,
    ) -> Result<(), LaneError> {
        if let Some(unwritten) = self.unwritten_when_idle(key).await
            && self.lane(key).is_none()
        {
            return unwritten.add(id, size_bytes);
        }
        let lane = self.lane_for_volume(key, replicas, compression).await?;
        self.end_creation(key, &lane, lane.create_volume(id, size_bytes).await).await
    }

    /// Creates an empty thick volume, and its lane with `replicas` replicas if necessary. If the space cannot
    /// be reserved, has the other lanes reclaim space and retries.
    ///
    /// # Errors
    /// As [`Self::create_replicated_volume`]; [`LaneError::ReservationRefused`].
    pub async fn create_thick_volume(
        &self,
        key: LaneKey,
        replicas: usize,
        id: VolumeId,
        size_bytes: u64,
        compression: Compression,
    ) -> Result<(), LaneError> {
        let lane = self.lane_for_volume(key, replicas, compression).await?;
        let mut created = lane.create_thick_volume(id, size_bytes).await;
        if matches!(created, Err(LaneError::ReservationRefused { .. })) {
            self.reclaim_space(Some(key)).await;
            created = lane.create_thick_volume(id, size_bytes).await;
        }
        self.end_creation(key, &lane, created).await
    }

    /// Has all lanes other than `except` reclaim as much space as they can.
    pub async fn reclaim_space(&self, except: Option<LaneKey>) {
        let lanes: Vec<_> =
            self.inner.lanes.borrow().iter().map(|(key, lane)| (*key, lane.clone())).collect();
        for (_, lane) in lanes.into_iter().filter(|(key, _)| Some(*key) != except) {
            // Best effort: a lane that fails simply reclaims nothing.
            let _ = lane.reclaim_space().await;
        }
    }

    /// Returns the lane in which a volume is to be created, and creates it if necessary.
    async fn lane_for_volume(
        &self,
        key: LaneKey,
        replicas: usize,
        compression: Compression,
    ) -> Result<PoolLane<E, D>, LaneError> {
        self.materialize(key).await?;
        match self.lane(key) {
            Some(lane) => Ok(lane),
            None => self.create(key, replicas, replicas, compression).await,
        }
    }

    /// Creates a lane of `replicas` replicas, if at least `devices_min` devices accept chunks.
    async fn create(
        &self,
        key: LaneKey,
        replicas: usize,
        devices_min: usize,
        compression: Compression,
    ) -> Result<PoolLane<E, D>, LaneError> {
        if let Some(shared) = self.shared(key) {
            let lane = Box::pin(self.create_shared(key, shared)).await?;
            if lane.report().compression != compression {
                lane.set_compression(compression).await?;
            }
            return Ok(lane);
        }
        let inner = &self.inner;
        let (env, mut stores) =
            (inner.env.clone(), inner.pool.register_lane(lane_of(key), Some(replicas)).await);
        if devices_min > 1 && !stores[0].can_hold(devices_min - 1) {
            return Err(StoreError::NoDevice.into());
        }
        let left: Vec<_> = stores.iter().flat_map(|store| store.list(Some(key))).collect();
        if left.iter().any(|stat| stat.id.kind == SegmentKind::Checkpoint) {
            return Err(LaneError::Unavailable("the lane has data on the devices but is not open".into()));
        }
        if !left.is_empty() {
            // These segments were being created while the lane was deleted. Without a checkpoint they are
            // unreadable.
            self.discard(key).await?;
            stores = inner.pool.register_lane(lane_of(key), Some(replicas)).await;
        }
        let stores = self.with_shard_store(key, stores).await;
        let created = Lane::create_with(env, stores, lane_of(key), self.coordinator(), inner.config).await;
        let lane = match created {
            Ok(lane) => lane,
            // The lane has another writer, so this call must not delete its chunks.
            Err(error) if error.is_fenced() || matches!(error, LaneError::InUse(_)) => return Err(error),
            Err(error) => {
                // Remove the partial lane. If that fails too, the next startup finds it.
                let _ = self.discard(key).await;
                return Err(error);
            }
        };
        if compression != Compression::None {
            lane.set_compression(compression).await?;
        }
        self.insert(key, &lane);
        Ok(lane)
    }

    fn insert(&self, key: LaneKey, lane: &PoolLane<E, D>) {
        self.inner.lanes.borrow_mut().insert(key, lane.clone());
        lane.set_leaves_max(self.inner.initial_leaves());
        self.inner.domains.borrow().iter().for_each(|domains| lane.set_domains(Rc::clone(domains)));
        if let Some(code) = self.inner.pending_codes.borrow_mut().remove(&key) {
            lane.set_erasure_code(Some(code));
        }
    }

    /// Adds the pool as the store for shards to the `replicas` of a lane that is not shared, if there are several.
    async fn with_shard_store(&self, key: LaneKey, replicas: Vec<AnyStore<E, D>>) -> Stores<AnyStore<E, D>> {
        if replicas.len() < 2 {
            return replicas.into();
        }
        // As one of several replicas, the store avoids unresponsive devices.
        let store = self.inner.pool.register_lane(lane_of(key).shards(), Some(2)).await.swap_remove(0);
        Stores { replicas, shards: vec![ShardStore { store, role: ShardRole::All, has_replica: true }] }
    }

    /// Calls [`Lane::set_erasure_code`] for an open lane, or once it has been materialized.
    pub fn set_erasure_code(&self, key: LaneKey, code: Option<Code>) {
        let mut pending = self.inner.pending_codes.borrow_mut();
        pending.remove(&key);
        match self.lane(key) {
            Some(lane) => lane.set_erasure_code(code),
            None => pending.extend(code.filter(|_| self.is_open(key)).map(|code| (key, code))),
        }
    }

    /// Removes a lane from the set, and returns it unless it was never written. The caller closes it.
    async fn remove(&self, key: LaneKey) -> Option<PoolLane<E, D>> {
        if let Some(unwritten) = self.unwritten_when_idle(key).await {
            self.inner.unwritten.borrow_mut().remove(&key);
            unwritten.attempt_ended.notify();
        }
        self.inner.pending_codes.borrow_mut().remove(&key);
        self.inner.lanes.borrow_mut().remove(&key)
    }

    /// Sets the number of lanes on the node's other reactors, which share the leaf cache limit and the scrub
    /// rate.
    pub fn set_remote_lane_count(&self, count: usize) {
        self.inner.remote_lane_count.set(count);
    }

    /// Deletes a volume, and its lane if it was the last volume and the lane is not shared. Succeeds if the
    /// volume does not exist.
    ///
    /// # Errors
    /// An error from the log or a store.
    pub async fn delete_volume(&self, key: LaneKey, id: VolumeId) -> Result<(), LaneError> {
        let unwritten = self.unwritten_when_idle(key).await;
        let was_in_memory = unwritten.as_ref().is_some_and(|unwritten| unwritten.remove(id));
        let keeps_lane = self.is_shared(key) || unwritten.is_some_and(|unwritten| unwritten.has_volumes());
        let is_empty = |lane: PoolLane<E, D>| lane.report().volumes.is_empty();
        if was_in_memory && !keeps_lane && self.lane(key).is_none_or(is_empty) {
            return self.delete(key).await;
        }
        let Some(lane) = self.lane(key) else { return Ok(()) };
        if let Some(number) = lane.number_of(id) {
            if lane.report().volumes.len() == 1 && !keeps_lane {
                return self.delete(key).await;
            }
            lane.delete_volume(number).await?;
        }
        Ok(())
    }

    /// Deletes a lane and all its data.
    async fn delete(&self, key: LaneKey) -> Result<(), LaneError> {
        self.take_offline(key).await;
        self.discard(key).await
    }

    /// Closes a lane without a checkpoint, because storage that it needs is unavailable. Its volumes return
    /// errors until it is reopened.
    pub async fn take_offline(&self, key: LaneKey) {
        if let Some(lane) = self.remove(key).await {
            lane.abandon().await;
        }
    }

    /// Closes the lanes that reject writes after a device failure, except those in `keep_open`. Returns the
    /// closed lanes.
    pub async fn take_failed_offline(&self, keep_open: &BTreeSet<LaneKey>) -> Vec<LaneKey> {
        let failed = |lane: &PoolLane<E, D>| lane.failure().is_some();
        let keys: Vec<_> = {
            let lanes = self.inner.lanes.borrow();
            let closes = |(key, lane): &(&LaneKey, &PoolLane<E, D>)| failed(lane) && !keep_open.contains(key);
            lanes.iter().filter(closes).map(|(key, _)| *key).collect()
        };
        for key in &keys {
            self.take_offline(*key).await;
        }
        keys
    }

    /// Returns the open lanes that need a segment without a replica on any device in the pool.
    pub async fn with_unreachable_data(&self) -> Vec<LaneKey> {
        self.inner.pool.refresh().await;
        let lanes = self.inner.lanes.borrow().clone();
        let mut keys = Vec::new();
        for (key, lane) in lanes {
            if lane.has_unreachable_data().await {
                keys.push(key);
            }
        }
        keys
    }

    /// Returns a volume as a disk with blocks of `block_bytes`. Returns `None` for a lane that was never
    /// written; see [`Self::unwritten_disk`].
    #[must_use]
    pub fn disk(
        &self,
        key: LaneKey,
        id: VolumeId,
        block_bytes: u32,
    ) -> Option<VolumeDisk<E, AnyStore<E, D>>> {
        let lane = self.lane(key).filter(|_| self.unwritten(key).is_none())?;
        Some(lane.disk(lane.number_of(id)?, block_bytes))
    }

    /// Creates a volume that inherits all its blocks, and its lane with `replicas` replicas if necessary.
    ///
    /// # Errors
    /// As [`Self::create_replicated_volume`].
    pub async fn create_inherited_volume(
        &self,
        key: LaneKey,
        replicas: usize,
        id: VolumeId,
        size_bytes: u64,
        compression: Compression,
    ) -> Result<(), LaneError> {
        let lane = self.lane_for_volume(key, replicas, compression).await?;
        self.end_creation(key, &lane, lane.create_inherited(id, size_bytes).await).await
    }

    /// Returns the result of a volume's creation, after deleting a lane that it has left without volumes.
    async fn end_creation<T>(
        &self,
        key: LaneKey,
        lane: &PoolLane<E, D>,
        created: Result<T, LaneError>,
    ) -> Result<(), LaneError> {
        if created.is_err() && !self.is_shared(key) && lane.report().volumes.is_empty() {
            self.delete(key).await?;
        }
        created.map(drop)
    }

    /// Creates volume `to` as a clone of volume `from` in `snapshot`.
    ///
    /// # Errors
    /// See [`Lane::clone_volume`].
    pub async fn clone_volume(
        &self,
        key: LaneKey,
        snapshot: SnapshotNumber,
        from: VolumeId,
        to: VolumeId,
    ) -> Result<(), LaneError> {
        let lane = self.lane(key).ok_or(LaneError::Closed)?;
        let of = lane.number_of(from).ok_or(LaneError::NoVolume)?;
        lane.clone_volume(to, snapshot, of).await.map(|_| ())
    }

    /// Creates volume `to` as a base of volume `from` in `snapshot`.
    ///
    /// # Errors
    /// See [`Lane::create_base`].
    pub async fn create_base(
        &self,
        key: LaneKey,
        snapshot: SnapshotNumber,
        from: VolumeId,
        to: VolumeId,
    ) -> Result<(), LaneError> {
        let lane = self.lane(key).ok_or(LaneError::Closed)?;
        lane.create_base(to, snapshot, lane.number_of(from).ok_or(LaneError::NoVolume)?).await.map(drop)
    }

    /// Checkpoints and closes all lanes, so that the next startup has no log to replay.
    pub async fn close(&self) {
        self.inner.unwritten.borrow_mut().clear();
        let lanes = std::mem::take(&mut *self.inner.lanes.borrow_mut());
        for lane in lanes.into_values() {
            // Acknowledged writes are in the log, so a failed checkpoint only lengthens the next startup.
            let _ = lane.close().await;
        }
    }

    /// Returns the replication status of each open lane.
    #[must_use]
    pub fn replication(&self) -> BTreeMap<LaneKey, ReplicationStatus> {
        self.inner.lanes.borrow().iter().map(|(key, lane)| (*key, lane.replication_status())).collect()
    }

    /// Rebuilds lane `key` like [`Lane::rebuild_within`], on the devices that the pool has now.
    ///
    /// # Errors
    /// As [`Lane::rebuild_within`], and [`LaneError::Closed`] if the lane is not open or was never written.
    pub async fn rebuild_lane(
        &self,
        key: LaneKey,
        budget: &RebuildBudget,
        progress: impl FnMut(u64, u64),
    ) -> Result<u64, LaneError> {
        self.inner.pool.refresh().await;
        self.lane(key).ok_or(LaneError::Closed)?.rebuild_within(budget, progress).await
    }

    /// Returns the bytes that scrub has read in the open lanes, and the amount of corruption it found.
    #[must_use]
    pub fn scrub_totals(&self) -> (u64, u64) {
        let lanes = self.inner.lanes.borrow();
        lanes.values().map(Lane::scrub_totals).fold((0, 0), |sum, lane| (sum.0 + lane.0, sum.1 + lane.1))
    }

    /// Returns the scrub progress of each open lane; empty if scrub is disabled.
    #[must_use]
    pub fn scrubs(&self) -> BTreeMap<LaneKey, ScrubProgress> {
        if self.inner.config.scrub_bytes_per_second == 0 {
            return BTreeMap::new();
        }
        self.inner.lanes.borrow().iter().map(|(key, lane)| (*key, lane.scrub_progress())).collect()
    }

    /// Returns the report of an open lane, including one that was never written.
    #[must_use]
    pub fn report(&self, key: LaneKey) -> Option<LaneReport> {
        self.lane(key).map(|lane| lane.report()).or_else(|| Some(self.unwritten(key)?.report()))
    }

    /// Returns a report for each open lane.
    #[must_use]
    pub fn reports(&self) -> BTreeMap<LaneKey, LaneReport> {
        let (lanes, unwritten) = (self.inner.lanes.borrow(), self.inner.unwritten.borrow());
        let unwritten = unwritten.iter().map(|(key, unwritten)| (*key, unwritten.report()));
        unwritten.chain(lanes.iter().map(|(key, lane)| (*key, lane.report()))).collect()
    }
}

/// Scrubs the lanes one at a time, repeatedly, until `lane_set` is dropped.
async fn scrub<E: Env, D: Disk>(env: E, lane_set: Weak<Inner<E, D>>, bytes_per_second: u64) {
    let mut started = BTreeMap::new();
    loop {
        env.sleep_until(env.now().plus(SCRUB_POLL_INTERVAL)).await;
        let Some(inner) = lane_set.upgrade() else { return };
        started.retain(|key, _| inner.lanes.borrow().contains_key(key));
        let last = |key: &LaneKey| started.get(key).copied();
        let is_due = |(key, _): &(&LaneKey, &PoolLane<E, D>)| {
            last(key).is_none_or(|last: Instant| env.now().since(last) >= SCRUB_PERIOD)
        };
        // Pick the least recently scrubbed lane. If a full pass exceeds the period, the first lane would
        // otherwise starve the last.
        let next = {
            let lanes = inner.lanes.borrow();
            let next = lanes.iter().filter(is_due).min_by_key(|(key, _)| last(key));
            next.map(|(key, lane)| (*key, lane.clone()))
        };
        // This reactor's share of the scrub rate is proportional to its number of lanes.
        let (local_lane_count, remote_lane_count) =
            (inner.lanes.borrow().len() as u64, inner.remote_lane_count.get() as u64);
        // Do not keep the lanes alive during the scrub or the sleep.
        drop(inner);
        if let Some((key, lane)) = next {
            started.insert(key, env.now());
            lane.scrub((bytes_per_second * local_lane_count / (local_lane_count + remote_lane_count)).max(1))
                .await;
        }
    }
}

/// Returns the lane ID in the names of the replicas of `key`.
#[must_use]
pub const fn lane_of(key: LaneKey) -> LaneId {
    LaneId { key, index: 0 }
}
