//! Tells the remains of an interrupted lane creation, which may be deleted, from a lane with data.

use crate::chunks::{Chunk, ChunkStat, Chunks};
use crate::encryption::{LaneCipher, has_other_key};
use crate::format::record::{HEADER_BYTES_MAX, decode_header};
use crate::ids::SegmentKind;
use crate::segment::{Segments, heap_buffer};

/// Returns true if the chunks on a visible store [may hold data](may_hold_data).
pub(super) async fn holds_data<C: Chunks>(segments: &Segments<C>) -> bool {
    for store in segments.visible().iter().map(|replica_index| segments.store(replica_index)) {
        if may_hold_data(store, segments.cipher(), &store.list(Some(segments.lane().key))).await {
            return true;
        }
    }
    false
}

/// Returns false if `chunks` are provably the remains of an interrupted lane creation, which logs no record
/// and seals at most an empty log segment. A log that was written with another key proves nothing.
pub(crate) async fn may_hold_data<C: Chunks>(store: &C, cipher: &LaneCipher, chunks: &[ChunkStat]) -> bool {
    let is_empty_log = |chunk: &ChunkStat| {
        chunk.id.kind == SegmentKind::Log && chunk.sealed.is_some_and(|seal| seal.length == 0)
    };
    if chunks.iter().any(|chunk| chunk.sealed.is_some() && !is_empty_log(chunk)) {
        return true;
    }
    let is_evidence = |chunk: &&ChunkStat| {
        matches!(chunk.id.kind, SegmentKind::Log | SegmentKind::Checkpoint) && chunk.sealed.is_none()
    };
    for stat in chunks.iter().filter(is_evidence) {
        let Some(chunk) = store.open(stat.id) else { return true };
        let buf = heap_buffer(HEADER_BYTES_MAX.min(store.info().chunk_bytes as usize)).await;
        let Ok(bytes) = chunk.read(0, buf).await else { return true };
        let bytes = cipher.decrypted(stat.id.segment, 0, bytes);
        if has_other_key(stat.id.lane, stat.id.segment, &bytes) {
            return true;
        }
        let header = decode_header(&bytes).map(|record| record.header);
        if header.is_ok_and(|header| header.lane == stat.id.lane && header.segment == stat.id.segment) {
            return true;
        }
    }
    false
}
