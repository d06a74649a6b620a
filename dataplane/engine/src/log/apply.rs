//! Completion of durable records: applies and acknowledges them in order, and seals finished segments.

use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::sync::WaitList;

use super::op::{LogError, Op, Sink, runs};
use super::state::{InFlight, Proof, Queued, State};
use super::writer::{Completion, Shared};
use crate::chunks::{Chunk, Chunks, StoreError};
use crate::format::applied::{Applied, AppliedOp, BlockLocation, Position};
use crate::format::record::stored_bytes;
use crate::ids::{GRANULE_BYTES, SegmentId, StoreSet};
use crate::segment::{Replica, ReplicaError};
use crate::timeout::pause_tolerant_sleep;

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Handles the completion of an append to one replica.
    pub fn on_completion(self: &Rc<Self>, done: Completion) {
        let mut state = self.state.borrow_mut();
        let id = (done.segment, done.sequence);
        let is_same = |record: &InFlight| (record.segment, record.sequence) == id;
        match done.result {
            Ok(()) => {
                // The stall that excluded a store must not lengthen its timeout when it returns.
                if let Some(record) = state.in_flight.iter_mut().find(|record| is_same(record)) {
                    let replica = StoreSet::single(done.store_number);
                    record.pending = record.pending.without(replica);
                    record.durable = record.durable.with(replica);
                    let took = self.env.now().since(done.started);
                    state.latency.add(done.store_number, took);
                }
            }
            Err(StoreError::Fenced { fence }) => {
                drop(state);
                self.fail(LogError::Fenced { fence });
            }
            // Ignore errors for records no longer in flight: a dropped replica may fail late, and its store
            // may hold a new replica by now.
            Err(error) if state.in_flight.iter().any(is_same) => {
                let failed = ReplicaError { store_number: done.store_number, error };
                match &mut state.proof {
                    Proof::InFlight { failures } => failures.push(failed),
                    _ => state.mark_broken(failed),
                }
            }
            Err(_) => {}
        }
    }

    /// Applies the leading records in flight that are durable on all their replicas. Returns true if there
    /// were any.
    pub fn apply(self: &Rc<Self>) -> bool {
        let mut any = false;
        while let Some(mut record) = self.pop_durable() {
            any = true;
            self.assert_may_acknowledge(&record);
            self.notify_sink(&record);
            let mut state = self.state.borrow_mut();
            let sequence = record.sequence + 1;
            let previous = record.link;
            let position = Position { offset: record.end, sequence, previous, ..state.applied };
            state.applied = position;
            state.applied_checksum = record.checksum.filter(|_| record.next.is_none());
            // The seal that follows a *next* record covers all earlier records.
            match record.marker.take() {
                Some(marker) => state.record = *marker,
                None if record.next.is_some() || record.ops.is_empty() => state.proof = Proof::Complete,
                None => state.proof = Proof::Missing { since: self.env.now() },
            }
            if let Some(next) = record.next {
                state.applied = Position { segment: next, offset: 0, ..position };
                state.unsealed += 1;
            }
            drop(state);
            if let Some(next) = record.next {
                self.sink.segment_opened(next);
                self.seal_in_background(record.segment, record.end, record.checksum);
            }
            self.complete_all(&mut record.ops, &Ok(()));
            self.state.borrow_mut().batches.push(record.ops);
        }
        any
    }

    /// Dequeues the next record that is ready to be applied.
    fn pop_durable(&self) -> Option<InFlight> {
        let mut state = self.state.borrow_mut();
        let planted = self.config.planted;
        let at = match state.in_flight.front() {
            Some(first) if first.pending.is_empty() => 0,
            Some(first) if planted.acknowledge_first() && !first.durable.is_empty() => 0,
            Some(_) if planted.acknowledge_unordered() => {
                state.in_flight.iter().position(|record| record.pending.is_empty())?
            }
            _ => return None,
        };
        state.in_flight.remove(at)
    }

    /// Reports each operation of `record` to the sink.
    fn notify_sink(&self, record: &InFlight) {
        if record.ops.len() > 1 {
            record.ops.iter().filter_map(Queued::op).for_each(|op| self.sink.prefetch(op));
        }
        let mut at = record.payload_at;
        for op in record.ops.iter().filter_map(Queued::op) {
            let report = |op: Applied<'_>| self.sink.applied(&AppliedOp { sequence: record.sequence, op });
            at += each_applied(op, record.segment, at, report) as u32;
        }
    }

    /// Seals a finished segment at `length` bytes, in the background. `checksum` is that of its ciphertext.
    pub fn seal_in_background(self: &Rc<Self>, segment: SegmentId, length: u32, checksum: Option<u32>) {
        self.assert_may_seal(segment);
        self.segments.set_ciphertext_checksum(segment, checksum);
        let shared = Rc::clone(self);
        self.env.spawn(async move { shared.seal(segment, length).await });
    }

    async fn seal(self: &Rc<Self>, segment: SegmentId, length: u32) {
        let old = self.segments.replicas(segment);
        let deadline = pause_tolerant_sleep(self.env.clone(), self.config.response_timeout);
        let failures = match self.segments.seal(segment, length, deadline).await {
            Ok(failures) => failures,
            Err(fenced) => return self.fail(fenced.into()),
        };
        for failed in failures {
            let fails = |replica: &Replica<C::Chunk>| {
                replica.store_number == failed.store_number && replica.chunk.is_failing()
            };
            let mut state = self.state.borrow_mut();
            let device_in = |replicas: &[Replica<C::Chunk>]| {
                let replica = replicas.iter().find(|replica| replica.store_number == failed.store_number);
                replica.map(|replica| replica.chunk.device())
            };
            // The replica may have moved to another device since.
            let has_moved = old.iter().any(fails) || device_in(&old) != device_in(&state.current.replicas);
            if !has_moved || state.current.replicas.iter().any(fails) {
                state.mark_broken(failed);
            }
            drop(state);
            self.wake();
        }
        self.sink.segment_sealed(segment, length);
        let seal_waiters = {
            let mut state = self.state.borrow_mut();
            state.unsealed -= 1;
            take_seal_waiters(&mut state)
        };
        seal_waiters.notify();
    }
}

fn take_seal_waiters<K>(state: &mut State<K>) -> WaitList {
    if state.unsealed == 0 { std::mem::take(&mut state.seal_waiters) } else { WaitList::default() }
}

/// Calls `report` for `op`, whose payload starts at byte `at` of `segment`. Data yields one call
/// per run of blocks. Returns the stored payload length in bytes.
pub(super) fn each_applied(
    op: &Op,
    segment: SegmentId,
    at: u32,
    mut report: impl FnMut(Applied<'_>),
) -> usize {
    let data_bytes = match op {
        Op::Data { volume, blocks, checksums, .. } => {
            let volume = *volume;
            let mut end = at as usize;
            for (first, checksums) in runs(blocks, checksums) {
                let place = BlockLocation { segment, granule: (end / GRANULE_BYTES) as u32 };
                report(match checksums[0].is_hole() {
                    true => Applied::Zero { volume, first, count: checksums.len() as u32 },
                    false => Applied::Data { volume, first, checksums, place },
                });
                end += stored_bytes(checksums);
            }
            end - at as usize
        }
        &Op::Zero { volume, first, count } => {
            report(Applied::Zero { volume, first, count });
            0
        }
        &Op::Unmap { volume, first, count } => {
            report(Applied::Unmap { volume, first, count });
            0
        }
        Op::Control(_) => 0,
    };
    op.control().into_iter().for_each(|bytes| report(Applied::Control(bytes)));
    data_bytes + op.control_bytes()
}
