//! Finds the ranges that hosts scan, in constant time per read and in bounded memory.
//!
//! A range counts as scanned once 1/4 of its blocks have been read before reads of other ranges displace it from a small
//! table. That covers large reads and sequential small ones, even if several queues reorder them.

use std::collections::VecDeque;
use std::ops::Range;

use rustc_hash::FxHashSet;

use crate::lane::state::VolumeNumber;

/// The number of ranges whose reads are tracked at one time.
const TRACKED_RANGES: usize = 16;

/// Maximum number of ranges that await a rewrite. Further ones are left to the next scan.
const QUEUED_RANGES_MAX: usize = 4096;

/// A volume, and the first block of one of its ranges.
pub(super) type RangeId = (VolumeNumber, u64);

/// The recent reads of one range.
#[derive(Clone, Copy, Default)]
struct Tracked {
    id: RangeId,
    /// A bit for every block that has been read.
    read: u128,
    /// The number of bits in `read`. Counting them would take as long as the rest of [`Hints::note`].
    blocks: u32,
}

/// The ranges that hosts have scanned.
pub(super) struct Hints {
    /// The base-2 logarithm of the blocks in a range.
    shift: u32,
    tracked: [Tracked; TRACKED_RANGES],
    queue: VecDeque<RangeId>,
    /// The contents of `queue`.
    queued: FxHashSet<RangeId>,
}

impl Hints {
    pub fn new(range_blocks: u64) -> Self {
        assert!(range_blocks.is_power_of_two() && range_blocks <= u128::BITS.into(), "invalid range size");
        let (tracked, queue, queued) = Default::default();
        Self { shift: range_blocks.ilog2(), tracked, queue, queued }
    }

    /// Records a read of `blocks`.
    pub fn note(&mut self, volume: VolumeNumber, mut blocks: Range<u64>) {
        while !blocks.is_empty() {
            let number = blocks.start >> self.shift;
            let first = number << self.shift;
            let end = blocks.end.min((number + 1) << self.shift);
            let id = (volume, first);
            let count = (end - blocks.start) as u32;
            let tracked = &mut self.tracked[(number + u64::from(volume)) as usize % TRACKED_RANGES];
            let read = u128::MAX >> (u128::BITS - count) << (blocks.start - first);
            if tracked.id == id {
                tracked.blocks += (read & !tracked.read).count_ones();
                tracked.read |= read;
            } else {
                *tracked = Tracked { id, read, blocks: count };
            }
            if tracked.blocks * 4 >= 1 << self.shift {
                (tracked.read, tracked.blocks) = (0, 0);
                if self.queue.len() < QUEUED_RANGES_MAX && self.queued.insert(id) {
                    self.queue.push_back(id);
                }
            }
            blocks.start = end;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Takes the range that has waited longest.
    pub fn pop(&mut self) -> Option<RangeId> {
        self.queue.pop_front().inspect(|id| _ = self.queued.remove(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scanned(reads: impl IntoIterator<Item = (u64, u64)>) -> Vec<u64> {
        let mut hints = Hints::new(128);
        reads.into_iter().for_each(|(first, count)| hints.note(1, first..first + count));
        std::iter::from_fn(|| hints.pop()).map(|(_, first)| first).collect()
    }

    #[test]
    fn large_reads_and_reordered_sequential_ones_are_scans() {
        assert_eq!(scanned([(1024, 32), (120, 256), (1024, 128)]), [1024, 128, 256]);
        assert_eq!(scanned((0..256).map(|block| (block ^ 5, 1))), [0, 128]);
    }

    #[test]
    fn random_and_repeated_small_reads_are_not() {
        assert_eq!(scanned((0..20_000).map(|nth| (nth * 7919 % 32_768 * 4, 4))), [0; 0]);
        assert_eq!(scanned([(8, 4); 100]), [0; 0]);
    }

    #[test]
    fn the_queue_is_bounded() {
        assert_eq!(scanned((0..10_000).map(|nth| (nth * 128, 128))).len(), QUEUED_RANGES_MAX);
    }
}
