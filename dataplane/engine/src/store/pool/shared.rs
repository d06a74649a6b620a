//! The pool as one store of *shared* lanes, whose other replicas are on other nodes.
//!
//! The pool holds one replica of such a lane and cannot tell which of its chunks are obsolete. It deletes
//! only what the lane's owner asks for, and what [`Pool::discard_shared`] is told to. Its fences are also
//! stricter, because the previous owner may still be running.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use ashlar_env::disk::DiskError;
use ashlar_env::{Disk, Env};
use rustc_hash::FxHasher;
use uuid::Uuid;

use super::timeouts::DeviceTimeouts;
use super::{Pool, PoolInner};
use crate::chunks::{Chunk, Chunks, Inventory, Reservation, StoreError, StoreInfo};
use crate::format::store::FenceEntry;
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey};

/// The alignment of every shared lane, in bytes. It suits devices with blocks of 512 and of 4096 bytes.
pub const SHARED_ALIGN_BYTES: u32 = 4096;

type InventorySource = Box<dyn Fn() -> Option<Inventory>>;

/// The in-memory state of the shared lanes of a pool.
#[derive(Default)]
pub(super) struct SharedLanes {
    /// The lanes and their fences, which outlive the devices that store them.
    fences: RefCell<BTreeMap<LaneKey, Epoch>>,
    inventory: RefCell<Option<InventorySource>>,
    /// Counts the changes that no owner has asked for.
    changes: Cell<u64>,
}

impl SharedLanes {
    pub fn contains(&self, key: LaneKey) -> bool {
        self.fences.borrow().contains_key(&key)
    }

    pub fn fences(&self) -> Vec<FenceEntry> {
        self.fences.borrow().iter().map(|(&key, &epoch)| FenceEntry { key, epoch }).collect()
    }

    pub fn forget(&self, key: LaneKey) {
        self.fences.borrow_mut().remove(&key);
    }

    /// Changes [`Pool::generation`].
    pub fn note_change(&self) {
        self.changes.update(|changes| changes + 1);
    }
}

impl StoreInfo {
    /// Returns true if this store can hold a shared lane with chunks of `chunk_bytes`.
    #[must_use]
    pub fn suits_shared(&self, chunk_bytes: u32) -> bool {
        self.chunk_bytes == chunk_bytes && SHARED_ALIGN_BYTES.is_multiple_of(self.align_bytes)
    }

    /// Returns this info as a shared lane sees it. The lane's geometry does not depend on the devices, because
    /// it must be known while a store is unreachable. A store that does not suit it counts as failed.
    #[must_use]
    pub fn for_shared(self, chunk_bytes: u32) -> Self {
        let failed = self.failed || !self.suits_shared(chunk_bytes);
        Self { chunk_bytes, align_bytes: SHARED_ALIGN_BYTES, failed, ..self }
    }
}

impl<E: Env, D: Disk> Pool<E, D> {
    /// Treats lane `key` as shared from now on. Must precede every change that its owner requests.
    pub fn share(&self, key: LaneKey) {
        self.inner.shared.fences.borrow_mut().entry(key).or_insert(Epoch(0));
    }

    /// Returns true if [`Self::share`] was called for lane `key`.
    #[must_use]
    pub fn is_shared(&self, key: LaneKey) -> bool {
        self.inner.shared.contains(key)
    }

    /// Sets the source of [`Self::inventory`].
    pub fn set_inventory_source(&self, source: impl Fn() -> Option<Inventory> + 'static) {
        self.inner.shared.inventory.replace(Some(Box::new(source)));
    }

    /// Returns whether the pool lists every chunk of the node, or `None` until the node has opened its
    /// devices. A pool without a source is complete.
    #[must_use]
    pub fn inventory(&self) -> Option<Inventory> {
        self.inner.shared.inventory.borrow().as_ref().map_or(Some(Inventory::Complete), |source| source())
    }

    /// Returns a number that changes when cached listings become outdated: when a device joins, fails or
    /// leaves, and after each pass of a drain.
    #[must_use]
    pub fn generation(&self) -> u64 {
        let mut hasher = FxHasher::default();
        self.inner.shared.changes.get().hash(&mut hasher);
        self.inner.members.borrow().iter().for_each(|member| member.store.info().failed.hash(&mut hasher));
        hasher.finish()
    }

    /// Returns the highest fence of lane `key`, or epoch 0 if it has none.
    #[must_use]
    pub fn fence_of(&self, key: LaneKey) -> Epoch {
        let known = self.inner.shared.fences.borrow().get(&key).copied().unwrap_or(Epoch(0));
        self.inner.members.borrow().iter().map(|member| member.store.fence_of(key)).fold(known, Epoch::max)
    }

    /// Returns true if chunk `id` is open or unreadable, and on a device that is being drained, so that only its
    /// writer can move it.
    #[must_use]
    pub fn blocks_drain(&self, id: ChunkId) -> bool {
        let is_closed = |device| self.inner.member(device).is_ok_and(|member| member.closed.get());
        let is_open = self.stat(id).is_some_and(|stat| stat.sealed.is_none());
        self.open(id)
            .is_some_and(|chunk| (is_open || chunk.location.is_unreadable.get()) && is_closed(chunk.device()))
    }

    /// Returns up to `count` IDs of the chunks of `lane` that follow `after`, in ascending order. Some may be
    /// in the middle of their creation or deletion.
    #[must_use]
    pub fn chunk_ids(&self, lane: LaneId, after: Option<ChunkId>, count: usize) -> Vec<ChunkId> {
        let locations = self.inner.locations.borrow();
        let first = after.unwrap_or(ChunkId { lane, ..super::first_of(lane.key) });
        let ids = locations.range(first..).map(|(id, _)| *id).filter(|id| Some(*id) != after);
        ids.take_while(|id| id.lane == lane).take(count).collect()
    }

