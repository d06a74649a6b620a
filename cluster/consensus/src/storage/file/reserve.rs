//! Preallocated space, with which writes continue on a full file system.
//!
//! The reserve is allocated to the file itself, beyond its end, so no other process can take it. Truncation would
//! release it, so the file never shrinks.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicU64, Ordering};

use redb::{BackendError, StorageBackend};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

const MIB: u64 = 1 << 20;
const RESERVE_BYTES_MIN: u64 = 8 * MIB;
const RESERVE_BYTES_MAX: u64 = 256 * MIB;

/// Returns the space that a file of `file_bytes` should occupy. redb grows by doubling, and a compaction stores the
/// old snapshot, the log and the new snapshot at once, so the reserve covers two doublings.
fn target_bytes(file_bytes: u64) -> u64 {
    (file_bytes + (3 * file_bytes).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX)).next_multiple_of(MIB)
}

/// Allocates the missing part of the reserve, and any holes of the file. Does nothing on a file system that cannot
/// preallocate.
pub fn replenish(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    let allocated = metadata.blocks() * 512;
    let target = target_bytes(metadata.len());
    if allocated >= target {
        return Ok(());
    }
    // The new part comes first. If tmpfs runs out of space, it releases all unwritten pages of the range.
    for start in [allocated - allocated % MIB, 0] {
        match rustix::io::retry_on_intr(|| fallocate(file, FallocateFlags::KEEP_SIZE, start, target - start))
        {
            Err(Errno::OPNOTSUPP) => break,
            result => result?,
        }
    }
    Ok(())
}

/// A file for redb that only appears to shrink. redb accepts a longer file when it opens one.
#[derive(Debug)]
pub struct GrowingFile {
    file: File,
    /// The length that redb has set.
    len: AtomicU64,
}

impl GrowingFile {
    pub fn new(file: File) -> io::Result<Self> {
        Ok(Self { len: file.metadata()?.len().into(), file })
    }
}

impl StorageBackend for GrowingFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.len.load(Ordering::Relaxed))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.file.read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let file_bytes = self.file.metadata()?.len();
        // redb expects zeros in the part that it regains.
        let regained = self.len()?..len.min(file_bytes);
        for offset in regained.clone().step_by(MIB as usize) {
            self.write(offset, &vec![0; MIB.min(regained.end - offset) as usize])?;
        }
        if len > file_bytes {
            self.file.set_len(len)?;
        }
        self.len.store(len, Ordering::Relaxed);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.file.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.file.write_all_at(data, offset)?)
    }
}
