//! The copy engine: selects a copy method and moves blocks without involving the initiator.

use ashlar_env::buf::MAX_BYTES;
use ashlar_env::disk::Durability;
use ashlar_env::spawn::yield_now;
use ashlar_env::units::{BlockRange, Lba};
use ashlar_env::volume::{Issuer, Operation, Outcome};
use ashlar_env::{Volume, VolumeError};

/// Bytes per offloaded copy operation. Cancellation is checked between operations.
const STEP_BYTES: u64 = 32 << 20;

/// One extent to copy. Source and destination have the same length in bytes, a multiple of both block sizes.
pub struct Copy<V> {
    /// The volume to read.
    pub from: V,
    /// The source blocks.
    pub source: BlockRange,
    /// The volume to write.
    pub to: V,
    /// The first destination block.
    pub at: Lba,
}

/// The reason why a copy stopped early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyError {
    /// The source volume returned an error.
    Source(VolumeError),
    /// The destination volume returned an error.
    Destination(VolumeError),
    /// The copy was cancelled.
    Cancelled,
}

/// The method used for a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    /// Offloaded to the volume, which updates only its map if it can.
    SameVolume,
    /// Offloaded to the destination volume, which updates only maps if both volumes share their storage.
    CrossVolume,
    /// Read and write in ascending order.
    Forward,
    /// Read and write in descending order, because the destination overlaps the source at a higher LBA.
    Backward,
}

/// Selects the method for `copy`.
fn method<V: Volume>(copy: &Copy<V>) -> Method {
    let from = copy.from.info();
    let to = copy.to.info();
    if from.id != to.id {
        return if from.block_size == to.block_size { Method::CrossVolume } else { Method::Forward };
    }
    let target = BlockRange::new(copy.at, copy.source.blocks());
    match target {
        Some(target) if target.overlaps(copy.source) => {
            if copy.at > copy.source.first() {
                Method::Backward
            } else {
                Method::Forward
            }
        }
        _ => Method::SameVolume,
    }
}

