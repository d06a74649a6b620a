//! The lanes of one reactor, indexed by [`LaneKey`], over a pool of devices.
//!
//! One reactor of a node owns the pool. Lanes may run on that reactor or on others ([`AnyPool::remote`]), and
//! other reactors access their volumes by message. A volume group that spans several reactors has one lane on
//! each.

mod budget;
mod dedup;
mod placement;
mod scrub;
mod unseen;
mod unwritten;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_env::spawn::yield_now;
use ashlar_env::units::VolumeId;
use ashlar_env::{Disk, Env};
use placement::Opening;
use uuid::Uuid;

use crate::chunks::{Chunks, StoreError};
use crate::dedup::Domains;
use crate::ids::{ChunkId, LaneId, LaneKey, SnapshotNumber};
use crate::lane::{
    Compression, Lane, LaneConfig, LaneError, LaneReport, RebuildBudget, Recovery, ReplicationStatus,
    ScrubProgress, VolumeDisk,
};
use crate::log::LogError;
use crate::remote::{AnyPool, AnyStore, PeerPools};
use crate::segment::ReplicaError;
use crate::store::pool::{Pool, PoolError};
use crate::store::{ChunkStore, reserve_slots};
use crate::stripe::Code;
pub use placement::LanePlacement;
pub use unseen::{UnseenReader, UnseenReplica};
use unwritten::Unwritten;
pub use unwritten::{UnwrittenDisk, UnwrittenLane};

/// A lane in a pool, with one store per replica.
pub type PoolLane<E, D> = Lane<E, AnyStore<E, D>>;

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
    lanes: RefCell<BTreeMap<LaneKey, PoolLane<E, D>>>,
    /// Lanes that the control state records as never written. One that is being materialized is also in
    /// `lanes`.
    unwritten: RefCell<BTreeMap<LaneKey, Rc<Unwritten>>>,
    /// Number of lanes on the node's other reactors.
    remote_lane_count: Cell<usize>,
    /// The lanes that are declared, whether or not they are open.
    placements: RefCell<BTreeMap<LaneKey, LanePlacement>>,
    peer_pools: RefCell<Option<Rc<dyn PeerPools>>>,
    domains: RefCell<Option<Rc<dyn Domains>>>,
    /// The erasure codes of the lanes that have not been materialized.
    pending_codes: RefCell<BTreeMap<LaneKey, Code>>,
    /// The lanes that have failed to load their segment table while they served hosts. Their next opening loads it
    /// first, so that a lane with an unreadable table stays closed, and does not open and stop in a loop.
    failed_loads: RefCell<BTreeSet<LaneKey>>,
}

impl<E: Env, D: Disk> LaneSet<E, D> {
    /// Creates an empty set of lanes over a new, empty pool of `cluster`. `config` applies to each lane,
    /// except that its leaf cache limit is shared by all lanes.
    #[must_use]
    pub fn new(env: E, cluster: Uuid, config: LaneConfig) -> Self {
        let pool = AnyPool::Local(Pool::new(&env, cluster));
        Self::with_pool(env, pool, config)
    }

    /// Creates an empty set of lanes over `pool`.
    #[must_use]
    pub fn with_pool(env: E, pool: AnyPool<E, D>, config: LaneConfig) -> Self {
        let lanes = RefCell::default();
        let unwritten = RefCell::default();
        let remote_lane_count = Cell::new(0);
        let (placements, peer_pools, domains) = Default::default();
        let inner = Rc::new(Inner {
            env,
            pool,
            config,
            lanes,
            unwritten,
            remote_lane_count,
            placements,
            peer_pools,
            domains,
            pending_codes: RefCell::default(),
            failed_loads: RefCell::default(),
        });
        inner.env.spawn(budget::run(inner.env.clone(), Rc::downgrade(&inner)));
        if config.scrub_bytes_per_second > 0 {
            inner.env.spawn(scrub::run(inner.env.clone(), Rc::downgrade(&inner)));
        }
        Self { inner }
    }

