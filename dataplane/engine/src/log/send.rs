//! Batches queued operations into records and sends them to the replicas.

use std::future::Future;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::Env;
use ashlar_env::slots::{SlotId, Slots};
use smallvec::SmallVec;

use crate::chunks::{Chunks, Reserve};
use crate::ids::StoreSet;

use super::assemble::RecordBuffers;
use super::op::{BlockNumbers, LogError, Op, OpSize, Sink, runs};
use super::state::{InFlight, Item, Preallocated, Proof, Queued, State};
use super::writer::{Completion, ReplicaAppend, Shared};
use crate::format::lane_record::Root;
use crate::format::record::{
    BlockChecksum, EXTENT_BYTES, Extent, FIXED_BYTES, HEADER_BYTES_MAX, Header, PAYLOAD_BYTES_MAX,
    control_checksum, encode_header,
};
use crate::ids::TagKey;

/// Placeholder volume, blocks and checksums for an operation without data.
const NO_DATA: (u32, &BlockNumbers, &[BlockChecksum]) = (0, &BlockNumbers::From(0), &[]);

/// The number of segments that operations may take from the stores' reserve until a checkpoint frees them.
const RESERVE_SEGMENTS_MAX: usize = 3;

/// While the pool is full, operations leave the size of a segment divided by this to the markers of checkpoints, without
/// which the lane frees nothing.
pub(super) const MARKER_SHARE_DIVISOR: u32 = 8;

/// The next action of the send loop.
enum Step {
    /// Send these operations as one record.
    Record(Vec<Queued>),
    /// Send the marker of the checkpoint with this root. Holds its request.
    Marker(Root, Vec<Queued>),
    /// Roll to the preallocated segment. Holds the explicit roll request, if there was one.
    Next(Option<Queued>),
    /// Reject these operations for lack of space.
    Reject(Vec<Queued>),
    /// Create the next segment. Only a marker or an operation that consumes no space may use a part of the reserve.
    Preallocate(Reserve),
    /// The preallocated segment is on a failed device that the current segment does not use.
    ReplacePreallocated,
    /// Nothing can be sent now.
    Wait,
}

/// The size of a record in bytes, excluding padding.
#[derive(Clone, Copy)]
pub(super) struct Size {
    pub header: usize,
    /// The copy of the preceding record's header.
    pub copy: usize,
    pub payload: usize,
}

impl Size {
    pub const EMPTY: Self = Self { header: FIXED_BYTES, copy: 0, payload: 0 };

    /// The size of a *next* record.
    pub const NEXT: Self = Self { header: FIXED_BYTES + EXTENT_BYTES, ..Self::EMPTY };

    /// Returns the size of the marker with the `encoded` lane record.
    pub const fn of_marker(encoded: &[u8]) -> Self {
        Self { header: FIXED_BYTES + EXTENT_BYTES + encoded.len(), ..Self::EMPTY }
    }

    /// Returns the size with a copy of the preceding header, which has `header_bytes`.
    #[inline]
    pub const fn after(self, header_bytes: usize) -> Self {
        Self { copy: header_bytes, ..self }
    }

    #[inline]
    pub const fn plus(self, op: OpSize) -> Self {
        Self { header: self.header + op.header, payload: self.payload + op.payload, ..self }
    }

    #[inline]
    pub fn total(self, align: u32) -> usize {
        self.payload_at(align) + self.payload.next_multiple_of(align as usize)
    }

    #[inline]
    pub fn payload_at(self, align: u32) -> usize {
        (self.header + self.copy).next_multiple_of(align as usize)
    }

    /// Returns the room that the record needs in a segment. The record that follows it may be an empty or a *next* record.
    /// One sector is reserved for each of those, which the copy of a large header exceeds.
    #[inline]
    pub fn claim(self, align: u32) -> usize {
        let excess = (Self::NEXT.header + self.header).saturating_sub(align as usize);
        self.total(align) + excess.next_multiple_of(align as usize)
    }

