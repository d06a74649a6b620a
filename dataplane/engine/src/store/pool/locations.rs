//! The pool's table of all chunks, with the counts and indexes that answer queries without a walk.
//!
//! The chunks of a removed device become *orphans* all at once. Every query omits them, until
//! [`ChunkLocations::purge`] has freed them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::rc::Rc;

use ashlar_env::{Disk, Env};
use smallvec::SmallVec;
use uuid::Uuid;

use super::{ChunkLocation, PoolDevice};
use crate::ids::{ChunkId, LaneId, LaneKey, SegmentKind};
use crate::slices::{self, SLICE_ITEMS};
use crate::store::status::ChunkRecord;

type Location<E, D> = Rc<ChunkLocation<E, D>>;

/// The number of chunks per lane and store number. No count is 0, and lanes without chunks have no entry.
#[derive(Default)]
struct Counts(BTreeMap<LaneId, SmallVec<(u8, u32), 3>>);

impl Counts {
    fn add(&mut self, lane: LaneId, store_number: u8, change: i32) {
        let counts = self.0.entry(lane).or_default();
        let at = counts.iter().position(|(number, _)| *number == store_number);
        let before = at.map_or(0, |at| counts.swap_remove(at).1);
        let count = before.checked_add_signed(change).expect("each chunk is counted");
        if count > 0 {
            counts.push((store_number, count));
        } else if counts.is_empty() {
            self.0.remove(&lane);
        }
    }

    /// Returns the number of chunks of `lane` in the stores whose numbers are in the bit mask `stores`.
    fn of(&self, lane: LaneId, stores: u64) -> u32 {
        let counts = self.0.get(&lane).into_iter().flatten();
        counts.filter(|(number, _)| stores >> number & 1 == 1).map(|(_, count)| count).sum()
    }

    fn has(&self, key: LaneKey) -> bool {
        self.0.range(LaneId { key, index: 0 }..).next().is_some_and(|(lane, _)| lane.key == key)
    }
}

/// The locations of all chunks.
pub(super) struct ChunkLocations<E, D> {
    all: BTreeMap<ChunkId, Location<E, D>>,
    /// The log chunks of `all`, which are few among those of a compacted lane.
    logs: BTreeSet<ChunkId>,
    counts: Counts,
    /// The chunks that each device holds.
    stored: BTreeMap<Uuid, Counts>,
    /// The chunks that are being created on each device.
    pending: BTreeMap<Uuid, Counts>,
}

impl<E, D> Default for ChunkLocations<E, D> {
    fn default() -> Self {
        let (all, logs, counts, stored, pending) = Default::default();
        Self { all, logs, counts, stored, pending }
    }
}

impl<E: Env, D: Disk> ChunkLocations<E, D> {
    pub fn get(&self, id: &ChunkId) -> Option<&Location<E, D>> {
        self.all.get(id).filter(|location| !location.is_orphan())
    }

    pub fn range(
        &self,
        ids: impl RangeBounds<ChunkId>,
    ) -> impl DoubleEndedIterator<Item = (&ChunkId, &Location<E, D>)> {
        self.all.range(ids).filter(|(_, location)| !location.is_orphan())
    }

    /// Returns the chunks of `lane` that follow `after`.
    pub fn of_lane(&self, lane: LaneId, after: Option<ChunkId>) -> impl Iterator<Item = &Location<E, D>> {
        let first = after.unwrap_or(ChunkId { lane, ..super::first_of(lane.key) });
        let has_chunks = self.counts.0.contains_key(&lane);
        let following = self.all.range(first..).take_while(move |(id, _)| has_chunks && id.lane == lane);
        following.map(|(_, location)| location).filter(move |it| Some(it.id) != after && !it.is_orphan())
    }

    /// Returns the log chunks among `ids`.
    pub fn logs(&self, ids: impl RangeBounds<ChunkId>) -> impl DoubleEndedIterator<Item = &Location<E, D>> {
        self.logs.range(ids).filter_map(|id| self.get(id))
    }

    /// Returns up to `count` entries that follow `after`, including orphans.
    pub fn slice(&self, after: Option<ChunkId>, count: usize) -> Vec<Location<E, D>> {
        self.all.range(slices::after(after)).take(count).map(|(_, location)| Rc::clone(location)).collect()
    }

