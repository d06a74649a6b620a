//! The cluster and healing scenarios with a dedup domain.

use ashlar_cluster_sim::cluster::healing::regressions::Case;
use ashlar_cluster_sim::cluster::{dedup, healing};

#[test]
fn dedup_under_random_faults() {
    crate::run_seeds(3, &crate::damage::with_marks(dedup::MARKS), dedup::run);
}

#[test]
fn dedup_without_faults() {
    crate::run_seeds(2, &[], dedup::run_without_faults);
}

#[test]
fn dedup_during_healing() {
    crate::run_seeds(1, &[], healing::run_with_dedup);
}

#[test]
fn dedup_with_erasure_coding() {
    crate::run_seeds(1, &[], healing::run_with_dedup_and_erasure);
}

#[test]
fn dedup_seeds_that_have_failed() {
    crate::cluster::run_cases(
        "dedup_seeds_that_have_failed",
        &[Case::LossUnderBlockStore, Case::ReturnedDisk],
    );
}
