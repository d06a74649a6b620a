//! A single node, while a device is missing or slow, or the control state is unwritable.

use std::time::Duration;

use ashlar_cluster_sim::cluster::partial::single_node;

use super::assert_within;

#[test]
fn a_refused_group_commits_no_epochs() {
    assert_within(Duration::MAX, 1, |seed| {
        single_node::refused_group("a_refused_group_commits_no_epochs", seed)
    });
}

#[test]
fn a_mirror_opens_without_a_device_after_an_interrupted_first_write() {
    assert_within(Duration::MAX, 2, |seed| {
        single_node::interrupted_first_write("a_mirror_opens_without", seed)
    });
}

#[test]
fn a_first_write_outlasts_a_failed_commit() {
    assert_within(Duration::MAX, 2, |seed| {
        single_node::uncommitted_first_write("a_first_write_outlasts", seed)
    });
}

#[test]
fn a_thin_volume_is_created_beside_a_slow_device() {
    assert_within(Duration::MAX, 2, |seed| {
        single_node::creation_beside_slow_device("a_thin_volume_is_created", seed)
    });
}

#[test]
fn an_operation_outlasts_an_exhausted_reserve() {
    assert_within(Duration::MAX, 1, |seed| single_node::exhausted_reserve("an_operation_outlasts", seed));
}

#[test]
fn a_failed_lane_stays_readable_beside_a_missing_device() {
    assert_within(Duration::MAX, 2, |seed| single_node::failed_lane("a_failed_lane_stays_readable", seed));
}
