//! Erasure-coded groups on real processes.

use super::failover::run_eventually;
use super::testbed::{ALL_ROLES, Testbed};
use super::*;
use crate::harness::random::setting;

const NODES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Starts six nodes with a filled and encoded 4+2 group. Returns the raw bytes per byte of data.
fn encoded_cluster(grace: Duration, volume_mib: u64) -> (Testbed, f64) {
    let mut bed = Testbed::new(grace);
    NODES[..5].iter().for_each(|name| bed.join(name, ALL_ROLES, 1024 + volume_mib * 3 / 2));
    assert_fails(bed.api(), "volume create v0 --size 1GiB --ec 4+2", 4, "needs 6 nodes");
    bed.join(NODES[5], ALL_ROLES, 1024 + volume_mib * 3 / 2);
    bed.wait_until_settled("five nodes vote", |bed| {
        bed.api().client.nodes().unwrap().nodes.iter().filter(|node| node.voter).count() == 5
    });
    bed.request_bytes = 1 << 20;
    bed.fill_with(1, volume_mib << 20, "--ec 4+2");
    run_eventually(bed.api(), "group optimize v0 --watch");
    let space = bed.api().client.group("v0").unwrap().space;
    let ratio = space.physical_bytes.unwrap() as f64 / space.logical_bytes.unwrap() as f64;
    println!("{ratio:.3} bytes per byte: {space:?}");
    (bed, ratio)
}

#[test]
#[ignore = "takes minutes; part of `scripts/test full`"]
fn every_block_is_read_with_each_pair_of_nodes_down() {
    let (mut bed, _) = encoded_cluster(Duration::from_secs(600), setting("ASHLAR_VOLUME_MIB", 160));
    for (index, one) in NODES.iter().enumerate() {
        for other in &NODES[..index] {
            println!("without {one} and {other}");
            let stopped = [one, other].map(|name| (name, bed.stop(name)));
            bed.verify_data();
            stopped.into_iter().for_each(|(name, dir)| bed.restart(name, dir));
            bed.wait_until_settled("the nodes are back", |_| true);
        }
    }
    run_eventually(bed.api(), "debug check");
}

#[test]
#[ignore = "takes minutes; part of `scripts/test full`"]
fn a_seventh_node_takes_over_and_the_group_converts() {
    let (mut bed, _) = encoded_cluster(Duration::from_secs(5), setting("ASHLAR_VOLUME_MIB", 160));
    let group = |bed: &Testbed| bed.api().client.group("v0").unwrap();
    bed.start_load(&["a"]);
    bed.join("g", ALL_ROLES, 2048);
    let mut nodes = group(&bed).shard_nodes;
    nodes.retain(|name| name != "a" && name != "g");
    bed.kill(&nodes[0]);
    bed.wait_until_settled("the shards are rebuilt", |bed| !group(bed).shard_nodes.contains(&nodes[0]));
    assert!(group(&bed).shard_nodes.contains(&"g".to_owned()));
    let stopped = [&nodes[1], &nodes[2]].map(|name| (name, bed.stop(name)));
    bed.verify_data();
    stopped.into_iter().for_each(|(name, dir)| bed.restart(name, dir));
    for policy in ["--ec 2+1", "--replicas 3"] {
        bed.wait_until_settled("the group is healthy", |_| true);
        run_eventually(bed.api(), &format!("group set v0 {policy} --yes"));
        bed.wait_until_settled(policy, |bed| {
            group(bed).outdated_stripes == 0 && group(bed).draining_shard_nodes.is_empty()
        });
        bed.verify_load();
    }
    bed.verify_data();
    run_eventually(bed.api(), "debug check");
}

#[test]
#[ignore = "needs 20 GiB of temporary space; part of `scripts/test full`"]
fn four_gibibytes_take_little_more_than_their_parity() {
    let (bed, ratio) = encoded_cluster(Duration::from_secs(600), setting("ASHLAR_VOLUME_MIB", 4100));
    assert!(ratio <= 1.65, "{ratio}");
    bed.verify_data();
}

#[test]
fn a_single_node_encodes_across_its_devices() {
    let mut bed = Testbed::new(Duration::from_secs(600));
    bed.join("a", ALL_ROLES, 0);
    let dir = NodeDir::new();
    let disks = ["one", "two", "three"].map(|name| dir.path(name));
    for disk in &disks {
        assert_fails(bed.api(), "volume create v0 --size 1GiB --ec 2+1", 4, "device");
        run(bed.api(), &format!("device add {} --size 1GiB", disk.display()));
    }
    assert_fails(bed.api(), "volume create v0 --size 1GiB --ec 2+4", 2, "1 to 3 parity shards");
    bed.fill_with(1, 44 << 20, "--ec 2+1");
    run(bed.api(), "group optimize v0 --watch");
    assert!(run(bed.api(), "group show v0").contains("2+1 on a\n"));
    let node = bed.stop("a");
    std::fs::rename(&disks[0], dir.path("away")).unwrap();
    bed.restart("a", node);
    bed.verify_data();
    let node = bed.stop("a");
    std::fs::rename(dir.path("away"), &disks[0]).unwrap();
    bed.restart("a", node);
    bed.wait_until_settled("the device is back", |_| true);
    // The conversion starts by itself, and may end at any time. Only the space shows that there were stripes.
    bed.wait_until_settled("parity takes less space than a second replica", |bed| {
        let space = bed.api().client.group("v0").unwrap().space;
        space.redundancy_bytes.is_some_and(|bytes| Some(2 * bytes) < space.physical_bytes)
    });
    run(bed.api(), "group set v0 --replicas 2");
    run(bed.api(), "group optimize v0 --watch");
    assert_eq!(bed.api().client.group("v0").unwrap().outdated_stripes, 0);
    bed.verify_data();
}
