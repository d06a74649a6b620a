//! A pool: the chunk stores of one node, presented as a single store.
//!
//! A new chunk goes to a store that has no other replica of the same segment (`placement.rs`); without such a
//! store, creation fails. The pool only decides and records: each store lives on the reactor that drives it
//! (`device.rs`), and reads and appends go there directly. Fences
//! are raised on every store, wherever a writer's chunks are. A store that joins the pool merges its fences
//! with the pool's before it receives a chunk.
//!
//! A store is *drained* before its device is removed ([`Pool::drain`]): it accepts no new chunks, and its
//! sealed chunks move to other stores while remaining readable. Open chunks stay until their writer seals or
//! deletes them.
//!
//! Lanes can reserve slots with [`Chunks::reserve_space`]. When no slot is free, a lane sends a GC request to
//! the other lanes with [`Chunks::request_gc`].

mod capacity;
mod chunk;
mod device;
mod drain;
mod error;
mod fencing;
mod gc_requests;
mod lane_ops;
mod locations;
mod placement;
mod replica_store;
mod reservation;
mod shadowed;
mod timeouts;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, ready};
use std::rc::Rc;

use ashlar_env::spawn::yield_now;
use ashlar_env::sync::{DetachOnDrop, Detacher, WaitList};
use ashlar_env::{Disk, Env};
use smallvec::SmallVec;
use uuid::Uuid;

use super::status::ChunkRecord;
use super::table::first_of;
use super::{Attachment, ChunkStore, Driver};
use crate::chunks::{
    ChunkStat, Chunks, GcResponse, Indexes, Inventory, Reservation, Reserve, StoreError, StoreInfo,
    revision_of,
};
use crate::ids::{ChunkId, CreationNumber, Epoch, LaneId, LaneKey, ReplicaSet, SegmentId, SegmentSecret};
use crate::protocol::PAGE_CHUNKS_MAX;
use crate::slices::{self, SLICE_ITEMS};
pub use capacity::Capacity;
use chunk::ChunkLocation;
pub use chunk::PoolChunk;
use device::Creation;
pub use device::PoolDevice;
pub use drain::{Drained, Progress};
pub use error::PoolError;
use fencing::LaneFences;
use gc_requests::GcRequests;
use locations::ChunkLocations;
use placement::{Candidate, FreeSlots, Pin, RecentChunks, Request, choose};
pub use replica_store::ReplicaStore;
use reservation::Reservations;
use timeouts::DeviceTimeouts;

/// A device with more than its slots divided by this free takes chunks in the place of an overused one.
const ROOM_DIVISOR: u32 = 8;

/// A pool of chunk stores. Clones refer to the same pool.
pub struct Pool<E, D> {
    inner: Rc<PoolInner<E, D>>,
}

impl<E, D> Clone for Pool<E, D> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

type InventorySource = Box<dyn Fn() -> Option<Inventory>>;

struct PoolInner<E, D> {
    env: E,
    id: Uuid,
    driver: Rc<Driver<E, D>>,
    stores: RefCell<Vec<Rc<PoolDevice<E, D>>>>,
    /// The removed devices whose drivers may still start requests on them, each as the lanes that have chunks there.
    detaching: RefCell<Vec<Rc<BTreeSet<LaneKey>>>>,
    /// The number of removed stores of this reactor that orphans still refer to.
    unreleased: Cell<usize>,
    detached: WaitList,
    locations: RefCell<ChunkLocations<E, D>>,
    reservations: RefCell<Reservations>,
    recent: RefCell<RecentChunks>,
    gc_requests: Rc<GcRequests>,
    fences: LaneFences,
    /// The indexes that each lane was last known to have here. If unknown, all count as active.
    indexes: RefCell<BTreeMap<LaneId, Indexes>>,
    inventory: RefCell<Option<InventorySource>>,
    /// Counts the changes that no owner has asked for.
    changes: Cell<u64>,
    detacher: Rc<Detacher>,
    /// Notified when a move or delete of a chunk completes.
    chunk_idle: WaitList,
}

