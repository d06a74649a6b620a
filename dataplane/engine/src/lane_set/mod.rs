//! The groups of one reactor: a lane per group ID, over a pool of devices.
//!
//! One reactor of a node owns the pool. Groups may run on that reactor or on others ([`LaneSet::remote`]), and
//! other reactors access their volumes by message. A volume group that spans several reactors appears here as
//! one group per lane.

mod unwritten;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_env::units::VolumeId;
use ashlar_env::{Disk, Env, Instant};
use uuid::Uuid;

use crate::chunks::{Chunks, StoreError};
use crate::ids::{LaneId, LaneKey, SegmentKind};
use crate::lane::{
    Compression, Lane, LaneConfig, LaneError, LaneReport, Recovery, ReplicationStatus, ScrubProgress,
    SnapshotNumber, VolumeDisk,
};
use crate::log::{Coordinator, LocalCoordinator};
use crate::remote::{AnyPool, AnyStore, ReadHandles, RemotePool};
use crate::segment::REPLICAS_MAX;
use crate::store::ChunkStore;
use crate::store::pool::{Added, Pool, PoolError};
use unwritten::Unwritten;
pub use unwritten::{UnwrittenDisk, UnwrittenLane};

/// Minimum number of map leaves that each group may cache, regardless of the number of groups.
const LEAVES_MIN: usize = 16;

/// Minimum interval between the starts of two scrubs of a group.
const SCRUB_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// Interval at which the scrub task checks for a group that is due.
const SCRUB_LOOK: Duration = Duration::from_secs(5);

/// The lane of a group in a pool, with one store per replica.
pub type PoolLane<E, D> = Lane<E, AnyStore<E, D>>;

/// Maximum replica count of a group.
pub const LANE_REPLICAS_MAX: usize = 3;
const _: () = assert!(LANE_REPLICAS_MAX <= REPLICAS_MAX);

/// Maximum number of attempts to open a group when devices fail during recovery.
const OPEN_TRIES: usize = 3;

/// The groups of a reactor. Clones share state.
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
    /// Groups that the control state records as never written. One that is being materialized also has a
    /// lane.
    unwritten: RefCell<BTreeMap<LaneKey, Rc<Unwritten>>>,
    /// Number of groups on the node's other reactors.
    elsewhere: Cell<usize>,
}

impl<E: Env, D: Disk> LaneSet<E, D> {
    /// Creates an empty set of groups over a new, empty pool of `cluster`. `config` applies to each group,
    /// except that its leaf cache limit is shared by all groups.
    #[must_use]
    pub fn new(env: E, cluster: Uuid, config: LaneConfig) -> Self {
        let pool = AnyPool::Local(Pool::new(&env, cluster));
        Self::over(env, pool, config)
    }

    /// Creates an empty set of groups over a pool on another reactor.
    #[must_use]
    pub fn remote(env: E, pool: RemotePool, config: LaneConfig) -> Self {
        Self::over(env, AnyPool::Remote(pool, ReadHandles::default()), config)
    }

    fn over(env: E, pool: AnyPool<E, D>, config: LaneConfig) -> Self {
        let coordinator: Rc<dyn Coordinator> = Rc::new(LocalCoordinator::default());
        let coordinator = RefCell::new(coordinator);
        let (lanes, unwritten, elsewhere) = (RefCell::default(), RefCell::default(), Cell::new(0));
        let inner = Rc::new(Inner { env, pool, config, coordinator, lanes, unwritten, elsewhere });
        if config.scrub_bytes_per_second > 0 {
            inner.env.spawn(scrub(inner.env.clone(), Rc::downgrade(&inner), config.scrub_bytes_per_second));
        }
        Self { inner }
    }

