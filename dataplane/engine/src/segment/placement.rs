//! Where a segment belongs: the choice of the stores for a new segment, and of the copyset for an existing one.
//!
//! A segment is *in place* if it has a replica on each store of one copyset, and no other chunk. The rebuild copies every
//! other segment to the copyset that has most of its replicas already, and then takes the *surplus* chunks off its list.
//!
//! Suppose that a lane has the copyset A and B, and needs 2 replicas. B fails, and the log switches to A and a spare on C.
//! Once B works again, new segments go to A and B. The rebuild copies the segments of C to B, and takes C off their lists.
//! The same steps empty a leaving store, and lower the replica count. `docs/design/placement.md` has the design.

use std::cmp::Reverse;

use super::Segments;
use crate::chunks::{Chunks, Space, StoreError, StoreInfo};
use crate::ids::{STORES_MAX, SegmentId, StoreSet};
use crate::segment::ReplicaError;
use crate::uncommitted::ListChange;

/// A spare is full once no more than one of this many slots is free. The rest of its space is left to the groups that have
/// a regular store on its node.
const FULL_SPARE_DIVISOR: u32 = 128;

impl<C: Chunks> Segments<C> {
    /// Returns the stores for a new segment: those of the best copyset that have a device, and as many other stores as it
    /// then takes to reach the [configured minimum](Self::configured_minimum). If there are too few devices for all
    /// stores of a node, prefers the stores in `first`.
    #[must_use]
    pub fn placeable(&self, first: StoreSet) -> StoreSet {
        self.placeable_among(self.all(), first)
    }

    /// Returns what [`Self::placeable`] would if the lane had only `stores`. One of them may then get the device that
    /// another store of its pool would have taken.
    pub(crate) fn placeable_among(&self, stores: StoreSet, first: StoreSet) -> StoreSet {
        let preferred = self.preferred_copyset();
        let copyset = match preferred.filter(|it| stores.includes(*it) && self.takes_segments(*it)) {
            Some(preferred) => preferred,
            None if !self.has_several_copysets() => self.regular(),
            None => {
                // A store is in many copysets, and is asked only once. The stores of a copyset are on different nodes.
                let mut spaces = [None; STORES_MAX];
                for at in self.regular().and(stores).iter().filter(|at| self.is_usable(*at)) {
                    spaces[usize::from(at)] = Some(self.space_of(StoreSet::single(at)));
                }
                self.best_copyset(|copyset| {
                    let usable = copyset.iter().filter_map(|at| spaces[usize::from(at)]);
                    let (count, space) =
                        usable.fold((0, Space::Ample), |(count, space), it| (count + 1, space.min(it)));
                    (self.replicas_worth(count, space), space, preferred == Some(copyset))
                })
            }
        };
        self.placeable_around(copyset, stores, first)
    }

    /// Returns what [`Self::placeable_among`] would if `copyset` was the best one.
    pub(super) fn placeable_around(&self, copyset: StoreSet, stores: StoreSet, first: StoreSet) -> StoreSet {
        let mut found = self.with_devices(copyset.and(stores), first);
        if found.len() >= self.configured_minimum() {
            return found;
        }
        let others = self.regular().with(self.spares()).and(stores).without(copyset).without(self.unusable());
        let mut others: Vec<_> = in_order(others, first).collect();
        if self.has_several_copysets() {
            // A regular store that is full would fail the writes of hosts, although another may have space.
            others.sort_by_key(|at| Reverse(self.space_of(StoreSet::single(*at))));
        }
        for store_number in others {
            let with = found.with(StoreSet::single(store_number));
            if found.len() < self.configured_minimum()
                && self.redundancy(with) > self.redundancy(found)
                && self.store(store_number).can_hold(found.0)
            {
                found = with;
            }
        }
        found
    }

    /// Returns those of `stores` that are in use, and that each have a device of their own for a chunk.
    fn with_devices(&self, stores: StoreSet, first: StoreSet) -> StoreSet {
        let add = |found: StoreSet, store_number| match self.store(store_number).can_hold(found.0) {
            true => found.with(StoreSet::single(store_number)),
            false => found,
        };
        in_order(stores.and(self.all()).without(self.absent()), first).fold(StoreSet::EMPTY, add)
    }

    /// Returns true if a store is in use, and has a device for a chunk.
    fn is_usable(&self, store_number: u8) -> bool {
        !self.with_devices(StoreSet::single(store_number), StoreSet::EMPTY).is_empty()
    }

    /// Returns the first of the copysets with the highest `rank`.
    fn best_copyset<K: Ord>(&self, rank: impl Fn(StoreSet) -> K) -> StoreSet {
        match &self.layout().copysets[..] {
            [only] => *only,
            all => all.iter().copied().rev().max_by_key(|it| rank(*it)).expect("a layout has a copyset"),
        }
    }

