//! Walks over collections that grow with the stored data, in slices between which other tasks run.
//!
//! A collection may change between two slices. A walk visits each item that exists throughout exactly once.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::{Bound, RangeInclusive};
use std::rc::Rc;

use ashlar_env::spawn::yield_now;
use ashlar_env::sync::Detacher;

use crate::ids::SegmentId;

/// The default number of items in a slice. Few take more than 2 us each.
pub(crate) const SLICE_ITEMS: usize = 512;

/// The number of segment numbers in a [`SegmentRange`].
const RANGE_SEGMENTS: u64 = 256;

/// Returns as many items of a collection as it is asked for after the given one, or fewer at the end.
type Following<'a, I> = dyn Fn(Option<&I>, usize) -> Vec<I> + 'a;

/// Returns what `select` makes of the items of a collection. Less than one slice is visited in one step.
pub(crate) async fn walk<I, T>(
    slice_items: usize,
    following: &Following<'_, I>,
    mut select: &mut dyn FnMut(&I) -> Option<T>,
) -> Vec<T> {
    let mut selected = Vec::new();
    let mut slice = following(None, slice_items);
    loop {
        selected.extend(slice.iter().filter_map(&mut select));
        if slice.len() < slice_items {
            return selected;
        }
        yield_now().await;
        slice = following(slice.last(), slice_items);
    }
}

/// Returns the range of the keys that follow `key`, or of all keys.
pub(crate) fn after<K>(key: Option<K>) -> (Bound<K>, Bound<K>) {
    (key.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}

/// Ends the step if item `at` of a loop begins a new slice.
pub(crate) async fn pace(at: usize, slice_items: usize) {
    if at > 0 && at.is_multiple_of(slice_items) {
        yield_now().await;
    }
}

/// Drops `items` in slices.
pub(crate) async fn drain(items: impl IntoIterator) {
    for (at, _) in items.into_iter().enumerate() {
        pace(at, SLICE_ITEMS).await;
    }
}

/// Runs `work`, which drops large collections, in the background. Unlike a spawn, this is safe in a destructor.
pub(crate) fn dispose(detacher: &Rc<Detacher>, work: impl Future<Output = ()> + 'static) {
    // The caller's reference may be the last one.
    let retained = Rc::clone(detacher);
    drop(detacher.run(async move {
        work.await;
        drop(retained);
    }));
}

/// Drops `items`: in the background if they exceed one slice, and otherwise at once.
pub(crate) fn dispose_large(
    detacher: &Rc<Detacher>,
    items: impl IntoIterator<IntoIter: ExactSizeIterator + 'static>,
) {
    let items = items.into_iter();
    if items.len() > SLICE_ITEMS {
        dispose(detacher, drain(items));
    }
}

/// Consecutive segment numbers, which are summarized together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentRange(u64);

impl SegmentRange {
    pub(crate) const fn ids(self) -> RangeInclusive<SegmentId> {
        SegmentId(self.0 * RANGE_SEGMENTS)..=SegmentId(self.0 * RANGE_SEGMENTS + (RANGE_SEGMENTS - 1))
    }
}

/// The ranges in which a collection has changed since they were last taken.
#[derive(Default)]
pub(crate) struct ChangedRanges(RefCell<BTreeSet<SegmentRange>>);

impl ChangedRanges {
    pub(crate) fn mark(&self, segment: SegmentId) {
        self.0.borrow_mut().insert(SegmentRange(segment.0 / RANGE_SEGMENTS));
    }

    pub(crate) fn take(&self) -> BTreeSet<SegmentRange> {
        self.0.take()
    }
}
