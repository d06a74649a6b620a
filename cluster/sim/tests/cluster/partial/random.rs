//! Random episodes of partial faults.

use ashlar_cluster_sim::cluster::partial::random;
use ashlar_cluster_sim::nodes::Planted;

use crate::run_seeds;

#[test]
fn partial_faults_at_random() {
    run_seeds(random::OPENING_SEEDS, random::MARKS, |seed| random::run(seed, Planted::default()));
}
