//! Address translation for a relocated segment, as runs of granules that compaction moved together.

use smallvec::SmallVec;

use super::map_entry::Address;
use super::wire::{Reader, Writer};
use crate::ids::{BLOCK_GRANULES, GRANULE_BYTES, SegmentId};

/// A relocated extent: `granules` granules from position `from` are now at position `to` of segment `target`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The position in the source segment, in granules.
    pub from: u32,
    /// The length, in granules.
    pub granules: u32,
    /// The relocation target.
    pub target: SegmentId,
    /// The position in the target segment, in granules.
    pub to: u32,
}

/// A segment that stores some of the data of a relocated one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// Its number.
    pub segment: SegmentId,
    /// The granules that were moved there.
    pub granules: u32,
    /// The position after the last of them. A compaction that a crash has interrupted may have left further copies
    /// beyond it, with too few replicas.
    pub end: u32,
}

/// The relocation targets of a segment.
pub type Targets = SmallVec<Target, 2>;

/// Translates a relocated segment's positions, in granules. Positions that were dead at relocation have no
/// translation.
///
/// After random writes a device has one run per 4 blocks, and all of them compete for the cache. The encoding is
/// therefore compact: a run takes 2 bytes if it follows the previous one in the target, even with a gap in
/// the source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Runs {
    /// Ascending by `from`, not overlapping.
    groups: Box<[RunGroup]>,
    /// For each group, alternating lengths of a run and of the dead gap after it. The last run has no gap.
    steps: Box<[u8]>,
}

/// A sequence of runs that are contiguous in their target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RunGroup {
    from: u32,
    target: SegmentId,
    to: u32,
    /// The index of the group's first step.
    steps: u32,
}

/// Maximum bytes of steps per group, which bounds the linear search of a lookup.
const STEPS_MAX: usize = 64;

/// Upper bound on positions. It exceeds any segment's size, and adding a group's length to it cannot
/// overflow.
const POSITION_MAX: u32 = 1 << 30;

/// Step values from here on count whole blocks (up to 63); lower values count granules.
const BLOCKS: u8 = 192;
const BLOCK: u32 = BLOCK_GRANULES as u32;
const STEP_MAX: u32 = (u8::MAX - BLOCKS) as u32 * BLOCK;

impl Runs {
    /// Builds the translation from `moves`, which need not be sorted. Of two for the same position, the later
    /// wins.
    #[must_use]
    pub fn new(mut moves: Vec<Run>) -> Self {
        moves.sort_by_key(|run| run.from);
        moves.dedup_by(|next, last| {
            let is_same = next.from == last.from;
            if is_same {
                *last = *next;
            }
            is_same
        });
        let mut builder = Builder::default();
        for adjacent in moves.chunk_by(Run::is_before) {
            let granules = adjacent.iter().map(|run| run.granules).sum();
            builder.push(Run { granules, ..adjacent[0] });
        }
        Self { groups: builder.groups.into(), steps: builder.steps.into() }
    }

    /// Merges the translations in `parts`. Of two runs for the same position, the later wins.
    #[must_use]
    pub fn merged(mut parts: Vec<Self>) -> Self {
        if parts.len() == 1 {
            return parts.swap_remove(0);
        }
        let mut all: Vec<Run> = parts.iter().flat_map(Self::all).collect();
        let mut sorted = all.clone();
        sorted.sort_unstable_by_key(|run| run.from);
        // Runs overlap only if a relocation was aborted and repeated.
        if sorted.windows(2).any(|pair| pair[0].end() > pair[1].from) {
            let over = |below: Vec<Run>, run: Run| {
                let mut left: Vec<_> = below.iter().flat_map(|below| below.without(&run)).collect();
                left.push(run);
                left
            };
            all = all.into_iter().fold(Vec::new(), over);
        }
        Self::new(all)
    }

    /// Returns the current address of the data at source position `from`, or `None` if it was not relocated.
    #[must_use]
    pub fn translate(&self, from: u32) -> Option<Address> {
        let nth = self.groups.partition_point(|group| group.from <= from).checked_sub(1)?;
        let run = self.runs_of_group(nth).find(|run| from < run.from + run.granules)?;
        let into = from.checked_sub(run.from)?;
        Some(Address { segment: run.target, position: run.to + into })
    }

