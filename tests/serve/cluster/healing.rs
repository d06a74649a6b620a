//! Clusters that lose, gain and retire nodes under a verifying load.
//!
//! The ignored tests take minutes. `ASHLAR_NODE_MIB` sets the size of their smallest node, and `ASHLAR_GROUPS`
//! their number of groups.

use std::collections::BTreeMap;

use ashlar_api::{PlanView, PlannedChange};

use super::failover::run_eventually;
use super::testbed::{ALL_ROLES, Testbed};
use super::*;
use crate::harness::random::setting;

/// The largest permitted difference between the utilizations of two nodes, in percentage points.
const SPREAD_MAX: u64 = 10;

fn node_mib() -> u64 {
    setting("ASHLAR_NODE_MIB", 2048)
}

/// Prints the prediction next to the bytes that the nodes have copied since `before`, and asserts that they agree
/// within a factor of 2.
fn compare(bed: &Testbed, plan: &PlanView, before: &BTreeMap<String, u64>, began: Instant) {
    let copied = bed.rebuilt_bytes().into_iter().map(|(node, bytes)| bytes - before.get(&node).unwrap_or(&0));
    let copied: u64 = copied.sum();
    println!(
        "{} {}: planned {} moves, {} MiB, {} s after {} s; copied {} MiB in {} s; utilization {:?}",
        plan.change.as_str(),
        plan.node,
        plan.moves.len(),
        plan.bytes >> 20,
        plan.duration_ms / 1000,
        plan.delay_ms / 1000,
        copied >> 20,
        began.elapsed().as_secs(),
        bed.utilization()
    );
    assert!(plan.bytes > 0 && (plan.bytes / 2..=plan.bytes * 2).contains(&copied), "{copied}: {plan:?}");
}

/// Predicts a change, performs it, waits until the cluster is at rest and `is_done`, and verifies the load.
fn change(
    bed: &mut Testbed,
    (change, node): (PlannedChange, &str),
    perform: impl FnOnce(&mut Testbed),
    is_done: impl Fn(&Testbed) -> bool,
) {
    let plan = bed.api().client.plan(change, node, None, &[], None).unwrap();
    let (before, began) = (bed.rebuilt_bytes(), Instant::now());
    perform(bed);
    bed.wait_until_settled(&format!("{} {node}", change.as_str()), is_done);
    compare(bed, &plan, &before, began);
    bed.verify_load();
}

fn is_balanced(bed: &Testbed) -> bool {
    let percents = || bed.utilization().into_values();
    percents().max().unwrap() - percents().min().unwrap() <= SPREAD_MAX
}

fn has_no_replicas(bed: &Testbed, node: &str) -> bool {
    bed.api().client.node(node).is_ok_and(|node| node.replicas == 0)
}

#[test]
#[ignore = "takes minutes; part of `scripts/test full`"]
fn five_nodes_lose_one_gain_one_and_retire_one() {
    let mut bed = Testbed::new(Duration::from_secs(10));
    for (name, quarters) in [("a", 4), ("b", 5), ("c", 6), ("d", 4), ("e", 5)] {
        bed.join(name, ALL_ROLES, node_mib() * quarters / 4);
    }
    let groups = setting("ASHLAR_GROUPS", 16);
    let usable_bytes: u64 =
        bed.api().client.nodes().unwrap().nodes.iter().map(|node| node.usable_bytes).sum();
    // A replica occupies more than its volume's size, so a third of the space in data leaves the nodes almost half
    // full. Then the loss fills no node, and any two nodes can take all of d below the 85 % that a drain permits.
    // That matters because each replica of d has only two possible destinations, and timing decides which.
    bed.fill(groups, usable_bytes / 3 / 3 / groups);
    bed.wait_until_settled("the filled cluster is balanced", is_balanced);
    println!("filled: utilization {:?}", bed.utilization());
    bed.start_load(&["a", "c"]);

    change(&mut bed, (PlannedChange::Lose, "b"), |bed| bed.kill("b"), |bed| has_no_replicas(bed, "b"));
    assert!(!bed.api().client.node("b").unwrap().voter);
    change(
        &mut bed,
        (PlannedChange::Add, "f"),
        |bed| bed.join("f", ALL_ROLES, node_mib() * 3 / 2),
        is_balanced,
    );
    let drain = |bed: &mut Testbed| drop(run(bed.api(), "node drain d --watch"));
    change(&mut bed, (PlannedChange::Drain, "d"), drain, |bed| bed.used_bytes("d") == Some(0));
    for node in ["b", "d"] {
        bed.remove(node);
    }
    assert_eq!(node_names(bed.api()), ["a", "c", "e", "f"]);
    bed.finish();
}

