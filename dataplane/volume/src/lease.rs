//! Releases the results of operations only while the node's lease is valid.
//!
//! Epochs keep a deposed owner from writing, but it could still answer from its own, stale state. No other node
//! takes over while the lease is valid. A result that was obtained before a moment at which the lease was valid
//! is therefore current, however late it is delivered. See `docs/design/forwarding.md`.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_env::sync::PooledDetacher;
use ashlar_env::volume::Outcome;
use ashlar_env::{Clock, Env, Instant, VolumeError};

use crate::future_enum;
use crate::start::OperationFuture;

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

/// Releases the results of one volume, including errors, only if the lease is valid after the operation.
///
/// Otherwise the operation waits up to 300 ms for a renewal, and then fails with [`VolumeError::NotServed`].
/// It may have taken effect, as after any path error.
#[derive(Clone)]
pub struct LeaseGuard<E>(Rc<Shared<E>>);

struct Shared<E> {
    env: E,
    lease: Lease,
    /// Stores checked operations out of line, so that they do not enlarge the future of an unchecked one.
    futures: PooledDetacher,
}

impl<E: Env> LeaseGuard<E> {
    /// Creates the guard of a volume that the incarnation of `lease` has opened.
    pub fn new(env: E, lease: Lease) -> Self {
        Self(Rc::new(Shared { env, lease, futures: PooledDetacher::default() }))
    }

    /// Adds the check of the lease to the `future` of an operation.
    ///
    /// # Panics
    /// If this guard has checked another type of future, because the futures share a pool.
    pub fn check_after<F: OperationFuture>(&self, future: F) -> impl OperationFuture + use<E, F> {
        future_enum!(Guarded { Unlimited, Checked });
        if self.0.lease.expires() == UNLIMITED {
            return Guarded::Unlimited(future);
        }
        let guard = Rc::clone(&self.0);
        let checked = || async move {
            let result = future.await;
            if guard.lease.wait_until_valid(&guard.env).await { result } else { Err(VolumeError::NotServed) }
        };
        // The volume decides what happens to an operation whose future is dropped.
        Guarded::Checked(self.0.futures.start(&self.0.env, checked, false))
    }

    /// Returns the `outcome` of a synchronous operation if the lease is valid now.
    #[inline]
    #[must_use]
    pub fn check_now(&self, outcome: Option<Outcome>) -> Option<Outcome> {
        outcome.filter(|_| self.0.lease.is_valid(&self.0.env))
    }
}
