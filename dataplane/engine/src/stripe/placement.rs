//! Where a stripe belongs: the choice of the stores for a new stripe, and of the store for a shard that must be written again.
//!
//! A stripe is *in place* if each of its shards is on a different store of one copyset. Any store may take any shard. Suppose
//! that a 2+1 stripe is on A, B and C, and that the coordinator replaces B by D. The shards on A and C stay, and the rebuild
//! writes the third shard to D, because D is the only store of that copyset without a shard of the stripe.

use std::cmp::Reverse;

use super::stores::ShardStores;
use super::{Code, Shard, Stripe, Stripes};
use crate::chunks::{Chunk, Chunks, Space, StoreInfo};
use crate::ids::StoreSet;

/// The stores for a new stripe.
#[derive(Clone, Copy)]
pub(crate) struct NewStripe {
    pub code: Code,
    /// One store for each shard, in the order of the shards.
    pub stores: StoreSet,
    /// Those of `stores` that can take their shard now.
    pub available: StoreSet,
}

impl NewStripe {
    /// Returns true if all shards can be written.
    pub fn is_complete(self) -> bool {
        self.available.len() == self.code.shards()
    }

    /// Returns the index and the store of each shard that can be written.
    pub fn shards(self) -> impl Iterator<Item = (u8, u8)> {
        (0..).zip(self.stores.iter()).filter(move |(_, store)| self.available.contains(*store))
    }
}

impl<C: Chunks> Stripes<C> {
    /// Returns the best stores for a new stripe with `code`, of which the `excluded` ones count as unavailable. Returns `None`
    /// if no copyset is large enough for the code.
    pub fn place(&self, code: Code, excluded: StoreSet) -> Option<NewStripe> {
        let all = self.stores();
        let on_copyset = |copyset: &StoreSet| {
            let stores: StoreSet = copyset.iter().take(code.shards()).collect();
            NewStripe { code, stores, available: all.with_devices(stores.without(excluded)) }
        };
        let stripes = all.copysets.iter().filter(|it| it.len() >= code.shards()).map(on_copyset);
        stripes.rev().max_by_key(|it| self.rank_for_new(&all, it.available))
    }

    /// Ranks the `available` stores of a copyset as the place of a new stripe. Greater is better.
    fn rank_for_new(&self, all: &ShardStores<C>, available: StoreSet) -> impl Ord + use<C> {
        (available.len(), Space::of(all.infos(available)), Reverse(self.load_of(available)))
    }

    /// Returns the number of shards in the fullest of `stores`, and then in all of them.
    fn load_of(&self, stores: StoreSet) -> (u32, u32) {
        let counts = || stores.iter().map(|number| self.dependent_count(number));
        (counts().max().unwrap_or(0), counts().sum())
    }

    /// Returns those of `stores` that can each take a shard of one stripe now. Ignores free space.
    pub fn available_among(&self, stores: StoreSet) -> StoreSet {
        self.stores().with_devices(stores)
    }

    /// Returns the state of the working stores on which compaction of the stripes would free space.
    pub fn infos(&self) -> Vec<StoreInfo> {
        self.infos_of(|all| all.regular)
    }

    /// Returns those of [`Self::infos`] that belong to the copyset of the next stripe.
    pub fn infos_for_new(&self) -> Vec<StoreInfo> {
        self.infos_of(|all| match all.copysets[..] {
            [only] => only,
            _ => {
                let available = all.copysets.iter().map(|copyset| all.with_devices(*copyset));
                available.rev().max_by_key(|it| self.rank_for_new(all, *it)).unwrap_or_default()
            }
        })
    }

    fn infos_of(&self, select: impl FnOnce(&ShardStores<C>) -> StoreSet) -> Vec<StoreInfo> {
        if self.is_empty() {
            return Vec::new();
        }
        let all = self.stores();
        // The store of a replica already tells the state of a pool that has all replicas and all shards.
        let stores = select(&all).without(all.colocated.and(all.beside_replicas));
        all.infos(stores.and(all.select(|it| it.store.can_hold(0)))).collect()
    }

    /// Returns the copyset on which `stripe` belongs. That is the one which it can complete with the fewest copies. The result
    /// is empty if the lane no longer has an erasure code.
    pub(super) fn copyset_of(&self, stripe: &Stripe<C::Chunk>) -> StoreSet {
        let all = self.stores();
        let listed = stripe.listed_stores();
        if let [only] = all.copysets[..] {
            return only;
        }
        let is_complete = listed.len() == stripe.record.code.shards();
        if let Some(own) = all.copysets.iter().find(|copyset| is_complete && copyset.includes(listed)) {
            return *own;
        }
        let rank = |copyset: &StoreSet| {
            let possible = all.with_devices(copyset.without(listed));
            // A store that is down may return, and the planner decides when it has been down for too long. A full store stays full.
            let has_space = all.infos(possible).all(|info| info.free > 0);
            (has_space, copyset.and(listed).len(), possible.len(), Reverse(self.load_of(possible)))
        };
        all.copysets.iter().rev().copied().max_by_key(rank).unwrap_or_default()
    }

