//! The switch: the one procedure that moves the log to other replicas. The writer uses it after a failed or slow append
//! and when a replica returns, and a new owner uses it to end its takeover.
//!
//! 1. The caller stops acknowledging in the old run, for good. Every replica of that run has the acknowledged records.
//!    The later records are the *tail*.
//! 2. [`Switch::start_run`] creates a segment on working stores.
//! 3. [`Switch::write`] writes the tail there as new records, followed by a marker, and waits for all these stores.
//! 4. The caller commits the marker's lane record: the old run ends before the tail, and the new run follows.
//! 5. The caller applies the tail at its new addresses, and acknowledges it.
//!
//! No replica of the old run is excluded or repaired. A crash before step 4 leaves only a segment that nothing lists.
//! `docs/design/log.md` has the safety argument, and `tests/models/log.pml` the model.

use std::cell::Cell;

use ashlar_env::Env;
use ashlar_env::join::join;

use super::apply::each_applied;
use super::assemble::{Assembler, RecordBuffers};
use super::op::{Op, OpSize};
use super::send::{Size, extents};
use super::state::OpenSegment;
use crate::chunks::{Chunk, Chunks, Reserve, StoreError};
use crate::format::applied::{AppliedOp, Position};
use crate::format::lane_record::{LaneRecord, RUNS_MAX, Run, RunEnd};
use crate::format::record::{Extent, Header, encode_header};
use crate::ids::{SegmentKind, StoreSet};
use crate::segment::{Replica, ReplicaError, Segments};

/// A log that has stopped acknowledging in its last run.
pub(super) struct Switch<'a, E, C: Chunks> {
    pub env: &'a E,
    pub segments: &'a Segments<C>,
    /// The lane record that lists the old run.
    pub record: &'a LaneRecord,
    /// The position after the last acknowledged record.
    pub tail_start: Position,
    /// The encoded header of that record, or nothing if a checkpoint covers it.
    pub previous_header: &'a [u8],
    /// The operations of the tail.
    pub tail: &'a [Op],
    /// The number of replicas that the new run must have.
    pub min_replicas: usize,
    /// True if the lane frees slots as soon as it has switched, so that the new segment may take the last slots of a store.
    pub frees_slots: bool,
    /// Collects the stores on which an attempt has failed.
    pub failed_stores: &'a Cell<StoreSet>,
}

/// What [`Switch::start_run`] does about a store without a free slot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfFull {
    /// It fails, because the caller may be able to free a slot.
    Fail,
    /// It continues without that store.
    Skip,
}

/// A run whose replicas all have the tail and the marker. It is not committed yet.
pub(super) struct NewRun<K> {
    /// Its first segment.
    pub open: OpenSegment<K>,
    /// The lane record in the marker.
    pub record: LaneRecord,
    /// The position after the marker.
    pub end: Position,
    /// The encoded header of the marker.
    pub last_header: Vec<u8>,
    /// The minimum of replicas that applied when its stores were chosen.
    pub min_replicas: usize,
    /// For each operation of the tail: the sequence number of its record, and the offset of its payload in bytes.
    places: Vec<(u64, u32)>,
}

impl<K> NewRun<K> {
    /// Calls `each` with the operations of `tail`, at the addresses that they have in this run.
    pub fn report(&self, tail: &[Op], mut each: impl FnMut(AppliedOp<'_>)) {
        assert_eq!(tail.len(), self.places.len(), "the run has another tail");
        for (op, &(sequence, payload_at)) in tail.iter().zip(&self.places) {
            each_applied(op, self.open.segment, payload_at, |op| each(AppliedOp { sequence, op }));
        }
    }
}

/// Returns true if no choice of stores can avoid `failed`: the writer is deposed, or its coordinator does not commit.
pub(super) const fn is_fatal(failed: &ReplicaError) -> bool {
    matches!(failed.error, StoreError::Fenced { .. } | StoreError::NoSegmentNumber)
}

impl<E: Env, C: Chunks> Switch<'_, E, C> {
    /// Starts a run on as many of the `candidates` as work, and on at least the minimum of replicas.
    ///
    /// # Errors
    /// The error of the last store that has failed, or [`StoreError::NoDevice`] if there were too few to try.
    pub async fn start_run(
        &self,
        mut candidates: StoreSet,
        if_full: IfFull,
    ) -> Result<NewRun<C::Chunk>, ReplicaError> {
        let segments = self.segments;
        let mut failed = ReplicaError { store_number: 0, error: StoreError::NoDevice };
        loop {
            let stores = segments.placeable_among(candidates, StoreSet::EMPTY);
            if !segments.reach_minimum(stores, self.min_replicas) {
                return Err(failed);
            }
            let created = segments.create_until(
                segments.timer(),
                if self.frees_slots { Reserve::Log } else { Reserve::Switch },
                SegmentKind::Log,
                segments.epoch(),
                stores,
            );
            let written = match created.await {
                Ok((segment, replicas)) => self.write(OpenSegment::new(segment, replicas, 0)).await,
                Err(failed) => Err(failed),
            };
            let Err(error) = written else { return written };
            failed = error;
            let must_report = is_fatal(&failed) || (segments.is_full(&failed) && if_full == IfFull::Fail);
            if must_report || !candidates.contains(failed.store_number) {
                return Err(failed);
            }
            candidates = candidates.without(StoreSet::single(failed.store_number));
            self.failed_stores.update(|others| others.with(StoreSet::single(failed.store_number)));
        }
    }

