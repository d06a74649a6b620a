//! Validation that every volume applies to an operation before it accesses data.

use ashlar_env::VolumeError;
use ashlar_env::buf::MAX_BYTES;
use ashlar_env::units::{BlockRange, Lba};
use ashlar_env::volume::{BATCH_WRITES_MAX, Operation, VolumeInfo};

use crate::reservation::Access;

/// Maximum number of source ranges in one copy.
pub const COPY_SOURCES_MAX: usize = 256;

/// Maximum number of blocks in one copy.
pub const COPY_BLOCKS_MAX: u64 = 1 << 17;

/// Returns the access type to check against reservations, or `None` if the operation does its own checking.
#[must_use]
pub fn access(operation: &Operation) -> Option<Access> {
    use Operation as O;
    match operation {
        O::Read { .. } | O::Compare { .. } | O::Verify { .. } | O::Allocation { .. } => Some(Access::Read),
        // Write access implies read access, so one check covers operations that do both.
        O::Write { .. }
        | O::WriteBatch { .. }
        | O::Flush
        | O::WriteZeroes { .. }
        | O::Unmap { .. }
        | O::CompareAndWrite { .. }
        | O::CompareAndWritePart { .. }
        | O::Copy { .. }
        | O::CopyFrom { .. } => Some(Access::Write),
        O::CheckAccess(access) => Some(*access),
        O::Reserve(_) | O::ReserveNexus(_) | O::Barrier | O::Usage => None,
    }
}

/// Validates an operation's ranges and data lengths, and rejects writes to a read-only volume.
///
/// # Errors
/// [`VolumeError::Invalid`] for an empty or too long range, data of another length than their range, and a
/// copy or a batch that is beyond the limits or overlaps itself; [`VolumeError::OutOfRange`]; [`VolumeError::ReadOnly`].
pub fn check(info: &VolumeInfo, operation: &Operation) -> Result<(), VolumeError> {
    use Operation as O;
    match operation {
        O::Read { range } => check_transfer(info, *range, &[]),
        O::Write { range, data, .. } => {
            check_transfer(info, *range, &[data.len()])?;
            check_writable(info)
        }
        O::WriteBatch { ranges, data, .. } => {
            check_batch(info, ranges, data.len())?;
            check_writable(info)
        }
        O::Compare { range, expected } => check_transfer(info, *range, &[expected.len()]),
        O::CompareAndWrite { range, expected, data, .. }
        | O::CompareAndWritePart { range, expected, data, .. } => {
            check_transfer(info, *range, &[expected.len(), data.len()])?;
            check_writable(info)
        }
        O::Verify { range } | O::Allocation { range } => within(info, *range),
        O::WriteZeroes { range, .. } => {
            within(info, *range)?;
            check_writable(info)
        }
        O::Unmap { ranges } => {
            ranges.iter().try_for_each(|range| within(info, *range))?;
            check_writable(info)
        }
        O::Copy { sources, to, .. } => {
            copy(info, sources, *to)?;
            check_writable(info)
        }
        O::CopyFrom { source, to, .. } => {
            if source.blocks() > COPY_BLOCKS_MAX {
                return Err(VolumeError::Invalid);
            }
            within(info, BlockRange::new(*to, source.blocks()).ok_or(VolumeError::OutOfRange)?)?;
            check_writable(info)
        }
        O::Flush | O::Reserve(_) | O::ReserveNexus(_) | O::CheckAccess(_) | O::Barrier | O::Usage => Ok(()),
    }
}

/// Checks that `range` lies within the volume's current size.
///
/// # Errors
/// [`VolumeError::Invalid`] if the range is empty, [`VolumeError::OutOfRange`] if it ends beyond the volume.
pub fn within(info: &VolumeInfo, range: BlockRange) -> Result<(), VolumeError> {
    if range.blocks() == 0 {
        return Err(VolumeError::Invalid);
    }
    if range.end().0 > info.blocks { Err(VolumeError::OutOfRange) } else { Ok(()) }
}

fn check_transfer(info: &VolumeInfo, range: BlockRange, lengths: &[usize]) -> Result<(), VolumeError> {
    within(info, range)?;
    // The volume's size in bytes fits in 64 bits, so this cannot overflow.
    let bytes = range.blocks() << info.block_size.shift();
    let fits = bytes <= MAX_BYTES as u64 && lengths.iter().all(|&len| len as u64 == bytes);
    if fits { Ok(()) } else { Err(VolumeError::Invalid) }
}

fn check_batch(info: &VolumeInfo, ranges: &[BlockRange], data_bytes: usize) -> Result<(), VolumeError> {
    if ranges.is_empty() || ranges.len() > BATCH_WRITES_MAX || data_bytes > MAX_BYTES {
        return Err(VolumeError::Invalid);
    }
    let mut bytes = 0_u64;
    for (nth, range) in ranges.iter().enumerate() {
        within(info, *range)?;
        if ranges[..nth].iter().any(|earlier| earlier.overlaps(*range)) {
            return Err(VolumeError::Invalid);
        }
        // Disjoint ranges are no larger than the volume, whose size in bytes fits in 64 bits.
        bytes += range.blocks() << info.block_size.shift();
    }
    if bytes == data_bytes as u64 { Ok(()) } else { Err(VolumeError::Invalid) }
}

