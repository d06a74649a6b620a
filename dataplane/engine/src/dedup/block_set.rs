//! A sparse bitmap of the blocks of a store.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use ashlar_env::sync::Detacher;

use crate::slices::dispose_large;

/// Words per page. A page covers 16 MiB of the store.
const PAGE_WORDS: usize = 64;
const PAGE_BLOCKS: u64 = PAGE_WORDS as u64 * 64;

/// A set of block numbers. Takes about 35 MiB per TiB of blocks.
#[derive(Default)]
pub struct BlockSet(BTreeMap<u64, Box<[u64; PAGE_WORDS]>>);

impl BlockSet {
    /// Adds `block`.
    pub fn insert(&mut self, block: u64) {
        self.insert_run(block..block + 1);
    }

    /// Adds `blocks`, a word at a time.
    pub fn insert_run(&mut self, blocks: Range<u64>) {
        let mut block = blocks.start;
        while block < blocks.end {
            let count = (64 - block % 64).min(blocks.end - block);
            let page = self.0.entry(block / PAGE_BLOCKS).or_insert_with(|| Box::new([0; PAGE_WORDS]));
            page[(block % PAGE_BLOCKS / 64) as usize] |= u64::MAX >> (64 - count) << (block % 64);
            block += count;
        }
    }

    /// Frees the set in slices.
    pub fn dispose(self, detacher: &Rc<Detacher>) {
        dispose_large(detacher, self.0);
    }

    /// Returns true if `block` has been added.
    pub fn contains(&self, block: u64) -> bool {
        let page = self.0.get(&(block / PAGE_BLOCKS));
        page.is_some_and(|page| page[(block % PAGE_BLOCKS / 64) as usize] >> (block % 64) & 1 == 1)
    }
}
