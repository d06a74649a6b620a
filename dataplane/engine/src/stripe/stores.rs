//! The stores that hold the shards of a lane.
//!
//! A shard is immutable and valid only once it is sealed, so these stores need less care than those of the
//! replicas: no commit excludes or readmits one. A store of a shared lane is fenced before it is listed, which
//! keeps a deposed owner from deleting shards that it does not know.

use std::cell::Cell;

use ashlar_env::disk::DiskError;

use crate::chunks::{ChunkStat, Chunks, Inventory, StoreError};
use crate::ids::{Epoch, LaneId};

/// The shards that belong on a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardRole {
    /// All shards. The store is a pool, which places the shards of a stripe on distinct devices.
    All,
    /// The shards with this index.
    Home(u8),
    /// None. Its shards with this index remain readable until they have been moved, or their stripes freed.
    Draining(u8),
}

/// A store for shards. It must list the chunks of [`LaneId::shards`].
#[derive(Clone)]
pub struct ShardStore<C> {
    /// The store.
    pub store: C,
    /// The shards that belong on it.
    pub role: ShardRole,
    /// True if its pool also has a replica of the lane. Only then does a new stripe free space there, and may use
    /// the GC reserve.
    pub has_replica: bool,
}

/// A [`ShardStore`] and what the lane knows about it.
pub(super) struct TrackedStore<C> {
    pub store: C,
    pub role: ShardRole,
    pub has_replica: bool,
    /// How complete its listing was. `None` until it has been fenced and listed; its chunks are invisible then.
    inventory: Cell<Option<Inventory>>,
    /// True if it may have shards that no stripe needs.
    pub may_have_garbage: Cell<bool>,
}

impl<C: Chunks> TrackedStore<C> {
    pub fn new(ShardStore { store, role, has_replica }: ShardStore<C>) -> Self {
        Self { store, role, has_replica, inventory: Cell::new(None), may_have_garbage: Cell::new(false) }
    }

    /// Returns true if new shards with `index` go to this store.
    pub fn is_home_of(&self, index: u8) -> bool {
        self.role == ShardRole::All || self.role == ShardRole::Home(index)
    }

    /// Returns true if shards with `index` are looked for on this store.
    pub fn may_have(&self, index: u8) -> bool {
        self.is_visible() && (self.is_home_of(index) || self.role == ShardRole::Draining(index))
    }

    pub fn is_visible(&self) -> bool {
        self.inventory.get().is_some()
    }

    pub fn inventory(&self) -> Inventory {
        self.inventory.get().unwrap_or(Inventory::Partial)
    }

    /// Makes the store's chunks visible.
    pub fn reveal(&self, inventory: Inventory, lane: LaneId) {
        self.inventory.set(Some(inventory));
        self.may_have_garbage.set(!self.list(lane).is_empty());
    }

    /// Lists the store again, after fencing it unless it is visible already.
    pub async fn refresh(&self, lane: LaneId, epoch: Epoch) -> Result<(), StoreError> {
        if !self.is_visible() {
            self.store.fence(lane.key, epoch).await?;
        }
        self.reveal(self.store.refresh_listing(lane.key).await?, lane);
        Ok(())
    }

    /// Returns the store's chunks of `lane`; none while it is invisible.
    pub fn list(&self, lane: LaneId) -> Vec<ChunkStat> {
        let mut all = if self.is_visible() { self.store.list(Some(lane.key)) } else { Vec::new() };
        all.retain(|stat| stat.id.lane == lane);
        all
    }
}

/// Returns true if `error` says nothing about a chunk, because its store did not answer.
pub(crate) fn is_outage(error: &StoreError) -> bool {
    *error == StoreError::Disk(DiskError::Gone) || *error == crate::chunks::timeout_error()
}
