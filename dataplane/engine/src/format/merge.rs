//! Merges copies of a record or batch that are all damaged. Its blocks have their own checksums, so damage costs only
//! the blocks that no copy has intact.

use std::ops::Range;

use super::batch;
use super::record::{Extent, HEADERS_BYTES_MAX, PAYLOAD_BYTES_MAX, Record, decode_header};
use crate::ids::{GRANULE_BYTES, SegmentSecret, TagKey};

/// Returns the header of the record at byte `at` of the log segment with `secret`. `rest` is the segment from there on. A
/// damaged header is taken from its copy in the next record, if the segment has that.
pub(crate) fn find_header(
    rest: &[u8],
    secret: SegmentSecret,
    at: u32,
    align_bytes: usize,
) -> Option<Record<'_>> {
    let decode = |skipped: usize| decode_header(&rest[skipped..], secret.at(at + skipped as u32)).ok();
    let end = rest.len().min(HEADERS_BYTES_MAX + PAYLOAD_BYTES_MAX + 1);
    let restore = || (align_bytes..end).step_by(align_bytes).find_map(decode)?.previous_header(secret.at(at));
    decode(0).or_else(restore).filter(|record| record.total_bytes() <= rest.len())
}

/// Fills the range `part` of `merged` from a copy in which it `is_intact`. Returns false, and leaves it
/// unchanged, if there is none.
fn take_intact(
    merged: &mut [u8],
    copies: &[&[u8]],
    part: Range<usize>,
    is_intact: impl Fn(&[u8]) -> bool,
) -> bool {
    let intact = copies.iter().filter_map(|copy| copy.get(part.clone())).find(|bytes| is_intact(bytes));
    intact.zip(merged.get_mut(part)).map(|(intact, merged)| merged.copy_from_slice(intact)).is_some()
}

/// Returns the bytes of `record`, with each block from any of the `copies` that has it intact. Other blocks are zeros.
/// Returns `None` if a control operation is intact in no copy.
pub(crate) fn merge_record(record: &Record<'_>, copies: &[&[u8]]) -> Option<Vec<u8>> {
    let mut merged = record.encoded().to_vec();
    merged.resize(record.total_bytes(), 0);
    take_intact(&mut merged, copies, record.copy_range(), |bytes| record.follows(bytes));
    let mut has_controls = true;
    record.for_each(&mut Vec::new(), |extent, mut at| match extent {
        Extent::Data { checksums, .. } => {
            for checksum in checksums {
                let end = at + usize::from(checksum.granules) * GRANULE_BYTES;
                take_intact(&mut merged, copies, std::mem::replace(&mut at, end)..end, |bytes| {
                    record.checksum_seed().checksum(bytes) == checksum.value
                });
            }
        }
        Extent::Control { bytes, checksum } => {
            has_controls &= take_intact(&mut merged, copies, at..at + bytes as usize, |it| {
                record.is_control(it, checksum)
            })
        }
        _ => {}
    });
    has_controls.then_some(merged)
}

/// Returns the batch at the start of `source`, padded to `align_bytes`, with each item from any of the `copies` that has
/// it intact. Returns `None` unless `source` has the valid header and descriptors of a batch for the place of `key`.
pub(crate) fn merge_batch(
    source: &[u8],
    copies: &[&[u8]],
    key: TagKey,
    align_bytes: usize,
) -> Option<Vec<u8>> {
    let (header, items) = batch::decode(source, key)?;
    let mut merged = source.get(..header.bytes().next_multiple_of(align_bytes))?.to_vec();
    for item in items {
        let start = (item.position as usize * GRANULE_BYTES).checked_sub(key.offset() as usize)?;
        let stored = start..start + usize::from(item.granules) * GRANULE_BYTES;
        take_intact(&mut merged, copies, stored, |bytes| {
            key.checksum_seed().checksum(bytes) == item.checksum
        });
    }
    Some(merged)
}
