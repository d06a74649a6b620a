//! Listing and deleting the chunks of a lane.
//!
//! A pool cannot tell which chunks of a lane are obsolete. It deletes only what the lane's owner asks for, and
//! what [`Pool::discard`] is told to.

use std::collections::BTreeMap;

use ashlar_env::{Disk, Env};

use super::timeouts::DeviceTimeouts;
use super::{Pool, PoolInner};
use crate::chunks::{Chunk, ChunkStat, Chunks, Inventory, StoreError, revision_of, select_chunks};
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey, STORES_MAX, StoreSet};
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
    /// Returns the stores of `lane` that have a chunk in the pool.
    #[must_use]
    pub fn stores_of(&self, lane: LaneId) -> StoreSet {
        let locations = self.inner.locations.borrow();
        StoreSet::first(STORES_MAX).iter().filter(|at| locations.chunk_count(lane, 1 << at) > 0).collect()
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
    /// leaves, when its drain starts or ends, and when its class changes.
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

    /// Returns one chunk for each store and each shard index that a lane has in the pool.
    pub async fn parts(&self) -> BTreeMap<LaneKey, Vec<ChunkId>> {
        let (lanes, mut parts): (Vec<_>, BTreeMap<_, Vec<_>>) =
            (self.inner.locations.borrow().lanes().collect(), BTreeMap::new());
        for (at, lane) in lanes.into_iter().enumerate() {
            let mut seen = 0_u64;
            let is_first = |stat: &ChunkStat| {
                let before = seen;
                seen |= 1 << stat.id.store_number;
                seen != before
            };
            for stat in select_chunks(self, lane, SLICE_ITEMS, is_first).await {
                parts.entry(lane.key).or_default().push(stat.id);
            }
            pace(at, LANES_PER_SLICE).await;
        }
        parts
    }

    /// Deletes the chunks, the fences and the space reservation of lane `key`, like [`Self::discard_chunks`] for all its
    /// chunks and then [`Self::forget_lane`]. No store of the lane may join this node meanwhile.
    ///
    /// # Errors
    /// As for these two methods.
    pub async fn discard(&self, key: LaneKey, last_epoch: Epoch) -> Result<(), StoreError> {
        self.discard_chunks(&self.chunks_of_lane(key).await, last_epoch).await?;
        self.forget_lane(key, last_epoch).await
    }

    /// Returns the replicas and the shards of lane `key`.
    pub async fn chunks_of_lane(&self, key: LaneKey) -> Vec<ChunkId> {
        self.chunks_of_lane_where(key, &|_| true).await
    }

    /// Returns those replicas and shards of lane `key` that meet `condition`.
    pub async fn chunks_of_lane_where(
        &self,
        key: LaneKey,
        condition: &dyn Fn(&ChunkStat) -> bool,
    ) -> Vec<ChunkId> {
        let lanes: Vec<_> = self.inner.locations.borrow().lanes().filter(|lane| lane.key == key).collect();
        let mut ids = Vec::new();
        for lane in lanes {
            let note = |stat: &ChunkStat| {
                ids.extend(condition(stat).then_some(stat.id));
                false
            };
            select_chunks(self, lane, SLICE_ITEMS, note).await;
        }
        ids
    }

    /// Deletes chunks of one lane, once the control state has committed that they do not belong on this node. Returns false
    /// if an owner with an epoch above `last_epoch` has fenced the lane, which interrupts the deletion.
    ///
    /// # Errors
    /// The first error from a store. The next call deletes the remainder.
    pub async fn discard_chunks(&self, ids: &[ChunkId], last_epoch: Epoch) -> Result<bool, StoreError> {
        let mut timeouts = DeviceTimeouts::new(&self.inner.env);
        let is_in_use = |id: &ChunkId| self.fence_of(id.lane.key) > last_epoch;
        for (at, id) in ids.iter().enumerate() {
            pace(at, SLICE_ITEMS).await;
            if is_in_use(id) {
                break;
            }
            let Some(chunk) = self.open(*id) else { continue };
            match timeouts.wait(chunk.device(), self.delete(*id, last_epoch)).await {
                None | Some(Ok(()) | Err(StoreError::NotFound | StoreError::Fenced { .. })) => {}
                // A failed device keeps its chunks until it returns. The pool has forgotten this one.
                Some(Err(_)) if chunk.is_failing() => {}
                Some(Err(error)) => return Err(error),
            }
        }
        Ok(!ids.first().is_some_and(is_in_use))
    }

    /// Deletes the fences and the space reservation of lane `key`, which has no chunk left. Does nothing if an owner with an
    /// epoch above `last_epoch` has fenced the lane, because the node then stores the lane again.
    ///
    /// # Errors
    /// The first error from a store, or [`StoreError::DeletionPending`] if a device still has a chunk of the lane.
    pub async fn forget_lane(&self, key: LaneKey, last_epoch: Epoch) -> Result<(), StoreError> {
        let mut timeouts = DeviceTimeouts::new(&self.inner.env);
        let is_in_use = || self.fence_of(key) > last_epoch;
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
            self.inner.store_numbers.borrow_mut().retain(|lane, _| lane.key != key);
            self.inner.reservations.borrow_mut().remove(&LaneId { key, index: 0 });
        }
        Ok(())
    }

    /// Returns [`Self::inventory`] for a listing of lane `key`, to which further devices may be invisible.
    #[must_use]
    pub fn inventory_of(&self, key: LaneKey) -> Option<Inventory> {
        self.inventory().map(|all| if self.inner.fences.hides_any(key) { Inventory::Partial } else { all })
    }
}