    /// Returns the number of chunks that the lane can create in a store. That includes its own reservation.
    fn free_slots_in(&self, store_number: u8) -> u32 {
        let store = self.store(store_number);
        let reserved = self.reserved_on(store_number).saturating_sub(store.chunk_count(self.lane()) as u32);
        store.info().free.saturating_add(reserved)
    }

    fn space_of(&self, stores: StoreSet) -> Space {
        Space::of(stores.iter().map(|at| StoreInfo { free: self.free_slots_in(at), ..self.store(at).info() }))
    }

    /// Returns how many of `replicas` count in the choice of a copyset, if the stores of those replicas have `space`.
    ///
    /// Suppose that the copysets are ABC and ADE, that C is lost, and that D is too full to replace C. If ADE was always better
    /// than AB, overwrites and compaction would move the data of AB there until D had no slot left for any host.
    fn replicas_worth(&self, replicas: usize, space: Space) -> usize {
        match space {
            Space::Low(_) => replicas.min(self.configured_minimum().max(2)),
            Space::Short(_) | Space::Ample => replicas,
        }
    }

    /// Returns true if each store of `copyset` works, and is not short of space.
    pub(super) fn takes_segments(&self, copyset: StoreSet) -> bool {
        self.with_devices(copyset, StoreSet::EMPTY) == copyset && self.space_of(copyset) == Space::Ample
    }

    /// Returns true if the log should leave the stores `current` for the stores `other`, because those have far more space,
    /// or are the preferred copyset.
    /// A smaller difference is not worth the commit of a switch.
    pub(crate) fn has_better_space(&self, other: StoreSet, current: StoreSet) -> bool {
        if !self.has_several_copysets() {
            return false;
        }
        let space = self.space_of(current);
        let other_space = self.space_of(other);
        self.replicas_worth(self.redundancy(other), other_space)
            >= self.replicas_worth(self.redundancy(current), space)
            && match (space, other_space) {
                (Space::Ample, Space::Ample) => other != current && self.preferred_copyset() == Some(other),
                (Space::Ample, _) => false,
                (_, Space::Ample) => true,
                (
                    Space::Low(free) | Space::Short(free),
                    Space::Low(other_free) | Space::Short(other_free),
                ) => other_free > 2 * free,
            }
    }

    /// Returns true if the lane has a choice of copysets.
    pub(crate) fn has_several_copysets(&self) -> bool {
        self.layout().copysets.len() > 1
    }

    /// Returns the spares that respond, but are too full for new segments. The lane leaves them like stores that have
    /// failed, because another node may have space.
    pub(crate) fn full_spares(&self) -> StoreSet {
        let is_full = |at: &u8| {
            let info = self.store(*at).info();
            self.store(*at).can_hold(0) && info.free <= info.slots / FULL_SPARE_DIVISOR
        };
        self.spares().iter().filter(is_full).collect()
    }

    /// Returns true if `failed` is a lack of space that hosts must hear of. A spare that is full has simply failed, and is
    /// replaced.
    pub(crate) fn is_full(&self, failed: &ReplicaError) -> bool {
        matches!(failed.error, StoreError::Full | StoreError::Disk(ashlar_env::DiskError::NoSpace))
            && !self.spares().contains(failed.store_number)
    }

    /// Returns the stores that take no further data, not even for an open segment: the absent ones, and the full spares.
    pub(crate) fn unusable(&self) -> StoreSet {
        self.absent().with(self.full_spares())
    }

    /// Returns the number of replicas that `stores` are worth, which is the number of their failure domains.
    pub(crate) fn redundancy(&self, stores: StoreSet) -> usize {
        self.layout().domain_count(stores)
    }

    /// Returns true if the `remaining` ones of the `current` stores suffice, if need be with stores that are not in use.
    pub(crate) fn can_continue_on(&self, remaining: StoreSet, current: StoreSet) -> bool {
        let others = self.regular().with(self.spares()).without(self.nearest_copyset(current));
        !remaining.is_empty()
            && self.suffices(remaining.with(others.without(self.unusable()).without(current)))
    }

    /// Returns the copyset that has most of `stores`.
    pub(crate) fn nearest_copyset(&self, stores: StoreSet) -> StoreSet {
        self.best_copyset(|copyset| copyset.and(stores).len())
    }

    /// Returns true if `stores` are exactly one copyset.
    pub(crate) fn is_copyset(&self, stores: StoreSet) -> bool {
        self.layout().copysets.contains(&stores)
    }

    /// Returns true if a segment on `stores` would gain by moving to `better`: those have more redundancy, or the same
    /// redundancy and less that the rebuild would have to move.
    pub(crate) fn is_improved_by(&self, stores: StoreSet, better: StoreSet) -> bool {
        let rank = |stores: StoreSet| {
            let in_place = self.nearest_copyset(stores).and(stores).len();
            (self.redundancy(stores).min(self.replica_count()), in_place, Reverse(stores.len()))
        };
        rank(stores) < rank(better)
    }

