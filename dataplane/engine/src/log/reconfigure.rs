//! Changing the log's replica set: drops a failed or slow replica, or adds one that has returned.
//!
//! The phases run in sequence, and no records are sent or acknowledged meanwhile:
//!
//! 1. Appends in flight on the other replicas complete.
//! 2. The log obtains a new segment: the preallocated one or a fresh one on the remaining replicas, or the
//!    one that was created on additional stores.
//! 3. For each segment in which the replica may lack records, oldest first, the coordinator commits where it
//!    ends, which replicas are excluded, and where the log continues.
//! 4. All records in flight are now durable on every valid replica and are applied. Their last segment is
//!    sealed in the background, and the log continues in the new one.
//!
//! A crash before the last commit is equivalent to any writer crash: it leaves unacknowledged records.
//!
//! # Too few replicas
//!
//! If fewer than the minimum remain, the records in flight cannot be acknowledged. The log withdraws them, and waits
//! until it can create a segment on enough stores. The coordinator then commits that the old segment ends after
//! its last *acknowledged* record, and the operations are sent again. Every replica has that record, so none is
//! excluded, and the log can even continue after all of them were unreachable.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use ashlar_env::slots::Slots;
use ashlar_env::timeout::with_deadline;
use ashlar_env::{DiskError, Env, Instant};

