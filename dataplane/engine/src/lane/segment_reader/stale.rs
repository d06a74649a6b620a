//! Stale replicas as the last source of a repair.
//!
//! A replica that was left behind while its segment was open has a prefix of it. A segment has one writer, which
//! writes each offset once. A record or batch in a chunk of that writer's epoch is therefore the segment's own if its
//! tag and its checksums verify, and it ends within the sealed length.

use std::ops::Range;

use ashlar_env::Env;

use crate::chunks::{Chunk, ChunkStat, Chunks, Seal, heap_buffer};
use crate::ids::{SegmentId, SegmentKind, SegmentSecret};
use crate::lane::segment_reader::{PIECE_BYTES, SegmentReader, Unit};

impl<E: Env, C: Chunks> SegmentReader<E, C> {
    /// Reads the record or batch at byte `within.start` of a sealed segment from any stale replica in which it is
    /// intact and ends within that range.
    pub(super) async fn read_stale_unit(
        &self,
        segment: SegmentId,
        secret: SegmentSecret,
        kind: SegmentKind,
        within: Range<u32>,
    ) -> Option<Vec<u8>> {
        let segments = &self.base.segments;
        for chunk in segments.stale_chunks(segment) {
            let mut bytes = Vec::new();
            loop {
                let need = match self.check_unit(secret, kind, within.clone(), &bytes) {
                    Unit::Corrupt => break,
                    Unit::Short(need) => need,
                    Unit::Intact(total) => {
                        bytes.truncate(total);
                        return Some(bytes);
                    }
                };
                let from = within.start + bytes.len() as u32;
                let len = (need - bytes.len()).next_multiple_of(segments.align_bytes() as usize);
                let buf = heap_buffer(len.min(PIECE_BYTES)).await;
                let Ok(piece) = segments.with_timeout(chunk.read(from, buf)).await else { break };
                bytes.extend_from_slice(&segments.cipher().decrypted(segment, from, piece));
            }
        }
        None
    }

    /// Returns true if recovery must leave a chunk to the rebuild that replaces it, because the valid replicas may
    /// have undetected damage. It is open, so it cannot pass for a replica of a sealed segment, or it is complete
    /// and was excluded only because its store missed a takeover. A store that misses this one retains the same chunk.
    pub(crate) fn is_repair_source(&self, replica_index: u8, stat: &ChunkStat) -> bool {
        let (segment, kind) = (stat.id.segment, stat.id.kind);
        let segments = &self.base.segments;
        let is_complete = |seal: Seal| {
            segments
                .replica_set(segment)
                .iter()
                .any(|at| segments.sealed_on(segment, kind, at) <= Some(seal.length))
        };
        stat.sealed.is_none_or(is_complete)
            && stat.id == segments.find(segment, kind, replica_index)
            && segments.stale_chunk(segment, kind, replica_index).is_some()
    }
}
