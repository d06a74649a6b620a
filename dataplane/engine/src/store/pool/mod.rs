//! A pool: the chunk stores of one node, presented as a single store.
//!
//! A new chunk goes to a store that has no other replica of the same segment (`placement.rs`); without such a
//! store, creation fails. The pool only decides and records: each store lives on the reactor that drives it
//! (`device.rs`), and reads and appends go there directly. Fences
//! are raised on every store, wherever a writer's chunks are. A store that joins the pool merges its fences
//! with the pool's before it receives a chunk.
//!
//! A chunk stays on its device until it is deleted. To empty a device, the pool marks it as leaving (`leaving.rs`), and
//! the lanes replace their chunks there by copies.
//!
//! Each device has a class, and a lane's store uses only the devices of one class (`classes.rs`).
//!
//! Lanes can reserve slots with [`Chunks::reserve_space`]. When no slot is free, a lane sends a GC request to
//! the other lanes with [`Chunks::request_gc`].

mod capacity;
mod chunk;
mod classes;
mod device;
mod error;
mod fencing;
mod gc_requests;
mod lane_ops;
mod leaving;
mod locations;
mod placement;
mod repairs;
mod replica_store;
mod reservation;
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
    ChunkStat, Chunks, GcResponse, Inventory, RepairRank, Reservation, Reserve, StoreError, StoreInfo,
    StoreNumbers, revision_of,
};
use crate::format::store::Label;
use crate::ids::{ChunkId, DeviceClass, Epoch, LaneId, LaneKey, SegmentId, SegmentSecret, StoreSet};
use crate::protocol::PAGE_CHUNKS_MAX;
pub use capacity::Capacity;
use chunk::ChunkLocation;
pub use chunk::PoolChunk;
pub use device::PoolDevice;
pub use error::PoolError;
use fencing::LaneFences;
use gc_requests::GcRequests;
use locations::ChunkLocations;
use placement::{Candidate, FreeSlots, Pin, RecentChunks, Request, choose};
use repairs::AnnouncedRepairs;
pub use replica_store::ReplicaStore;
use reservation::Reservations;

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
    /// By the class that was asked for.
    recent: RefCell<BTreeMap<DeviceClass, RecentChunks>>,
    gc_requests: Rc<GcRequests>,
    repairs: AnnouncedRepairs,
    fences: LaneFences,
    /// The store numbers that each lane was last known to have here. If unknown, all count as active.
    store_numbers: RefCell<BTreeMap<LaneId, StoreNumbers>>,
    inventory: RefCell<Option<InventorySource>>,
    /// Counts the changes that no owner has asked for.
    changes: Cell<u64>,
    detacher: Rc<Detacher>,
    /// Notified when the deletion of a chunk completes.
    chunk_idle: WaitList,
}

/// Constraints on the device of a new chunk.
#[derive(Clone, Default)]
struct PlacementHint {
    /// For a new segment of a replicated log: the writer's epoch and the active replica store numbers.
    log: Option<(Epoch, StoreSet)>,
    /// True if the writer itself asked for a slot of the reserve.
    is_urgent: bool,
    /// Devices to avoid.
    avoid: SmallVec<Uuid, 4>,
    /// The class that the device must belong to.
    class: DeviceClass,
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
            repairs: AnnouncedRepairs::default(),
            fences: LaneFences::default(),
            store_numbers: RefCell::default(),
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

    /// Returns the number of devices of `class` that are neither closed nor failed. Unlike [`Self::writable_devices`], this
    /// includes a device that is avoided for the moment, because an operation on it has timed out.
    #[must_use]
    pub fn open_devices(&self, class: DeviceClass) -> usize {
        self.inner.members(class).iter().filter(|store| store.is_open()).count()
    }

    /// Returns the number of devices of `class` that accept new chunks, whether or not they have free space.
    #[must_use]
    pub fn writable_devices(&self, class: DeviceClass) -> usize {
        let members = self.inner.members(class);
        let unresponsive_devices = self.inner.unresponsive_devices(class);
        members
            .iter()
            .filter(|store| store.is_open() && !unresponsive_devices.contains(&store.device()))
            .count()
    }

    /// Returns true if `device` accepts new chunks.
    #[must_use]
    pub fn accepts_chunks(&self, device: Uuid) -> bool {
        self.inner.store(device).is_ok_and(|store| store.is_open())
            && !self.inner.unresponsive_devices(DeviceClass::ANY).contains(&device)
    }

    /// Closes a store to new chunks. Its existing chunks stay.
    ///
    /// # Errors
    /// [`PoolError::Unknown`]
    pub fn close(&self, device: Uuid) -> Result<(), PoolError> {
        self.inner.store(device)?.set_closed(true);
        Ok(())
    }

