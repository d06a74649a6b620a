//! Runs the seeds that `ASHLAR_FIRST_SEED` and `ASHLAR_SEEDS` select, and checks their coverage.

use std::time::Duration;

pub use ashlar_sim::selection::setting;
use ashlar_sim::{Failure, Marks, Report};

/// The number of seeds that may follow the default ones, for the marks that depend on a race.
const EXTRA_SEEDS_MAX: u64 = 16;
/// The number of arbitrary seeds from which they must reach all marks.
const COVERAGE_SEEDS: u64 = 200;

/// Runs the selected seeds, by default the first `default_count`.
///
/// # Panics
/// If a seed fails, or if enough seeds have run and one of `wanted_marks` was never reached.
pub fn run(default_count: u64, wanted_marks: &[&str], run: &dyn Fn(u64) -> Result<Report, Failure>) {
    let (first, selected) = (setting("ASHLAR_FIRST_SEED").unwrap_or(0), setting("ASHLAR_SEEDS"));
    let (planned, is_default) = (selected.unwrap_or(default_count), first == 0 && selected.is_none());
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