    /// Sets the coordinator for groups that are created or opened from now on. The default in-memory
    /// coordinator suffices for unreplicated groups.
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
            AnyPool::Remote(_, near) => Some(near),
        }
    }

    /// Returns all groups that have chunks in the pool, whether or not they are open on any reactor.
    ///
    /// # Panics
    /// If the pool is on another reactor.
    #[must_use]
    pub fn stored_lanes(&self) -> BTreeSet<LaneKey> {
        self.pool().list(None).into_iter().map(|stat| stat.id.lane.key).collect()
    }

    /// Returns the open groups, including those that were never written and have no lane.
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

    /// Returns the lane of an open group.
    #[must_use]
    pub fn lane(&self, key: LaneKey) -> Option<PoolLane<E, D>> {
        self.inner.lanes.borrow().get(&key).cloned()
    }

    /// Recovers a group from the pool, inferring its replica count from its chunks.
    ///
    /// # Errors
    /// See [`Lane::open`].
    pub async fn open(&self, key: LaneKey) -> Result<Recovery, LaneError> {
        self.open_with(key, None).await
    }

    /// Recovers a group with `copies` replicas, some of which may be missing.
    ///
    /// # Errors
    /// See [`Lane::open_with`].
    pub async fn open_replicated(&self, key: LaneKey, copies: usize) -> Result<Recovery, LaneError> {
        self.open_with(key, Some(copies)).await
    }

    async fn open_with(&self, key: LaneKey, copies: Option<usize>) -> Result<Recovery, LaneError> {
        let inner = &self.inner;
        let mut tries = 0;
        let (lane, copies, recovery) = loop {
            tries += 1;
            let (env, stores) = (inner.env.clone(), inner.pool.enter(lane_of(key), copies).await);
            let copies = stores.len();
            let coordinator = self.coordinator();
            match Lane::open_with(env, stores, lane_of(key), coordinator, inner.config).await {
                // A device failed during recovery. Retry without it.
                Err(LaneError::Store(error))
                    if copies > 1 && error.is_device_error() && tries < OPEN_TRIES => {}
                opened => {
                    let (lane, recovery) = opened?;
                    break (lane, copies, recovery);
                }
            }
        };
        inner.lanes.borrow_mut().insert(key, lane.clone());
        if copies > 1 {
            inner.pool.delete_shadowed(key).await;
        }
        self.share_cache();
        // Do this before opening the next group, which may need the slot.
        lane.release_empty_log_segments().await;
        Ok(recovery)
    }

    /// Deletes all remaining chunks of a group that is not open.
    ///
    /// # Errors
    /// The first error from a store.
    pub async fn discard(&self, key: LaneKey) -> Result<(), LaneError> {
        self.coordinator().forget(lane_of(key));
        Ok(self.inner.pool.discard(lane_of(key)).await?)
    }

    /// Creates an empty volume, and its unreplicated group if that does not exist.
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

    /// Creates an empty volume. If its group does not exist, creates it with `copies` replicas on distinct
    /// devices.
    ///
    /// # Errors
    /// As [`Self::create_volume`]; [`StoreError::NoDevice`] if there are too few devices.
    pub async fn create_replicated_volume(
        &self,
        key: LaneKey,
        copies: usize,
        id: VolumeId,
        size_bytes: u64,
        compression: Compression,
    ) -> Result<(), LaneError> {
        if let Some(unwritten) = self.unwritten_at_rest(key).await
            && self.lane(key).is_none()
        {
            return unwritten.add(id, size_bytes);
        }
        let lane = self.lane_for_volume(key, copies, compression).await?;
        let made = lane.create_volume(id, size_bytes).await;
        if made.is_err() && lane.report().volumes.is_empty() {
            self.delete(key).await?;
        }
        made.map(|_| ())
    }

    /// Creates an empty thick volume, and its group with `copies` replicas if necessary. If the space cannot
    /// be reserved, has the other groups reclaim space and retries.
    ///
    /// # Errors
    /// As [`Self::create_replicated_volume`]; [`LaneError::ReservationRefused`].
    pub async fn create_thick_volume(
        &self,
        key: LaneKey,
        copies: usize,
        id: VolumeId,
        size_bytes: u64,
        compression: Compression,
    ) -> Result<(), LaneError> {
        let lane = self.lane_for_volume(key, copies, compression).await?;
        let mut made = lane.create_thick_volume(id, size_bytes).await;
        if matches!(made, Err(LaneError::ReservationRefused { .. })) {
            self.make_space(Some(key)).await;
            made = lane.create_thick_volume(id, size_bytes).await;
        }
        if made.is_err() && lane.report().volumes.is_empty() {
            self.delete(key).await?;
        }
        made.map(|_| ())
    }

    /// Has all groups except `but` reclaim as much space as they can.
    pub async fn make_space(&self, but: Option<LaneKey>) {
        let lanes: Vec<_> =
            self.inner.lanes.borrow().iter().map(|(key, lane)| (*key, lane.clone())).collect();
        for (_, lane) in lanes.into_iter().filter(|(key, _)| Some(*key) != but) {
            // Best effort: a group that fails simply reclaims nothing.
            let _ = lane.reclaim_space().await;
        }
    }

    /// Returns the lane in which a volume is to be created, and creates it if the group has none.
    async fn lane_for_volume(
        &self,
        key: LaneKey,
        copies: usize,
        compression: Compression,
    ) -> Result<PoolLane<E, D>, LaneError> {
        self.materialize(key).await?;
        match self.lane(key) {
            Some(lane) => Ok(lane),
            None => self.create(key, copies, copies, compression).await,
        }
    }

    /// Creates a lane of `copies` replicas, if at least `devices_min` devices accept chunks.
    async fn create(
        &self,
        key: LaneKey,
        copies: usize,
        devices_min: usize,
        compression: Compression,
    ) -> Result<PoolLane<E, D>, LaneError> {
        let inner = &self.inner;
        let (env, mut stores) = (inner.env.clone(), inner.pool.enter(lane_of(key), Some(copies)).await);
        if devices_min > 1 && !stores[0].can_hold(devices_min - 1) {
            return Err(StoreError::NoDevice.into());
        }
        let left: Vec<_> = stores.iter().flat_map(|store| store.list(Some(key))).collect();
        if left.iter().any(|stat| stat.id.kind == SegmentKind::Checkpoint) {
            return Err(LaneError::Unavailable("the group has data on devices and is not open".into()));
        }
        if !left.is_empty() {
            // These segments were being created while the group was deleted. Without a checkpoint they are
            // unreadable.
            self.discard(key).await?;
            stores = inner.pool.enter(lane_of(key), Some(copies)).await;
        }
        let made = Lane::create_with(env, stores, lane_of(key), self.coordinator(), inner.config).await;
        let lane = match made {
            Ok(lane) => lane,
            // The group had an earlier writer, so this call must not delete its chunks.
            Err(error @ LaneError::Store(StoreError::Fenced { .. })) => return Err(error),
            Err(error) => {
                // Remove the partial lane. If that fails too, the next startup finds it.
                let _ = self.discard(key).await;
                return Err(error);
            }
        };
        if compression != Compression::None {
            lane.set_compression(compression).await?;
        }
        inner.lanes.borrow_mut().insert(key, lane.clone());
        self.share_cache();
        Ok(lane)
    }

    /// Sets the number of groups on the node's other reactors, which share the leaf cache limit and the scrub
    /// rate.
    pub fn set_remote_lane_count(&self, groups: usize) {
        self.inner.elsewhere.set(groups);
        self.share_cache();
    }

    /// Divides the leaf cache limit equally among the groups.
    fn share_cache(&self) {
        let lanes = self.inner.lanes.borrow();
        let each = self.inner.config.leaves_max / (lanes.len() + self.inner.elsewhere.get()).max(1);
        lanes.values().for_each(|lane| lane.set_leaves_max(each.max(LEAVES_MIN)));
    }

    /// Deletes a volume, and its group if it was the last volume. Succeeds if the volume does not exist.
    ///
    /// # Errors
    /// An error from the log or a store.
    pub async fn delete_volume(&self, key: LaneKey, id: VolumeId) -> Result<(), LaneError> {
        let unwritten = self.unwritten_at_rest(key).await;
        let was_in_memory = unwritten.as_ref().is_some_and(|unwritten| unwritten.remove(id));
        let others_in_memory = unwritten.is_some_and(|unwritten| unwritten.has_volumes());
        let is_empty = |lane: PoolLane<E, D>| lane.report().volumes.is_empty();
        if was_in_memory && !others_in_memory && self.lane(key).is_none_or(is_empty) {
            return self.delete(key).await;
        }
        let Some(lane) = self.lane(key) else { return Ok(()) };
        if let Some(number) = lane.number_of(id) {
            if lane.report().volumes.len() == 1 && !others_in_memory {
                return self.delete(key).await;
            }
            lane.delete_volume(number).await?;
        }
        Ok(())
    }

    /// Deletes a group and all its data.
    async fn delete(&self, key: LaneKey) -> Result<(), LaneError> {
        self.take_offline(key).await;
        self.discard(key).await
    }

    /// Closes a group without a checkpoint, because storage that it needs is unavailable. Its volumes return
    /// errors until it is reopened.
    pub async fn take_offline(&self, key: LaneKey) {
        if self.unwritten_at_rest(key).await.is_some() {
            self.inner.unwritten.borrow_mut().remove(&key);
        }
        let lane = self.inner.lanes.borrow_mut().remove(&key);
        if let Some(lane) = lane {
            lane.abandon().await;
        }
        self.share_cache();
    }

    /// Closes the groups that reject writes after a device failure, except those in `stay`. Returns the
    /// closed groups.
    pub async fn take_failed_offline(&self, stay: &BTreeSet<LaneKey>) -> Vec<LaneKey> {
        let failed = |lane: &PoolLane<E, D>| lane.failure().is_some();
        let groups: Vec<_> = {
            let lanes = self.inner.lanes.borrow();
            let closes = |(key, lane): &(&LaneKey, &PoolLane<E, D>)| failed(lane) && !stay.contains(key);
            lanes.iter().filter(closes).map(|(key, _)| *key).collect()
        };
        for key in &groups {
            self.take_offline(*key).await;
        }
        groups
    }

    /// Returns the open groups that need a segment without a replica on any device in the pool.
    pub async fn with_unreachable_data(&self) -> Vec<LaneKey> {
        self.inner.pool.look().await;
        let lanes = self.inner.lanes.borrow().clone();
        let mut groups = Vec::new();
        for (key, lane) in lanes {
            if lane.has_unreachable_data().await {
                groups.push(key);
            }
        }
        groups
    }

    /// Returns a volume as a disk with blocks of `block_bytes`. Returns `None` for a group that was never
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
        let lane = self.lane(key).ok_or(LaneError::NoVolume)?;
        let of = lane.number_of(from).ok_or(LaneError::NoVolume)?;
        lane.clone_volume(to, snapshot, of).await.map(|_| ())
    }

    /// Checkpoints and closes all groups, so that the next startup has no log to replay.
    pub async fn close(&self) {
        self.inner.unwritten.borrow_mut().clear();
        let lanes = std::mem::take(&mut *self.inner.lanes.borrow_mut());
        for lane in lanes.into_values() {
            // Acknowledged writes are in the log, so a failed checkpoint only lengthens the next startup.
            let _ = lane.close().await;
        }
    }

    /// Returns the replication status of each open group.
    #[must_use]
    pub fn replication(&self) -> BTreeMap<LaneKey, ReplicationStatus> {
        self.inner.lanes.borrow().iter().map(|(key, lane)| (*key, lane.replication_status())).collect()
    }

    /// Rebuilds missing replicas, one group at a time. Calls `progress` with the bytes done and the total
    /// bytes. Returns the number of replicas rebuilt.
    ///
    /// # Errors
    /// The error of the first group that could not be rebuilt, after all groups have been tried.
    pub async fn rebuild(&self, mut progress: impl FnMut(u64, u64)) -> Result<u64, LaneError> {
        self.inner.pool.look().await;
        let lanes: Vec<_> = self.inner.lanes.borrow().values().cloned().collect();
        let left = |from: usize| {
            lanes[from..].iter().map(|lane| lane.replication_status().degraded_bytes).sum::<u64>()
        };
        let (mut before, mut made, mut failed) = (0, 0, Ok(()));
        for (at, lane) in lanes.iter().enumerate() {
            let others = left(at + 1);
            let mut mine = 0;
            let rebuilt = lane.rebuild(|done, total| {
                mine = done;
                progress(before + done, before + total + others);
            });
            match rebuilt.await {
                Ok(replicas) => made += replicas,
                // A group that was deleted in the meantime needs no rebuild.
                Err(LaneError::Closed) => {}
                Err(error) => failed = failed.and(Err(error)),
            }
            before += mine;
        }
        failed.map(|()| made)
    }

    /// Returns the bytes that scrub has read in the open groups, and the amount of corruption it found.
    #[must_use]
    pub fn scrub_totals(&self) -> (u64, u64) {
        let lanes = self.inner.lanes.borrow();
        lanes.values().map(Lane::scrub_totals).fold((0, 0), |sum, lane| (sum.0 + lane.0, sum.1 + lane.1))
    }

    /// Returns the scrub progress of each open group; empty if scrub is disabled.
    #[must_use]
    pub fn scrubs(&self) -> BTreeMap<LaneKey, ScrubProgress> {
        if self.inner.config.scrub_bytes_per_second == 0 {
            return BTreeMap::new();
        }
        self.inner.lanes.borrow().iter().map(|(key, lane)| (*key, lane.scrub_progress())).collect()
    }

    /// Returns a report for each open group.
    #[must_use]
    pub fn reports(&self) -> BTreeMap<LaneKey, LaneReport> {
        let (lanes, unwritten) = (self.inner.lanes.borrow(), self.inner.unwritten.borrow());
        let unwritten = unwritten.iter().map(|(key, unwritten)| (*key, unwritten.report()));
        unwritten.chain(lanes.iter().map(|(key, lane)| (*key, lane.report()))).collect()
    }
}

