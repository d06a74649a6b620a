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
    Here,
    /// Relocated to other segments.
    Relocated {
        /// The relocation targets and the granules moved to each; empty if no data was live.
        parts: Targets,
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
    pub place: Location,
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
    pub fn join(&mut self, other: Self) {
        for (segment, granules) in other.granules {
            *self.granules.entry(segment).or_default() += granules;
        }
        self.reflinks.extend(other.reflinks);
    }
}

impl Table {
    /// Adds an empty, unsealed segment.
    pub fn add(&mut self, id: SegmentId, kind: SegmentKind, birth: Birth) {
        let (live, place) = (Counter::default(), Location::Here);
        self.segments.insert(id, Segment { kind, sealed: None, birth, live, saved: 0, place });
        self.changed.insert(id);
    }

    /// Adds a segment loaded from a checkpoint.
    pub fn restore(&mut self, id: SegmentId, segment: Segment) {
        if let Location::Relocated { parts, .. } = &segment.place {
            for (target, _) in parts {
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

    /// Returns true if the segment's data is in its own chunks.
    #[must_use]
    pub fn is_here(&self, id: SegmentId) -> bool {
        self.segments.get(&id).is_some_and(|segment| matches!(segment.place, Location::Here))
    }

    /// Returns true if there are more than `relocated_ratio_max` relocated segments per segment with chunks.
    #[must_use]
    pub fn is_long(&self, relocated_ratio_max: usize) -> bool {
        let here = self.segments.values().filter(|segment| matches!(segment.place, Location::Here)).count();
        self.segments.len() - here > here * relocated_ratio_max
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
        match &self.segments.get(&address.segment)?.place {
            Location::Here => Some(address),
            Location::Relocated { runs, .. } => runs.translate(address.position),
        }
    }

    /// Counts `entry` as live. `within` is true if the running checkpoint includes the change.
    pub fn take(&mut self, entry: Entry, within: bool) {
        self.change(entry, i64::from(entry.granules()), within);
    }

    /// Adds a reflink to the block of `entry`. `within` is true if the running checkpoint includes the
    /// reflink, and `written_within` if it includes the write of the block.
    pub fn take_copy(&mut self, entry: Entry, within: bool, written_within: bool) {
        if !entry.is_empty() {
            let change = self.reflinks.take(entry, within, written_within);
            self.change_shared(entry, change);
        }
    }

    /// Drops a reference to `entry`. `within` is true if the running checkpoint includes the change.
    pub fn release(&mut self, entry: Entry, within: bool) {
        match self.reflinks.release(entry, within) {
            Some(change) => self.change_shared(entry, change),
            None => self.change(entry, -i64::from(entry.granules()), within),
        }
    }

    fn change_shared(&mut self, entry: Entry, (at_barrier, after): Change) {
        self.change(entry, at_barrier * i64::from(entry.granules()), true);
        self.change(entry, after * i64::from(entry.granules()), false);
    }

    /// Adds `entry` to `released` for later release. An entry that is unshared now stays unshared until then,
    /// because only blocks visible in a volume can be reflinked.
    pub fn note(&self, released: &mut Released, entry: Entry) {
        if self.reflinks.contains(entry.address()) {
            released.reflinks.push(entry);
        } else {
            *released.granules.entry(entry.address().segment).or_default() += i64::from(entry.granules());
        }
    }

    /// Releases all entries collected in `released`.
    pub fn release_all(&mut self, released: &Released, within: bool) {
        for (segment, granules) in &released.granules {
            self.count(*segment, -granules, within);
        }
        for entry in &released.reflinks {
            self.release(*entry, within);
        }
    }

    fn change(&mut self, entry: Entry, by: i64, within: bool) {
        if !entry.is_empty() {
            self.count(entry.address().segment, by, within);
        }
    }

    fn count(&mut self, id: SegmentId, by: i64, within: bool) {
        let Some(segment) = self.segments.get_mut(&id) else {
            let what = || format!("a map names segment {}, which is not there", id.0);
            self.corruption.get_or_insert_with(what);
            return;
        };
        segment.live.add(by, within);
        self.live += by;
        if segment.live.now() < 0 {
            let what = || format!("maps name more of segment {} than is counted as live", id.0);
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
    pub fn settle(&mut self) {
        for segment in self.segments.values_mut() {
            segment.live.settle();
        }
        self.reflinks.settle();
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
        let own = self.segments.get(&id).filter(|segment| matches!(segment.place, Location::Here));
        let mut sources = self.sources(id).iter().filter_map(|source| self.segments.get(source));
        !own.is_some_and(is_live) && !sources.any(is_live)
    }

    /// Returns the live granules stored in the chunks of `id` as of the running checkpoint's barrier.
    #[must_use]
    pub fn live_at_barrier(&self, id: SegmentId) -> i64 {
        self.sum(id, |segment| segment.live.at_barrier())
    }

    fn sum(&self, id: SegmentId, live: impl Fn(&Segment) -> i64) -> i64 {
        let own = self.segments.get(&id).filter(|segment| matches!(segment.place, Location::Here));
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

    /// Records that the data of segment `source` is now at the locations in `runs`.
    pub fn move_to(&mut self, source: SegmentId, runs: Runs) {
        let mut parts = runs.targets();
        let unindexed = self.unindexed.iter().filter(|target| self.sources(**target).contains(&source));
        parts.extend(unindexed.map(|target| (*target, 1)));
        let segment = self.get_mut(source).expect("a relocation source is in the table");
        let place = Location::Relocated { parts: parts.clone(), runs: Rc::new(runs) };
        let before = std::mem::replace(&mut segment.place, place);
        self.unlink_targets(source, &before);
        for (target, _) in parts {
            let sources = self.sources.entry(target).or_default();
            sources.push(source);
            sources.sort_unstable();
        }
    }

    fn unlink_targets(&mut self, source: SegmentId, place: &Location) {
        let Location::Relocated { parts, .. } = place else { return };
        for (target, _) in parts {
            if let Some(sources) = self.sources.get_mut(target) {
                sources.retain(|other| *other != source);
            }
        }
    }

    /// Removes a segment that has no live data and no chunks left.
    pub fn remove(&mut self, id: SegmentId) {
        self.sources.remove(&id);
        self.changed.insert(id);
        if let Some(segment) = self.segments.remove(&id) {
            self.live -= segment.live.now();
            self.unlink_targets(id, &segment.place);
        }
    }
}

/// Estimates how many of the `live` granules of `source` are in `target`: at least 1 while any is live.
fn share(source: &Segment, target: SegmentId, live: i64) -> i64 {
    let Location::Relocated { parts, .. } = &source.place else { return live };
    let total: i64 = parts.iter().map(|(_, granules)| i64::from(*granules)).sum();
    let here: i64 =
        parts.iter().filter(|(other, _)| *other == target).map(|(_, granules)| i64::from(*granules)).sum();
    if parts.len() == 1 || total == 0 || live <= 0 { live } else { (live * here / total).max(1) }
}
