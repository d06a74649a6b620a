//! Notices the operations on a volume that are stuck or fail.
//!
//! Pending operations are counted by the half second in which they began, so an operation needs no allocation,
//! list entry or timer. The counts age when they are used, and an idle volume causes no work.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::volume::{Operation, Outcome};
use ashlar_env::{Clock, Instant, VolumeError};

use crate::start::OperationFuture;

const TICK_NS: u64 = 500_000_000;
/// The age from which an operation is stuck: 3 to 3.5 s, which is longer than a failover.
const STUCK_TICKS: u64 = 7;
/// How long an error or a late completion is remembered: 4.5 to 5 s. It exceeds [`STUCK_TICKS`], so that no gap
/// appears between an operation that has failed and its stuck retry.
const MEMORY_TICKS: u64 = 10;

/// A problem with the operations on a volume. Errors and late completions count for 5 s.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symptom {
    /// An operation has ended after it was stuck.
    Slow,
    /// An operation has failed with a path error, and a later one has succeeded.
    Interrupted,
    /// An operation has been pending for more than 3 s.
    Stuck,
    /// An operation has failed with a path error, and none has succeeded since.
    PathErrors,
    /// An operation has failed for lack of space.
    NoSpace,
    /// An operation has failed with a read or write fault.
    MediumErrors,
}

/// The operations of one handle and its clones. All times are in ticks.
struct Activity {
    now: Box<dyn Fn() -> Instant>,
    /// The time to which `pending` and `stuck` refer.
    tick: Cell<u64>,
    /// The pending operations that are not stuck, by their start modulo [`STUCK_TICKS`].
    pending: [Cell<u32>; STUCK_TICKS as usize],
    stuck: Cell<u32>,
    /// The end of the latest operation that was stuck.
    late: Cell<Option<u64>>,
    path_error: Cell<Option<u64>>,
    has_succeeded_since: Cell<bool>,
    /// The latest error that another path would have had too.
    failure: Cell<Option<(u64, Symptom)>>,
    has_new_medium_error: Cell<bool>,
}

impl Activity {
    /// Ages the pending operations, and returns the time.
    fn advance(&self) -> u64 {
        let before = self.tick.get();
        let now = before.max((self.now)().0 / TICK_NS);
        for tick in before..now.min(before + STUCK_TICKS) {
            self.stuck.set(self.stuck.get() + self.pending_since(tick + 1).take());
        }
        self.tick.set(now);
        now
    }

    fn pending_since(&self, tick: u64) -> &Cell<u32> {
        &self.pending[(tick % STUCK_TICKS) as usize]
    }

    fn begin(&self) -> u64 {
        let now = self.advance();
        self.pending_since(now).update(|count| count + 1);
        now
    }

    fn end(&self, began: u64) {
        let now = self.advance();
        if now - began < STUCK_TICKS {
            self.pending_since(began).update(|count| count - 1);
        } else {
            self.stuck.update(|count| count - 1);
            self.late.set(Some(now));
        }
    }

    #[cold]
    fn record(&self, error: &VolumeError) {
        match error {
            VolumeError::NotServed => {
                self.path_error.set(Some(self.advance()));
                self.has_succeeded_since.set(false);
            }
            VolumeError::NoSpace => self.failure.set(Some((self.advance(), Symptom::NoSpace))),
            VolumeError::ReadFault | VolumeError::WriteFault => {
                self.failure.set(Some((self.advance(), Symptom::MediumErrors)));
                self.has_new_medium_error.set(true);
            }
            // The host has caused it.
            _ => {}
        }
    }

    fn is_recent(&self, tick: u64) -> bool {
        self.advance() - tick < MEMORY_TICKS
    }
}

/// Observes the operations on one volume. Clones share the observations.
///
/// An operation counts from its first poll until it completes or its future is dropped.
#[derive(Clone)]
pub struct Observer {
    activity: Rc<Activity>,
}

impl Observer {
    /// Creates an observer on the reactor that owns `clock`.
    pub fn new(clock: impl Clock + 'static) -> Self {
        let activity = Activity {
            now: Box::new(move || clock.now()),
            tick: Cell::default(),
            pending: Default::default(),
            stuck: Cell::default(),
            late: Cell::default(),
            path_error: Cell::default(),
            has_succeeded_since: Cell::default(),
            failure: Cell::default(),
            has_new_medium_error: Cell::default(),
        };
        Self { activity: Rc::new(activity) }
    }

    /// Returns [`Symptom::Stuck`] or [`Symptom::Slow`], if one of them applies.
    #[must_use]
    pub fn delay(&self) -> Option<Symptom> {
        let activity = &*self.activity;
        activity.advance();
        if activity.stuck.get() > 0 {
            return Some(Symptom::Stuck);
        }
        activity.late.get().filter(|tick| activity.is_recent(*tick)).map(|_| Symptom::Slow)
    }

    /// Returns the symptom of the recent errors, if there are any.
    #[must_use]
    pub fn errors(&self) -> Option<Symptom> {
        let activity = &*self.activity;
        let of_path = match activity.has_succeeded_since.get() {
            true => Symptom::Interrupted,
            false => Symptom::PathErrors,
        };
        let errors = [activity.failure.get(), activity.path_error.get().map(|tick| (tick, of_path))];
        errors.into_iter().flatten().find(|(tick, _)| activity.is_recent(*tick)).map(|(_, symptom)| symptom)
    }

