//! An ordered map from segment numbers, for the tables that every read and write consults.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{Bound, RangeBounds};

use super::SegmentId;

/// The number of consecutive segment numbers in a page.
const PAGE_SEGMENTS: u64 = u64::BITS as u64;

/// An ordered map from segment numbers to values.
///
/// A lane numbers its segments consecutively, so a B-tree of pages of neighbours has up to 64 times fewer keys than a B-tree
/// of segments, and is two levels lower. A hash map would not do: it has no order, and it grows in one long step.
pub(crate) struct SegmentMap<V> {
    /// The pages that are not empty.
    pages: BTreeMap<u64, Page<V>>,
    len: usize,
}

struct Page<V> {
    /// A bit for each of the page's segment numbers that has a value.
    present: u64,
    /// One value for each bit of `present`, in ascending order.
    values: Vec<V>,
}

/// Returns the number of the page of `id`, and the bit of `id` in that page.
const fn locate(id: SegmentId) -> (u64, u64) {
    (id.0 / PAGE_SEGMENTS, 1 << (id.0 % PAGE_SEGMENTS))
}

impl<V> Page<V> {
    /// Returns the position of the value of `bit`, or else the position at which to insert it.
    const fn position(&self, bit: u64) -> Result<usize, usize> {
        let at = (self.present & (bit - 1)).count_ones() as usize;
        if self.present & bit == 0 { Err(at) } else { Ok(at) }
    }

    /// Returns the entries of this page, which has the given `number`.
    fn entries(&self, number: u64) -> impl Iterator<Item = (SegmentId, &V)> {
        let mut left = self.present;
        self.values.iter().map(move |value| {
            let id = SegmentId(number * PAGE_SEGMENTS + u64::from(left.trailing_zeros()));
            left &= left - 1;
            (id, value)
        })
    }
}

impl<V> Default for SegmentMap<V> {
    fn default() -> Self {
        Self { pages: BTreeMap::new(), len: 0 }
    }
}

impl<V> SegmentMap<V> {
    pub const fn len(&self) -> usize {
        self.len
    }

    pub fn contains_key(&self, id: &SegmentId) -> bool {
        self.get(id).is_some()
    }

    pub fn get(&self, id: &SegmentId) -> Option<&V> {
        let (number, bit) = locate(*id);
        let page = self.pages.get(&number)?;
        Some(&page.values[page.position(bit).ok()?])
    }

    pub fn get_mut(&mut self, id: &SegmentId) -> Option<&mut V> {
        let (number, bit) = locate(*id);
        let page = self.pages.get_mut(&number)?;
        let at = page.position(bit).ok()?;
        Some(&mut page.values[at])
    }

    /// Sets the value of `id`, and returns its previous one.
    pub fn insert(&mut self, id: SegmentId, value: V) -> Option<V> {
        let (number, bit) = locate(id);
        let page =
            self.pages.entry(number).or_insert_with(|| Page { present: 0, values: Vec::with_capacity(1) });
        match page.position(bit) {
            Ok(at) => Some(std::mem::replace(&mut page.values[at], value)),
            Err(at) => {
                page.values.insert(at, value);
                page.present |= bit;
                self.len += 1;
                None
            }
        }
    }

    pub fn remove(&mut self, id: &SegmentId) -> Option<V> {
        let (number, bit) = locate(*id);
        let Entry::Occupied(mut entry) = self.pages.entry(number) else { return None };
        let page = entry.get_mut();
        let value = page.values.remove(page.position(bit).ok()?);
        page.present &= !bit;
        self.len -= 1;
        if page.values.is_empty() {
            entry.remove();
        } else if page.values.len() * 2 <= page.values.capacity() {
            // A few segments of an old page can stay for years.
            page.values.shrink_to_fit();
        }
        Some(value)
    }

    /// Returns the entries in `range`, in ascending order.
    pub fn range(&self, range: impl RangeBounds<SegmentId>) -> impl Iterator<Item = (SegmentId, &V)> {
        let start = range.start_bound().cloned();
        let end = range.end_bound().cloned();
        let first_page = match start {
            Bound::Included(id) | Bound::Excluded(id) => locate(id).0,
            Bound::Unbounded => 0,
        };
        self.pages
            .range(first_page..)
            .flat_map(|(number, page)| page.entries(*number))
            .skip_while(move |(id, _)| !(start, Bound::Unbounded).contains(id))
            .take_while(move |(id, _)| (Bound::Unbounded, end).contains(id))
    }

    /// Returns the values. Their memory is freed page by page, as the iterator advances.
    pub fn into_values(self) -> impl Iterator<Item = V> {
        self.pages.into_values().flat_map(|page| page.values)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id() -> impl Strategy<Value = SegmentId> {
        prop_oneof![9 => 0..200_u64, 1 => u64::MAX - 3..=u64::MAX].prop_map(SegmentId)
    }

    fn bound() -> impl Strategy<Value = Bound<SegmentId>> {
        prop_oneof![id().prop_map(Bound::Included), id().prop_map(Bound::Excluded), Just(Bound::Unbounded)]
    }

    proptest! {
        #[test]
        fn it_behaves_like_a_b_tree(
            changes in prop::collection::vec((id(), any::<Option<u16>>()), 0..400),
            range in (bound(), bound()),
        ) {
            let (mut map, mut model) = (SegmentMap::default(), BTreeMap::new());
            for (id, value) in changes {
                prop_assert_eq!(map.get(&id), model.get(&id));
                prop_assert_eq!(map.get_mut(&id), model.get_mut(&id));
                match value {
                    Some(value) => prop_assert_eq!(map.insert(id, value), model.insert(id, value)),
                    None => prop_assert_eq!(map.remove(&id), model.remove(&id)),
                }
                prop_assert_eq!(map.len(), model.len());
            }
            let expected = model.iter().map(|(id, value)| (*id, value)).filter(|(id, _)| range.contains(id));
            prop_assert_eq!(map.range(range).collect::<Vec<_>>(), expected.collect::<Vec<_>>());
            prop_assert!(map.into_values().eq(model.into_values()));
        }
    }

    #[test]
    fn removed_entries_return_their_memory() {
        let mut map = SegmentMap::default();
        (0..128).for_each(|id| _ = map.insert(SegmentId(id), id));
        (1..128).for_each(|id| _ = map.remove(&SegmentId(id)));
        assert_eq!(map.pages.values().map(|page| page.values.capacity()).collect::<Vec<_>>(), [1]);
    }
}
