//! Erasure-coded groups with nodes down.

use ashlar_cluster_sim::cluster::partial::erasure::loss_after_a_pause;

#[test]
fn single_parity_survives_a_loss_after_a_pause() {
    crate::run_seeds(2, &[], |seed| loss_after_a_pause("single_parity_survives", seed));
}
