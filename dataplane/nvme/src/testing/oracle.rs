//! The oracle that tracks the values each block may legally hold.
//!
//! The host never has two operations in flight on one block unless both are reads, so each block's history is
//! totally ordered. A failed write may or may not have taken effect. A device with a volatile cache may lose
//! only unflushed writes, and only when the driver reports that it ended.

use super::model::{BLOCK, BLOCKS};

/// A block's value: a number unique to one write, or 0 for zeros.
pub type Stamp = u64;

#[derive(Clone, Debug)]
struct Register {
    /// The values that a read may return.
    readable: Vec<Stamp>,
    /// The values that may remain after the cache is lost.
    after_cache_loss: Vec<Stamp>,
    /// Counts changes to the block, so that a flush can tell which ones it covers.
    version: u64,
    /// Deallocated and not written since. A reset between reads may change the value they return.
    deallocated: bool,
}

/// The legal values of every block of the model's disk.
#[derive(Clone, Debug)]
pub struct Oracle {
    blocks: Vec<Register>,
}

impl Default for Oracle {
    fn default() -> Self {
        let zeros = Register { readable: vec![0], after_cache_loss: vec![0], version: 0, deallocated: false };
        Self { blocks: vec![zeros; BLOCKS as usize] }
    }
}

fn add(set: &mut Vec<Stamp>, stamp: Stamp) {
    if !set.contains(&stamp) {
        set.push(stamp);
    }
}

impl Oracle {
    /// Records an acknowledged write of `stamp`.
    pub fn wrote(&mut self, lba: u64, stamp: Stamp, durable: bool) {
        let block = &mut self.blocks[lba as usize];
        block.readable = vec![stamp];
        block.deallocated = false;
        block.version += 1;
        if durable {
            block.after_cache_loss = vec![stamp];
        } else {
            add(&mut block.after_cache_loss, stamp);
        }
    }

    /// Records an acknowledged deallocation, which may have zeroed the block.
    pub fn deallocated(&mut self, lba: u64) {
        self.write_failed(lba, 0);
        self.blocks[lba as usize].deallocated = true;
    }

    /// Records a failed write of `stamp`, which may have taken effect.
    pub fn write_failed(&mut self, lba: u64, stamp: Stamp) {
        let block = &mut self.blocks[lba as usize];
        add(&mut block.readable, stamp);
        add(&mut block.after_cache_loss, stamp);
        block.version += 1;
    }

    /// Checks and records a read that returned `stamp`.
    ///
    /// # Errors
    /// If the block cannot legally hold `stamp`.
    pub fn read(&mut self, lba: u64, stamp: Stamp) -> Result<(), String> {
        let block = &mut self.blocks[lba as usize];
        if !block.readable.contains(&stamp) {
            return Err(format!("block {lba} holds {stamp:#x}, and may only hold {:#x?}", block.readable));
        }
        if !block.deallocated {
            block.readable = vec![stamp];
        }
        Ok(())
    }

    /// Returns the block versions that a flush starting now will cover.
    #[must_use]
    pub fn versions(&self) -> Vec<u64> {
        self.blocks.iter().map(|block| block.version).collect()
    }

    /// Records an acknowledged flush that started at `versions`. Blocks changed since then, even by a failed
    /// write, are not covered.
    pub fn flushed(&mut self, versions: &[u64]) {
        for (block, version) in self.blocks.iter_mut().zip(versions) {
            if block.version == *version {
                block.after_cache_loss.clone_from(&block.readable);
            }
        }
    }

    /// Records that the driver ended, so unflushed writes may be lost.
    pub fn cache_may_be_lost(&mut self) {
        for block in &mut self.blocks {
            let after_cache_loss = block.after_cache_loss.clone();
            after_cache_loss.into_iter().for_each(|stamp| add(&mut block.readable, stamp));
        }
    }
}

/// Fills a whole block with a pattern derived from `stamp`.
pub(super) fn fill(block: &mut [u8], stamp: Stamp) {
    for (at, word) in block.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        let mixed = if stamp == 0 { 0 } else { stamp ^ (at as u64) << 56 };
        word.copy_from_slice(&mixed.to_le_bytes());
    }
}

/// Returns the stamp of a block.
///
/// # Errors
/// If the block is torn.
pub(super) fn stamp(block: &[u8]) -> Result<Stamp, String> {
    let first = u64::from_le_bytes(block[..8].try_into().expect("8 bytes"));
    let mut expected = [0; BLOCK];
    fill(&mut expected, first);
    if expected == *block { Ok(first) } else { Err(format!("a torn block that begins with {first:#x}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acknowledged_write_is_visible_and_a_failed_one_may_be() {
        let mut oracle = Oracle::default();
        oracle.wrote(3, 7, false);
        assert!(oracle.read(3, 0).is_err());
        oracle.write_failed(3, 8);
        assert!(oracle.clone().read(3, 7).is_ok());
        assert!(oracle.read(3, 8).is_ok());
        assert!(oracle.read(3, 7).is_err(), "the newer value has been observed");
    }

    #[test]
    fn a_deallocated_block_reads_as_old_data_or_zeros_until_written() {
        let mut oracle = Oracle::default();
        oracle.wrote(3, 7, true);
        oracle.deallocated(3);
        assert!(oracle.read(3, 0).is_ok() && oracle.read(3, 7).is_ok() && oracle.read(3, 8).is_err());
        oracle.wrote(3, 8, true);
        assert!(oracle.read(3, 0).is_err() && oracle.read(3, 7).is_err());
    }

    #[test]
    fn only_unflushed_writes_can_be_lost() {
        let mut oracle = Oracle::default();
        oracle.wrote(1, 7, false);
        oracle.wrote(2, 8, false);
        let versions = oracle.versions();
        oracle.wrote(2, 9, false);
        oracle.flushed(&versions);
        oracle.cache_may_be_lost();
        assert!(oracle.clone().read(1, 0).is_err());
        assert!(oracle.clone().read(2, 8).is_ok() && oracle.clone().read(2, 9).is_ok());
        oracle.wrote(1, 10, true);
        oracle.cache_may_be_lost();
        assert!(oracle.read(1, 7).is_err(), "the write was durable on completion");
    }
}
