//! Enforces rate limits on one reactor by delaying operations.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::{Issuer, Operation, WritePolicy};
use ashlar_env::{Env, Instant};

use super::limits::{Cost, Limits};
use super::queues::{Origin, Ticket, WaitQueues, WaitState};

/// The minimum timer interval. Operations that become due within it start together. No throughput is lost as
/// long as the burst exceeds the tokens earned in this interval.
const TIMER_INTERVAL_MIN: Duration = Duration::from_micros(50);

/// The throttle of a reactor. Clones refer to the same throttle.
pub struct Throttle<E> {
    inner: Rc<Inner<E>>,
}

impl<E> Clone for Throttle<E> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

struct Inner<E> {
    env: E,
    /// True if any operation may have to wait. The fast path reads only this field.
    is_enabled: Cell<bool>,
    queues: RefCell<WaitQueues>,
    /// Wakes the timer task, once it has been spawned.
    waker: Cell<Option<Waker>>,
    spawned: Cell<bool>,
}

impl<E: Env> Throttle<E> {
    /// Creates a throttle without limits.
    #[must_use]
    pub fn new(env: E) -> Self {
        let inner = Inner {
            env,
            is_enabled: Cell::new(false),
            queues: RefCell::default(),
            waker: Cell::default(),
            spawned: Cell::new(false),
        };
        Self { inner: Rc::new(inner) }
    }

    /// Applies new limits immediately, also to queued operations.
    pub fn set(&self, limits: Arc<Limits>) {
        self.inner.queues.borrow_mut().set_limits(limits, self.inner.env.now());
        self.inner.refresh_enabled();
        self.inner.advance();
        self.inner.wake();
    }

    /// Returns the number of queued operations.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.inner.queues.borrow().waiting()
    }

    /// Returns true once an operation has had to wait. The throttle has one task from then on, until it is dropped.
    #[must_use]
    pub fn has_timer_task(&self) -> bool {
        self.inner.spawned.get()
    }

    /// Returns the volumes for which an operation is queued.
    #[must_use]
    pub fn delayed_volumes(&self) -> BTreeSet<VolumeId> {
        self.inner.queues.borrow().volumes().collect()
    }

    /// Pauses, aborts or resumes the writes of the issuer's session and queue, on all volumes. Paused
    /// operations still advance through the wait queues, so they do not block others.
    pub fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        let wakers = self.inner.queues.borrow_mut().set_write_policy(issuer, policy);
        self.inner.refresh_enabled();
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Returns the policy for the writes of `issuer`.
    #[must_use]
    pub fn write_policy(&self, issuer: Issuer) -> WritePolicy {
        self.inner.queues.borrow().write_policy_of(issuer)
    }

    /// Aborts the operations from the issuer's session and queue that are waiting for `volume`.
    pub fn abort_queued(&self, volume: VolumeId, issuer: Issuer) {
        if self.inner.queues.borrow().is_empty() {
            return;
        }
        let wakers = self.inner.queues.borrow_mut().abort_queued(volume, issuer, self.inner.env.now());
        wakers.into_iter().for_each(Waker::wake);
        self.inner.wake();
    }

    /// Returns true if any operation may have to wait.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.inner.is_enabled.get()
    }

    /// Returns `None` if the operation may start now, otherwise a handle to wait on.
    pub(super) fn enter(
        &self,
        volume: VolumeId,
        block: BlockSize,
        issuer: Issuer,
        operation: &Operation,
    ) -> Option<Wait<E>> {
        let cost = Cost::for_operation(operation, block)?;
        let now = self.inner.env.now();
        let origin = Origin { volume, issuer, is_write: operation.is_write() };
        let ticket = self.inner.queues.borrow_mut().enter(origin, cost, now)?;
        if !self.inner.spawned.replace(true) {
            self.inner.env.spawn(run(Rc::downgrade(&self.inner)));
        }
        self.inner.wake();
        Some(Wait { inner: Rc::clone(&self.inner), ticket })
    }
}

impl<E: Env> Inner<E> {
    fn refresh_enabled(&self) {
        self.is_enabled.set(self.queues.borrow().may_wait());
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    fn advance(&self) -> Option<Instant> {
        let mut wakers = Vec::new();
        let next = {
            let mut queues = self.queues.borrow_mut();
            queues.advance(self.env.now(), &mut wakers);
            queues.next()
        };
        wakers.into_iter().for_each(Waker::wake);
        next
    }
}

type Timer = Pin<Box<dyn Future<Output = ()>>>;

/// Admits due operations and sleeps until the next is due. Exits when the throttle is dropped.
async fn run<E: Env>(inner: Weak<Inner<E>>) {
    let mut sleep: Option<(Instant, Timer)> = None;
    poll_fn(|cx| {
        let Some(inner) = inner.upgrade() else { return Poll::Ready(()) };
        loop {
            inner.waker.set(Some(cx.waker().clone()));
            let Some(next) = inner.advance() else {
                sleep = None;
                return Poll::Pending;
            };
            let next = next.max(inner.env.now().plus(TIMER_INTERVAL_MIN));
            let is_armed = sleep.as_ref().is_some_and(|(until, _)| *until <= next);
            if !is_armed {
                sleep = Some((next, Box::pin(inner.env.sleep_until(next))));
            }
            let Some((_, timer)) = &mut sleep else { return Poll::Pending };
            if timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            sleep = None;
        }
    })
    .await;
}

impl<E> Drop for Inner<E> {
    fn drop(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// An operation's entry in its wait queue. Dropping it removes the entry.
pub(super) struct Wait<E: Env> {
    inner: Rc<Inner<E>>,
    ticket: Ticket,
}

impl<E: Env> Wait<E> {
    /// Resolves to true when the operation may start, or to false if it was aborted.
    pub(super) fn poll(&self, cx: &mut Context<'_>) -> Poll<bool> {
        match self.inner.queues.borrow_mut().poll(self.ticket, cx.waker()) {
            WaitState::Waiting => Poll::Pending,
            WaitState::Admitted => Poll::Ready(true),
            WaitState::Aborted => Poll::Ready(false),
        }
    }
}

impl<E: Env> Drop for Wait<E> {
    fn drop(&mut self) {
        self.inner.queues.borrow_mut().leave(self.ticket, self.inner.env.now());
    }
}
