//! A sparse bitmap of the blocks of a store.

use std::collections::BTreeMap;

/// Words per page. A page covers 16 MiB of the store.
const PAGE_WORDS: usize = 64;
const PAGE_BLOCKS: u64 = PAGE_WORDS as u64 * 64;

/// A set of block numbers. Takes about 35 MiB per TiB of blocks.
#[derive(Default)]
pub struct BlockSet(BTreeMap<u64, Box<[u64; PAGE_WORDS]>>);

impl BlockSet {
    /// Adds `block`.
    pub fn insert(&mut self, block: u64) {
        let page = self.0.entry(block / PAGE_BLOCKS).or_insert_with(|| Box::new([0; PAGE_WORDS]));
        page[(block % PAGE_BLOCKS / 64) as usize] |= 1 << (block % 64);
    }

    /// Returns true if `block` has been added.
    pub fn contains(&self, block: u64) -> bool {
        let page = self.0.get(&(block / PAGE_BLOCKS));
        page.is_some_and(|page| page[(block % PAGE_BLOCKS / 64) as usize] >> (block % 64) & 1 == 1)
    }
}