/// Constraints on the device of a new chunk.
#[derive(Clone, Default)]
struct PlacementHint {
    /// For a new segment of a replicated log: the writer's epoch and the active replica indexes.
    log: Option<(Epoch, ReplicaSet)>,
    /// True if the writer itself asked for a slot of the reserve.
    is_urgent: bool,
    /// Devices to avoid.
    avoid: SmallVec<[Uuid; 4]>,
}

/// The result of adding a store to a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Added {
    /// Identical duplicates of chunks on other stores, each with the device it was deleted from. They result
    /// from an interrupted drain or a device failure.
    pub deleted: Vec<(Uuid, ChunkId)>,
    /// Chunks that differ from a chunk with the same ID on another store. Both are retained, and the pool
    /// uses the preferred one.
    pub differing: Vec<ChunkId>,
}

impl<E: Env, D: Disk> Pool<E, D> {
    /// Creates an empty pool that only the calling reactor uses.
    #[must_use]
    pub fn new(env: &E, id: Uuid) -> Self {
        Self::with_driver(Driver::alone(env), id)
    }

    /// Creates an empty pool on the reactor of `driver`.
    #[must_use]
    pub fn with_driver(driver: Rc<Driver<E, D>>, id: Uuid) -> Self {
        let inner = PoolInner {
            env: driver.env().clone(),
            id,
            stores: RefCell::default(),
            detaching: RefCell::default(),
            unreleased: Cell::default(),
            detached: WaitList::default(),
            locations: RefCell::default(),
            reservations: RefCell::default(),
            recent: RefCell::default(),
            gc_requests: Rc::default(),
            fences: LaneFences::default(),
            indexes: RefCell::default(),
            inventory: RefCell::default(),
            changes: Cell::default(),
            detacher: Detacher::start(driver.env()),
            chunk_idle: WaitList::default(),
            driver,
        };
        Self { inner: Rc::new(inner) }
    }

    /// Returns the driver of the pool's reactor.
    #[must_use]
    pub fn driver(&self) -> &Rc<Driver<E, D>> {
        &self.inner.driver
    }

    /// Returns the devices, in the order in which they were added.
    #[must_use]
    pub fn devices(&self) -> Vec<Rc<PoolDevice<E, D>>> {
        self.inner.stores.borrow().clone()
    }

    /// Returns the stores of [`Self::devices`], for tools that run on one reactor.
    ///
    /// # Panics
    /// If another reactor drives one of them.
    #[must_use]
    pub fn stores(&self) -> Vec<ChunkStore<E, D>> {
        self.devices().iter().map(|device| device.local().expect("this reactor drives the device")).collect()
    }

    /// Returns the number of devices that accept new chunks, whether or not they have free space.
    #[must_use]
    pub fn writable_devices(&self) -> usize {
        let stores = self.inner.stores.borrow();
        let unresponsive_devices = self.inner.unresponsive_devices();
        stores
            .iter()
            .filter(|store| store.is_open() && !unresponsive_devices.contains(&store.device()))
            .count()
    }

    /// Returns true if `device` accepts new chunks.
    #[must_use]
    pub fn accepts_chunks(&self, device: Uuid) -> bool {
        self.inner.store(device).is_ok_and(|store| store.is_open())
            && !self.inner.unresponsive_devices().contains(&device)
    }

    /// Returns the number of chunks that lanes have reserved but not yet created. Other lanes cannot use
    /// these free slots.
    #[must_use]
    pub fn reserved_chunks(&self) -> u64 {
        self.inner.outstanding()
    }

    /// Closes a store to new chunks. Its existing chunks stay.
    ///
    /// # Errors
    /// [`PoolError::Unknown`]
    pub fn close(&self, device: Uuid) -> Result<(), PoolError> {
        self.inner.store(device)?.set_closed(true);
        Ok(())
    }

