//! Batches queued operations into records and sends them to the replicas.

use std::future::Future;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::Env;
use ashlar_env::slots::{SlotId, Slots};
use smallvec::SmallVec;

use crate::chunks::Chunks;
use crate::ids::ReplicaSet;

use super::assemble::RecordBuffers;
use super::op::{LogError, Op, Sink, runs};
use super::state::{InFlight, Item, Proof, Queued, Spare, State};
use super::writer::{Completion, ReplicaAppend, Shared};
use crate::format::record::{
    BlockChecksum, CHECKSUM_BYTES, EXTENT_BYTES, Extent, FIXED_BYTES, HEADER_BYTES_MAX, Header,
    PAYLOAD_BYTES_MAX, control_checksum, encode_header,
};
use crate::ids::TagKey;

/// Placeholder volume, first block and checksums for an operation without data.
const NO_DATA: (u32, u64, &[BlockChecksum]) = (0, 0, &[]);

/// The number of segments that operations may take from the stores' reserve until a checkpoint frees them.
const RESERVE_SEGMENTS_MAX: usize = 3;

/// The next action of the send loop.
enum Step {
    /// Send these operations as one record.
    Record(Vec<Queued>),
    /// Roll to the preallocated segment. Holds the explicit roll request, if there was one.
    Next(Option<Queued>),
    /// Reject these operations for lack of space.
    Reject(Vec<Queued>),
    /// Create a segment from the reserve, for a queued operation that consumes no space.
    Reserved,
    /// The preallocated segment is on a failed device that the current segment does not use.
    ReplaceSpare,
    /// Nothing can be sent now.
    Wait,
}

/// The size of a record in bytes, excluding padding.
#[derive(Clone, Copy)]
struct Size {
    header: usize,
    payload: usize,
}

impl Size {
    const EMPTY: Self = Self { header: FIXED_BYTES, payload: 0 };

    fn plus(self, op: &Op) -> Self {
        let (header, data_bytes) = match op {
            Op::Data { checksums, payload, control, .. } => {
                let data = checksums.iter().filter(|checksum| !checksum.is_hole()).count();
                let extents = runs(0, checksums).count() + usize::from(control.is_some());
                (extents * EXTENT_BYTES + data * CHECKSUM_BYTES, payload.len())
            }
            _ => (EXTENT_BYTES, 0),
        };
        Self { header: self.header + header, payload: self.payload + data_bytes + op.control_bytes() }
    }

    fn total(self, align: u32) -> usize {
        let align = align as usize;
        self.header.next_multiple_of(align) + self.payload.next_multiple_of(align)
    }

