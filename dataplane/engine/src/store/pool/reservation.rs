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

use std::collections::BTreeMap;

use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::{Pool, PoolInner};
use crate::chunks::{Ordinals, Reservation};
use crate::ids::{ChunkId, LaneId};

/// The space reservation of each lane.
pub(super) type Reservations = BTreeMap<LaneId, Reservation>;

/// The number of outstanding reserved segments, by replica count.
pub(super) type Demands = BTreeMap<u8, u64>;

impl<E: Env, D: Disk> Pool<E, D> {
    /// Reserves `segments` for a lane that has `ordinals` here, whether or not the space is available. A node does that for each
    /// reservation from before its restart, before it serves any lane. The lane's next request replaces the reservation.
    pub fn restore_reservation(&self, lane: LaneId, segments: u32, ordinals: Ordinals) {
        self.inner.ordinals.borrow_mut().insert(lane, ordinals);
        let reservation = Reservation { segments, replicas: ordinals.replicas() as u8 };
        self.inner.reserve_space(lane, reservation, true).expect("a forced reservation succeeds");
    }
}

impl<E: Env, D: Disk> PoolInner<E, D> {
    /// Replaces the space reservation of `lane`. With `force`, succeeds even if the space is not available
    /// now.
    ///
    /// # Errors
    /// The largest number of segments that could have been reserved. The previous reservation remains.
    pub fn reserve_space(&self, lane: LaneId, reservation: Reservation, force: bool) -> Result<(), u32> {
        let before = self.reservations.borrow().get(&lane).copied().unwrap_or_default();
        if reservation.segments == 0 {
            self.reservations.borrow_mut().remove(&lane);
            return Ok(());
        }
        if force || reservation.segments <= before.segments {
            self.reservations.borrow_mut().insert(lane, reservation);
            return Ok(());
        }
        if self.try_reserve(lane, reservation) {
            return Ok(());
        }
        let (mut low, mut high) = (before.segments, reservation.segments);
        while high - low > 1 {
            let segments = low + (high - low) / 2;
            let fits = self.try_reserve(lane, Reservation { segments, ..reservation });
            if fits { low = segments } else { high = segments }
        }
        if before.segments == 0 {
            self.reservations.borrow_mut().remove(&lane);
        } else {
            self.reservations.borrow_mut().insert(lane, before);
        }
        Err(low)
    }

    /// Records a reservation. Returns true if all reservations can still be satisfied.
    fn try_reserve(&self, lane: LaneId, reservation: Reservation) -> bool {
        self.reservations.borrow_mut().insert(lane, reservation);
        is_placeable(&self.demands(), &self.free(None))
    }

    /// Returns the segments that lanes have reserved but not yet created.
    ///
    /// With fewer working devices than replicas, a segment gets one replica on each. Demanding more could
    /// never be satisfied, and would leave no space for any other lane.
    pub fn demands(&self) -> Demands {
        let stores = self.stores.borrow();
        let devices = stores.iter().filter(|store| store.is_open()).count();
        let devices = u8::try_from(devices).unwrap_or(u8::MAX);
        let locations = self.locations.borrow();
        let mut demands = Demands::new();
        for (lane, reservation) in self.reservations.borrow().iter() {
            let replicas = u32::from(reservation.replicas.max(1));
            let existing = locations.chunk_count(*lane, self.active_ordinals(*lane));
            let outstanding = reservation.segments.saturating_mul(replicas).saturating_sub(existing);
            *demands.entry(reservation.replicas.min(devices).max(1)).or_default() +=
                u64::from(outstanding.div_ceil(replicas));
        }
        demands
    }

    /// Returns the free slots of each device that accepts chunks, with one slot deducted for `taken`.
    pub fn free(&self, taken: Option<Uuid>) -> Vec<u64> {
        let stores = self.stores.borrow();
        let writable = stores.iter().filter(|store| !store.is_closed());
        let infos = writable.map(|store| store.info()).filter(|info| !info.failed);
        infos.map(|info| u64::from(info.free.saturating_sub(u32::from(taken == Some(info.device))))).collect()
    }

    /// Returns the number of chunks that lanes have reserved but not yet created.
    pub fn outstanding(&self) -> u64 {
        self.demands().into_iter().map(|(replicas, segments)| u64::from(replicas) * segments).sum()
    }

    /// Returns true if chunk `id`, which must already be claimed, is within its lane's reservation.
    pub fn is_reserved(&self, id: ChunkId) -> bool {
        let reservation = self.reservations.borrow().get(&id.lane).copied();
        reservation.is_some_and(|reservation| {
            self.locations.borrow().chunk_count(id.lane, self.active_ordinals(id.lane))
                <= reservation.segments.saturating_mul(reservation.replicas.into())
        })
    }

    /// Returns true if all reservations can still be satisfied after one more slot of `device` is allocated.
    pub fn can_spare(&self, device: Uuid) -> bool {
        self.reservations.borrow().is_empty() || is_placeable(&self.demands(), &self.free(Some(device)))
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
    let (mut low, mut high) = (0, max_segments(replicas.into(), free.to_vec()));
    while low < high {
        let middle = high - (high - low) / 2;
        if fits(middle) { low = middle } else { high = middle - 1 }
    }
    low
}

/// Returns true if `demands` fit on devices with `free` slots each, with replicas on distinct devices.
fn is_placeable(demands: &Demands, free: &[u64]) -> bool {
    let (mut segments, mut chunks) = (0, 0);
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
