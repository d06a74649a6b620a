//! Space reservations: slots set aside for the thick volumes of a lane.
//!
//! A reservation is the total number of segments that a lane may have, including its existing
//! ones. While it has fewer, the difference is *outstanding*. Another lane gets a chunk only if the
//! outstanding segments of all lanes can still be placed, each replica on a distinct device. A lane within
//! its reservation takes precedence and may use the compaction reserve, because other lanes may have
//! temporarily borrowed its slots.
//!
//! The Gale-Ryser theorem decides whether segments with `N_1 >= N_2 >= ...` replicas fit on distinct devices
//! with `f_i` free slots each: they do if and only if, for every `k`, the first `k` segments need at most
//! `sum(min(f_i, k))` slots. Between two values of `k` at which the replica count changes, the left side is
//! linear and the right side concave, so it suffices to check those values.
//!
//! A reservation is for the devices of one class. The devices of each class must have the space for the reservations of that
//! class together with those of the classes that it includes.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::{Pool, PoolInner};
use crate::chunks::{Reservation, StoreNumbers};
use crate::ids::{ChunkId, DeviceClass, LaneId};

/// The space reservation of each lane, and the class of the devices that it is for.
pub(super) type Reservations = BTreeMap<LaneId, (DeviceClass, Reservation)>;

/// The number of outstanding reserved segments, by replica count.
pub(super) type Demands = BTreeMap<u8, u64>;

/// For each class that has a reservation: its demands, and the free slots of its devices.
pub(super) struct Promises(Vec<(DeviceClass, Demands, BTreeMap<Uuid, u64>)>);

impl Promises {
    /// Returns true if the reservations of the `classes` can still be satisfied after one more slot of `device` is allocated.
    pub fn can_spare(&self, device: Uuid, classes: impl Fn(DeviceClass) -> bool) -> bool {
        let mut concerned =
            self.0.iter().filter(|(class, _, free)| classes(*class) && free.contains_key(&device));
        concerned.all(|(_, demands, free)| {
            let left = free.iter().map(|(other, slots)| slots.saturating_sub((*other == device).into()));
            is_placeable(demands, &left.collect::<Vec<_>>())
        })
    }
}

impl<E: Env, D: Disk> Pool<E, D> {
    /// Reserves `segments` on the devices of `class` for a lane that has `store_numbers` here, whether or not the space is available.
    /// A node does that for each reservation from before its restart, before it serves any lane. The lane's next request
    /// replaces the reservation.
    pub fn restore_reservation(
        &self,
        lane: LaneId,
        class: DeviceClass,
        segments: u32,
        store_numbers: StoreNumbers,
    ) {
        self.inner.store_numbers.borrow_mut().insert(lane, store_numbers);
        let reservation = Reservation { segments, replicas: store_numbers.replicas() as u8 };
        self.inner.reserve_space(lane, class, reservation, true).expect("a forced reservation succeeds");
    }

    /// Returns the number of chunks that the lanes within `class` have reserved but not yet created. Other lanes cannot use
    /// these free slots.
    #[must_use]
    pub fn reserved_chunks(&self, class: DeviceClass) -> u64 {
        self.inner.demands(class).into_iter().map(|(replicas, segments)| u64::from(replicas) * segments).sum()
    }
}