use super::coordinator::Decision;
use super::op::{LogError, Sink};
use super::state::{OpenSegment, Proof, Spare};
use super::writer::{Completion, Shared};
use crate::chunks::{Chunks, Seal, StoreError};
use crate::format::applied::Position;
use crate::ids::{ReplicaSet, SegmentId};
use crate::segment::ReplicaError;

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Continues the log without the broken replicas.
    pub async fn reconfigure<F: Future<Output = Completion>, T: Future<Output = ()> + Unpin>(
        self: &Rc<Self>,
        slots: &mut Slots<F>,
        timer: &mut Option<T>,
        sleep: &impl Fn(Instant) -> T,
    ) {
        self.state.borrow_mut().is_reconfiguring = true;
        poll_fn(|cx| {
            self.reap_completions(slots, cx);
            self.detect_slow_replicas(timer, sleep, cx);
            if self.healthy_appends_done() || self.lacks_replicas() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        let broken = {
            let state = self.state.borrow();
            state.current.replica_set().and(state.broken)
        };
        self.segments.suspend(broken);
        if let Some(full) = self.lack_of_space() {
            self.fail(full.into());
        }
        // The sites may have changed since the wait ended for lack of replicas.
        let next = if self.healthy_appends_done() { self.create_on_healthy().await } else { None };
        match next {
            Some((next, broken)) => self.continue_without(next, broken).await,
            None if self.state.borrow().failed.is_some() => {}
            None => {
                let mut resumed = pin!(self.resume_on_enough_stores());
                poll_fn(|cx| {
                    // A completion may reveal a newer writer, and holds buffers until it is reaped.
                    self.reap_completions(slots, cx);
                    resumed.as_mut().poll(cx)
                })
                .await;
            }
        }
        self.state.borrow_mut().is_reconfiguring = false;
        self.segments.notify_change();
    }

    /// Returns true if the log must wait for stores, because too few of its replicas are healthy.
    fn lacks_replicas(&self) -> bool {
        let healthy = self.state.borrow().healthy();
        if self.config.planted.continue_below_minimum() {
            healthy.is_empty()
        } else {
            !self.segments.suffices(healthy)
        }
    }

    /// Returns the error of the last replica, if the storage below its device has run out of space. Another segment
    /// would fail in the same way, and hosts must learn the cause.
    fn lack_of_space(&self) -> Option<ReplicaError> {
        let state = self.state.borrow();
        state
            .last_error
            .clone()
            .filter(|it| state.healthy().is_empty() && it.error == DiskError::NoSpace.into())
    }

    /// Ends the log after its last acknowledged record, and continues it once enough stores are available.
    async fn resume_on_enough_stores(self: &Rc<Self>) {
        let abandoned = self.rewind();
        let Some(next) = self.wait_for_segment().await else { return };
        let decision =
            Decision { next: next.segment, next_replica_set: next.replica_set(), ..self.provisional_end() };
        if !self.commit(&[decision]).await {
            return;
        }
        self.state.borrow_mut().requeue_in_doubt();
        self.state.borrow_mut().broken = ReplicaSet::EMPTY;
        self.switch_to(next, ReplicaSet::EMPTY);
        // Before the commit, a recovery could have followed a *next* record to these.
        for segment in abandoned {
            let replicas = self.segments.replicas(segment);
            self.discard_spare(Spare::Ready(OpenSegment { segment, replicas, end: 0 }));
        }
    }

    /// Withdraws the records in flight, and rewinds the log to its last applied record. Returns the segments that the
    /// log had entered since.
    fn rewind(self: &Rc<Self>) -> Vec<SegmentId> {
        let mut state = self.state.borrow_mut();
        let entered = state.in_flight.iter().rev().filter_map(|record| record.next).collect();
        state.withdraw_in_flight();
        let Position { segment, offset, sequence, previous, .. } = state.applied;
        state.current = OpenSegment { segment, replicas: self.segments.replicas(segment), end: offset };
        (state.sequence, state.previous) = (sequence, previous);
        let (spare, wider) = (std::mem::replace(&mut state.spare, Spare::Missing), state.wider.take());
        drop(state);
        self.discard_spare(spare);
        self.discard_spare(wider.map_or(Spare::Missing, Spare::Ready));
        entered
    }

    /// Waits until a segment can be created on enough stores, and fails the operations that wait too long.
    /// Returns `None` if the log has failed.
    async fn wait_for_segment(self: &Rc<Self>) -> Option<OpenSegment<C::Chunk>> {
        let mut waiting_since = self.env.now();
        loop {
            let (healthy, is_closed) = {
                let state = self.state.borrow();
                (state.healthy(), state.closed)
            };
            if is_closed {
                self.fail(LogError::Stopped);
            }
            let (mut candidates, mut stores) = (self.segments.all(), self.segments.placeable(healthy));
            let was_lacking = !self.segments.suffices(stores);
            while self.segments.suffices(stores) && self.state.borrow().failed.is_none() {
                self.state.borrow_mut().min_replicas = self.segments.min_replicas();
                match self.create_segment(stores, true).await {
                    Ok((segment, replicas)) => return Some(OpenSegment { segment, replicas, end: 0 }),
                    Err(failed) => match failed.error {
                        StoreError::Fenced { .. } | StoreError::NoSegmentNumber => self.fail(failed.into()),
                        _ => {
                            candidates = candidates.without(ReplicaSet::single(failed.replica_index));
                            stores = self.segments.placeable_among(candidates, healthy);
                        }
                    },
                }
            }
            if self.state.borrow().waiting().next().is_none() {
                waiting_since = self.env.now();
            } else if self.env.now().since(waiting_since) >= self.config.replica_wait_max {
                self.reject_waiting().await;
                waiting_since = self.env.now();
            }
            if self.state.borrow().failed.is_some() {
                return None;
            }
            let retry = self.env.sleep_until(self.env.now().plus(self.config.create_retry_interval));
            with_deadline(retry, self.segments.wait_until(|| was_lacking && !self.segments.lacks_stores()))
                .await;
        }
    }

    /// Commits the exclusion of `broken`, and continues in `next`.
    async fn continue_without(self: &Rc<Self>, next: OpenSegment<C::Chunk>, broken: ReplicaSet) {
        let decisions =
            if self.config.planted.drop_uncommitted() { Vec::new() } else { self.exclusions(&next, broken) };
        if self.commit(&decisions).await {
            self.switch_to(next, broken);
        }
    }

    /// Returns true if the log has failed, or every record in flight is durable on all healthy replicas.
    fn healthy_appends_done(&self) -> bool {
        let state = self.state.borrow();
        let waits = |pending: ReplicaSet| !pending.without(state.broken).is_empty();
        state.failed.is_some() || !state.in_flight.iter().any(|record| waits(record.pending))
    }

    /// Returns a new segment on the remaining replicas, and the set of broken ones. Returns `None` if the log
    /// has failed or has too few replicas.
    async fn create_on_healthy(self: &Rc<Self>) -> Option<(OpenSegment<C::Chunk>, ReplicaSet)> {
        loop {
            if self.lacks_replicas() {
                return None;
            }
            let (present, healthy, broken, mut spare, wider) = {
                let mut state = self.state.borrow_mut();
                if state.failed.is_some() {
                    return None;
                }
                state.min_replicas = self.segments.min_replicas();
                // Do not wait for a segment that is being created: the broken replica may never respond.
                let spare = std::mem::replace(&mut state.spare, Spare::Missing);
                (state.current.segment, state.healthy(), state.broken, spare, state.wider.take())
            };
            if let Some(wider) = wider {
                let is_next = wider.segment > present;
                let wider = Spare::Ready(wider);
                self.discard_spare(if is_next { std::mem::replace(&mut spare, wider) } else { wider });
            }
            // The preallocated segment may be on another device, which may have failed unnoticed by the log.
            let is_unusable = |next: &OpenSegment<C::Chunk>| {
                !next.failing().without(broken).is_empty()
                    || !self.segments.suffices(next.replica_set().without(broken))
            };
            if matches!(&spare, Spare::Ready(next) if is_unusable(next)) {
                self.discard_spare(std::mem::replace(&mut spare, Spare::Missing));
            }
            if let Spare::Ready(mut next) = spare {
                next.replicas.retain(|replica| !broken.contains(replica.replica_index));
                self.segments.drop_replicas(next.segment, broken);
                return Some((next, broken));
            }
            // Use the reserve if necessary: the queued operations may be the ones that free space.
            match self.create_segment(healthy, true).await {
                Ok((segment, replicas)) => return Some((OpenSegment { segment, replicas, end: 0 }, broken)),
                Err(failed) => match failed.error {
                    StoreError::Full => {
                        let again = self.env.now().plus(self.config.create_retry_interval);
                        self.env.sleep_until(again).await;
                    }
                    StoreError::Fenced { .. } | StoreError::NoSegmentNumber => self.fail(failed.into()),
                    _ => self.state.borrow_mut().mark_broken(failed),
                },
            }
        }
    }

    /// Returns the decisions that end the current segment and all segments with records in flight without the `broken`
    /// replicas, oldest first.
    fn exclusions(&self, next: &OpenSegment<C::Chunk>, broken: ReplicaSet) -> Vec<Decision> {
        let state = self.state.borrow();
        let decide = |segment, length, next, next_replica_set: ReplicaSet| Decision {
            lane: self.segments.lane(),
            epoch: self.epoch,
            segment,
            length,
            without: self.segments.replica_set(segment).and(broken),
            next,
            next_replica_set: next_replica_set.without(broken),
        };
        let mut decisions = Vec::new();
        for record in &state.in_flight {
            if let Some(next) = record.next {
                let next_replica_set = self.segments.replica_set(next);
                decisions.push(decide(record.segment, record.end, next, next_replica_set));
            }
        }
        let current = &state.current;
        decisions.push(decide(current.segment, current.end, next.segment, next.replica_set()));
        decisions
    }

    /// Commits `decisions` in order, for the driver. Returns false if the log has failed, before or meanwhile.
    pub async fn commit(self: &Rc<Self>, decisions: &[Decision]) -> bool {
        self.state.borrow_mut().is_committing = true;
        for decision in decisions {
            // A log that has failed may have committed an earlier end, and must not overrule that end.
            if self.state.borrow().failed.is_none()
                && let Err(error) = self.commit_decision(*decision).await
            {
                self.fail(error);
            }
        }
        let mut state = self.state.borrow_mut();
        state.is_committing = false;
        state.failed.is_none()
    }

    pub async fn commit_decision(&self, decision: Decision) -> Result<(), LogError> {
        self.assert_may_commit(&decision);
        let Err(error) = self.coordinator.commit_seal(decision).await else {
            self.state.borrow_mut().committed.push(decision);
            return Ok(());
        };
        match self.coordinator.newest_epoch(decision.lane) {
            Some(newer) if newer > self.epoch => Err(LogError::Fenced { fence: newer.0 }),
            _ => Err(LogError::Commit(error.to_string())),
        }
    }

    /// Continues in `next` without the `broken` replicas, whose exclusion is committed. A replica that broke
    /// since then is handled in the next round.
    fn switch_to(self: &Rc<Self>, next: OpenSegment<C::Chunk>, broken: ReplicaSet) {
        let (ended, length) = {
            let mut state = self.state.borrow_mut();
            for record in &mut state.in_flight {
                record.pending = record.pending.without(broken);
                self.segments.drop_replicas(record.segment, broken);
            }
            self.segments.drop_replicas(state.current.segment, broken);
            (state.current.segment, state.current.end)
        };
        self.apply();
        self.assert_end_is_committed(next.segment);
        let (segment, replica_set) = (next.segment, next.replica_set());
        {
            let mut state = self.state.borrow_mut();
            state.current = next;
            state.is_narrow = !self.segments.follow_log(replica_set);
            state.min_replicas = self.segments.min_replicas();
            state.committed.clear();
            state.proof = Proof::Complete;
            for replica_index in broken.iter() {
                state.latency[usize::from(replica_index)] = Default::default();
            }
            // The dropped replicas are not part of the new segment.
            state.broken = state.broken.without(broken);
            state.applied = Position { segment, offset: 0, replica_set, ..state.applied };
            state.unsealed += 1;
        }
        self.sink.segment_opened(segment);
        self.seal_in_background(ended, Seal { length, next: Some(segment) });
        self.preallocate();
    }
}
