//! The refusals scenario.

use ashlar_cluster_sim::cluster::refusals::{MARKS, run};
use ashlar_cluster_sim::nodes::Planted;

#[test]
fn refused_requests_change_nothing() {
    crate::run_seeds(1, MARKS, |seed| run(seed, Planted::default()));
}

#[test]
fn planted_remains_of_a_refused_volume_are_found() {
    let mut planted = Planted::default();
    planted.node.keep_refused_parts = true;
    let failure = (0..4).find_map(|seed| run(seed, planted).err()).expect("a seed finds the bug");
    println!("{failure}");
    assert!(failure.check == "refusal" && failure.message.contains("None became Some"), "{failure}");
}
