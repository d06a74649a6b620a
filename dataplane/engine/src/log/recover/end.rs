//! Distinguishes the true end of the log from corruption of acknowledged records.

use ashlar_env::BufPool;
use ashlar_env::buf::{MAX_BYTES, PoolPlan};
use ashlar_env::join::join;

use super::walk::WalkedSegment;
use super::{RecoverError, Recovery};
use crate::chunks::{Chunk, ChunkStat, Chunks};
use crate::format::applied::Position;
use crate::format::record::{FIXED_BYTES, HEADER_BYTES_MAX, RecordError, decode_header};
use crate::ids::{ChunkId, SegmentKind};
use crate::salvage::read_skipping_bad_sectors;

/// The distance, in bytes, that is searched after the end if several replicas agree on it.
/// It covers the largest record and the header of the next one.
const AGREED_SEARCH_BYTES: u32 = 2 * MAX_BYTES as u32;

/// Maximum number of concurrent searches.
const CONCURRENT_PROBES: usize = 8;

/// The size of the reads of a search, in bytes. Each recovery takes fresh memory for them, which costs more than the I/O.
const SEARCH_STEP_BYTES: usize = 256 << 10;

/// A location to search for records.
struct Probe {
    replica_index: u8,
    id: ChunkId,
    offset: u32,
    /// True to search up to the end of the chunk; false to check only `offset`.
    to_end: bool,
}

