//! Saturating load on all paths, with minimal buffers and windows.

use ashlar_cluster_sim::cluster::partial::saturation;
use ashlar_cluster_sim::nodes::Planted;

/// Number of seeds within which the scenario must detect its planted bug.
const DETECTION_SEEDS: u64 = 4;

#[test]
fn saturation_fails_no_command_and_deposes_no_owner() {
    crate::run_seeds(4, saturation::MARKS, |seed| {
        saturation::run("saturation_fails", seed, Planted::default())
    });
}

#[test]
fn planted_pool_that_two_ranks_share_is_found() {
    let mut planted = Planted::default();
    planted.node.share_host_buffers = true;
    let mut failures =
        (0..DETECTION_SEEDS).filter_map(|seed| saturation::run("planted_pool", seed, planted).err());
    let failure = failures.next().expect("a seed deadlocks");
    assert_eq!(failure.check, "latency", "{failure}");
}

#[test]
fn a_closed_connection_frees_its_buffers_while_the_owner_stalls() {
    crate::run_seeds(2, &[], |seed| saturation::disconnect_from_stalled_owner("a_closed_connection", seed));
}
