//! Volumes that choose between others.

use std::cell::{Ref, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::{Volume, VolumeError};

use crate::start::{OperationFuture, Start};

/// A volume of one of two types, or the future of such a volume.
#[derive(Clone)]
pub enum OneOf<A, B> {
    /// The first type.
    First(A),
    /// The second type.
    Second(B),
}

macro_rules! either {
    ($value:expr, $it:ident => $body:expr) => {
        match $value {
            OneOf::First($it) => $body,
            OneOf::Second($it) => $body,
        }
    };
}

impl<A: OperationFuture, B: OperationFuture> Future for OneOf<A, B> {
    type Output = Result<Outcome, VolumeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        either!(&mut *self, future => Pin::new(future).poll(cx))
    }
}

impl<A: Start, B: Start> Start for OneOf<A, B> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<A, B> {
        match self {
            Self::First(volume) => OneOf::First(volume.start(issuer, operation)),
            Self::Second(volume) => OneOf::Second(volume.start(issuer, operation)),
        }
    }
}

impl<A: Start, B: Start> Volume for OneOf<A, B> {
    fn info(&self) -> VolumeInfo {
        either!(self, volume => volume.info())
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        either!(self, volume => volume.try_execute(issuer, operation))
    }

    fn abort_queued(&self, issuer: Issuer) {
        either!(self, volume => volume.abort_queued(issuer));
    }

    fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        either!(self, volume => volume.set_write_policy(issuer, policy));
    }
}

/// A handle to a volume that can be replaced for all clones of the handle at once.
#[derive(Clone)]
pub struct Switch<V>(Rc<RefCell<V>>);

impl<V> Switch<V> {
    /// Creates a handle to `volume`.
    pub fn new(volume: V) -> Self {
        Self(Rc::new(RefCell::new(volume)))
    }

    /// Returns the current volume. The borrow must end before [`Self::set`] is called.
    #[must_use]
    pub fn get(&self) -> Ref<'_, V> {
        self.0.borrow()
    }

    /// Directs new operations to `volume`. Those in flight complete where they started.
    pub fn set(&self, volume: V) {
        drop(self.0.replace(volume));
    }
}

impl<V: Start> Start for Switch<V> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<V> {
        self.get().start(issuer, operation)
    }
}

impl<V: Start> Volume for Switch<V> {
    fn info(&self) -> VolumeInfo {
        self.get().info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        self.get().try_execute(issuer, operation)
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.get().abort_queued(issuer);
    }

    fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        self.get().set_write_policy(issuer, policy);
    }
}
