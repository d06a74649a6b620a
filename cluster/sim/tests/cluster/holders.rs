//! Changes of a group's holders, and locality.

use std::time::Duration;

use ashlar_cluster_sim::cluster::holders;

use crate::cluster::assert_pair_within;

#[test]
fn holders_change_under_load() {
    assert_pair_within(Duration::from_millis(300), |seed| holders::moves("holders_change", seed));
}

#[test]
fn holders_are_released_despite_a_crash() {
    assert_pair_within(Duration::MAX, |seed| holders::interrupted_release("holders_are_released", seed));
}

#[test]
fn holders_move_within_the_budget() {
    assert_pair_within(Duration::MAX, |seed| holders::throttled_move("holders_move", seed));
}

#[test]
fn holders_follow_a_host_without_flapping() {
    assert_pair_within(Duration::from_secs(10), |seed| holders::locality("holders_follow", seed));
}
