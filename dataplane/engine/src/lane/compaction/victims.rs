//! The choice of the segments to compact, by reclaimable space and age.

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::spawn::yield_now;

use crate::chunks::Chunks;
use crate::format::batch::ITEM_BYTES;
use crate::ids::{BLOCK_BYTES, GRANULE_BYTES, SegmentId, SegmentKind, StoreSet};
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::erasure::Encoder;
use crate::lane::findings::Findings;
use crate::lane::space::watermarks::{FreeSpace, GARBAGE_SHARE_MIN, WHOLE};
use crate::stripe::Stripe;

/// Lower bound on a round's victim limit when few slots are free.
const VICTIMS_MIN: usize = 2;

/// Segments scored between yields.
const SCORED_PER_YIELD: usize = 1024;

/// Number of runner-up segments cached for the following rounds.
const CANDIDATES_MAX: usize = 256;

/// How a round chooses its victims.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Victims {
    /// By cost and benefit, among the segments with as much garbage as the watermarks require.
    Due,
    /// By cost and benefit, however much space is free.
    Best,
    /// Those that free space soonest, regardless of long-term write amplification.
    Emptiest,
    /// The segments of stripes whose erasure code is not the lane's, however little garbage they have.
    Outdated,
}

/// The space that compaction can free, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Garbage {
    /// In one replica of the replicated segments.
    pub replica_bytes: u64,
    /// In one shard of each stripe.
    pub shard_bytes: u64,
    /// In all shards.
    pub stripe_bytes: u64,
}

/// Chooses the segments to compact, and estimates the space that compaction can free.
pub(crate) struct VictimSelector<E: Env, C: Chunks> {
    pub(super) base: Rc<Base<E, C>>,
    findings: Rc<Findings<E, C>>,
    pub(super) space: Rc<FreeSpace<E, C>>,
    pub(super) encoder: Rc<Encoder<E, C>>,
    checkpointer: Rc<Checkpointer<E, C>>,

    /// Cached victim candidates for the next rounds, on a large store.
    candidates: RefCell<Vec<SegmentId>>,
}

