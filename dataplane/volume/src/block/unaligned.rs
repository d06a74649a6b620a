//! Unaligned I/O, performed through block-aligned windows.
//!
//! A window is a run of whole disk blocks that fits in a scratch buffer. The caller holds the range lock.

use ashlar_env::buf::BufMut;
use ashlar_env::buf::MAX_BYTES;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::sync::LockMode;
use ashlar_env::units::{BlockRange, ByteRange};
use ashlar_env::volume::{Issuer, Outcome};
use ashlar_env::{Env, VolumeError};

use super::{Inner, SCRATCH_BYTES};
use crate::reservation::Access;
use crate::reservation::persist::ReservationStore;

/// One step through a byte range.
struct Window {
    /// Disk offset of the window, in bytes.
    start: u64,
    /// Length in bytes, a multiple of the disk's block size.
    len: usize,
    /// Offset of the requested bytes within the window.
    skip: usize,
    /// Number of requested bytes in the window.
    wanted: usize,
    /// Offset of those bytes within the whole range.
    done: usize,
}

impl Window {
    fn is_covered(&self) -> bool {
        self.wanted == self.len
    }
}

/// Returns the windows that cover `range`, in order.
fn windows(range: ByteRange, block: u32) -> impl Iterator<Item = Window> {
    let mask = u64::from(block) - 1;
    let mut at = range.start;
    std::iter::from_fn(move || {
        if at >= range.end() {
            return None;
        }
        let start = at & !mask;
        let end = (range.end().saturating_add(mask) & !mask).min(start + SCRATCH_BYTES);
        let stop = end.min(range.end());
        let window = Window {
            start,
            len: (end - start) as usize,
            skip: (at - start) as usize,
            wanted: (stop - at) as usize,
            done: (at - range.start) as usize,
        };
        at = stop;
        Some(window)
    })
}

impl<E: Env, D: Disk, S: ReservationStore> Inner<E, D, S> {
    pub(super) fn bytes(&self, range: BlockRange) -> ByteRange {
        ByteRange { start: self.byte_start(range), len: self.byte_len(range) }
    }

    /// Reads a range that is not aligned to the disk's blocks.
    pub(super) async fn read_windows(
        &self,
        issuer: Issuer,
        range: BlockRange,
    ) -> Result<Outcome, VolumeError> {
        let wanted = self.bytes(range);
        let wide = self.bytes(self.widen(range));
        let alloc = async |len| match self.try_read_buffer(issuer, len) {
            Some(buf) => buf,
            None => self.await_read_buffer(issuer, len).await,
        };
        if wide.len <= MAX_BYTES as u64 {
            let buf = alloc(wide.len as usize).await;
            let _guard = self.lock_range(issuer, range, LockMode::Shared, Access::Read).await?;
            let buf = self.read_disk(wide.start, buf).await?;
            let skip = (wanted.start - wide.start) as usize;
            return Ok(Outcome::Data(buf.freeze().slice(skip, wanted.len as usize)));
        }
        let mut whole = alloc(wanted.len as usize).await;
        let _guard = self.lock_range(issuer, range, LockMode::Shared, Access::Read).await?;
        for window in windows(wanted, self.disk_block) {
            let part = self.read_disk(window.start, self.scratch.alloc(window.len).await).await?;
            let target = &mut whole[window.done..][..window.wanted];
            memcpy::copy(CopyPath::PartialBlock, target, &part[window.skip..][..window.wanted]);
        }
        Ok(Outcome::Data(whole.freeze()))
    }

    /// Writes `data`, or zeros if `None`, by read-modify-write. The rest of each disk block is preserved.
    pub(super) async fn read_modify_write(
        &self,
        range: ByteRange,
        data: Option<&[u8]>,
        durability: Durability,
    ) -> Result<(), VolumeError> {
        assert!(data.is_none_or(|data| data.len() as u64 == range.len));
        for window in windows(range, self.disk_block) {
            let mut buf = self.scratch.alloc(window.len).await;
            if !window.is_covered() {
                let read = self.disk.read(window.start, buf).await;
                // The host issued a write, so report a write error although the read failed.
                buf = read.map_err(|error| VolumeError::from_write(&error))?;
            }
            let target = &mut buf[window.skip..][..window.wanted];
            match data {
                Some(data) => {
                    memcpy::copy(CopyPath::PartialBlock, target, &data[window.done..][..window.wanted])
                }
                None => target.fill(0),
            }
            self.write_disk(window.start, buf.freeze(), durability).await?;
        }
        Ok(())
    }

    /// Compares the range with `expected`.
    pub(super) async fn compare(&self, range: ByteRange, expected: &[u8]) -> Result<(), VolumeError> {
        for window in windows(range, self.disk_block) {
            let buf = self.read_disk(window.start, self.scratch.alloc(window.len).await).await?;
            let on_disk = &buf[window.skip..][..window.wanted];
            let expected = &expected[window.done..][..window.wanted];
            if on_disk != expected {
                let mismatch = on_disk.iter().zip(expected).position(|(a, b)| a != b).unwrap_or_default();
                return Err(VolumeError::Miscompare { at_bytes: (window.done + mismatch) as u64 });
            }
        }
        Ok(())
    }

    /// Reads the range and discards the data.
    pub(super) async fn read_through(&self, range: ByteRange) -> Result<(), VolumeError> {
        for window in windows(range, self.disk_block) {
            self.read_disk(window.start, self.scratch.alloc(window.len).await).await?;
        }
        Ok(())
    }

    pub(super) async fn read_disk(&self, start: u64, buf: BufMut) -> Result<BufMut, VolumeError> {
        self.disk.read(start, buf).await.map_err(|error| VolumeError::from_read(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_cover_the_range_once_in_whole_blocks() {
        for (start, len, block) in [
            (0, 512, 4096),
            (512, 4096, 4096),
            (3584, 1 << 20, 4096),
            (512, 1024, 512),
            (7 << 20, 600 << 10, 4096),
        ] {
            let (mut at, mut done) = (start, 0);
            for window in windows(ByteRange { start, len }, block) {
                assert!(window.start.is_multiple_of(u64::from(block)));
                assert!(window.len.is_multiple_of(block as usize) && window.len as u64 <= SCRATCH_BYTES);
                assert_eq!(window.start + window.skip as u64, at);
                assert_eq!(window.done, done);
                assert!(window.wanted > 0 && window.skip + window.wanted <= window.len);
                at += window.wanted as u64;
                done += window.wanted;
            }
            assert_eq!(done as u64, len);
        }
    }
}
