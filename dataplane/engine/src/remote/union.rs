//! A store that is not on exactly one node.
//!
//! A disk can be moved from node A to node B with its chunks. Each store that had chunks on that disk is then on A and B,
//! until A has given its last disk away, or the planner has replaced the store. Such a store is reachable only while all its
//! nodes are. New chunks go to the first node. A store on no node stands for one that has left its lane.
//!
//! Chunk handles are those of the parts, so reads and appends do not pass through this store.

use std::collections::BTreeSet;
use std::future::{Future, ready};
use std::rc::Rc;

use ashlar_env::join::join;
use uuid::Uuid;

use crate::chunks::{
    Chunk, ChunkStat, Chunks, GcResponse, Inventory, Numbers, RepairRank, Reservation, Reserve, StoreError,
    StoreInfo, StoreNumbers, revision_of,
};
use crate::ids::{ChunkId, DeviceClass, Epoch, LaneId, LaneKey, SegmentId, SegmentSecret};
use crate::protocol::{BoxedFuture, GONE};

/// The union of the parts of one store, one on each of its nodes. Clones refer to the same store.
#[derive(Clone)]
pub struct UnionStore<C>(Rc<[C]>);

impl<C: Chunks> UnionStore<C> {
    /// Creates the union of `parts`, the first of which takes the new chunks.
    #[must_use]
    pub fn new(parts: Vec<C>) -> Self {
        Self(parts.into())
    }

    /// Returns the part with the most useful chunk `id`. Two parts have the chunk only if the moved disk has a duplicate.
    fn part_with(&self, id: ChunkId) -> Option<(&C, ChunkStat)> {
        let found = self.0.iter().filter_map(|part| Some((part, part.stat(id)?)));
        let is_working = |part: &C| part.open(id).is_some_and(|chunk| !chunk.is_failing());
        found.max_by_key(|(part, stat)| (stat.sealed.is_some(), is_working(part)))
    }

    /// Returns up to `count` of the chunks that `list` finds in the parts, ordered by ID.
    fn merge(&self, count: usize, list: impl Fn(&C) -> Vec<ChunkStat>) -> Vec<ChunkStat> {
        let ids: BTreeSet<_> = self.0.iter().flat_map(list).map(|stat| stat.id).collect();
        ids.into_iter().take(count).filter_map(|id| self.stat(id)).collect()
    }

    /// Starts `operation` on the first part, or else returns `otherwise`. The futures are boxed because the type of a part may
    /// itself have a variant for this store.
    fn on_first<T: 'static>(
        &self,
        otherwise: T,
        operation: impl FnOnce(&C) -> BoxedFuture<T>,
    ) -> BoxedFuture<T> {
        match self.0.first() {
            Some(first) => operation(first),
            None => Box::pin(ready(otherwise)),
        }
    }

    /// Starts `operation` on all parts. The future returns their outputs, or an error. [`StoreError::Fenced`] takes
    /// precedence.
    fn on_all<T: 'static>(
        &self,
        operation: impl Fn(&C) -> BoxedFuture<Result<T, StoreError>>,
    ) -> BoxedFuture<Result<Vec<T>, StoreError>> {
        let operations: Vec<_> = self.0.iter().map(operation).collect();
        Box::pin(async move {
            let mut results = join(operations).await;
            results.sort_by_key(|result| !matches!(result, Err(StoreError::Fenced { .. })));
            if results.is_empty() { Err(GONE) } else { results.into_iter().collect() }
        })
    }
}

impl<C: Chunks> Chunks for UnionStore<C> {
    type Chunk = C::Chunk;

    fn info(&self) -> StoreInfo {
        let unreachable = StoreInfo {
            device: Uuid::nil(),
            chunk_bytes: 0,
            align_bytes: 0,
            slots: 0,
            free: 0,
            failed: true,
        };
        self.0.first().map_or(unreachable, C::info)
    }

    fn set_class(&self, class: DeviceClass) {
        self.0.iter().for_each(|part| part.set_class(class));
    }

    fn is_local(&self) -> bool {
        !self.0.is_empty() && self.0.iter().all(C::is_local)
    }

    fn can_hold(&self, existing: u64) -> bool {
        self.0.first().is_some_and(|first| first.can_hold(existing))
    }

    fn set_store_numbers(&self, store_numbers: &[StoreNumbers]) {
        self.0.iter().zip(store_numbers.chunks(1)).for_each(|(part, own)| part.set_store_numbers(own));
    }

    fn device_count(&self) -> usize {
        self.0.first().map_or(0, C::device_count)
    }

    fn announce_repair(&self, lane: LaneId, rank: RepairRank) -> impl Future<Output = bool> + 'static {
        self.on_first(true, |first| Box::pin(first.announce_repair(lane, rank)))
    }

    fn reserve_space(
        &self,
        lane: LaneId,
        reservation: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        self.on_first(Err(0), |first| Box::pin(first.reserve_space(lane, reservation, force)))
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        self.on_first(false, |first| Box::pin(first.request_gc(lane)))
    }

    fn next_gc_request(&self, lane: LaneId, response: GcResponse) -> impl Future<Output = ()> + 'static {
        self.on_first((), |first| Box::pin(first.next_gc_request(lane, response)))
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
    ) -> impl Future<Output = Result<C::Chunk, StoreError>> + 'static {
        self.on_first(Err(GONE), |first| Box::pin(first.create(id, epoch, secret)))
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> impl Future<Output = Result<C::Chunk, StoreError>> + 'static {
        self.on_first(Err(GONE), |first| Box::pin(first.create_reserved(id, epoch, secret, reserve)))
    }

    fn open(&self, id: ChunkId) -> Option<C::Chunk> {
        self.part_with(id)?.0.open(id)
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.part_with(id).map(|(_, stat)| stat)
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        self.merge(usize::MAX, |part| part.list(key))
    }

    fn list_after(&self, lane: LaneId, after: Option<ChunkId>, count: usize) -> Vec<ChunkStat> {
        self.merge(count, |part| part.list_after(lane, after, count))
    }

    fn chunks_of(&self, lane: LaneId, segment: SegmentId) -> Vec<ChunkStat> {
        self.merge(usize::MAX, |part| part.chunks_of(lane, segment))
    }

    fn may_hide_chunks(&self, key: LaneKey) -> bool {
        self.0.iter().any(|part| part.may_hide_chunks(key))
    }

    fn chunk_count(&self, lane: LaneId) -> usize {
        self.0.iter().map(|part| part.chunk_count(lane)).sum()
    }

    fn has_leaving_chunks(&self, lane: LaneId) -> bool {
        self.0.iter().any(|part| part.has_leaving_chunks(lane))
    }

    fn revision(&self, key: LaneKey) -> u64 {
        revision_of(self.0.iter().map(|part| part.revision(key)))
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let has_chunk = |part: &&C| part.stat(id).is_some();
        let parts = Self::new(self.0.iter().filter(has_chunk).cloned().collect());
        let deletes = parts.on_all(|part| Box::pin(part.delete(id, epoch)));
        async move { if parts.0.is_empty() { Err(StoreError::NotFound) } else { deletes.await.map(drop) } }
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let fences = self.on_all(|part| Box::pin(part.fence(key, epoch)));
        async move { fences.await.map(drop) }
    }

    fn refresh_range(
        &self,
        key: LaneKey,
        numbers: Numbers,
    ) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        let listings = self.on_all(|part| Box::pin(part.refresh_range(key, numbers.clone())));
        async move { Ok(listings.await?.into_iter().max().unwrap_or_default()) }
    }
}