#[test]
#[ignore = "takes minutes; part of `scripts/test full`"]
fn separate_storage_gateway_and_control_nodes_heal() {
    let mut bed = Testbed::new(Duration::from_secs(10));
    for name in ["control1", "control2", "control3"] {
        bed.join(name, "\"control\"", 0);
    }
    for name in ["gateway1", "gateway2"] {
        bed.join(name, "\"gateway\"", 0);
    }
    for name in ["storage1", "storage2", "storage3", "storage4"] {
        bed.join(name, "\"storage\"", node_mib());
    }
    bed.fill(8, (node_mib() << 20) / 24);
    bed.wait_until_settled("the groups are complete", |_| true);
    bed.start_load(&["gateway1", "gateway2"]);
    let lost = bed.api().client.group("v0").unwrap().owner;
    change(&mut bed, (PlannedChange::Lose, &lost), |bed| bed.kill(&lost), |bed| has_no_replicas(bed, &lost));
    bed.finish();
}

#[test]
fn an_operator_moves_pins_and_retires_and_the_cluster_heals() {
    let mut bed = Testbed::new(Duration::from_secs(1));
    for name in ["a", "b", "c"] {
        bed.join(name, ALL_ROLES, 1024);
    }
    bed.fill(1, 8 << 20);
    bed.start_load(&["a"]);
    assert_fails(bed.api(), "node drain c", 4, "v0");
    assert!(run(bed.api(), "plan lose c").contains("group v0"));
    for name in ["d", "e"] {
        bed.join(name, ALL_ROLES, 1024);
    }

    let a = bed.api();
    run_eventually(a, "group move v0 --to d");
    run(a, "group pin v0 --to d");
    assert_fails(a, "group move v0 --to e", 4, "pinned");
    assert!(run(a, "why v0").contains("pinned to node d"));
    bed.wait_until_settled("the replica has moved", |_| true);
    let group = a.client.group("v0").unwrap();
    assert!(group.replica_nodes.contains(&"d".to_owned()) && group.draining_nodes.is_empty(), "{group:?}");

    bed.kill("b");
    bed.remove("c");
    bed.wait_until_settled("b is replaced", |bed| has_no_replicas(bed, "b"));
    let a = bed.api();
    assert!(run(a, "status --watch").contains("[node_replaced]"));

    run_eventually(a, "node maintenance d --for 10min");
    assert_ne!(a.client.group("v0").unwrap().owner, "d");
    assert!(run(a, "node list").contains("up,maintenance"));
    assert_fails(a, "node maintenance e", 4, "--force");
    run(a, "node maintenance d --end");
    bed.finish();
}

#[test]
fn a_drain_a_heal_and_changes_of_the_replica_count_leave_the_group_open() {
    let mut bed = Testbed::new(Duration::from_secs(1));
    for name in ["a", "b", "c"] {
        bed.join(name, ALL_ROLES, 1024);
    }
    bed.fill(1, 8 << 20);
    run_eventually(bed.api(), "group pin v0 --to a");
    for name in ["d", "e"] {
        bed.join(name, ALL_ROLES, 1024);
    }
    bed.wait_until_settled("a owns the group", |bed| bed.api().client.group("v0").unwrap().owner == "a");
    bed.start_load(&["a"]);
    let openings = |bed: &Testbed| bed.api().log().matches("opened group").count();
    let before = openings(&bed);
    assert!(before > 0, "the log does not show when a group is opened");

    // With 1 replica, all data is on the owner, and the lanes have the timeouts of a single node.
    for replicas in [4, 1, 3] {
        run_eventually(bed.api(), &format!("group set v0 --replicas {replicas} --yes"));
        bed.wait_until_settled("the replica count has changed", |bed| {
            let nodes = bed.api().client.nodes().unwrap().nodes;
            nodes.iter().filter(|node| node.replicas > 0).count() == replicas
        });
        bed.verify_load();
    }
    let other_replica_node = |bed: &Testbed| {
        bed.api().client.group("v0").unwrap().replica_nodes.into_iter().find(|node| node != "a").unwrap()
    };
    let drained = other_replica_node(&bed);
    run(bed.api(), &format!("node drain {drained}"));
    bed.wait_until_settled("the node is drained", |bed| has_no_replicas(bed, &drained));
    bed.verify_load();
    let lost = other_replica_node(&bed);
    bed.kill(&lost);
    bed.wait_until_settled("the lost node is replaced", |bed| has_no_replicas(bed, &lost));
    assert_eq!(openings(&bed), before, "{}", bed.api().log());
    bed.finish();
}
