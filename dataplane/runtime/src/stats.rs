//! A reactor's counters, written only by that reactor and readable from any thread.

use std::sync::atomic::{AtomicU64, Ordering};

/// A single-writer counter, updated without locked instructions.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Returns the current value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Adds `n`. Only the owning thread may call this.
    #[inline]
    pub(crate) fn add(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
    }

    /// Subtracts 1. Only the owning thread may call this.
    #[inline]
    pub(crate) fn sub_one(&self) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_sub(1), Ordering::Relaxed);
    }
}

/// A reactor's counters since startup.
#[derive(Debug, Default)]
pub struct ReactorStats {
    /// Nanoseconds in loop iterations that found work.
    pub busy_ns: Counter,
    /// Nanoseconds in loop iterations that found no work, plus time asleep.
    pub idle_ns: Counter,
    /// Nanoseconds asleep in the kernel.
    pub asleep_ns: Counter,
    /// Number of times the reactor slept in the kernel.
    pub parks: Counter,
    /// Loop iterations of the poller.
    pub iterations: Counter,
    /// Polls of a task that took 20 ms of processor time or more.
    pub stalls: Counter,
    /// The processor time of the longest poll of a task, in nanoseconds; 0 if none took more than 1 ms.
    pub step_ns_max: Counter,
    /// Tasks started.
    pub tasks_spawned: Counter,
    /// Tasks alive.
    pub tasks: Counter,
    /// Sockets open.
    pub sockets: Counter,
    /// Socket events seen.
    pub socket_events: Counter,
    /// Messages sent to reactors (itself included).
    pub mesh_sent: Counter,
    /// Messages rejected because a link was full.
    pub mesh_full: Counter,
    /// Disk operations submitted to the kernel.
    pub disk_submitted: Counter,
    /// Disk operations that had to wait for a free slot.
    pub disk_waited: Counter,
    /// Disk operations that failed.
    pub disk_failed: Counter,
}
