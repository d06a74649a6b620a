//! The writer's side of a [switch](super::switch): it withdraws the records in flight, chooses the stores, and waits
//! while there are too few. No record is sent or acknowledged meanwhile.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::timeout::with_deadline;
use ashlar_env::{DiskError, Env};

use super::coordinator::SpareAnswer;
use super::op::{LogError, Op, Sink};
use super::state::{Item, OpenSegment, Preallocated, Proof};
use super::switch::{IfFull, NewRun, Switch, is_fatal};
use super::writer::Shared;
use crate::chunks::{Chunks, timeout_error};
use crate::format::applied::Position;
use crate::format::lane_record::LaneRecord;
use crate::ids::StoreSet;
use crate::segment::ReplicaError;

/// The time between two attempts on full stores while no operation waits, in retry intervals. Each attempt writes to the
/// stores that have space.
const IDLE_FULL_INTERVALS: u32 = 10;

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Continues the log in a new run, unless the log fails first.
    pub async fn reconfigure(self: &Rc<Self>) {
        self.state.borrow_mut().is_reconfiguring = true;
        let broken = self.state.borrow().broken;
        self.segments.suspend(broken);
        if let Some(full) = self.lack_of_space() {
            self.fail(full.into());
        }
        let prepared = self.take_prepared_segment();
        self.withdraw_tail();
        if let Some((run, tail)) = self.wait_for_run(prepared).await {
            self.assert_may_start(&run);
            if self.config.planted.drop_uncommitted() || self.commit_end(run.record.clone()).await {
                self.enter(run, &tail);
            } else if self.config.planted.lost_reply_is_refusal() {
                self.discard(run.open.segment);
            }
        }
        self.state.borrow_mut().is_reconfiguring = false;
        self.segments.notify_change();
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

    /// Returns an empty segment that exists already and has enough working replicas. It saves the switch a creation, and
    /// needs no free slot.
    fn take_prepared_segment(self: &Rc<Self>) -> Option<OpenSegment<C::Chunk>> {
        let mut state = self.state.borrow_mut();
        let broken = state.broken.with(self.segments.leaving_stores());
        let current = state.current.segment;
        let wider = state.wider.take();
        // Do not wait for a segment that is being created: the broken replica may never respond.
        let next = std::mem::replace(&mut state.preallocated, Preallocated::Missing).ready();
        drop(state);
        let mut prepared = None;
        for mut open in wider.into_iter().chain(next) {
            open.replicas.retain(|replica| !broken.contains(replica.store_number));
            let suffices = self.segments.suffices(open.store_set())
                || (self.config.planted.continue_below_minimum() && !open.replicas.is_empty());
            // Segment numbers must increase along the log.
            if prepared.is_none() && suffices && open.segment > current && open.failing().is_empty() {
                self.segments.unlist(open.segment, broken);
                prepared = Some(open);
            } else {
                self.discard(open.segment);
            }
        }
        prepared
    }

    /// Gives up the records in flight, and rewinds the log to its last acknowledged record.
    fn withdraw_tail(&self) {
        let state = &mut *self.state.borrow_mut();
        state.abandoned.extend(state.in_flight.iter().filter_map(|record| record.next));
        state.withdraw_in_flight();
        let Position { segment, offset, .. } = state.applied;
        state.current = OpenSegment::new(segment, self.segments.replicas(segment), offset);
    }

    /// Waits until a run has started on enough stores, and fails the operations that wait too long. Returns the run and
    /// the tail that it contains, or `None` if the log has failed.
    async fn wait_for_run(
        self: &Rc<Self>,
        mut prepared: Option<OpenSegment<C::Chunk>>,
    ) -> Option<(NewRun<C::Chunk>, Vec<Op>)> {
        let mut waiting_since = self.env.now();
        // For how long operations have waited for the broken stores. It is counted, and not measured, because a pause of
        // this node says nothing about the others.
        let mut waited = std::mem::take(&mut self.state.borrow_mut().timed_out_after);
        let failed_stores = Cell::default();
        while self.state.borrow().failed.is_none() {
            let min_replicas = self.find_stores(self.suspects(failed_stores.get()), &mut waited).await;
            if self.state.borrow().failed.is_some() {
                break;
            }
            let was_lacking = self.segments.lacks_stores();
            let mut tail = self.state.borrow().postponed.ops.clone();
            tail.extend(self.state.borrow().in_doubt.iter().filter_map(|it| it.op().cloned()));
            self.state.borrow_mut().is_switching = true;
            let frees_slots = self.state.borrow().switch_frees_slots();
            let started =
                self.try_stores(prepared.take(), &tail, min_replicas, frees_slots, &failed_stores).await;
            self.state.borrow_mut().is_switching = false;
            let failed = match started {
                Ok(run) => return Some((run, tail)),
                Err(failed) => failed,
            };
            let is_full = self.segments.is_full(&failed);
            if is_full && !frees_slots && self.state.borrow().switch_frees_slots() {
                // A marker has arrived during the attempt. It must not be rejected before the last slots were tried.
                continue;
            }
            self.state.borrow_mut().full = is_full;
            if failed.error == timeout_error() {
                waited += self.config.response_timeout;
            }
            if is_fatal(&failed) {
                self.fail(failed.into());
            } else if self.state.borrow().closed {
                self.fail(LogError::Stopped);
            } else if self.state.borrow().waiting().next().is_none() {
                waiting_since = self.env.now();
            } else if is_full || self.env.now().since(waiting_since) >= self.config.replica_wait_max {
                self.reject_waiting(if is_full { LogError::Full } else { LogError::TooFewReplicas }).await;
                waiting_since = self.env.now();
            }
            let has_changed =
                || self.state.borrow().failed.is_some() || (was_lacking && !self.segments.lacks_stores());
            for _ in 0..if is_full { IDLE_FULL_INTERVALS } else { 1 } {
                let retry = self.env.sleep_until(self.env.now().plus(self.config.create_retry_interval));
                with_deadline(retry, self.segments.wait_until(has_changed)).await;
                if self.state.borrow().closed || self.state.borrow().waiting().next().is_some() {
                    break;
                }
            }
        }
        None
    }

    /// Returns the stores that a switch tries last: the broken replicas of the old run, and the other stores among
    /// `failed_stores`, on which this switch has failed. Such a store may accept a fence at once, and then hang again.
    fn suspects(&self, failed_stores: StoreSet) -> StoreSet {
        let state = self.state.borrow();
        state.broken.with(failed_stores.without(state.healthy()))
    }

    /// Gets a spare in place of the `suspects` if an operation waits for one. Returns the number of replicas that the next run must have.
    ///
    /// While no operation waits, the log does not switch to fewer replicas than its minimum, nor to a spare. Suppose that
    /// the log is on nodes A and B, and B stops. B stays current, and can open the lane if A is then lost.
    async fn find_stores(self: &Rc<Self>, suspects: StoreSet, waited: &mut Duration) -> usize {
        let is_needed = self.state.borrow().has_waiting_operation() || self.sink.is_checkpoint_awaited();
        if !is_needed || self.state.borrow().closed {
            *waited = Duration::ZERO;
            return self.segments.min_replicas();
        }
        let answer = self.seek_spare(suspects, *waited).await;
        *waited += self.config.create_retry_interval;
        match answer {
            Some(SpareAnswer::Unavailable) if self.segments.permits_one_replica() => 1,
            _ => self.segments.min_replicas(),
        }
    }

    /// Tries to start a run in the `prepared` segment, then on the replicas that have not failed, then on all stores that
    /// have not failed, and then on any.
    async fn try_stores(
        &self,
        prepared: Option<OpenSegment<C::Chunk>>,
        tail: &[Op],
        min_replicas: usize,
        frees_slots: bool,
        failed_stores: &Cell<StoreSet>,
    ) -> Result<NewRun<C::Chunk>, ReplicaError> {
        let record = self.state.borrow().record.clone();
        let tail_start = self.state.borrow().applied;
        let previous_header = &self.state.borrow().headers.before(tail_start.sequence).to_vec();
        let switch = Switch {
            env: &self.env,
            segments: &self.segments,
            record: &record,
            tail_start,
            previous_header,
            tail,
            min_replicas,
            frees_slots,
            failed_stores,
        };
        if let Some(open) = prepared {
            match switch.write(open).await {
                Err(failed) if !is_fatal(&failed) => self.state.borrow_mut().mark_broken(failed),
                outcome => return outcome,
            }
        }
        let mut tried = self.state.borrow().healthy();
        let mut outcome = switch.start_run(tried, IfFull::Fail).await;
        let suspects = self.suspects(failed_stores.get());
        let unbroken = self.segments.all().without(suspects);
        for stores in [unbroken, self.segments.all()]
            .into_iter()
            .filter(|_| !self.config.planted.switch_within_old_run())
        {
            // A spare is more promising than a second wait for a store that has just failed.
            if self.suspects(failed_stores.get()) != suspects {
                break;
            }
            if outcome.as_ref().is_err_and(|it| !is_fatal(it) && !self.segments.is_full(it))
                && stores != tried
            {
                (outcome, tried) = (switch.start_run(stores, IfFull::Skip).await, stores);
            }
        }
        outcome
    }

    /// Commits `record`, which ends the last run before the tail, for the driver. Returns false if the log has failed,
    /// before or meanwhile.
    pub async fn commit_end(self: &Rc<Self>, record: LaneRecord) -> bool {
        // A log that has failed may have committed an end, and failed its tail. No run with that tail may follow.
        if self.state.borrow().failed.is_some() {
            return false;
        }
        self.assert_ends_before_tail(&record);
        self.state.borrow_mut().is_switching = true;
        match self.commit(record.clone()).await {
            Ok(()) => self.state.borrow_mut().record = record,
            Err(error) => self.fail(error),
        }
        let mut state = self.state.borrow_mut();
        state.is_switching = false;
        state.failed.is_none()
    }

    /// Commits `record`. After an error, the commit may still take effect.
    pub async fn commit(&self, record: LaneRecord) -> Result<(), LogError> {
        let lane = self.segments.lane();
        let committed = self.coordinator.commit(lane, record).await;
        committed.map_err(|error| match self.coordinator.newest_epoch(lane) {
            Some(newer) if newer > self.epoch => LogError::Fenced { fence: newer.0 },
            _ => LogError::Commit(error.to_string()),
        })
    }

    /// Continues in `run`, which is committed, and acknowledges its `tail`.
    fn enter(self: &Rc<Self>, run: NewRun<C::Chunk>, tail: &[Op]) {
        self.assert_end_is_committed();
        self.sink.segment_opened(run.open.segment);
        run.report(tail, |op| self.sink.applied(&op));

        let mut state = self.state.borrow_mut();
        let ended = state.applied;
        if self.segments.suffices(state.healthy()) {
            // Checkpoints wait for the seal, which must not wait for a broken replica again.
            self.segments.set_aside(ended.segment, state.broken);
        }
        let broken = std::mem::take(&mut state.broken);
        state.latency.retain(run.open.store_set().without(broken));
        state.must_switch = !self.segments.follow_log(run.open.store_set());
        state.min_replicas = run.min_replicas;
        state.proof =
            if tail.is_empty() { Proof::Complete } else { Proof::Missing { since: self.env.now() } };
        state.record = run.record;
        let ended_checksum = std::mem::replace(&mut state.applied_checksum, run.open.checksum.value());
        state.current = run.open;
        state.applied = run.end;
        state.sequence = run.end.sequence;
        state.previous = run.end.previous;
        *state.headers.before_mut(run.end.sequence) = run.last_header;
        let emptied = std::mem::take(&mut state.postponed).segments;
        state.unsealed += 1 + emptied.len();
        // The marker of a checkpoint is sent again, because it must name the new run.
        let mut acknowledged =
            state.in_doubt.extract_if(.., |it| !matches!(it.item, Item::Marker(_))).collect();
        state.requeue_in_doubt();
        let abandoned = std::mem::take(&mut state.abandoned);
        drop(state);

        self.complete_all(&mut acknowledged, &Ok(()));
        self.seal_in_background(ended.segment, ended.offset, ended_checksum);
        emptied.into_iter().for_each(|segment| self.seal_in_background(segment, 0, None));
        abandoned.into_iter().for_each(|segment| self.discard(segment));
        // A segment that was preallocated during the switch has the stores of the old run, and may precede the new one.
        self.replace_preallocated();
    }
}
