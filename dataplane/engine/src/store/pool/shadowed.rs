//! The unused chunks of a device that are shadowed by a chunk with the same ID on another one. A device that returns
//! after a rebuild may hold nothing else.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::iter::successors;

use crate::ids::{ChunkId, LaneKey};
use crate::slices::{SLICE_ITEMS, after};
use crate::store::table::first_of;

/// The shadowed chunks of one device.
#[derive(Default)]
pub(super) struct Shadowed {
    ids: RefCell<BTreeSet<ChunkId>>,
    /// The chunk after which [`Self::next_slice`] continues.
    cursor: Cell<Option<ChunkId>>,
}

impl Shadowed {
    pub fn insert(&self, id: ChunkId) {
        self.ids.borrow_mut().insert(id);
    }

    /// Removes chunk `id`. Returns true if it was shadowed.
    pub fn remove(&self, id: ChunkId) -> bool {
        self.ids.borrow_mut().remove(&id)
    }

    pub fn take(&self) -> BTreeSet<ChunkId> {
        self.ids.take()
    }

    pub fn has_lane(&self, key: LaneKey) -> bool {
        self.lane_from(key) == Some(key)
    }

    pub fn lanes(&self) -> impl Iterator<Item = LaneKey> {
        successors(self.lane_from(LaneKey(0)), |key| self.lane_from(LaneKey(key.0.checked_add(1)?)))
    }

    /// Returns the next slice of the chunks. The first one follows the last.
    pub fn next_slice(&self) -> Vec<ChunkId> {
        let slice: Vec<_> =
            self.ids.borrow().range(after(self.cursor.get())).take(SLICE_ITEMS).copied().collect();
        self.cursor.set(slice.get(SLICE_ITEMS - 1).copied());
        slice
    }

    fn lane_from(&self, key: LaneKey) -> Option<LaneKey> {
        self.ids.borrow().range(first_of(key)..).next().map(|id| id.lane.key)
    }
}
