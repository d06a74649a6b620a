//! The nodes scenario.

use ashlar_cluster_sim::nodes::{MARKS, Planted, run};

/// Default number of seeds: one for each scripted opening.
const SEEDS: u64 = 5;
/// Number of seeds within which a planted bug must be detected.
const DETECTION_SEEDS: u64 = 40;

#[test]
fn nodes_lose_nothing_and_recover() {
    crate::run_seeds(SEEDS, MARKS, |seed| run(seed, Planted::default()));
}

#[test]
fn one_seed_gives_one_trace() {
    let report = |seed| run(seed, Planted::default()).unwrap_or_else(|failure| panic!("{failure}"));
    let reports = [0, 1, 2].map(report);
    assert_eq!(reports, [0, 1, 2].map(report));
    assert_ne!(reports[0].event_hash, reports[1].event_hash);
}

/// Asserts that one of `checks` detects `planted`. Other checks may detect it on earlier seeds.
fn assert_found(planted: Planted, checks: &[&str]) {
    let mut failures = (0..DETECTION_SEEDS).filter_map(|seed| run(seed, planted).err());
    let Some(failure) = failures.find(|failure| checks.contains(&failure.check.as_str())) else {
        panic!("not found by {checks:?} within {DETECTION_SEEDS} seeds: {planted:?}");
    };
    println!("found by check={} seed={:#x}: {}", failure.check, failure.seed, failure.message);
}

#[test]
fn planted_late_sync_of_the_control_store_is_found() {
    assert_found(Planted { control_store_syncs_late: true, ..Planted::default() }, &["catalog"]);
}

#[test]
fn planted_disks_that_ignore_flushes_are_found() {
    let mut planted = Planted::default();
    (planted.world.fua_stays_cached, planted.world.flush_does_nothing) = (true, true);
    // The engine usually detects the loss itself, which then shows as an error or an outage.
    assert_found(planted, &["register", "status", "liveness"]);
}

#[test]
fn planted_compaction_of_snapshot_blocks_is_found() {
    let mut planted = Planted::default();
    planted.engine.ignore_snapshots = true;
    assert_found(planted, &["snapshot", "status", "integrity"]);
}
