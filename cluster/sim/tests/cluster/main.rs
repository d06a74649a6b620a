//! Runs seeds of all scenarios, and checks that their checkers detect planted bugs.
//!
//! `ASHLAR_FIRST_SEED` and `ASHLAR_SEEDS` select the seeds. With at least a scenario's default number of seeds,
//! each of its coverage marks must be reached. `ASHLAR_LOG=info` prints the faults and the nodes' logs.

mod clones;
mod cluster;
mod dedup;
mod encryption;
mod erasure;
mod healing;
mod lifecycle;
mod many_groups;
mod members;
mod nodes;
mod sites;
mod targets;
mod transfer;

use std::time::Duration;

use ashlar_sim::{Failure, Marks, Report, parse_seed};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

fn from_environment(name: &str, default: u64) -> u64 {
    let Ok(text) = std::env::var(name) else { return default };
    parse_seed(&text).unwrap_or_else(|| panic!("{name}={text} is not a number"))
}

/// Prefixes each log line with the virtual time, the node and the reactor.
struct VirtualTime;

impl FormatTime for VirtualTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        writer.write_str(&ashlar_cluster_sim::log::prefix())
    }
}

/// Runs the selected seeds, by default the first `default_count`, or `ASHLAR_CLUSTER_SEEDS_MAX` if that is less.
fn run_seeds(default_count: u64, wanted_marks: &[&str], run: impl Fn(u64) -> Result<Report, Failure>) {
    if let Ok(filter) = std::env::var("ASHLAR_LOG") {
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_timer(VirtualTime);
        let _ = subscriber.with_ansi(false).with_test_writer().try_init();
    }
    let first = from_environment("ASHLAR_FIRST_SEED", 0);
    let count_max = from_environment("ASHLAR_CLUSTER_SEEDS_MAX", u64::MAX);
    let count = from_environment("ASHLAR_SEEDS", default_count.min(count_max));
    let (marks, mut failures, mut steps, mut time) = (Marks::default(), Vec::new(), 0, Duration::ZERO);
    for seed in first..first + count {
        match run(seed) {
            Ok(report) => {
                marks.merge(&report.marks);
                steps += report.steps;
                time += report.time;
            }
            Err(failure) => failures.push(failure.to_string()),
        }
    }
    println!("{count} seeds from {first}, {steps} steps, {time:?} simulated");
    for (mark, count) in marks.all() {
        println!("{count:>10}  {mark}");
    }
    assert!(failures.is_empty(), "{} of {count} seeds failed:\n{}", failures.len(), failures.join("\n\n"));
    // A small number of seeds cannot reach every mark.
    let missing = marks.missing(wanted_marks);
    assert!(count < default_count || missing.is_empty(), "never reached: {missing:?}");
}
