//! Merges copies of a record or batch that are all damaged. Its blocks have their own checksums, so damage costs only
//! the blocks that no copy has intact.

use std::ops::Range;

use ashlar_codec::crc32c;

use super::batch::{self, HEADER_BYTES};
use super::record::{Extent, FIXED_BYTES, Record};
use crate::ids::GRANULE_BYTES;

/// Fills the range `part` of `merged` from a copy in which it has the checksum `crc`. Returns false, and leaves it
/// unchanged, if there is none.
fn take_intact(merged: &mut [u8], copies: &[&[u8]], part: Range<usize>, crc: u32) -> bool {
    let intact = copies.iter().filter_map(|copy| copy.get(part.clone())).find(|bytes| crc32c(bytes) == crc);
    intact.zip(merged.get_mut(part)).map(|(intact, merged)| merged.copy_from_slice(intact)).is_some()
}

/// Returns the bytes of `record`, which was decoded from `source`, with each block from any of the `copies` that has it
/// intact. Other blocks are zeros. Returns `None` if a control operation is intact in no copy.
pub(crate) fn merge_record(record: &Record<'_>, source: &[u8], copies: &[&[u8]]) -> Option<Vec<u8>> {
    let mut merged = source[..FIXED_BYTES + record.extents_bytes()].to_vec();
    merged.resize(record.total_bytes(), 0);
    let mut has_controls = true;
    record.for_each(&mut Vec::new(), |extent, mut at| match extent {
        Extent::Data { checksums, .. } => {
            for checksum in checksums {
                let end = at + usize::from(checksum.granules) * GRANULE_BYTES;
                take_intact(&mut merged, copies, std::mem::replace(&mut at, end)..end, checksum.crc);
            }
        }
        Extent::Control { bytes, crc } => {
            has_controls &= take_intact(&mut merged, copies, at..at + bytes as usize, crc)
        }
        _ => {}
    });
    has_controls.then_some(merged)
}

/// Returns the batch at the start of `source`, padded to `align_bytes`, with each item from any of the `copies` that has
/// it intact. Returns `None` unless `source` has the valid header and descriptors of a batch for byte `at` of a segment.
pub(crate) fn merge_batch(source: &[u8], copies: &[&[u8]], at: usize, align_bytes: usize) -> Option<Vec<u8>> {
    let header = batch::peek(source)?;
    let mut merged = source.get(..header.bytes().next_multiple_of(align_bytes))?.to_vec();
    let items = batch::decode(&source[..HEADER_BYTES], &source[header.items_at()..]);
    for item in items.filter(|items| header.belongs_at(at, items))? {
        let start = (item.position as usize * GRANULE_BYTES).checked_sub(at)?;
        take_intact(&mut merged, copies, start..start + usize::from(item.granules) * GRANULE_BYTES, item.crc);
    }
    Some(merged)
}
