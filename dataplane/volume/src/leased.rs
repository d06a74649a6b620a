//! A volume that releases results only while the node's lease is valid.
//!
//! Epochs keep a deposed owner from writing, but it could still answer from its own, stale state. No other node
//! takes over while the lease is valid. A result that was obtained before a moment at which the lease was valid
//! is therefore current, however late it is delivered. See `docs/design/forwarding.md`.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_env::sync::PooledDetacher;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::{Clock, Env, Instant, Volume, VolumeError};

use crate::start::{OperationFuture, Start};

/// How long a result waits for the renewal of an expired lease: two renewal intervals.
const RENEWAL_WAIT: Duration = Duration::from_millis(300);
/// The interval at which a waiting result checks the lease. Polling keeps the publisher free of locks.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The expiry of an incarnation that has ended.
const ENDED: Instant = Instant(0);
/// The expiry before the first grant.
const NOT_GRANTED: Instant = Instant(1);
/// The expiry of [`Lease::unlimited`].
const UNLIMITED: Instant = Instant::FAR_FUTURE;

/// Publishes the lease of one incarnation to all reactors. Dropping it ends the lease.
///
/// Each incarnation needs a new publisher, so that its lease cannot validate a volume that an earlier
/// incarnation opened.
#[derive(Debug)]
pub struct LeasePublisher(Lease);

impl Default for LeasePublisher {
    /// Creates a lease that is not valid yet.
    fn default() -> Self {
        Self(Lease(Arc::new(AtomicU64::new(NOT_GRANTED.0))))
    }
}

impl LeasePublisher {
    /// Sets the expiry, on the node's [`Clock`]. [`Instant::FAR_FUTURE`] disables the check for operations
    /// that start from then on.
    pub fn publish(&self, expires: Instant) {
        self.0.0.store(expires.max(NOT_GRANTED).0, Ordering::Release);
    }

    /// Returns a handle for any reactor.
    #[must_use]
    pub fn lease(&self) -> Lease {
        self.0.clone()
    }
}

impl Drop for LeasePublisher {
    fn drop(&mut self) {
        self.0.0.store(ENDED.0, Ordering::Release);
    }
}

/// A read-only handle to the lease of one incarnation.
#[derive(Clone, Debug)]
pub struct Lease(Arc<AtomicU64>);

impl Lease {
    /// Returns a lease that never expires, for a volume that no other node can take over.
    #[must_use]
    pub fn unlimited() -> Self {
        Self(Arc::new(AtomicU64::new(UNLIMITED.0)))
    }

    fn expires(&self) -> Instant {
        Instant(self.0.load(Ordering::Acquire))
    }

    /// Returns true if the lease is valid now. Does not read the clock if the lease is unlimited.
    #[must_use]
    pub fn is_valid(&self, clock: &impl Clock) -> bool {
        let expires = self.expires();
        expires == UNLIMITED || clock.now_uncached() < expires
    }

    /// Returns true as soon as the lease is valid, or false if it has ended or is not renewed in time.
    async fn wait_until_valid(&self, clock: &impl Clock) -> bool {
        let mut deadline = None;
        while !self.is_valid(clock) {
            let now = clock.now();
            if self.expires() == ENDED || now >= *deadline.get_or_insert(now.plus(RENEWAL_WAIT)) {
                return false;
            }
            clock.sleep_until(now.plus(POLL_INTERVAL)).await;
        }
        true
    }
}

/// A volume whose results, including errors, are released only if the lease is valid after the operation.
///
/// Otherwise the operation waits up to 300 ms for a renewal, and then fails with [`VolumeError::NotServed`].
/// It may have taken effect, as after any path error.
#[derive(Clone)]
pub struct Leased<E, V> {
    volume: V,
    guard: Rc<Guard<E>>,
}

struct Guard<E> {
    env: E,
    lease: Lease,
    /// Stores checked operations out of line, so that they do not enlarge the future of an unchecked one.
    futures: PooledDetacher,
}

impl<E, V> Leased<E, V> {
    /// Wraps `volume`, which the incarnation of `lease` has opened.
    pub fn new(env: E, volume: V, lease: Lease) -> Self {
        Self { volume, guard: Rc::new(Guard { env, lease, futures: PooledDetacher::default() }) }
    }

    /// Returns the wrapped volume.
    pub const fn volume(&self) -> &V {
        &self.volume
    }
}

impl<E: Env> Guard<E> {
    /// Adds the check of the lease to the `future` of an operation.
    fn check<F>(self: &Rc<Self>, future: F) -> Execution<F, impl OperationFuture + use<E, F>>
    where
        F: Future<Output = Result<Outcome, VolumeError>> + 'static,
    {
        if self.lease.expires() == UNLIMITED {
            return Execution::Unchecked { future };
        }
        let guard = Rc::clone(self);
        let checked = || async move {
            let result = future.await;
            if guard.lease.wait_until_valid(&guard.env).await { result } else { Err(VolumeError::NotServed) }
        };
        // The wrapped volume decides what happens to an operation whose future is dropped.
        Execution::Checked { future: self.futures.start(&self.env, checked, false) }
    }
}

impl<E: Env, V: Start> Start for Leased<E, V> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, V> {
        self.guard.check(self.volume.start(issuer, operation))
    }
}

impl<E: Env, V: Start> Volume for Leased<E, V> {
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
        self.volume.try_execute(issuer, operation).filter(|_| self.guard.lease.is_valid(&self.guard.env))
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.volume.abort_queued(issuer);
    }

    fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        self.volume.set_write_policy(issuer, policy);
    }
}

pin_project_lite::pin_project! {
    #[project = Projection]
    enum Execution<U, C> {
        Unchecked { #[pin] future: U },
        Checked { #[pin] future: C },
    }
}

impl<U: Future, C: Future<Output = U::Output>> Future for Execution<U, C> {
    type Output = U::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.project() {
            Projection::Unchecked { future } => future.poll(cx),
            Projection::Checked { future } => future.poll(cx),
        }
    }
}