impl<E: Env, C: Chunks> VictimSelector<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        findings: &Rc<Findings<E, C>>,
        space: &Rc<FreeSpace<E, C>>,
        encoder: &Rc<Encoder<E, C>>,
        checkpointer: &Rc<Checkpointer<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            findings: Rc::clone(findings),
            space: Rc::clone(space),
            encoder: Rc::clone(encoder),
            checkpointer: Rc::clone(checkpointer),
            candidates: RefCell::default(),
        }
    }

    /// Returns the garbage in the replicated `segments` and in `stripes`. Open segments do not count however empty they
    /// are.
    pub(crate) fn garbage_in(&self, segments: &[SegmentId], stripes: &[Rc<Stripe<C::Chunk>>]) -> Garbage {
        let replicated = segments.iter().copied().filter(|id| self.base.segments.stripes().of(*id).is_none());
        let mut victims = Vec::new();
        self.score_victims(&replicated.collect::<Vec<_>>(), Victims::Emptiest, &mut victims);
        let state = self.base.state();
        let mut garbage = Garbage::default();
        let capacity = i64::from(self.base.segments.segment_bytes()) / GRANULE_BYTES as i64;
        let reclaimable_bytes_of = |size: i64| (capacity - size) as u64 * GRANULE_BYTES as u64;
        garbage.replica_bytes = victims.iter().map(|(score, _)| reclaimable_bytes_of(-score as i64)).sum();
        for stripe in stripes {
            let live = self.live_per_source(&state, stripe);
            let bytes = live.and_then(|live| self.size_as_victim(live, None)).map_or(0, reclaimable_bytes_of);
            garbage.shard_bytes += bytes;
            garbage.stripe_bytes += bytes * stripe.record().code.shards() as u64;
        }
        garbage
    }

    /// Returns true if a round that the watermarks call for would find a victim.
    pub(crate) async fn has_victims(&self) -> bool {
        let victims = self.choose_victims(Victims::Due).await;
        self.candidates.borrow_mut().extend(&victims);
        !victims.is_empty()
    }

    /// Returns the segments to compact, best first. On a large store, tries the cached candidates before it
    /// scores all segments, because a recent good candidate is still a good one.
    pub(super) async fn choose_victims(&self, choice: Victims) -> Vec<SegmentId> {
        if choice == Victims::Outdated {
            return self.with_whole_stripes(self.encoder.outdated_victims().await, self.victims_per_round());
        }
        let is_large = self.base.segments.slots() as usize > SCORED_PER_YIELD;
        let known = self.candidates.take();
        if choice != Victims::Emptiest && known.len() >= 2 * self.base.config.victims_max {
            let victims = self.best_of(known, choice, is_large).await;
            if !victims.is_empty() {
                return victims;
            }
        }
        let all = self.base.select_segments(|_, id, segment| segment.has_chunks().then_some(id)).await;
        self.best_of(all, choice, is_large).await
    }

    /// Returns the best of `segments`, as many as one round compacts. With `cache_candidates`, caches the
    /// runners-up.
    async fn best_of(
        &self,
        segments: Vec<SegmentId>,
        choice: Victims,
        cache_candidates: bool,
    ) -> Vec<SegmentId> {
        let by_score = |one: &(f64, SegmentId), other: &(f64, SegmentId)| {
            other.0.total_cmp(&one.0).then(one.1.cmp(&other.1))
        };
        let mut scored = Vec::new();
        let kept = CANDIDATES_MAX + 2 * self.base.config.victims_max;
        for group in segments.chunks(SCORED_PER_YIELD) {
            self.score_victims(group, choice, &mut scored);
            if scored.len() > 2 * kept {
                scored.select_nth_unstable_by(kept, by_score);
                scored.truncate(kept);
            }
            if segments.len() > SCORED_PER_YIELD {
                yield_now().await;
            }
        }
        if choice == Victims::Emptiest {
            self.space.set_victim_count(scored.len());
        }
        scored.sort_unstable_by(by_score);
        let mut best = scored.into_iter().map(|(_, id)| id);
        let victims = self.with_whole_stripes(best.by_ref(), self.victims_per_round());
        if cache_candidates {
            self.candidates.replace(best.take(CANDIDATES_MAX).collect());
        }
        victims
    }

    /// Returns the number of victims of a round. Space is freed only at its end, so it is short when few slots are
    /// free.
    pub(super) fn victims_per_round(&self) -> usize {
        self.base.config.victims_max.min(VICTIMS_MIN.max(self.space.free_slots() as usize))
    }

    /// Appends each of `segments` that can be compacted to `scored`, with its score; higher is better. For
    /// [`Victims::Emptiest`], the score is the negated number of granules that the live data would occupy after
    /// relocation.
    fn score_victims(&self, segments: &[SegmentId], choice: Victims, scored: &mut Vec<(f64, SegmentId)>) {
        let share_min =
            if choice == Victims::Due { self.space.garbage_share_min() } else { Some(GARBAGE_SHARE_MIN) };
        let Some(share_min) = share_min else { return };
        let placeable = self.base.segments.placeable(StoreSet::EMPTY);
        let nearly_full: StoreSet =
            placeable.iter().filter(|at| self.space.has_only_last_slots(*at)).collect();
        // A segment has a threshold of its own if it awaits a rebuild, or is on one of several copysets.
        let share_min_of = |id, live| {
            let stores = self.base.segments.store_set(id);
            let differs = !stores.includes(placeable) || self.base.segments.has_several_copysets();
            match choice == Victims::Due && live > 0 && differs {
                // Such a store would give its reserve to the live data, and have no chunk to delete in return.
                true if !stores.includes(nearly_full) => None,
                true => self.space.garbage_share_min_on(stores),
                false => Some(share_min),
            }
        };
        let state = self.base.state();
        let position = self.base.log().position().segment;
        let pages = self.checkpointer.page_stream().map(|stream| stream.segment);
        let capacity = i64::from(self.base.segments.segment_bytes()) / GRANULE_BYTES as i64;
        for id in segments.iter().copied() {
            let Some(segment) = state.table().get(id) else { continue };
            let replayed = segment.kind == SegmentKind::Log && id >= position;
            if segment.sealed.is_none() || !state.table().has_chunks(id) || replayed || pages == Some(id) {
                continue;
            }
            let candidate = match self.base.segments.stripes().of(id) {
                Some((stripe, _)) => self.live_per_victim(&state, &stripe).zip(Some(share_min)),
                None if self.findings.is_excluded(id) => None,
                None => {
                    let live = state.table().live_in(id).max(0);
                    Some(live).zip(share_min_of(id, live))
                }
            };
            let Some(live) = candidate.and_then(|(live, share)| self.size_as_victim(live, Some(share)))
            else {
                continue;
            };
            let age = self.base.segments.next_number() - id.0;
            let score =
                if choice == Victims::Emptiest { -(live as f64) } else { cost_benefit(live, capacity, age) };
            scored.push((score, id));
        }
    }

    /// Returns the granules that `live` ones take after relocation, including batch headers, items and their share of a
    /// relocation index. Returns `None` if a segment with them has less garbage than `share_min`, or than any victim must have.
    ///
    /// The planner fills nodes according to this estimate, so the estimate must not be too low.
    pub(super) fn size_as_victim(&self, live: i64, share_min: Option<u32>) -> Option<i64> {
        let capacity = i64::from(self.base.segments.segment_bytes()) / GRANULE_BYTES as i64;
        let (batch, payload) = self.batch_capacity();
        // Each victim ends with a partial batch, which has the header and the padding of a whole one.
        let padding = if live > 0 { (self.base.align_bytes / GRANULE_BYTES) as i64 } else { 0 };
        let index = (self.base.index_bytes_max() / GRANULE_BYTES) as i64;
        let size = ((live * batch / payload + padding) * capacity / (capacity - index)).min(capacity);
        let share_min = share_min.unwrap_or(GARBAGE_SHARE_MIN);
        ((capacity - size) * i64::from(WHOLE) >= capacity * i64::from(share_min)).then_some(size)
    }

    /// Returns the size of a relocation batch and the size of its block payload, both in bytes.
    fn batch_capacity(&self) -> (i64, i64) {
        let blocks = (self.base.config.batch_bytes - self.base.align_bytes) / (BLOCK_BYTES + ITEM_BYTES);
        (self.base.config.batch_bytes as i64, (blocks.max(1) * BLOCK_BYTES) as i64)
    }
}

/// Returns the cost-benefit score of compacting a segment that is `age` segments old: space reclaimed per
/// byte read and written, weighted towards cold data. The weight is the square root of the age; with the age
/// itself (as in Rosenblum and Ousterhout's LFS), old segments with little garbage are compacted too early.
fn cost_benefit(live: i64, capacity: i64, age: u64) -> f64 {
    let used = live as f64 / capacity as f64;
    (1.0 - used) / (1.0 + used) * (age as f64).sqrt()
}
