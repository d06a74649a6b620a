//! The bandwidth that the rebuilds of a node may use together.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_env::{Clock, Instant};

/// A limit on the bytes per second that rebuilds copy. Clones share it, also across the reactors of a node.
#[derive(Clone, Debug, Default)]
pub struct RebuildBudget(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    bytes_per_second: AtomicU64,
    /// The time, in nanoseconds, up to which the bandwidth has been granted.
    granted_until: AtomicU64,
}

impl RebuildBudget {
    /// Creates a budget of `bytes_per_second`; 0 means unlimited.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        let budget = Self::default();
        budget.set_rate(bytes_per_second);
        budget
    }

    /// Changes the limit, also for the rebuilds that are running; 0 means unlimited.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.0.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Waits until the caller may copy `bytes`. Callers are served in order, and idle time is not saved up.
    pub(crate) async fn acquire(&self, clock: &impl Clock, bytes: u32) {
        let rate = self.0.bytes_per_second.load(Ordering::Relaxed);
        let Some(cost) = (u64::from(bytes) * 1_000_000_000).checked_div(rate) else { return };
        let now = clock.now().0;
        let grant = |until: u64| Some(until.max(now).saturating_add(cost));
        let (Ok(start) | Err(start)) =
            self.0.granted_until.fetch_update(Ordering::Relaxed, Ordering::Relaxed, grant);
        if start > now {
            clock.sleep_until(Instant(start)).await;
        }
    }
}
