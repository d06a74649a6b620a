//! The life cycle of a group.

use std::time::Duration;

use ashlar_cluster_sim::cluster::{layouts, lifecycle};

use crate::cluster::{FAILOVER_MAX, assert_pair_within, assert_within};

/// The longest pause of host I/O during a planned change.
const PAUSE_MAX: Duration = Duration::from_millis(200);

#[test]
fn lifecycle_shutdown_moves_groups_first() {
    assert_pair_within(PAUSE_MAX, |seed| lifecycle::shutdown("lifecycle_shutdown", seed));
}

#[test]
fn lifecycle_stopping_all_nodes_moves_nothing_and_waits_for_no_timeout() {
    assert_pair_within(Duration::from_secs(2), |seed| {
        lifecycle::shutdown_of_all_nodes("lifecycle_stopping_all_nodes", seed)
    });
}

#[test]
fn lifecycle_replica_count_changes_online() {
    assert_pair_within(PAUSE_MAX, |seed| lifecycle::replica_count("lifecycle_replica_count", seed));
}

#[test]
fn lifecycle_conversion_of_a_local_group() {
    assert_pair_within(FAILOVER_MAX, |seed| lifecycle::conversion("lifecycle_conversion", seed));
}

#[test]
fn lifecycle_replacement_of_a_removed_node() {
    assert_pair_within(Duration::MAX, |seed| lifecycle::replacement("lifecycle_replacement", seed));
}

#[test]
fn lifecycle_restore_and_deletion_after_a_failover() {
    assert_pair_within(Duration::MAX, |seed| lifecycle::restore_and_deletion("lifecycle_restore", seed));
}

#[test]
fn lifecycle_takeover_waits_for_no_intent() {
    assert_pair_within(FAILOVER_MAX, |seed| lifecycle::busy_successors("lifecycle_takeover", seed));
}

#[test]
fn lifecycle_check_takes_no_outage_for_corruption() {
    assert_pair_within(Duration::MAX, |seed| lifecycle::check_while_degraded("lifecycle_check", seed));
}

#[test]
fn lifecycle_stalled_owner_hands_over() {
    assert_pair_within(Duration::from_secs(15), |seed| lifecycle::stalled_owner("lifecycle_stalled", seed));
}

#[test]
fn lifecycle_failure_domain_changes_online() {
    assert_within(PAUSE_MAX, |seed| layouts::changes("lifecycle_failure_domain", seed));
}

#[test]
fn lifecycle_interrupted_change_of_the_failure_domain_loses_nothing() {
    assert_within(Duration::MAX, |seed| layouts::interrupted_changes("lifecycle_interrupted_change", seed));
}

#[test]
fn lifecycle_health_waits_for_the_new_failure_domain() {
    assert_pair_within(Duration::MAX, |seed| layouts::health_while_spreading("lifecycle_health_waits", seed));
}

#[test]
fn lifecycle_spread_is_reversed_without_its_destination() {
    assert_pair_within(Duration::MAX, |seed| layouts::reversed_spread("lifecycle_spread_is_reversed", seed));
}
