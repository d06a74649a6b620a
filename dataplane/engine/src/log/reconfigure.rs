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

use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::Poll;

use ashlar_env::slots::Slots;
use ashlar_env::{Env, Instant};

use crate::chunks::{Chunks, Seal, StoreError};
use crate::segment::ReplicaSet;

use super::coordinator::Decision;
use super::op::{LogError, Position, Sink};
use super::state::{OpenSegment, Spare};
use super::writer::{Completion, Shared};

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Continues the log without the broken replicas. Fails the log if no replica is left.
    pub async fn reconfigure<F: Future<Output = Completion>, T: Future<Output = ()> + Unpin>(
        self: &Rc<Self>,
        slots: &mut Slots<F>,
        timer: &mut Option<T>,
        sleep: &impl Fn(Instant) -> T,
    ) {
        poll_fn(|cx| {
            self.reap_completions(slots, cx);
            self.detect_slow_replicas(timer, sleep, cx);
            if self.healthy_appends_done() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        let Some((next, broken)) = self.create_on_healthy().await else { return };
        if !self.config.planted.drop_uncommitted
            && let Err(error) = self.commit(&next, broken).await
        {
            return self.fail(error);
        }
        if self.state.borrow().failed.is_none() {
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
    /// has failed.
    async fn create_on_healthy(self: &Rc<Self>) -> Option<(OpenSegment<C::Chunk>, ReplicaSet)> {
        loop {
            let (present, healthy, broken, mut spare, wider) = {
                let mut state = self.state.borrow_mut();
                if state.failed.is_some() {
                    return None;
                }
                // Do not wait for a segment that is being created: the broken replica may never respond.
                let spare = std::mem::replace(&mut state.spare, Spare::Missing);
                (state.current.segment, state.healthy(), state.broken, spare, state.wider.take())
            };
            // Fail even if other stores are writable: the current segment would have no valid replica.
            if healthy.is_empty() {
                let why = self.state.borrow_mut().last_error.clone().expect("a broken replica has an error");
                self.fail(why.into());
                return None;
            }
            if let Some(wider) = wider {
                let is_next = wider.segment > present;
                let wider = Spare::Ready(wider);
                self.discard_spare(if is_next { std::mem::replace(&mut spare, wider) } else { wider });
            }
            // The preallocated segment may be on another device, which may have failed unnoticed by the log.
            if matches!(&spare, Spare::Ready(next) if !next.failing().without(broken).is_empty()) {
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

    /// Commits the ends of the current segment and of all segments with records in flight.
    async fn commit(&self, next: &OpenSegment<C::Chunk>, broken: ReplicaSet) -> Result<(), LogError> {
        let decisions = {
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
        };
        for decision in decisions {
            self.commit_decision(decision).await?;
        }
        Ok(())
    }

    async fn commit_decision(&self, decision: Decision) -> Result<(), LogError> {
        let Err(error) = self.coordinator.commit_seal(decision).await else { return Ok(()) };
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
        let (segment, replica_set) = (next.segment, next.replica_set());
        {
            let mut state = self.state.borrow_mut();
            state.current = next;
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