    /// Writes the tail and a marker to every replica of the empty segment `open`, which no record names.
    ///
    /// # Errors
    /// The error of a store that has failed or lagged. The segment is then deleted in the background.
    pub async fn write(&self, open: OpenSegment<C::Chunk>) -> Result<NewRun<C::Chunk>, ReplicaError> {
        let (run, records) = self.encode(open);
        let epoch = self.segments.epoch();
        let append_all = async |replica: &Replica<C::Chunk>| {
            if run.record.runs.len() > RUNS_MAX {
                return Err(StoreError::Full);
            }
            let appends =
                records.iter().map(|(offset, buffers)| replica.chunk.append(epoch, *offset, buffers));
            join(appends).await.into_iter().collect::<Result<(), _>>()
        };
        let appends = run.open.replicas.iter().map(|replica| (replica.store_number, append_all(replica)));
        let results = self.segments.join_stores(self.segments.timer(), appends).await.into_iter();
        let failures = results
            .filter_map(|(store_number, result)| Some(ReplicaError { store_number, error: result.err()? }));
        let Some(failed) = failures.max_by_key(|it| (is_fatal(it), self.segments.is_full(it))) else {
            return Ok(run);
        };
        let segments = self.segments.clone();
        let segment = run.open.segment;
        // If the deletion fails, the sweep finds the segment.
        self.env.spawn(async move { _ = segments.delete(segment, epoch).await });
        Err(failed)
    }

    /// Returns the run that starts in `open`, and its records with their offsets in bytes.
    fn encode(&self, open: OpenSegment<C::Chunk>) -> (NewRun<C::Chunk>, Vec<(u32, RecordBuffers)>) {
        let segments = self.segments;
        let align = segments.align_bytes();
        let mut batches = self.batches();
        let mut record = self.record.ending_at(segments.next_version(), self.tail_start);
        // The tail of a takeover may have been acknowledged by the previous owner, and is now in this run only.
        let end = RunEnd::Open { floor: self.tail_start.sequence + batches.len() as u64, limit: None };
        record.runs.push(Run {
            epoch: segments.epoch(),
            first: open.segment,
            replicas: open.store_set(),
            end,
        });
        let marker = record.encode();
        let end = Position { segment: open.segment, offset: 0, ..self.tail_start };

        let last_header = self.previous_header.to_vec();
        let mut run =
            NewRun { open, record, end, last_header, min_replicas: self.min_replicas, places: Vec::new() };

        let mut assembler = Assembler::new(self.env, segments.cipher().clone(), align as usize, usize::MAX);
        let mut records = Vec::new();
        batches.push((&[], Size::of_marker(&marker)));
        let has_copies = self.has_room_for_copies(batches.iter().map(|(_, size)| *size));
        for (ops, size) in batches {
            let size = if has_copies { size.after(run.last_header.len()) } else { size };
            let Position { segment, offset, sequence, previous } = run.end;
            let header = Header {
                epoch: segments.epoch(),
                sequence,
                previous,
                copy_bytes: size.copy as u16,
                in_flight: records.len() as u16,
                payload_bytes: size.payload as u32,
                align_shift: align.trailing_zeros() as u8,
            };
            let key = run.open.next_key();
            let marker = ops.is_empty().then_some(Extent::Marker(&marker));
            let mut encoded = Vec::new();
            let link = encode_header(
                &header,
                ops.iter().flat_map(|op| extents(op, key)).chain(marker),
                key,
                &mut encoded,
            );
            let copy = &run.last_header[..size.copy];
            let buffers = assembler.assemble(segment, offset, &encoded, copy, ops.iter());
            run.open.checksum.add(segments.cipher(), offset, &buffers);
            records.push((offset, buffers));
            run.last_header = encoded;
            let mut payload_at = offset + size.payload_at(align) as u32;
            for op in ops {
                run.places.push((sequence, payload_at));
                payload_at += OpSize::of(op).payload as u32;
            }
            run.open.end += size.total(align) as u32;
            run.end = Position { segment, offset: run.open.end, sequence: sequence + 1, previous: link };
        }
        (run, records)
    }

    /// Returns true if a segment takes the records of these `sizes` with their copies of headers, and a *next* record. A
    /// tail is only certain to fit without the copies.
    fn has_room_for_copies(&self, sizes: impl Iterator<Item = Size>) -> bool {
        let mut copy_bytes = self.previous_header.len();
        let total = |size: Size| {
            size.after(std::mem::replace(&mut copy_bytes, size.header)).total(self.segments.align_bytes())
        };
        sizes.chain([Size::NEXT]).map(total).sum::<usize>() <= self.segments.segment_bytes() as usize
    }

    /// Divides the tail into as few records as possible. The run counts only with all of them, so operations that were
    /// atomic stay atomic.
    fn batches(&self) -> Vec<(&[Op], Size)> {
        let mut batches: Vec<(&[Op], Size)> = Vec::new();
        for (at, op) in self.tail.iter().enumerate() {
            match batches.last_mut().filter(|(_, size)| size.plus(OpSize::of(op)).is_record()) {
                Some(last) => *last = (&self.tail[at - last.0.len()..=at], last.1.plus(OpSize::of(op))),
                None => batches.push((&self.tail[at..=at], Size::EMPTY.plus(OpSize::of(op)))),
            }
        }
        batches
    }
}