    pub fn is_record(self) -> bool {
        self.header <= HEADER_BYTES_MAX && self.payload <= PAYLOAD_BYTES_MAX
    }
}

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Returns true if an operation of `size` fits into an empty segment.
    pub fn fits(&self, size: OpSize) -> bool {
        Size::EMPTY.plus(size).after(Size::NEXT.header).claim(self.align) <= self.limit as usize
    }

    /// Sends as many records as possible. Returns true if it made progress.
    pub fn send<F: Future<Output = Completion>>(
        self: &Rc<Self>,
        slots: &mut Slots<F>,
        attempt: &impl Fn(ReplicaAppend<C::Chunk>) -> F,
        cx: &mut Context<'_>,
    ) -> bool {
        let mut progressed = false;
        loop {
            let step = self.step();
            let ids = match step {
                Step::Wait => return progressed,
                Step::Preallocate(reserve) => {
                    self.preallocate_from(reserve);
                    return progressed;
                }
                Step::ReplacePreallocated => {
                    self.replace_preallocated();
                    return progressed;
                }
                Step::Reject(mut rejected) => {
                    self.preallocate();
                    self.complete_all(&mut rejected, &Err(LogError::Full));
                    self.state.borrow_mut().batches.push(rejected);
                    progressed = true;
                    continue;
                }
                Step::Record(ops) => self.send_record(ops, None, slots, attempt),
                Step::Marker(root, request) => self.send_marker(root, request, slots, attempt),
                Step::Next(roll_request) => {
                    let ids = self.send_next(roll_request, slots, attempt);
                    self.preallocate();
                    ids
                }
            };
            // Poll in call order, because a store may start an append only when it is first polled.
            for id in ids {
                if let Poll::Ready(done) = slots.poll_one(id, cx) {
                    self.on_completion(done);
                }
            }
            progressed = true;
        }
    }

    fn step(&self) -> Step {
        let mut state = self.state.borrow_mut();
        if state.failed.is_some() || state.must_reconfigure() || state.in_flight.len() >= self.config.window {
            return Step::Wait;
        }
        // The tail of a switch and its marker can take the room of the empty record. A roll is a proof too.
        let copy_bytes = state.headers.before(state.sequence).len();
        if matches!(state.proof, Proof::Due)
            && state.current.end as usize + Size::NEXT.after(copy_bytes).total(self.align)
                > (self.limit + self.align) as usize
        {
            state.proof = Proof::Complete;
            state.queue.push_front(Queued { item: Item::Roll, waiter: self.waiters.call().id() });
        }
        if matches!(state.proof, Proof::Due) {
            state.proof = Proof::InFlight { failures: Vec::new() };
            return Step::Record(state.batch());
        }
        let Some(front) = state.queue.front() else { return Step::Wait };
        match &front.item {
            Item::Roll => {}
            &Item::Marker(root) => {
                let size = Size::of_marker(&state.record.with_root(state.record.version, root).encode());
                if state.current.end as usize + size.after(copy_bytes).claim(self.align)
                    <= self.limit as usize
                {
                    let mut request = state.batch();
                    request.extend(state.queue.pop_front());
                    return Step::Marker(root, request);
                }
            }
            Item::Op(op, _) if op.takes_space() && state.full => {
                // Wait for the allocation in flight, or a caller that has just freed space would keep
                // failing.
                let is_allocating = matches!(state.preallocated, Preallocated::Creating(_));
                return if is_allocating { Step::Wait } else { reject(&mut state) };
            }
            Item::Op(_, size) => {
                let size = Size::EMPTY.plus(*size);
                let (segment_room, tail_room) = self.room_bytes(&state);
                if size.total(self.align) > tail_room {
                    return Step::Wait;
                }
                if size.after(copy_bytes).claim(self.align) <= segment_room {
                    return Step::Record(self.collect(&mut state, segment_room.min(tail_room)));
                }
            }
        }
        if let Preallocated::Ready(next) = &state.preallocated {
            if !next.failing().without(state.current.failing()).is_empty() {
                return Step::ReplacePreallocated;
            }
            let roll_request = state.queue.pop_front_if(|queued| matches!(queued.item, Item::Roll));
            return Step::Next(roll_request);
        }
        if matches!(state.preallocated, Preallocated::Creating(_)) {
            return Step::Wait;
        }
        if !state.full {
            // The log has given up its preallocated segment for a wider one, which it did not get.
            return Step::Preallocate(Reserve::None);
        }
        // Operations that consume no space continue in a segment from the reserve, until that is exhausted. They
        // must leave enough for the checkpoint, without which they free nothing.
        let is_operation = state.queue.front().is_some_and(|queued| queued.op().is_some());
        let has_share = !is_operation || state.from_reserve.len() < RESERVE_SEGMENTS_MAX;
        let is_marker = state.queue.front().is_some_and(|queued| matches!(queued.item, Item::Marker(_)));
        let reserve =
            if is_marker && !self.config.planted.commit_before_marker() { Reserve::Log } else { Reserve::Gc };
        let is_exhausted = state.exhausted >= Some(reserve);
        if state.in_flight.is_empty() || !is_exhausted {
            state.exhausted = None;
        }
        if is_exhausted || !has_share { reject_in_order(&mut state) } else { Step::Preallocate(reserve) }
    }

    /// Returns the bytes that operations may still take in the current segment, and in the tail. A switch writes the
    /// records in flight to one segment, although they may span several.
    fn room_bytes(&self, state: &State<C::Chunk>) -> (usize, usize) {
        let end = state.current.end;
        let for_markers = if state.full && end > 0 { self.limit / MARKER_SHARE_DIVISOR } else { 0 };
        let spans_segments = state.applied.segment != state.current.segment;
        let in_flight =
            if spans_segments { state.in_flight.iter().map(|it| it.end - it.start).sum() } else { 0 };
        (self.limit.saturating_sub(end + for_markers) as usize, self.limit.saturating_sub(in_flight) as usize)
    }

    /// Dequeues the operations for one record in the current segment; always at least one.
    fn collect(&self, state: &mut State<C::Chunk>, remaining_bytes: usize) -> Vec<Queued> {
        let mut batch = state.batch();
        let mut size = Size::EMPTY.after(state.headers.before(state.sequence).len());
        while let Some(Queued { item: Item::Op(op, op_size), .. }) = state.queue.front() {
            let with = size.plus(*op_size);
            let joins = || {
                with.is_record()
                    && with.after(0).total(self.align) <= self.config.record_bytes_max
                    && with.claim(self.align) <= remaining_bytes
            };
            if !batch.is_empty() && (!joins() || (op.takes_space() && state.full)) {
                break;
            }
            size = with;
            batch.push(state.queue.pop_front().expect("the queue is not empty"));
        }
        batch
    }

    /// Sends a record with the operations among `ops`, or with the log's `own` extent.
    fn send_record<F: Future<Output = Completion>>(
        &self,
        ops: Vec<Queued>,
        own: Option<Extent<'_>>,
        slots: &mut Slots<F>,
        attempt: &impl Fn(ReplicaAppend<C::Chunk>) -> F,
    ) -> SmallVec<SlotId, 4> {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        let logged = ops.iter().filter_map(Queued::op);
        let sequence = state.sequence;
        let offset = state.current.end;
        let mut size = ops
            .iter()
            .map(Queued::size)
            .fold(Size::EMPTY, Size::plus)
            .after(state.headers.before(sequence).len());
        if let Some(own) = own {
            size.header += own.header_bytes();
            // The tail of a switch can fill a small segment so far that only a bare *next* record fits.
            if offset as usize + size.total(self.align) > self.segments.segment_bytes() as usize {
                size.copy = 0;
            }
        }
        let header = self.header(state, size);
        let key = state.current.next_key();
        let encoded = state.headers.before_mut(sequence + 1);
        encoded.clear();
        let link = match own {
            Some(own) => encode_header(&header, [own].into_iter(), key, encoded),
            None => encode_header(&header, logged.clone().flat_map(|op| extents(op, key)), key, encoded),
        };
        let encoded = state.headers.before(sequence + 1);
        let copy = &state.headers.before(sequence)[..size.copy];
        let buffers = state.assembler.assemble(state.current.segment, offset, encoded, copy, logged);
        state.current.checksum.add(self.segments.cipher(), offset, &buffers);
        let ids = start(state, buffers, slots, attempt);
        let payload_at = offset + size.payload_at(self.align) as u32;
        let end = offset + size.total(self.align) as u32;
        let store_set = state.healthy();
        let segment = state.current.segment;
        let record = InFlight {
            sequence,
            segment,
            start: offset,
            payload_at,
            end,
            link,
            checksum: state.current.checksum.value(),
            ops,
            next: None,
            marker: None,
            durable: StoreSet::EMPTY,
            pending: store_set,
            started: self.env.now(),
            restarts: 0,
        };
        state.in_flight.push_back(record);
        state.current.end = end;
        state.sequence += 1;
        state.previous = link;
        ids
    }

    /// Ends the current segment with a *next* record and switches to the preallocated segment.
    fn send_next<F: Future<Output = Completion>>(
        &self,
        roll_request: Option<Queued>,
        slots: &mut Slots<F>,
        attempt: &impl Fn(ReplicaAppend<C::Chunk>) -> F,
    ) -> SmallVec<SlotId, 4> {
        let next = std::mem::replace(&mut self.state.borrow_mut().preallocated, Preallocated::Missing);
        let next = next.ready().expect("rolling requires a preallocated segment");
        let mut request = self.state.borrow_mut().batch();
        request.extend(roll_request);
        let ids = self.send_record(request, Some(Extent::Next(next.segment)), slots, attempt);
        let mut state = self.state.borrow_mut();
        state.in_flight.back_mut().expect("a record was just sent").next = Some(next.segment);
        state.current = next;
        ids
    }

    /// Sends a marker whose lane record has the new `root`.
    fn send_marker<F: Future<Output = Completion>>(
        &self,
        root: Root,
        request: Vec<Queued>,
        slots: &mut Slots<F>,
        attempt: &impl Fn(ReplicaAppend<C::Chunk>) -> F,
    ) -> SmallVec<SlotId, 4> {
        let record = self.state.borrow().record.with_root(self.segments.next_version(), root);
        let ids = self.send_record(request, Some(Extent::Marker(&record.encode())), slots, attempt);
        let mut state = self.state.borrow_mut();
        state.in_flight.back_mut().expect("a record was just sent").marker = Some(Box::new(record));
        if state.in_flight.len() == 1 {
            // The marker shows that all earlier records were acknowledged.
            state.proof = Proof::Complete;
        }
        ids
    }

    fn header(&self, state: &State<C::Chunk>, size: Size) -> Header {
        Header {
            epoch: self.epoch,
            sequence: state.sequence,
            previous: state.previous,
            copy_bytes: size.copy as u16,
            in_flight: state.in_flight.len() as u16,
            payload_bytes: size.payload as u32,
            align_shift: self.align.trailing_zeros() as u8,
        }
    }
}

