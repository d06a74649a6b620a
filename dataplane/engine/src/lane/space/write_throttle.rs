//! The write throttle. When free slots are scarce, the writers' budget grows with the progress of compaction,
//! so that they slow down gradually instead of stalling when the last slot is taken. Full checkpoints, which
//! can take seconds for a large map, throttle writers in the same way to bound the log that recovery must
//! replay.
//!
//! A compaction round frees space only at its end, so its budget is released in proportion to its progress.
//! The budget shrinks with the free space ([`super::watermarks`]), so the two rates converge.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Poll, Waker};

/// The write throttle of a lane.
pub struct WriteThrottle {
    /// The allowance at the start of a round, and the minimum increment of the budget.
    burst_bytes: u64,
    /// Total bytes that writers have logged or have asked to log.
    logged: Cell<u64>,
    /// The value of `logged` up to which writers may proceed; `None` outside a round.
    bound: Cell<Option<u64>>,
    /// The value of `logged` at the start of the round, and the round's budget in bytes.
    begun: Cell<(u64, u64)>,
    /// Completed and total steps of the round.
    steps: Cell<(u64, u64)>,
    /// Waiting writers, keyed by the value of `logged` at their arrival.
    waiting: RefCell<BTreeMap<u64, Waker>>,
}

impl WriteThrottle {
    pub fn new(burst_bytes: u64) -> Self {
        let (logged, bound, begun, steps, waiting) = Default::default();
        Self { burst_bytes, logged, bound, begun, steps, waiting }
    }

