//! The loss of a node with many groups. `ASHLAR_GROUPS` sets their number.

use ashlar_cluster_sim::cluster::many_groups::owner_loss;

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
