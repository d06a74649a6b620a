//! A pool: the chunk stores of one node, presented as a single store.
//!
//! A new chunk goes to a store that has no other replica of the same segment (`placement.rs`); without such a
//! store, creation fails. A chunk handle references its store, so reads and appends go there directly. Fences
//! are raised on every store, wherever a writer's chunks are. A store that joins the pool merges its fences
//! with the pool's before it receives a chunk.
//!
//! A store is *drained* before its device is removed ([`Pool::drain`]): it accepts no new chunks, and its
//! sealed chunks move to other stores while remaining readable. Open chunks stay until their writer seals or
//! deletes them.
//!
//! Lanes can reserve slots with [`Chunks::reserve_space`]. When no slot is free, a lane sends a GC request to the
//! other lanes with [`Chunks::request_gc`].

mod capacity;
mod drain;
mod error;
mod gc_requests;
mod lane_ops;
mod placement;
mod rejoin;
mod replica_store;
mod reservation;
mod timeouts;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, ready};
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::buf::{Buf, BufMut, BufPool, PoolPlan};
use ashlar_env::join::join_until;
use ashlar_env::sync::{DetachOnDrop, Detacher, WaitList};
use ashlar_env::{Disk, Env};
use smallvec::SmallVec;
use uuid::Uuid;

use super::table::first_of;
use super::{ChunkStore, LocalChunk};
use crate::chunks::{Chunk, ChunkStat, Chunks, GcResponse, Reservation, Seal, StoreError, StoreInfo};
use crate::format::store::FenceEntry;
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey};
use crate::segment::REPLICAS_MAX;
use crate::timeout::pause_tolerant_sleep;
pub use capacity::Capacity;
pub use drain::{Drained, Progress};
pub use error::PoolError;
use gc_requests::Helpers;
use placement::{Candidate, FreeSlots, Pin, Request, choose};
pub use replica_store::ReplicaStore;
use reservation::{Places, Promises};
use timeouts::Patience;

/// Time to wait for the remaining devices once a fence is durable on one. Much shorter than recovery's
/// timeout for the whole fence.
const FENCE_MORE: Duration = Duration::from_millis(500);

/// A pool of chunk stores. Clones refer to the same pool.
pub struct Pool<E, D> {
    inner: Rc<Inner<E, D>>,
}

impl<E, D> Clone for Pool<E, D> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

struct Inner<E, D> {
    env: E,
    id: Uuid,
    members: RefCell<Vec<Rc<Member<E, D>>>>,
    places: RefCell<Places<E, D>>,
    promises: RefCell<Promises>,
    helpers: Rc<Helpers>,
    /// Unused chunks that are shadowed by a chunk with the same ID on another store.
    shadowed: RefCell<Vec<(Uuid, ChunkId)>>,
    detacher: Rc<Detacher>,
    /// Notified when a move or delete of a chunk completes.
    rested: WaitList,
    /// Buffers for copying chunks, one I/O at a time.
    scratch: BufPool,
}

/// A store of the pool.
struct Member<E, D> {
    store: ChunkStore<E, D>,
    /// True if the store is closed to new chunks.
    closed: Cell<bool>,
}

impl<E: Env, D: Disk> Member<E, D> {
    /// Returns true if the store is neither closed nor failed. It may still be unresponsive.
    fn is_open(&self) -> bool {
        !self.closed.get() && !self.store.info().failed
    }
}

/// Constraints on the device of a new chunk.
#[derive(Clone, Default)]
struct Wish {
    /// For a new segment of a replicated log: the writer's epoch and the replica count.
    log: Option<(Epoch, usize)>,
    /// True if the writer itself asked for a slot of the reserve.
    is_urgent: bool,
    /// Devices to avoid.
    off: SmallVec<[Uuid; 4]>,
}

