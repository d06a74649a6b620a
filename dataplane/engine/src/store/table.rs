//! The slot table of a store: chunk locations and free slot allocation.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::rc::{Rc, Weak};

use ashlar_env::Instant;
use ashlar_env::sync::Detacher;

use super::chunk::ChunkEntry;
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey, SegmentId, SegmentKind};
use crate::slices::dispose_large;

/// The result of a slot allocation.
pub(crate) enum Allocation {
    /// A slot that was discarded, or has not been used since the store was opened.
    Blank(u32),
    /// A slot that a deleted chunk has written.
    Written(u32),
    /// A slot will be available when its discard completes.
    AwaitingDiscard,
    None,
}

/// Slots and chunks.
#[derive(Default)]
pub(crate) struct Table {
    pub chunks: BTreeMap<ChunkId, Rc<ChunkEntry>>,
    /// The last chunk of each slot, up to the highest slot that has had one.
    by_slot: Vec<Weak<ChunkEntry>>,
    /// The chunks that may be changing: all but those that are sealed and idle.
    pub active: BTreeSet<ChunkId>,
    /// The fence of each lane that has had a chunk, which all its chunks share.
    pub fences: BTreeMap<LaneKey, Rc<Cell<Epoch>>>,
    /// Chunks whose first header is being written, or that wait for a slot.
    pub creating: BTreeMap<ChunkId, Epoch>,
    pub free: BinaryHeap<Reverse<u32>>,
    /// Free slots that were not discarded. They are allocated first, most recently freed first.
    pub undiscarded: VecDeque<u32>,
    /// The free slot whose discard is in flight.
    pub discarding: Option<u32>,
    /// The times of the latest allocations, oldest first.
    pub allocated_at: VecDeque<Instant>,
    /// Slots whose contents are unknown.
    pub lost: BTreeSet<u32>,
    /// Slots whose second header copy must be written first, because the first copy is the newer or the only
    /// valid one.
    pub second_first: BTreeSet<u32>,
}

impl Table {
    /// Adds a chunk. Returns the one with the same ID that it replaces.
    pub fn insert(&mut self, entry: Rc<ChunkEntry>) -> Option<Rc<ChunkEntry>> {
        let slot = entry.slot as usize;
        self.by_slot.resize(self.by_slot.len().max(slot + 1), Weak::new());
        self.by_slot[slot] = Rc::downgrade(&entry);
        if entry.stat().sealed.is_none() {
            self.active.insert(entry.label.id);
        }
        self.chunks.insert(entry.label.id, entry)
    }

    /// Frees the entries in slices.
    pub fn dispose(self, detacher: &Rc<Detacher>) {
        dispose_large(detacher, self.chunks);
        dispose_large(detacher, self.by_slot);
    }

    /// Returns the fence for a new chunk of lane `key`, which is `current` now.
    pub fn fence_of(&mut self, key: LaneKey, current: Epoch) -> Rc<Cell<Epoch>> {
        Rc::clone(self.fences.entry(key).or_insert_with(|| Rc::new(Cell::new(current))))
    }

    /// Returns the chunks of lane `key` that may be changing.
    pub fn active_chunks(&self, key: LaneKey) -> impl Iterator<Item = &Rc<ChunkEntry>> {
        let ids = self.active.range(first_of(key)..).take_while(move |id| id.lane.key == key);
        ids.filter_map(|id| self.chunks.get(id))
    }

    /// Returns the last chunk of `slot`, which may have been deleted.
    pub fn in_slot(&self, slot: u32) -> Option<Rc<ChunkEntry>> {
        self.by_slot.get(slot as usize)?.upgrade()
    }

    /// Returns the number of free slots, including those being discarded.
    pub fn available(&self) -> usize {
        self.free.len() + self.undiscarded.len() + usize::from(self.discarding.is_some())
    }

    /// Allocates a slot if more than `reserve` are free. Prefers an undiscarded slot, then the lowest free
    /// one.
    pub fn take(&mut self, reserve: u32) -> Allocation {
        if self.available() <= reserve as usize {
            return Allocation::None;
        }
        match self.undiscarded.pop_back() {
            Some(slot) => Allocation::Written(slot),
            None => {
                self.free.pop().map_or(Allocation::AwaitingDiscard, |Reverse(slot)| Allocation::Blank(slot))
            }
        }
    }

    /// Returns the chunks of lane `key`, or of all lanes, ordered by ID.
    pub fn lane_chunks(&self, key: Option<LaneKey>) -> impl Iterator<Item = &Rc<ChunkEntry>> {
        let from = first_of(key.unwrap_or(LaneKey(0)));
        let all = self.chunks.range(from..).map(|(_, entry)| entry);
        all.take_while(move |entry| key.is_none_or(|key| entry.label.id.lane.key == key))
    }

    /// Returns true if a writer with an epoch below `epoch` is creating a chunk of lane `key`.
    pub fn is_creating(&self, key: LaneKey, epoch: Epoch) -> bool {
        let mut creating = self.creating.range(first_of(key)..).take_while(|(id, _)| id.lane.key == key);
        creating.any(|(_, &writer)| writer < epoch)
    }
}

/// Returns the lowest possible chunk ID of lane `key`.
pub(crate) fn first_of(key: LaneKey) -> ChunkId {
    let lane = LaneId { key, index: 0 };
    ChunkId::original(lane, SegmentId(0), SegmentKind::Log, 0)
}