    /// Reverts [`Self::close`].
    ///
    /// # Errors
    /// [`PoolError::Unknown`]
    pub fn reopen(&self, device: Uuid) -> Result<(), PoolError> {
        self.inner.store(device)?.set_closed(false);
        Ok(())
    }

    /// Adds a store of the pool's own reactor like [`Self::adopt`], with the class [`DeviceClass::SSD`].
    ///
    /// # Errors
    /// As [`Self::adopt`].
    pub async fn add(&self, store: ChunkStore<E, D>) -> Result<Vec<ChunkId>, PoolError> {
        self.adopt(self.inner.driver.attach(store), DeviceClass::SSD).await
    }

    /// Adds a store of any reactor, and its chunks. Several stores may be added at once. Returns the IDs that another
    /// store has too, of each of which the pool ignores one chunk.
    ///
    /// # Errors
    /// [`PoolError`]; the store is then released. The pool may have adopted its fences, but none of its chunks.
    pub async fn adopt(
        &self,
        mut attachment: Attachment,
        class: DeviceClass,
    ) -> Result<Vec<ChunkId>, PoolError> {
        let inner = &self.inner;
        let fences = std::mem::take(&mut attachment.fences);
        let store = PoolDevice::new(&inner.driver, &inner.detacher, attachment, class);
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
        let mut duplicates = Vec::new();
        let mut after = None;
        loop {
            let page = store.page(after).await.ok().filter(|_| !store.is_removed());
            let page = page.ok_or(PoolError::Unknown { device })?;
            duplicates.extend(page.iter().filter_map(|record| inner.register_chunk(&store, *record)));
            let Some(last) = page.get(PAGE_CHUNKS_MAX - 1) else { break };
            after = Some(last.stat.id);
            yield_now().await;
        }
        store.set_closed(false);
        inner.note_change();
        Ok(duplicates)
    }

    /// Returns the lanes that have chunks, including chunks being created. Does not iterate over the chunks.
    #[must_use]
    pub fn lane_keys(&self) -> BTreeSet<LaneKey> {
        self.inner.locations.borrow().lanes().map(|lane| lane.key).collect()
    }