    /// Returns true if an operation has failed with a medium error since the last call, however long ago.
    #[must_use]
    pub fn take_medium_error(&self) -> bool {
        self.activity.has_new_medium_error.take()
    }

    /// Prepares the observation of an operation that is about to start.
    #[inline]
    #[must_use]
    pub fn observe(&self, operation: &Operation) -> Observation {
        // The usage is optional information, which a gateway gives up on early.
        let may_fail = matches!(operation, Operation::Usage);
        Observation { activity: Rc::clone(&self.activity), began: None, may_fail }
    }
}

/// One operation's part of an [`Observer`].
pub struct Observation {
    activity: Rc<Activity>,
    /// Set while the operation is counted as pending.
    began: Option<u64>,
    may_fail: bool,
}

impl Observation {
    /// Returns a future that polls the operation's `future`, and records its duration and its result.
    #[inline]
    pub fn attach<F: OperationFuture>(self, future: F) -> impl OperationFuture + use<F> {
        Execution { future, observation: self }
    }

    fn update(&mut self, result: &Poll<Result<Outcome, VolumeError>>) {
        match result {
            Poll::Pending if self.began.is_none() => self.began = Some(self.activity.begin()),
            Poll::Pending => {}
            Poll::Ready(result) => {
                self.end();
                match result {
                    Ok(_) => self.activity.has_succeeded_since.set(true),
                    Err(_) if self.may_fail => {}
                    Err(error) => self.activity.record(error),
                }
            }
        }
    }

    fn end(&mut self) {
        if let Some(began) = self.began.take() {
            self.activity.end(began);
        }
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        self.end();
    }
}

struct Execution<F> {
    future: F,
    observation: Observation,
}

impl<F: OperationFuture> Future for Execution<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = Pin::new(&mut self.future).poll(cx);
        self.observation.update(&result);
        result
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[derive(Clone, Default)]
    struct ManualClock(Rc<Cell<u64>>);

    impl ManualClock {
        fn pass_ms(&self, ms: u64) {
            self.0.update(|now| now + ms * 1_000_000);
        }
    }

    impl Clock for ManualClock {
        fn now(&self) -> Instant {
            Instant(self.0.get())
        }

        fn wall_ms(&self) -> u64 {
            0
        }

        fn sleep_until(&self, _: Instant) -> impl Future<Output = ()> + Unpin + 'static {
            pending()
        }
    }

    fn observed() -> (ManualClock, Observer) {
        let clock = ManualClock::default();
        (clock.clone(), Observer::new(clock))
    }

    fn begin(observer: &Observer) -> Observation {
        let mut observation = observer.observe(&Operation::Flush);
        observation.update(&Poll::Pending);
        observation
    }

    fn complete(observer: &Observer, result: Result<Outcome, VolumeError>) {
        begin(observer).update(&Poll::Ready(result));
    }

    #[test]
    fn one_old_operation_is_stuck_among_many_that_complete() {
        for offset_ms in [0, 250, 499, 86_400_000] {
            let (clock, observer) = observed();
            clock.pass_ms(offset_ms);
            let old = begin(&observer);
            for age_ms in (100..20_000).step_by(100) {
                let other = begin(&observer);
                clock.pass_ms(100);
                drop(other);
                match age_ms {
                    ..=3000 => assert_eq!(observer.delay(), None),
                    3500.. => assert_eq!(observer.delay(), Some(Symptom::Stuck)),
                    _ => {}
                }
            }
            drop(old);
            assert_eq!(observer.delay(), Some(Symptom::Slow));
            clock.pass_ms(5000);
            assert_eq!(observer.delay(), None);
        }
    }

    #[test]
    fn operations_age_while_nothing_else_happens() {
        let (clock, observer) = observed();
        let first = begin(&observer);
        clock.pass_ms(2000);
        let second = begin(&observer);
        clock.pass_ms(3_600_000);
        drop(first);
        assert_eq!(observer.delay(), Some(Symptom::Stuck));
        drop(second);
        assert_eq!(observer.delay(), Some(Symptom::Slow));
    }

    #[test]
    fn success_ends_path_errors_but_not_medium_errors() {
        let (clock, observer) = observed();
        complete(&observer, Err(VolumeError::ReservationConflict));
        observer.observe(&Operation::Usage).update(&Poll::Ready(Err(VolumeError::NotServed)));
        assert_eq!(observer.errors(), None);
        complete(&observer, Err(VolumeError::NotServed));
        assert_eq!(observer.errors(), Some(Symptom::PathErrors));
        complete(&observer, Ok(Outcome::Done));
        assert_eq!(observer.errors(), Some(Symptom::Interrupted));
        complete(&observer, Err(VolumeError::ReadFault));
        complete(&observer, Ok(Outcome::Done));
        clock.pass_ms(4400);
        assert_eq!(observer.errors(), Some(Symptom::MediumErrors));
        clock.pass_ms(600);
        assert_eq!(observer.errors(), None);
    }

    #[test]
    fn a_medium_error_is_taken_once_however_late() {
        let (clock, observer) = observed();
        complete(&observer, Err(VolumeError::NoSpace));
        assert!(!observer.take_medium_error());
        complete(&observer, Err(VolumeError::ReadFault));
        complete(&observer, Err(VolumeError::NoSpace));
        clock.pass_ms(60_000);
        assert_eq!([observer.take_medium_error(), observer.take_medium_error()], [true, false]);
    }
}
