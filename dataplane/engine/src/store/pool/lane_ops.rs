//! Listing and deleting the chunks of a lane.
//!
//! A pool cannot tell which chunks of a lane are obsolete. It deletes only what the lane's owner asks for, and
//! what [`Pool::discard`] is told to.

use std::collections::BTreeMap;

use ashlar_env::{Disk, Env};

use super::timeouts::DeviceTimeouts;
use super::{Pool, PoolInner};
use crate::chunks::{
    Chunk, ChunkStat, Chunks, Inventory, Reservation, StoreError, revision_of, select_chunks,
};
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey, REPLICAS_MAX};
use crate::slices::{SLICE_ITEMS, pace};

/// The number of lanes that are visited in one step.
pub(super) const LANES_PER_SLICE: usize = 16;

impl<E, D> PoolInner<E, D> {
    /// Implements [`Pool::inventory`].
    pub(super) fn inventory(&self) -> Option<Inventory> {
        self.inventory.borrow().as_ref().map_or(Some(Inventory::Complete), |source| source())
    }
}

impl<E: Env, D: Disk> Pool<E, D> {
    /// Returns the replica count of `lane`, as inferred from its chunks.
    #[must_use]
    pub fn replica_count(&self, lane: LaneId) -> usize {
        let locations = self.inner.locations.borrow();
        (0..REPLICAS_MAX).rfind(|index| locations.chunk_count(lane, 1 << index) > 0).unwrap_or(0) + 1
    }

    /// Sets the source of [`Self::inventory`].
    pub fn set_inventory_source(&self, source: impl Fn() -> Option<Inventory> + 'static) {
        self.inner.inventory.replace(Some(Box::new(source)));
    }

    /// Returns whether the pool lists every chunk of the node, or `None` until the node has opened its
    /// devices. A pool without a source is complete.
    #[must_use]
    pub fn inventory(&self) -> Option<Inventory> {
        self.inner.inventory()
    }

    /// Returns a number that changes when cached listings become outdated: when a device joins, fails or
    /// leaves, and when its drain starts or ends.
    #[must_use]
    pub fn generation(&self) -> u64 {
        let stores = self.inner.stores.borrow();
        revision_of(stores.iter().map(|store| store.info().failed.into()).chain([self.inner.changes.get()]))
    }

    /// Returns up to `count` IDs of the chunks of `lane` that follow `after`, in ascending order. Some may be
    /// in the middle of their creation or deletion.
    #[must_use]
    pub fn chunk_ids(&self, lane: LaneId, after: Option<ChunkId>, count: usize) -> Vec<ChunkId> {
        let locations = self.inner.locations.borrow();
        locations.of_lane(lane, after).take(count).map(|location| location.id).collect()
    }

    /// Implements [`Chunks::list_after`] for the chunks whose IDs satisfy `condition`.
    pub(super) fn select_after(
        &self,
        lane: LaneId,
        after: Option<ChunkId>,
        count: usize,
        condition: impl Fn(ChunkId) -> bool,
    ) -> Vec<ChunkStat> {
        let locations = self.inner.locations.borrow();
        let selected = locations.of_lane(lane, after).filter(|location| condition(location.id));
        selected.filter_map(|location| self.inner.visible_stat(location)).take(count).collect()
    }

    /// Returns one chunk for each replica index and each shard index that a lane has in the pool.
    pub async fn parts(&self) -> BTreeMap<LaneKey, Vec<ChunkId>> {
        let (lanes, mut parts): (Vec<_>, BTreeMap<_, Vec<_>>) =
            (self.inner.locations.borrow().lanes().collect(), BTreeMap::new());
        for (at, lane) in lanes.into_iter().enumerate() {
            let mut seen = 0_u32;
            let is_first = |stat: &ChunkStat| {
                let before = seen;
                seen |= 1 << stat.id.replica_index;
                seen != before
            };
            for stat in select_chunks(self, lane, SLICE_ITEMS, is_first).await {
                parts.entry(lane.key).or_default().push(stat.id);
            }
            pace(at, LANES_PER_SLICE).await;
        }
        parts
    }

    /// Deletes the chunks, the fences and the space reservation of lane `key`, once the control state
    /// has committed that this node no longer stores it. Does nothing if an owner with an epoch above
    /// `last_epoch` has fenced the lane, because the node then stores it again.
    ///
    /// # Errors
    /// The first error from a store, or [`StoreError::DeletionPending`]. The next call deletes the remainder.
    pub async fn discard(&self, key: LaneKey, last_epoch: Epoch) -> Result<(), StoreError> {
        let mut timeouts = DeviceTimeouts::new(&self.inner.env);
        let is_in_use = || self.fence_of(key) > last_epoch;
        self.delete_matching(key, last_epoch, |_| true, &mut timeouts).await?;
        for store in self.devices().into_iter().filter(|store| !store.info().failed) {
            if is_in_use() {
                return Ok(());
            }
            if !timeouts.wait(store.device(), store.forget_fence(key)).await.unwrap_or(Ok(false))? {
                return Err(StoreError::DeletionPending);
            }
        }
        if !is_in_use() {
            self.inner.fences.forget_lane(key);
            self.inner.indexes.borrow_mut().retain(|lane, _| lane.key != key);
            let _ = self.inner.reserve_space(LaneId { key, index: 0 }, Reservation::default(), false);
        }
        Ok(())
    }

    /// Like [`Self::discard`], but deletes only the chunks that match.
    /// Returns false if a later owner has interrupted that.
    ///
    /// # Errors
    /// The first error from a store.
    pub async fn discard_part(
        &self,
        key: LaneKey,
        last_epoch: Epoch,
        matches: impl Fn(ChunkId) -> bool,
    ) -> Result<bool, StoreError> {
        let mut timeouts = DeviceTimeouts::new(&self.inner.env);
        self.delete_matching(key, last_epoch, matches, &mut timeouts).await?;
        Ok(self.fence_of(key) <= last_epoch)
    }

    /// Deletes the chunks of `key` that match, until an owner with an epoch above `last_epoch` fences the lane.
    async fn delete_matching(
        &self,
        key: LaneKey,
        last_epoch: Epoch,
        matches: impl Fn(ChunkId) -> bool,
        timeouts: &mut DeviceTimeouts<'_, E>,
    ) -> Result<(), StoreError> {
        let lanes: Vec<_> = self.inner.locations.borrow().lanes().filter(|lane| lane.key == key).collect();
        let mut chunks = Vec::new();
        for lane in lanes {
            chunks.append(&mut select_chunks(self, lane, SLICE_ITEMS, |stat| matches(stat.id)).await);
        }
        for (at, stat) in chunks.into_iter().enumerate() {
            pace(at, SLICE_ITEMS).await;
            if self.fence_of(key) > last_epoch {
                break;
            }
            let Some(chunk) = self.open(stat.id) else { continue };
            match timeouts.wait(chunk.device(), self.delete(stat.id, last_epoch)).await {
                None | Some(Ok(()) | Err(StoreError::NotFound | StoreError::Fenced { .. })) => {}
                // A failed device keeps its chunks until it returns. The pool has forgotten this one.
                Some(Err(_)) if chunk.is_failing() => {}
                Some(Err(error)) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns [`Self::inventory`] for a listing of lane `key`, to which further devices may be invisible.
    #[must_use]
    pub fn inventory_of(&self, key: LaneKey) -> Option<Inventory> {
        self.inventory().map(|all| if self.inner.fences.hides_any(key) { Inventory::Partial } else { all })
    }
}
