//! A file system that holds a disk as a sparse file, and that other files can fill.

use std::collections::BTreeSet;
use std::ops::Range;

use ashlar_env::disk::{DiskError, FileSpace};

/// The unit of allocation, in bytes.
const BLOCK_BYTES: u64 = 4096;

/// How a file system allocates space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allocator {
    /// Preallocates on request and overwrites in place, like ext4.
    Preallocating,
    /// Preallocates like [`Self::Preallocating`], but the limit is a quota: the file system looks empty.
    Quota,
    /// Allocates at the first write to a block and ignores preallocation, like ext2.
    OnWrite,
    /// Needs free space for every write, also for an overwrite, like ZFS.
    CopyOnWrite,
}

/// The space accounting of one file. Allocations survive crashes.
pub(crate) struct FileSystem {
    allocator: Allocator,
    total_blocks: u64,
    /// Blocks that other files take.
    other_blocks: u64,
    allocated: BTreeSet<u64>,
}

/// Returns the blocks that `bytes` touches.
fn blocks(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES)
}

impl FileSystem {
    pub fn new(allocator: Allocator, total_bytes: u64) -> Self {
        Self {
            allocator,
            total_blocks: total_bytes / BLOCK_BYTES,
            other_blocks: 0,
            allocated: BTreeSet::new(),
        }
    }

    fn free_blocks(&self) -> u64 {
        self.total_blocks - self.other_blocks - self.allocated.len() as u64
    }

    /// Lets other files take all free space, or deletes them.
    pub fn set_full(&mut self, is_full: bool) {
        self.other_blocks = if is_full { self.other_blocks + self.free_blocks() } else { 0 };
    }

    pub fn space(&self) -> FileSpace {
        let allocated_bytes = self.allocated.len() as u64 * BLOCK_BYTES;
        let (free_bytes, total_bytes) = match self.allocator {
            Allocator::Quota => (1 << 40, 1 << 41),
            _ => (self.free_blocks() * BLOCK_BYTES, self.total_blocks * BLOCK_BYTES),
        };
        FileSpace { allocated_bytes, free_bytes, total_bytes }
    }

    /// Allocates block by block, so a failure leaves a prefix allocated.
    fn allocate(&mut self, bytes: &Range<u64>) -> Result<(), DiskError> {
        for block in blocks(bytes) {
            if self.free_blocks() == 0 && !self.allocated.contains(&block) {
                return Err(DiskError::NoSpace);
            }
            self.allocated.insert(block);
        }
        Ok(())
    }

    pub fn preallocate(&mut self, bytes: &Range<u64>) -> Result<(), DiskError> {
        match self.allocator {
            Allocator::Preallocating | Allocator::Quota => self.allocate(bytes),
            Allocator::OnWrite | Allocator::CopyOnWrite => Ok(()),
        }
    }

    pub fn write(&mut self, bytes: &Range<u64>) -> Result<(), DiskError> {
        if self.allocator == Allocator::CopyOnWrite && self.free_blocks() < blocks(bytes).count() as u64 {
            return Err(DiskError::NoSpace);
        }
        self.allocate(bytes)
    }

    /// Frees the blocks that lie completely within `bytes`.
    pub fn discard(&mut self, bytes: &Range<u64>) {
        for block in bytes.start.div_ceil(BLOCK_BYTES)..bytes.end / BLOCK_BYTES {
            self.allocated.remove(&block);
        }
    }
}
