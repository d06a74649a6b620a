//! Mirroring between two clusters.

use ashlar_cluster_sim::cluster::sites::{Episode, MARKS, PlantedBug, run, run_drills, run_script};

const DETECTION_SEEDS: u64 = 8;

#[test]
fn sites_under_random_faults() {
    crate::run_seeds(2, MARKS, run);
}

#[test]
fn sites_without_faults() {
    crate::run_seeds(1, &[], |seed| run_script("sites_without_faults", seed, &Episode::ALL, None));
}

/// A test failover stopped after its first volume, because the leader had moved the new group.
#[test]
fn sites_test_failover_survives_a_move() {
    crate::run_seeds(2, &[], |seed| run_drills("sites_test_failover", seed));
}

#[test]
fn sites_are_deterministic() {
    let hashes = || {
        let report = run_script("sites_are_deterministic", 0, &[Episode::SiteLoss], None);
        let report = report.unwrap_or_else(|failure| panic!("{failure}"));
        (report.event_hash, report.disk_hashes)
    };
    assert_eq!(hashes(), hashes());
}

/// Asserts that `check` fails with `bug` for a seed that passes without it.
fn assert_found(bug: PlantedBug, episode: Episode, check: &str) {
    let run = |seed, bug| run_script("sites_planted", seed, &[episode], bug);
    let failure = (0..DETECTION_SEEDS).find_map(|seed| run(seed, Some(bug)).err());
    let failure = failure.unwrap_or_else(|| panic!("{bug:?} was not found within {DETECTION_SEEDS} seeds"));
    assert_eq!(failure.check, check, "{failure}");
    println!("{bug:?}: seed={}: {}", failure.seed, failure.message);
    run(failure.seed, None).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn sites_planted_promotion_without_a_rollback_is_found() {
    assert_found(PlantedBug::PromoteWithoutRollback, Episode::SiteLoss, "promotion");
}

#[test]
fn sites_planted_gap_in_a_resumed_transfer_is_found() {
    assert_found(PlantedBug::ResumeSkipsData, Episode::Outage, "replica");
}

#[test]
fn sites_planted_disregard_of_a_split_brain_is_found() {
    assert_found(PlantedBug::IgnoreSplitBrain, Episode::SplitBrain, "split brain");
}
