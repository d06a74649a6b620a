//! The segment table of a lane: the amount of live data in each segment, and where compaction has relocated
//! it.
//!
//! A segment exists *logically*, as an address range that map entries refer to, and *physically*, as chunks.
//! Both lifetimes begin together. Compaction ends the physical one first: the segment becomes a relocation
//! *source*, whose data is stored in *target* segments until none of it is live.
//!
//! The table knows the targets of each source. The positions within a target are loaded from its relocation index on
//! demand, and cached. An aborted relocation can leave a second copy of a block in another target. Compaction
//! preserves all copies before the recorded [end](Target::end) of a target, so any of them may be read.

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use crate::format::translation::{Run, Runs, Target, Targets};
use crate::ids::{Birth, SegmentId, SegmentKind, SegmentMap};
use crate::lane::state::reflink_counts::{Change, ReflinkCounts};
use crate::lane::state::translations::Translations;
use crate::map::{Address, Entry};
use crate::slices::{self, ChangedRanges, SegmentRange};

/// The physical location of a segment's data.
#[derive(Clone, Debug)]
pub enum Location {
    /// In the segment's own chunks.
    OwnChunks,
    /// Relocated to other segments.
    Relocated {
        /// The relocation targets; empty if no data was live.
        targets: Targets,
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
    pub live: i64,
    /// Live granules at the barrier of the last full checkpoint.
    pub saved: i64,
    /// The physical location of the data.
    pub location: Location,
}

impl Segment {
    /// Returns the relocation targets.
    #[must_use]
    pub fn targets(&self) -> &[Target] {
        match &self.location {
            Location::OwnChunks => &[],
            Location::Relocated { targets } => targets,
        }
    }

    /// Returns true if the data is in the segment's own chunks: its replicas, or a shard.
    #[must_use]
    pub const fn has_chunks(&self) -> bool {
        matches!(self.location, Location::OwnChunks)
    }
}

/// All segments of a lane.
#[derive(Default)]
pub struct Table {
    segments: SegmentMap<Segment>,
    /// For each relocation target, the source segments whose data it stores.
    sources: BTreeMap<SegmentId, SmallVec<SegmentId, 4>>,
    translations: Translations,
    /// The number of relocation sources.
    relocated: usize,
    /// The segments whose chunks store no live data.
    emptied: BTreeSet<SegmentId>,
    /// The relocation sources without live data.
    unreferenced: BTreeSet<SegmentId>,
    /// The part of each live count that has changed after the barrier of the running checkpoint.
    after_barrier: FxHashMap<SegmentId, i64>,
    /// While entries have yet to be loaded: the changes of their live counts.
    deferred: Option<BTreeMap<SegmentId, i64>>,
    changed_ranges: ChangedRanges,
    /// Reference counts of reflinked blocks.
    pub reflinks: ReflinkCounts,
    /// Live granules in all segments.
    live: i64,
    /// Segments added, removed, relocated or sealed since [`Table::begin_save`].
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
        self.restore(
            id,
            Segment { kind, sealed: None, birth, live: 0, saved: 0, location: Location::OwnChunks },
        );
        self.changed.insert(id);
    }

    /// Announces that entries with `live` granules in total have yet to be [restored](Self::restore).
    pub fn begin_loading(&mut self, live: i64) {
        self.deferred = Some(BTreeMap::new());
        self.live += live;
    }

    /// Records that announced entries with `live` granules have been restored.
    pub const fn note_loaded(&mut self, live: i64) {
        self.live -= live;
    }

    /// Records that the table is complete.
    pub fn end_loading(&mut self) {
        if let Some((id, by)) = self.deferred.take().and_then(|mut unknown| unknown.pop_first()) {
            self.count(id, by, true);
        }
    }

    /// Adds a segment loaded from a checkpoint.
    pub fn restore(&mut self, id: SegmentId, segment: Segment) {
        for Target { segment: target, .. } in segment.targets() {
            self.sources.entry(*target).or_default().push(id);
            if segment.live > 0 && self.emptied.remove(target) {
                self.changed_ranges.mark(*target);
            }
        }
        let is_live = segment.live > 0;
        self.live += segment.live;
        self.relocated += usize::from(!segment.has_chunks());
        self.segments.insert(id, segment);
        self.changed_ranges.mark(id);
        if !is_live {
            self.classify(id);
        }
        if let Some(by) = self.deferred.as_mut().and_then(|deferred| deferred.remove(&id)) {
            self.live -= by;
            self.count(id, by, true);
        }
    }

