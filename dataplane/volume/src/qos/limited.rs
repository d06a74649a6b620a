//! A rate-limited volume.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::{Env, Volume, VolumeError};

use super::throttle::{Throttle, Wait};
use crate::start::{OperationFuture, Start};

/// A rate-limited volume, as the hosts of this reactor access it. Operations over a limit wait here before
/// they start.
///
/// An operation whose future is dropped while it waits is never executed.
pub struct Limited<E, V> {
    volume: V,
    throttle: Throttle<E>,
    access: Rc<Access>,
}

/// The state that a handle shares with its clones.
#[derive(Default)]
struct Access {
    is_withdrawn: Cell<bool>,
    /// The volume whose limit applies, if the handle leads to one of its parts.
    whole: Option<VolumeId>,
}

impl<E, V: Clone> Clone for Limited<E, V> {
    fn clone(&self) -> Self {
        Self { volume: self.volume.clone(), throttle: self.throttle.clone(), access: Rc::clone(&self.access) }
    }
}

impl<E, V> Limited<E, V> {
    /// Wraps `volume` in the reactor's throttle.
    pub fn new(volume: V, throttle: Throttle<E>) -> Self {
        Self { volume, throttle, access: Rc::default() }
    }

    /// Wraps a part of the volume `whole`, and charges its operations to that volume.
    pub fn for_part(part: V, whole: VolumeId, throttle: Throttle<E>) -> Self {
        Self { volume: part, throttle, access: Rc::new(Access { whole: Some(whole), ..Access::default() }) }
    }

    /// Returns the wrapped volume.
    pub fn volume(&self) -> &V {
        &self.volume
    }

    /// Revokes host access. Existing clones of this handle start no more writes, including throttled ones and
    /// later steps of a long command. This handle itself remains usable.
    pub fn withdraw(&mut self) {
        if Rc::strong_count(&self.access) > 1 {
            let renewed = Rc::new(Access { whole: self.access.whole, ..Access::default() });
            std::mem::replace(&mut self.access, renewed).is_withdrawn.set(true);
        }
    }

    fn refuses(&self, operation: &Operation) -> bool {
        self.access.is_withdrawn.get() && operation.is_write()
    }
}

impl<E: Env, V: Start> Start for Limited<E, V> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, V> {
        let wait = if self.throttle.is_enabled() {
            let info = self.volume.info();
            self.throttle.enter(self.access.whole.unwrap_or(info.id), info.block_size, issuer, &operation)
        } else {
            None
        };
        let begin = move |limited: &Self, operation: Operation| {
            (!limited.refuses(&operation)).then(|| limited.volume.start(issuer, operation))
        };
        let step = match wait {
            None if self.refuses(&operation) => Step::Withdrawn,
            // Not through `begin`, whose result would be copied.
            None => Step::Running(self.volume.start(issuer, operation)),
            Some(wait) => Step::Queued(wait, Some((self.clone(), operation))),
        };
        Throttled { step, begin }
    }
}

impl<E: Env, V: Start> Volume for Limited<E, V> {
    fn info(&self) -> VolumeInfo {
        self.volume.info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        if self.throttle.is_enabled() { None } else { self.volume.try_execute(issuer, operation) }
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.throttle.abort_queued(self.access.whole.unwrap_or_else(|| self.volume.info().id), issuer);
        self.volume.abort_queued(issuer);
    }

    fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        self.throttle.set_write_policy(issuer, policy);
    }
}

struct Throttled<E: Env, V, F, B> {
    step: Step<E, V, F>,
    begin: B,
}

enum Step<E: Env, V, F> {
    Queued(Wait<E>, Option<(V, Operation)>),
    Running(F),
    Withdrawn,
}

// Only the running future could need pinning, and it is `Unpin`.
impl<E: Env, V, F: Unpin, B> Unpin for Throttled<E, V, F, B> {}

impl<E, V, F, B> Future for Throttled<E, V, F, B>
where
    E: Env,
    F: Future<Output = Result<Outcome, VolumeError>> + Unpin,
    B: Fn(&V, Operation) -> Option<F>,
{
    type Output = Result<Outcome, VolumeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { step, begin } = &mut *self;
        if let Step::Queued(wait, deferred) = step {
            if !ready!(wait.poll(cx)) {
                return Poll::Ready(Err(VolumeError::Aborted));
            }
            let (volume, operation) = deferred.take().expect("an operation begins once");
            *step = begin(&volume, operation).map_or(Step::Withdrawn, Step::Running);
        }
        let Step::Running(running) = step else { return Poll::Ready(Err(VolumeError::Aborted)) };
        Pin::new(running).poll(cx)
    }
}
