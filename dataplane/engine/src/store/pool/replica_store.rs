//! A view of a pool as one store of a lane.
//!
//! A lane has one such view for each of its stores in the pool. The pool chooses the device for each chunk and never
//! places two replicas of a segment on the same device. A store is therefore not tied to a device,
//! and a device failure degrades the lane only until new segments have been started elsewhere.
//!
//! The open segments of a log never have different replicas on one device: see `placement.rs`.

use std::cell::Cell;
use std::future::{Future, ready};
use std::rc::Rc;

use ashlar_env::{Disk, DiskError, Env};

use super::placement::Pin;
use super::reservation::max_segments;
use super::{PlacementHint, Pool, PoolChunk, PoolInner};
use crate::chunks::{
    ChunkStat, Chunks, GcResponse, Inventory, Numbers, RepairRank, Reservation, Reserve, StoreError,
    StoreInfo, StoreNumbers, revision_of,
};
use crate::ids::{
    ChunkId, CreationNumber, DeviceClass, Epoch, LaneId, LaneKey, SegmentId, SegmentKind, SegmentSecret,
    StoreSet,
};

/// One store of a lane in a pool. Clones refer to the same store.
pub struct ReplicaStore<E, D> {
    pool: Pool<E, D>,
    store_number: u8,
    /// All store numbers of the lane in this pool.
    store_numbers: Rc<Cell<StoreNumbers>>,
    /// The lane's chunk size in bytes, or `None` if it has the geometry of the pool's devices.
    chunk_bytes: Option<u32>,
    /// The class of its devices. Its chunk handles share this cell.
    class: Rc<Cell<DeviceClass>>,
}

impl<E, D> Clone for ReplicaStore<E, D> {
    fn clone(&self) -> Self {
        Self {
            pool: self.pool.clone(),
            store_numbers: Rc::clone(&self.store_numbers),
            class: Rc::clone(&self.class),
            ..*self
        }
    }
}

impl<E: Env, D: Disk> Pool<E, D> {
    /// Returns the info of the devices of `class`, with their slots counted in segments that have `replicas` replicas on
    /// distinct devices. If fewer devices accept new chunks, segments have fewer replicas. The geometry is the whole pool's.
    ///
    /// The slots of a device that has failed or is leaving count only if no device takes chunks. Lanes derive their watermarks from
    /// the slots, so a large failed device would otherwise make its small and empty replacement seem nearly full.
    #[must_use]
    pub fn info_for(&self, class: DeviceClass, replicas: usize) -> StoreInfo {
        let stores = self.inner.stores.borrow();
        let members = self.inner.members(class);
        let has_open = members.iter().any(|it| it.is_open());
        let slots = members.iter().filter(|it| it.is_open() || !has_open).map(|store| store.info().slots);
        let (slots, free) = if replicas <= 1 {
            let unresponsive_devices = self.inner.unresponsive_devices(class);
            let open =
                members.iter().filter(|it| it.is_open() && !unresponsive_devices.contains(&it.device()));
            (slots.sum(), open.map(|store| store.info().free).sum())
        } else {
            let segments = |slots: Vec<u64>| max_segments(replicas.min(slots.len()), slots) as u32;
            (
                segments(slots.map(u64::from).collect()),
                segments(self.inner.free(class).into_values().collect()),
            )
        };
        StoreInfo {
            device: self.inner.id,
            chunk_bytes: stores.iter().map(|store| store.info().chunk_bytes).min().unwrap_or(0),
            align_bytes: stores.iter().map(|store| store.info().align_bytes).max().unwrap_or(0),
            slots,
            free,
            failed: members.iter().all(|store| store.info().failed),
        }
    }
}

impl<E: Env, D: Disk> PoolInner<E, D> {
    /// Returns the log chunks, other than `new`, that the writer of `epoch` may still append to, newest
    /// first. Includes chunks that are being created. The log seals a segment only after it has applied all
    /// records up to that segment's end, so the search stops at the first sealed replica.
    pub(super) fn open_log_chunks(&self, new: ChunkId, epoch: Epoch) -> Vec<Pin> {
        let bound = |segment| ChunkId::original(new.lane, SegmentId(segment), new.kind, 0);
        let locations = self.locations.borrow();
        let mut open: Vec<Pin> = Vec::new();
        for location in locations.logs(bound(0)..bound(u64::MAX)).rev() {
            let id = location.id;
            if id == new {
                continue;
            }
            if location.is_sealed() {
                open.retain(|pin| pin.segment > id.segment);
                break;
            }
            let written = location.stat().filter(|stat| stat.epoch == epoch).map(|_| location.device());
            if let Some(device) =
                written.or(location.pending_device.get()).filter(|_| id.creation == CreationNumber::ORIGINAL)
            {
                open.push(Pin { device, segment: id.segment, replica: id.store_number });
            }
        }
        open
    }
}

impl<E: Env, D: Disk> ReplicaStore<E, D> {
    /// Returns the store of `store_number`, which is one of the `store_numbers` of a lane in `pool`. The lane has chunks of
    /// `chunk_bytes` and [`LANE_ALIGN_BYTES`](crate::chunks::LANE_ALIGN_BYTES), or else the geometry of the devices.
    #[must_use]
    pub fn new(
        pool: &Pool<E, D>,
        store_number: u8,
        store_numbers: StoreNumbers,
        chunk_bytes: Option<u32>,
    ) -> Self {
        Self {
            pool: pool.clone(),
            store_number,
            store_numbers: Rc::new(Cell::new(store_numbers)),
            chunk_bytes,
            class: Rc::default(),
        }
    }

