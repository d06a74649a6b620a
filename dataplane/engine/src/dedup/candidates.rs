//! Finds the private blocks that occur more than once in a domain, from a bounded sample of those offered.
//!
//! The result is advisory. A false duplicate moves a block to the store without need, and a missed one stays
//! private.

use std::collections::{BTreeMap, BTreeSet};

use super::message::{Offered, Verdict};
use super::sample::{Entry, Sample};
use crate::ids::{CHUNK_GRANULES_MAX, LaneKey, SegmentId};

const POSITION_BITS: u32 = CHUNK_GRANULES_MAX.ilog2();

/// The first known copy of each sampled block.
pub struct Candidates {
    /// The value is the lane's key in two words, and the address in two words.
    first_copies: Sample<5>,
    /// The segments with first copies of blocks that are being moved to the store.
    revisits: BTreeMap<LaneKey, BTreeSet<SegmentId>>,
}

impl Candidates {
    /// Creates an empty table of about `bytes`.
    pub fn new(bytes: usize) -> Self {
        Self { first_copies: Sample::new(bytes), revisits: BTreeMap::new() }
    }

    /// Records the `blocks` of `lane` that are not in the store, and marks the duplicates among them in
    /// `verdicts`. A block outside the sample is judged like the nearest sampled one before it, or else after it.
    pub fn offer(&mut self, lane: LaneKey, blocks: &[Offered], verdicts: &mut [Verdict]) {
        let private = blocks.iter().zip(verdicts).filter(|(_, verdict)| **verdict == Verdict::Unique);
        let sampled: Vec<_> =
            private.map(|(block, verdict)| (self.is_duplicate(lane, block), verdict)).collect();
        let mut is_duplicate = sampled.iter().find_map(|(known, _)| *known).unwrap_or(false);
        for (known, verdict) in sampled {
            is_duplicate = known.unwrap_or(is_duplicate);
            if is_duplicate {
                *verdict = Verdict::Duplicate;
            }
        }
    }

    /// Returns whether `block` has been offered from another place, or `None` if it is outside the sample.
    fn is_duplicate(&mut self, lane: LaneKey, block: &Offered) -> Option<bool> {
        let address = block.address.segment.0 << POSITION_BITS | u64::from(block.address.position);
        let place = [(lane.0 >> 32) as u32, lane.0 as u32, (address >> 32) as u32, address as u32];
        match self.first_copies.entry(&block.fingerprint) {
            Entry::Rejected => return None,
            Entry::Added(first) => first.copy_from_slice(&place),
            Entry::Found(first) if *first == place => {}
            Entry::Found(first) => {
                if block.is_replaceable {
                    let holder = LaneKey(u64::from(first[0]) << 32 | u64::from(first[1]));
                    let address = u64::from(first[2]) << 32 | u64::from(first[3]);
                    self.revisits.entry(holder).or_default().insert(SegmentId(address >> POSITION_BITS));
                }
                return Some(true);
            }
        }
        Some(false)
    }

    /// Takes the segments that each lane should scan again.
    pub fn take_revisits(&mut self) -> BTreeMap<LaneKey, BTreeSet<SegmentId>> {
        std::mem::take(&mut self.revisits)
    }

    /// Forgets all blocks. Those that have been overwritten otherwise keep their places in the sample.
    pub fn clear(&mut self) {
        self.first_copies.clear();
    }
}
