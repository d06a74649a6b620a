//! The stores that hold the shards of a lane.
//!
//! A shard is immutable and valid only once it is sealed, so these stores need less care than those of the
//! replicas: no commit excludes or readmits one. A store is fenced before it is relied on, which
//! keeps a deposed owner from deleting shards that it does not know.

use std::cell::Cell;

use ashlar_env::disk::DiskError;

use crate::chunks::{ChunkStat, Chunks, Inventory, Numbers, Ordinals, StoreError, select_chunks_from};
use crate::ids::{Epoch, LaneId};

/// A store for shards. It must list the chunks of [`LaneId::shards`].
#[derive(Clone)]
pub struct ShardStore<C> {
    /// The store.
    pub store: C,
    /// The shards that belong on it, and those that it retains until they have been moved or their stripes freed.
    pub indexes: Ordinals,
    /// True if its pool also has a replica of the lane. Only then does a new stripe free space there, and may use
    /// the GC reserve.
    pub has_replica: bool,
}

/// A [`ShardStore`] and what the lane knows about it.
pub(super) struct TrackedStore<C> {
    pub store: C,
    pub indexes: Ordinals,
    pub has_replica: bool,
    /// The epoch whose fence it has ever confirmed. Only [`Self::assert_fenced`] uses this.
    confirmed: Cell<Option<Epoch>>,
    /// How complete its listing was. `None` until it has been fenced and listed; its chunks are invisible then.
    inventory: Cell<Option<Inventory>>,
    /// True if it may have shards that no stripe needs.
    pub may_have_garbage: Cell<bool>,
}

impl<C: Chunks> TrackedStore<C> {
    pub fn new(ShardStore { store, indexes, has_replica }: ShardStore<C>) -> Self {
        let (confirmed, inventory, may_have_garbage) = Default::default();
        Self { store, indexes, has_replica, confirmed, inventory, may_have_garbage }
    }

    /// Asserts that the store has confirmed the fence of `epoch`, which must precede every change of a shard.
    ///
    /// It does not assert that the store is still visible, or that no newer writer has fenced it since. A failed listing or a
    /// takeover can end either at any time.
    #[track_caller]
    pub fn assert_fenced(&self, epoch: Epoch) {
        assert_eq!(self.confirmed.get(), Some(epoch), "a store of shards is used before it is fenced");
    }

    /// Returns true if new shards with `index` go to this store.
    pub fn is_home_of(&self, index: u8) -> bool {
        self.indexes.active >> index & 1 == 1
    }

    /// Returns true if shards with `index` are looked for on this store.
    pub fn may_have(&self, index: u8) -> bool {
        self.is_visible() && self.indexes.held() >> index & 1 == 1
    }

    /// Returns true if it is the home of several indexes.
    pub fn is_colocated(&self) -> bool {
        self.indexes.active.count_ones() > 1
    }

    pub fn is_visible(&self) -> bool {
        self.inventory.get().is_some()
    }

    /// Lists the store from stripe `first` on, after fencing it unless it is visible already.
    pub async fn refresh(&self, lane: LaneId, epoch: Epoch, first: u64) -> Result<(), StoreError> {
        if !self.is_visible() {
            self.store.fence(lane.key, epoch).await?;
            self.confirmed.set(Some(epoch));
        }
        self.note_listing(lane, self.store.refresh_range(lane.key, first..=u64::MAX).await?);
        Ok(())
    }

    /// Lists the stripes with these `numbers` on a visible store. After an error, it stays invisible until the next
    /// [`Self::refresh`].
    pub async fn refresh_range(&self, lane: LaneId, numbers: Numbers) -> Result<(), StoreError> {
        let inventory =
            self.store.refresh_range(lane.key, numbers).await.inspect_err(|_| self.inventory.set(None))?;
        if self.is_visible() {
            self.note_listing(lane, inventory);
        }
        Ok(())
    }

    fn note_listing(&self, lane: LaneId, inventory: Inventory) {
        self.inventory.set(Some(inventory));
        self.may_have_garbage.set(self.store.chunk_count(lane) > 0);
    }

    /// Returns the store's chunks of `lane` from stripe `first` on that satisfy `condition`; none while it is invisible.
    pub async fn list(
        &self,
        lane: LaneId,
        first: u64,
        slice_items: usize,
        mut condition: impl FnMut(&ChunkStat) -> bool,
    ) -> Vec<ChunkStat> {
        if self.is_visible() {
            select_chunks_from(&self.store, lane, first, slice_items, &mut condition).await
        } else {
            Vec::new()
        }
    }
}

/// Returns true if `error` says nothing about a chunk, because its store did not answer.
pub(crate) fn is_outage(error: &StoreError) -> bool {
    *error == StoreError::Disk(DiskError::Gone) || *error == crate::chunks::timeout_error()
}
