//! The rate and the order of rebuilds, and rebuilds in a cluster that is nearly full.

use ashlar_cluster_sim::cluster::healing::rebuilds;

/// Asserts that the same part of a wide group is restored at least `factor` times as fast on `nodes` as on 6 nodes, and that at
/// most a tenth of it passes through the owner. That part is `size.0` times `placement.spread_size`, which is `size.1` bytes.
fn assert_scales(test: &str, nodes: usize, size: (u64, u64), factor: f64) {
    crate::run_seeds(1, &[], |seed| {
        let (_, small) = rebuilds::lost_node_of_a_wide_group(test, seed, 6, size)?;
        let (report, large) = rebuilds::lost_node_of_a_wide_group(test, seed, nodes, size)?;
        let gain = large.bytes_per_second() / small.bytes_per_second();
        println!(
            "seed {seed}, 6 nodes: {small:?}\nseed {seed}, {nodes} nodes: {large:?}\n{gain:.2} times as fast"
        );
        assert!(small.restored_bytes.abs_diff(large.restored_bytes) <= small.restored_bytes / 8);
        assert!([small, large].iter().all(|it| it.owner_received_bytes <= it.restored_bytes / 10));
        assert!(gain >= factor);
        Ok(report)
    });
}

#[test]
fn a_wide_group_heals_faster_on_12_nodes_than_on_6() {
    assert_scales("rebuilds::a_wide_group", 12, (6, 2 << 20), 1.5);
}

#[test]
#[ignore = "takes two minutes; `scripts/test full` runs it"]
fn healing_on_24_nodes_is_3_times_as_fast_as_on_6() {
    assert_scales("rebuilds::healing_on_24 -- --ignored", 24, (14, 3 << 20), 3.0);
}

#[test]
fn a_heal_goes_before_the_move_of_another_owner() {
    crate::run_seeds(2, &[], |seed| rebuilds::heal_before_a_move("rebuilds::a_heal", seed));
}

#[test]
fn a_nearly_full_cluster_heals_what_fits_and_the_rest_on_a_new_node() {
    crate::run_seeds(1, &[], |seed| {
        let (report, percents) = rebuilds::nearly_full_cluster("rebuilds::a_nearly_full", seed)?;
        println!("seed {seed}: {percents:?} % full before the loss, after it, and with the new node");
        Ok(report)
    });
}
