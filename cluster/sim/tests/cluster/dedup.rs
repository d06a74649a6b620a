//! The cluster and healing scenarios with a dedup domain.

use ashlar_cluster_sim::cluster::{dedup, healing};

#[test]
fn dedup_under_random_faults() {
    crate::run_seeds(6, dedup::MARKS, dedup::run);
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

/// In the first, an interrupted rebuild left a second sealed chunk of one replica. In the second, a reference cycle of
/// the block store kept a removed disk open. In the third, a returned disk kept an unsealed chunk that a rebuild had
/// replaced. In the fourth, an open chunk on a failed disk kept its node out of every recovery.
#[test]
fn dedup_seeds_that_have_failed() {
    healing::run_with_dedup_and_erasure(0xc393).unwrap_or_else(|failure| panic!("{failure}"));
    healing::run_with_dedup(0xc75c).unwrap_or_else(|failure| panic!("{failure}"));
    healing::run_with_dedup_and_erasure(0xcbc7).unwrap_or_else(|failure| panic!("{failure}"));
    dedup::run(0xaaf13).unwrap_or_else(|failure| panic!("{failure}"));
}