    /// Returns true if shard `index` of `stripe` is listed on a store of `copyset`, is not on a leaving device, and satisfies
    /// `condition`.
    pub(super) fn is_within(
        stripe: &Stripe<C::Chunk>,
        index: u8,
        copyset: StoreSet,
        condition: impl Fn(&Shard<C::Chunk>) -> bool,
    ) -> bool {
        stripe.shards.borrow()[usize::from(index)].as_ref().is_some_and(|shard| {
            shard.is_listed
                && copyset.contains(shard.id.store_number)
                && !shard.chunk.is_leaving()
                && condition(shard)
        })
    }

    /// Returns true if shard `index` of `stripe` need not move, and satisfies `condition`.
    pub fn is_in_place(
        &self,
        stripe: &Stripe<C::Chunk>,
        index: u8,
        condition: impl Fn(&Shard<C::Chunk>) -> bool,
    ) -> bool {
        Self::is_within(stripe, index, self.copyset_of(stripe), condition)
    }

    /// Returns the store to which shard `index` of `stripe` can be written now. Returns `None` if the shard is healthy and in
    /// place, or if a source or a device is lacking.
    pub fn target_of(&self, stripe: &Stripe<C::Chunk>, index: u8) -> Option<u8> {
        let all = self.stores();
        let copyset = self.copyset_of(stripe);
        if Self::is_within(stripe, index, copyset, Shard::is_healthy) {
            return None;
        }
        let is_working = |shard: &Shard<C::Chunk>| !shard.chunk.is_failing();
        // A failed device is drained because it is still readable.
        let own = stripe.shard(index).filter(|shard| is_working(shard) || shard.chunk.is_leaving());
        let others = || stripe.indexes().filter(|other| *other != index);
        let sources: Vec<_> = others().filter_map(|other| stripe.shard(other).filter(is_working)).collect();
        if sources.len() < stripe.record.code.data() && own.as_ref().is_none_or(|shard| shard.is_corrupt) {
            return None;
        }
        let claimed = self.claimed_stores(stripe.record.number, index);
        let occupied = sources.iter().map(|shard| shard.id.store_number).collect::<StoreSet>().with(claimed);
        let has_device = |number: &u8| {
            all.get(*number).is_some_and(|it| it.can_hold(occupied.without(StoreSet::single(*number))))
        };
        if let Some(listed) = stripe.listed_store(index).filter(|number| copyset.contains(*number)) {
            return Some(listed).filter(has_device);
        }

        let free = copyset.without(stripe.listed_stores()).without(claimed).iter().filter(has_device);
        let neighbours = |number: u8| all.domain_of(number).and(occupied).len();
        let target = free.clone().min_by_key(|number| neighbours(*number))?;
        let Some(moving) = own.filter(Shard::is_usable) else { return Some(target) };
        // A move must not cost redundancy. It leaves the free stores to the shards that are missing, and does not bring more
        // shards into one failure domain.
        let needs_store = |other: &u8| {
            stripe.shard(*other).is_none_or(|shard| !shard.is_usable())
                && stripe.listed_store(*other).is_none_or(|number| !copyset.contains(number))
                && !self.claimed.borrow().contains_key(&(stripe.record.number, *other))
        };
        let missing = if stripe.is_decodable() { others().filter(needs_store).count() } else { 0 };
        (free.count() > missing && neighbours(target) <= neighbours(moving.id.store_number)).then_some(target)
    }
}

impl<C: Chunks> ShardStores<C> {
    /// Returns those of `stores` that are in use, and that each have a device of their own for a shard.
    fn with_devices(&self, stores: StoreSet) -> StoreSet {
        let add = |found: StoreSet, number| match self.get(number).is_some_and(|it| it.can_hold(found)) {
            true => found.with(StoreSet::single(number)),
            false => found,
        };
        stores.iter().fold(StoreSet::EMPTY, add)
    }

    fn infos(&self, stores: StoreSet) -> impl Iterator<Item = StoreInfo> {
        self.iter().filter(move |it| stores.contains(it.number)).map(|it| it.store.info())
    }
}
