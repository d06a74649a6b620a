//! The stores that hold the shards of a lane, which join and leave while the lane is open.
//!
//! A shard is immutable and valid only once it is sealed, so these stores need less care than those of the
//! replicas: no commit excludes or readmits one. A store is fenced before it is relied on, which
//! keeps a deposed owner from deleting shards that it does not know.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_env::disk::DiskError;

use super::{Stripe, Stripes};
use crate::chunks::{ChunkStat, Chunks, Inventory, Numbers, StoreError, select_chunks_from};
use crate::ids::{Epoch, LaneId, StoreSet};
use crate::layout::{Layout, StoreKind, StoreRecord};

/// A store for shards, and what the lane knows about it.
pub(super) struct TrackedStore<C> {
    pub store: C,
    pub number: u8,
    /// See [`StoreRecord::joined`].
    joined: u64,
    /// The epoch whose fence it has ever confirmed. Only [`Self::assert_fenced`] uses this.
    confirmed: Cell<Option<Epoch>>,
    /// How complete its listing was. `None` until it has been fenced and listed; its chunks are invisible then.
    inventory: Cell<Option<Inventory>>,
    /// True if it may have shards that no stripe needs.
    pub may_have_garbage: Cell<bool>,
}

/// The part of a lane's layout that concerns shards, with the connections to those stores.
pub(super) struct ShardStores<C> {
    /// Each store with its [failure domain](StoreRecord::domain).
    all: Vec<(Rc<TrackedStore<C>>, u8)>,
    pub copysets: Vec<StoreSet>,
    /// The stores that are in a copyset.
    pub regular: StoreSet,
    /// The stores whose pool also has a replica of the lane. Only there does a new stripe free space.
    pub beside_replicas: StoreSet,
    /// The regular stores that share their pool with another.
    pub colocated: StoreSet,
}

impl<C> Default for ShardStores<C> {
    fn default() -> Self {
        let (all, copysets, regular, beside_replicas, colocated) = Default::default();
        Self { all, copysets, regular, beside_replicas, colocated }
    }
}

impl<C> ShardStores<C> {
    pub fn iter(&self) -> impl Iterator<Item = &Rc<TrackedStore<C>>> {
        self.all.iter().map(|(store, _)| store)
    }

    /// Returns the store with this `number`, unless the layout lacks it.
    pub fn get(&self, number: u8) -> Option<&Rc<TrackedStore<C>>> {
        self.iter().find(|store| store.number == number)
    }

    /// Returns the stores that satisfy `condition`.
    pub fn select(&self, condition: impl Fn(&TrackedStore<C>) -> bool) -> StoreSet {
        self.iter().filter(|store| condition(store)).map(|store| store.number).collect()
    }

    /// Returns the stores in the failure domain of the store `number`.
    pub fn domain_of(&self, number: u8) -> StoreSet {
        let own = self.all.iter().find(|(store, _)| store.number == number).map(|(_, domain)| domain);
        self.all.iter().filter(|(_, domain)| Some(domain) == own).map(|(store, _)| store.number).collect()
    }
}

impl<C: Chunks> Stripes<C> {
    /// Returns the stores as they are now. The result does not follow a later layout.
    pub(super) fn stores(&self) -> Rc<ShardStores<C>> {
        Rc::clone(&self.stores.borrow())
    }

    /// Returns true if the lane has stores for shards.
    pub fn has_stores(&self) -> bool {
        !self.stores.borrow().all.is_empty()
    }

    /// Returns the store with `record`, if the lane is connected to it already.
    pub fn known_store(&self, record: &StoreRecord) -> Option<C> {
        self.stores().get(record.number).filter(|it| it.joined == record.joined).map(|it| it.store.clone())
    }

    /// Returns the store for shards with this `number`, if the layout has it.
    pub fn store(&self, number: u8) -> Option<C> {
        self.stores().get(number).map(|it| it.store.clone())
    }

