//! The children of an inner node.

use std::ops::{Index, IndexMut};

use super::node::Slot;
use crate::format::map_entry::Entry;

/// A node lists its children until it has more than `fanout / DENSE_DIVISOR`, and then has a slot for each.
const DENSE_DIVISOR: usize = 8;

/// The children of an inner node, by index. The memory is proportional to the number of those that are not holes,
/// so the map of a thin volume grows with its data and not with its size.
#[derive(Clone)]
pub struct Children {
    fanout: usize,
    /// The empty or inherited subtree at each index without a slot.
    hole: Slot,
    /// The ascending indexes of `slots`. Unused once there is a slot for each child.
    indexes: Vec<u16>,
    slots: Vec<Slot>,
}

impl Children {
    /// Returns the `fanout` children of `hole`, an empty or inherited subtree.
    #[must_use]
    pub fn of_hole(hole: Slot, fanout: usize) -> Self {
        Self { fanout, hole, indexes: Vec::new(), slots: Vec::new() }
    }

    /// Returns the children that the `entries` of a page denote.
    #[must_use]
    pub fn from_entries(entries: &[Entry]) -> Self {
        let mut children = Self::of_hole(Slot::Empty, entries.len());
        for (at, entry) in entries.iter().enumerate().filter(|(_, entry)| !entry.is_zero()) {
            children[at] = Slot::from_entry(*entry);
        }
        children
    }

    /// Iterates, in ascending order of index, over at least the children that are not holes.
    pub fn listed(&self) -> impl Iterator<Item = (usize, &Slot)> {
        let index = |nth| self.indexes.get(nth).map_or(nth, |at| usize::from(*at));
        self.slots.iter().enumerate().map(move |(nth, slot)| (index(nth), slot))
    }

    /// Returns what `convert` makes of each child.
    pub fn map<T: Clone>(&self, convert: impl Fn(&Slot) -> T) -> Vec<T> {
        let mut all = vec![convert(&self.hole); self.fanout];
        self.listed().for_each(|(at, slot)| all[at] = convert(slot));
        all
    }

    /// Returns the memory used, excluding that of the descendants, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.slots.capacity() * size_of::<Slot>() + self.indexes.capacity() * size_of::<u16>()
    }

    /// Returns the position of child `at` in `slots`, or else the position at which to insert it.
    fn position(&self, at: usize) -> Result<usize, usize> {
        // The children of a root are usually the first few, because a volume is smaller than the span of its tree.
        let is_in_place = self.slots.len() == self.fanout || self.indexes.get(at) == Some(&(at as u16));
        if is_in_place { Ok(at) } else { self.indexes.binary_search(&(at as u16)) }
    }
}

impl Index<usize> for Children {
    type Output = Slot;

    fn index(&self, at: usize) -> &Slot {
        self.position(at).map_or(&self.hole, |nth| &self.slots[nth])
    }
}

impl IndexMut<usize> for Children {
    fn index_mut(&mut self, at: usize) -> &mut Slot {
        let nth = self.position(at).unwrap_or_else(|nth| {
            if self.slots.len() >= self.fanout.div_ceil(DENSE_DIVISOR) {
                (self.slots, self.indexes) = (self.map(Slot::clone), Vec::new());
                return at;
            }
            self.indexes.insert(nth, at as u16);
            self.slots.insert(nth, self.hole.clone());
            nth
        });
        &mut self.slots[nth]
    }
}
