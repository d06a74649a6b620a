//! Groups while nodes join, are replaced, or are lost together with the quorum.

use super::failover::{name_of, replicated, run_eventually};
use super::recovery::recover_alone;
use super::*;

#[test]
fn the_volume_of_a_single_node_is_replicated_and_outlives_that_node() {
    let dirs = ["a", "b", "c"].map(member);
    let a = dirs[0].start();
    add_device(&a, "a", &dirs[0]);
    write_new_volume(&a, "db", 0xa1);
    run(&a, "snapshot create db@single");
    write_block(&a, "db", 0xa2);
    let (b, c) = (join(&dirs[1], &a), join(&dirs[2], &a));
    add_device(&a, "b", &dirs[1]);
    add_device(&a, "c", &dirs[2]);
    assert_fails(&b, "group move db --to b", 4, "--replicas 3");

    run_eventually(&b, "group set db --replicas 3");
    let group = c.client.group("db").unwrap();
    assert_eq!((group.failure_domain.as_str(), group.min_replicas), ("node", 2));
    assert_eq!(group.replica_nodes, ["a", "b", "c"]);
    wait_until_healthy(&b);
    a.crash();
    assert_holds(&b, "db", 0xa2);
    run_eventually(&c, "snapshot restore db@single --force --yes");
    assert_holds(&c, "db", 0xa1);
}

#[test]
fn a_mirrored_node_grows_into_a_cluster_and_back_under_load() {
    let dirs = ["a", "b", "c"].map(member);
    let a = dirs[0].start();
    let add_second_device = |name: &str, dir: &NodeDir| {
        run(&a, &format!("device add {} --size 1GiB --node {name}", dir.path("second").display()));
    };
    add_device(&a, "a", &dirs[0]);
    add_second_device("a", &dirs[0]);
    for line in
        ["volume create db --size 16MiB --replicas 2", "target create db --any-host", "target attach db db"]
    {
        run(&a, line);
    }
    let load = start_load(&[&a], "db", 9);
    load.wait_for_hosts(50, TIMEOUT).unwrap();
    let (b, _c) = (join(&dirs[1], &a), join(&dirs[2], &a));
    add_device(&a, "b", &dirs[1]);
    add_device(&a, "c", &dirs[2]);
    let reach = |line: &str, nodes: &[&str]| {
        run_eventually(&b, line);
        load.wait_for_hosts(20, TIMEOUT).unwrap();
        wait_until_rebuilt(&b, &load);
        b.wait_until("the replicas have moved", || {
            let group = b.client.group("db").unwrap();
            group.replica_nodes == nodes && group.draining_nodes.is_empty()
        });
        wait_until_rebuilt(&b, &load);
        load.verify_all(TIMEOUT).unwrap();
    };
    reach("group set db --replicas 3 --failure-domain node", &["a", "b", "c"]);
    reach("group move db --to b", &["a", "b", "c"]);
    // The data must leave the node through which the hosts read it.
    add_second_device("b", &dirs[1]);
    reach("group set db --replicas 2 --failure-domain device --yes", &["b", "b"]);
    assert_replicas_are_valid(&b, "db");
}

#[test]
fn prompts_and_advice_fit_the_state_of_the_cluster() {
    let (dirs, [first, _second, third]) = replicated();
    let name = name_of(&third);
    let disk = dirs[2].path("disk");
    write_block(&first, "db", 0xc1);
    run(&first, &format!("volume create one --size 1MiB --replicas 1 --failure-domain node --node {name}"));
    wait_until_healthy(&first);
    let mut mistakes = Vec::new();
    let mut expect = |line: &str, text: &str, is_expected: bool| {
        let (_, output) = first.cli(&line.split(' ').collect::<Vec<_>>());
        if output.contains(text) != is_expected {
            mistakes.push(format!("`{line}`, regarding `{text}`: {output}"));
        }
    };
    expect(&format!("node set {name} --roles gateway"), &format!("cannot change node {name}"), true);
    expect(&format!("node set {name} --roles gateway"), &format!("`ashlar node drain {name}`"), true);
    expect(&format!("device remove {} --yes", disk.display()), &format!("add PATH --node {name}"), true);
    expect(&format!("node remove {name} --yes"), "--force", false);
    expect(&format!("node maintenance {name}"), "`ashlar group set one --replicas 2`", true);
    expect("volume clone db one/copy", "less redundant than its source", true);
    expect("group set one --replicas 2", "redundancy: 2 replicas spread by node", true);
    expect("volume create other --size 1MiB", "warning", false);
    expect("group set other --failure-domain device", "loss of one node. This needs confirmation", true);
    expect("group set other --replicas 1", "loses data. This needs confirmation", true);
    expect("group set other --ec 2+1", "only 1 may be lost. This needs confirmation", true);
    wait_until_healthy(&first);

    third.stop();
    first.wait_until("the node is down", || {
        first.client.node(&name).is_ok_and(|it| it.state != MemberState::Up)
    });
    for line in ["volume create new --size 1MiB", "volume clone db copy"] {
        expect(line, &format!("fewer failures for now, because node {name} is down"), true);
    }
    assert!(mistakes.is_empty(), "{}", mistakes.join("\n"));
}

#[test]
fn a_new_node_takes_the_place_of_a_lost_one() {
    let (_dirs, [lost, second, third]) = replicated();
    write_block(&lost, "db", 0xb1);
    let name = name_of(&lost);
    lost.crash();
    second.wait_until("the node is down", || {
        second.client.node(&name).is_ok_and(|it| it.state != MemberState::Up)
    });
    assert_fails(&second, &format!("node remove {name} --yes"), 4, "--force");
    let dir = member("d");
    let new = join(&dir, &second);
    // Only an owner that has opened the group can verify the other replicas.
    run_eventually(&second, "debug check db");
    assert_fails(&second, &format!("node remove {name} --force"), 2, "No data will be lost");
    run_eventually(&second, &format!("node remove {name} --force --yes"));
    third.await_finding(&ashlar_api::codes::cluster::NODE_NOT_REPLACED);

    add_device(&new, "d", &dir);
    wait_until_healthy(&new);
    assert!(!node_names(&new).contains(&name));
    run_eventually(&new, "debug check db");
    second.crash();
    third.crash();
    new.crash();
    let new = recover_alone(&dir, &["--rebuild-quorum"]);
    assert_eq!(new.client.group("db").unwrap().health, Health::Unavailable);
    let remedy = new.await_remedy(&ashlar_api::codes::data::GROUP_INCOMPLETE, 2);
    assert!(run(&new, "group salvage db --dry-run").contains("lost for good"));
    remedy.follow(&new, &[]);
    assert_holds(&new, "db", 0xb1);
    write_block(&new, "db", 0xb2);
    assert_holds(&new, "db", 0xb2);
}

#[test]
fn a_group_whose_only_node_was_abandoned_is_lost_and_can_be_deleted() {
    let (_dirs, [owner, lost, _third]) = replicated();
    write_block(&owner, "db", 0xc1);
    let name = name_of(&lost);
    run(&owner, &format!("volume create solo --size 16MiB --replicas 1 --node {name}"));
    run(&owner, "snapshot create solo@written");
    lost.crash();
    run_eventually(&owner, &format!("node remove {name} --force --yes"));
    owner.await_remedy(&ashlar_api::codes::data::GROUP_LOST, 1).follow(&owner, &[]);
    assert_holds(&owner, "db", 0xc1);
}
