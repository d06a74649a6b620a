//! Whole nodes and devices that fail.

use std::time::Duration;

use ashlar_cluster_sim::cluster::directed::Victim;
use ashlar_cluster_sim::cluster::partial::outages;

use crate::cluster::{FAILOVER_MAX, assert_within};

#[test]
fn hosts_and_commands_continue_without_any_one_node() {
    assert_within(Duration::from_secs(5), |seed| outages::one_node("hosts_and_commands_continue", seed));
}

#[test]
fn hosts_continue_without_a_device_that_returns_errors() {
    assert_within(FAILOVER_MAX, |seed| {
        let victim = [Victim::Owner, Victim::Replica][(seed % 2) as usize];
        outages::failing_device("hosts_continue_without_a_device", seed, victim)
    });
}

#[test]
fn io_stops_without_a_majority_and_resumes_with_one() {
    assert_within(Duration::from_millis(1_200), |seed| outages::lost_majority("io_stops_without", seed));
}

#[test]
fn any_two_nodes_resume_after_a_power_loss() {
    assert_within(Duration::from_secs(10), |seed| outages::power_loss("any_two_nodes_resume", seed));
}

#[test]
fn a_deletion_that_a_lane_has_refused_is_repeated() {
    assert_within(Duration::MAX, |seed| outages::deletion_without_replicas("a_deletion_that_a_lane", seed));
}
