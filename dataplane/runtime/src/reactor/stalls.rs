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
    /// Runs a `step` of a task whose future has the type `type_name`. `cached_ns` is the time of the reactor's
    /// current iteration.
    pub(crate) fn measure<T>(
        &self,
        stats: &ReactorStats,
        type_name: &str,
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
            self.record(stats, type_name, elapsed_ns);
        }
        output
    }

    #[cold]
    fn record(&self, stats: &ReactorStats, type_name: &str, elapsed_ns: u64) {
        let now_ns = self.ended_ns.get();
        let cpu_ns = sys::thread_cpu_ns();
        let step_ns = cpu_ns.saturating_sub(self.sample_ns.replace((now_ns, cpu_ns)).1).min(elapsed_ns);
        let excess_ns = step_ns.saturating_sub(stats.step_ns_max.get());
        stats.step_ns_max.add(excess_ns);
        if step_ns < STALL_NS {
            return;
        }
        stats.stalls.add(1);
        if excess_ns > 0 || now_ns >= self.next_log_ns.get() {
            self.next_log_ns.set(now_ns + LOG_INTERVAL_NS);
            let task = task_name(type_name);
            tracing::info!(task, cpu_ms = step_ns / 1_000_000, "a task has stalled its reactor");
        }
    }
}

/// Names a task after the crate, the module and the function that define its future. The full name of the future's type
/// can have thousands of characters.
fn task_name(type_name: &str) -> String {
    // The future may be inside a type of another library, such as a box.
    let Some(start) = type_name.find("ashlar") else { return "unnamed".into() };
    let path = leading_path(&type_name[start..]);
    let is_module_or_function = |name: &&str| name.starts_with(char::is_lowercase);
    let names: Vec<_> =
        path.trim_start_matches("ashlar_").split("::").filter(is_module_or_function).collect();
    match names[..] {
        [package, .., module, function] => format!("{package}/{module}/{function}"),
        _ => names.join("/"),
    }
}

/// Returns the Rust path with which `text` begins, without its generic arguments.
fn leading_path(text: &str) -> String {
    let mut path = String::new();
    let mut depth = 0;
    // The arrow of a function type closes no bracket.
    for character in text.replace("->", "").chars() {
        match character {
            '>' | ',' | ' ' if depth == 0 => break,
            '<' => depth += 1,
            '>' => depth -= 1,
            _ if depth == 0 => path.push(character),
            _ => {}
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_named_after_its_function() {
        let cases = [
            ("ashlar::serve::{{closure}}", "ashlar/serve"),
            (
                "ashlar_volume::remote::exchange::Exchange<a::B<C>, D>::run<e::F>::{{closure}}",
                "volume/exchange/run",
            ),
            (
                "ashlar_node::data::serving::<impl a::B<fn() -> c::D>>::serve::{{closure}}",
                "node/serving/serve",
            ),
            ("a::Or<b::Box<ashlar_peer::link::run::{{closure}}>, c::d::E>", "peer/link/run"),
            ("core::pin::Pin<alloc::boxed::Box<dyn core::future::Future<Output = ()>>>", "unnamed"),
        ];
        for (type_name, expected) in cases {
            assert_eq!(task_name(type_name), expected);
        }
    }

    #[test]
    fn the_type_names_of_this_compiler_are_understood() {
        async fn compact<T>(_: T) {}
        let task = Box::pin(compact(vec![Some(1)]));
        let name = task_name(std::any::type_name_of_val(&task));
        assert!(name.starts_with("runtime/") && name.ends_with("/compact"), "{name}");
    }
}