impl<C: Chunks> Recovery<'_, C> {
    /// Searches for records after `end`. Fails if one proves that the record at `end` had been acknowledged.
    pub async fn check_end(&self, walked: &[WalkedSegment], end: &Position) -> Result<(), RecoverError> {
        let last = walked.last().expect("the walk has at least one segment");
        let (segment, at) = (last.segment, last.end);
        let corrupt = RecoverError::Corrupt { segment, at, length: at };
        if self.may_hide_record(last, end).await {
            return Err(corrupt);
        }

        for probes in self.probes_after_end(walked, last).await.chunks(CONCURRENT_PROBES) {
            if join(probes.iter().map(|probe| self.proves_loss(probe, end.sequence))).await.contains(&true) {
                return Err(corrupt);
            }
        }
        Ok(())
    }

    /// Returns true if part of a possible next record is unreadable. Without a second replica, recovery
    /// cannot tell whether that record was acknowledged.
    async fn may_hide_record(&self, last: &WalkedSegment, end: &Position) -> bool {
        if self.segments.is_replicated() || last.is_sealed {
            return false;
        }
        let (store, id) = (self.segments.store(0), self.segments.find(last.segment, SegmentKind::Log, 0));
        let Some(chunk) = store.open(id) else { return false };
        let (align, limit) = (self.segments.align_bytes(), store.info().chunk_bytes);
        let pool = BufPool::on_heap(PoolPlan { limits: [1, 1, 1, 1, 1] });
        let (mut bytes, mut need) = (Vec::new(), FIXED_BYTES);
        while bytes.len() < need {
            let at = last.end + bytes.len() as u32;
            let left = limit.saturating_sub(at);
            let length = ((need - bytes.len()).min(MAX_BYTES) as u32).next_multiple_of(align).min(left);
            if length == 0 {
                return false;
            }
            let cipher = (self.segments.cipher(), last.segment);
            if read_skipping_bad_sectors(&chunk, cipher, &pool, (at, length), align, &mut bytes).await
                != Ok(0)
            {
                return true;
            }
            need = match decode_header(&bytes, chunk.secret().at(last.end)) {
                Ok(next) if (next.header.sequence, next.header.previous) == (end.sequence, end.previous) => {
                    next.total_bytes()
                }
                Err(RecordError::Short { need }) => need,
                _ => return false,
            };
        }
        false
    }

    async fn probes_after_end(&self, walked: &[WalkedSegment], last: &WalkedSegment) -> Vec<Probe> {
        let mut probes = Vec::new();
        if !last.is_sealed {
            let (segment, offset) = (last.segment, last.end);
            let replica_set = last.members.and(self.reachable);
            probes.extend(replica_set.iter().map(|replica_index| {
                let id = self.segments.find(segment, SegmentKind::Log, replica_index);
                Probe { replica_index, id, offset, to_end: true }
            }));
        }
        // Missing records of an earlier epoch were dropped by the recovery that has decided on the last segment, or
        // has created it. After a salvage, that includes acknowledged records.
        let may_continue = |_, stat: &ChunkStat| {
            stat.id.kind == SegmentKind::Log && (stat.sealed.is_none() || stat.id.segment >= last.segment)
        };
        let chunks = self.segments.list(may_continue).await;
        let decision = self.coordinator.decision(self.segments.lane(), last.segment);
        let created =
            chunks.iter().filter(|(_, stat)| stat.id.segment == last.segment).map(|(_, stat)| stat.epoch);
        let epoch_min = created.min().max(decision.map(|decision| decision.epoch));
        for (replica_index, stat) in chunks.into_iter().filter(|(_, stat)| Some(stat.epoch) >= epoch_min) {
            let segment = stat.id.segment;
            let passed = walked.iter().any(|visited| visited.segment == segment);
            let later = stat.sealed.is_none() || segment > last.segment;
            if stat.id.kind == SegmentKind::Log && !passed && later && self.reachable.contains(replica_index)
            {
                probes.push(Probe { replica_index, id: stat.id, offset: 0, to_end: false });
            }
        }
        probes
    }

    /// Returns true if `probe` holds a record that was sent after record `sequence` had been acknowledged.
    async fn proves_loss(&self, probe: &Probe, sequence: u64) -> bool {
        let store = self.segments.store(probe.replica_index);
        let Some(chunk) = store.open(probe.id) else { return false };
        let align = self.segments.align_bytes() as usize;
        let sealed = store.stat(probe.id).and_then(|stat| stat.sealed);
        let mut limit = sealed.map_or(store.info().chunk_bytes, |seal| seal.length);
        if self.segments.replica_set(probe.id.segment).len() > 1 {
            limit = limit.min(probe.offset.saturating_add(AGREED_SEARCH_BYTES));
        }
        let step = if probe.to_end { SEARCH_STEP_BYTES } else { HEADER_BYTES_MAX } as u32;
        let pool = BufPool::on_heap(PoolPlan { limits: [1, 1, 1, 1, 1] });
        let (mut at, mut bytes, mut missing) = (probe.offset, Vec::new(), 0);
        // Without a second replica, the contents of an unreadable range are unknown.
        let is_unreplicated = !self.segments.is_replicated();
        while at < limit {
            let length = step.min(limit - at);
            // A header may start in the previously read range.
            let known = bytes.len();
            let cipher = (self.segments.cipher(), probe.id.segment);
            // An unreadable range is no evidence, but the data after it may be.
            match read_skipping_bad_sectors(&chunk, cipher, &pool, (at, length), align as u32, &mut bytes)
                .await
            {
                Ok(some) => missing += some,
                Err(_) => return is_unreplicated,
            }
            at += length;
            // Hosts have written most of these bytes, in this segment or in an earlier use of its slot. Only the tag
            // tells a record from their imitation of one.
            let bytes_start = at - bytes.len() as u32;
            let starts = (0..bytes.len().saturating_sub(FIXED_BYTES)).step_by(align);
            for from in starts.take(if probe.to_end { usize::MAX } else { 1 }) {
                if let Ok(record) =
                    decode_header(&bytes[from..], chunk.secret().at(bytes_start + from as u32))
                    && record.acknowledged_below() > sequence
                {
                    return true;
                }
            }
            if !probe.to_end {
                return false;
            }
            bytes.drain(..known);
        }
        // If nothing at all was readable, the device may be failing only transiently.
        is_unreplicated && missing > 0 && missing == limit - probe.offset
    }
}
