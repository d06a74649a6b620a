//! Tells the remains of an interrupted lane creation, which may be deleted, from a lane with data.

use std::collections::{BTreeMap, BTreeSet};

use crate::chunks::{Chunk, ChunkStat, Chunks, StoreError, heap_buffer};
use crate::encryption::has_other_key;
use crate::format::record::{HEADER_BYTES_MAX, decode_header};
use crate::ids::SegmentKind;
use crate::segment::Segments;

/// The highest sequence number of a log record that the creation of a lane writes. A creation logs the marker
/// of its checkpoint, and a second marker if a replica fails. The first operation comes after the first
/// marker, so a marker that follows an operation has a higher number.
const CREATION_RECORDS_MAX: u64 = 2;

/// Returns false if the visible chunks are provably the remains of an interrupted lane creation, which logs only
/// markers. A log that was written with another key proves nothing.
pub(super) async fn may_hold_data<C: Chunks>(segments: &Segments<C>) -> bool {
    let chunks = segments.list(|_, _| true).await;
    // For each epoch: its first log segment that may have records, and whether any replica of that segment
    // could be read. One readable replica suffices, because a log that has continued has a record there that
    // names the next segment.
    let mut first_segments = BTreeMap::new();
    for (store_number, stat) in &chunks {
        let segment = stat.id.segment;
        let kind = stat.id.kind;
        match (kind, stat.sealed) {
            // An empty log segment has no data.
            (SegmentKind::Log, Some(seal)) if seal.length == 0 => {}
            (SegmentKind::Log, _) | (SegmentKind::Checkpoint, None) => {
                let has_record = has_record(segments, *store_number, stat).await;
                if has_record == Some(true) {
                    return true;
                }
                if kind == SegmentKind::Log {
                    let first = first_segments.entry(stat.epoch).or_insert((segment, false));
                    if segment <= first.0 {
                        *first = (segment, has_record.is_some() || *first == (segment, true));
                    }
                }
            }
            // A creation neither fills a segment nor compacts one.
            (_, Some(_)) | (SegmentKind::Relocated, None) => return true,
            (SegmentKind::Map | SegmentKind::Shard, None) => {}
        }
    }
    // An unreadable log may have data, but only if a checkpoint exists: nothing is logged before the first.
    let is_unreadable = first_segments.values().any(|(_, is_readable)| !is_readable)
        && chunks.iter().any(|(_, stat)| stat.id.kind == SegmentKind::Checkpoint);
    is_unreadable || segments.stripes().last_number(0).await > 0
}

/// Deletes the remains of an interrupted creation.
///
/// A log chunk on a failed device cannot be deleted, and may be unreadable. The other replicas of its segment
/// are therefore retained, so that the next [`may_hold_data`] can still see that the segment has no data. The
/// lane deletes them once it is open.
pub(super) async fn delete_remains<C: Chunks>(segments: &Segments<C>) -> Result<(), StoreError> {
    let mut chunks = segments.list(|_, _| true).await;
    let is_stuck = |(store_number, stat): &&(u8, ChunkStat)| {
        let chunk = segments.store(*store_number).open(stat.id);
        stat.id.kind == SegmentKind::Log && chunk.is_none_or(|chunk| chunk.is_failing())
    };
    let retained: BTreeSet<_> = chunks.iter().filter(is_stuck).map(|(_, stat)| stat.id.segment).collect();
    chunks.retain(|(_, stat)| !retained.contains(&stat.id.segment));
    segments.delete_chunks(&chunks, segments.epoch()).await
}

/// Returns true if a chunk has a log record that no creation writes, or has another key. Returns `None` if it is open and
/// cannot be read.
async fn has_record<C: Chunks>(segments: &Segments<C>, store_number: u8, stat: &ChunkStat) -> Option<bool> {
    let chunk = segments.store(store_number).open(stat.id)?;
    let length = stat.sealed.map_or(segments.segment_bytes(), |seal| seal.length) as usize;
    let buf = heap_buffer(length.min(2 * HEADER_BYTES_MAX)).await;
    let Ok(read) = segments.with_timeout(chunk.read(0, buf)).await else { return stat.sealed.map(|_| true) };
    let bytes = segments.cipher().decrypted(stat.id.segment, 0, read);
    // A sealed chunk was written completely, so bytes that do not decode may be a damaged record. In an open
    // chunk, they are the unwritten rest.
    let has_record_at = |at: usize| match decode_header(&bytes[at..], chunk.secret().at(at as u32)) {
        Ok(record) => record.marker().is_none() || record.header.sequence > CREATION_RECORDS_MAX,
        Err(_) => stat.sealed.is_some(),
    };
    let mut offsets = (0..bytes.len()).step_by(segments.align_bytes() as usize);
    Some(offsets.any(has_record_at) || has_other_key(chunk.secret(), &bytes))
}
