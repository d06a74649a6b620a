//! Reading the runs of a lane record, from a position to the end of the log.

use std::collections::VecDeque;

use ashlar_env::Buf;

use super::RecoverError;
use super::end::{check_end, find_header_copy};
use super::scan::{Chain, Scan, replay};
use crate::chunks::{Chunk, Chunks};
use crate::format::applied::{Event, Position};
use crate::format::lane_record::{LaneRecord, Run, RunEnd};
use crate::format::record::{BlockChecksum, Extent, Record, decode_header, stored_bytes, verify_payload};
use crate::ids::{SegmentId, SegmentKind, StoreSet, TagKey};
use crate::log::{BlockNumbers, Op, Planted};
use crate::segment::Segments;

/// A log that has been read to its end, and not changed.
pub(crate) struct ReadLog<C: Chunks> {
    pub(super) segments: Segments<C>,
    pub(super) planted: Planted,
    pub(super) record: LaneRecord,
    pub(super) walked: Vec<WalkedSegment>,
    /// The position after the last record that is known to be acknowledged.
    pub(super) acknowledged: Position,
    /// The position at which the switch ends the log. No operation lies between it and `acknowledged`.
    pub(super) tail_start: Position,
    /// The encoded headers of the records before these two positions, or nothing if the checkpoint covers that record.
    acknowledged_header: Vec<u8>,
    pub(super) tail_start_header: Vec<u8>,
    /// The operations after `tail_start`, which have not been reported.
    pub(super) tail: Vec<Op>,
    /// The position after the last record that was found.
    pub(super) end: Position,
    /// The replicas of the segment of `end` that were working when the walk reached `end`.
    pub(super) seen: StoreSet,
    /// True if the log has a marker that is newer than `record`.
    pub(super) has_newer_marker: bool,
    /// True if the takeover has found [`Self::is_root_undisputed`].
    pub(super) may_sweep: bool,
    /// The records after `acknowledged`.
    tail_records: VecDeque<TailRecord>,
    /// The number of walked segments that have been reported.
    pub(super) reported: usize,
}

impl<C: Chunks> ReadLog<C> {
    /// Calls `each` with the events of the tail at its present addresses, and returns the floor that includes its operations.
    /// If `is_binding`, treats the tail as acknowledged from now on, and the caller must commit that floor.
    pub(super) fn apply_tail(self, is_binding: bool, each: &mut dyn FnMut(Event<'_>)) -> (Self, u64) {
        let mut walk = Walk { log: self, each, is_salvage: false, checksums: Vec::new() };
        let mut records = std::mem::take(&mut walk.log.tail_records);
        // An absent replica may have every write, and lack only a final empty record.
        while records.pop_back_if(|last| !last.decode().has_operations()).is_some() {}
        let floor = walk.log.acknowledged.sequence + records.len() as u64;
        for record in &records {
            if is_binding {
                walk.replay(record.at, &record.decode(), &record.bytes);
                walk.log.start_tail();
                walk.log.tail.clear();
            } else {
                walk.report(record.at, &record.decode(), &record.bytes);
            }
        }
        (walk.log, floor)
    }

    /// Lets the tail start after the records that have been replayed so far.
    fn start_tail(&mut self) {
        self.tail_start = self.acknowledged;
        self.tail_start_header.clone_from(&self.acknowledged_header);
    }
}

/// A segment of a run.
pub(super) struct WalkedSegment {
    pub segment: SegmentId,
    /// The replicas of its run that are present.
    pub present: StoreSet,
    /// The length of its acknowledged records, in bytes.
    pub length: u32,
    /// The last acknowledged record that was read, or else the first of the tail. A replica that has it reaches `length`.
    pub witness: Option<Chain>,
}

/// A record that is not known to be acknowledged.
struct TailRecord {
    at: Chain,
    bytes: Vec<u8>,
    key: TagKey,
}

impl TailRecord {
    fn decode(&self) -> Record<'_> {
        decode_header(&self.bytes, self.key).expect("the record was decoded before")
    }
}

