//! The totals of a lane's segments and stripes, which are kept up to date without visiting all of them.
//!
//! The census has a summary of each range of segment numbers. A summary is outdated when the segment table, a replica
//! or a stripe in its range changes, and all are when the [revision](crate::segment::Segments::revision) of the
//! stores does. Live counts change with every write, so they outdate nothing. Instead, each query summarizes a few
//! more ranges in turn.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::spawn::yield_now;

use crate::chunks::Chunks;
use crate::ids::{SegmentId, StoreSet};
use crate::lane::base::Base;
use crate::lane::compaction::victims::{Garbage, VictimSelector};
use crate::lane::integrity::rebuild::Rebuilder;
use crate::segment::Availability;
use crate::slices::{self, SegmentRange};
use crate::stripe::ShardStatus;

/// The state of some segments and stripes. [`super::health::ReplicationStatus`] describes the fields of the same names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub degraded_segments: u64,
    pub degraded_bytes: u64,
    pub incomplete: StoreSet,
    /// The highest number of replicas that any segment lacks.
    pub lacking_max: usize,
    pub rebuild_bytes: u64,
    pub moving_bytes: u64,
    pub rebuildable_segments: u64,
    /// See [`crate::lane::Lane::copyset_counts`].
    pub copyset_segments: Vec<u64>,
    pub copyset_stripes: Vec<u64>,
    /// True if a segment lacks replicas although compaction has emptied it.
    pub has_degraded_victim: bool,
    /// True if a replicated segment has no replica.
    pub has_unstored_segment: bool,
    /// The segments with live data that have no replica on any device.
    pub lost_segments: usize,
    /// The segments with live data that only a node or a device has which may return.
    pub unreachable_segments: usize,
    pub shards: ShardStatus,
    pub garbage: Garbage,
}

impl Summary {
    fn add(&mut self, other: &Self) {
        self.degraded_segments += other.degraded_segments;
        self.degraded_bytes += other.degraded_bytes;
        self.incomplete = self.incomplete.with(other.incomplete);
        self.lacking_max = self.lacking_max.max(other.lacking_max);
        self.rebuild_bytes += other.rebuild_bytes;
        self.moving_bytes += other.moving_bytes;
        self.rebuildable_segments += other.rebuildable_segments;
        add_counts(&mut self.copyset_segments, &other.copyset_segments);
        add_counts(&mut self.copyset_stripes, &other.copyset_stripes);
        self.has_degraded_victim |= other.has_degraded_victim;
        self.has_unstored_segment |= other.has_unstored_segment;
        self.lost_segments += other.lost_segments;
        self.unreachable_segments += other.unreachable_segments;
        self.shards.add(&other.shards);
        self.garbage.replica_bytes += other.garbage.replica_bytes;
        self.garbage.shard_bytes += other.garbage.shard_bytes;
        self.garbage.stripe_bytes += other.garbage.stripe_bytes;
    }
}

fn add_counts(sums: &mut Vec<u64>, counts: &[u64]) {
    sums.resize(sums.len().max(counts.len()), 0);
    sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
}

/// Summarizes a lane's segments and stripes.
pub(crate) struct Census<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    victims: Rc<VictimSelector<E, C>>,
    rebuilder: Rc<Rebuilder<E, C>>,

    /// Has every range that is not known to be empty.
    summaries: RefCell<BTreeMap<SegmentRange, Summary>>,
    outdated: RefCell<BTreeSet<SegmentRange>>,
    /// The sum of `summaries`, unless one has changed since.
    total: RefCell<Option<Summary>>,
    revision: Cell<u64>,
    /// The range that was sampled last.
    sampled: Cell<Option<SegmentRange>>,
}

