//! Reads that tolerate unreadable sectors.
//!
//! Recovery reads ahead in large I/Os. One unreadable sector must not hide the valid data around it, or
//! recovery would mistake it for the end of the log.

use ashlar_env::BufPool;
use ashlar_env::disk::DiskError;

use crate::chunks::{Chunk, StoreError};
use crate::encryption::LaneCipher;
use crate::ids::SegmentId;

/// Number of unreadable ranges after which failed reads are no longer split. Each may take the device
/// seconds.
const BAD_RANGES_MAX: usize = 32;

/// Reads `length` bytes at offset `at` of `chunk`, both multiples of `align`, and decrypts them into `bytes`.
/// Substitutes zeros for ranges with medium errors and returns their total size in bytes. `pool` must have a
/// buffer of `length` bytes.
///
/// # Errors
/// Any error other than a medium error. `bytes` may have grown.
pub async fn read_skipping_bad_sectors<K: Chunk>(
    chunk: &K,
    (cipher, segment): (&LaneCipher, SegmentId),
    pool: &BufPool,
    (at, length): (u32, u32),
    align: u32,
    bytes: &mut Vec<u8>,
) -> Result<u32, StoreError> {
    // A stack of the ranges that remain to be read.
    let mut ranges = vec![(at, length)];
    let mut bad_ranges = 0;
    let mut unreadable_bytes = 0;
    while let Some((at, length)) = ranges.pop() {
        let error = match chunk.read(at, pool.alloc(length as usize).await).await {
            Ok(read) => {
                bytes.extend_from_slice(&cipher.decrypted(segment, at, read));
                continue;
            }
            Err(error) => error,
        };
        if !matches!(error, StoreError::Disk(DiskError::Medium(_))) {
            return Err(error);
        }
        if length > align && bad_ranges < BAD_RANGES_MAX {
            let half = (length / 2).next_multiple_of(align);
            ranges.extend([(at + half, length - half), (at, half)]);
        } else {
            bad_ranges += 1;
            unreadable_bytes += length;
            bytes.resize(bytes.len() + length as usize, 0);
        }
    }
    Ok(unreadable_bytes)
}