    /// Returns the memory that the runs take on the heap, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        size_of_val(&*self.groups) + self.steps.len()
    }

    /// Returns the relocation targets in ascending order, with the granules moved to each.
    #[must_use]
    pub fn targets(&self) -> Vec<(SegmentId, u32)> {
        let mut targets: Vec<(SegmentId, u32)> = Vec::new();
        for run in self.all() {
            match targets.iter_mut().find(|(target, _)| *target == run.target) {
                Some((_, granules)) => *granules += run.granules,
                None => targets.push((run.target, run.granules)),
            }
        }
        targets.sort_unstable();
        targets
    }

    /// Appends the runs to `out` in their in-memory encoding. All must have the same target.
    pub fn put(&self, out: &mut Writer) {
        out.u32(self.groups.len() as u32).u32(self.steps.len() as u32);
        for group in &self.groups {
            out.u32(group.from).u32(group.to).u32(group.steps);
        }
        out.bytes(&self.steps);
    }

    /// Decodes runs that [`Self::put`] wrote for segment `target`. Returns `None` if they are
    /// malformed.
    pub fn read(fields: &mut Reader<'_>, target: SegmentId) -> Option<Self> {
        let count = fields.count(12)?;
        let len = fields.u32()? as usize;
        let mut group =
            || Some(RunGroup { from: fields.u32()?, target, to: fields.u32()?, steps: fields.u32()? });
        let groups: Vec<_> = (0..count).map(|_| group()).collect::<Option<_>>()?;
        let (steps, rest) = fields.0.split_at_checked(len)?;
        fields.0 = rest;
        let begins = groups.first().map_or(len == 0, |first| first.steps == 0);
        let ends = groups.iter().skip(1).map(|next| next.steps as usize).chain([len]);
        let is_valid = |(group, end): (&RunGroup, usize)| {
            let steps = end.checked_sub(group.steps as usize);
            steps.is_some_and(|steps| (1..=STEPS_MAX).contains(&steps))
                && group.from.max(group.to) <= POSITION_MAX
        };
        let ascend = groups.is_sorted_by_key(|group| group.from);
        let are_valid = begins && ascend && groups.iter().zip(ends).all(is_valid);
        let runs = are_valid.then(|| Self { groups: groups.into(), steps: steps.into() })?;
        // Reject overlapping runs, which would send a lookup to the wrong group.
        let mut end = 0;
        let are_disjoint =
            runs.all_with_empty().all(|run| run.from >= std::mem::replace(&mut end, run.end()));
        are_disjoint.then_some(runs)
    }

    /// Returns the runs in ascending order.
    pub fn all(&self) -> impl Iterator<Item = Run> {
        self.all_with_empty().filter(|run| run.granules > 0)
    }

    /// Returns the runs of all groups, including empty ones.
    fn all_with_empty(&self) -> impl Iterator<Item = Run> {
        (0..self.groups.len()).flat_map(|nth| self.runs_of_group(nth))
    }

    /// Returns the runs of the `nth` group.
    fn runs_of_group(&self, nth: usize) -> impl Iterator<Item = Run> {
        let RunGroup { mut from, target, mut to, steps } = self.groups[nth];
        let end = self.groups.get(nth + 1).map_or(self.steps.len(), |next| next.steps as usize);
        self.steps[steps as usize..end].chunks(2).map(move |step| {
            let granules = granules_of(step[0]);
            let run = Run { from, granules, target, to };
            from += granules + step.get(1).copied().map_or(0, granules_of);
            to += granules;
            run
        })
    }
}

impl Run {
    const fn end(&self) -> u32 {
        self.from + self.granules
    }

    /// Returns the parts of this run before and after `other`.
    fn without(&self, other: &Self) -> impl Iterator<Item = Self> + use<> {
        let part = |from: u32, end: u32| {
            let from = from.max(self.from);
            let end = end.min(self.end());
            (from < end).then(|| Self {
                from,
                granules: end - from,
                to: self.to + (from - self.from),
                ..*self
            })
        };
        [part(0, other.from), part(other.end(), u32::MAX)].into_iter().flatten()
    }

    /// Returns true if `next` directly follows this run in both the source and the target.
    fn is_before(&self, next: &Self) -> bool {
        self.target == next.target
            && self.from + self.granules == next.from
            && self.to + self.granules == next.to
    }
}

/// A builder for [`Runs`].
#[derive(Default)]
struct Builder {
    groups: Vec<RunGroup>,
    steps: Vec<u8>,
    /// The end of the last run, in the source and in the target.
    end: (u32, u32),
}

impl Builder {
    fn push(&mut self, mut run: Run) {
        while run.granules > 0 {
            let granules = run.granules.min(STEP_MAX);
            match self.gap_before(&run) {
                Some(gap) => self.put(gap),
                None => {
                    let steps = self.steps.len() as u32;
                    self.groups.push(RunGroup { from: run.from, target: run.target, to: run.to, steps });
                }
            }
            self.put(granules);
            run = Run {
                from: run.from + granules,
                granules: run.granules - granules,
                to: run.to + granules,
                ..run
            };
            self.end = (run.from, run.to);
        }
    }

