//! The division of a lane's segments among its copysets. `docs/design/placement.md` has the design.
//!
//! New segments go to the *preferred* copyset, which changes once it has clearly more segments than another. That suffices
//! for a lane that grows slowly. A copyset that is *crowded* nevertheless has some of its segments assigned to other copysets,
//! and the rebuild moves those. Nothing here is durable, and no safety rule depends on it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use super::Segments;
use crate::chunks::Chunks;
use crate::ids::{SegmentId, StoreSet};

/// The log stays on its copyset until that has this many segments more than the emptiest one. Each change costs a commit.
const ROTATION_SEGMENTS: u32 = 32;

/// Maximum number of segments that are assigned to other copysets at a time.
const ASSIGNMENTS_MAX: usize = 4096;

/// How the segments are divided, and how that should change.
#[derive(Default)]
pub(super) struct Spread {
    /// The number of segments that depend on exactly each set of stores.
    counts: RefCell<BTreeMap<StoreSet, u32>>,
    /// The copyset for new segments. It is empty until the first plan, and in a lane with one copyset.
    preferred: Cell<StoreSet>,
    /// The copyset to which each of these segments is moving.
    assignments: RefCell<BTreeMap<SegmentId, StoreSet>>,
}

impl Spread {
    /// Records that a segment which depended on the stores `before` now depends on the stores `after`.
    pub fn count(&self, before: StoreSet, after: StoreSet) {
        let mut counts = self.counts.borrow_mut();
        if !after.is_empty() {
            *counts.entry(after).or_default() += 1;
        }
        if let Some(count) = counts.get_mut(&before) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&before);
            }
        }
    }

    /// Records that no segment is registered.
    pub fn clear(&self) {
        self.counts.take();
        self.assignments.take();
    }

    /// Returns the number of segments that are on exactly the stores of `copyset`.
    pub fn count_of(&self, copyset: StoreSet) -> u32 {
        self.counts.borrow().get(&copyset).copied().unwrap_or(0)
    }
}

/// Returns the number of segments above which one of `copysets` copysets is crowded, if all together have `total`.
///
/// The planner adds a copyset when the others have reached their size, so each of those has 1 / (`copysets` - 1) of the
/// segments at that time. The limit is somewhat higher, because a lane that only grows should not have to copy anything.
fn crowded_above(total: u32, copysets: usize) -> u32 {
    let share = total / (copysets as u32 - 1);
    share + (share / 8).max(2)
}

impl<C: Chunks> Segments<C> {
    /// Returns the copyset to which new segments should go, provided that it works and has space.
    pub(super) fn preferred_copyset(&self) -> Option<StoreSet> {
        Some(self.inner.stores.spread.preferred.get()).filter(|it| self.is_copyset(*it))
    }

    /// Returns the copyset to which `segment` is moving off a crowded one.
    pub(super) fn assigned_copyset(&self, segment: SegmentId) -> Option<StoreSet> {
        let copyset = self.inner.stores.spread.assignments.borrow().get(&segment).copied();
        copyset.filter(|it| self.is_copyset(*it) && it.and(self.absent()).is_empty())
    }

    /// Chooses the preferred copyset, given the stores of the `log`, and relieves a crowded copyset of segments that are
    /// `is_movable`. The whole segment table must be loaded. Visits the segments, in slices, only if a copyset is crowded.
    pub(crate) async fn plan_spread(&self, log: StoreSet, is_movable: impl Fn(SegmentId) -> bool) {
        let spread = &self.inner.stores.spread;
        let copysets = if self.has_several_copysets() { self.layout().copysets.clone() } else { Vec::new() };
        let usable = copysets.iter().copied().filter(|it| self.takes_segments(*it));
        let mut targets: Vec<_> = usable.map(|it| (spread.count_of(it), it)).collect();
        let is_target = |copyset: StoreSet| targets.iter().any(|(_, it)| *it == copyset);

        let emptiest = targets.iter().copied().min_by_key(|(count, _)| *count);
        let preferred = emptiest.map_or(StoreSet::EMPTY, |(fewest, emptiest)| {
            if is_target(log) && spread.count_of(log) <= fewest + ROTATION_SEGMENTS { log } else { emptiest }
        });
        if spread.preferred.replace(preferred) != preferred {
            self.notify_change();
        }

        spread.assignments.borrow_mut().retain(|segment, copyset| {
            let stores = self.stores_of(*segment);
            let is_pending = is_target(*copyset) && !stores.is_empty() && stores != *copyset;
            if !is_pending {
                self.inner.changed_ranges.mark(*segment);
            }
            is_pending
        });
        // The rebuild has more urgent work while a store is absent or leaving.
        let is_calm = || self.absent().is_empty() && self.all() == self.regular();
        let is_due = || is_calm() && spread.assignments.borrow().is_empty();
        let fullest = copysets.iter().map(|it| (spread.count_of(*it), *it)).max();
        let Some((count, source)) = fullest.filter(|_| is_due()) else { return };
        let limit = crowded_above(copysets.iter().map(|it| spread.count_of(*it)).sum(), copysets.len());
        targets.retain(|(count, _)| *count < limit);
        if count <= limit || targets.is_empty() {
            return;
        }

        let mut wanted = ((count - limit) as usize).min(ASSIGNMENTS_MAX);
        let choose = |segment| {
            let is_chosen = wanted > 0 && self.stores_of(segment) == source && is_movable(segment);
            wanted -= usize::from(is_chosen);
            is_chosen.then_some(segment)
        };
        let chosen = self.select(choose).await;
        if !is_due() {
            return;
        }
        for segment in chosen {
            let Some((count, target)) = targets.iter_mut().filter(|it| it.0 < limit).min() else { break };
            *count += 1;
            spread.assignments.borrow_mut().insert(segment, *target);
            self.inner.changed_ranges.mark(segment);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lane_that_only_grows_has_no_crowded_copyset() {
        for (copysets, size) in [(2, 8), (2, 65_536), (7, 8), (24, 65_536)] {
            assert!(crowded_above((copysets - 1) * size, copysets as usize) > size);
        }
        assert_eq!(crowded_above(48, 7), 10);
    }
}