/// Reads the runs of `record` from position `from` on, and calls `each` with the events before the tail. Registers their
/// segments in `segments`. Writes and commits nothing.
///
/// # Errors
/// [`RecoverError`] if the stores that are visible do not show every acknowledged record.
pub(crate) async fn read_log<C: Chunks>(
    segments: &Segments<C>,
    record: LaneRecord,
    from: Position,
    planted: Planted,
    each: &mut dyn FnMut(Event<'_>),
) -> Result<ReadLog<C>, RecoverError> {
    let mut walk = Walk::new(segments, record, from, planted, each)?;
    walk.read_runs().await?;
    walk.report_segments_to(walk.log.tail_start.segment);
    for record in walk.log.tail_records.iter().filter(|_| !planted.drop_tail()) {
        push_operations(&record.decode(), &record.bytes, &mut walk.log.tail);
    }
    Ok(walk.log)
}

/// Returns `record` with a log that ends where the visible stores first lack a record, even an acknowledged one.
///
/// # Errors
/// [`RecoverError::Interrupted`] if a store fails meanwhile; [`RecoverError::Missing`] if none has the first segment.
pub(crate) async fn salvage_log<C: Chunks>(
    segments: &Segments<C>,
    record: LaneRecord,
    from: Position,
) -> Result<LaneRecord, RecoverError> {
    let mut ignore = |_: Event<'_>| {};
    let mut walk = Walk::new(segments, record, from, Planted::default(), &mut ignore)?;
    walk.is_salvage = true;
    match walk.read_runs().await {
        Err(error @ RecoverError::Interrupted { .. }) => return Err(error),
        Err(error @ RecoverError::Missing { .. }) if walk.log.end.offset > 0 => return Err(error),
        _ => {}
    }
    let mut record = walk.log.record.ending_at(segments.next_version(), walk.log.end);
    // The operator has given up the other replicas, so no takeover may wait for their copy of a damaged block.
    for walked in walk.log.walked.iter().filter(|walked| !walked.present.is_empty()) {
        if let Some(run) = record.runs.iter_mut().rfind(|run| run.first <= walked.segment) {
            run.replicas = run.replicas.and(walked.present);
        }
    }
    Ok(record)
}

struct Walk<'a, C: Chunks> {
    log: ReadLog<C>,
    each: &'a mut dyn FnMut(Event<'_>),
    is_salvage: bool,
    checksums: Vec<BlockChecksum>,
}

