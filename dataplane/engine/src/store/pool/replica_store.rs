//! A view of a pool as the store of one replica index.
//!
//! A lane with N replicas has N such views of one pool. The pool chooses the device for each chunk and never
//! places two replicas of a segment on the same device. A replica index is therefore not tied to a device,
//! and a device failure degrades the group only until new segments have been started elsewhere.
//!
//! The open segments of a log never have different replicas on one device: see `placement.rs`.

use std::future::Future;

use ashlar_env::{Disk, Env};

use super::drain::is_sealed;
use super::placement::Pin;
use super::reservation::most_segments;
use super::{Inner, Pool, PoolChunk, Wish};
use crate::chunks::{ChunkStat, Chunks, GcResponse, Reservation, StoreError, StoreInfo};
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey, SegmentId, SegmentKind};
use crate::segment::REPLICAS_MAX;

/// The store of one replica index in a pool. Clones refer to the same store.
pub struct ReplicaStore<E, D> {
    pool: Pool<E, D>,
    replica_index: u8,
    replicas: usize,
}

impl<E, D> Clone for ReplicaStore<E, D> {
    fn clone(&self) -> Self {
        Self { pool: self.pool.clone(), replica_index: self.replica_index, replicas: self.replicas }
    }
}

impl<E: Env, D: Disk> Pool<E, D> {
    /// Returns the pool's info, counting only the slots that segments with `copies` replicas on distinct
    /// devices can use. If fewer devices accept new chunks, segments have fewer replicas.
    pub(crate) fn info_for(&self, copies: usize) -> StoreInfo {
        let all = self.info();
        if copies <= 1 {
            return all;
        }
        let chunks = |slots: Vec<u64>| {
            let copies = copies.min(slots.len());
            (copies as u64 * most_segments(copies, slots)) as u32
        };
        let members = self.inner.members.borrow();
        let slots = members.iter().map(|member| member.store.info().slots.into());
        StoreInfo { slots: chunks(slots.collect()), free: chunks(self.inner.free(None)), ..all }
    }
}

impl<E: Env, D: Disk> Inner<E, D> {
    /// Returns true if `id` rebuilds a replica of a segment that is no longer written. That is the case if it
    /// has the replica's alternate ID, which recovery may give to all replicas when each is incomplete, or if
    /// the segment is sealed elsewhere.
    pub(super) fn is_made_again(&self, id: ChunkId) -> bool {
        let names = ChunkId { replica_index: 0, ..id }..=ChunkId { replica_index: u8::MAX, ..id };
        let places = self.places.borrow();
        usize::from(id.replica_index) >= REPLICAS_MAX
            || places.range(names).any(|(_, place)| is_sealed(place))
    }

    /// Returns the log chunks, other than `new`, that the writer of `epoch` may still append to, newest
    /// first. Includes chunks that are being created. The log seals a segment only after it has applied all
    /// records up to that segment's end, so the search stops at the first sealed replica.
    pub(super) fn open_log_chunks(&self, new: ChunkId, epoch: Epoch) -> Vec<Pin> {
        let bound = |segment| ChunkId { segment: SegmentId(segment), replica_index: 0, ..new };
        let places = self.places.borrow();
        let mut open: Vec<Pin> = Vec::new();
        for (id, place) in places.range(bound(0)..bound(u32::MAX)).rev() {
            if id.kind != SegmentKind::Log || *id == new {
                continue;
            }
            if is_sealed(place) {
                open.retain(|pin| pin.segment > id.segment);
                break;
            }
            let written = Self::stat(place).filter(|stat| stat.epoch == epoch).map(|_| place.device.get());
            if let Some(device) =
                written.or(place.coming.get()).filter(|_| usize::from(id.replica_index) < REPLICAS_MAX)
            {
                open.push(Pin { device, segment: id.segment, replica: id.replica_index });
            }
        }
        open
    }
}

impl<E: Env, D: Disk> ReplicaStore<E, D> {
    /// Returns the stores for replica indexes `0..copies` in `pool`.
    #[must_use]
    pub fn all(pool: &Pool<E, D>, copies: usize) -> Vec<Self> {
        let store = |replica_index| Self { pool: pool.clone(), replica_index, replicas: copies };
        (0..copies as u8).map(store).collect()
    }

    fn begin(
        &self,
        id: ChunkId,
        epoch: Epoch,
        from_reserve: bool,
    ) -> impl Future<Output = Result<PoolChunk<E, D>, StoreError>> + 'static {
        let mut wish = Wish { is_urgent: from_reserve, ..Wish::default() };
        if self.replicas > 1 {
            // Prefer one replica fewer to a replica on an unresponsive device.
            wish.off = self.pool.inner.hanging();
            let is_new_log = id.kind == SegmentKind::Log && !self.pool.inner.is_made_again(id);
            wish.log = is_new_log.then_some((epoch, self.replicas));
        }
        self.pool.begin_create(id, epoch, from_reserve, wish)
    }

    /// Returns true if `id` has this store's replica index, under either of the two IDs that a replica may
    /// have.
    fn is_own(&self, id: ChunkId) -> bool {
        id.replica_index % REPLICAS_MAX as u8 == self.replica_index
    }
}

impl<E: Env, D: Disk> Chunks for ReplicaStore<E, D> {
    type Chunk = PoolChunk<E, D>;

    fn info(&self) -> StoreInfo {
        self.pool.info_for(self.replicas)
    }

    fn can_hold(&self, beside: usize) -> bool {
        self.pool.writable_devices() > beside
    }

    fn reserve_space(
        &self,
        lane: LaneId,
        promise: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        self.pool.reserve_space(lane, promise, force)
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        self.pool.request_gc(lane)
    }

    fn next_gc_request(&self, lane: LaneId, help: GcResponse) -> impl Future<Output = ()> + 'static {
        self.pool.next_gc_request(lane, help)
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
}