/// The location of a chunk.
struct Place<E, D> {
    id: ChunkId,
    /// `None` until the chunk has been created.
    chunk: RefCell<Option<LocalChunk<E, D>>>,
    /// The device that holds the chunk; nil until the chunk has been created.
    device: Cell<Uuid>,
    /// The device that the chunk is being created on.
    coming: Cell<Option<Uuid>>,
    /// True while the chunk is being moved or deleted.
    busy: Cell<bool>,
    /// True if deletion failed because the device rejects writes. The chunk ID may then be reused.
    is_given_up: Cell<bool>,
}

impl<E, D> Place<E, D> {
    fn new(id: ChunkId, chunk: Option<LocalChunk<E, D>>, device: Uuid) -> Self {
        let (coming, busy, is_given_up) = (Cell::new(None), Cell::new(false), Cell::new(false));
        Self { id, chunk: RefCell::new(chunk), device: Cell::new(device), coming, busy, is_given_up }
    }

    fn chunk(&self) -> Option<LocalChunk<E, D>> {
        self.chunk.borrow().clone()
    }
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

/// A handle to a chunk of a pool. It remains valid when the chunk moves to another store.
pub struct PoolChunk<E, D> {
    place: Rc<Place<E, D>>,
}

impl<E, D> Clone for PoolChunk<E, D> {
    fn clone(&self) -> Self {
        Self { place: Rc::clone(&self.place) }
    }
}

impl<E: Env, D: Disk> PoolChunk<E, D> {
    /// Returns the device that currently holds the chunk.
    #[must_use]
    pub fn device(&self) -> Uuid {
        self.place.device.get()
    }

    /// Returns the chunk's current device and the device offset of its data, in bytes.
    pub(crate) fn at(&self) -> Option<(Uuid, u64)> {
        self.place.chunk.borrow().as_ref().map(LocalChunk::at)
    }

    /// Returns the chunk on its current store. A move waits for reads in flight before it deletes the source.
    pub(crate) fn local(&self) -> Result<LocalChunk<E, D>, StoreError> {
        self.place.chunk().ok_or(StoreError::NotFound)
    }
}

impl<E: Env, D: Disk> Chunk for PoolChunk<E, D> {
    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let begun = self.place.chunk().map(|chunk| chunk.append_now(epoch, offset, data));
        async move { begun.ok_or(StoreError::NotFound)?.await }
    }

    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        let chunk = self.clone();
        async move { chunk.local()?.read(offset, buf).await }
    }

    fn read_now(&self, offset: u32, out: &mut [u8]) -> bool {
        self.place.chunk.borrow().as_ref().is_some_and(|chunk| chunk.read_now(offset, out))
    }

    fn is_failing(&self) -> bool {
        self.place.chunk.borrow().as_ref().is_none_or(Chunk::is_failing)
    }

    fn device(&self) -> Option<Uuid> {
        Some(self.place.device.get())
    }

    fn device_slot(&self) -> impl Future<Output = Option<(Uuid, u32)>> + 'static {
        let chunk = self.place.chunk();
        async move { chunk?.device_slot().await }
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let begun = self.place.chunk().map(|chunk| chunk.begin_seal(epoch, seal));
        async move { begun.ok_or(StoreError::NotFound)?.await }
    }
}

impl<E: Env, D: Disk> Pool<E, D> {
    /// Creates an empty pool.
    #[must_use]
    pub fn new(env: &E, id: Uuid) -> Self {
        let inner = Inner {
            env: env.clone(),
            id,
            members: RefCell::default(),
            places: RefCell::default(),
            promises: RefCell::default(),
            helpers: Rc::default(),
            shadowed: RefCell::default(),
            detacher: Detacher::start(env),
            rested: WaitList::default(),
            scratch: env.pool(PoolPlan { limits: [1, 0, 0, 1, 0] }),
        };
        Self { inner: Rc::new(inner) }
    }

    /// Returns the stores, in the order in which they were added.
    #[must_use]
    pub fn stores(&self) -> Vec<ChunkStore<E, D>> {
        self.inner.members.borrow().iter().map(|member| member.store.clone()).collect()
    }

