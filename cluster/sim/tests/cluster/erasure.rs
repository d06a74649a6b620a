//! Erasure-coded groups and their conversions.

use ashlar_cluster_sim::cluster::healing::erasure::{MARKS, loss_while_narrowing, power_failure, run};
use ashlar_cluster_sim::cluster::healing::regressions::Case;

use crate::cluster::{assert_race_detects, run_cases};
use crate::healing::DATA_LOSS;

#[test]
fn erasure_at_random() {
    crate::run_seeds(5, &crate::damage::with_marks(MARKS), run);
}

#[test]
fn erasure_planted_deletion_before_parity_is_found() {
    // The bug loses data only if the power fails at a rare moment, but it always leaves unsealed shards on the disks.
    let checks = [DATA_LOSS, &["chunks"]].concat();
    assert_race_detects("erasure_planted", power_failure, &checks, |planted| {
        planted.engine.free_before_parity = true;
    });
}

#[test]
fn erasure_heals_during_a_narrowing_conversion() {
    crate::run_seeds(2, &[], |seed| loss_while_narrowing("erasure_heals_during", seed));
}

#[test]
fn erasure_keeps_the_shard_of_a_node_that_returns_without_a_disk() {
    run_cases("erasure_keeps_the_shard", &[Case::ShardNodeWithoutDisk]);
}
