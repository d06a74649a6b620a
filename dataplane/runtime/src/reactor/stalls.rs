//! Finds the tasks that keep a reactor from its other work.
//!
//! A *step* is one poll of a task. It is measured in processor time, so that a reactor which the kernel preempts
//! blames no task. Reading that clock is a system call, so it is read only around steps that may matter.

use std::cell::Cell;

use crate::stats::ReactorStats;
use crate::sys;

/// The processor time from which a step is a stall, in nanoseconds.
const STALL_NS: u64 = 20_000_000;

/// The resolution of the measurement, in nanoseconds. A step may be charged this much of its predecessors' time.
const RESOLUTION_NS: u64 = 1_000_000;

/// The pause after a logged stall, during which only longer ones than all before are logged, in nanoseconds.
const LOG_INTERVAL_NS: u64 = 10_000_000_000;

/// Measures the steps of one reactor.
#[derive(Default)]
pub(crate) struct StallDetector {
    /// The end of the last step.
    ended_ns: Cell<u64>,
    /// A recent time, and the thread's processor time at that moment.
    sample_ns: Cell<(u64, u64)>,
    next_log_ns: Cell<u64>,
}

impl StallDetector {
    /// Runs a `step` of the task `name`. `cached_ns` is the time of the reactor's current iteration.
    pub(crate) fn measure<T>(
        &self,
        stats: &ReactorStats,
        name: &str,
        cached_ns: u64,
        step: impl FnOnce() -> T,
    ) -> T {
        let began_ns = cached_ns.max(self.ended_ns.get());
        if began_ns.saturating_sub(self.sample_ns.get().0) > RESOLUTION_NS {
            self.sample_ns.set((began_ns, sys::thread_cpu_ns()));
        }
        let output = step();
        self.ended_ns.set(sys::monotonic_ns());
        let elapsed_ns = self.ended_ns.get().saturating_sub(began_ns);
        if elapsed_ns > RESOLUTION_NS {
            self.record(stats, name, elapsed_ns);
        }
        output
    }

    #[cold]
    fn record(&self, stats: &ReactorStats, name: &str, elapsed_ns: u64) {
        let (now_ns, cpu_ns) = (self.ended_ns.get(), sys::thread_cpu_ns());
        let step_ns = cpu_ns.saturating_sub(self.sample_ns.replace((now_ns, cpu_ns)).1).min(elapsed_ns);
        let excess_ns = step_ns.saturating_sub(stats.step_ns_max.get());
        stats.step_ns_max.add(excess_ns);
        if step_ns < STALL_NS {
            return;
        }
        stats.stalls.add(1);
        if excess_ns > 0 || now_ns >= self.next_log_ns.get() {
            self.next_log_ns.set(now_ns + LOG_INTERVAL_NS);
            tracing::info!(task = name, cpu_ms = step_ns / 1_000_000, "a task has stalled its reactor");
        }
    }
}