    /// Returns the stores of a lane that has all its `replicas` in `pool`, and the geometry of the devices.
    #[must_use]
    pub fn all(pool: &Pool<E, D>, replicas: usize) -> Vec<Self> {
        (0..replicas as u8).map(|index| Self::new(pool, index, StoreNumbers::first(replicas), None)).collect()
    }

    /// Returns the pool.
    #[must_use]
    pub const fn pool(&self) -> &Pool<E, D> {
        &self.pool
    }

    fn begin(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> impl Future<Output = Result<PoolChunk<E, D>, StoreError>> + 'static {
        let class = self.class.get();
        let mut hint =
            PlacementHint { is_urgent: reserve != Reserve::None, class, ..PlacementHint::default() };
        if epoch >= self.pool.fence_of(id.lane.key) {
            self.pool.inner.store_numbers.borrow_mut().insert(id.lane, self.store_numbers.get());
        }
        if self.store_numbers.get().replicas() > 1 {
            // Prefer one replica fewer to a replica on an unresponsive device.
            hint.avoid = self.pool.inner.unresponsive_devices(class);
            let is_new_log = id.kind == SegmentKind::Log && id.creation == CreationNumber::ORIGINAL;
            hint.log = is_new_log.then_some((epoch, StoreSet(self.store_numbers.get().active)));
        }
        self.pool.begin_create(id, epoch, secret, reserve, hint, Some(Rc::clone(&self.class)))
    }

    /// Returns how complete a listing of lane `key` is.
    ///
    /// # Errors
    /// [`DiskError::Gone`] if the devices are not open yet, or none suits the lane.
    fn inventory(&self, key: LaneKey) -> Result<Inventory, StoreError> {
        let info = self.pool.info();
        let suits = self.chunk_bytes.map_or(info.chunk_bytes > 0, |bytes| info.suits(bytes));
        self.pool.inventory_of(key).filter(|_| suits).ok_or(DiskError::Gone.into())
    }

    /// Returns true if `id` has this store's number.
    fn is_own(&self, id: ChunkId) -> bool {
        id.store_number == self.store_number
    }
}

impl<E: Env, D: Disk> Chunks for ReplicaStore<E, D> {
    type Chunk = PoolChunk<E, D>;

    fn info(&self) -> StoreInfo {
        let info = self.pool.info_for(self.class.get(), self.store_numbers.get().replicas());
        self.chunk_bytes.map_or(info, |chunk_bytes| info.for_lane(chunk_bytes))
    }

    fn set_class(&self, class: DeviceClass) {
        self.class.set(class);
    }

    fn can_hold(&self, existing: u64) -> bool {
        self.store_numbers.get().has_device(self.pool.writable_devices(self.class.get()), existing)
            && self.chunk_bytes.is_none_or(|bytes| self.pool.info().suits(bytes))
    }

    fn set_store_numbers(&self, store_numbers: &[StoreNumbers]) {
        self.store_numbers.set(store_numbers[0]);
    }

    fn device_count(&self) -> usize {
        self.pool.writable_devices(self.class.get())
    }

    fn announce_repair(&self, lane: LaneId, rank: RepairRank) -> impl Future<Output = bool> + 'static {
        self.pool.announce_repair(lane, rank)
    }

    fn reserve_space(
        &self,
        lane: LaneId,
        reservation: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        self.pool.inner.store_numbers.borrow_mut().insert(lane, self.store_numbers.get());
        ready(self.pool.inner.reserve_space(
            lane,
            self.class.get(),
            Reservation { replicas: self.store_numbers.get().replicas() as u8, ..reservation },
            force,
        ))
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        self.pool.request_gc_in(self.class.get(), lane)
    }

    fn next_gc_request(&self, lane: LaneId, response: GcResponse) -> impl Future<Output = ()> + 'static {
        self.pool.next_gc_request(lane, response)
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        self.begin(id, epoch, secret, Reserve::None)
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        self.begin(id, epoch, secret, reserve)
    }

    fn open(&self, id: ChunkId) -> Option<Self::Chunk> {
        Some(PoolChunk { store_class: Some(Rc::clone(&self.class)), ..self.pool.open(id)? })
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.pool.stat(id)
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        let mut all = self.pool.list(key);
        all.retain(|stat| self.is_own(stat.id));
        all
    }

    fn list_after(&self, lane: LaneId, after: Option<ChunkId>, count: usize) -> Vec<ChunkStat> {
        self.pool.select_after(lane, after, count, |id| self.is_own(id))
    }

    fn chunks_of(&self, lane: LaneId, segment: SegmentId) -> Vec<ChunkStat> {
        let mut chunks = self.pool.chunks_of(lane, segment);
        chunks.retain(|stat| self.is_own(stat.id));
        chunks
    }

    fn may_hide_chunks(&self, key: LaneKey) -> bool {
        self.pool.may_hide_chunks(key)
    }

    fn chunk_count(&self, lane: LaneId) -> usize {
        self.pool.inner.locations.borrow().chunk_count(lane, 1 << self.store_number) as usize
    }

    fn has_leaving_chunks(&self, lane: LaneId) -> bool {
        self.pool.has_leaving_among(lane, 1 << self.store_number, self.class.get())
    }

    fn revision(&self, key: LaneKey) -> u64 {
        revision_of([self.pool.revision(key), self.class.get().0.into()])
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.pool.delete(id, epoch)
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let spare = self.store_numbers.get().held().count_ones().saturating_sub(1) as usize;
        self.pool.inner.detacher.run(Rc::clone(&self.pool.inner).fence(key, epoch, spare))
    }

    fn refresh_range(
        &self,
        key: LaneKey,
        _: Numbers,
    ) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        ready(self.inventory(key))
    }
}
