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

/// The progress of a round is counted in this many units per step.
const STEP_UNITS: u64 = 1 << 16;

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
    /// The completed and the total work of the round, in [`STEP_UNITS`] per step.
    progress: Cell<(u64, u64)>,
    /// True if a writer has had to wait in this round.
    has_delayed: Cell<bool>,
    /// Waiting writers, keyed by the value of `logged` at their arrival.
    waiting: RefCell<BTreeMap<u64, Waker>>,
}

/// Some steps of a round. Several may be in progress at once. They count as complete when this is dropped.
pub struct Work<'a> {
    throttle: &'a WriteThrottle,
    units: u64,
    reported_units: Cell<u64>,
}

impl Work<'_> {
    /// Reports that the fraction `part / of` of this work is complete.
    pub fn reach(&self, part: usize, of: usize) {
        let before = self.reported_units.get();
        let done = self.units * part.min(of) as u64 / of.max(1) as u64;
        if done > before {
            self.reported_units.set(done);
            self.throttle.advance(done - before);
        }
    }
}

impl Drop for Work<'_> {
    fn drop(&mut self) {
        self.reach(1, 1);
    }
}

impl WriteThrottle {
    pub fn new(burst_bytes: u64) -> Self {
        let (logged, bound, begun, progress, has_delayed, waiting) = Default::default();
        Self { burst_bytes, logged, bound, begun, progress, has_delayed, waiting }
    }

    /// Waits until `bytes` more may be logged. Writers are admitted in FIFO order.
    pub async fn acquire(&self, bytes: u64) {
        let at = self.logged.get();
        self.logged.set(at + bytes);
        poll_fn(|cx| {
            if self.bound.get().is_none_or(|bound| at < bound) {
                return Poll::Ready(());
            }
            self.has_delayed.set(true);
            self.waiting.borrow_mut().insert(at, cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Starts a round of `steps` steps with a budget of `free` bytes.
    pub fn begin(&self, free: u64, steps: usize) {
        let from = self.logged.get();
        self.begun.set((from, free));
        self.progress.set((0, steps as u64 * STEP_UNITS));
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

    /// Begins `steps` of the steps of the round.
    pub fn work(&self, steps: usize) -> Work<'_> {
        Work { throttle: self, units: steps as u64 * STEP_UNITS, reported_units: Cell::new(0) }
    }

    /// Returns true if a writer has had to wait in this round.
    pub fn has_delayed(&self) -> bool {
        self.has_delayed.get()
    }

    fn advance(&self, units: u64) {
        let Some(before) = self.bound.get() else { return };
        let ((from, free), (done, all)) = (self.begun.get(), self.progress.get());
        let done = done + units;
        self.progress.set((done, all));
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
        self.has_delayed.set(false);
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
        assert!(throttle.has_delayed());
        let (one, other) = (throttle.work(1), throttle.work(3));
        one.reach(1, 2);
        one.reach(1, 2);
        assert!(first.as_mut().poll(&mut cx).is_pending(), "progress is less than one burst");
        other.reach(1, 6);
        assert!(second.as_mut().poll(&mut cx).is_pending(), "writers are admitted in FIFO order");
        assert!(first.as_mut().poll(&mut cx).is_ready());
        drop((one, other));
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
        drop(throttle.work(1));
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
        let step = throttle.work(1);
        step.reach(1, 4);
        assert!(waits.as_mut().poll(&mut cx).is_ready());
        let mut waits = pin!(throttle.acquire(1));
        assert!(waits.as_mut().poll(&mut cx).is_pending());
        drop(step);
        assert!(waits.as_mut().poll(&mut cx).is_pending(), "half of the budget is used up");
        throttle.end();
        throttle.begin(1 << 20, 4);
        assert!(!throttle.begin_checkpoint(1 << 30, 1));
        drop(throttle.work(1));
        assert!(pin!(throttle.acquire(BURST_BYTES + (1 << 20))).as_mut().poll(&mut cx).is_ready());
        assert!(pin!(throttle.acquire(1)).as_mut().poll(&mut cx).is_pending(), "the round is not done");
    }
}
