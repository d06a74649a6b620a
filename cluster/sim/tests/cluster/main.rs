//! Runs seeds of all scenarios, and checks that their checkers detect planted bugs.
//!
//! `ASHLAR_FIRST_SEED` and `ASHLAR_SEEDS` select the seeds. Without them, each of a scenario's coverage marks must be
//! reached. `ASHLAR_LOG=info` prints the faults and the nodes' logs.

mod clones;
mod cluster;
mod damage;
mod dedup;
mod encryption;
mod erasure;
mod healing;
mod lifecycle;
mod many_groups;
mod members;
mod nodes;
mod partial;
mod sites;
mod targets;
mod transfer;

use std::time::Duration;

use ashlar_sim::{Failure, Marks, Report, parse_seed};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// The number of seeds that may follow the default ones, for the marks that depend on a race.
const EXTRA_SEEDS_MAX: u64 = 16;
/// The number of arbitrary seeds from which they must reach all marks.
const COVERAGE_SEEDS: u64 = 200;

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

/// Runs the selected seeds, by default the first `default_count`.
fn run_seeds(default_count: u64, wanted_marks: &[&str], run: impl Fn(u64) -> Result<Report, Failure>) {
    if let Ok(filter) = std::env::var("ASHLAR_LOG") {
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_timer(VirtualTime);
        let _ = subscriber.with_ansi(false).with_test_writer().try_init();
    }
    let first = from_environment("ASHLAR_FIRST_SEED", 0);
    let planned = from_environment("ASHLAR_SEEDS", default_count);
    let is_default = first == 0 && std::env::var("ASHLAR_SEEDS").is_err();
    let (marks, mut failures, mut steps, mut time) = (Marks::default(), Vec::new(), 0, Duration::ZERO);
    let mut count = 0;
    while count < planned + if is_default { EXTRA_SEEDS_MAX } else { 0 } {
        if count >= planned {
            let missing = marks.missing(wanted_marks);
            if missing.is_empty() || !failures.is_empty() {
                break;
            }
            println!("one more seed for {missing:?}");
        }
        match run(first + count) {
            Ok(report) => {
                marks.merge(&report.marks);
                steps += report.steps;
                time += report.time;
            }
            Err(failure) => failures.push(failure.to_string()),
        }
        count += 1;
    }
    println!("{count} seeds from {first}, {steps} steps, {time:?} simulated");
    for (mark, count) in marks.all() {
        println!("{count:>10}  {mark}");
    }
    assert!(failures.is_empty(), "{} of {count} seeds failed:\n{}", failures.len(), failures.join("\n\n"));
    let includes_default = first == 0 && count >= default_count + EXTRA_SEEDS_MAX;
    if is_default || includes_default || count >= COVERAGE_SEEDS {
        let missing = marks.missing(wanted_marks);
        assert!(missing.is_empty(), "never reached in {count} seeds: {missing:?}");
    }
}
