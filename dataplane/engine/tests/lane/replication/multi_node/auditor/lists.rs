//! Derives the chunk lists of a lane record from the disks, and compares the listed chunks with each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_codec::data_checksum;
use ashlar_engine::format::applied::Position;
use ashlar_engine::format::checkpoint::{Checkpoint, CheckpointAddress, SegmentRecord};
use ashlar_engine::format::lane_record::{LaneRecord, Root, Run, RunEnd};
use ashlar_engine::format::record::Record;
use ashlar_engine::format::stripe::{StripeRecord, StripeSource};
use ashlar_engine::ids::{ChunkId, CreationNumber, SegmentId, SegmentKind};

use super::disks::{Scan, Stored};
use crate::harness::world::LANE;

/// A segment or a stripe that a lane record lists.
pub struct List {
    /// The number of the segment or the stripe.
    pub segment: SegmentId,
    pub chunks: Vec<ChunkId>,
    /// The number of bytes that each chunk must have.
    length: u32,
    /// The offset of the tail that a postponed switch has accepted in place. An absent replica may lack that tail, which
    /// `docs/design/log.md` lists as a difference from the models.
    postponed_tail: Option<u32>,
    /// True if the run continues beyond `length`, although no chunk has a record there.
    is_cut_off: bool,
    /// The stripe, if the chunks are shards.
    stripe: Option<Arc<StripeRecord>>,
    /// The recorded checksum of the ciphertext.
    checksum: Option<u32>,
}

impl List {
    const fn new(segment: SegmentId, chunks: Vec<ChunkId>, length: u32) -> Self {
        Self {
            segment,
            chunks,
            length,
            postponed_tail: None,
            is_cut_off: false,
            stripe: None,
            checksum: None,
        }
    }

    fn of_entry(entry: &SegmentRecord) -> Self {
        if let Some(StripeSource { stripe, stores, .. }) = &entry.stripe {
            let id = |(index, creation)| {
                ChunkId::shard(LANE.shards(), stripe.number, index, stores[usize::from(index)], creation)
            };
            let shards = Self::new(stripe.number, entry.chunks.iter().map(id).collect(), stripe.length);
            return Self { stripe: Some(Arc::clone(stripe)), ..shards };
        }
        let id =
            |(index, creation)| ChunkId { creation, ..ChunkId::original(LANE, entry.id, entry.kind, index) };
        let replicas = Self::new(entry.id, entry.chunks.iter().map(id).collect(), entry.sealed.unwrap_or(0));
        Self { checksum: entry.checksum, ..replicas }
    }

    /// Returns the number of chunks from which all data can be read.
    pub fn chunks_needed(&self) -> usize {
        self.stripe.as_ref().map_or(1, |stripe| stripe.code.data())
    }

    /// Checks invariant 1 for the chunks that are not `damaged`. Reads their data unless all have been `verified` to this length.
    pub fn verify(
        &self,
        scan: &Scan<'_>,
        verified: &mut BTreeMap<ChunkId, u32>,
        damaged: &mut BTreeSet<ChunkId>,
    ) -> Result<(), String> {
        let length = self.length;
        let mut chunks = Vec::new();
        for &id in self.chunks.iter().filter(|id| !damaged.contains(id)) {
            let may_be_open = id.creation == CreationNumber::ORIGINAL && self.stripe.is_none();
            let is_whole =
                |chunk: &&Stored| chunk.slot.seal.map_or(may_be_open, |seal| seal.length >= length);
            let chunk = scan.with_id(id).find(is_whole);
            chunks.push(chunk.ok_or_else(|| format!("{id:?} is listed before it is durable and complete"))?);
        }
        if self.is_cut_off && !chunks.is_empty() {
            return Err(format!("no listed chunk of {:?} has the record at byte {length}", self.segment));
        }
        // A segment gets its checksum only after its last byte, so that checksum counts as one further byte.
        let extent = length + u32::from(self.checksum.is_some());
        if chunks.iter().all(|chunk| verified.get(&chunk.id()).is_some_and(|done| *done >= extent)) {
            return Ok(());
        }
        if let Some(stripe) = &self.stripe {
            for shard in chunks {
                let (id, bytes) = (shard.id(), scan.read_stored(shard, 0, length as usize));
                if data_checksum(0, &bytes) != stripe.checksums[usize::from(id.shard_index())] {
                    return Err(format!("{id:?} does not have the checksum that its stripe records"));
                }
                verified.insert(id, length);
            }
            return Ok(());
        }
        let contents: Vec<_> = chunks.iter().map(|it| (it, scan.read(it, 0, length as usize))).collect();
        let Some((first, expected)) = contents.iter().find(|(chunk, bytes)| chunk.is_valid(bytes)) else {
            return Err(format!("no listed chunk of {:?} is valid up to byte {length}", self.segment));
        };
        if self
            .checksum
            .is_some_and(|it| it != data_checksum(0, &scan.read_stored(first, 0, length as usize)))
        {
            return Err(format!("{:?} does not have the checksum that the table records", first.id()));
        }
        for (chunk, bytes) in &contents {
            let id = chunk.id();
            if bytes == expected {
                verified.insert(id, extent);
                continue;
            }
            let at = bytes.iter().zip(expected).take_while(|(one, other)| one == other).count();
            if self.postponed_tail.is_none_or(|tail| at < tail as usize) {
                return Err(format!("{id:?} differs from {:?} at byte {at} of {length}", first.id()));
            }
            damaged.insert(id);
        }
        Ok(())
    }
}