    /// Returns the source gap in granules between the last run and `run`, if `run` can join the same group.
    fn gap_before(&self, run: &Run) -> Option<u32> {
        let last = self.groups.last()?;
        let fits = self.steps.len() - last.steps as usize + 6 <= STEPS_MAX;
        let is_next = last.target == run.target && self.end.1 == run.to;
        run.from.checked_sub(self.end.0).filter(|gap| *gap <= STEP_MAX && fits && is_next)
    }

    /// Appends a length of `granules`: as 1 step, or as 3 steps of which the middle one is 0.
    fn put(&mut self, granules: u32) {
        if granules < u32::from(BLOCKS) {
            return self.steps.push(granules as u8);
        }
        self.steps.push(BLOCKS + (granules / BLOCK) as u8);
        if !granules.is_multiple_of(BLOCK) {
            self.steps.extend([0, (granules % BLOCK) as u8]);
        }
    }
}

/// Decodes a step into its length in granules.
fn granules_of(step: u8) -> u32 {
    if step < BLOCKS { u32::from(step) } else { u32::from(step - BLOCKS) * BLOCK }
}

/// Converts `bytes`, a multiple of the granule size, to granules.
#[must_use]
pub const fn granules(bytes: usize) -> u32 {
    (bytes / GRANULE_BYTES) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn relocated_positions_are_translated(blocks in proptest::collection::vec((prop_oneof![1u32..300, (1u32..80).prop_map(|blocks| blocks * 64)], any::<bool>(), 0u32..50), 0..600)) {
            let (mut from, mut to, mut target) = (3, 40, 1);
            let mut moves = Vec::new();
            let mut gaps = Vec::new();
            for (granules, live, apart) in blocks {
                if live {
                    to += u32::from(apart == 0) * 8;
                    target += u64::from(apart == 1);
                    moves.push(Run { from, granules, target: SegmentId(target), to });
                    to += granules;
                } else {
                    gaps.push(from);
                }
                from += granules;
            }
            let runs = Runs::new(moves.iter().rev().copied().collect());
            for run in &moves {
                let last = run.granules - 1;
                prop_assert_eq!(runs.translate(run.from), Some(Address { segment: run.target, position: run.to }));
                prop_assert_eq!(runs.translate(run.from + last), Some(Address { segment: run.target, position: run.to + last }));
            }
            for gap in gaps {
                prop_assert_eq!(runs.translate(gap), None);
            }
            prop_assert_eq!(runs.translate(2), None);
            let total: u32 = runs.targets().iter().map(|(_, granules)| granules).sum();
            prop_assert_eq!(total, moves.iter().map(|run| run.granules).sum::<u32>());

        }
    }

    proptest! {
        /// Blocks are relocated in several parts, some of them more than once.
        #[test]
        fn merging_equals_building_from_all_runs(
            parts in proptest::collection::vec(proptest::collection::vec((0u32..40, 0u32..1000), 0..30), 1..5)
        ) {
            let moves = |(target, part): (u64, &Vec<(u32, u32)>)| -> Vec<Run> {
                let target = SegmentId(target);
                part.iter().map(|(block, to)| Run { from: block * 64, granules: 64, target, to: to * 64 }).collect()
            };
            let all: Vec<_> = (1..).zip(&parts).map(moves).collect();
            let merged = Runs::merged(all.iter().cloned().map(Runs::new).collect());
            let adjacent = Runs::new(all.concat());
            for from in (0..40 * 64).step_by(32) {
                prop_assert_eq!(merged.translate(from), adjacent.translate(from));
            }
        }
    }

    #[test]
    fn adjacent_runs_are_coalesced() {
        let run = |from, granules, to| Run { from, granules, target: SegmentId(7), to };
        let runs = Runs::new(vec![run(8, 64, 100), run(72, 64, 164), run(200, 1, 228)]);
        assert_eq!(runs.all().count(), 2);
        assert_eq!(runs.targets().as_slice(), [(SegmentId(7), 129)]);
    }

    #[test]
    fn overlapping_runs_and_empty_groups_are_rejected() {
        let read = |second: u32, step: u32| {
            let mut out = Writer::default();
            out.u32(2).u32(2).u32(0).u32(100).u32(0).u32(second).u32(300).u32(step).u8(64).u8(64);
            Runs::read(&mut Reader(&out.0), SegmentId(7)).map(|runs| runs.all().count())
        };
        assert_eq!([read(0, 1), read(63, 1), read(64, 1), read(65, 1)], [None, None, Some(2), Some(2)]);
        assert_eq!(read(200, 2), None);
    }

    #[test]
    fn alternating_live_blocks_take_under_3_bytes_each() {
        let run = |nth| Run { from: nth * 128, granules: 64, target: SegmentId(7), to: nth * 64 };
        let runs = Runs::new((0..8192_u32).map(run).collect());
        let bytes = runs.bytes();
        assert!(bytes < 8192 * 3, "{bytes} bytes for 8192 runs");
    }
}