    /// Follows `layout`. `stores` has one element for each of its records for shards. A new store is invisible until it has
    /// been fenced.
    pub fn set_layout(&self, layout: &Layout, stores: Vec<C>) {
        let before = self.stores();
        let records = &layout.shard_stores;
        assert_eq!(records.len(), stores.len(), "each record has a store");
        let track = |(record, store): (&StoreRecord, C)| {
            let &StoreRecord { number, joined, domain, class, .. } = record;
            store.set_class(class);
            let known = before.get(number).filter(|it| it.joined == joined).cloned();
            let (confirmed, inventory, may_have_garbage) = Default::default();
            let new =
                || Rc::new(TrackedStore { store, number, joined, confirmed, inventory, may_have_garbage });
            (known.unwrap_or_else(new), domain)
        };
        let on_node_of = |kind, record: &StoreRecord| {
            let stores = layout.stores_of(kind).iter().filter(|it| it.nodes.first() == record.nodes.first());
            stores.map(|it| it.number).collect::<StoreSet>().and(layout.regular_of(kind)).len()
        };
        let with_at_least = |kind, count| -> StoreSet {
            records.iter().filter(|it| on_node_of(kind, it) >= count).map(|it| it.number).collect()
        };
        let regular = layout.regular_of(StoreKind::Shards);
        self.stores.replace(Rc::new(ShardStores {
            all: records.iter().zip(stores).map(track).collect(),
            copysets: layout.shard_copysets.clone(),
            regular,
            beside_replicas: with_at_least(StoreKind::Replicas, 1),
            colocated: with_at_least(StoreKind::Shards, 2).and(regular),
        }));
        self.work.notify();
    }

    /// Returns the regular stores that share their pool with another.
    pub fn colocated(&self) -> StoreSet {
        self.stores.borrow().colocated
    }

    /// Counts `stripe` for the stores on which it depends now. Must follow each change of its list, its chunks or its sources.
    pub(super) fn count_dependents(&self, stripe: &Stripe<C::Chunk>) {
        let found = stripe.shards.borrow().iter().flatten().map(|shard| shard.id.store_number).collect();
        let after =
            if stripe.sources().is_empty() { StoreSet::EMPTY } else { stripe.listed_stores().with(found) };
        let before = stripe.counted.replace(after);
        let mut counts = self.dependents.borrow_mut();
        for number in before.without(after).iter() {
            counts.entry(number).and_modify(|count| *count -= 1);
        }
        after.without(before).iter().for_each(|number| *counts.entry(number).or_default() += 1);
    }

    /// Returns the number of stripes that list a chunk in the store `number`, or read from one.
    pub(super) fn dependent_count(&self, number: u8) -> u32 {
        self.dependents.borrow().get(&number).copied().unwrap_or(0)
    }

    /// Returns the leaving stores on which no stripe depends, and in which no shard is being written. The whole segment
    /// table must be loaded.
    pub fn unneeded_stores(&self) -> StoreSet {
        let stores = self.stores();
        let claimed = self.claimed.borrow().values().copied().collect();
        stores
            .select(|store| self.dependent_count(store.number) == 0)
            .without(stores.regular)
            .without(claimed)
    }

    /// Returns the stores of which a recovery needs nothing, like
    /// [`Segments::vacated_stores`](crate::segment::Segments::vacated_stores).
    pub fn vacated_stores(&self) -> StoreSet {
        let is_committed = self.uncommitted.is_committed(self.uncommitted.version());
        if is_committed { self.unneeded_stores() } else { StoreSet::EMPTY }
    }
}

impl<C: Chunks> TrackedStore<C> {
    /// Asserts that the store has confirmed the fence of `epoch`, which must precede every change of a shard.
    ///
    /// It does not assert that the store is still visible, or that no newer writer has fenced it since. A failed listing or a
    /// takeover can end either at any time.
    #[track_caller]
    pub fn assert_fenced(&self, epoch: Epoch) {
        assert_eq!(self.confirmed.get(), Some(epoch), "a store of shards is used before it is fenced");
    }

    /// Returns true if the store is in use, and has a device for a shard of a stripe that has others in the stores `beside`.
    pub fn can_hold(&self, beside: StoreSet) -> bool {
        self.is_visible() && self.store.can_hold(beside.0)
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
