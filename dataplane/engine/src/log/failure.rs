//! Failing operations so that they do not take effect later.
//!
//! An operation is *in doubt* if its record was sent and not applied, and a recovery could still replay that record.
//! Suppose that a write reaches node A, while node B does not answer. The write fails, and the host reads the old data.
//! If the owner then crashes, the recovery finds the record on A, and the block changes without a write.
//!
//! The log therefore fails an operation in doubt in one of two ways:
//!
//! * The coordinator first commits that the log ends after its last applied record. No recovery replays beyond that.
//! * If that commit is impossible, the log fails for good, and reports the operation to [`Sink::in_doubt`]. The lane
//!   serves no read that the operation would change. The next recovery decides the outcome before any host sees it.

use std::rc::Rc;

use ashlar_env::Env;

use super::op::{LogError, Sink};
use super::state::Queued;
use super::writer::Shared;
use crate::chunks::{Chunks, StoreError};
use crate::format::lane_record::LaneRecord;

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Latches `error`, which fails all queued, in-flight and future operations. Those in doubt may fail only after a
    /// commit.
    pub fn fail(self: &Rc<Self>, error: LogError) {
        if let LogError::Fenced { fence } = error {
            self.sink.fenced(fence);
        }
        // The other errors mean that the coordinator commits nothing for this writer, or that the lane is closing.
        let is_store_error =
            matches!(&error, LogError::Failed(failed) if failed.error != StoreError::NoSegmentNumber);
        let mut state = self.state.borrow_mut();
        let is_first = state.failed.is_none();
        let error = state.failed.get_or_insert(error).clone();
        state.withdraw_in_flight();
        let needs_end = !state.in_doubt.is_empty() && !self.config.planted.fail_uncommitted();
        // A switch in progress has the operations in doubt in its new run.
        let may_commit = needs_end && is_store_error && is_first && !state.is_switching;
        // A further store error does not cut short the commit that the first one has started.
        let is_left_to_commit = is_store_error && !is_first;
        let queue = std::mem::take(&mut state.queue);
        let seal_waiters = std::mem::take(&mut state.seal_waiters);
        drop(state);
        if may_commit {
            let shared = Rc::clone(self);
            self.env.spawn(async move {
                let is_ended = shared.commit(shared.ended_record()).await.is_ok();
                shared.fail_in_doubt(is_ended);
            });
        } else if !is_left_to_commit {
            self.fail_in_doubt(false);
        }
        self.complete_all(&mut queue.into(), &Err(error));
        seal_waiters.notify();
        self.wake();
    }

    /// Fails the operations in doubt with the latched error. `is_ended` is true if the coordinator has committed that
    /// the log ends before them.
    fn fail_in_doubt(&self, is_ended: bool) {
        let mut state = self.state.borrow_mut();
        let error = state.failed.clone().expect("the log has failed");
        let mut in_doubt = std::mem::take(&mut state.in_doubt);
        drop(state);
        if !is_ended && !self.config.planted.fail_uncommitted() {
            in_doubt.iter().filter_map(Queued::op).for_each(|op| self.sink.in_doubt(op));
        }
        self.complete_all(&mut in_doubt, &Err(error));
    }

    /// Fails all operations of a log that waits for stores with `error`. The log stays usable,
    /// unless the coordinator does not commit.
    pub async fn reject_waiting(self: &Rc<Self>, error: LogError) {
        if !self.state.borrow().in_doubt.is_empty() {
            if !self.config.planted.fail_uncommitted() && !self.commit_end(self.ended_record()).await {
                return;
            }
            self.assert_end_is_committed();
        }
        let mut state = self.state.borrow_mut();
        state.requeue_in_doubt();
        let queue = std::mem::take(&mut state.queue);
        drop(state);
        self.complete_all(&mut queue.into(), &Err(error));
    }

    /// Returns the lane record in which the log ends after its last applied record, without a further run.
    ///
    /// Only the writer of a run may end it like that. The tail that a takeover finds can have acknowledged records.
    fn ended_record(&self) -> LaneRecord {
        let state = self.state.borrow();
        assert_eq!(state.record.last_run().epoch, self.epoch, "the run of another owner loses its tail");
        state.record.ending_at(self.segments.next_version(), state.applied)
    }
}
