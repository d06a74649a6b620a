//! The segment table of a lane: the amount of live data in each segment, and where compaction has relocated
//! it.
//!
//! A segment exists *logically*, as an address range that map entries refer to, and *physically*, as chunks.
//! Both lifetimes begin together. Compaction ends the physical one first: the segment becomes a relocation
//! *source*, whose data is stored in *target* segments until none of it is live.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use rustc_hash::FxHashMap;

use crate::format::translation::{Runs, Targets};
use crate::ids::{Birth, SegmentId, SegmentKind};
use crate::lane::state::barrier_counter::Counter;
use crate::lane::state::reflink_counts::{Change, ReflinkCounts};
use crate::map::{Address, Entry};

/// The physical location of a segment's data.
#[derive(Clone, Debug)]
pub enum Location {
    /// In the segment's own chunks.
    OwnChunks,
    /// Relocated to other segments.
    Relocated {
        /// The relocation targets and the granules moved to each; empty if no data was live.
        targets: Targets,
        /// The mapping from positions in this segment to addresses in the targets.
        runs: Rc<Runs>,
    },
}

/// An entry of the segment table.
#[derive(Clone, Debug)]
pub struct Segment {
    /// The kind of data that the segment stores.
    pub kind: SegmentKind,
    /// The length in bytes, once the segment is sealed.
    pub sealed: Option<u32>,
    /// The birth of the first data written to the segment.
    pub birth: Birth,
    /// Granules that map entries reference.
    pub live: Counter,
    /// Live granules at the barrier of the last full checkpoint.
    pub saved: i64,
    /// The physical location of the data.
    pub location: Location,
}

/// All segments of a lane.
#[derive(Default)]
pub struct Table {
    segments: FxHashMap<SegmentId, Segment>,
    /// For each relocation target, the source segments whose data it stores.
    sources: BTreeMap<SegmentId, Vec<SegmentId>>,
    /// Relocation targets whose index could not be read. They stay listed by their sources.
    unindexed: BTreeSet<SegmentId>,
    /// Reference counts of reflinked blocks.
    pub reflinks: ReflinkCounts,
    /// Live granules in all segments.
    live: i64,
    /// Segments added, removed, relocated or sealed since [`Table::save`].
    changed: BTreeSet<SegmentId>,
    /// The first accounting inconsistency detected. It means that a map or the table itself is corrupt.
    corruption: Option<String>,
}

/// Entries collected for release in one later step.
#[derive(Default)]
pub struct Released {
    /// Unshared granules, by segment.
    granules: FxHashMap<SegmentId, i64>,
    /// Entries of reflinked blocks, which need their reference counts updated.
    reflinks: Vec<Entry>,
}

impl Released {
    /// Returns true if no entry has been collected.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.granules.is_empty() && self.reflinks.is_empty()
    }

    /// Merges `other` into this set.
    pub fn merge(&mut self, other: Self) {
        for (segment, granules) in other.granules {
            *self.granules.entry(segment).or_default() += granules;
        }
        self.reflinks.extend(other.reflinks);
    }
}

impl Table {
    /// Adds an empty, unsealed segment.
    pub fn add(&mut self, id: SegmentId, kind: SegmentKind, birth: Birth) {
        let (live, location) = (Counter::default(), Location::OwnChunks);
        self.segments.insert(id, Segment { kind, sealed: None, birth, live, saved: 0, location });
        self.changed.insert(id);
    }

    /// Adds a segment loaded from a checkpoint.
    pub fn restore(&mut self, id: SegmentId, segment: Segment) {
        if let Location::Relocated { targets, .. } = &segment.location {
            for (target, _) in targets {
                self.sources.entry(*target).or_default().push(id);
            }
        }
        self.live += segment.live.now();
        self.segments.insert(id, segment);
    }

    /// Returns the current number of live granules in all segments.
    #[must_use]
    pub const fn live(&self) -> i64 {
        self.live
    }

    /// Returns the entry of segment `id`.
    #[must_use]
    pub fn get(&self, id: SegmentId) -> Option<&Segment> {
        self.segments.get(&id)
    }

    /// Returns the entry of segment `id` for modification, and marks it as changed.
    pub fn get_mut(&mut self, id: SegmentId) -> Option<&mut Segment> {
        self.changed.insert(id);
        self.segments.get_mut(&id)
    }

    /// Makes the next incremental checkpoint list segment `id`.
    pub fn mark_changed(&mut self, id: SegmentId) {
        self.changed.insert(id);
    }

    /// Returns true if the segment's data is in its own chunks: its replicas, or a shard.
    #[must_use]
    pub fn has_chunks(&self, id: SegmentId) -> bool {
        self.segments.get(&id).is_some_and(|segment| matches!(segment.location, Location::OwnChunks))
    }