fn check_writable(info: &VolumeInfo) -> Result<(), VolumeError> {
    if info.read_only { Err(VolumeError::ReadOnly) } else { Ok(()) }
}

fn copy(info: &VolumeInfo, sources: &[BlockRange], to: Lba) -> Result<(), VolumeError> {
    if sources.is_empty() || sources.len() > COPY_SOURCES_MAX {
        return Err(VolumeError::Invalid);
    }
    let mut blocks = 0_u64;
    for source in sources {
        within(info, *source)?;
        blocks = blocks.checked_add(source.blocks()).ok_or(VolumeError::Invalid)?;
    }
    if blocks > COPY_BLOCKS_MAX {
        return Err(VolumeError::Invalid);
    }
    let target = BlockRange::new(to, blocks).ok_or(VolumeError::OutOfRange)?;
    within(info, target)?;
    if sources.iter().any(|source| source.overlaps(target)) {
        return Err(VolumeError::Invalid);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use ashlar_env::buf::Buf;
    use ashlar_env::disk::Durability;
    use ashlar_env::units::{BlockSize, VolumeId};

    use super::*;

    fn info() -> VolumeInfo {
        VolumeInfo {
            id: VolumeId(uuid::Uuid::nil()),
            block_size: BlockSize::B512,
            blocks: 1 << 20,
            read_only: false,
            volatile_cache: true,
            thin: false,
            unmap_granularity_blocks: 0,
            preferred_write_blocks: 1,
            atomic_write_blocks: 1,
            atomic_boundary_blocks: 0,
        }
    }

    fn range(first: u64, blocks: u64) -> BlockRange {
        BlockRange::new(Lba(first), blocks).unwrap()
    }

    fn write(range: BlockRange, len: usize) -> Operation {
        Operation::Write { range, data: Buf::zeroes(len), durability: Durability::Cached }
    }

    fn batch(ranges: &[BlockRange], len: usize) -> Operation {
        Operation::WriteBatch {
            ranges: ranges.into(),
            data: Buf::zeroes(len),
            durability: Durability::Cached,
        }
    }

    fn copy(sources: &[BlockRange], to: u64) -> Operation {
        Operation::Copy { sources: sources.into(), to: Lba(to), durability: Durability::Cached }
    }

    #[test]
    fn invalid_operations_get_the_right_error() {
        let end = 1 << 20;
        let too_many: Vec<_> = (0..=BATCH_WRITES_MAX as u64).map(|first| range(first, 1)).collect();
        let cases = [
            (batch(&[range(9, 1), range(7, 2)], 1536), Ok(())),
            (batch(&[range(9, 1), range(7, 2)], 1024), Err(VolumeError::Invalid)),
            (batch(&[range(8, 1), range(7, 2)], 1536), Err(VolumeError::Invalid)),
            (batch(&[range(9, 1), range(7, 0)], 512), Err(VolumeError::Invalid)),
            (batch(&[range(9, 1), range(end, 1)], 1024), Err(VolumeError::OutOfRange)),
            (batch(&[], 0), Err(VolumeError::Invalid)),
            (batch(&too_many, too_many.len() * 512), Err(VolumeError::Invalid)),
            (write(range(0, 2), 1024), Ok(())),
            (write(range(end - 2, 2), 1024), Ok(())),
            (write(range(end - 1, 2), 1024), Err(VolumeError::OutOfRange)),
            (write(range(u64::MAX, 0), 0), Err(VolumeError::Invalid)),
            (write(range(u64::MAX - 1, 1), 512), Err(VolumeError::OutOfRange)),
            (write(range(0, 2), 1023), Err(VolumeError::Invalid)),
            (Operation::Read { range: range(0, 2048) }, Ok(())),
            (Operation::Read { range: range(0, 2049) }, Err(VolumeError::Invalid)),
            (Operation::Verify { range: range(0, end) }, Ok(())),
            (Operation::Verify { range: range(0, end + 1) }, Err(VolumeError::OutOfRange)),
            (Operation::Unmap { ranges: Box::new([range(0, 1), range(9, 0)]) }, Err(VolumeError::Invalid)),
            (copy(&[range(0, 8), range(0, 8)], 8), Ok(())),
            (copy(&[range(0, 8), range(20, 1)], 7), Err(VolumeError::Invalid)),
            (copy(&[range(0, 8)], end - 7), Err(VolumeError::OutOfRange)),
            (copy(&[range(0, 8)], u64::MAX - 7), Err(VolumeError::OutOfRange)),
            (copy(&[], 0), Err(VolumeError::Invalid)),
            (copy(&[range(0, COPY_BLOCKS_MAX), range(0, 1)], 1 << 19), Err(VolumeError::Invalid)),
        ];
        for (operation, expected) in cases {
            assert_eq!(check(&info(), &operation), expected, "{operation:?}");
        }
    }

    #[test]
    fn a_read_only_volume_rejects_writes() {
        let info = VolumeInfo { read_only: true, ..info() };
        assert_eq!(check(&info, &write(range(0, 1), 512)), Err(VolumeError::ReadOnly));
        assert_eq!(check(&info, &copy(&[range(0, 1)], 1)), Err(VolumeError::ReadOnly));
        assert_eq!(check(&info, &Operation::Read { range: range(0, 1) }), Ok(()));
        assert_eq!(check(&info, &Operation::Flush), Ok(()));
    }
}
