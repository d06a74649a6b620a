//! A rolling upgrade under load, from the binary that `ASHLAR_PREVIOUS` names to the binary under test, and on to the next
//! cluster version of test builds. `scripts/test full upgrade` builds the commit in `tests/upgrade-from` for that.

use std::path::Path;

use ashlar_api::{CreateTargetRequest, codes};
use ashlar_state::testing::NEXT_VERSION;

use super::failover::{owner_of, run_eventually};
use super::*;
use crate::harness::binary;
use crate::harness::node::expect_startup_error;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// Configures a node whose addresses for hosts survive a restart, and returns the command that starts it.
fn command(dir: &NodeDir, index: usize, is_previous: bool) -> Command {
    let fixed = |port| fixed_address(100 + index, port);
    configure_at(dir, NAMES[index], "", &[fixed(14_420), fixed(13_260), "127.0.0.1:0".into(), fixed(17_071)]);
    if is_previous {
        // A release lacks the next version anyway. With this limit, a test build can stand in for the previous binary.
        add_cluster_keys(dir, &format!("max_version = {}", NEXT_VERSION - 1));
    }
    dir.command_of(&binary_of(is_previous))
}

fn binary_of(is_previous: bool) -> String {
    match is_previous {
        true => std::env::var("ASHLAR_PREVIOUS").expect("ASHLAR_PREVIOUS names the binary to upgrade from"),
        false => binary::path().to_owned(),
    }
}

#[track_caller]
fn assert_runs(node: &Node, is_previous: bool) {
    let running = std::fs::read_link(format!("/proc/{}/exe", node.id())).unwrap();
    assert_eq!(running, Path::new(&binary_of(is_previous)).canonicalize().unwrap());
}

#[test]
#[ignore = "restarts five times under load; part of the full tier"]
fn every_node_is_upgraded_in_turn_under_load() {
    let dirs = NAMES.map(|_| NodeDir::new());
    let joining = |index: usize, admitting_node: Option<&Node>| {
        let mut command = command(&dirs[index], index, true);
        command.envs(admitting_node.map(|admitting_node| ("ASHLAR_JOIN_TOKEN", join_token(admitting_node))));
        command
    };
    let mut nodes = Vec::new();
    for index in 0..3 {
        nodes.push(dirs[index].start_with(joining(index, nodes.first())));
        add_device(&nodes[index], NAMES[index], &dirs[index]);
    }
    nodes.iter().for_each(wait_until_healthy);
    export_replicated(&nodes[0], "db");
    let load = start_load(&nodes.iter().collect::<Vec<_>>(), "db", 1);
    let version = |node: &Node| node.client.status().unwrap().cluster_version;
    let new_feature = CreateTargetRequest { name: "next-version".into(), ..Default::default() };
    let previous_version = version(&nodes[0]);
    nodes.iter().for_each(|node| assert_runs(node, true));

    let mut remedy = None;
    // Node a is downgraded again, which is possible until the last node has been upgraded.
    for (step, (index, is_previous)) in
        [(0, false), (0, true), (0, false), (1, false), (2, false)].into_iter().enumerate()
    {
        assert!(nodes.iter().all(|node| version(node) == previous_version));
        // Only an upgraded node knows the next version. Node a is one from step 3 on.
        if step >= 3 {
            let refused = nodes[0].client.create_target(&new_feature).unwrap_err().detail;
            assert!(refused.cause.contains("does not support"), "{refused:?}");
            remedy.get_or_insert_with(|| nodes[0].await_remedy(&codes::cluster::NODE_NOT_UPGRADED, 1));
        }
        nodes.remove(index).stop();
        load.wait_for_hosts(20, TIMEOUT).unwrap();
        nodes.insert(index, dirs[index].start_with(command(&dirs[index], index, is_previous)));
        assert_runs(&nodes[index], is_previous);
        wait_until_rebuilt(&nodes[index], &load);
        // Each release recovers the log that the other has written, and forwards to it.
        for (owner, through) in [(2, 0), (index, 2)] {
            run_eventually(&nodes[through], &format!("group move db --to {}", NAMES[owner]));
            run_eventually(&nodes[through], &format!("snapshot create db@s{step}-{through}"));
            load.wait_for_paths(5, TIMEOUT).unwrap();
        }
        wait_until_rebuilt(&nodes[index], &load);
        load.verify_all(TIMEOUT).unwrap();
        nodes[0].wait_until("all nodes have applied the same changes", || {
            let changes: Vec<_> =
                nodes.iter().map(|node| node.client.status().unwrap().node.changes).collect();
            changes.iter().all(|count| *count == changes[0])
                && owner_of(&nodes[0], "db") == owner_of(&nodes[2], "db")
        });
    }
    remedy.unwrap().follow(&nodes[0], &[]);
    for node in &nodes {
        node.wait_until("the cluster version has risen", || version(node) == NEXT_VERSION);
    }
    run_eventually(&nodes[0], "target create next-version");
    assert_replicas_are_valid(&nodes[0], "db");

    let refused = expect_startup_error(joining(3, nodes.first()), 1);
    assert!(refused.contains("no common protocol version"), "{refused}");
    nodes.remove(0).stop();
    let refused = expect_startup_error(command(&dirs[0], 0, true), 1);
    assert!(refused.contains("version"), "{refused}");
    load.verify_all(TIMEOUT).unwrap();
}