    /// Returns true if there are more than `relocated_ratio_max` relocated segments per segment with chunks.
    #[must_use]
    pub fn has_excess_relocated(&self, relocated_ratio_max: usize) -> bool {
        let own =
            self.segments.values().filter(|segment| matches!(segment.location, Location::OwnChunks)).count();
        self.segments.len() - own > own * relocated_ratio_max
    }

    /// Marks the table as captured by a full checkpoint: records the live counts and clears the change set.
    pub fn save(&mut self) {
        self.changed.clear();
        for segment in self.segments.values_mut() {
            segment.saved = segment.live.at_barrier();
        }
    }

    /// Returns the segments changed since [`Self::save`], in ascending order; `None` marks a removed segment.
    pub fn changed(&self) -> impl Iterator<Item = (SegmentId, Option<&Segment>)> {
        self.changed.iter().map(|id| (*id, self.segments.get(id)))
    }

    /// Returns all segments, in arbitrary order.
    pub fn all(&self) -> impl Iterator<Item = (SegmentId, &Segment)> {
        self.segments.iter().map(|(id, segment)| (*id, segment))
    }

    /// Returns all segments, in ascending order.
    #[must_use]
    pub fn sorted(&self) -> Vec<(SegmentId, &Segment)> {
        let mut all: Vec<_> = self.all().collect();
        all.sort_unstable_by_key(|(id, _)| *id);
        all
    }

    /// Translates a logical address to its physical segment and granule. Returns `None` if it has no mapping.
    #[must_use]
    pub fn resolve(&self, address: Address) -> Option<Address> {
        match &self.segments.get(&address.segment)?.location {
            Location::OwnChunks => Some(address),
            Location::Relocated { runs, .. } => runs.translate(address.position),
        }
    }

    /// Counts `entry` as live. `before_barrier` is true if the running checkpoint includes the change.
    pub fn add_reference(&mut self, entry: Entry, before_barrier: bool) {
        self.change(entry, i64::from(entry.granules()), before_barrier);
    }

    /// Adds a reflink to the block of `entry`. `before_barrier` is true if the running checkpoint includes
    /// the reflink, and `written_before_barrier` if it includes the write of the block.
    pub fn add_reflink(&mut self, entry: Entry, before_barrier: bool, written_before_barrier: bool) {
        if !entry.is_empty() {
            let change = self.reflinks.add_reflink(entry, before_barrier, written_before_barrier);
            self.change_shared(entry, change);
        }
    }

    /// Drops a reference to `entry`. `before_barrier` is true if the running checkpoint includes the change.
    pub fn release(&mut self, entry: Entry, before_barrier: bool) {
        match self.reflinks.release(entry, before_barrier) {
            Some(change) => self.change_shared(entry, change),
            None => self.change(entry, -i64::from(entry.granules()), before_barrier),
        }
    }

    fn change_shared(&mut self, entry: Entry, (at_barrier, after): Change) {
        self.change(entry, at_barrier * i64::from(entry.granules()), true);
        self.change(entry, after * i64::from(entry.granules()), false);
    }

    /// Adds `entry` to `released` for later release. An entry that is unshared now stays unshared until then,
    /// because only blocks visible in a volume can be reflinked.
    pub fn defer_release(&self, released: &mut Released, entry: Entry) {
        if self.reflinks.contains(entry.address()) {
            released.reflinks.push(entry);
        } else if entry.is_local() {
            *released.granules.entry(entry.address().segment).or_default() += i64::from(entry.granules());
        }
    }

    /// Releases all entries collected in `released`.
    pub fn release_all(&mut self, released: &Released, before_barrier: bool) {
        for (segment, granules) in &released.granules {
            self.count(*segment, -granules, before_barrier);
        }
        for entry in &released.reflinks {
            self.release(*entry, before_barrier);
        }
    }

    fn change(&mut self, entry: Entry, by: i64, before_barrier: bool) {
        if entry.is_local() {
            self.count(entry.address().segment, by, before_barrier);
        }
    }

    fn count(&mut self, id: SegmentId, by: i64, before_barrier: bool) {
        let Some(segment) = self.segments.get_mut(&id) else {
            let what = || format!("a map refers to segment {}, which is not in the segment table", id.0);
            self.corruption.get_or_insert_with(what);
            return;
        };
        segment.live.add(by, before_barrier);
        self.live += by;
        if segment.live.now() < 0 {
            let what = || format!("maps refer to more data in segment {} than its live count", id.0);
            self.corruption.get_or_insert_with(what);
        }
    }

    /// Returns the first accounting inconsistency, if any. Live counts are unreliable after one, so no chunk
    /// may be deleted.
    #[must_use]
    pub fn corruption(&self) -> Option<&str> {
        self.corruption.as_deref()
    }

