//! Stale replicas as the last source of a repair.
//!
//! A replica that was left behind while its segment was open has a prefix of it. A segment has one writer, which
//! writes each offset once. A record or batch in a chunk of that writer's epoch is therefore the segment's own if it
//! names the segment, its checksums verify, and it ends within the sealed length.

use std::ops::Range;

use ashlar_env::Env;

use super::repair::{PIECE_BYTES, Unit};
use crate::chunks::{Chunk, Chunks};
use crate::ids::{SegmentId, SegmentKind};
use crate::lane::Inner;
use crate::segment::heap_buffer;

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Reads the record or batch at byte `within.start` of a sealed segment from any stale replica in which it is
    /// intact and ends within that range.
    pub(super) async fn read_stale_unit(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        within: Range<u32>,
    ) -> Option<Vec<u8>> {
        let segments = &self.segments;
        for chunk in self.stale_chunks(segment, kind) {
            let mut bytes = Vec::new();
            loop {
                let need = match self.check_unit(segment, kind, within.clone(), &bytes) {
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

    /// Returns the reachable chunks of `segment` that are not in use, and have the epoch of a healthy replica.
    fn stale_chunks(&self, segment: SegmentId, kind: SegmentKind) -> Vec<C::Chunk> {
        let (segments, healthy) = (&self.segments, self.healthy_replicas(segment));
        let epoch_on = |at: u8| segments.store(at).stat(segments.find(segment, kind, at)).map(|it| it.epoch);
        let unused = segments.all().without(segments.absent()).without(segments.replica_set(segment));
        unused
            .iter()
            .filter(|at| healthy.iter().any(|valid| epoch_on(valid) == epoch_on(*at)))
            .filter_map(|at| segments.store(at).open(segments.find(segment, kind, at)))
            .filter(|chunk| !chunk.is_failing())
            .collect()
    }
}
