//! Groups with replicas on several nodes: failover, planned moves, and changes of the replica count.

use super::*;
use crate::harness::initiator::{GOOD, Initiator};

/// Starts the nodes `a`, `b` and `c` with a device each, and exports the replicated volume `db`. Returns them
/// with the owner first.
pub(super) fn replicated() -> ([NodeDir; 3], [Node; 3]) {
    let (mut dirs, mut nodes) = three_nodes();
    for (dir, node) in dirs.iter().zip(&nodes) {
        add_device(node, &name_of(node), dir);
    }
    export_replicated(&nodes[0], "db");
    let owner = owner_of(&nodes[0], "db");
    let index = nodes.iter().position(|node| name_of(node) == owner).unwrap();
    dirs.swap(0, index);
    nodes.swap(0, index);
    (dirs, nodes)
}

pub(super) fn name_of(node: &Node) -> String {
    node.client.status().unwrap().node.name
}

pub(super) fn owner_of(through: &Node, group: &str) -> String {
    through.client.group(group).unwrap().owner
}

/// Runs a command line until it succeeds. A change of owner, which a busy machine can cause at any time, fails
/// the commands that are in progress.
pub(super) fn run_eventually(node: &Node, line: &str) {
    node.wait_until(line, || {
        let (code, output) = node.cli(&line.split(' ').collect::<Vec<_>>());
        assert_ne!(code, 2, "{line}: {output}");
        if code != 0 {
            eprintln!("{line}: {output}");
            std::thread::sleep(Duration::from_millis(500));
        }
        code == 0
    });
}

#[test]
fn a_host_with_one_path_survives_the_owner_and_the_returned_node_catches_up() {
    let (dirs, [owner, second, third]) = replicated();
    let load = start_load(&[&second], "db", 1);
    load.wait_for_hosts(50, TIMEOUT).unwrap();
    let lost = name_of(&owner);
    owner.crash();
    load.wait_for_hosts(50, TIMEOUT).unwrap();
    load.verify_all(TIMEOUT).unwrap();
    third.wait_until("the group is degraded under another owner", || {
        third.client.group("db").is_ok_and(|group| group.owner != lost && group.health == Health::Degraded)
    });

    let returned = dirs[0].start();
    wait_until_rebuilt(&returned, &load);
    third.crash();
    load.wait_for_hosts(50, TIMEOUT).unwrap();
    load.verify_all(TIMEOUT).unwrap();
}

#[test]
fn groups_move_and_change_their_replica_count_under_load() {
    let (_dirs, nodes) = replicated();
    let [first, second, third] = &nodes;
    let load = start_load(&[first, second, third], "db", 2);
    load.wait_for_paths(5, TIMEOUT).unwrap();
    for (to, through) in [(second, third), (third, third), (first, second)] {
        run_eventually(through, &format!("group move db --to {}", name_of(to)));
        assert_eq!(owner_of(first, "db"), name_of(to));
        load.wait_for_paths(5, TIMEOUT).unwrap();
    }
    assert_fails(first, "group move db --to x", 3, "node");

    for replicas in [2, 1, 3] {
        run_eventually(second, &format!("group set db --replicas {replicas} --yes"));
        assert_eq!(third.client.group("db").unwrap().replicas, replicas);
        load.wait_for_paths(5, TIMEOUT).unwrap();
        wait_until_rebuilt(third, &load);
        third.wait_until("the surplus stores are gone", || {
            third.client.group("db").is_ok_and(|group| group.draining_nodes.is_empty())
        });
        load.verify_all(TIMEOUT).unwrap();
    }

    // The rebuilt replicas must have all data.
    let owner = owner_of(first, "db");
    let (owners, _others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| name_of(node) == owner);
    owners.into_iter().for_each(Node::crash);
    load.verify_all(TIMEOUT).unwrap();
    load.wait_for_hosts(20, TIMEOUT).unwrap();
}