impl<E: Env, D: Disk> PoolInner<E, D> {
    /// Replaces the space reservation of `lane` by one on the devices of `class`. With `force`, succeeds even if the space is
    /// not available now.
    ///
    /// # Errors
    /// The largest number of segments that could have been reserved. The previous reservation remains.
    pub fn reserve_space(
        &self,
        lane: LaneId,
        class: DeviceClass,
        reservation: Reservation,
        force: bool,
    ) -> Result<(), u32> {
        let before = self.reservations.borrow().get(&lane).copied();
        let granted = before.map_or(0, |(_, before)| before.segments);
        if reservation.segments == 0 {
            self.reservations.borrow_mut().remove(&lane);
            return Ok(());
        }
        if force || reservation.segments <= granted {
            self.reservations.borrow_mut().insert(lane, (class, reservation));
            return Ok(());
        }
        if self.try_reserve(lane, class, reservation) {
            return Ok(());
        }
        let mut low = granted;
        let mut high = reservation.segments;
        while high - low > 1 {
            let segments = low + (high - low) / 2;
            let fits = self.try_reserve(lane, class, Reservation { segments, ..reservation });
            if fits { low = segments } else { high = segments }
        }
        match before {
            Some(before) => self.reservations.borrow_mut().insert(lane, before),
            None => self.reservations.borrow_mut().remove(&lane),
        };
        Err(low)
    }

    /// Records a reservation. Returns true if all reservations that compete with it can still be satisfied.
    fn try_reserve(&self, lane: LaneId, class: DeviceClass, reservation: Reservation) -> bool {
        self.reservations.borrow_mut().insert(lane, (class, reservation));
        let mut enclosing = self.reserved_classes().into_iter().filter(|it| it.includes(class));
        enclosing.all(|it| is_placeable(&self.demands(it), &Vec::from_iter(self.free(it).into_values())))
    }

    /// Returns the classes for which lanes have reserved space.
    pub fn reserved_classes(&self) -> BTreeSet<DeviceClass> {
        let mut classes = BTreeSet::new();
        classes.extend(self.reservations.borrow().values().map(|(class, _)| *class));
        classes
    }

    /// Returns the segments that the lanes within `class` have reserved but not yet created.
    ///
    /// With fewer working devices than replicas, a segment gets one replica on each. Demanding more could
    /// never be satisfied, and would leave no space for any other lane.
    pub fn demands(&self, class: DeviceClass) -> Demands {
        let mut demands = Demands::new();
        for own in self.reserved_classes().into_iter().filter(|own| class.includes(*own)) {
            let devices = self.free(own).len();
            let foreign = self.devices_outside(own);
            let devices = u8::try_from(devices).unwrap_or(u8::MAX);
            for (lane, (_, reservation)) in self.reservations.borrow().iter().filter(|(_, it)| it.0 == own) {
                let replicas = u32::from(reservation.replicas.max(1));
                let outstanding = reservation
                    .segments
                    .saturating_mul(replicas)
                    .saturating_sub(self.chunks_except(*lane, &foreign));
                *demands.entry(reservation.replicas.min(devices).max(1)).or_default() +=
                    u64::from(outstanding.div_ceil(replicas));
            }
        }
        demands
    }

    /// Returns the free slots of each device of `class` that accepts chunks.
    pub fn free(&self, class: DeviceClass) -> BTreeMap<Uuid, u64> {
        let open = self.members(class).into_iter().filter(|store| store.is_open());
        open.map(|store| (store.device(), store.info().free.into())).collect()
    }

    /// Returns true if chunk `id`, which must already be claimed, is within its lane's reservation.
    pub fn is_reserved(&self, id: ChunkId) -> bool {
        let reservation = self.reservations.borrow().get(&id.lane).copied();
        reservation.is_some_and(|(class, reservation)| {
            self.chunks_except(id.lane, &self.devices_outside(class))
                <= reservation.segments.saturating_mul(reservation.replicas.into())
        })
    }

    /// Returns what the reservations demand now.
    pub fn promises(&self) -> Promises {
        Promises(
            self.reserved_classes().into_iter().map(|it| (it, self.demands(it), self.free(it))).collect(),
        )
    }

    fn devices_outside(&self, class: DeviceClass) -> Vec<Uuid> {
        let stores = self.stores.borrow();
        stores.iter().filter(|store| !class.includes(store.class())).map(|store| store.device()).collect()
    }

