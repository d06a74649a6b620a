//! The healing scenario, and its directed runs.

use std::time::Duration;

use ashlar_cluster_sim::cluster::healing::regressions::Case;
use ashlar_cluster_sim::cluster::healing::{MARKS, run, scripts};

use crate::cluster::{FAILOVER_MAX, assert_pair_within, assert_race_detects, run_cases};

/// The checks that notice lost data: a read returns other data, fails, or never completes.
pub const DATA_LOSS: &[&str] = &["register", "status", "liveness"];

#[test]
fn healing_at_random() {
    crate::run_seeds(7, &crate::damage::with_marks(MARKS), run);
}

#[test]
fn healing_seeds_that_have_failed() {
    let cases = [
        Case::LossOnIdleNode,
        Case::DrainAfterDiskLoss,
        Case::FailureDuringCompaction,
        Case::InterruptedRebuild,
    ];
    run_cases("healing_seeds_that_have_failed", &cases);
}

#[test]
fn healing_deletes_the_chunks_of_a_former_store() {
    run_cases("healing_deletes_the_chunks", &[Case::ReturnWithOtherStore]);
}

#[test]
fn healing_uses_a_node_whose_missing_disk_may_have_newer_writes() {
    run_cases("healing_uses_a_node", &[Case::ReturnWithoutDisk]);
}

#[test]
fn healing_replaces_a_lost_voter_and_its_replica() {
    assert_pair_within(FAILOVER_MAX, |seed| scripts::lost_voter("healing_replaces", seed));
}

#[test]
fn healing_copies_little_after_a_short_outage() {
    assert_pair_within(Duration::MAX, |seed| scripts::short_outage("healing_copies_little", seed));
}

#[test]
fn healing_keeps_a_pinned_group() {
    assert_pair_within(FAILOVER_MAX, |seed| scripts::pin("healing_keeps", seed));
}

#[test]
fn healing_survives_either_site() {
    assert_pair_within(FAILOVER_MAX, |seed| scripts::site_loss("healing_survives", seed));
}

#[test]
fn healing_spreads_a_large_volume() {
    assert_pair_within(FAILOVER_MAX, |seed| scripts::large_volume("healing_spreads", seed));
}

#[test]
fn healing_relieves_a_full_node() {
    assert_pair_within(FAILOVER_MAX, |seed| scripts::full_node("healing_relieves", seed));
}

#[test]
fn healing_planted_early_vacating_is_found() {
    assert_race_detects("healing_planted_early", scripts::drain_of_only_replica, DATA_LOSS, |planted| {
        planted.engine.vacate_early = true;
    });
}

#[test]
fn healing_waits_for_the_only_source() {
    crate::run_seeds(2, &[], |seed| scripts::unreachable_source("healing_waits", seed));
}
