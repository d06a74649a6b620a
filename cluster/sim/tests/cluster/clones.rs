//! The cluster and healing scenarios with clones in any group.

use ashlar_cluster_sim::cluster::transfer::fencing;
use ashlar_cluster_sim::cluster::{clones, healing};

use crate::cluster::assert_race_detects;

#[test]
fn clones_under_random_faults() {
    crate::run_seeds(2, &crate::damage::with_marks(clones::MARKS), clones::run);
}

#[test]
fn clones_without_faults() {
    crate::run_seeds(1, &[], clones::run_without_faults);
}

#[test]
fn clones_during_healing() {
    crate::run_seeds(1, &[], healing::run_with_clones);
}

#[test]
fn planted_early_release_of_a_pin_is_found() {
    assert_race_detects("planted_early_release", clones::flatten_with_snapshot, &["integrity"], |planted| {
        planted.node.release_pin_early = true;
    });
}

/// A write waited until its volume had been restored. The transfer tests run the first 8 seeds of this script.
#[test]
fn clones_seeds_that_have_failed() {
    crate::run_seeds(1, &[], |seed| fencing::restore_after_host(seed + 8));
}