    /// Adds a store of the pool's own reactor, and its chunks.
    ///
    /// # Errors
    /// As [`Self::adopt`].
    pub async fn add(&self, store: ChunkStore<E, D>) -> Result<Added, PoolError> {
        self.adopt(self.inner.driver.attach(store)).await
    }

    /// Adds a store of any reactor, and its chunks. Several stores may be added at once.
    ///
    /// # Errors
    /// [`PoolError`]; the store is then released. The pool may have adopted its fences, but none of its chunks.
    pub async fn adopt(&self, mut attachment: Attachment) -> Result<Added, PoolError> {
        let (inner, fences) = (&self.inner, std::mem::take(&mut attachment.fences));
        let store = PoolDevice::new(&inner.driver, &inner.detacher, attachment);
        let device = store.device();
        inner.fits(&store.info()).inspect_err(|_| inner.detach(&store, BTreeSet::new()))?;
        // From here on the store receives every new fence, but no chunks yet.
        inner.stores.borrow_mut().push(Rc::clone(&store));
        if let Err(error) = inner.share_fences(&fences).await {
            if !store.is_removed() {
                inner.remove(&store);
            }
            return Err(PoolError::Fences { device, error });
        }
        store.start_serving();
        let (mut added, mut after) = (Added::default(), None);
        loop {
            let page = store.page(after).await.ok().filter(|_| !store.is_removed());
            let page = page.ok_or(PoolError::Unknown { device })?;
            page.iter().for_each(|record| inner.register_chunk(&store, *record, &mut added));
            let Some(last) = page.get(PAGE_CHUNKS_MAX - 1) else { break };
            after = Some(last.stat.id);
            yield_now().await;
        }
        let mut timeouts = DeviceTimeouts::new(&inner.env);
        for (at, &(unused, id)) in added.deleted.iter().enumerate() {
            slices::pace(at, SLICE_ITEMS).await;
            // The device with the other chunk may have left meanwhile.
            let is_duplicate =
                inner.locations.borrow().get(&id).is_some_and(|other| other.device() != unused);
            if let (true, Ok(store)) = (is_duplicate, inner.store(unused)) {
                timeouts.wait(unused, store.evict(id)).await;
            }
        }
        store.set_closed(false);
        inner.note_change();
        Ok(added)
    }

    /// Returns the lanes that have chunks, including chunks being created. Does not iterate over the chunks.
    #[must_use]
    pub fn lane_keys(&self) -> BTreeSet<LaneKey> {
        self.inner.locations.borrow().lanes().map(|lane| lane.key).collect()
    }

    /// Returns the lanes that have chunks on `device`, including chunks being created there.
    pub async fn lanes_on(&self, device: Uuid) -> BTreeSet<LaneKey> {
        let mut lanes = BTreeSet::new();
        self.inner.select_on(device, |location| lanes.insert(location.id.lane.key).then_some(())).await;
        lanes
    }

    /// Removes a store from the pool. Without `force` the store must be empty. With `force` the pool forgets
    /// all its chunks at once, and returns their number. Their records are freed in the background.
    ///
    /// # Errors
    /// [`PoolError`]; the pool is then unchanged.
    pub fn remove(&self, device: Uuid, force: bool) -> Result<usize, PoolError> {
        let store = self.inner.store(device)?;
        let chunks = self.inner.locations.borrow().chunks_on(device);
        if !force && chunks > 0 {
            return Err(PoolError::NotEmpty { device, chunks });
        }
        self.inner.note_change();
        Ok(self.inner.remove(&store))
    }

    /// Waits until the drivers of the removed devices start no further request on them, and have released the idle ones.
    pub async fn wait_for_removals(&self) {
        let inner = &self.inner;
        inner
            .detached
            .wait_until(|| inner.detaching.borrow().is_empty() && inner.unreleased.get() == 0)
            .await;
    }

