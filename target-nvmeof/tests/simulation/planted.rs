//! Tests of the simulation itself: the expected check must find each planted bug within a given number of
//! seeds.

use super::bugs::Bug;
use super::scenario;

/// Runs seeds until one detects `bug`, which must be through one of `checks`.
fn assert_detected(bug: Bug, seeds: u64, checks: &[&str]) {
    for seed in 0..seeds {
        let Err(failure) = scenario::run(seed, bug) else { continue };
        let text = failure.to_string();
        assert!(
            text.contains(&format!("ASHLAR_SEED={seed:#x} ")),
            "the failure lacks a command to reproduce it: {text}"
        );
        assert!(checks.contains(&failure.check.as_str()), "{bug:?} was found by another check: {text}");
        println!("{bug:?}: seed {seed}, {}", failure.message);
        return;
    }
    panic!("{bug:?} was not found within {seeds} seeds");
}

#[test]
fn a_fua_write_that_is_not_durable_is_found() {
    assert_detected(Bug::EarlyFua, 60, &["register"]);
}

#[test]
fn a_skipped_flush_is_found() {
    assert_detected(Bug::NoFlush, 60, &["register"]);
}

#[test]
fn a_dropped_write_is_found() {
    assert_detected(Bug::DroppedWrite, 10, &["register"]);
}

#[test]
fn swapped_blocks_are_found() {
    assert_detected(Bug::SwappedBlocks, 10, &["stamp"]);
}

#[test]
fn a_stale_read_is_found() {
    assert_detected(Bug::StaleRead, 40, &["register"]);
}

#[test]
fn a_non_atomic_compare_and_write_is_found() {
    assert_detected(Bug::NonAtomicCompareAndWrite, 60, &["compare-and-write", "register"]);
}

#[test]
fn a_foreign_buffer_is_found() {
    assert_detected(Bug::ForeignBuffer, 10, &["stamp", "register"]);
}

#[test]
fn a_lost_completion_is_found() {
    assert_detected(Bug::LostReply, 10, &["liveness", "leak"]);
}

#[test]
fn a_leaked_buffer_is_found() {
    assert_detected(Bug::LeakedBuffer, 10, &["leak", "liveness"]);
}