impl<E: Env, C: Chunks> Census<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        victims: &Rc<VictimSelector<E, C>>,
        rebuilder: &Rc<Rebuilder<E, C>>,
    ) -> Self {
        let (summaries, outdated, total, revision, sampled) = Default::default();
        let base = Rc::clone(base);
        let victims = Rc::clone(victims);
        let rebuilder = Rc::clone(rebuilder);
        Self { base, victims, rebuilder, summaries, outdated, total, revision, sampled }
    }

    /// Renews the outdated summaries in slices, so that [`Self::current`] has little to do in the same step.
    pub(crate) async fn update(&self) {
        if !self.base.is_loaded() {
            return;
        }
        let mut visited = 0;
        let slice_items = self.base.segments.slice_items();
        self.note_changes();
        // A store that keeps failing and returning must not keep the caller waiting.
        let mut left = 2 * self.summaries.borrow().len() + 1;
        while let Some(count) = self.renew_next().filter(|_| left > 0) {
            (visited, left) = (visited + count, left - 1);
            if visited >= slice_items {
                visited = 0;
                yield_now().await;
                self.note_changes();
            }
        }
    }

    /// Returns the totals. Only their garbage may lag behind. Returns `None` if the lane is not loaded, or if more has
    /// changed since [`Self::update`] than one step can visit.
    pub(crate) fn current(&self) -> Option<Summary> {
        if !self.base.is_loaded() {
            return None;
        }
        self.sample();
        let mut visited = 0;
        while let Some(count) = self.renew_next() {
            visited += count;
            if visited > self.base.config.status_segments_max {
                return None;
            }
        }
        Some(self.total())
    }

    /// Returns the garbage that is known, after a bounded amount of work.
    pub(crate) fn garbage(&self) -> Garbage {
        if self.base.is_loaded() {
            self.sample();
        }
        self.total().garbage
    }

    /// Makes all summaries outdated.
    pub(crate) fn forget(&self) {
        self.outdated.replace(self.summaries.borrow().keys().copied().collect());
    }

    fn note_changes(&self) {
        let changed = self.base.state().table().take_changed_ranges();
        for range in self.base.segments.take_changed_ranges().chain(changed) {
            self.summaries.borrow_mut().entry(range).or_default();
            self.outdated.borrow_mut().insert(range);
        }
        let revision = self.base.segments.revision();
        if self.revision.replace(revision) != revision {
            self.forget();
        }
    }

    /// Renews the summaries that follow the last sample.
    fn sample(&self) {
        self.note_changes();
        let mut visited = 0;
        let ranges = self.summaries.borrow().len();
        for _ in 0..ranges {
            let summaries = self.summaries.borrow();
            let next = summaries.range(slices::after(self.sampled.get())).chain(&*summaries).next();
            let next = next.map(|(range, _)| *range).filter(|_| visited < self.base.config.sample_segments);
            drop(summaries);
            let Some(range) = next else { return };
            self.sampled.set(Some(range));
            visited += self.renew(range);
        }
    }

    /// Renews an outdated summary, and returns the number of items in it.
    fn renew_next(&self) -> Option<usize> {
        let range = self.outdated.borrow().first().copied()?;
        Some(self.renew(range))
    }

    fn renew(&self, range: SegmentRange) -> usize {
        let segments = &self.base.segments;
        let registered = segments.in_range(range);
        let stripes = segments.stripes().in_range(range);
        let mut summary = Summary::default();
        let mut stored = Vec::new();
        let mut count = registered.len().max(stripes.len());
        for (id, segment) in self.base.state().table().in_range(range) {
            stored.extend(segment.has_chunks().then_some(id));
            count += 1;
        }
        (summary.shards, summary.copyset_stripes) = segments.stripes().status(&stripes);
        summary.garbage = self.victims.garbage_in(&stored, &stripes);
        for id in &stored {
            match segments.availability(*id) {
                Availability::Readable => {}
                _ if self.base.state().table().is_empty(*id) => {}
                Availability::Unreachable => summary.unreachable_segments += 1,
                Availability::Lost => summary.lost_segments += 1,
            }
        }
        if segments.may_need_rebuild() {
            registered.into_iter().for_each(|id| self.add_replicas(&mut summary, id));
        }
        self.base.activity.update(|activity| activity.summarized += count as u64);
        self.outdated.borrow_mut().remove(&range);
        let mut summaries = self.summaries.borrow_mut();
        let previous =
            if count == 0 { summaries.remove(&range) } else { summaries.insert(range, summary.clone()) };
        if previous != Some(summary) {
            self.total.take();
        }
        count
    }

    fn total(&self) -> Summary {
        let sum = || {
            let mut total = Summary::default();
            self.summaries.borrow().values().for_each(|summary| total.add(summary));
            total
        };
        self.total.borrow_mut().get_or_insert_with(sum).clone()
    }

    /// Adds the state of the replicas of the registered segment `id` to `summary`.
    fn add_replicas(&self, summary: &mut Summary, id: SegmentId) {
        let segments = &self.base.segments;
        let healthy = segments.healthy_replicas(id);
        let copyset = segments.copyset_of(id);
        if segments.has_several_copysets() {
            let copysets = &segments.layout().copysets;
            summary.copyset_segments.resize(copysets.len(), 0);
            copysets
                .iter()
                .position(|it| *it == copyset)
                .into_iter()
                .for_each(|at| summary.copyset_segments[at] += 1);
        }
        let copies = copyset.without(segments.placed_replicas(id)).len();
        if copies == 0 && segments.surplus_of(id).is_empty() {
            return;
        }
        let lacking = segments.lacking_replicas(id);
        // A segment that only has surplus chunks is read once.
        let moving = copies.max(1) - lacking.len();
        let state = self.base.state();
        let table = state.table();
        let segment = table.get(id);
        // Checkpoint segments are never in the segment table. Dead ones leave it before their checkpoint is committed.
        if segment.is_none() && !state.awaits_deletion(id) {
            return;
        }
        let len = u64::from(segment.and_then(|it| it.sealed).unwrap_or(0));
        let is_stored = segments.chunks_found(id) > 0;
        if !lacking.is_empty() {
            summary.degraded_segments += 1;
            summary.degraded_bytes += len;
            summary.incomplete = summary.incomplete.with(lacking);
        }
        // A lane opens without any replica of a dead segment.
        if is_stored || (segment.is_some() && !table.is_empty(id)) {
            summary.lacking_max = summary
                .lacking_max
                .max(segments.replica_count().saturating_sub(segments.redundancy(healthy)));
        }
        // The last checkpoint may still need a segment that compaction has emptied, but it is never rebuilt.
        let Some(segment) = segment.filter(|it| it.has_chunks()) else {
            summary.has_degraded_victim = true;
            return;
        };
        summary.has_unstored_segment |= !is_stored;
        summary.moving_bytes += len * moving as u64;
        summary.rebuild_bytes += len * (lacking.len() + moving) as u64;
        let is_rebuildable = segment.sealed.is_some()
            && (!segments.missing_replicas(id).is_empty()
                || segments.may_drop_surplus(id)
                || !self.rebuilder.useless_stores(id).is_empty());
        summary.rebuildable_segments += u64::from(is_rebuildable);
    }
}