    fn begin_create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
        hint: PlacementHint,
    ) -> DetachOnDrop<Result<PoolChunk<E, D>, StoreError>> {
        let location = self.inner.claim(id);
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move {
            let location = location?;
            let reserve =
                if reserve == Reserve::None && inner.is_reserved(id) { Reserve::Gc } else { reserve };
            let created =
                inner.try_stores(&location, Creation::Chunk { id, epoch, secret, reserve }, &hint).await;
            let mut locations = inner.locations.borrow_mut();
            locations.set_pending(&location, None);
            match created {
                Ok((device, record)) => {
                    locations.set_device(&location, &device, record);
                    Ok(PoolChunk { location })
                }
                Err(error) => {
                    locations.remove(&location);
                    Err(error)
                }
            }
        })
    }
}

impl<E: Env, D: Disk> PoolInner<E, D> {
    /// Checks that a store is not yet in the pool and has a compatible geometry.
    fn fits(&self, new: &StoreInfo) -> Result<(), PoolError> {
        let stores = self.stores.borrow();
        for store in stores.iter() {
            let old = store.info();
            if old.device == new.device {
                return Err(PoolError::Present { device: new.device });
            }
            if old.chunk_bytes != new.chunk_bytes {
                let (device, pool) = (new.device, old.chunk_bytes);
                return Err(PoolError::ChunkSize { device, chunk_bytes: new.chunk_bytes, pool });
            }
        }
        let align = stores.iter().map(|store| store.info().align_bytes).max();
        match align {
            Some(pool) if new.align_bytes > pool => {
                Err(PoolError::Alignment { device: new.device, align_bytes: new.align_bytes, pool })
            }
            _ => Ok(()),
        }
    }

    /// Takes `store` and its chunks out of the pool, and returns their number. A chunk that is only being created or
    /// copied there stays: that operation picks another store, or leaves the chunk at its source.
    fn remove(self: &Rc<Self>, store: &Rc<PoolDevice<E, D>>) -> usize {
        let (device, is_local) = (store.device(), store.local().is_some());
        let mut lanes = self.locations.borrow().lanes_on(device);
        lanes.extend(store.shadowed.lanes());
        self.stores.borrow_mut().retain(|other| !Rc::ptr_eq(other, store));
        self.detach(store, lanes);
        self.fences.forget_device(device);
        slices::dispose_large(&self.detacher, store.shadowed.take());
        let orphans = self.locations.borrow_mut().forget_device(device);
        if orphans > 0 {
            self.start_purge(is_local);
        }
        orphans
    }

    /// Frees the orphans of a removed store in slices. If the store `is_local`, they keep its disk open.
    fn start_purge(self: &Rc<Self>, is_local: bool) {
        let mut after = self.locations.borrow_mut().purge(None);
        if after.is_none() {
            return;
        }
        self.unreleased.update(|count| count + usize::from(is_local));
        let pool = Rc::clone(self);
        self.env.spawn(async move {
            while after.is_some() {
                after = pool.locations.borrow_mut().purge(after);
                yield_now().await;
            }
            pool.unreleased.update(|count| count - usize::from(is_local));
            pool.detached.notify();
        });
    }

    /// Releases `store`. The fences of `lanes` wait until its driver has confirmed that.
    fn detach(self: &Rc<Self>, store: &PoolDevice<E, D>, lanes: BTreeSet<LaneKey>) {
        let Some(detached) = store.detach() else { return };
        let lanes = Rc::new(lanes);
        self.detaching.borrow_mut().push(Rc::clone(&lanes));
        let pool = Rc::clone(self);
        self.env.spawn(async move {
            detached.await;
            pool.detaching.borrow_mut().retain(|other| !Rc::ptr_eq(other, &lanes));
            pool.detached.notify();
        });
    }