    /// Folds the changes made after the checkpoint barrier into the base value of every counter.
    pub fn fold(&mut self) {
        for segment in self.segments.values_mut() {
            segment.live.fold();
        }
        self.reflinks.fold();
    }

    /// Returns the source segments whose data has been relocated to `target`.
    #[must_use]
    pub fn sources(&self, target: SegmentId) -> &[SegmentId] {
        self.sources.get(&target).map_or(&[], Vec::as_slice)
    }

    /// Returns the live granules stored in the chunks of `id`. This is an estimate if a source has several
    /// targets: its live data is assumed to be distributed over them as it was at relocation.
    #[must_use]
    pub fn live_in(&self, id: SegmentId) -> i64 {
        self.sum(id, |segment| segment.live.now())
    }

    /// Returns true if the chunks of `id` store no live data. Stops at the first live source.
    #[must_use]
    pub fn is_empty(&self, id: SegmentId) -> bool {
        let is_live = |segment: &Segment| segment.live.now() > 0;
        let own = self.segments.get(&id).filter(|segment| matches!(segment.location, Location::OwnChunks));
        let mut sources = self.sources(id).iter().filter_map(|source| self.segments.get(source));
        !own.is_some_and(is_live) && !sources.any(is_live)
    }

    /// Returns the live granules stored in the chunks of `id` as of the running checkpoint's barrier.
    #[must_use]
    pub fn live_at_barrier(&self, id: SegmentId) -> i64 {
        self.sum(id, |segment| segment.live.at_barrier())
    }

    fn sum(&self, id: SegmentId, live: impl Fn(&Segment) -> i64) -> i64 {
        let own = self.segments.get(&id).filter(|segment| matches!(segment.location, Location::OwnChunks));
        let sources = self.sources(id).iter().filter_map(|source| self.segments.get(source));
        own.map_or(0, &live) + sources.map(|source| share(source, id, live(source))).sum::<i64>()
    }

    /// Keeps `target` listed by its sources although no run leads to it, so that checkpoints preserve the
    /// link until its relocation index can be read again.
    pub fn retain_without_index(&mut self, target: SegmentId) {
        self.unindexed.insert(target);
    }

    /// Undoes [`Self::retain_without_index`] for a target that holds no live data any more.
    pub fn release_unindexed(&mut self, target: SegmentId) {
        self.unindexed.remove(&target);
    }

    /// Returns true if recovery could not load the relocation index of `target`.
    #[must_use]
    pub fn is_unindexed(&self, target: SegmentId) -> bool {
        self.unindexed.contains(&target)
    }

    /// Records that the data of segment `source` is now at the locations in `runs`.
    pub fn move_to(&mut self, source: SegmentId, runs: Runs) {
        let mut targets = runs.targets();
        let unindexed = self.unindexed.iter().filter(|target| self.sources(**target).contains(&source));
        targets.extend(unindexed.map(|target| (*target, 1)));
        let segment = self.get_mut(source).expect("a relocation source is in the table");
        let location = Location::Relocated { targets: targets.clone(), runs: Rc::new(runs) };
        let before = std::mem::replace(&mut segment.location, location);
        self.unlink_targets(source, &before);
        for (target, _) in targets {
            let sources = self.sources.entry(target).or_default();
            sources.push(source);
            sources.sort_unstable();
        }
    }

    fn unlink_targets(&mut self, source: SegmentId, location: &Location) {
        let Location::Relocated { targets, .. } = location else { return };
        for (target, _) in targets {
            if let Some(sources) = self.sources.get_mut(target) {
                sources.retain(|other| *other != source);
            }
        }
    }

    /// Removes a segment that has no live data and no chunks left.
    pub fn remove(&mut self, id: SegmentId) {
        let live = self.get(id).map_or((0, 0), |segment| (segment.live.now(), segment.live.at_barrier()));
        assert!(live.0 == 0 && self.is_empty(id), "segment {} is removed while it has live data", id.0);
        assert!(live.1 == 0, "segment {} is removed while the last checkpoint needs it", id.0);
        self.sources.remove(&id);
        self.changed.insert(id);
        if let Some(segment) = self.segments.remove(&id) {
            self.live -= segment.live.now();
            self.unlink_targets(id, &segment.location);
        }
    }
}

/// Estimates how many of the `live` granules of `source` are in `target`: at least 1 while any is live.
fn share(source: &Segment, target: SegmentId, live: i64) -> i64 {
    let Location::Relocated { targets, .. } = &source.location else { return live };
    let total: i64 = targets.iter().map(|(_, granules)| i64::from(*granules)).sum();
    let own: i64 =
        targets.iter().filter(|(other, _)| *other == target).map(|(_, granules)| i64::from(*granules)).sum();
    if targets.len() == 1 || total == 0 || live <= 0 { live } else { (live * own / total).max(1) }
}
