//! A view of a pool as the store of one replica index.
//!
//! A lane with N replicas has N such views of one pool. The pool chooses the device for each chunk and never
//! places two replicas of a segment on the same device. A replica index is therefore not tied to a device,
//! and a device failure degrades the lane only until new segments have been started elsewhere.
//!
//! The open segments of a log never have different replicas on one device: see `placement.rs`.

use std::future::{Future, ready};

use ashlar_env::{Disk, Env};

use super::drain::is_sealed;
use super::placement::Pin;
use super::reservation::max_segments;
use super::{PlacementHint, Pool, PoolChunk, PoolInner};
use crate::chunks::{ChunkStat, Chunks, GcResponse, Inventory, Reservation, StoreError, StoreInfo};
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey, REPLICAS_MAX, SegmentId, SegmentKind};

/// The store of one replica index in a pool. Clones refer to the same store.
pub struct ReplicaStore<E, D> {
    pool: Pool<E, D>,
    replica_index: u8,
    /// The number of replicas in this pool.
    replicas: usize,
    /// The chunk size in bytes, if the lane is shared.
    shared_chunk_bytes: Option<u32>,
}

impl<E, D> Clone for ReplicaStore<E, D> {
    fn clone(&self) -> Self {
        Self { pool: self.pool.clone(), ..*self }
    }
}

impl<E: Env, D: Disk> Pool<E, D> {
    /// Returns the pool's info, counting only the slots that segments with `replicas` replicas on distinct
    /// devices can use. If fewer devices accept new chunks, segments have fewer replicas.
    pub(crate) fn info_for(&self, replicas: usize) -> StoreInfo {
        let all = self.info();
        if replicas <= 1 {
            return all;
        }
        let chunks = |slots: Vec<u64>| {
            let replicas = replicas.min(slots.len());
            (replicas as u64 * max_segments(replicas, slots)) as u32
        };
        let members = self.inner.members.borrow();
        let slots = members.iter().map(|member| member.store.info().slots.into());
        StoreInfo { slots: chunks(slots.collect()), free: chunks(self.inner.free(None)), ..all }
    }
}

impl<E: Env, D: Disk> PoolInner<E, D> {
    /// Returns true if `id` rebuilds a replica of a segment that is no longer written. That is the case if it
    /// has the replica's alternate ID, which recovery may give to all replicas when each is incomplete, or if
    /// the segment is sealed elsewhere.
    pub(super) fn is_rebuild(&self, id: ChunkId) -> bool {
        let ids = ChunkId { replica_index: 0, ..id }..=ChunkId { replica_index: u8::MAX, ..id };
        let locations = self.locations.borrow();
        id.replica_index != id.position() || locations.range(ids).any(|(_, location)| is_sealed(location))
    }

    /// Returns the log chunks, other than `new`, that the writer of `epoch` may still append to, newest
    /// first. Includes chunks that are being created. The log seals a segment only after it has applied all
    /// records up to that segment's end, so the search stops at the first sealed replica.
    pub(super) fn open_log_chunks(&self, new: ChunkId, epoch: Epoch) -> Vec<Pin> {
        let bound = |segment| ChunkId { segment: SegmentId(segment), replica_index: 0, ..new };
        let locations = self.locations.borrow();
        let mut open: Vec<Pin> = Vec::new();
        for (id, location) in locations.range(bound(0)..bound(u32::MAX)).rev() {
            if id.kind != SegmentKind::Log || *id == new {
                continue;
            }
            if is_sealed(location) {
                open.retain(|pin| pin.segment > id.segment);
                break;
            }
            let written =
                Self::stat(location).filter(|stat| stat.epoch == epoch).map(|_| location.device.get());
            if let Some(device) = written
                .or(location.pending_device.get())
                .filter(|_| usize::from(id.replica_index) < REPLICAS_MAX)
            {
                open.push(Pin { device, segment: id.segment, replica: id.replica_index });
            }
        }
        open
    }
}