    /// Returns the number of devices that accept new chunks, whether or not they have free space.
    #[must_use]
    pub fn writable_devices(&self) -> usize {
        let members = self.inner.members.borrow();
        let hanging = self.inner.hanging();
        members.iter().filter(|member| member.is_open() && !hanging.contains(&member.store.device())).count()
    }

    /// Returns true if `device` accepts new chunks.
    #[must_use]
    pub fn accepts_chunks(&self, device: Uuid) -> bool {
        self.inner.member(device).is_ok_and(|member| member.is_open())
            && !self.inner.hanging().contains(&device)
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
        self.inner.member(device)?.closed.set(true);
        Ok(())
    }

    /// Adds a store and its chunks to the pool.
    ///
    /// # Errors
    /// [`PoolError`]; the pool is then unchanged.
    pub async fn add(&self, store: ChunkStore<E, D>) -> Result<Added, PoolError> {
        let info = store.info();
        self.inner.fits(&info)?;
        let member = Rc::new(Member { store, closed: Cell::new(true) });
        // From here on the store receives every new fence, but no chunks yet.
        self.inner.members.borrow_mut().push(Rc::clone(&member));
        if let Err(error) = self.share_fences().await {
            self.inner.members.borrow_mut().retain(|other| !Rc::ptr_eq(other, &member));
            return Err(PoolError::Fences { device: info.device, error });
        }
        let mut added = Added::default();
        for stat in member.store.list(None) {
            self.inner.take_in(&member, stat, &mut added);
        }
        let mut patience = Patience::new(&self.inner.env);
        for &(unused, id) in &added.deleted {
            if let Ok(unused) = self.inner.member(unused) {
                // An error means that the store has failed. The duplicate is found when it is added again.
                let _ = patience.wait(unused.store.device(), unused.store.give_up(id)).await;
            }
        }
        member.closed.set(false);
        Ok(added)
    }

