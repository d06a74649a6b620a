//! Simulation of the driver against the controller model: a range of seeds must pass all checks, reach every
//! coverage mark, and detect each planted bug.
//!
//! `ASHLAR_SEEDS=10000 cargo test -p ashlar-nvme --test nvme` runs more seeds, and
//! `ASHLAR_FIRST_SEED` sets the first.

use std::collections::BTreeSet;

use ashlar_nvme::Planted;
use ashlar_nvme::testing::{MARKS, run, run_fault_free};

fn seeds(usual: u64) -> std::ops::Range<u64> {
    let number =
        |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a decimal number"));
    let first = number("ASHLAR_FIRST_SEED").unwrap_or(0);
    first..first + number("ASHLAR_SEEDS").unwrap_or(usual)
}

#[test]
fn all_checks_pass_under_faults_with_full_coverage() {
    let mut marks = BTreeSet::new();
    let mut operations = 0;
    for seed in seeds(150) {
        let report =
            run(seed, None).unwrap_or_else(|failure| panic!("{}: {}", failure.check, failure.message));
        marks.extend(report.marks);
        operations += report.operations;
    }
    let missing: Vec<_> = MARKS.iter().filter(|mark| !marks.contains(*mark)).collect();
    // Other selections of seeds need not reach every mark.
    let includes_usual = seeds(150).start == 0 && seeds(150).end >= 150;
    assert!(!includes_usual || missing.is_empty(), "never reached: {missing:?}");
    println!("{operations} operations");
}

#[test]
fn nothing_is_retried_without_faults() {
    for seed in seeds(40) {
        let report =
            run_fault_free(seed).unwrap_or_else(|failure| panic!("{}: {}", failure.check, failure.message));
        assert!(report.operations > 100, "seed {seed}: only {} operations", report.operations);
    }
}

#[test]
fn runs_are_deterministic() {
    for seed in 0..20 {
        let count = || run(seed, None).map(|report| (report.operations, report.marks)).ok();
        assert_eq!(count(), count());
    }
}

/// Returns the name of the first check that detects the bug within `within` seeds.
fn detect(planted: Planted, within: u64) -> &'static str {
    detect_from(0, planted, within)
}

fn detect_from(first: u64, planted: Planted, within: u64) -> &'static str {
    for seed in first..first + within {
        if let Err(failure) = run(seed, Some(planted)) {
            println!("{planted:?}: seed {seed}, {}: {}", failure.check, failure.message);
            return failure.check;
        }
    }
    panic!("{planted:?} was not found within {within} seeds");
}

#[test]
fn a_skipped_phase_check_is_found() {
    assert_eq!(detect(Planted::SkipPhase, 10), "spurious");
}

#[test]
fn early_reuse_of_a_command_identifier_is_found() {
    let check = detect(Planted::ReuseCid, 50);
    assert!(["memory", "spurious", "register"].contains(&check), "{check}");
}

#[test]
fn a_flush_forgotten_in_a_reset_is_found() {
    // Needs a reset during a flush and a cache loss before the next flush. Seed 2078 has both.
    assert_eq!(detect_from(2000, Planted::ForgetFlush, 1500), "register");
}

#[test]
fn double_completion_of_an_aborted_command_is_found() {
    let check = detect(Planted::CompleteAbortedTwice, 50);
    assert!(["memory", "outcome"].contains(&check), "{check}");
}

#[test]
fn memory_released_before_the_reset_is_confirmed_is_found() {
    let check = detect(Planted::ReleaseBeforeReset, 100);
    assert!(["memory", "register"].contains(&check), "{check}");
}

#[test]
fn read_queue_memory_released_too_early_is_found() {
    assert_eq!(detect(Planted::ReleaseReadQueueEarly, 300), "memory");
}

#[test]
fn an_ignored_cache_loss_is_found() {
    assert_eq!(detect(Planted::TrustLostCache, 300), "register");
}

/// Regression: seed 2945 hung because the controller was removed just before the final read-back and the
/// harness never reopened it.
#[test]
fn a_controller_removed_at_the_end_of_a_run_is_reopened() {
    run(2945, None).unwrap_or_else(|failure| panic!("{}: {}", failure.check, failure.message));
}

/// Regression (seed 0x3be): the controller failed and lost its cache while it was being disabled.
#[test]
fn cache_loss_during_a_reset_is_detected() {
    run(0x3be, None).unwrap_or_else(|failure| panic!("{}: {}", failure.check, failure.message));
}