impl<V: Volume> Copy<V> {
    /// Returns the length of the copy in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.source.blocks() << self.from.info().block_size.shift()
    }

    /// Runs the copy on behalf of `issuer` in bounded steps, holding at most one buffer at a time.
    ///
    /// After each step, `proceed` receives the bytes moved in that step and returns false to cancel. After a
    /// failure, each destination block holds either its old or its new data.
    ///
    /// # Errors
    /// See [`CopyError`].
    pub async fn run(&self, issuer: Issuer, proceed: impl Fn(u64) -> bool) -> Result<(), CopyError> {
        let mut method = method(self);
        let bytes = self.bytes();
        let mut done = 0;
        while done < bytes {
            let step = if matches!(method, Method::SameVolume | Method::CrossVolume) {
                STEP_BYTES
            } else {
                MAX_BYTES as u64
            };
            let len = step.min(bytes - done);
            match method {
                Method::SameVolume => self.copy_same_volume(issuer, done, len).await?,
                Method::CrossVolume => match self.copy_cross_volume(issuer, done, len).await {
                    Err(CopyError::Destination(VolumeError::Unsupported)) => {
                        method = Method::Forward;
                        continue;
                    }
                    copied => copied?,
                },
                Method::Forward => self.transfer(issuer, done, len).await?,
                Method::Backward => self.transfer(issuer, bytes - done - len, len).await?,
            }
            done += len;
            // Yield first, so that a pending abort can cancel the copy.
            yield_now().await;
            if !proceed(len) {
                return Err(CopyError::Cancelled);
            }
        }
        Ok(())
    }

    /// Returns the source blocks for `len` bytes at byte `offset` of the copy.
    fn read_range(&self, offset: u64, len: u64) -> BlockRange {
        let shift = self.from.info().block_size.shift();
        let first = Lba(self.source.first().0 + (offset >> shift));
        BlockRange::new(first, len >> shift).expect("a subrange of the source is valid")
    }

    /// Returns the destination blocks for `len` bytes at byte `offset` of the copy.
    fn write_range(&self, offset: u64, len: u64) -> Result<BlockRange, CopyError> {
        let shift = self.to.info().block_size.shift();
        let first = self.at.0.checked_add(offset >> shift);
        let range = first.and_then(|first| BlockRange::new(Lba(first), len >> shift));
        range.ok_or(CopyError::Destination(VolumeError::OutOfRange))
    }

    async fn copy_same_volume(&self, issuer: Issuer, offset: u64, len: u64) -> Result<(), CopyError> {
        let to = self.write_range(offset, len)?.first();
        let sources = Box::from([self.read_range(offset, len)]);
        let copy = Operation::Copy { sources, to, durability: Durability::Cached };
        self.to.execute(issuer, copy).await.map(drop).map_err(CopyError::Destination)
    }

    async fn copy_cross_volume(&self, issuer: Issuer, offset: u64, len: u64) -> Result<(), CopyError> {
        let to = self.write_range(offset, len)?.first();
        let volume = self.from.info().id;
        let source = self.read_range(offset, len);
        let copy = Operation::CopyFrom { volume, source, to };
        self.to.execute(issuer, copy).await.map(drop).map_err(CopyError::Destination)
    }

    async fn transfer(&self, issuer: Issuer, offset: u64, len: u64) -> Result<(), CopyError> {
        let range = self.write_range(offset, len)?;
        let read = Operation::Read { range: self.read_range(offset, len) };
        let data = match self.from.execute(issuer, read).await.map_err(CopyError::Source)? {
            Outcome::Data(data) => data,
            other => unreachable!("a read returned {other:?} instead of data"),
        };
        let write = Operation::Write { range, data, durability: Durability::Cached };
        self.to.execute(issuer, write).await.map(drop).map_err(CopyError::Destination)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use ashlar_env::units::BlockSize;

    use super::*;
    use crate::scsi::testing::{TestVolume, block_on, issuer};

    fn copy(from: &TestVolume, first: u64, blocks: u64, to: &TestVolume, at: u64) -> Copy<TestVolume> {
        let source = BlockRange::new(Lba(first), blocks).unwrap();
        Copy { from: from.clone(), source, to: to.clone(), at: Lba(at) }
    }

    /// Creates a volume whose blocks all differ.
    fn numbered(id: u128, size: BlockSize, blocks: u64) -> TestVolume {
        let store = TestVolume::new(id, size, blocks);
        store.fill(|at| (at as u64 / 512 * 7 + at as u64 / 5) as u8);
        store
    }

    #[test]
    fn overlapping_copies_behave_as_if_all_sources_were_read_first() {
        for (first, blocks, at) in [
            (0, 5000, 5000),
            (0, 5000, 1),
            (1, 5000, 0),
            (0, 5000, 2500),
            (2600, 5000, 0),
            (9, 4000, 9),
            (0, 1, 9),
        ] {
            let store = numbered(1, BlockSize::B512, 10_000);
            let before = store.bytes();
            block_on(copy(&store, first, blocks, &store, at).run(issuer(1), |_| true)).unwrap();
            let (from, to, len) = (first as usize * 512, at as usize * 512, blocks as usize * 512);
            let mut expected = before.clone();
            expected[to..to + len].copy_from_slice(&before[from..from + len]);
            assert!(store.bytes() == expected, "{first} {blocks} {at}");
        }
    }

    #[test]
    fn copies_are_offloaded_within_a_volume_and_buffered_between_volumes() {
        let (one, two) = (numbered(1, BlockSize::B512, 10_000), TestVolume::new(2, BlockSize::B4096, 2_000));
        block_on(copy(&one, 0, 4000, &one, 5000).run(issuer(1), |_| true)).unwrap();
        assert_eq!((one.count("copy"), one.count("read"), one.count("write")), (1, 0, 0));
        block_on(copy(&one, 8, 4096, &two, 3).run(issuer(1), |_| true)).unwrap();
        assert_eq!((one.count("read"), two.count("write")), (2, 2));
        assert!(two.bytes()[3 * 4096..][..4096 * 512] == one.bytes()[8 * 512..][..4096 * 512]);
    }

    #[test]
    fn a_copy_can_be_cancelled_and_reports_which_side_failed() {
        let (one, two) = (numbered(1, BlockSize::B512, 10_000), TestVolume::new(2, BlockSize::B512, 10_000));
        let reported = Cell::new(0);
        let stop = |bytes| {
            reported.set(reported.get() + bytes);
            false
        };
        let ended = block_on(copy(&one, 0, 8000, &two, 0).run(issuer(1), stop));
        assert_eq!((ended, reported.get()), (Err(CopyError::Cancelled), 1 << 20));
        let ended = block_on(copy(&one, 9_999, 2, &two, 0).run(issuer(1), |_| true));
        assert_eq!(ended, Err(CopyError::Source(VolumeError::OutOfRange)));
        let ended = block_on(copy(&one, 0, 2, &two, 9_999).run(issuer(1), |_| true));
        assert_eq!(ended, Err(CopyError::Destination(VolumeError::OutOfRange)));
        let ended = block_on(copy(&one, 0, 2, &two, u64::MAX).run(issuer(1), |_| true));
        assert_eq!(ended, Err(CopyError::Destination(VolumeError::OutOfRange)));
    }
}