#[test]
fn snapshots_clones_restore_and_resize_work_after_a_failover() {
    let (_dirs, [owner, second, third]) = replicated();
    write_block(&owner, "db", 0xa1);
    run_eventually(&second, "snapshot create db@before");
    write_block(&third, "db", 0xa2);
    owner.crash();
    assert_holds(&second, "db", 0xa2);
    let (new_owner, other) =
        if owner_of(&second, "db") == name_of(&second) { (second, third) } else { (third, second) };

    run_eventually(&other, "volume clone db@before db/copy");
    run(&other, "target create copy --any-host");
    run(&other, "target attach copy db/copy");
    assert_holds(&other, "copy", 0xa1);
    run(&other, "target delete copy --force --yes");
    run_eventually(&other, "volume delete db/copy --yes");

    run_eventually(&other, "snapshot create db@after");
    write_block(&other, "db", 0xa3);
    run_eventually(&other, "snapshot restore db@after --force --yes");
    assert_holds(&other, "db", 0xa2);
    assert_holds(&new_owner, "db", 0xa2);

    run_eventually(&other, "volume resize db --size 32MiB");
    for node in [&other, &new_owner] {
        node.wait_until("hosts see the new size", || {
            node.connect("db").controller.namespace(1).unwrap().blocks == (32 << 20) / BLOCK_BYTES as u64
        });
    }
    run_eventually(&other, "snapshot delete db@before --yes");
}

#[test]
fn a_gateway_only_node_serves_storage_only_nodes() {
    let dirs = ["a", "b", "c", "gate"].map(member);
    for (dir, name) in dirs.iter().zip(["a", "b", "c"]) {
        configure(dir, name, "roles = [\"storage\", \"control\"]");
    }
    configure(&dirs[3], "gate", "roles = [\"gateway\"]");
    let mut storage = vec![dirs[0].start()];
    for dir in &dirs[1..3] {
        storage.push(join(dir, &storage[0]));
    }
    let gateway = join(&dirs[3], &storage[0]);
    for (dir, node) in dirs.iter().zip(&storage) {
        add_device(&gateway, &name_of(node), dir);
    }
    wait_until_healthy(&gateway);
    export_replicated(&gateway, "db");
    let help = run(&storage[0], "target connect-help db");
    assert!(help.contains(&gateway.iscsi) && !help.contains(&storage[0].iscsi), "{help}");

    write_block(&gateway, "db", 0xd1);
    let iqn = "iqn.2026-11.io.ashlar:db";
    assert!(Initiator::login(&storage[0].iscsi, "iqn.2026-11.test:h", Some(iqn)).is_err());
    let mut initiator = Initiator::login(&gateway.iscsi, "iqn.2026-11.test:h", Some(iqn)).unwrap();
    gateway.wait_until("iSCSI reads the block", || {
        let response = initiator.try_read(1, 0);
        response.status == GOOD && response.data == [0xd1; BLOCK_BYTES]
    });

    let load = start_load(&[&gateway], "db", 3);
    load.wait_for_hosts(50, TIMEOUT).unwrap();
    let owner = owner_of(&gateway, "db");
    storage.remove(storage.iter().position(|node| name_of(node) == owner).unwrap()).crash();
    load.wait_for_hosts(50, TIMEOUT).unwrap();
    load.verify_all(TIMEOUT).unwrap();
}

#[test]
fn a_rolling_restart_loses_no_write() {
    let (dirs, [owner, second, third]) = replicated();
    let load = start_load(&[&owner, &second, &third], "db", 4);
    load.wait_for_paths(5, TIMEOUT).unwrap();
    owner.stop();
    load.wait_for_hosts(50, TIMEOUT).unwrap();
    let first = dirs[0].start();
    wait_until_rebuilt(&first, &load);
    second.stop();
    load.wait_for_hosts(50, TIMEOUT).unwrap();
    load.verify_all(TIMEOUT).unwrap();
    drop(load);

    // The last node has no quorum, and must exit all the same.
    first.stop();
    third.stop();
}
