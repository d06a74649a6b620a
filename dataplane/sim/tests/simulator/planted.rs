//! Tests of the simulator itself: the expected checker detects each planted bug within a stated number of
//! seeds, and no checker fails without a bug.

use ashlar_sim::{Marks, Planted, scenario};

/// Returns the first seed below `within` that detects the bug, and the name of the failed check.
fn find_failing_seed(planted: Planted, within: u64) -> (u64, String) {
    for seed in 0..within {
        if let Err(failure) = scenario::run(seed, planted) {
            let text = failure.to_string();
            assert!(text.contains(&format!("--seed {seed:#x}")), "no reproduction command: {text}");

            return (seed, failure.check);
        }
    }
    panic!("{planted:?} was not found within {within} seeds");
}

#[test]
fn a_fua_write_that_stays_in_the_cache_is_found() {
    let (_, check) = find_failing_seed(Planted { fua_stays_cached: true, ..Planted::default() }, 100);
    assert_eq!(check, "register");
}

#[test]
fn a_flush_that_does_nothing_is_found() {
    let (_, check) = find_failing_seed(Planted { flush_does_nothing: true, ..Planted::default() }, 100);
    assert_eq!(check, "register");
}

#[test]
fn swapped_bytes_are_found() {
    let (_, check) = find_failing_seed(Planted { net_swaps_bytes: true, ..Planted::default() }, 100);
    assert!(["stamp", "wire"].contains(&check.as_str()), "{check}");
}

#[test]
fn a_stale_read_is_found() {
    let (_, check) = find_failing_seed(Planted { disk_reads_stale: true, ..Planted::default() }, 100);
    assert_eq!(check, "register");
}

#[test]
fn a_write_that_happens_twice_is_found() {
    let (_, check) = find_failing_seed(Planted { disk_repeats_write: true, ..Planted::default() }, 100);
    assert_eq!(check, "register");
}

#[test]
fn without_a_bug_nothing_is_found_and_every_state_is_reached() {
    let marks = Marks::default();
    for seed in 0..300 {
        match scenario::run(seed, Planted::default()) {
            Ok(report) => marks.merge(&report.marks),
            Err(failure) => panic!("{failure}"),
        }
    }
    assert_eq!(marks.missing(scenario::MARKS), Vec::<&str>::new());
}
