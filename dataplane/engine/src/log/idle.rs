//! The empty record with which an idle log proves that its last operations were acknowledged.
//!
//! Recovery cannot tell a damaged record from a torn one, unless a later record states that the damaged one had been
//! acknowledged. It would drop the last write, and reads would return the former data. After [`LogConfig::idle_delay`]
//! without an operation, the log therefore appends one record without extents.
//!
//! No host waits for that record, so it never costs a replica. Suppose that node B fails just after a write to nodes A
//! and B. Only A gets the empty record, which stays in flight. B still has every acknowledged write, and remains valid.
//! The error or the timeout of B counts only once another operation arrives.
//!
//! [`LogConfig::idle_delay`]: super::LogConfig::idle_delay

use std::future::Future;
use std::pin::Pin;
use std::task::Context;

use ashlar_env::{Env, Instant};

use super::op::Sink;
use super::state::Proof;
use super::writer::Shared;
use crate::chunks::Chunks;

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Makes the empty record due once the log has been idle for long enough. Returns true if it has become due.
    ///
    /// `timer` holds its own deadline. It is not renewed before it has expired, so that a write arms no timer.
    pub fn detect_idleness<T: Future<Output = ()> + Unpin>(
        &self,
        timer: &mut Option<(Instant, T)>,
        sleep: &impl Fn(Instant) -> T,
        cx: &mut Context<'_>,
    ) -> bool {
        let mut state = self.state.borrow_mut();
        let Proof::Missing { since } = state.proof else { return false };
        if !state.queue.is_empty() || !state.in_flight.is_empty() {
            return false;
        }
        let due = since.plus(self.config.idle_delay);
        loop {
            let (deadline, armed) = timer.get_or_insert_with(|| (due, sleep(due)));
            if Pin::new(armed).poll(cx).is_pending() {
                return false;
            }
            let is_due = *deadline >= due;
            *timer = None;
            if is_due {
                state.proof = Proof::Due;
                return true;
            }
        }
    }

    /// Makes an empty record that is still in flight an ordinary one, if the log has other work by now.
    pub fn end_idleness(&self) {
        let mut state = self.state.borrow_mut();
        if !state.is_proving() || (state.queue.is_empty() && !state.must_reconfigure()) {
            return;
        }
        if let Proof::InFlight { failures } = std::mem::replace(&mut state.proof, Proof::Complete) {
            failures.into_iter().for_each(|failed| state.mark_broken(failed));
        }
        // No timer has been running that could have noticed a pause of this node.
        let now = self.env.now();
        state.in_flight.iter_mut().for_each(|record| record.started = now);
    }
}