/// What a root lists.
pub struct Table {
    pub root: Root,
    /// The segments of the segment table, and those with the records of the checkpoint.
    pub lists: Vec<List>,
    /// The start of the replay.
    position: Position,
}

impl Table {
    /// Returns `None` if no disk has one of the records that make up the checkpoint.
    pub fn read(scan: &Scan<'_>, root: Root) -> Option<Self> {
        let mut lists = Vec::new();
        // The segments with checkpoints have no recorded list. Each chunk that has a record counts as listed.
        let mut read = |(segment, offset): CheckpointAddress| {
            let chunks = scan.chunks.iter().filter(|chunk| chunk.id().segment == segment);
            let (chunks, mut records): (_, Vec<Checkpoint>) =
                chunks.filter_map(|chunk| Some((chunk.id(), scan.checkpoint(chunk, offset)?))).unzip();
            lists.push(List::new(segment, chunks, 0));
            records.pop()
        };
        let newest = read((root.segment, root.offset))?;
        for address in newest.earlier_deltas {
            read(address)?;
        }
        let mut table = BTreeMap::new();
        for address in newest.table_parts.iter().map(|part| part.address).chain(newest.parts) {
            table.extend(read(address)?.segments.into_iter().map(|entry| (entry.id, entry)));
        }
        table.extend(newest.segments.into_iter().map(|entry| (entry.id, entry)));
        newest.removed_segments.iter().for_each(|id| drop(table.remove(id)));
        lists.extend(table.values().map(List::of_entry).filter(|list| !list.chunks.is_empty()));
        Some(Self { root, lists, position: newest.position })
    }

    /// Returns the segments of the runs of `record`, from the start of the replay.
    pub fn runs(&self, scan: &Scan<'_>, record: &LaneRecord) -> Vec<List> {
        let (mut lists, mut at) = (Vec::new(), self.position);
        let first = record.runs.partition_point(|run| run.first <= at.segment).saturating_sub(1);
        for run in &record.runs[first..] {
            if run.first > at.segment {
                at = Position { segment: run.first, offset: 0, ..at };
            }
            let walked = walk(scan, run, &mut at);
            let is_cut_off = walked.last().is_some_and(|list| list.is_cut_off);
            lists.extend(walked);
            if is_cut_off {
                break;
            }
        }
        lists
    }
}

/// Returns the segments of `run` from `at` on, and advances `at` to the end of the longest chain of records.
fn walk(scan: &Scan<'_>, run: &Run, at: &mut Position) -> Vec<List> {
    let list_from = |at: &Position| {
        let id = |index| ChunkId::original(LANE, at.segment, SegmentKind::Log, index);
        List::new(at.segment, run.replicas.iter().map(id).collect(), at.offset)
    };
    let is_at_end = |at: &Position| match run.end {
        RunEnd::Open { limit, .. } => limit == Some(at.sequence),
        RunEnd::Ended { segment, length } => (segment, length) == (at.segment, at.offset),
    };
    let mut lists = vec![list_from(at)];
    // For each record: its sequence number, its index in `lists`, and its bytes in that segment.
    let mut records = Vec::new();
    let mut acknowledged_below = at.sequence;
    while !is_at_end(at) {
        let decode = |record: &Record<'_>, _: &[u8]| {
            let fields = (record.total_bytes() as u32, record.acknowledged_below(), record.next());
            (record.header.sequence == at.sequence).then_some(fields)
        };
        let found = (lists[lists.len() - 1].chunks.iter().flat_map(|id| scan.with_id(*id)))
            .find_map(|chunk| scan.record(chunk, at.offset, decode).flatten());
        let Some((bytes, proven, next)) = found else { break };
        records.push((at.sequence, lists.len() - 1, at.offset..at.offset + bytes));
        acknowledged_below = proven.max(acknowledged_below);
        *at = Position { offset: at.offset + bytes, sequence: at.sequence + 1, ..*at };
        if let Some(segment) = next {
            *at = Position { segment, offset: 0, ..*at };
            lists.push(list_from(at));
        }
    }
    // All replicas of an open run have the records below its floor, and those that a later record shows as acknowledged.
    let (required_below, is_complete) = match run.end {
        RunEnd::Open { floor, .. } => (floor.max(acknowledged_below), at.sequence >= floor),
        RunEnd::Ended { .. } => (at.sequence, is_at_end(at)),
    };
    for (sequence, nth, bytes) in records.into_iter().filter(|(sequence, ..)| *sequence < required_below) {
        lists[nth].length = bytes.end;
        if sequence >= acknowledged_below && matches!(run.end, RunEnd::Open { limit: Some(_), .. }) {
            lists[nth].postponed_tail.get_or_insert(bytes.start);
        }
    }
    lists.last_mut().expect("a run has a segment").is_cut_off = !is_complete;
    lists
}
