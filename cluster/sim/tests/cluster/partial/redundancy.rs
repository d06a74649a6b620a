//! The loss of a node after a pause or a shutdown of another.

use std::time::Duration;

use ashlar_cluster_sim::cluster::partial::redundancy as scripts;
use ashlar_cluster_sim::nodes::Planted;

use crate::cluster::{FAILOVER_MAX, assert_within};
use crate::run_seeds;

#[test]
fn a_pause_and_the_loss_of_another_node_lose_nothing() {
    run_seeds(6, &[], |seed| scripts::pause_then_loss("a_pause_and_the_loss", seed, Planted::default()));
}

#[test]
fn a_stand_in_replaces_a_lost_node() {
    assert_within(FAILOVER_MAX, |seed| scripts::stand_in_for_a_lost_node("replaces_a_lost_node", seed));
}

#[test]
fn a_cut_with_a_stand_in_remains_only_for_the_lost_node() {
    run_seeds(2, &[], |seed| scripts::cut_with_a_stand_in("cut_with_a_stand_in", seed));
}

#[test]
fn a_stand_in_replaces_a_hung_node() {
    assert_within(Duration::from_secs(5), |seed| {
        scripts::stand_in_for_a_hung_node("replaces_a_hung_node", seed)
    });
}

#[test]
fn a_stand_in_replaces_one_of_two_lost_nodes() {
    assert_within(Duration::from_secs(5), |seed| {
        scripts::stand_in_for_two_lost_nodes("two_lost_nodes", seed)
    });
}

#[test]
fn an_owner_with_only_slow_links_resigns() {
    assert_within(Duration::from_secs(45), |seed| scripts::owner_with_slow_links("only_slow_links", seed));
}

#[test]
fn a_node_that_returns_soon_gets_its_replica_back() {
    run_seeds(1, &[], |seed| Ok(scripts::short_outage("returns_soon", seed)?.0));
}

#[test]
fn without_a_stand_in_writes_continue_on_one_replica() {
    assert_within(FAILOVER_MAX, |seed| scripts::no_stand_in("without_a_stand_in", seed));
}

#[test]
fn a_shutdown_and_the_loss_of_a_node_lose_nothing() {
    run_seeds(6, &[], |seed| Ok(scripts::shutdown_then_loss("a_shutdown_and_the_loss", seed, false)?.0));
}

#[test]
fn opening_on_one_replica_does_not_strand_the_other() {
    run_seeds(2, &[], |seed| Ok(scripts::shutdown_then_loss("opening_on_one_replica", seed, true)?.0));
}