impl<'a, C: Chunks> Walk<'a, C> {
    fn new(
        segments: &Segments<C>,
        record: LaneRecord,
        from: Position,
        planted: Planted,
        each: &'a mut dyn FnMut(Event<'_>),
    ) -> Result<Self, RecoverError> {
        if !record.is_valid() || from.segment < record.runs[0].first {
            return Err(RecoverError::Missing { segment: from.segment });
        }
        let log = ReadLog {
            segments: segments.clone(),
            planted,
            record,
            walked: Vec::new(),
            acknowledged: from,
            tail_start: from,
            acknowledged_header: Vec::new(),
            tail_start_header: Vec::new(),
            tail: Vec::new(),
            end: from,
            seen: StoreSet::EMPTY,
            has_newer_marker: false,
            may_sweep: false,
            tail_records: VecDeque::new(),
            reported: 0,
        };
        Ok(Self { log, each, is_salvage: false, checksums: Vec::new() })
    }

    async fn read_runs(&mut self) -> Result<(), RecoverError> {
        let runs = self.log.record.runs.clone();
        let first = runs.partition_point(|run| run.first <= self.log.end.segment) - 1;
        for (nth, run) in runs[first..].iter().enumerate() {
            if nth > 0 {
                self.log.end = Position { segment: run.first, offset: 0, ..self.log.end };
                self.log.acknowledged = self.log.end;
            }
            let reported = self.log.reported;
            while self.read_segment(run).await? {}
            // The switch drops the last runs if they have no acknowledged operation. Each crash would otherwise cost a slot.
            if nth == 0 || self.log.reported > reported || self.log.planted.keep_empty_runs() {
                self.log.start_tail();
            }
        }
        Ok(())
    }

    /// Reads the rest of the segment in which the walk is. Returns true if `run` continues in another.
    async fn read_segment(&mut self, run: &Run) -> Result<bool, RecoverError> {
        let segments = &self.log.segments.clone();
        let Position { segment, offset, sequence, previous } = self.log.end;
        let sealed_on = |at: u8| segments.sealed_on(segment, at);
        let is_open = matches!(run.end, RunEnd::Open { .. });
        // No segment of a run is ever copied, so the run is its list.
        segments.open(segment, SegmentKind::Log, run.replicas);
        let replicas = segments.nearest_replicas(segment);
        let present = segments.store_set(segment);
        self.log.seen =
            replicas.iter().filter(|it| !it.chunk.is_failing()).map(|it| it.store_number).collect();
        self.log.walked.push(WalkedSegment { segment, present, length: offset, witness: None });

        let planted = self.log.planted;
        let mut chain = Chain {
            offset,
            sequence,
            previous: Some(previous),
            planted,
            ..Chain::at_start(segments, segment)
        };
        let is_at_end = |chain: &Chain| match run.end {
            RunEnd::Open { limit, .. } => limit == Some(chain.sequence),
            RunEnd::Ended { segment, length } => (segment, length) == (chain.segment, chain.offset),
        };
        if present.is_empty() && !(offset == 0 && is_at_end(&chain)) {
            return Err(RecoverError::Missing { segment });
        }
        if planted.absent_chunk_is_end() && is_open && present != run.replicas.and(segments.visible()) {
            return Ok(false);
        }
        // A writer seals only what it has acknowledged.
        let sealed = segments.store_set(segment).iter().filter_map(sealed_on).max();
        let acknowledged_bytes = if is_open { sealed.unwrap_or(0) } else { u32::MAX };
        let has_all = present == run.replicas.and(segments.all());
        let mut scan = Scan::of(segments, segment, &replicas);
        if self.is_salvage || has_all {
            scan.accept_damage(acknowledged_bytes);
        }
        let mut restored_at = None;
        while !is_at_end(&chain) {
            let Some((record, bytes)) = scan.next(&chain).await else {
                // A replica that has failed since the listing may have the missing record. From here on it counts as absent: it
                // neither confirms the end, nor gets a seal that would hide its later records from the comparison with the cut.
                let failed = scan.failed_stores();
                self.log.seen = self.log.seen.without(failed);
                if failed != present {
                    segments.set_aside(segment, failed);
                }
                let has_read_all = has_all && failed.is_empty();
                let Err(error) = self.check_stop(run, &scan, &chain, sealed, has_read_all).await else {
                    break;
                };
                if !scan.may_merge() || restored_at.replace(chain.offset) == Some(chain.offset) {
                    return Err(error);
                }
                let is_complete = chain.offset < acknowledged_bytes
                    || matches!(run.end, RunEnd::Open { floor, .. } if chain.sequence < floor);
                scan.restore(
                    Box::pin(find_header_copy(segments, run, &chain, is_complete)).await.ok_or(error)?,
                );
                continue;
            };
            let may_be_torn = chain.offset >= acknowledged_bytes;
            // The scan accepts a damaged record only if a later one or the floor shows that it was written completely.
            let is_damaged = may_be_torn && verify_payload(&record, bytes).is_err();
            let next = record.next();
            if next.is_some_and(|next| next <= segment) {
                return Err(RecoverError::Corrupt { segment, at: chain.offset, length: chain.offset });
            }
            self.take(chain, &record, bytes, !may_be_torn || is_damaged);
            chain.advance(&record);
            assert!(
                !is_damaged || scan.has_damage() || planted.skip_assertions(),
                "a torn record is replayed"
            );
            if next.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails unless `run` may end at `chain`, where `scan` has found no record. `sealed` is the longest seal of that segment,
    /// and `has_all` is true if the scan has read all replicas of the run at `chain`.
    async fn check_stop(
        &self,
        run: &Run,
        scan: &Scan<C::Chunk>,
        chain: &Chain,
        sealed: Option<u32>,
        has_all: bool,
    ) -> Result<(), RecoverError> {
        let Chain { segment, planted, .. } = *chain;
        let length = match run.end {
            RunEnd::Ended { segment: last, length } if last == segment => length,
            _ => sealed.unwrap_or(chain.offset),
        };
        let may_end =
            matches!(run.end, RunEnd::Open { floor, .. } if chain.sequence >= floor || planted.no_floor());
        let must_continue = !may_end || length > chain.offset || self.is_salvage;
        if scan.is_interrupted() || (must_continue && scan.has_failed_replica()) {
            Err(RecoverError::Interrupted { segment })
        } else if must_continue {
            Err(RecoverError::Corrupt { segment, at: chain.offset, length })
        } else if sealed.is_some() {
            // Only a switch seals a segment that has no *next* record.
            Err(RecoverError::Unlisted { segment })
        } else {
            check_end(&self.log.segments, run, scan, chain, has_all).await
        }
    }

    /// Adds `record`, which was found `at` this place, to the log.
    fn take(&mut self, at: Chain, record: &Record<'_>, bytes: &[u8], is_acknowledged: bool) {
        let planted = self.log.planted;
        assert!(
            record.header.sequence == at.sequence || planted.skip_assertions(),
            "a record is replayed out of sequence"
        );
        self.log.end = position_after(at, record);
        self.log.has_newer_marker |= record.marker().is_some_and(|it| it.version > self.log.record.version);
        let is_acknowledged = is_acknowledged || planted.keep_tail_in_place();
        let is_proven =
            |earlier: &mut TailRecord| is_acknowledged || earlier.at.sequence < record.acknowledged_below();
        while let Some(earlier) = self.log.tail_records.pop_front_if(is_proven) {
            self.replay(earlier.at, &earlier.decode(), &earlier.bytes);
        }
        let at = Chain { limit: at.offset + record.total_bytes() as u32, ..at };
        if is_acknowledged {
            self.replay(at, record, bytes);
        } else {
            self.walked(at.segment).witness.get_or_insert(at);
            self.log.tail_records.push_back(TailRecord {
                at,
                bytes: bytes[..record.total_bytes()].to_vec(),
                key: record.key(),
            });
        }
    }

    /// Reports the operations of `record`, which fills the chain `at`.
    fn report(&mut self, at: Chain, record: &Record<'_>, bytes: &[u8]) {
        if record.has_operations() {
            self.report_segments_to(at.segment);
            replay(record, bytes, at.segment, at.offset, &mut self.checksums, |op| {
                (self.each)(Event::Applied(op))
            });
        }
    }

    /// Reports `record`, which fills the chain `at`, and counts it as acknowledged.
    fn replay(&mut self, at: Chain, record: &Record<'_>, bytes: &[u8]) {
        self.report(at, record, bytes);
        let walked = self.walked(at.segment);
        walked.length = at.limit;
        walked.witness = Some(at);
        self.log.acknowledged = position_after(at, record);
        record.encoded().clone_into(&mut self.log.acknowledged_header);
    }

    fn walked(&mut self, segment: SegmentId) -> &mut WalkedSegment {
        self.log.walked.iter_mut().rfind(|walked| walked.segment == segment).expect("the segment was walked")
    }

    /// Reports that the log has entered the segments up to `last`.
    fn report_segments_to(&mut self, last: SegmentId) {
        while let Some(walked) =
            self.log.walked.get(self.log.reported).filter(|walked| walked.segment <= last)
        {
            (self.each)(Event::Opened(walked.segment));
            self.log.reported += 1;
        }
    }
}

/// Returns the position of the record that follows `record`, which is the next of `chain`.
fn position_after(mut chain: Chain, record: &Record<'_>) -> Position {
    chain.advance(record);
    let after = chain.position();
    record.next().map_or(after, |segment| Position { segment, offset: 0, ..after })
}

/// Appends the operations of `record`, which starts at `bytes`, to `ops`.
fn push_operations(record: &Record<'_>, bytes: &[u8], ops: &mut Vec<Op>) {
    record.for_each(&mut Vec::new(), |extent, at| {
        let payload = |length: usize| Buf::from_heap(bytes[at..at + length].into());
        ops.push(match extent {
            Extent::Data { volume, first, checksums } => Op::Data {
                volume,
                blocks: BlockNumbers::From(first),
                payload: payload(stored_bytes(checksums)),
                checksums: checksums.into(),
                control: None,
            },
            Extent::Zero { volume, first, count } => Op::Zero { volume, first, count },
            Extent::Unmap { volume, first, count } => Op::Unmap { volume, first, count },
            Extent::Control { bytes, .. } => Op::Control(payload(bytes as usize)),
            Extent::Next(_) | Extent::Marker(_) => return,
        });
    });
}