    /// Adds `location`, in place of any other with its ID.
    pub fn insert(&mut self, location: Location<E, D>) {
        self.count(&location, 1);
        if location.id.kind == SegmentKind::Log {
            self.logs.insert(location.id);
        }
        match self.all.insert(location.id, location) {
            Some(replaced) if replaced.is_orphan() => replaced.clear(),
            Some(replaced) => self.count(&replaced, -1),
            None => {}
        }
    }

    /// Removes `location`, unless another has replaced it. Its handles fail from now on.
    pub fn remove(&mut self, location: &ChunkLocation<E, D>) {
        if self.contains(location) {
            self.count(location, -1);
            self.all.remove(&location.id);
            self.logs.remove(&location.id);
        }
        location.clear();
    }

    /// Records that the chunk of `location` is now on `device`.
    pub fn set_device(
        &mut self,
        location: &ChunkLocation<E, D>,
        device: &Rc<PoolDevice<E, D>>,
        record: ChunkRecord,
    ) {
        let entries = i32::from(self.contains(location));
        self.count(location, -entries);
        location.set(device, record);
        self.count(location, entries);
    }

    /// Records the device on which the chunk of `location` is being created.
    pub fn set_pending(&mut self, location: &ChunkLocation<E, D>, device: Option<Uuid>) {
        let id = location.id;
        for (device, change) in [(location.pending_device.replace(device), -1), (device, 1)] {
            if let Some(device) = device {
                self.pending.entry(device).or_default().add(id.lane, id.store_number, change);
            }
        }
    }

    /// Deducts the chunks of `device`, which have just become orphans. Returns their number.
    pub fn forget_device(&mut self, device: Uuid) -> usize {
        let mut orphans = 0;
        for (lane, counts) in self.stored.remove(&device).unwrap_or_default().0 {
            for (store_number, count) in counts {
                self.counts.add(lane, store_number, -count.cast_signed());
                orphans += count as usize;
            }
        }
        orphans
    }

    /// Frees the orphans in the slice that follows `after`. Returns the end of that slice, unless it is the last.
    pub fn purge(&mut self, after: Option<ChunkId>) -> Option<ChunkId> {
        let slice = self.slice(after, SLICE_ITEMS);
        slice.iter().filter(|location| location.is_orphan()).for_each(|location| self.remove(location));
        slice.get(SLICE_ITEMS - 1).map(|last| last.id)
    }

    /// Returns the lanes that have chunks, including chunks being created.
    pub fn lanes(&self) -> impl Iterator<Item = LaneId> {
        self.counts.0.keys().copied()
    }

    /// Returns the number of chunks of `lane` with an store number in the bit mask `store_numbers`, including those being
    /// created.
    pub fn chunk_count(&self, lane: LaneId, store_numbers: u64) -> u32 {
        self.counts.of(lane, store_numbers)
    }

    /// Returns the number of chunks on `device`, including pending ones.
    pub fn chunks_on(&self, device: Uuid) -> usize {
        self.counts_on(device)
            .flat_map(|counts| counts.0.values().flatten())
            .map(|(_, count)| count)
            .sum::<u32>() as usize
    }

    /// Returns the lanes that have chunks on `device`, including pending ones.
    pub fn lanes_on(&self, device: Uuid) -> BTreeSet<LaneKey> {
        self.counts_on(device).flat_map(|counts| counts.0.keys()).map(|lane| lane.key).collect()
    }

    /// Returns true if lane `key` has chunks on `device`, including pending ones.
    pub fn has_lane_on(&self, key: LaneKey, device: Uuid) -> bool {
        self.counts_on(device).any(|counts| counts.has(key))
    }

    /// Returns the part of [`Self::chunk_count`] that is on `device`.
    pub fn chunk_count_on(&self, lane: LaneId, store_numbers: u64, device: Uuid) -> u32 {
        self.counts_on(device).map(|counts| counts.of(lane, store_numbers)).sum()
    }

    fn counts_on(&self, device: Uuid) -> impl Iterator<Item = &Counts> {
        self.stored.get(&device).into_iter().chain(self.pending.get(&device))
    }

    fn contains(&self, location: &ChunkLocation<E, D>) -> bool {
        self.all.get(&location.id).is_some_and(|present| std::ptr::eq(Rc::as_ptr(present), location))
    }

    fn count(&mut self, location: &ChunkLocation<E, D>, change: i32) {
        let lane = location.id.lane;
        let index = location.id.store_number;
        if !location.is_orphan() {
            self.counts.add(lane, index, change);
        }
        if let Some((device, _)) = location.get() {
            self.stored.entry(device.device()).or_default().add(lane, index, change);
        }
    }
}