impl<E: Env, D: Disk> ReplicaStore<E, D> {
    /// Returns the stores for replica indexes `0..replicas` in `pool`.
    #[must_use]
    pub fn all(pool: &Pool<E, D>, replicas: usize) -> Vec<Self> {
        let store =
            |replica_index| Self { pool: pool.clone(), replica_index, replicas, shared_chunk_bytes: None };
        (0..replicas as u8).map(store).collect()
    }

    /// Returns the stores that `pool` would be at each replica index of lane `key`. The lane is shared if it
    /// has `shared_chunk_bytes`, and then uses at most one of them.
    #[must_use]
    pub fn of_lane(
        pool: &Pool<E, D>,
        key: LaneKey,
        replicas: usize,
        shared_chunk_bytes: Option<u32>,
    ) -> Vec<Self> {
        if shared_chunk_bytes.is_none() {
            pool.inner.shared.forget(key);
            return Self::all(pool, replicas);
        }
        pool.share(key);
        let shared = |store| Self { replicas: 1, shared_chunk_bytes, ..store };
        Self::all(pool, replicas).into_iter().map(shared).collect()
    }

    fn begin(
        &self,
        id: ChunkId,
        epoch: Epoch,
        from_reserve: bool,
    ) -> impl Future<Output = Result<PoolChunk<E, D>, StoreError>> + 'static {
        let mut hint = PlacementHint { is_urgent: from_reserve, ..PlacementHint::default() };
        if self.replicas > 1 {
            // Prefer one replica fewer to a replica on an unresponsive device.
            hint.avoid = self.pool.inner.unresponsive_devices();
            let is_new_log = id.kind == SegmentKind::Log && !self.pool.inner.is_rebuild(id);
            hint.log = is_new_log.then_some((epoch, self.replicas));
        }
        self.pool.begin_create(id, epoch, from_reserve, hint)
    }

    /// Returns how complete the listing is. For a local lane, the coordinator knows that instead.
    pub(crate) fn inventory(&self) -> Result<Inventory, StoreError> {
        self.shared_chunk_bytes.map_or(Ok(Inventory::Complete), |bytes| self.pool.shared_inventory(bytes))
    }

    /// Returns true if `id` has this store's replica index, under either of the two IDs that a replica may
    /// have.
    fn is_own(&self, id: ChunkId) -> bool {
        id.store_index() == self.replica_index
    }
}

impl<E: Env, D: Disk> Chunks for ReplicaStore<E, D> {
    type Chunk = PoolChunk<E, D>;

    fn info(&self) -> StoreInfo {
        let info = self.pool.info_for(self.replicas);
        self.shared_chunk_bytes.map_or(info, |chunk_bytes| info.for_shared(chunk_bytes))
    }

    fn can_hold(&self, existing: usize) -> bool {
        match self.shared_chunk_bytes {
            Some(_) => self.pool.writable_devices() > 0 && !self.info().failed,
            None => self.pool.writable_devices() > existing,
        }
    }

    fn reserve_space(
        &self,
        lane: LaneId,
        reservation: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        self.pool.reserve_space(lane, reservation, force)
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        self.pool.request_gc(lane)
    }

    fn next_gc_request(&self, lane: LaneId, response: GcResponse) -> impl Future<Output = ()> + 'static {
        self.pool.next_gc_request(lane, response)
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        self.begin(id, epoch, false)
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        self.begin(id, epoch, true)
    }

    fn open(&self, id: ChunkId) -> Option<Self::Chunk> {
        self.pool.open(id)
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.pool.stat(id)
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        let mut all = self.pool.list(key);
        all.retain(|stat| self.is_own(stat.id));
        all
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.pool.delete(id, epoch)
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.pool.fence(key, epoch)
    }

    fn refresh_listing(&self, _: LaneKey) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        ready(self.inventory())
    }
}
