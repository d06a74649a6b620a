//! The life cycle of a shared group.

use std::time::Duration;

use ashlar_cluster_sim::cluster::lifecycle;

use crate::cluster::{FAILOVER_MAX, assert_within};

/// The longest pause of host I/O during a planned change.
const PAUSE_MAX: Duration = Duration::from_millis(200);

#[test]
fn lifecycle_shutdown_moves_groups_first() {
    assert_within(PAUSE_MAX, |seed| lifecycle::shutdown("lifecycle_shutdown", seed));
}

#[test]
fn lifecycle_replica_count_changes_online() {
    assert_within(PAUSE_MAX, |seed| lifecycle::replica_count("lifecycle_replica_count", seed));
}

#[test]
fn lifecycle_conversion_of_a_local_group() {
    assert_within(FAILOVER_MAX, |seed| lifecycle::conversion("lifecycle_conversion", seed));
}

#[test]
fn lifecycle_replacement_of_a_removed_node() {
    assert_within(Duration::MAX, |seed| lifecycle::replacement("lifecycle_replacement", seed));
}

#[test]
fn lifecycle_restore_and_deletion_after_a_failover() {
    assert_within(Duration::MAX, |seed| lifecycle::restore_and_deletion("lifecycle_restore", seed));
}

#[test]
fn lifecycle_takeover_waits_for_no_intent() {
    assert_within(FAILOVER_MAX, |seed| lifecycle::busy_successors("lifecycle_takeover", seed));
}

#[test]
fn lifecycle_check_takes_no_outage_for_corruption() {
    assert_within(Duration::MAX, |seed| lifecycle::check_while_degraded("lifecycle_check", seed));
}

#[test]
fn lifecycle_stalled_owner_hands_over() {
    assert_within(Duration::from_secs(15), |seed| lifecycle::stalled_owner("lifecycle_stalled", seed));
}
