//! Space reservations: slots set aside for the thick volumes of a lane.
//!
//! A reservation (`Reservation`) is the total number of segments that a lane may have, including its existing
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
use std::ops::Deref;
use std::rc::Rc;

use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::{Inner, Place};
use crate::chunks::{Chunks, Reservation};
use crate::ids::{ChunkId, LaneId};

/// The locations of all chunks, and the number of chunks per lane.
pub(super) struct Places<E, D> {
    all: BTreeMap<ChunkId, Rc<Place<E, D>>>,
    held: BTreeMap<LaneId, u32>,
}

impl<E, D> Default for Places<E, D> {
    fn default() -> Self {
        Self { all: BTreeMap::new(), held: BTreeMap::new() }
    }
}

impl<E, D> Deref for Places<E, D> {
    type Target = BTreeMap<ChunkId, Rc<Place<E, D>>>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl<E, D> Places<E, D> {
    pub fn insert(&mut self, id: ChunkId, place: Rc<Place<E, D>>) {
        if self.all.insert(id, place).is_none() {
            *self.held.entry(id.lane).or_default() += 1;
        }
    }

    pub fn remove(&mut self, id: &ChunkId) -> Option<Rc<Place<E, D>>> {
        let place = self.all.remove(id)?;
        if let Some(held) = self.held.get_mut(&id.lane) {
            *held -= 1;
            if *held == 0 {
                self.held.remove(&id.lane);
            }
        }
        Some(place)
    }

    /// Returns the lanes that have chunks, including chunks being created.
    pub fn lanes(&self) -> impl Iterator<Item = LaneId> {
        self.held.keys().copied()
    }

    /// Returns the number of chunks of `lane`, including those being created.
    pub fn held(&self, lane: LaneId) -> u32 {
        self.held.get(&lane).copied().unwrap_or(0)
    }
}

/// The space reservation of each lane.
pub(super) type Promises = BTreeMap<LaneId, Reservation>;

/// The number of outstanding reserved segments, by replica count.
pub(super) type Demands = BTreeMap<u8, u64>;

impl<E: Env, D: Disk> Inner<E, D> {
    /// Replaces the space reservation of `lane`. With `force`, succeeds even if the space is not available
    /// now.
    ///
    /// # Errors
    /// The largest number of segments that could have been reserved. The previous reservation remains.
    pub fn reserve_space(&self, lane: LaneId, promise: Reservation, force: bool) -> Result<(), u32> {
        let before = self.promises.borrow().get(&lane).copied().unwrap_or_default();
        if promise.segments == 0 {
            self.promises.borrow_mut().remove(&lane);
            return Ok(());
        }
        if force || promise.segments <= before.segments {
            self.promises.borrow_mut().insert(lane, promise);
            return Ok(());
        }
        if self.try_promise(lane, promise) {
            return Ok(());
        }
        let (mut least, mut most) = (before.segments, promise.segments);
        while most - least > 1 {
            let segments = least + (most - least) / 2;
            let fits = self.try_promise(lane, Reservation { segments, ..promise });
            if fits { least = segments } else { most = segments }
        }
        if before.segments == 0 {
            self.promises.borrow_mut().remove(&lane);
        } else {
            self.promises.borrow_mut().insert(lane, before);
        }
        Err(least)
    }

    /// Records a reservation. Returns true if all reservations can still be satisfied.
    fn try_promise(&self, lane: LaneId, promise: Reservation) -> bool {
        self.promises.borrow_mut().insert(lane, promise);
        find_devices(&self.demands(), &self.free(None))
    }

    /// Returns the segments that lanes have reserved but not yet created.
    pub fn demands(&self) -> Demands {
        let places = self.places.borrow();
        let mut demands = Demands::new();
        for (lane, promise) in self.promises.borrow().iter() {
            let copies = u32::from(promise.replicas.max(1));
            let outstanding = (promise.segments * copies).saturating_sub(places.held(*lane));
            *demands.entry(promise.replicas.max(1)).or_default() += u64::from(outstanding.div_ceil(copies));
        }
        demands
    }

    /// Returns the free slots of each device that accepts chunks, with one slot deducted for `taken`.
    pub fn free(&self, taken: Option<Uuid>) -> Vec<u64> {
        let members = self.members.borrow();
        let takes = members.iter().filter(|member| !member.closed.get());
        let infos = takes.map(|member| member.store.info()).filter(|info| !info.failed);
        infos.map(|info| u64::from(info.free.saturating_sub(u32::from(taken == Some(info.device))))).collect()
    }