    fn store(&self, device: Uuid) -> Result<Rc<PoolDevice<E, D>>, PoolError> {
        let stores = self.stores.borrow();
        let found = stores.iter().find(|store| store.device() == device);
        found.map(Rc::clone).ok_or(PoolError::Unknown { device })
    }

    /// Changes [`Pool::generation`].
    fn note_change(&self) {
        self.changes.update(|changes| changes + 1);
    }

    /// Returns the bit mask of the indexes of `lane` for which the pool takes new chunks.
    fn active_indexes(&self, lane: LaneId) -> u32 {
        self.indexes.borrow().get(&lane).map_or(u32::MAX, |indexes| indexes.active)
    }

    /// Returns the devices on which a chunk creation or a fence has timed out, provided that another device is
    /// responsive. They are avoided until that operation completes.
    fn unresponsive_devices(&self) -> SmallVec<[Uuid; 4]> {
        let stores = self.stores.borrow();
        let open = || stores.iter().filter(|store| store.is_open());
        let hangs =
            |store: &Rc<PoolDevice<E, D>>| store.is_unresponsive() || self.fences.is_behind(store.device());
        if open().all(hangs) {
            return SmallVec::new();
        }
        open().filter(|store| hangs(store)).map(|store| store.device()).collect()
    }

    /// Returns the chunk at `location`, unless it is being created or deleted, or is invisible to its lane.
    fn visible_stat(&self, location: &ChunkLocation<E, D>) -> Option<ChunkStat> {
        location.stat().filter(|_| !self.fences.hides(location.id.lane.key, location.device()))
    }

    /// Returns what `select` makes of the chunks on `device`, including those being created there. Works in slices.
    async fn select_on<T>(
        &self,
        device: Uuid,
        mut select: impl FnMut(&Rc<ChunkLocation<E, D>>) -> Option<T>,
    ) -> Vec<T> {
        let following = |last: Option<&Rc<ChunkLocation<E, D>>>, count| {
            self.locations.borrow().slice(last.map(|location| location.id), count)
        };
        slices::walk(SLICE_ITEMS, &following, &mut |location| {
            select(Some(location).filter(|it| it.is_on(device))?)
        })
        .await
    }

    /// Registers a chunk of a store that is being added. Of two chunks with the same ID the pool prefers, in
    /// this order: the sealed one (an open one was left by a failed writer); the one of the later epoch (it
    /// replaced the other while that device was missing); the one on a writable device (the other was moved
    /// off a failed device); the one that was registered first.
    fn register_chunk(&self, store: &Rc<PoolDevice<E, D>>, record: ChunkRecord, added: &mut Added) {
        let (stat, device) = (record.stat, store.device());
        let mut locations = self.locations.borrow_mut();
        let Some(location) = locations.get(&stat.id).map(Rc::clone) else {
            let location = ChunkLocation::new(stat.id);
            location.set(store, record);
            return locations.insert(location);
        };
        let other = location.get().map(|(_, other)| other.stat);
        let is_equal = stat.sealed.is_some() && other == Some(stat);
        let is_other_sealed = other.is_some_and(|other| other.sealed.is_some());
        // An open chunk may have a writer, whose appends name its place. It keeps that while its device is drained.
        let is_other_writable = self
            .store(location.device())
            .is_ok_and(|other| if is_other_sealed { other.is_open() } else { !other.info().failed });
        // The new store stays closed until all its chunks are registered, so `is_open` does not apply.
        let is_writable = !store.info().failed;
        let other_epoch = other.map_or(Epoch(0), |other| other.epoch);
        let is_better = (stat.sealed.is_some(), stat.epoch, is_writable)
            > (is_other_sealed, other_epoch, is_other_writable);
        let unused = if is_better { location.device() } else { device };
        if is_better {
            locations.set_device(&location, store, record);
        }
        if is_equal {
            added.deleted.push((unused, stat.id));
        } else {
            if let Ok(store) = self.store(unused) {
                store.shadowed.insert(stat.id);
            }
            added.differing.push(stat.id);
        }
    }

