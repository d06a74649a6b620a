//! Erasure-coded groups with nodes down.

use std::time::Duration;

use ashlar_cluster_sim::cluster::partial::erasure::{Outage, loss_after_a_pause, overwrites};

/// The longest that a write may wait for encoding and compaction.
const WRITE_TIME_MAX: Duration = Duration::from_secs(2);

fn assert_overwrites(test: &str, outage: Outage) {
    crate::run_seeds(1, &["erasure: parity checked"], |seed| {
        let (report, slowest) = overwrites(test, seed, outage)?;
        assert!(slowest <= WRITE_TIME_MAX, "seed {seed}: a write took {slowest:?}");
        Ok(report)
    });
}

#[test]
fn single_parity_survives_a_loss_after_a_pause() {
    crate::run_seeds(2, &[], |seed| loss_after_a_pause("single_parity_survives", seed));
}

#[test]
fn overwrites_continue_until_a_node_returns() {
    assert_overwrites("overwrites_continue_until_a_node_returns", Outage::OneReturns);
}

#[test]
fn overwrites_continue_until_a_node_is_replaced() {
    assert_overwrites("overwrites_continue_until_a_node_is_replaced", Outage::OneIsReplaced);
}

#[test]
fn overwrites_continue_with_two_nodes_down() {
    assert_overwrites("overwrites_continue_with_two_nodes_down", Outage::TwoReturn);
}

#[test]
fn overwrites_continue_with_a_further_copyset_down() {
    assert_overwrites("overwrites_continue_with_a_further_copyset_down", Outage::TwoReturnWithCopyset);
}
