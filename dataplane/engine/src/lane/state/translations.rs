//! The cache of address translations: where compaction has put the blocks of a source within one target.

use std::collections::BTreeMap;

use crate::format::translation::Runs;
use crate::ids::SegmentId;
use crate::slices;

/// The memory of a cached translation apart from its runs, in bytes.
const OVERHEAD_BYTES: usize = 96;

/// A relocation source, and one of its targets.
pub type Pair = (SegmentId, SegmentId);

/// The cached translations. Each is complete for its pair.
#[derive(Default)]
pub struct Translations {
    runs: BTreeMap<Pair, Runs>,
    bytes: usize,
    /// The pair that the eviction has examined last.
    hand: Option<Pair>,
}

impl Translations {
    /// Returns the memory in use, in bytes.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the translation of `pair`, if it is cached.
    pub fn get(&self, pair: Pair) -> Option<&Runs> {
        self.runs.get(&pair)
    }

    pub fn insert(&mut self, pair: Pair, runs: Runs) {
        self.remove(pair);
        self.bytes += OVERHEAD_BYTES + runs.bytes();
        self.runs.insert(pair, runs);
    }

    pub fn remove(&mut self, pair: Pair) -> Option<Runs> {
        self.runs.remove(&pair).inspect(|runs| self.bytes -= OVERHEAD_BYTES + runs.bytes())
    }

    /// Evicts translations whose target `is_reloadable`, until at most `bytes_max` remain or one slice has been
    /// examined.
    pub fn evict(&mut self, bytes_max: usize, is_reloadable: impl Fn(SegmentId) -> bool) {
        for _ in 0..slices::SLICE_ITEMS.min(self.runs.len() + 1) {
            if self.bytes <= bytes_max {
                return;
            }
            self.hand = self.runs.range(slices::after(self.hand)).next().map(|(pair, _)| *pair);
            if let Some(pair) = self.hand.filter(|(_, target)| is_reloadable(*target)) {
                self.remove(pair);
            }
        }
    }

    /// Frees the memory in slices.
    pub async fn drain(self) {
        slices::drain(self.runs).await;
    }
}
