//! Damage on the disks that coincides with another event.

use ashlar_cluster_sim::cluster::damage::{MARKS, scripts};

use crate::cluster::assert_race_detects;

/// Returns the `marks` of a random scenario, and those of the damage in it.
pub fn with_marks(marks: &[&'static str]) -> Vec<&'static str> {
    [marks, MARKS].concat()
}

#[test]
fn planted_repair_from_a_corrupt_replica_is_found() {
    assert_race_detects("planted_repair", scripts::corrupt_source, &["replicas"], |planted| {
        planted.engine.repair_from_corrupt = true;
    });
}

#[test]
fn reads_wait_for_the_intact_replica() {
    crate::run_seeds(1, &["damage: read and repaired"], |seed| {
        scripts::unreachable_intact_replica("reads_wait_for", seed)
    });
}

#[test]
fn recovery_keeps_an_intact_replica_that_lags() {
    crate::run_seeds(1, &["damage: in an open chunk"], |seed| {
        scripts::corrupt_longest_replica("recovery_keeps", seed)
    });
}

#[test]
fn stale_replica_repairs_the_valid_one() {
    crate::run_seeds(1, &["damage: in an open chunk"], |seed| {
        scripts::stale_intact_replica("stale_replica_repairs", seed, false)
    });
}

#[test]
fn takeover_retains_a_stale_replica() {
    crate::run_seeds(1, &["damage: in an open chunk"], |seed| {
        scripts::stale_intact_replica("takeover_retains", seed, true)
    });
}

#[test]
fn lowering_the_count_repairs_the_remaining_replica() {
    crate::run_seeds(1, &["damage: read and repaired"], |seed| {
        scripts::corrupt_remaining_replica("lowering_the_count", seed)
    });
}

#[test]
fn slot_headers_are_restored_by_a_scrub_and_before_lowering_the_count() {
    crate::run_seeds(2, &[], |seed| scripts::destroyed_headers("slot_headers_are", seed, seed % 2 == 1));
}

#[test]
fn shards_on_a_node_with_an_unchecked_cut_are_read() {
    crate::run_seeds(2, &["damage: Shard chunk rebuilt"], |seed| {
        scripts::shard_on_unseen_node("shards_on_a_node", seed)
    });
}

#[test]
fn drain_rebuilds_unreadable_chunks() {
    crate::run_seeds(1, &["damage: BadSector read and repaired"], |seed| {
        scripts::unreadable_drain_source("drain_rebuilds_unreadable", seed)
    });
}
