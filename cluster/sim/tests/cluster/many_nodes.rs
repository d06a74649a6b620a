//! Clusters that are too large for a full mesh. `ASHLAR_NODES` sets the size that is compared with 16 nodes.

use ashlar_cluster_sim::cluster::many_nodes::rack_loss;

use crate::cluster::FAILOVER_MAX;

#[test]
fn a_large_cluster_idles_like_a_small_one_and_survives_the_loss_of_a_rack() {
    let nodes = ashlar_target_sim::seeds::setting("ASHLAR_NODES").unwrap_or(32) as usize;
    crate::run_seeds(1, &[], |seed| {
        let (_, small) = rack_loss("many_nodes", seed, 16)?;
        let (report, large) = rack_loss("many_nodes", seed, nodes)?;
        println!("seed {seed}, 16 nodes: {small:?}\nseed {seed}, {nodes} nodes: {large:?}");
        assert!(large.others.median <= 2 * small.others.median && large.others.max <= 2 * small.others.max);
        assert_eq!((small.connections_of_commands, large.connections_of_commands), (0, 0));
        assert!(small.slowest_command.max(large.slowest_command) <= FAILOVER_MAX);
        Ok(report)
    });
}