/// Returns the GC reserve, in slots, of a store with `slots` slots. 12 slots cover one round of compaction
/// and checkpointing before it frees space; 1/128 of the store covers the maps, which grow with the data. See
/// `lane/checkpoint/headroom.rs`.
#[must_use]
pub fn reserve_slots(slots: u32) -> u32 {
    12 + slots / 128
}

/// Scrubs the groups one at a time, repeatedly, until `groups` is dropped.
async fn scrub<E: Env, D: Disk>(env: E, groups: Weak<Inner<E, D>>, bytes_per_second: u64) {
    let mut begun = BTreeMap::new();
    loop {
        env.sleep_until(env.now().plus(SCRUB_LOOK)).await;
        let Some(inner) = groups.upgrade() else { return };
        begun.retain(|key, _| inner.lanes.borrow().contains_key(key));
        let last = |key: &LaneKey| begun.get(key).copied();
        let is_due = |(key, _): &(&LaneKey, &PoolLane<E, D>)| {
            last(key).is_none_or(|last: Instant| env.now().since(last) >= SCRUB_PERIOD)
        };
        // Pick the least recently scrubbed group. If a full pass exceeds the period, the first group would
        // otherwise starve the last.
        let next = {
            let lanes = inner.lanes.borrow();
            let next = lanes.iter().filter(is_due).min_by_key(|(key, _)| last(key));
            next.map(|(key, lane)| (*key, lane.clone()))
        };
        // This reactor's share of the scrub rate is proportional to its number of groups.
        let (here, elsewhere) = (inner.lanes.borrow().len() as u64, inner.elsewhere.get() as u64);
        // Do not keep the groups alive during the scrub or the sleep.
        drop(inner);
        if let Some((key, lane)) = next {
            begun.insert(key, env.now());
            lane.scrub((bytes_per_second * here / (here + elsewhere)).max(1)).await;
        }
    }
}

const fn lane_of(key: LaneKey) -> LaneId {
    LaneId { key, index: 0 }
}