    /// Returns the number of chunks that lanes have reserved but not yet created.
    pub fn outstanding(&self) -> u64 {
        self.demands().into_iter().map(|(copies, segments)| u64::from(copies) * segments).sum()
    }

    /// Returns true if chunk `id`, which must already be claimed, is within its lane's reservation.
    pub fn is_promised(&self, id: ChunkId) -> bool {
        let promise = self.promises.borrow().get(&id.lane).copied();
        promise.is_some_and(|promise| {
            self.places.borrow().held(id.lane) <= promise.segments * u32::from(promise.replicas)
        })
    }

    /// Returns true if all reservations can still be satisfied after one more slot of `device` is allocated.
    pub fn can_spare(&self, device: Uuid) -> bool {
        self.promises.borrow().is_empty() || find_devices(&self.demands(), &self.free(Some(device)))
    }
}

/// Returns how many segments with `copies` replicas fit on distinct devices with `free` slots each. By the
/// Gale-Ryser theorem, `n` segments fit if and only if, for every `k` below `copies`, excluding any `k`
/// devices leaves at least `n * (copies - k)` slots.
pub(super) fn most_segments(copies: usize, mut free: Vec<u64>) -> u64 {
    free.sort_unstable_by_key(|slots| std::cmp::Reverse(*slots));
    let without = |most: usize| free.iter().skip(most).sum::<u64>() / (copies - most) as u64;
    (0..copies).map(without).min().unwrap_or(0)
}

/// Returns how many segments with `copies` replicas fit, in addition to `demands`, on devices with `free`
/// slots each.
pub(super) fn most_segments_beside(demands: &Demands, copies: u8, free: &[u64]) -> u64 {
    let fits = |segments: u64| {
        let mut all = demands.clone();
        *all.entry(copies).or_default() += segments;
        find_devices(&all, free)
    };
    let (mut least, mut most) = (0, most_segments(copies.into(), free.to_vec()));
    while least < most {
        let middle = most - (most - least) / 2;
        if fits(middle) { least = middle } else { most = middle - 1 }
    }
    least
}

/// Returns true if `demands` fit on devices with `free` slots each, with replicas on distinct devices.
fn find_devices(demands: &Demands, free: &[u64]) -> bool {
    let (mut segments, mut chunks) = (0, 0);
    demands.iter().rev().all(|(copies, more)| {
        segments += more;
        chunks += u64::from(*copies) * more;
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
        demands.iter().rev().all(|(copies, more)| {
            (0..*more).all(|_| {
                free.sort_unstable_by_key(|slots| std::cmp::Reverse(*slots));
                let places = free.iter_mut().take(usize::from(*copies)).filter(|slots| **slots > 0);
                places.map(|slots| *slots -= 1).count() == usize::from(*copies)
            })
        })
    }

    proptest! {
        #[test]
        fn what_finds_devices_can_be_placed_and_nothing_else(
            demands in proptest::collection::btree_map(1u8..4, 0u64..12, 0..4),
            free in proptest::collection::vec(0u64..15, 0..5),
        ) {
            prop_assert_eq!(find_devices(&demands, &free), place(&demands, &free));
        }

        #[test]
        fn the_free_space_beside_reservations_can_be_placed_and_no_more(
            demands in proptest::collection::btree_map(1u8..4, 0u64..6, 0..3),
            copies in 1u8..4,
            free in proptest::collection::vec(0u64..25, 0..5),
        ) {
            let with = |segments| {
                let mut all = demands.clone();
                *all.entry(copies).or_default() += segments;
                place(&all, &free)
            };
            let most = most_segments_beside(&demands, copies, &free);
            prop_assert!((most == 0 || with(most)) && !with(most + 1));
        }

        #[test]
        fn so_many_segments_find_devices_and_no_more(
            copies in 1u8..4,
            free in proptest::collection::vec(0u64..15, 0..5),
        ) {
            let most = most_segments(copies.into(), free.clone());
            prop_assert!(find_devices(&Demands::from([(copies, most)]), &free));
            prop_assert!(!find_devices(&Demands::from([(copies, most + 1)]), &free));
        }
    }
}