    /// Returns the number of chunks that count against the reservation of `lane`. Those on the `foreign` devices do not, because
    /// they have yet to move into the reservation.
    fn chunks_except(&self, lane: LaneId, foreign: &[Uuid]) -> u32 {
        let locations = self.locations.borrow();
        let store_numbers = self.active_store_numbers(lane);
        let outside =
            foreign.iter().map(|device| locations.chunk_count_on(lane, store_numbers, *device)).sum();
        locations.chunk_count(lane, store_numbers).saturating_sub(outside)
    }
}

/// Returns how many segments with `replicas` replicas fit on distinct devices with `free` slots each. By the
/// Gale-Ryser theorem, `n` segments fit if and only if, for every `k` below `replicas`, excluding any `k`
/// devices leaves at least `n * (replicas - k)` slots.
pub(super) fn max_segments(replicas: usize, mut free: Vec<u64>) -> u64 {
    free.sort_unstable_by_key(|slots| std::cmp::Reverse(*slots));
    let without = |skipped: usize| free.iter().skip(skipped).sum::<u64>() / (replicas - skipped) as u64;
    (0..replicas).map(without).min().unwrap_or(0)
}

/// Returns how many segments with `replicas` replicas fit, in addition to `demands`, on devices with `free`
/// slots each.
pub(super) fn max_additional_segments(demands: &Demands, replicas: u8, free: &[u64]) -> u64 {
    let fits = |segments: u64| {
        let mut all = demands.clone();
        *all.entry(replicas).or_default() += segments;
        is_placeable(&all, free)
    };
    let mut low = 0;
    let mut high = max_segments(replicas.into(), free.to_vec());
    while low < high {
        let middle = high - (high - low) / 2;
        if fits(middle) { low = middle } else { high = middle - 1 }
    }
    low
}

/// Returns true if `demands` fit on devices with `free` slots each, with replicas on distinct devices.
fn is_placeable(demands: &Demands, free: &[u64]) -> bool {
    let mut segments = 0;
    let mut chunks = 0;
    demands.iter().rev().all(|(replicas, more)| {
        segments += more;
        chunks += u64::from(*replicas) * more;
        chunks <= free.iter().map(|slots| segments.min(*slots)).sum()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Places segments one by one, on the devices with most space.
    fn place(demands: &Demands, free: &[u64]) -> bool {
        let mut free = free.to_vec();
        demands.iter().rev().all(|(replicas, more)| {
            (0..*more).all(|_| {
                free.sort_unstable_by_key(|slots| std::cmp::Reverse(*slots));
                let locations = free.iter_mut().take(usize::from(*replicas)).filter(|slots| **slots > 0);
                locations.map(|slots| *slots -= 1).count() == usize::from(*replicas)
            })
        })
    }

    proptest! {
        #[test]
        fn is_placeable_agrees_with_greedy_placement(
            demands in proptest::collection::btree_map(1u8..4, 0u64..12, 0..4),
            free in proptest::collection::vec(0u64..15, 0..5),
        ) {
            prop_assert_eq!(is_placeable(&demands, &free), place(&demands, &free));
        }

        #[test]
        fn max_additional_segments_is_exact(
            demands in proptest::collection::btree_map(1u8..4, 0u64..6, 0..3),
            replicas in 1u8..4,
            free in proptest::collection::vec(0u64..25, 0..5),
        ) {
            let with = |segments| {
                let mut all = demands.clone();
                *all.entry(replicas).or_default() += segments;
                place(&all, &free)
            };
            let max = max_additional_segments(&demands, replicas, &free);
            prop_assert!((max == 0 || with(max)) && !with(max + 1));
        }

        #[test]
        fn max_segments_is_exact(
            replicas in 1u8..4,
            free in proptest::collection::vec(0u64..15, 0..5),
        ) {
            let max = max_segments(replicas.into(), free.clone());
            prop_assert!(is_placeable(&Demands::from([(replicas, max)]), &free));
            prop_assert!(!is_placeable(&Demands::from([(replicas, max + 1)]), &free));
        }
    }
}
