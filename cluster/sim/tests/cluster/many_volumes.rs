//! Nodes with many volumes and connections.

use ashlar_cluster_sim::cluster::many_volumes::{Figures, target_changes};

#[test]
fn the_steps_of_a_change_of_the_targets_do_not_grow_with_volumes_or_connections() {
    crate::run_seeds(1, &[], |seed| {
        // Both sizes exceed every slice, and leave the same remainder.
        let (_, small) = target_changes("many_volumes", seed, 160, 4)?;
        let (report, large) = target_changes("many_volumes", seed, 544, 64)?;
        println!("seed {seed}:\n{small:?}\n{large:?}");
        // The state machine checks the ANA ids of a target in the step that attaches a volume to it. A target has at most 1024.
        let all = |Figures { attachment, path_change, other_target }| {
            [attachment.data, path_change.data, path_change.control, other_target.data, other_target.control]
        };
        for (small, large) in all(small).into_iter().zip(all(large)) {
            assert!(large <= small + small / 8, "a step has grown from {small} to {large} visits");
        }
        Ok(report)
    });
}