    /// Raises each group's fence on all writable stores to the highest one on any store. An unresponsive
    /// store enforces the fence immediately and persists it when it responds.
    async fn share_fences(&self) -> Result<(), StoreError> {
        let stores = self.stores();
        let mut highest: BTreeMap<LaneKey, Epoch> = BTreeMap::new();
        for FenceEntry { key, epoch } in stores.iter().flat_map(ChunkStore::fences) {
            let fence = highest.entry(key).or_insert(epoch);
            *fence = epoch.max(*fence);
        }
        let mut patience = Patience::new(&self.inner.env);
        for (key, epoch) in highest {
            for store in stores.iter().filter(|store| store.fence_of(key) < epoch) {
                match patience.wait(store.device(), store.begin_fence(key, epoch)).await {
                    // A concurrent call may have raised the fence further.
                    None | Some(Ok(()) | Err(StoreError::Fenced { .. })) => {}
                    Some(Err(StoreError::Disk(_))) if store.info().failed => {}
                    Some(Err(error)) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Deletes the shadowed chunks of `key` whose counterparts on other stores are sealed or deleted. The
    /// group must have been opened with those counterparts.
    pub async fn delete_shadowed(&self, key: LaneKey) {
        let all = std::mem::take(&mut *self.inner.shadowed.borrow_mut());
        for (device, id) in all {
            let is_written = self.stat(id).is_some_and(|stat| stat.sealed.is_none());
            if id.lane.key != key || is_written {
                self.inner.shadowed.borrow_mut().push((device, id));
            } else if let Ok(member) = self.inner.member(device) {
                // An error means that the store has failed. The chunk is found when it is added again.
                let _ = member.store.give_up(id).await;
            }
        }
    }

    /// Returns the groups that have chunks, including chunks being created. Does not iterate over the chunks.
    #[must_use]
    pub fn lane_keys(&self) -> BTreeSet<LaneKey> {
        self.inner.places.borrow().lanes().map(|lane| lane.key).collect()
    }

    /// Returns the groups that have chunks on `device`, including chunks being created there.
    #[must_use]
    pub fn lanes_on(&self, device: Uuid) -> BTreeSet<LaneKey> {
        self.inner.on(device).iter().map(|place| place.id.lane.key).collect()
    }

    /// Removes a store from the pool. Without `force` the store must be empty. With `force` the pool forgets
    /// its chunks and returns their IDs.
    ///
    /// # Errors
    /// [`PoolError`]; the pool is then unchanged.
    pub fn remove(&self, device: Uuid, force: bool) -> Result<Vec<ChunkId>, PoolError> {
        let inner = &self.inner;
        inner.member(device)?;
        let mut left = inner.on(device);
        if !force && !left.is_empty() {
            return Err(PoolError::NotEmpty { device, chunks: left.len() });
        }
        // Keep chunks that are only being created or copied there: that operation picks another store, or
        // leaves the chunk at its source.
        left.retain(|place| place.device.get() == device);
        inner.members.borrow_mut().retain(|member| member.store.device() != device);
        let mut places = inner.places.borrow_mut();
        let gone: Vec<_> = left.iter().filter_map(|place| places.remove(&place.id)).collect();
        drop(places);
        for place in gone {
            place.chunk.take();
        }
        Ok(left.iter().map(|place| place.id).collect())
    }

    fn begin_create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        from_reserve: bool,
        wish: Wish,
    ) -> DetachOnDrop<Result<PoolChunk<E, D>, StoreError>> {
        let place = self.inner.claim(id);
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move {
            let place = place?;
            match inner.create(&place, epoch, from_reserve, &wish).await {
                Ok(chunk) => {
                    place.device.set(chunk.store().device());
                    *place.chunk.borrow_mut() = Some(chunk);
                    place.coming.set(None);
                    Ok(PoolChunk { place })
                }
                Err(error) => {
                    inner.places.borrow_mut().remove(&id);
                    Err(error)
                }
            }
        })
    }
}

impl<E: Env, D: Disk> Inner<E, D> {
    /// Checks that a store is not yet in the pool and has a compatible geometry.
    fn fits(&self, new: &StoreInfo) -> Result<(), PoolError> {
        let members = self.members.borrow();
        for member in members.iter() {
            let old = member.store.info();
            if old.device == new.device {
                return Err(PoolError::Present { device: new.device });
            }
            if old.chunk_bytes != new.chunk_bytes {
                let (device, pool) = (new.device, old.chunk_bytes);
                return Err(PoolError::ChunkSize { device, chunk_bytes: new.chunk_bytes, pool });
            }
        }
        let align = members.iter().map(|member| member.store.info().align_bytes).max();
        match align {
            Some(pool) if new.align_bytes > pool => {
                Err(PoolError::Alignment { device: new.device, align_bytes: new.align_bytes, pool })
            }
            _ => Ok(()),
        }
    }

    fn member(&self, device: Uuid) -> Result<Rc<Member<E, D>>, PoolError> {
        let members = self.members.borrow();
        let found = members.iter().find(|member| member.store.device() == device);
        found.map(Rc::clone).ok_or(PoolError::Unknown { device })
    }

    /// Returns the devices whose chunk creation has timed out, provided that another device is responsive.
    /// They are avoided until the creation completes.
    fn hanging(&self) -> SmallVec<[Uuid; 4]> {
        let members = self.members.borrow();
        let late = members.iter().filter(|member| member.store.is_late() && member.is_open());
        let late: SmallVec<[Uuid; 4]> = late.map(|member| member.store.device()).collect();
        let answers = |member: &Rc<Member<E, D>>| !member.store.is_late() && member.is_open();
        if late.is_empty() || members.iter().any(answers) { late } else { SmallVec::new() }
    }

    /// Returns the chunks on `device`, including those being created there.
    fn on(&self, device: Uuid) -> Vec<Rc<Place<E, D>>> {
        let places = self.places.borrow();
        let is_on =
            |place: &&Rc<Place<E, D>>| place.device.get() == device || place.coming.get() == Some(device);
        places.values().filter(is_on).map(Rc::clone).collect()
    }

    /// Registers a chunk of a store that is being added. Of two chunks with the same ID the pool prefers, in
    /// this order: the sealed one (an open one was left by a failed writer); the one of the later epoch (it
    /// replaced the other while that device was missing); the one on a writable device (the other was moved
    /// off a failed device); the one that was registered first.
    fn take_in(&self, member: &Rc<Member<E, D>>, stat: ChunkStat, added: &mut Added) {
        let Some(chunk) = member.store.open(stat.id) else { return };
        let mut places = self.places.borrow_mut();
        let device = member.store.device();
        let Some(place) = places.get(&stat.id) else {
            places.insert(stat.id, Rc::new(Place::new(stat.id, Some(chunk), device)));
            return;
        };
        let other = place.chunk().map(|other| other.stat());
        let is_equal = stat.sealed.is_some() && other == Some(stat);
        let is_other_sealed = other.is_some_and(|other| other.sealed.is_some());
        let does_other_take = self.member(place.device.get()).is_ok_and(|member| member.is_open());
        // The new store stays closed until all its chunks are registered, so `is_open` does not apply.
        let does_take = !member.store.info().failed;
        let other_epoch = other.map_or(Epoch(0), |other| other.epoch);
        let is_better =
            (stat.sealed.is_some(), stat.epoch, does_take) > (is_other_sealed, other_epoch, does_other_take);
        let unused = if is_better { place.device.replace(device) } else { device };
        if is_better {
            *place.chunk.borrow_mut() = Some(chunk);
        }
        if is_equal {
            added.deleted.push((unused, stat.id));
        } else {
            self.shadowed.borrow_mut().push((unused, stat.id));
            added.differing.push(stat.id);
        }
    }

    /// Claims the ID of a new chunk.
    fn claim(&self, id: ChunkId) -> Result<Rc<Place<E, D>>, StoreError> {
        let mut places = self.places.borrow_mut();
        if places.get(&id).is_some_and(|place| !place.is_given_up.get()) {
            return Err(StoreError::Exists);
        }
        let place = Rc::new(Place::new(id, None, Uuid::nil()));
        places.insert(id, Rc::clone(&place));
        Ok(place)
    }

    /// Creates the chunk on the best store that accepts it.
    async fn create(
        &self,
        place: &Place<E, D>,
        epoch: Epoch,
        from_reserve: bool,
        wish: &Wish,
    ) -> Result<LocalChunk<E, D>, StoreError> {
        let from_reserve = from_reserve || self.is_promised(place.id);
        let begin = |store: ChunkStore<E, D>| store.begin_create(place.id, epoch, from_reserve);
        self.try_stores(place, None, from_reserve, wish, begin).await
    }

    /// Tries the stores, best first, until one accepts the chunk or returns an error that every store would
    /// return.
    ///
    /// A device that fails during creation may still hold the chunk, open and empty, and recovery could not
    /// distinguish it from the real one. The ID of a new chunk is therefore not retried but reported as
    /// existing. A rebuilt replica is retried, because it is valid only once sealed.
    async fn try_stores<F>(
        &self,
        place: &Place<E, D>,
        except: Option<Uuid>,
        from_reserve: bool,
        wish: &Wish,
        begin: impl Fn(ChunkStore<E, D>) -> F,
    ) -> Result<LocalChunk<E, D>, StoreError>
    where
        F: Future<Output = Result<LocalChunk<E, D>, StoreError>>,
    {
        let mut tried: Vec<Uuid> = except.into_iter().collect();
        let mut last =
            if self.is_alone(place.id, &tried, wish) { StoreError::NoDevice } else { StoreError::Full };
        loop {
            let Some(store) = self.best(place.id, &tried, from_reserve, wish) else { break };
            if matches!(last, StoreError::Disk(_)) && !self.is_made_again(place.id) {
                return Err(StoreError::Exists);
            }
            tried.push(store.device());
            // Publish the device, so that concurrently created replicas of the segment avoid it.
            place.coming.set(Some(store.device()));
            match retry(begin(store).await) {
                ControlFlow::Break(Ok(chunk)) => return Ok(chunk),
                ControlFlow::Break(Err(error)) => {
                    last = error;
                    break;
                }
                ControlFlow::Continue(error) => last = error,
            }
        }
        Err(last)
    }

    /// Returns true if every store that accepts chunks is excluded, because it holds another replica or by
    /// `wish` or `except`.
    fn is_alone(&self, id: ChunkId, except: &[Uuid], wish: &Wish) -> bool {
        let (mut siblings, pins) = (self.siblings(id), self.pins(id, wish));
        siblings.extend(&wish.off);
        siblings.extend(pins.iter().filter(|pin| pin.replica != id.replica_index).map(|pin| pin.device));
        let takes = |member: &&Rc<Member<E, D>>| {
            let device = member.store.device();
            member.is_open() && !siblings.contains(&device) && !except.contains(&device)
        };
        !siblings.is_empty() && !self.members.borrow().iter().any(|member| takes(&member))
    }

    /// Returns the store that the placement rule picks for a chunk, other than those already `tried`.
    fn best(&self, id: ChunkId, tried: &[Uuid], from_reserve: bool, wish: &Wish) -> Option<ChunkStore<E, D>> {
        let candidate = |member: &Rc<Member<E, D>>| {
            let (store, device) = (&member.store, member.store.device());
            let for_hosts = store.info().free;
            let for_chunk = if from_reserve { store.free_with_reserve() } else { for_hosts };
            let is_usable = member.is_open() && !wish.off.contains(&device);
            let has_slot = for_chunk > 0 && (from_reserve || self.can_spare(device));
            let free = FreeSlots { for_hosts, for_chunk };
            (is_usable && has_slot).then(|| Candidate { device, free, is_busy: store.is_creating() })
        };
        let candidates: Vec<_> = self.members.borrow().iter().filter_map(candidate).collect();
        let mut excluded = self.siblings(id);
        excluded.extend(tried);
        let replicas = wish.log.map_or(1, |(_, replicas)| replicas);
        let request = Request {
            segment: id.segment,
            is_urgent: wish.is_urgent,
            replica: id.replica_index,
            replicas,
            excluded: &excluded,
            pins: &self.pins(id, wish),
        };
        let device = choose(&request, &candidates)?;
        self.member(device).ok().map(|member| member.store.clone())
    }

    /// Returns the open log chunks that constrain the placement of chunk `id`, newest first.
    fn pins(&self, id: ChunkId, wish: &Wish) -> Vec<Pin> {
        wish.log.map_or_else(Vec::new, |(epoch, _)| self.open_log_chunks(id, epoch))
    }

    /// Returns the devices that hold other replicas of the segment. A replica's two possible IDs count as one
    /// replica.
    fn siblings(&self, id: ChunkId) -> Vec<Uuid> {
        let places = self.places.borrow();
        let replica_set = ChunkId { replica_index: 0, ..id }..=ChunkId { replica_index: u8::MAX, ..id };
        let own = id.replica_index % REPLICAS_MAX as u8;
        let others =
            places.range(replica_set).filter(|(other, _)| other.replica_index % REPLICAS_MAX as u8 != own);
        others.flat_map(|(_, place)| [Some(place.device.get()), place.coming.get()]).flatten().collect()
    }

    async fn delete(&self, place: &Rc<Place<E, D>>, epoch: Epoch) -> Result<(), StoreError> {
        self.detacher.wait_until(&self.rested, || !place.busy.replace(true)).await;
        let outcome = match place.chunk() {
            Some(chunk) => chunk.store().begin_delete(place.id, epoch).await,
            None => Err(StoreError::NotFound),
        };
        if outcome.is_ok() {
            place.chunk.take();
            let mut places = self.places.borrow_mut();
            if places.get(&place.id).is_some_and(|present| Rc::ptr_eq(present, place)) {
                places.remove(&place.id);
            }
        }
        if matches!(outcome, Err(StoreError::Disk(_))) {
            place.is_given_up.set(place.chunk().is_some_and(|chunk| chunk.is_failing()));
        }
        place.busy.set(false);
        self.rested.notify();
        outcome
    }

    /// Raises a fence on every writable store. All stores reject older writers immediately, so it suffices
    /// that one persists the fence. The others then get `FENCE_MORE`; a slower store persists it when it
    /// responds.
    async fn fence(&self, key: LaneKey, epoch: Epoch) -> Result<(), StoreError> {
        let stores: Vec<_> = self.members.borrow().iter().map(|member| member.store.clone()).collect();
        // Start the fence on every store before waiting for any.
        let begun: Vec<_> = stores.iter().map(|store| store.begin_fence(key, epoch)).collect();
        let (is_raised, raised) = (&Cell::new(false), &WaitList::default());
        let fences = begun.into_iter().map(|fence| async move {
            let outcome = fence.await;
            if outcome.is_ok() {
                is_raised.set(true);
                raised.notify();
            }
            outcome
        });
        let over = async {
            raised.wait_until(|| is_raised.get()).await;
            pause_tolerant_sleep(self.env.clone(), FENCE_MORE).await;
        };
        let mut refused = Ok(());
        for (fence, store) in join_until(over, fences).await.into_iter().zip(&stores) {
            match fence {
                None | Some(Ok(())) => {}
                // A failed store rejects appends anyway, and adopts the pool's fences when it returns.
                Some(Err(error @ StoreError::Disk(_))) if store.info().failed => {
                    refused = refused.and(Err(error));
                }
                Some(Err(error)) => return Err(error),
            }
        }
        if is_raised.get() { Ok(()) } else { refused.and(Err(StoreError::Full)) }
    }

    fn stat(place: &Place<E, D>) -> Option<ChunkStat> {
        place.chunk().filter(LocalChunk::is_there).map(|chunk| chunk.stat())
    }
}

/// Returns `Continue` if `outcome` is an error after which another store should be tried.
fn retry<T>(outcome: Result<T, StoreError>) -> ControlFlow<Result<T, StoreError>, StoreError> {
    match outcome {
        Err(error @ (StoreError::Full | StoreError::Disk(_))) => ControlFlow::Continue(error),
        decided => ControlFlow::Break(decided),
    }
}

impl<E: Env, D: Disk> Chunks for Pool<E, D> {
    type Chunk = PoolChunk<E, D>;

    /// Returns the totals of the stores. `failed` is true if all have failed, `free` counts only stores that
    /// accept new chunks, and `device` is the pool's ID.
    fn info(&self) -> StoreInfo {
        let members = self.inner.members.borrow();
        let infos = || members.iter().map(|member| (member.store.info(), member.closed.get()));
        let hanging = self.inner.hanging();
        let open =
            infos().filter(|(info, closed)| !closed && !info.failed && !hanging.contains(&info.device));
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
        promise: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        ready(self.inner.reserve_space(lane, promise, force))
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        self.inner.helpers.ask(lane)
    }

    fn next_gc_request(&self, lane: LaneId, help: GcResponse) -> impl Future<Output = ()> + 'static {
        self.inner.helpers.asked(lane, help)
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<PoolChunk<E, D>, StoreError>> + 'static {
        self.begin_create(id, epoch, false, Wish::default())
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<PoolChunk<E, D>, StoreError>> + 'static {
        self.begin_create(id, epoch, true, Wish::default())
    }

    fn open(&self, id: ChunkId) -> Option<PoolChunk<E, D>> {
        let places = self.inner.places.borrow();
        let place = places.get(&id).filter(|place| Inner::stat(place).is_some())?;
        Some(PoolChunk { place: Rc::clone(place) })
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.inner.places.borrow().get(&id).and_then(|place| Inner::stat(place))
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        let places = self.inner.places.borrow();
        let from = places.range(first_of(key.unwrap_or(LaneKey(0)))..);
        let of = from.take_while(|(id, _)| key.is_none_or(|key| id.lane.key == key));
        of.filter_map(|(_, place)| Inner::stat(place)).collect()
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let place = self.inner.places.borrow().get(&id).map(Rc::clone);
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move { inner.delete(&place.ok_or(StoreError::NotFound)?, epoch).await })
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move { inner.fence(key, epoch).await })
    }
}