    /// Sets the GC reserve of `store` and adds it to the pool like [`Pool::add`].
    ///
    /// # Errors
    /// [`PoolError`]; the pool is then unchanged.
    pub async fn add(&self, store: ChunkStore<E, D>) -> Result<Vec<ChunkId>, PoolError> {
        store.set_reserve(reserve_slots(store.info().slots));
        self.pool().add(store).await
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

    /// Returns all lanes that have chunks in the pool, whether or not they are open on any reactor.
    ///
    /// # Panics
    /// If the pool is on another reactor.
    #[must_use]
    pub fn stored_lanes(&self) -> BTreeSet<LaneKey> {
        self.pool().lane_keys()
    }

    /// Returns the open lanes, including those that were never written.
    #[must_use]
    pub fn open_lanes(&self) -> Vec<LaneKey> {
        let lanes = self.inner.lanes.borrow();
        let unwritten = self.inner.unwritten.borrow();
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

    /// Recovers a [declared](Self::declare) lane.
    ///
    /// # Errors
    /// See [`Lane::open_with`].
    pub async fn open(&self, key: LaneKey) -> Result<Recovery, LaneError> {
        let Opening { stores, coordinator, config } = self.prepare(key).await?;
        let opened = Lane::open_with(self.inner.env.clone(), stores, lane_of(key), coordinator, config);
        let (lane, recovery) = Box::pin(opened).await?;
        self.insert(key, &lane);
        Ok(recovery)
    }

    /// Creates an empty volume, and its [declared](Self::declare) lane if that is not open.
    ///
    /// # Errors
    /// [`LaneError::Exists`], or as [`Lane::open_or_create`].
    pub async fn create_volume(
        &self,
        key: LaneKey,
        id: VolumeId,
        size_bytes: u64,
        compression: Compression,
    ) -> Result<(), LaneError> {
        if let Some(unwritten) = self.unwritten_when_idle(key).await
            && self.lane(key).is_none()
        {
            return unwritten.add(id, size_bytes);
        }
        self.lane_for_volume(key, compression).await?.create_volume(id, size_bytes).await.map(drop)
    }

    /// Creates an empty thick volume, and its lane if necessary. If the space cannot
    /// be reserved, has the other lanes reclaim space and retries.
    ///
    /// # Errors
    /// As [`Self::create_volume`]; [`LaneError::ReservationRefused`].
    pub async fn create_thick_volume(
        &self,
        key: LaneKey,
        id: VolumeId,
        size_bytes: u64,
        compression: Compression,
    ) -> Result<(), LaneError> {
        let lane = self.lane_for_volume(key, compression).await?;
        let mut created = lane.create_thick_volume(id, size_bytes).await;
        if matches!(created, Err(LaneError::ReservationRefused { .. })) {
            self.reclaim_space(Some(key)).await;
            created = lane.create_thick_volume(id, size_bytes).await;
        }
        created.map(drop)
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
        compression: Compression,
    ) -> Result<PoolLane<E, D>, LaneError> {
        self.materialize(key).await?;
        match self.lane(key) {
            Some(lane) => Ok(lane),
            None => self.create(key, compression).await,
        }
    }

    /// Creates a lane, or opens what an interrupted creation has left.
    async fn create(&self, key: LaneKey, compression: Compression) -> Result<PoolLane<E, D>, LaneError> {
        let Opening { stores, coordinator, config } = self.prepare(key).await?;
        let opened = Lane::open_or_create(self.inner.env.clone(), stores, lane_of(key), coordinator, config);
        let lane = Box::pin(opened).await.map_err(|error| match error {
            // A node may be missing only until it has reconnected.
            LaneError::Store(StoreError::NoDevice)
            | LaneError::Log(LogError::Failed(ReplicaError { error: StoreError::NoDevice, .. })) => {
                LaneError::Unavailable("too few replicas are reachable".into())
            }
            error => error,
        })?;
        self.insert(key, &lane);
        if lane.report().compression != compression {
            lane.set_compression(compression).await?;
        }
        Ok(lane)
    }

    fn insert(&self, key: LaneKey, lane: &PoolLane<E, D>) {
        self.inner.lanes.borrow_mut().insert(key, lane.clone());
        self.inner.failed_loads.borrow_mut().remove(&key);
        lane.set_leaves_max(self.inner.initial_leaves());
        self.inner.domains.borrow().iter().for_each(|domains| lane.set_domains(Rc::clone(domains)));
        if let Some(code) = self.inner.pending_codes.borrow_mut().remove(&key) {
            lane.set_erasure_code(Some(code));
        }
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
        let lane = self.inner.lanes.borrow_mut().remove(&key)?;
        if !lane.is_loaded() && matches!(lane.failure(), Some(LaneError::Unavailable(_))) {
            self.inner.failed_loads.borrow_mut().insert(key);
        }
        Some(lane)
    }

    /// Sets the number of lanes on the node's other reactors, which share the leaf cache limit and the scrub
    /// rate.
    pub fn set_remote_lane_count(&self, count: usize) {
        self.inner.remote_lane_count.set(count);
    }

    /// Deletes a volume. Succeeds if it does not exist. The lane remains until its nodes discard it.
    ///
    /// # Errors
    /// An error from the log or a store.
    pub async fn delete_volume(&self, key: LaneKey, id: VolumeId) -> Result<(), LaneError> {
        if let Some(unwritten) = self.unwritten_when_idle(key).await {
            unwritten.remove(id);
        }
        let Some(lane) = self.lane(key) else { return Ok(()) };
        let Some(number) = lane.number_of(id) else { return Ok(()) };
        lane.delete_volume(number).await
    }

    /// Checkpoints and closes a lane, if it is open.
    ///
    /// # Errors
    /// The checkpoint's error. The lane is closed nevertheless, and no acknowledged write is lost.
    pub async fn close_lane(&self, key: LaneKey) -> Result<(), LaneError> {
        let Some(lane) = self.remove(key).await else { return Ok(()) };
        lane.close().await
    }

    /// Closes a lane without a checkpoint, because storage that it needs is unavailable. Its volumes return
    /// errors until it is reopened.
    pub async fn take_offline(&self, key: LaneKey) {
        if let Some(lane) = self.remove(key).await {
            lane.abandon().await;
        }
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

    /// Creates a volume that inherits all its blocks, and its lane if necessary.
    ///
    /// # Errors
    /// As [`Self::create_volume`].
    pub async fn create_inherited_volume(
        &self,
        key: LaneKey,
        id: VolumeId,
        size_bytes: u64,
        parent: VolumeId,
        compression: Compression,
    ) -> Result<(), LaneError> {
        let lane = self.lane_for_volume(key, compression).await?;
        lane.create_inherited(id, size_bytes, parent).await.map(drop)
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

    /// Returns the replication status of each open lane, unless it is unknown. Other tasks run meanwhile.
    pub async fn replication(&self) -> BTreeMap<LaneKey, ReplicationStatus> {
        let mut all = BTreeMap::new();
        for key in self.open_lanes() {
            let status = self.updated_lane(key).await.map(|lane| lane.replication_status());
            all.extend(status.filter(|status| !status.is_unknown).map(|status| (key, status)));
        }
        all
    }

    /// Returns lane `key` like [`Self::lane`], in a new step and after [`Lane::update_status`].
    pub async fn updated_lane(&self, key: LaneKey) -> Option<PoolLane<E, D>> {
        yield_now().await;
        self.lane(key)?.update_status().await;
        self.lane(key)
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

    /// Returns a report for each open lane. Other tasks run meanwhile.
    pub async fn reports(&self) -> BTreeMap<LaneKey, LaneReport> {
        let mut all = BTreeMap::new();
        for key in self.open_lanes() {
            self.updated_lane(key).await;
            all.extend(self.report(key).map(|report| (key, report)));
        }
        all
    }
}

/// Returns the lane ID in the names of the replicas of `key`.
#[must_use]
pub const fn lane_of(key: LaneKey) -> LaneId {
    LaneId { key, index: 0 }
}
