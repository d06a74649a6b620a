//! The loss of a node after a pause or a shutdown of another.

use std::time::Duration;

use ashlar_cluster_sim::cluster::partial::redundancy as scripts;
use ashlar_cluster_sim::nodes::Planted;

use crate::cluster::{FAILOVER_MAX, assert_pair_within, assert_within};
use crate::run_seeds;

#[test]
fn a_pause_and_the_loss_of_another_node_lose_nothing() {
    run_seeds(6, &[], |seed| scripts::pause_then_loss("a_pause_and_the_loss", seed, Planted::default()));
}

#[test]
fn a_spare_replaces_a_lost_node() {
    assert_within(FAILOVER_MAX, |seed| scripts::spare_for_a_lost_node("replaces_a_lost_node", seed));
}

#[test]
fn a_cut_with_a_spare_remains_only_for_the_lost_node() {
    run_seeds(2, &[], |seed| scripts::cut_with_a_spare("cut_with_a_spare", seed));
}

#[test]
fn a_spare_replaces_a_hung_node() {
    assert_within(Duration::from_secs(5), |seed| {
        scripts::spare_for_a_hung_node("replaces_a_hung_node", seed)
    });
}

#[test]
fn a_spare_replaces_one_of_two_lost_nodes() {
    assert_within(Duration::from_secs(5), |seed| scripts::spare_for_two_lost_nodes("two_lost_nodes", seed));
}

#[test]
fn an_owner_with_only_slow_links_resigns() {
    assert_within(Duration::from_secs(45), |seed| scripts::owner_with_slow_links("only_slow_links", seed));
}

#[test]
fn a_node_that_returns_soon_gets_the_data_of_its_spare() {
    run_seeds(1, &[], |seed| Ok(scripts::short_outage("returns_soon", seed)?.0));
}

#[test]
fn a_former_replica_node_is_the_spare_after_a_loss_during_its_heal() {
    assert_pair_within(Duration::from_secs(5), |seed| {
        scripts::loss_during_a_heal("loss_during_its_heal", seed)
    });
}

#[test]
fn a_restore_continues_on_a_spare() {
    assert_pair_within(Duration::from_secs(10), |seed| {
        scripts::loss_during_a_restore("restore_continues", seed)
    });
}

#[test]
fn a_spare_follows_a_further_copyset() {
    assert_pair_within(Duration::from_secs(5), |seed| {
        scripts::spare_after_a_further_copyset("a_further_copyset", seed)
    });
}

#[test]
fn a_lower_minimum_reaches_a_takeover_that_waits() {
    assert_within(Duration::from_secs(3), |seed| {
        scripts::lower_minimum_during_takeover("a_lower_minimum", seed)
    });
}

#[test]
fn a_group_survives_three_failures_of_which_the_last_is_final() {
    run_seeds(2, &[], |seed| Ok(scripts::three_failures("survives_three_failures", seed)?.0));
}

#[test]
fn without_a_spare_writes_continue_on_one_replica() {
    assert_within(FAILOVER_MAX, |seed| scripts::no_spare("without_a_spare", seed));
}

#[test]
fn a_shutdown_and_the_loss_of_a_node_lose_nothing() {
    run_seeds(6, &[], |seed| Ok(scripts::shutdown_then_loss("a_shutdown_and_the_loss", seed, false)?.0));
}

#[test]
fn opening_on_one_replica_does_not_strand_the_other() {
    run_seeds(2, &[], |seed| Ok(scripts::shutdown_then_loss("opening_on_one_replica", seed, true)?.0));
}