    /// Claims the ID of a new chunk.
    fn claim(&self, id: ChunkId) -> Result<Rc<ChunkLocation<E, D>>, StoreError> {
        let mut locations = self.locations.borrow_mut();
        if locations.get(&id).is_some_and(|location| !location.is_abandoned.get()) {
            return Err(StoreError::Exists);
        }
        let location = ChunkLocation::new(id);
        locations.insert(Rc::clone(&location));
        Ok(location)
    }

    /// Tries the stores, best first, until one accepts the chunk or returns an error that every store would
    /// return.
    ///
    /// A device that fails during creation may still hold the chunk, open and empty, and recovery could not
    /// distinguish it from the real one. The ID of a new chunk is therefore not retried but reported as
    /// existing. A copy is retried, because it is listed only once it is sealed.
    async fn try_stores(
        &self,
        location: &ChunkLocation<E, D>,
        creation: Creation,
        hint: &PlacementHint,
    ) -> Result<(Rc<PoolDevice<E, D>>, ChunkRecord), StoreError> {
        let is_copy =
            matches!(creation, Creation::Copy(_)) || location.id.creation != CreationNumber::ORIGINAL;
        let (mut tried, from_reserve) = match creation {
            Creation::Chunk { reserve, .. } => (Vec::new(), reserve != Reserve::None),
            Creation::Copy(_) => (vec![location.device()], false),
        };
        let mut last = if self.has_no_eligible_device(location.id, &tried, hint) {
            StoreError::NoDevice
        } else {
            StoreError::Full
        };
        while let Some(store) = self.best(location.id, &tried, from_reserve, hint) {
            if matches!(last, StoreError::Disk(_)) && !is_copy {
                return Err(StoreError::Exists);
            }
            tried.push(store.device());
            self.recent.borrow_mut().record(store.device(), self.stores.borrow().len());
            // Publish the device, so that concurrently created replicas of the segment avoid it.
            self.locations.borrow_mut().set_pending(location, Some(store.device()));
            match store.create(creation).await {
                Err(error @ (StoreError::Full | StoreError::Disk(_))) => last = error,
                created => return created.map(|record| (store, record)),
            }
        }
        Err(last)
    }

    /// Returns true if every store that accepts chunks is excluded, because it holds another replica or by
    /// `hint` or `except`.
    fn has_no_eligible_device(&self, id: ChunkId, except: &[Uuid], hint: &PlacementHint) -> bool {
        let (mut excluded, pins) = (self.siblings(id, self.active_indexes(id.lane)), self.pins(id, hint));
        excluded.extend(hint.avoid.iter().chain(except));
        excluded.extend(pins.iter().filter(|pin| pin.replica != id.replica_index).map(|pin| pin.device));
        let is_eligible = |store: &Rc<PoolDevice<E, D>>| {
            let device = store.device();
            store.is_open() && !excluded.contains(&device) && !self.fences.hides(id.lane.key, device)
        };
        !self.stores.borrow().iter().any(is_eligible)
    }