/// Starts the appends of a record to all replicas that are not broken.
fn start<K: Clone, F: Future<Output = Completion>>(
    state: &State<K>,
    buffers: RecordBuffers,
    slots: &mut Slots<F>,
    attempt: &impl Fn(ReplicaAppend<K>) -> F,
) -> SmallVec<SlotId, 4> {
    let broken = state.broken;
    let healthy = state.current.replicas.iter().filter(|replica| !broken.contains(replica.store_number));
    healthy
        .map(|replica| {
            let replica = replica.clone();
            let buffers = buffers.clone();
            let segment = state.current.segment;
            let sequence = state.sequence;
            let offset = state.current.end;
            let sent = attempt(ReplicaAppend { segment, sequence, replica, offset, buffers });
            slots.insert(sent).ok().expect("there are slots for every replica")
        })
        .collect()
}

/// Like [`reject`], once no record is in flight. The end of an empty operation releases the range lock of an earlier write whose
/// caller has gone, so even the failure of that operation must not overtake the write.
fn reject_in_order<K>(state: &mut State<K>) -> Step {
    if state.in_flight.is_empty() { reject(state) } else { Step::Wait }
}

/// Rejects the first queued operation for lack of space, together with the space-consuming ones directly
/// after it.
fn reject<K>(state: &mut State<K>) -> Step {
    let mut rejected = state.batch();
    rejected.extend(state.queue.pop_front());
    let takes_space = |queued: &mut Queued| matches!(&queued.item, Item::Op(op, _) if op.takes_space());
    while let Some(next) = state.queue.pop_front_if(takes_space) {
        rejected.push(next);
    }
    Step::Reject(rejected)
}

/// Returns the extents of `op` in the record with `key`. Data yields one extent per run of blocks.
pub(super) fn extents(op: &Op, key: TagKey) -> impl Iterator<Item = Extent<'_>> {
    let ((volume, blocks, checksums), other) = match op {
        Op::Data { volume, blocks, checksums, .. } => ((*volume, blocks, &checksums[..]), None),
        &Op::Zero { volume, first, count } => (NO_DATA, Some(Extent::Zero { volume, first, count })),
        &Op::Unmap { volume, first, count } => (NO_DATA, Some(Extent::Unmap { volume, first, count })),
        Op::Control(_) => (NO_DATA, None),
    };
    let control = op
        .control()
        .map(|bytes| Extent::Control { bytes: bytes.len() as u32, checksum: control_checksum(key, bytes) });
    let runs = runs(blocks, checksums).map(move |(first, run)| match run[0].is_hole() {
        true => Extent::Zero { volume, first, count: run.len() as u32 },
        false => Extent::Data { volume, first, checksums: run },
    });
    runs.chain(other).chain(control)
}
