//! The event log, snapshot schedules and metrics through the loss of a node.

use ashlar_api::{EventQuery, EventView};

use super::{add_device, assert_fails, run, three_nodes};
use crate::harness::node::Node;

fn events(node: &Node, kind: &str) -> Vec<EventView> {
    let all = node.client.events(&EventQuery { limit: Some(1000), ..EventQuery::default() }).unwrap();
    all.events.into_iter().filter(|event| event.kind == kind).collect()
}

fn snapshot_time(node: &Node) -> Option<u64> {
    node.client.schedules().ok()?.schedules.pop().filter(|it| it.snapshots == 1)?.last_snapshot_ms
}

fn wait_for_metric(node: &Node, name: &str, value: &str) {
    node.wait_until(name, || {
        node.metrics().lines().any(|line| line.starts_with(name) && line.ends_with(value))
    });
}

#[test]
fn loss_of_an_owner_is_reported_and_its_schedule_continues() {
    let (dirs, nodes) = three_nodes();
    let (mut nodes, names) = (Vec::from(nodes), ["a", "b", "c"]);
    for (name, dir) in names.iter().zip(&dirs) {
        add_device(&nodes[0], name, dir);
    }
    run(&nodes[0], "volume create db --size 16MiB");
    run(&nodes[0], "snapshot create db@manual");
    assert_fails(&nodes[0], "snapshot create db@auto-20260101T000000Z", 2, "reserved");
    run(&nodes[1], "schedule set db --every 10s --keep-last 2");
    assert_fails(&nodes[1], "schedule set db --every 10s --keep-last 1", 2, "will be deleted");
    run(&nodes[1], "schedule set db --every 10s --keep-last 1 --yes");
    nodes[0].wait_until("there is a snapshot", || snapshot_time(&nodes[0]).is_some());
    let owner_of = |node: &Node| node.client.group("db").map(|group| group.owner);
    let lost = owner_of(&nodes[0]).unwrap();
    nodes.remove(names.iter().position(|name| *name == lost).unwrap()).crash();

    let survivor = &nodes[0];
    wait_for_metric(survivor, &format!("ashlar_cluster_member_up{{member=\"{lost}\"}}"), " 0");
    let down = events(survivor, "node_down").into_iter().find(|event| event.node == lost).unwrap();
    assert!(events(survivor, "failover")[0].message.contains("db to node"));
    survivor.wait_until("the snapshot is replaced", || snapshot_time(survivor) > Some(down.time_ms));
    assert!(run(survivor, "snapshot list").contains("db@manual"));
    assert_eq!(["add_device", "create_snapshot"].map(|kind| events(survivor, kind).len()), [3, 1]);
    wait_for_metric(survivor, "ashlar_schedule_overdue{group=\"db\"}", " 0");
    wait_for_metric(survivor, "ashlar_cluster_quorum", " 1");
    let is_degraded = |line: &str| line.starts_with("ashlar_group_health{") && line.ends_with(" 1");
    survivor
        .wait_until("the group is degraded", || nodes.iter().any(|it| it.metrics().lines().any(is_degraded)));
    let sample = "ashlar_findings{code=\"node_down\",severity=\"degraded\"} 1";
    survivor.wait_until("one node exports the finding", || {
        nodes.iter().filter(|it| it.metrics().contains(sample)).count() == 1
    });

    nodes.remove(1).crash();
    wait_for_metric(&nodes[0], "ashlar_findings{code=\"no_quorum\"", " 1");
    wait_for_metric(&nodes[0], "ashlar_cluster_quorum", " 0");
    assert!(run(&nodes[0], "events --severity warning").contains(&format!("node {lost} is down")));
}