    /// Returns the store that the placement rule picks for a chunk, other than those already `tried`.
    fn best(
        &self,
        id: ChunkId,
        tried: &[Uuid],
        from_reserve: bool,
        hint: &PlacementHint,
    ) -> Option<Rc<PoolDevice<E, D>>> {
        let candidate = |store: &Rc<PoolDevice<E, D>>| {
            let (device, for_hosts) = (store.device(), store.info().free);
            let for_chunk = if from_reserve { store.free_with_reserve() } else { for_hosts };
            let is_usable =
                store.is_open() && !hint.avoid.contains(&device) && !self.fences.hides(id.lane.key, device);
            let has_slot = for_chunk > 0 && (from_reserve || self.can_spare(device));
            let free = FreeSlots { for_hosts, for_chunk };
            (is_usable && has_slot).then(|| Candidate {
                device,
                free,
                has_room: for_hosts > store.info().slots / ROOM_DIVISOR,
                is_busy: store.is_creating(),
                is_lagging: store.is_lagging(),
            })
        };
        let candidates: Vec<_> = self.stores.borrow().iter().filter_map(candidate).collect();
        let pins = self.pins(id, hint);
        // The replicas of a segment are spread anyway, and need the emptiest devices to fill the pool.
        let is_alone = self.indexes.borrow().get(&id.lane).is_none_or(|it| it.replicas() == 1);
        let overused = self.recent.borrow().overused(candidates.len()).filter(|_| is_alone);
        let apart_from = |indexes| {
            let mut excluded = self.siblings(id, indexes);
            excluded.extend(tried);
            let request = Request {
                segment: id.segment,
                is_urgent: hint.is_urgent,
                replica: id.replica_index,
                replicas: hint.log.map_or(ReplicaSet::EMPTY, |(_, replicas)| replicas),
                excluded: &excluded,
                pins: &pins,
                overused,
            };
            choose(&request, &candidates)
        };
        // The policy counts on an index that is not active here only where it is moving to.
        let device = apart_from(u32::MAX).or_else(|| apart_from(self.active_indexes(id.lane)))?;
        self.store(device).ok()
    }

    /// Returns the open log chunks that constrain the placement of chunk `id`, newest first.
    fn pins(&self, id: ChunkId, hint: &PlacementHint) -> Vec<Pin> {
        hint.log.map_or_else(Vec::new, |(epoch, _)| self.open_log_chunks(id, epoch))
    }

    /// Returns the devices that hold other replicas of the segment, or other shards of the stripe, with an index
    /// in the bit mask `indexes`.
    fn siblings(&self, id: ChunkId, indexes: u32) -> Vec<Uuid> {
        let locations = self.locations.borrow();

        let indexes = indexes & !(1 << id.replica_index);
        let others = locations
            .range(ChunkId::all_of(id.lane, id.segment))
            .filter(|(other, _)| indexes >> other.replica_index & 1 == 1);
        others
            .flat_map(|(_, location)| [Some(location.device()), location.pending_device.get()])
            .flatten()
            .collect()
    }

    async fn delete(&self, location: &Rc<ChunkLocation<E, D>>, epoch: Epoch) -> Result<(), StoreError> {
        self.detacher.wait_until(&self.chunk_idle, || !location.busy.replace(true)).await;
        let outcome = self.delete_on_device(location, epoch).await;
        if outcome.is_ok() {
            self.delete_duplicates(location.id).await;
            self.locations.borrow_mut().remove(location);
        }
        if matches!(outcome, Err(StoreError::Disk(_))) {
            location.is_abandoned.set(location.get().is_some_and(|(device, _)| device.info().failed));
        }
        location.busy.set(false);
        self.chunk_idle.notify();
        outcome
    }

    async fn delete_on_device(&self, location: &ChunkLocation<E, D>, epoch: Epoch) -> Result<(), StoreError> {
        let (device, record) = location.get().ok_or(StoreError::NotFound)?;
        // The device checks this too, but a deposed owner must not hide a chunk from a listing even for a moment.
        let epoch_min = record.stat.epoch.max(self.fences.epoch_of(location.id.lane.key));
        if epoch < epoch_min {
            return Err(StoreError::Fenced { fence: epoch_min.0 });
        }
        location.is_deleting.set(true);
        device.delete(location.id, epoch).await.inspect_err(|_| location.is_deleting.set(false))
    }
}

impl<E: Env, D: Disk> Chunks for Pool<E, D> {
    type Chunk = PoolChunk<E, D>;

