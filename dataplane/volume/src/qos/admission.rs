//! Decides whether an operation on a volume starts at once, waits for a rate limit, or is refused.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::{Issuer, Operation};
use ashlar_env::{Env, VolumeError};

use super::throttle::{Throttle, Wait};
use crate::start::{OperationFuture, OperationResult};

/// The access of hosts to one volume, through the throttle of a reactor. Clones share the access.
#[derive(Clone)]
pub struct Admission<E> {
    volume: VolumeId,
    throttle: Throttle<E>,
    is_withdrawn: Rc<Cell<bool>>,
}

impl<E: Env> Admission<E> {
    /// Creates an access whose operations are charged to `volume`.
    #[must_use]
    pub fn new(volume: VolumeId, throttle: Throttle<E>) -> Self {
        Self { volume, throttle, is_withdrawn: Rc::default() }
    }

    /// Returns the throttle of the reactor.
    #[must_use]
    pub fn throttle(&self) -> &Throttle<E> {
        &self.throttle
    }

    /// Charges `operation` to its rate limits, and returns `None` if the operation may start at once. Calls
    /// `block_size` only while the throttle is enabled.
    #[inline]
    pub fn enter(
        &self,
        issuer: Issuer,
        operation: &Operation,
        block_size: impl FnOnce() -> BlockSize,
    ) -> Option<Delay<E>> {
        let wait = match self.throttle.is_enabled() {
            true => self.throttle.enter(self.volume, block_size(), issuer, operation),
            false => None,
        };
        if wait.is_some() || (self.is_withdrawn.get() && operation.is_write()) {
            return Some(Delay {
                wait,
                is_write: operation.is_write(),
                is_withdrawn: Rc::clone(&self.is_withdrawn),
            });
        }
        None
    }

    /// Revokes the access. No more writes start, including throttled ones and later steps of a long command.
    pub fn withdraw(&self) {
        self.is_withdrawn.set(true);
    }

    /// Aborts the throttled operations of the issuer's session and queue.
    pub fn abort_queued(&self, issuer: Issuer) {
        self.throttle.abort_queued(self.volume, issuer);
    }
}

/// What keeps an operation from starting at once.
pub struct Delay<E: Env> {
    /// The operation's place in the throttle, or `None` for a write that is refused without a wait.
    wait: Option<Wait<E>>,
    is_write: bool,
    is_withdrawn: Rc<Cell<bool>>,
}

impl<E: Env> Delay<E> {
    /// Returns a future that calls `start` once the operation is admitted. An operation whose future is dropped
    /// before that is never executed.
    pub fn then<F, S: FnOnce() -> F>(self, start: S) -> Throttled<E, F, S> {
        if self.wait.is_some() { Throttled::Queued(self, Some(start)) } else { Throttled::Refused }
    }
}

/// The future of an operation that has been through [`Admission::enter`].
pub enum Throttled<E: Env, F, S> {
    /// The operation waits for a rate limit, with the function that will start the operation.
    Queued(Delay<E>, Option<S>),
    /// The operation has started.
    Running(F),
    /// The operation fails with [`VolumeError::Aborted`], because the access has been withdrawn.
    Refused,
}

// Only the running future could need pinning, and that future is `Unpin`.
impl<E: Env, F: Unpin, S> Unpin for Throttled<E, F, S> {}

impl<E: Env, F: OperationFuture, S: FnOnce() -> F> Future for Throttled<E, F, S> {
    type Output = OperationResult;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        if let Self::Queued(Delay { wait: Some(wait), is_write, is_withdrawn }, start) = this {
            if !ready!(wait.poll(cx)) {
                return Poll::Ready(Err(VolumeError::Aborted));
            }
            let start = start.take().expect("an operation starts once");
            *this = if *is_write && is_withdrawn.get() { Self::Refused } else { Self::Running(start()) };
        }
        let Self::Running(running) = this else { return Poll::Ready(Err(VolumeError::Aborted)) };
        Pin::new(running).poll(cx)
    }
}