    /// Updates the sets of the segments without live data for `id`.
    fn classify(&mut self, id: SegmentId) {
        let dead = self.get(id).filter(|it| it.live <= 0 && self.is_empty(id)).map(Segment::has_chunks);
        for (set, has_chunks) in [(&mut self.emptied, true), (&mut self.unreferenced, false)] {
            let has_changed = if dead == Some(has_chunks) { set.insert(id) } else { set.remove(&id) };
            if has_changed {
                self.changed_ranges.mark(id);
            }
        }
    }

    /// Returns the number of entries.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.segments.len()
    }

    /// Returns the segments whose chunks store no live data, in ascending order.
    pub fn emptied(&self) -> impl Iterator<Item = (SegmentId, &Segment)> {
        self.emptied.iter().map(|id| (*id, self.get(*id).expect("an emptied segment is in the table")))
    }

    /// Returns up to `count` segments after `last` that neither have nor store live data, in ascending order.
    #[must_use]
    pub fn dead_after(&self, last: Option<&SegmentId>, count: usize) -> Vec<SegmentId> {
        let sets = [&self.emptied, &self.unreferenced].into_iter();
        let mut ids: Vec<_> =
            sets.flat_map(|set| set.range(slices::after(last)).take(count)).copied().collect();
        ids.sort_unstable();
        ids.truncate(count);
        ids
    }

    /// Returns the segments after `last`, in ascending order.
    pub fn after(&self, last: Option<SegmentId>) -> impl Iterator<Item = (SegmentId, &Segment)> {
        self.segments.range(slices::after(last))
    }

    /// Returns the segments in `range`, in ascending order.
    pub(crate) fn in_range(&self, range: SegmentRange) -> impl Iterator<Item = (SegmentId, &Segment)> {
        self.segments.range(range.ids())
    }

    /// Returns the ranges in which more than live counts has changed since the last call.
    pub(crate) fn take_changed_ranges(&self) -> BTreeSet<SegmentRange> {
        self.changed_ranges.take()
    }

    /// Frees the memory in slices.
    pub async fn drain(self) {
        slices::drain(self.segments.into_values()).await;
        slices::drain(self.sources).await;
        self.translations.drain().await;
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

    /// Records that segment `id`, if it exists, is sealed at `length` bytes.
    pub fn seal(&mut self, id: SegmentId, length: u32) {
        if let Some(segment) = self.segments.get_mut(&id) {
            segment.sealed = Some(length);
        }
        self.mark_changed(id);
    }

    /// Makes the next incremental checkpoint list segment `id`.
    pub fn mark_changed(&mut self, id: SegmentId) {
        self.changed_ranges.mark(id);
        self.changed.insert(id);
    }

    /// Returns true if the segment's data is in its own chunks: its replicas, or a shard.
    #[must_use]
    pub fn has_chunks(&self, id: SegmentId) -> bool {
        self.get(id).is_some_and(Segment::has_chunks)
    }

    /// Returns true if there are more than `relocated_ratio_max` relocated segments per segment with chunks.
    #[must_use]
    pub fn has_excess_relocated(&self, relocated_ratio_max: usize) -> bool {
        self.relocated > (self.len() - self.relocated) * relocated_ratio_max
    }

    /// Begins to capture the table for a full checkpoint. Later changes also belong to the next incremental one.
    pub fn begin_save(&mut self) {
        assert!(self.deferred.is_none(), "a checkpoint is derived from a partial table");
        self.changed.clear();
    }

    /// Records the live count with which the running full checkpoint captures segment `id`.
    pub fn save(&mut self, id: SegmentId) {
        if let Some(segment) = self.segments.get_mut(&id) {
            segment.saved = segment.live - self.after_barrier.get(&id).unwrap_or(&0);
        }
    }

    /// Returns the segments changed since [`Self::begin_save`], in ascending order; `None` marks a removed segment.
    pub fn changed(&self) -> impl Iterator<Item = (SegmentId, Option<&Segment>)> {
        self.changed.iter().map(|id| (*id, self.segments.get(id)))
    }

    /// Returns the number of [changed](Self::changed) segments.
    #[must_use]
    pub fn changed_count(&self) -> usize {
        self.changed.len()
    }

    /// Translates a logical address to its physical segment and granule. Returns `None` if it has no mapping, or
    /// if that is not cached.
    #[must_use]
    pub fn resolve(&self, address: Address) -> Option<Address> {
        let Location::Relocated { targets } = &self.get(address.segment)?.location else {
            return Some(address);
        };
        targets.iter().rev().find_map(|target| {
            let runs = self.translations.get((address.segment, target.segment))?;
            runs.translate(address.position).filter(|location| location.position < target.end)
        })
    }

    /// Returns the entry of `target` among the targets of `source`.
    #[must_use]
    pub fn target(&self, source: SegmentId, target: SegmentId) -> Option<Target> {
        self.get(source)?.targets().iter().find(|it| it.segment == target).copied()
    }

    /// Returns the targets of `source` whose translations are not cached.
    pub fn uncached_targets(&self, source: SegmentId) -> impl Iterator<Item = Target> {
        let targets = self.get(source).into_iter().flat_map(Segment::targets).copied();
        targets.filter(move |target| self.translations.get((source, target.segment)).is_none())
    }

    /// Caches the complete translations in `index`, which lists the contents of `target` up to position `end`.
    pub fn cache_index(&mut self, target: SegmentId, index: Vec<(SegmentId, Runs)>, end: u32) {
        for (source, runs) in index {
            if self.target(source, target).is_some_and(|it| it.end <= end) {
                self.translations.insert((source, target), runs);
            }
        }
    }

    /// Returns the memory of the cached translations, in bytes.
    #[must_use]
    pub const fn translation_bytes(&self) -> usize {
        self.translations.bytes()
    }

    /// Evicts some translations if they take more than `bytes_max`. Those of open targets have no index yet.
    pub fn evict_translations(&mut self, bytes_max: usize) {
        let is_reloadable = |target| self.segments.get(&target).is_none_or(|it| it.sealed.is_some());
        self.translations.evict(bytes_max, is_reloadable);
    }

    /// Counts `entries` as live. `before_barrier` is true if the running checkpoint includes the change.
    pub fn add_references(&mut self, entries: impl Iterator<Item = Entry>, before_barrier: bool) {
        let mut entries = entries.filter(|entry| entry.is_local()).peekable();
        while let Some(first) = entries.next() {
            let segment = first.address().segment;
            let mut granules = i64::from(first.granules());
            while let Some(next) = entries.next_if(|next| next.address().segment == segment) {
                granules += i64::from(next.granules());
            }
            self.count(segment, granules, before_barrier);
        }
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

    pub(super) fn count(&mut self, id: SegmentId, by: i64, before_barrier: bool) {
        let Some(segment) = self.segments.get_mut(&id) else {
            if let Some(deferred) = &mut self.deferred {
                *deferred.entry(id).or_default() += by;
                self.live += by;
                return;
            }
            let what = || format!("a map refers to segment {}, which is not in the segment table", id.0);
            self.corruption.get_or_insert_with(what);
            return;
        };
        let before = segment.live;
        let live = segment.live + by;
        segment.live = live;
        self.live += by;
        if !before_barrier && by != 0 {
            *self.after_barrier.entry(id).or_default() += by;
        }
        if (before > 0) != (live > 0) {
            let targets = Targets::from(segment.targets());
            targets.into_iter().map(|target| target.segment).chain([id]).for_each(|id| self.classify(id));
        }
        if live < 0 {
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
        self.after_barrier = FxHashMap::default();
        self.reflinks.fold();
    }

    /// Returns the source segments whose data has been relocated to `target`.
    #[must_use]
    pub fn sources(&self, target: SegmentId) -> &[SegmentId] {
        self.sources.get(&target).map_or(&[], SmallVec::as_slice)
    }

    /// Returns the live granules stored in the chunks of `id`. This is an estimate if a source has several
    /// targets: its live data is assumed to be distributed over them as it was at relocation.
    #[must_use]
    pub fn live_in(&self, id: SegmentId) -> i64 {
        self.sum(id, |_, segment| segment.live)
    }

    /// Returns true if the chunks of `id` store no live data. Stops at the first live source.
    #[must_use]
    pub fn is_empty(&self, id: SegmentId) -> bool {
        let is_live = |segment: &Segment| segment.live > 0;
        let own = self.segments.get(&id).filter(|segment| segment.has_chunks());
        let mut sources = self.sources(id).iter().filter_map(|source| self.segments.get(source));
        !own.is_some_and(is_live) && !sources.any(is_live)
    }

    /// Returns true if segment `id` neither has nor stores live data, now or at the running checkpoint's barrier.
    #[must_use]
    pub fn is_dead(&self, id: SegmentId) -> bool {
        let at_barrier = |id, segment: &Segment| segment.live - self.after_barrier.get(&id).unwrap_or(&0);
        self.get(id).is_some_and(|segment| segment.live == 0 && at_barrier(id, segment) == 0)
            && self.is_empty(id)
            && self.sum(id, at_barrier) == 0
    }

    fn sum(&self, id: SegmentId, live: impl Fn(SegmentId, &Segment) -> i64) -> i64 {
        let own = self.get(id).filter(|it| it.has_chunks()).map_or(0, |it| live(id, it));
        let share_of = |source: &SegmentId| self.get(*source).map(|it| share(it, id, live(*source, it)));
        own + self.sources(id).iter().filter_map(share_of).sum::<i64>()
    }

    /// Records that `victim` no longer stores data of `source`, and that the live part of it is at `moves`.
    pub fn relocate(&mut self, source: SegmentId, victim: SegmentId, mut moves: Vec<Run>) {
        let segment = self.get(source).expect("a relocation source is in the table");
        let mut targets = Targets::from(segment.targets());
        self.relocated += usize::from(segment.has_chunks());
        targets.retain(|target| target.segment != victim);
        self.unlink(source, victim);
        moves.sort_by_key(|run| run.target);
        for moves in moves.chunk_by(|one, other| one.target == other.target) {
            let target = moves[0].target;
            let granules = moves.iter().map(|run| run.granules).sum::<u32>();
            let pair = (source, target);
            let runs = Runs::new(moves.to_vec());
            let end = moves.iter().map(|run| run.to + run.granules).max().unwrap_or(0);
            if let Some(listed) = targets.iter_mut().find(|it| it.segment == target) {
                (listed.granules, listed.end) = (listed.granules.saturating_add(granules), end);
                // An evicted translation is in the index of the sealed target, together with these runs.
                if let Some(earlier) = self.translations.remove(pair) {
                    self.translations.insert(pair, Runs::merged(vec![earlier, runs]));
                }
            } else {
                targets.push(Target { segment: target, granules, end });
                self.sources.entry(target).or_default().push(source);
                self.translations.insert(pair, runs);
            }
        }
        let segment = self.segments.get_mut(&source).expect("it was found above");
        segment.location = Location::Relocated { targets: targets.clone() };
        self.mark_changed(source);
        targets
            .into_iter()
            .map(|target| target.segment)
            .chain([source, victim])
            .for_each(|id| self.classify(id));
    }

    fn unlink(&mut self, source: SegmentId, target: SegmentId) {
        self.translations.remove((source, target));
        if let Some(sources) = self.sources.get_mut(&target) {
            sources.retain(|other| *other != source);
            if sources.is_empty() {
                self.sources.remove(&target);
            }
        }
    }

    /// Removes a segment that [is dead](Self::is_dead).
    pub fn remove(&mut self, id: SegmentId) {
        assert!(
            self.is_dead(id),
            "segment {} is removed while it has live data or a checkpoint needs it",
            id.0
        );
        let segment = self.segments.remove(&id).expect("a dead segment is in the table");
        self.relocated -= usize::from(!segment.has_chunks());
        self.sources.remove(&id);
        segment.targets().iter().for_each(|target| self.unlink(id, target.segment));
        self.mark_changed(id);
        self.classify(id);
    }
}

/// Estimates how many of the `live` granules of `source` are in `target`: at least 1 while any is live.
fn share(source: &Segment, target: SegmentId, live: i64) -> i64 {
    let Location::Relocated { targets } = &source.location else { return live };
    let total: i64 = targets.iter().map(|it| i64::from(it.granules)).sum();
    let own: i64 = targets.iter().filter(|it| it.segment == target).map(|it| i64::from(it.granules)).sum();
    if targets.len() == 1 || total == 0 || live <= 0 { live } else { (live * own / total).max(1) }
}