    /// Waits until `bytes` more may be logged. Writers are admitted in FIFO order.
    pub async fn acquire(&self, bytes: u64) {
        let at = self.logged.get();
        self.logged.set(at + bytes);
        poll_fn(|cx| {
            if self.bound.get().is_none_or(|bound| at < bound) {
                return Poll::Ready(());
            }
            self.waiting.borrow_mut().insert(at, cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Starts a round of `steps` steps with a budget of `free` bytes.
    pub fn begin(&self, free: u64, steps: usize) {
        let from = self.logged.get();
        self.begun.set((from, free));
        self.steps.set((0, steps as u64));
        self.bound.set(Some(from.saturating_add(self.burst_bytes)));
        self.wake();
    }

    /// Limits writers to `bytes` during a checkpoint of `steps` steps, capped by the remaining budget of the
    /// enclosing compaction round. Returns true if no round was active.
    pub fn begin_checkpoint(&self, bytes: u64, steps: usize) -> bool {
        let is_standalone = self.bound.get().is_none();
        let (from, free) = self.begun.get();
        let left = from.saturating_add(free).saturating_sub(self.logged.get());
        self.begin(if is_standalone { bytes } else { bytes.min(left) }, steps);
        is_standalone
    }

    /// Sets the number of completed steps to `done`.
    pub fn reach(&self, done: usize) {
        self.steps.set((done as u64, self.steps.get().1));
        self.within_step(0, 1);
    }

    /// Completes one step.
    pub fn step(&self) {
        self.reach(self.steps.get().0 as usize + 1);
    }

    /// Reports that the fraction `part / of` of the current step is complete.
    pub fn within_step(&self, part: usize, of: usize) {
        let Some(before) = self.bound.get() else { return };
        let ((from, free), (done, all)) = (self.begun.get(), self.steps.get());
        let (done, all) = (done * of as u64 + part as u64, all * of as u64);
        let more = u128::from(free) * u128::from(done.min(all)) / u128::from(all.max(1));
        let bound = from.saturating_add(self.burst_bytes).saturating_add(more as u64);
        // Release writers in bursts: released one by one, each would get a short log record of its own.
        if done >= all || bound >= before.saturating_add(self.burst_bytes) {
            self.bound.set(Some(bound));
            self.wake();
        }
    }

    /// Ends the round and releases all writers.
    pub fn end(&self) {
        self.bound.set(None);
        self.wake();
    }

    /// Wakes only the writers that may proceed, because there is one waiter for every host write in flight.
    fn wake(&self) {
        let mut waiting = self.waiting.borrow_mut();
        let stay = self.bound.get().map_or_else(BTreeMap::new, |bound| waiting.split_off(&bound));
        let woken = std::mem::replace(&mut *waiting, stay);
        // Release the borrow first: a waker may run code that waits again.
        drop(waiting);
        woken.into_values().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    const BURST_BYTES: u64 = 256 << 10;

    #[test]
    fn the_budget_follows_the_progress_of_the_round() {
        let throttle = WriteThrottle::new(BURST_BYTES);
        let mut cx = Context::from_waker(Waker::noop());
        assert!(
            pin!(throttle.acquire(1 << 40)).as_mut().poll(&mut cx).is_ready(),
            "no throttling outside a round"
        );
        throttle.begin(1 << 20, 4);
        assert!(pin!(throttle.acquire(BURST_BYTES)).as_mut().poll(&mut cx).is_ready());
        let mut first = pin!(throttle.acquire(256 << 10));
        let mut second = pin!(throttle.acquire(1));
        assert!(first.as_mut().poll(&mut cx).is_pending());
        assert!(second.as_mut().poll(&mut cx).is_pending());
        throttle.within_step(1, 2);
        assert!(first.as_mut().poll(&mut cx).is_pending(), "progress is less than one burst");
        throttle.step();
        assert!(second.as_mut().poll(&mut cx).is_pending(), "writers are admitted in FIFO order");
        assert!(first.as_mut().poll(&mut cx).is_ready());
        throttle.reach(9);
        assert!(second.as_mut().poll(&mut cx).is_ready());
        let mut last = pin!(throttle.acquire(1 << 30));
        assert!(last.as_mut().poll(&mut cx).is_ready());
        let mut waits = pin!(throttle.acquire(1));
        assert!(waits.as_mut().poll(&mut cx).is_pending());
        throttle.end();
        assert!(waits.as_mut().poll(&mut cx).is_ready());
    }

    #[test]
    fn an_unlimited_budget_never_throttles() {
        let throttle = WriteThrottle::new(BURST_BYTES);
        let mut cx = Context::from_waker(Waker::noop());
        assert!(pin!(throttle.acquire(1 << 20)).as_mut().poll(&mut cx).is_ready());
        throttle.begin_checkpoint(u64::MAX, 1);
        throttle.step();
        assert!(pin!(throttle.acquire(1 << 40)).as_mut().poll(&mut cx).is_ready());
        assert!(pin!(throttle.acquire(1)).as_mut().poll(&mut cx).is_ready());
    }

    #[test]
    fn a_checkpoint_budget_is_capped_by_its_round() {
        let throttle = WriteThrottle::new(BURST_BYTES);
        let mut cx = Context::from_waker(Waker::noop());
        assert!(throttle.begin_checkpoint(4 << 20, 2), "no round is active");
        assert!(pin!(throttle.acquire(BURST_BYTES)).as_mut().poll(&mut cx).is_ready());
        let mut waits = pin!(throttle.acquire(2 << 20));
        assert!(waits.as_mut().poll(&mut cx).is_pending());
        throttle.within_step(1, 4);
        assert!(waits.as_mut().poll(&mut cx).is_ready());
        let mut waits = pin!(throttle.acquire(1));
        assert!(waits.as_mut().poll(&mut cx).is_pending());
        throttle.step();
        assert!(waits.as_mut().poll(&mut cx).is_pending(), "half of the budget is used up");
        throttle.end();
        throttle.begin(1 << 20, 4);
        assert!(!throttle.begin_checkpoint(1 << 30, 1));
        throttle.step();
        assert!(pin!(throttle.acquire(BURST_BYTES + (1 << 20))).as_mut().poll(&mut cx).is_ready());
        assert!(pin!(throttle.acquire(1)).as_mut().poll(&mut cx).is_pending(), "the round is not done");
    }
}
