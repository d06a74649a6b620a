//! Time.

use std::future::Future;
use std::time::Duration;

/// A point of monotonic time in nanoseconds since an arbitrary start. 64 bits last 584 years.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(pub u64);

impl Instant {
    /// A time no deadline ever reaches.
    pub const FAR_FUTURE: Self = Self(u64::MAX);

    /// Adds `after`, saturating at [`Self::FAR_FUTURE`].
    #[must_use]
    pub const fn plus(self, after: Duration) -> Self {
        let nanos = after.as_nanos();
        if nanos > u64::MAX as u128 { Self::FAR_FUTURE } else { Self(self.0.saturating_add(nanos as u64)) }
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Monotonic time, wall-clock time and sleep.
pub trait Clock {
    /// Returns the monotonic time. May be cached for one reactor loop iteration (tens of microseconds).
    fn now(&self) -> Instant;

    /// Reads the clock of [`Self::now`] without the cache. The result includes any time for which the thread
    /// or the machine was suspended, so lease decisions must use it. An implementation that caches
    /// [`Self::now`] must override this method.
    fn now_uncached(&self) -> Instant {
        self.now()
    }

    /// Milliseconds since 1970-01-01 00:00 UTC. For timestamps shown to people or hosts, never for decisions.
    fn wall_ms(&self) -> u64;

    /// Sleeps until `deadline` or later. Allocates, so do not call it per I/O.
    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + Unpin + 'static;
}