    /// Deletes the chunks, the fences and the space reservation of shared lane `key`, once the control state
    /// has committed that this node no longer stores it. Does nothing if an owner with an epoch above
    /// `last_epoch` has fenced the lane, because the node then stores it again.
    ///
    /// # Errors
    /// The first error from a store, or a timeout. The next call deletes the remainder.
    pub async fn discard_shared(&self, key: LaneKey, last_epoch: Epoch) -> Result<(), StoreError> {
        let mut timeouts = DeviceTimeouts::new(&self.inner.env);
        let is_in_use = || self.fence_of(key) > last_epoch;
        let unfinished = || StoreError::Disk(DiskError::Medium("the lane still has chunks".into()));
        self.delete_shared(key, last_epoch, |_| true, &mut timeouts).await?;
        for store in self.stores().into_iter().filter(|store| !store.info().failed) {
            if is_in_use() {
                return Ok(());
            }
            if !timeouts.wait(store.device(), store.forget_fence(key)).await.unwrap_or(Ok(false))? {
                return Err(unfinished());
            }
        }
        if !is_in_use() {
            self.inner.shared.forget(key);
            let _ = self.inner.reserve_space(LaneId { key, index: 0 }, Reservation::default(), false);
        }
        Ok(())
    }

    /// Like [`Self::discard_shared`], but deletes only the chunks that match.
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
        self.delete_shared(key, last_epoch, matches, &mut timeouts).await?;
        Ok(self.fence_of(key) <= last_epoch)
    }

    /// Deletes the chunks of `key` that match, until an owner with an epoch above `last_epoch` fences the lane.
    async fn delete_shared(
        &self,
        key: LaneKey,
        last_epoch: Epoch,
        matches: impl Fn(ChunkId) -> bool,
        timeouts: &mut DeviceTimeouts<'_, E>,
    ) -> Result<(), StoreError> {
        self.share(key);
        for stat in self.list(Some(key)).into_iter().filter(|stat| matches(stat.id)) {
            if self.fence_of(key) > last_epoch {
                break;
            }
            let Some(chunk) = self.open(stat.id) else { continue };
            match timeouts.wait(chunk.device(), self.delete(stat.id, last_epoch)).await {
                None | Some(Ok(()) | Err(StoreError::NotFound | StoreError::Fenced { .. })) => {}
                // A failed device keeps its chunks until it is drained or returns.
                Some(Err(_)) if chunk.local().is_ok_and(|local| local.store().info().failed) => {}
                Some(Err(error)) => return Err(error),
            }
        }
        Ok(())
    }

    /// Starts to delete the chunks of shared lanes that are shadowed by a sealed chunk on a working device. Listings
    /// omit them, so the sweep of a lane's owner cannot find them.
    pub fn sweep_shadowed(&self) {
        let is_superseded = |(device, id): &mut (Uuid, ChunkId)| {
            self.is_shared(id.lane.key)
                && self.stat(*id).is_some_and(|stat| stat.sealed.is_some())
                && self.open(*id).is_some_and(|chunk| chunk.device() != *device && !chunk.is_failing())
        };
        let superseded: Vec<_> = self.inner.shadowed.borrow_mut().extract_if(.., is_superseded).collect();
        for (device, id) in superseded {
            let Ok(member) = self.inner.member(device) else { continue };
            let deletion = member.store.evict(id);
            // An error means that the store has failed. The chunk is found when it is added again.
            self.inner.env.spawn(async move { _ = deletion.await });
        }
    }

    /// Returns the inventory for a listing of a shared lane with chunks of `chunk_bytes`.
    ///
    /// # Errors
    /// [`DiskError::Gone`] if the devices are not open yet, or do not suit the lane.
    pub(crate) fn shared_inventory(&self, chunk_bytes: u32) -> Result<Inventory, StoreError> {
        self.inventory().filter(|_| self.info().suits_shared(chunk_bytes)).ok_or(DiskError::Gone.into())
    }
}

impl<E: Env, D: Disk> PoolInner<E, D> {
    /// Fences a shared lane. Unlike [`Self::fence`], it waits without a timeout for every device that has
    /// chunks of the lane: an older append on a slow device could otherwise be acknowledged after the new
    /// owner has read the log.
    pub(super) async fn fence_shared(&self, key: LaneKey, epoch: Epoch) -> Result<(), StoreError> {
        if let Some(fence) = self.shared.fences.borrow_mut().get_mut(&key) {
            if *fence > epoch {
                return Err(StoreError::Fenced { fence: fence.0 });
            }
            *fence = epoch;
        }
        self.fence(key, epoch).await?;
        let stores: Vec<_> = self.members.borrow().iter().map(|member| member.store.clone()).collect();
        for store in stores.iter().filter(|store| store.has_lane(key)) {
            match store.begin_fence(key, epoch).await {
                // A failed store accepts no further changes.
                Err(StoreError::Disk(_)) if store.info().failed => {}
                fenced => fenced?,
            }
            store.wait_for_changes(key, epoch).await;
        }
        Ok(())
    }

    /// Deletes the duplicates of chunk `id` of a shared lane, which its owner has deleted. They would
    /// otherwise reappear at the next startup.
    pub(super) async fn delete_duplicates(&self, id: ChunkId) {
        let duplicates: Vec<_> =
            self.shadowed.borrow_mut().extract_if(.., |(_, other)| *other == id).collect();
        for member in duplicates.into_iter().filter_map(|(device, _)| self.member(device).ok()) {
            // An error means that the store has failed. The chunk is found when it is added again.
            let _ = member.store.evict(id).await;
        }
    }
}
