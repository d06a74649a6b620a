//! Changes of a group's members, and locality.

use std::time::Duration;

use ashlar_cluster_sim::cluster::members;

use crate::cluster::assert_within;

#[test]
fn members_change_under_load() {
    assert_within(Duration::from_millis(300), |seed| members::moves("members_change", seed));
}

#[test]
fn members_are_released_despite_a_crash() {
    assert_within(Duration::MAX, |seed| members::interrupted_release("members_are_released", seed));
}

#[test]
fn members_move_within_the_budget() {
    assert_within(Duration::MAX, |seed| members::throttled_move("members_move", seed));
}

#[test]
fn members_follow_a_host_without_flapping() {
    assert_within(Duration::from_secs(10), |seed| members::locality("members_follow", seed));
}
