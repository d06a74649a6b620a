//! Tells the remains of an interrupted lane creation, which may be deleted, from a lane with data.

use std::collections::BTreeMap;

use crate::chunks::{Chunk, Chunks};
use crate::encryption::has_other_key;
use crate::format::record::{HEADER_BYTES_MAX, decode_header};
use crate::ids::{ChunkId, SegmentKind};
use crate::segment::{Segments, heap_buffer};

/// Returns false if the visible chunks are provably the remains of an interrupted lane creation, which logs no
/// record and seals at most an empty log segment. A log that was written with another key proves nothing.
pub(super) async fn may_hold_data<C: Chunks>(segments: &Segments<C>) -> bool {
    let chunks = segments.list();
    // For each open log segment, whether any replica could be read.
    let mut readable = BTreeMap::new();
    for (replica_index, stat) in &chunks {
        let is_log = stat.id.kind == SegmentKind::Log;
        match stat.sealed {
            Some(seal) if is_log && seal.length == 0 => {}
            Some(_) => return true,
            None if is_log || stat.id.kind == SegmentKind::Checkpoint => {
                let has_record = has_record(segments, *replica_index, stat.id).await;
                if has_record == Some(true) {
                    return true;
                }
                *readable.entry(stat.id.segment).or_insert(!is_log) |= has_record.is_some();
            }
            None => {}
        }
    }
    // Nothing is logged before the first checkpoint.
    readable.values().any(|is_readable| !is_readable)
        && chunks.iter().any(|(_, stat)| stat.id.kind == SegmentKind::Checkpoint)
}

/// Returns true if chunk `id` starts with a log record or has another key, and `None` if it cannot be read.
async fn has_record<C: Chunks>(segments: &Segments<C>, replica_index: u8, id: ChunkId) -> Option<bool> {
    let chunk = segments.store(replica_index).open(id)?;
    let buf = heap_buffer(HEADER_BYTES_MAX.min(segments.segment_bytes() as usize)).await;
    let bytes =
        segments.cipher().decrypted(id.segment, 0, segments.with_timeout(chunk.read(0, buf)).await.ok()?);
    let is_own =
        decode_header(&bytes).is_ok_and(|it| it.header.lane == id.lane && it.header.segment == id.segment);
    Some(is_own || has_other_key(id.lane, id.segment, &bytes))
}
