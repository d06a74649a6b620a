//! Slow disks below the control state, slow computations on it, and the grace period across leaders.

use std::time::Duration;

use ashlar_cluster_sim::cluster::partial::state_disks;

use super::assert_within;
use crate::cluster::FAILOVER_MAX;

#[test]
fn slow_state_disks_cost_no_lease_and_writes_resume_after_the_loss_of_the_leader() {
    assert_within(Duration::from_secs(45), 2, |seed| state_disks::slow_disks("slow_state_disks", seed));
}

#[test]
fn a_hung_state_disk_stops_no_host_and_recovers() {
    assert_within(Duration::from_secs(1), 1, |seed| state_disks::hung_disk("a_hung_state_disk", seed));
}

#[test]
fn a_slow_planner_costs_no_lease() {
    assert_within(FAILOVER_MAX, 1, |seed| state_disks::slow_planner("a_slow_planner", seed));
}

#[test]
fn the_grace_period_survives_restarts_of_all_leaders() {
    assert_within(Duration::from_secs(5), 1, |seed| {
        state_disks::grace_across_leaders("the_grace_period", seed)
    });
}
