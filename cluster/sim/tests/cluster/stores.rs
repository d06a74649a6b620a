//! Changes of a group's stores, and locality.

use std::time::Duration;

use ashlar_cluster_sim::cluster::stores;

use crate::cluster::{FAILOVER_MAX, assert_pair_within};

#[test]
fn stores_change_under_load() {
    assert_pair_within(Duration::from_millis(300), |seed| stores::moves("stores_change", seed));
}

#[test]
fn stores_are_vacated_despite_a_crash() {
    assert_pair_within(Duration::MAX, |seed| stores::interrupted_vacating("stores_are_vacated", seed));
}

#[test]
fn stores_move_within_the_budget() {
    assert_pair_within(Duration::MAX, |seed| stores::throttled_move("stores_move", seed));
}

#[test]
fn stores_are_reduced_at_once_however_long_their_verification_takes() {
    assert_pair_within(Duration::from_secs(1), |seed| stores::slow_lowering("stores_are_reduced", seed));
}

#[test]
fn stores_follow_a_host_without_flapping() {
    assert_pair_within(Duration::from_secs(10), |seed| stores::locality("stores_follow", seed));
}

#[test]
fn stores_are_drained_without_a_new_epoch() {
    assert_pair_within(Duration::from_millis(300), |seed| {
        stores::move_within_an_epoch("stores_are_drained", seed, false)
    });
}

#[test]
fn stores_are_healed_without_a_new_epoch() {
    assert_pair_within(FAILOVER_MAX, |seed| stores::move_within_an_epoch("stores_are_healed", seed, true));
}

#[test]
fn stores_of_shards_spread_and_heal_in_an_open_group() {
    assert_pair_within(Duration::from_secs(3), |seed| stores::wide_stripes("stores_of_shards_spread", seed));
}

#[test]
fn stores_of_a_large_group_spread_over_all_nodes() {
    assert_pair_within(Duration::from_millis(300), |seed| {
        stores::wide_group("stores_of_a_large_group", seed)
    });
}
