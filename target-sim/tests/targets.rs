//! Runs seeds of the target simulation, and checks that its checkers detect planted bugs.
//!
//! `ASHLAR_FIRST_SEED` and `ASHLAR_SEEDS` select the seeds. With at least the default number of seeds, every
//! coverage mark must be reached.

use std::time::Duration;

use ashlar_sim::{Marks, Planted};
use ashlar_target_sim::{MARKS, run};

/// Default number of seeds.
const SEEDS: u64 = 120;
/// Number of seeds within which a planted bug must be detected.
const DETECTION_SEEDS: u64 = 150;

fn from_environment(name: &str, default: u64) -> u64 {
    let Ok(text) = std::env::var(name) else { return default };
    let parsed = match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    parsed.unwrap_or_else(|_| panic!("{name}={text} is not a number"))
}

#[test]
fn hosts_of_both_protocols_see_a_linearizable_volume() {
    let first = from_environment("ASHLAR_FIRST_SEED", 0);
    let count = from_environment("ASHLAR_SEEDS", SEEDS);
    let (marks, mut failures, mut steps, mut time) = (Marks::default(), Vec::new(), 0, Duration::ZERO);
    for seed in first..first + count {
        match run(seed, Planted::default()) {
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
    let missing = marks.missing(MARKS);
    assert!(count < SEEDS || missing.is_empty(), "never reached: {missing:?}");
}

/// A bug in the disk or network below the targets is detected, whichever protocol hits it.
#[test]
fn planted_bugs_are_found() {
    let none = Planted::default();
    for planted in [
        Planted { disk_reads_stale: true, ..none },
        Planted { disk_repeats_write: true, ..none },
        Planted { flush_does_nothing: true, ..none },
        Planted { fua_stays_cached: true, ..none },
        Planted { net_swaps_bytes: true, ..none },
    ] {
        let Some(failure) = (0..DETECTION_SEEDS).find_map(|seed| run(seed, planted).err()) else {
            panic!("not found within {DETECTION_SEEDS} seeds: {planted:?}");
        };
        println!("found by check={} seed={:#x}: {planted:?}", failure.check, failure.seed);
        assert_ne!(failure.check, "panic", "{failure}");
    }
}