    /// Returns the totals of the stores. `failed` is true if all have failed, `free` counts only stores that
    /// accept new chunks, and `device` is the pool's ID.
    fn info(&self) -> StoreInfo {
        let stores = self.inner.stores.borrow();
        let infos = || stores.iter().map(|store| (store.info(), store.is_closed()));
        let unresponsive_devices = self.inner.unresponsive_devices();
        let open = infos()
            .filter(|(info, closed)| !closed && !info.failed && !unresponsive_devices.contains(&info.device));
        StoreInfo {
            device: self.inner.id,
            chunk_bytes: infos().map(|(info, _)| info.chunk_bytes).min().unwrap_or(0),
            align_bytes: infos().map(|(info, _)| info.align_bytes).max().unwrap_or(0),
            slots: infos().map(|(info, _)| info.slots).sum(),
            free: open.map(|(info, _)| info.free).sum(),
            failed: infos().all(|(info, _)| info.failed),
        }
    }

    fn reserve_space(
        &self,
        lane: LaneId,
        reservation: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        ready(self.inner.reserve_space(lane, reservation, force))
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        self.inner.gc_requests.request(lane)
    }

    fn next_gc_request(&self, lane: LaneId, response: GcResponse) -> impl Future<Output = ()> + 'static {
        self.inner.gc_requests.next_request(lane, response)
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
    ) -> impl Future<Output = Result<PoolChunk<E, D>, StoreError>> + 'static {
        self.begin_create(id, epoch, secret, Reserve::None, PlacementHint::default())
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> impl Future<Output = Result<PoolChunk<E, D>, StoreError>> + 'static {
        self.begin_create(id, epoch, secret, reserve, PlacementHint::default())
    }

    fn open(&self, id: ChunkId) -> Option<PoolChunk<E, D>> {
        let locations = self.inner.locations.borrow();
        let location = locations.get(&id).filter(|location| self.inner.visible_stat(location).is_some())?;
        Some(PoolChunk { location: Rc::clone(location) })
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.inner.locations.borrow().get(&id).and_then(|location| self.inner.visible_stat(location))
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        let locations = self.inner.locations.borrow();
        let from = locations.range(first_of(key.unwrap_or(LaneKey(0)))..);
        let of = from.take_while(|(id, _)| key.is_none_or(|key| id.lane.key == key));
        of.filter_map(|(_, location)| self.inner.visible_stat(location)).collect()
    }

    fn list_after(&self, lane: LaneId, after: Option<ChunkId>, count: usize) -> Vec<ChunkStat> {
        self.select_after(lane, after, count, |_| true)
    }

    fn chunks_of(&self, lane: LaneId, segment: SegmentId) -> Vec<ChunkStat> {
        let locations = self.inner.locations.borrow();
        let chunks = locations.range(ChunkId::all_of(lane, segment));
        chunks.filter_map(|(_, location)| self.inner.visible_stat(location)).collect()
    }

    fn may_hide_chunks(&self, key: LaneKey) -> bool {
        self.inventory_of(key).is_none_or(|inventory| inventory == Inventory::Partial)
    }

    fn chunk_count(&self, lane: LaneId) -> usize {
        self.inner.locations.borrow().chunk_count(lane, u32::MAX) as usize
    }

    fn revision(&self, key: LaneKey) -> u64 {
        let devices = self.inner.stores.borrow();
        let hidden = devices.iter().map(|it| u64::from(self.inner.fences.hides(key, it.device())));
        revision_of(hidden.chain([self.generation()]))
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let location = self.inner.locations.borrow().get(&id).map(Rc::clone);
        let location = location.filter(|location| !self.inner.fences.hides(id.lane.key, location.device()));
        let inner = Rc::clone(&self.inner);
        self.inner
            .detacher
            .run(async move { inner.delete(&location.ok_or(StoreError::NotFound)?, epoch).await })
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.inner.detacher.run(Rc::clone(&self.inner).fence(key, epoch, 0))
    }
}
