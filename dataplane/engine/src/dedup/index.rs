//! The in-memory index of a block store.
//!
//! *Hints* map a sample of the fingerprints to their extents. A hit loads the extent's header into a cache,
//! where the neighbouring blocks are then found too, because duplicates come in runs. Only a header proves
//! that a block has a fingerprint.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use ashlar_env::sync::Detacher;
use rustc_hash::FxHashMap;

use super::sample::{Entry, Sample};
use crate::format::extent_header::{EXTENT_BLOCKS, ExtentHeader, Fingerprint};
use crate::slices::dispose_large;

/// The memory for one cached header and its entries in the hash table, in bytes.
const CACHED_HEADER_BYTES: usize = 10 << 10;

/// The hints and the cached headers.
pub struct Index {
    hints: Sample<2>,
    headers: BTreeMap<u64, ExtentHeader>,
    /// The cached extents, oldest first.
    order: VecDeque<u64>,
    headers_max: usize,
    /// The blocks of the cached headers, by the first word of their fingerprints.
    blocks: FxHashMap<u64, u64>,
}

impl Index {
    /// Creates an empty index of about `bytes`, 1/5 of which caches headers.
    pub fn new(bytes: usize) -> Self {
        Self {
            hints: Sample::new(bytes / 5 * 4),
            headers: BTreeMap::new(),
            order: VecDeque::new(),
            headers_max: (bytes / 5 / CACHED_HEADER_BYTES).max(2),
            blocks: FxHashMap::default(),
        }
    }

    /// Returns the block with `fingerprint`, if a cached header lists it.
    pub fn find(&self, fingerprint: &Fingerprint) -> Option<u64> {
        let block = *self.blocks.get(&fingerprint.word(0))?;
        self.headers.get(&(block / EXTENT_BLOCKS))?.lists(block, fingerprint).then_some(block)
    }

    /// Returns the extent that probably has a block with `fingerprint`.
    pub fn hint(&self, fingerprint: &Fingerprint) -> Option<u64> {
        self.hints.get(fingerprint).map(|value| value[0].into())
    }

    /// Adds hints for the blocks of `header`.
    pub fn add_hints(&mut self, header: &ExtentHeader) {
        for (_, fingerprint) in header.blocks() {
            if let Entry::Found(value) | Entry::Added(value) = self.hints.entry(fingerprint) {
                value[0] = header.extent() as u32;
            }
        }
    }

    /// Removes the hint for `fingerprint` if it leads to `extent`.
    pub fn remove_hint(&mut self, fingerprint: &Fingerprint, extent: u64) {
        if self.hint(fingerprint) == Some(extent) {
            self.hints.remove(fingerprint);
        }
    }

    /// Returns true if the header of `extent` is cached.
    pub fn is_cached(&self, extent: u64) -> bool {
        self.headers.contains_key(&extent)
    }

    /// Caches `header`, in place of an earlier version of it or of the oldest one.
    pub fn cache(&mut self, header: ExtentHeader) {
        let extent = header.extent();
        if !self.evict(extent) {
            self.order.push_back(extent);
        }
        if self.order.len() > self.headers_max
            && let Some(oldest) = self.order.pop_front()
        {
            self.evict(oldest);
        }
        self.blocks.extend(header.blocks().map(|(block, fingerprint)| (fingerprint.word(0), block)));
        self.headers.insert(extent, header);
    }

    /// Returns true if the header was cached.
    fn evict(&mut self, extent: u64) -> bool {
        let Some(header) = self.headers.remove(&extent) else { return false };
        for (block, fingerprint) in header.blocks() {
            if self.blocks.get(&fingerprint.word(0)) == Some(&block) {
                self.blocks.remove(&fingerprint.word(0));
            }
        }
        true
    }

    /// Drops all cached headers.
    pub fn clear_cache(&mut self, detacher: &Rc<Detacher>) {
        dispose_large(detacher, std::mem::take(&mut self.headers));
        self.order.clear();
        self.blocks.clear();
    }
}
