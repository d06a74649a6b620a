//! Copy-on-write overlays that keep a disk's writes in memory.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::disk::{Disk, DiskError, DiskInfo};
use crate::units::ByteRange;

/// A disk that can be wrapped in a copy-on-write overlay, so that writing code leaves it unmodified.
pub trait Overlaid: Disk {
    /// Returns a disk with the same contents. Writes to it stay in memory until it is dropped and never reach
    /// `self`.
    #[must_use]
    fn overlaid(&self) -> Self;
}

/// The in-memory blocks written over a disk.
pub struct Overlay {
    below: DiskInfo,
    /// Written blocks, by their number; each of the disk's block size.
    written: RefCell<BTreeMap<u64, Box<[u8]>>>,
}

impl Overlay {
    /// Creates an empty overlay for a disk with the properties `below`.
    #[must_use]
    pub fn new(below: DiskInfo) -> Self {
        Self { below, written: RefCell::default() }
    }

    /// Returns the properties of the disk as seen through the overlay.
    #[must_use]
    pub fn info(&self) -> DiskInfo {
        // Memory needs no flush and has nothing to discard.
        DiskInfo {
            volatile_cache: false,
            read_only: false,
            discard_granularity_bytes: 0,
            discard_zeroes: false,
            ..self.below
        }
    }

    fn block(&self) -> usize {
        self.below.block_bytes as usize
    }

    /// Applies the overlay's blocks to `buf`, which was read from the underlying disk at `start`.
    pub fn apply(&self, start: u64, buf: &mut [u8]) {
        let block = self.block();
        let first = start / block as u64;
        let end = first + (buf.len() / block) as u64;
        for (number, bytes) in self.written.borrow().range(first..end) {
            let at = (number - first) as usize * block;
            buf[at..at + block].copy_from_slice(bytes);
        }
    }

    /// Stores `data` at byte offset `start`.
    ///
    /// # Errors
    /// [`DiskError::OutOfRange`]
    pub fn write(&self, start: u64, data: &[u8]) -> Result<(), DiskError> {
        self.put(ByteRange { start, len: data.len() as u64 }, |from| data[from..from + self.block()].into())
    }

    /// Stores zeros in `range`.
    ///
    /// # Errors
    /// [`DiskError::OutOfRange`]
    pub fn write_zeroes(&self, range: ByteRange) -> Result<(), DiskError> {
        self.put(range, |_| vec![0; self.block()].into())
    }

    /// Stores each block of `range`. `bytes` maps an offset within the range to that block's contents.
    fn put(&self, range: ByteRange, bytes: impl Fn(usize) -> Box<[u8]>) -> Result<(), DiskError> {
        let block = self.block() as u64;
        let aligned = range.start.is_multiple_of(block) && range.len.is_multiple_of(block);
        if !aligned || range.start.checked_add(range.len).is_none_or(|end| end > self.below.size_bytes) {
            return Err(DiskError::OutOfRange);
        }
        let blocks = (0..range.len / block)
            .map(|number| (range.start / block + number, bytes((number * block) as usize)));
        self.written.borrow_mut().extend(blocks);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BELOW: DiskInfo = DiskInfo {
        size_bytes: 4096,
        block_bytes: 512,
        physical_block_bytes: 4096,
        volatile_cache: true,
        read_only: true,
        discard_granularity_bytes: 512,
        discard_zeroes: true,
        atomic_write_bytes: 0,
    };

    #[test]
    fn only_written_blocks_are_overlaid() {
        let overlay = Overlay::new(BELOW);
        overlay.write(512, &[1; 1024]).unwrap();
        overlay.write_zeroes(ByteRange { start: 1024, len: 1024 }).unwrap();
        let mut read = [9; 2048];
        overlay.apply(512, &mut read);
        assert_eq!(read, [[1; 512], [0; 512], [0; 512], [9; 512]].concat()[..]);
        let mut before = [9; 512];
        overlay.apply(0, &mut before);
        assert_eq!(before, [9; 512]);
    }

    #[test]
    fn an_invalid_range_writes_nothing() {
        let overlay = Overlay::new(BELOW);
        for (start, len) in [(1, 512), (0, 100), (3584, 1024), (u64::MAX - 511, 1024)] {
            assert_eq!(overlay.write_zeroes(ByteRange { start, len }), Err(DiskError::OutOfRange));
        }
        let mut read = [9; 4096];
        overlay.apply(0, &mut read);
        assert_eq!(read, [9; 4096]);
    }
}
