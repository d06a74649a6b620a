//! The loss and the shutdown of a node with many groups. `ASHLAR_GROUPS` sets their number for the loss.

use ashlar_cluster_sim::cluster::many_groups::{evacuation, owner_loss};

use crate::cluster::FAILOVER_MAX;

#[test]
fn groups_with_waiting_hosts_resume_first() {
    let groups = ashlar_target_sim::seeds::setting("ASHLAR_GROUPS").unwrap_or(60);
    crate::run_seeds(1, &[], |seed| {
        let (report, time) = owner_loss("many_groups", seed, groups)?;
        println!("seed {seed}, {groups} groups: the slowest command took {time:?}");
        assert!(time <= FAILOVER_MAX);
        Ok(report)
    });
}

#[test]
fn the_groups_of_a_node_move_concurrently() {
    crate::run_seeds(1, &[], |seed| {
        let (report, time) = evacuation("move_concurrently", seed, 16)?;
        assert!(time <= FAILOVER_MAX, "seed {seed}: the slowest command took {time:?}");
        Ok(report)
    });
}