    /// Removes a store from the pool. Without `force` the store must be empty. With `force` the pool forgets
    /// all its chunks at once, and returns their number. Their records are freed in the background.
    ///
    /// # Errors
    /// [`PoolError`]; the pool is then unchanged.
    pub fn remove(&self, device: Uuid, force: bool) -> Result<usize, PoolError> {
        let store = self.inner.store(device)?;
        let chunks = self.chunks_on(device);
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
        store_class: Option<Rc<Cell<DeviceClass>>>,
    ) -> DetachOnDrop<Result<PoolChunk<E, D>, StoreError>> {
        let location = self.inner.claim(id);
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move {
            let location = location?;
            let reserve = match (inner.is_reserved(id), reserve) {
                (false, _) => reserve,
                // Other lanes may have taken the promised slots. Even so, host writes must leave room for checkpoints.
                (true, Reserve::None) => Reserve::Gc,
                // A reservation has room for compaction, so its lane can always return what it takes.
                (true, _) => reserve.for_freeing_lane(),
            };
            let created = inner.try_stores(&location, Label { id, epoch, secret }, reserve, &hint).await;
            let mut locations = inner.locations.borrow_mut();
            locations.set_pending(&location, None);
            match created {
                Ok((device, record)) => {
                    locations.set_device(&location, &device, record);
                    Ok(PoolChunk { location, store_class })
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
                let device = new.device;
                let pool = old.chunk_bytes;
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

    /// Takes `store` and its chunks out of the pool, and returns their number. A chunk that is only being created
    /// there stays until that creation has failed.
    fn remove(self: &Rc<Self>, store: &Rc<PoolDevice<E, D>>) -> usize {
        let device = store.device();
        let is_local = store.local().is_some();
        let lanes = self.locations.borrow().lanes_on(device);
        self.stores.borrow_mut().retain(|other| !Rc::ptr_eq(other, store));
        self.detach(store, lanes);
        self.fences.forget_device(device);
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

    /// Returns the bit mask of the store numbers of `lane` for which the pool takes new chunks.
    fn active_store_numbers(&self, lane: LaneId) -> u64 {
        self.store_numbers.borrow().get(&lane).map_or(u64::MAX, |store_numbers| store_numbers.active)
    }

    /// Returns the devices of `class` on which a chunk creation or a fence has timed out, provided that another device of that
    /// class is responsive. They are avoided until that operation completes.
    fn unresponsive_devices(&self, class: DeviceClass) -> SmallVec<Uuid, 4> {
        let stores = self.members(class);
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

    /// Registers a chunk of a store that is being added. Returns its ID if another store has that too.
    ///
    /// An owner never uses an ID twice. But while a device is missing, a group can be deleted and created again under
    /// the same key, or the control state can be replaced by an older one. The pool then uses the chunk of the later
    /// epoch, else the sealed one, else the first. It cannot be sure of that choice, so it leaves the other chunk on its
    /// device. Once the ID is free again, the next startup lists that chunk, and the owner's sweep deletes it.
    fn register_chunk(&self, store: &Rc<PoolDevice<E, D>>, record: ChunkRecord) -> Option<ChunkId> {
        let id = record.stat.id;
        let mut locations = self.locations.borrow_mut();
        let Some(location) = locations.get(&id).map(Rc::clone) else {
            let location = ChunkLocation::new(id);
            location.set(store, record);
            locations.insert(location);
            return None;
        };
        let rank = |record: ChunkRecord| (record.stat.epoch, record.stat.sealed.is_some());
        if location.get().is_some_and(|(_, other)| rank(record) > rank(other)) {
            locations.set_device(&location, store, record);
        }
        Some(id)
    }

    /// Claims the ID of a new chunk.
    fn claim(&self, id: ChunkId) -> Result<Rc<ChunkLocation<E, D>>, StoreError> {
        let mut locations = self.locations.borrow_mut();
        if locations.get(&id).is_some() {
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
    /// distinguish it from the real one. The ID is therefore not retried but reported as existing, and the
    /// lane takes another segment number or creation number.
    async fn try_stores(
        &self,
        location: &ChunkLocation<E, D>,
        label: Label,
        reserve: Reserve,
        hint: &PlacementHint,
    ) -> Result<(Rc<PoolDevice<E, D>>, ChunkRecord), StoreError> {
        let mut tried = Vec::new();
        let from_reserve = reserve != Reserve::None;
        let mut last = if self.has_no_eligible_device(location.id, hint) {
            StoreError::NoDevice
        } else {
            StoreError::Full
        };
        while let Some(store) = self.best(location.id, &tried, from_reserve, hint) {
            if matches!(last, StoreError::Disk(_)) {
                return Err(StoreError::Exists);
            }
            tried.push(store.device());
            let devices = self.members(hint.class).len();
            self.recent.borrow_mut().entry(hint.class).or_default().record(store.device(), devices);
            // Publish the device, so that concurrently created replicas of the segment avoid it.
            self.locations.borrow_mut().set_pending(location, Some(store.device()));
            match store.create(label, reserve).await {
                Err(error @ (StoreError::Full | StoreError::Disk(_))) => last = error,
                created => return created.map(|record| (store, record)),
            }
        }
        Err(last)
    }

    /// Returns true if every store that accepts chunks is excluded, because it holds another replica or by
    /// `hint`.
    fn has_no_eligible_device(&self, id: ChunkId, hint: &PlacementHint) -> bool {
        let mut excluded = self.siblings(id, self.active_store_numbers(id.lane));
        let pins = self.pins(id, hint);
        excluded.extend(&hint.avoid);
        excluded.extend(pins.iter().filter(|pin| pin.replica != id.store_number).map(|pin| pin.device));
        let is_eligible = |store: &Rc<PoolDevice<E, D>>| {
            let device = store.device();
            store.is_open() && !excluded.contains(&device) && !self.fences.hides(id.lane.key, device)
        };
        !self.members(hint.class).iter().any(is_eligible)
    }

    /// Returns the store that the placement rule picks for a chunk, other than those already `tried`.
    fn best(
        &self,
        id: ChunkId,
        tried: &[Uuid],
        from_reserve: bool,
        hint: &PlacementHint,
    ) -> Option<Rc<PoolDevice<E, D>>> {
        let promises = self.promises();
        let candidate = |store: &Rc<PoolDevice<E, D>>| {
            let device = store.device();
            let for_hosts = store.info().free;
            let for_chunk = if from_reserve { store.free_with_reserve() } else { for_hosts };
            let is_usable =
                store.is_open() && !hint.avoid.contains(&device) && !self.fences.hides(id.lane.key, device);
            let has_slot = for_chunk > 0 && (from_reserve || promises.can_spare(device, |_| true));
            let free = FreeSlots { for_hosts, for_chunk };
            (is_usable && has_slot).then(|| Candidate {
                device,
                free,
                has_room: for_hosts > store.info().slots / ROOM_DIVISOR,
                is_busy: store.is_creating(),
                is_lagging: store.is_lagging(),
            })
        };
        let candidates: Vec<_> = self.members(hint.class).iter().filter_map(candidate).collect();
        // A chunk that may go to any flash device leaves the slots alone that a lane of class NVMe has reserved, if it can.
        let is_harmless = |it: &Candidate| promises.can_spare(it.device, |class| !class.includes(hint.class));
        let harmless: Vec<_> = candidates.iter().copied().filter(is_harmless).collect();
        let pins = self.pins(id, hint);
        // The replicas of a segment are spread anyway, and need the emptiest devices to fill the pool.
        let is_alone = self.store_numbers.borrow().get(&id.lane).is_none_or(|it| it.replicas() == 1);
        let overused = self
            .recent
            .borrow()
            .get(&hint.class)
            .and_then(|it| it.overused(candidates.len()))
            .filter(|_| is_alone);
        let apart_from = |store_numbers| {
            let mut excluded = self.siblings(id, store_numbers);
            excluded.extend(tried);
            let request = Request {
                segment: id.segment,
                is_urgent: hint.is_urgent,
                replica: id.store_number,
                replicas: hint.log.map_or(StoreSet::EMPTY, |(_, replicas)| replicas),
                excluded: &excluded,
                pins: &pins,
                overused,
            };
            choose(&request, &harmless).or_else(|| choose(&request, &candidates))
        };
        // The policy counts on an store number that is not active here only where it is moving to.
        let device = apart_from(u64::MAX).or_else(|| apart_from(self.active_store_numbers(id.lane)))?;
        self.store(device).ok()
    }

    /// Returns the open log chunks that constrain the placement of chunk `id`, newest first.
    fn pins(&self, id: ChunkId, hint: &PlacementHint) -> Vec<Pin> {
        hint.log.map_or_else(Vec::new, |(epoch, _)| self.open_log_chunks(id, epoch))
    }

    /// Returns the devices that hold other replicas of the segment, or other shards of the stripe, with an index
    /// in the bit mask `store_numbers`.
    fn siblings(&self, id: ChunkId, store_numbers: u64) -> Vec<Uuid> {
        let locations = self.locations.borrow();

        let store_numbers = store_numbers & !(1 << id.store_number);
        let others = locations
            .range(ChunkId::all_of(id.lane, id.segment))
            .filter(|(other, _)| store_numbers >> other.store_number & 1 == 1);
        others
            .flat_map(|(_, location)| [Some(location.device()), location.pending_device.get()])
            .flatten()
            .collect()
    }

    async fn delete(&self, location: &Rc<ChunkLocation<E, D>>, epoch: Epoch) -> Result<(), StoreError> {
        self.detacher.wait_until(&self.chunk_idle, || !location.busy.replace(true)).await;
        let outcome = self.delete_on_device(location, epoch).await;
        // A failed device cannot record the deletion, and could otherwise never be drained. If the device returns, the
        // owner's sweep finds the chunk again.
        let has_failed = || location.get().is_some_and(|(device, _)| device.info().failed);
        if outcome.is_ok() || (matches!(outcome, Err(StoreError::Disk(_))) && has_failed()) {
            self.locations.borrow_mut().remove(location);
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
        self.info_for(DeviceClass::ANY, 1)
    }

    fn device_count(&self) -> usize {
        self.writable_devices(DeviceClass::ANY)
    }

    fn announce_repair(&self, lane: LaneId, rank: RepairRank) -> impl Future<Output = bool> + 'static {
        ready(self.inner.repairs.announce(lane, rank, self.inner.env.now()))
    }

    fn reserve_space(
        &self,
        lane: LaneId,
        reservation: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        ready(self.inner.reserve_space(lane, DeviceClass::ANY, reservation, force))
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        self.request_gc_in(DeviceClass::ANY, lane)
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
        self.begin_create(id, epoch, secret, Reserve::None, PlacementHint::default(), None)
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> impl Future<Output = Result<PoolChunk<E, D>, StoreError>> + 'static {
        self.begin_create(id, epoch, secret, reserve, PlacementHint::default(), None)
    }

    fn open(&self, id: ChunkId) -> Option<PoolChunk<E, D>> {
        let locations = self.inner.locations.borrow();
        let location = locations.get(&id).filter(|location| self.inner.visible_stat(location).is_some())?;
        Some(PoolChunk { location: Rc::clone(location), store_class: None })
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
        self.inner.locations.borrow().chunk_count(lane, u64::MAX) as usize
    }

    fn has_leaving_chunks(&self, lane: LaneId) -> bool {
        self.has_leaving_among(lane, u64::MAX, DeviceClass::ANY)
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