    fn is_record(self) -> bool {
        self.header <= HEADER_BYTES_MAX && self.payload <= PAYLOAD_BYTES_MAX
    }
}

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Returns true if `op` is valid and fits into an empty segment.
    pub fn fits(&self, op: &Op) -> bool {
        op.is_valid() && Size::EMPTY.plus(op).total(self.align) <= self.limit as usize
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
                Step::Reserved => {
                    self.preallocate_from_reserve();
                    return progressed;
                }
                Step::ReplaceSpare => {
                    self.replace_spare();
                    return progressed;
                }
                Step::Reject(mut rejected) => {
                    self.preallocate();
                    self.complete_all(&mut rejected, &Err(LogError::Full));
                    self.state.borrow_mut().batches.push(rejected);
                    progressed = true;
                    continue;
                }
                Step::Record(ops) => self.send_record(ops, slots, attempt),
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
        if matches!(state.proof, Proof::Due) {
            state.proof = Proof::InFlight { failures: Vec::new() };
            return Step::Record(state.batch());
        }
        let Some(front) = state.queue.front() else { return Step::Wait };
        let rolls = match &front.item {
            Item::Roll => true,
            Item::Op(op) if op.takes_space() && state.full => {
                // Wait for the allocation in flight, or a caller that has just freed space would keep
                // failing.
                let is_allocating = matches!(state.spare, Spare::Creating(_));
                return if is_allocating { Step::Wait } else { reject(&mut state) };
            }
            Item::Op(op) => {
                let total = Size::EMPTY.plus(op).total(self.align);
                state.current.end as usize + total > self.limit as usize
            }
        };
        if !rolls {
            return Step::Record(self.collect(&mut state));
        }
        if let Spare::Ready(spare) = &state.spare {
            if !spare.failing().without(state.current.failing()).is_empty() {
                return Step::ReplaceSpare;
            }
            let roll_request = state.queue.pop_front_if(|queued| matches!(queued.item, Item::Roll));
            return Step::Next(roll_request);
        }
        if matches!(state.spare, Spare::Creating(_)) || !state.full {
            return Step::Wait;
        }
        // Operations that consume no space continue in a segment from the reserve, until that is exhausted. They
        // must leave enough for the checkpoint, without which they free nothing.
        let is_roll = state.queue.front().is_some_and(|queued| matches!(queued.item, Item::Roll));
        let has_share = is_roll || state.from_reserve.len() < RESERVE_SEGMENTS_MAX;
        if std::mem::take(&mut state.exhausted) || !has_share { reject(&mut state) } else { Step::Reserved }
    }

    /// Dequeues the operations for one record in the current segment; always at least one.
    fn collect(&self, state: &mut State<C::Chunk>) -> Vec<Queued> {
        let mut batch = state.batch();
        let remaining_bytes = (self.limit - state.current.end) as usize;
        let mut size = Size::EMPTY;
        while let Some(Queued { item: Item::Op(op), .. }) = state.queue.front() {
            let with = size.plus(op);
            let total = with.total(self.align);
            let joins = with.is_record() && total <= self.config.record_bytes_max.min(remaining_bytes);
            if !batch.is_empty() && (!joins || (op.takes_space() && state.full)) {
                break;
            }
            size = with;
            batch.push(state.queue.pop_front().expect("the queue is not empty"));
        }
        batch
    }

    fn send_record<F: Future<Output = Completion>>(
        &self,
        ops: Vec<Queued>,
        slots: &mut Slots<F>,
        attempt: &impl Fn(ReplicaAppend<C::Chunk>) -> F,
    ) -> SmallVec<[SlotId; 4]> {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        let size = ops.iter().fold(Size::EMPTY, |size, queued| match &queued.item {
            Item::Op(op) => size.plus(op),
            Item::Roll => size,
        });
        state.header.clear();
        let header = self.header(state, size.payload);
        let logged = ops.iter().filter_map(|queued| match &queued.item {
            Item::Op(op) => Some(op),
            Item::Roll => None,
        });
        let key = state.current.next_key();
        let link = encode_header(&header, logged.flat_map(|op| extents(op, key)), key, &mut state.header);
        let buffers = state.assembler.assemble(state.current.segment, state.current.end, &state.header, &ops);
        let ids = start(state, buffers, slots, attempt);
        let (sequence, offset) = (state.sequence, state.current.end);
        let payload_at = offset + size.header.next_multiple_of(self.align as usize) as u32;
        let end = offset + size.total(self.align) as u32;
        let replica_set = state.healthy();
        let segment = state.current.segment;
        let record = InFlight {
            sequence,
            segment,
            payload_at,
            end,
            link,
            ops,
            next: None,
            durable: ReplicaSet::EMPTY,
            pending: replica_set,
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
    ) -> SmallVec<[SlotId; 4]> {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        let Spare::Ready(next) = std::mem::replace(&mut state.spare, Spare::Missing) else {
            unreachable!("rolling requires a preallocated segment")
        };
        state.header.clear();
        let header = self.header(state, 0);
        let key = state.current.next_key();
        let link = encode_header(&header, [Extent::Next(next.segment)].into_iter(), key, &mut state.header);
        let mut ops = state.batch();
        ops.extend(roll_request);
        let buffers = state.assembler.assemble(state.current.segment, state.current.end, &state.header, &ops);
        let ids = start(state, buffers, slots, attempt);
        let (sequence, replica_set, end) = (state.sequence, state.healthy(), state.current.end + self.align);
        state.in_flight.push_back(InFlight {
            sequence,
            segment: state.current.segment,
            payload_at: end,
            end,
            link,
            ops,
            next: Some(next.segment),
            durable: ReplicaSet::EMPTY,
            pending: replica_set,
            started: self.env.now(),
            restarts: 0,
        });
        state.current = next;
        state.sequence += 1;
        state.previous = link;
        ids
    }

    fn header(&self, state: &State<C::Chunk>, payload: usize) -> Header {
        Header {
            epoch: self.epoch,
            sequence: state.sequence,
            previous: state.previous,
            in_flight: state.in_flight.len() as u16,
            payload_bytes: payload as u32,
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
) -> SmallVec<[SlotId; 4]> {
    let broken = state.broken;
    let healthy = state.current.replicas.iter().filter(|replica| !broken.contains(replica.replica_index));
    healthy
        .map(|replica| {
            let (replica, buffers) = (replica.clone(), buffers.clone());
            let (segment, sequence, offset) = (state.current.segment, state.sequence, state.current.end);
            let sent = attempt(ReplicaAppend { segment, sequence, replica, offset, buffers });
            slots.insert(sent).ok().expect("there are slots for every replica")
        })
        .collect()
}

/// Rejects the first queued operation for lack of space, together with the space-consuming ones directly
/// after it.
fn reject<K>(state: &mut State<K>) -> Step {
    let mut rejected = state.batch();
    rejected.extend(state.queue.pop_front());
    let takes_space = |queued: &mut Queued| matches!(&queued.item, Item::Op(op) if op.takes_space());
    while let Some(next) = state.queue.pop_front_if(takes_space) {
        rejected.push(next);
    }
    Step::Reject(rejected)
}

/// Returns the extents of `op` in the record with `key`. Data with holes yields one extent per run of blocks.
fn extents(op: &Op, key: TagKey) -> impl Iterator<Item = Extent<'_>> {
    let ((volume, first, checksums), other) = match op {
        Op::Data { volume, first, checksums, .. } => ((*volume, *first, &checksums[..]), None),
        &Op::Zero { volume, first, count } => (NO_DATA, Some(Extent::Zero { volume, first, count })),
        &Op::Unmap { volume, first, count } => (NO_DATA, Some(Extent::Unmap { volume, first, count })),
        Op::Control(_) => (NO_DATA, None),
    };
    let control = op
        .control()
        .map(|bytes| Extent::Control { bytes: bytes.len() as u32, checksum: control_checksum(key, bytes) });
    let runs = runs(first, checksums).map(move |(first, run)| match run[0].is_hole() {
        true => Extent::Zero { volume, first, count: run.len() as u32 },
        false => Extent::Data { volume, first, checksums: run },
    });
    runs.chain(other).chain(control)
}
