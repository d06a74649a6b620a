//! Device classes and node selectors.

use std::time::Duration;

use ashlar_cluster_sim::cluster::classes;

use crate::cluster::assert_pair_within;

const PAUSE_MAX: Duration = Duration::from_millis(300);

#[test]
fn classes_change_without_a_new_epoch() {
    assert_pair_within(PAUSE_MAX, |seed| classes::changes_under_load("classes_change", seed, None));
}

#[test]
fn classes_move_shards() {
    assert_pair_within(PAUSE_MAX, |seed| {
        classes::changes_under_load("classes_move", seed, "2+1".parse().ok())
    });
}

#[test]
fn classes_leave_a_misplaced_replica_working() {
    assert_pair_within(PAUSE_MAX, |seed| classes::misplaced_replica("classes_leave", seed));
}