    /// Returns the stores on which `segment` depends: it lists a chunk there, or reads may need one.
    pub(crate) fn stores_of(&self, segment: SegmentId) -> StoreSet {
        self.inner.registry.borrow().get(&segment).map_or(StoreSet::EMPTY, super::SegmentEntry::stores)
    }

    /// Returns the copyset on which `segment` belongs. That is the one which it can complete with the fewest copies.
    pub(crate) fn copyset_of(&self, segment: SegmentId) -> StoreSet {
        if !self.has_several_copysets() {
            return self.regular();
        }
        if let Some(assigned) = self.assigned_copyset(segment) {
            return assigned;
        }
        let listed = self.stores_of(segment);
        let placed = self.placed_replicas(segment);
        if self.is_copyset(placed) {
            return placed;
        }
        // A store that is down keeps its place. The planner decides when it has been down for too long.
        let is_down = |at: &u8| !self.is_usable(*at);
        // A replica on a leaving device moves within its node, if that node has space.
        let within_node = self.leaving_replicas(segment).iter().filter(|at| self.free_slots_in(*at) > 0);
        let kept = placed.with(listed.iter().filter(is_down).chain(within_node).collect());
        let rank = |copyset: StoreSet| {
            let lacking = copyset.without(kept).iter();
            let possible: StoreSet =
                lacking.filter(|at| self.is_usable(*at) && self.free_slots_in(*at) > 0).collect();
            let kept = copyset.and(kept).len();
            let count = self.inner.stores.spread.count_of(copyset);
            // A kept store is in many copysets. The one that has replaced the lost copyset is the emptiest.
            (kept + possible.len(), kept, self.space_of(possible), Reverse(count))
        };
        // Ranking a copyset is expensive, and a lane may have hundreds. One of the nearest can usually be completed.
        let kept_max = self.nearest_copyset(kept).and(kept).len();
        let nearest = self.best_copyset(|it| (it.and(kept).len() == kept_max).then(|| rank(it)));
        let best = if rank(nearest).0 == nearest.len() { nearest } else { self.best_copyset(rank) };
        if self.space_of(best.without(kept)) == Space::Ample {
            return best;
        }
        // Suppose that a segment was written to A and B while C was down, and that the copysets are ABC and ABD. The planner
        // has not counted on that segment for D, so it must not take the space that the hosts of D need.
        let awaits_planner = |copyset: &StoreSet| {
            copyset.and(kept).len() == kept_max && copyset.without(kept).iter().all(|at| is_down(&at))
        };
        self.layout().copysets.iter().copied().find(awaits_planner).unwrap_or(best)
    }

    /// Returns the stores outside its copyset on which `segment` depends.
    pub(crate) fn surplus_of(&self, segment: SegmentId) -> StoreSet {
        self.stores_of(segment).without(self.copyset_of(segment))
    }

    /// Returns true if `segment` is complete and has surplus chunks, although each store of its copyset has a replica.
    pub(crate) fn may_drop_surplus(&self, segment: SegmentId) -> bool {
        !self.surplus_of(segment).is_empty()
            && self.placed_replicas(segment).includes(self.copyset_of(segment))
            && self.inner.registry.borrow().get(&segment).is_some_and(|entry| entry.length.is_some())
    }

    /// Takes the `surplus` stores off the list of `segment`. The sweep deletes their chunks once that list is committed.
    pub(crate) fn drop_surplus(&self, segment: SegmentId, surplus: StoreSet) {
        self.uncommitted().note(segment, ListChange::Move);
        self.inner.update(segment, |entry| entry.remove(surplus));
    }

    /// Returns the stores in which an unlisted chunk of `segment` can be of no use: all those outside its copyset, if each
    /// store of that copyset has a replica.
    pub(super) fn needless_stores(&self, segment: SegmentId) -> StoreSet {
        let copyset = self.copyset_of(segment);
        match self.all() != copyset && self.healthy_replicas(segment).includes(copyset) {
            true => self.all().without(copyset),
            false => StoreSet::EMPTY,
        }
    }

    /// Returns one store of its copyset for each replica that `segment` lacks. A replica on a leaving store counts, so a
    /// segment that only has to move lacks none. A replica on a spare does not count.
    pub(crate) fn lacking_replicas(&self, segment: SegmentId) -> StoreSet {
        let healthy = self.healthy_replicas(segment);
        let count = self.replica_count().saturating_sub(self.redundancy(healthy.without(self.spares())));
        in_order(self.copyset_of(segment).without(healthy), self.absent()).take(count).collect()
    }
}

/// Iterates over `stores`, beginning with those in `first`.
fn in_order(stores: StoreSet, first: StoreSet) -> impl Iterator<Item = u8> {
    stores.and(first).iter().chain(stores.without(first).iter())
}
