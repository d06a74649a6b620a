//! Requests and I/O in a running cluster, and while its nodes fail.

use super::*;
use crate::harness::initiator::Initiator;

#[test]
fn any_node_manages_the_volumes_of_all_nodes() {
    let (dirs, nodes) = three_nodes();
    for (index, node) in nodes.iter().enumerate() {
        let name = format!("v{index}");
        run(node, &format!("volume create {name} --memory --size 1MiB"));
        for reader in &nodes {
            assert_eq!(reader.client.volume(&name).unwrap().node, ["a", "b", "c"][index]);
        }
    }
    let [a, b, c] = &nodes;
    add_device(a, "b", &dirs[1]);
    assert_eq!(c.client.devices().unwrap().devices[0].node, "b");
    assert!(run(c, &format!("device show {} --node b", dirs[1].path("disk").display())).contains("active"));
    assert_fails(a, "volume create db --size 16MiB --node x", 3, "node");
    run(a, "volume create db --size 16MiB --node b");
    assert!(run(c, "group show db --output json").contains("\"owner\": \"b\""));
    // Only b has a device.
    run(c, "volume create logs --size 16MiB");
    assert_eq!(a.client.volume("logs").unwrap().node, "b");

    run(c, "target create t --any-host");
    run(c, "target attach t db");
    run(c, "target attach t v0");
    assert!(run(a, "target show t").contains(&b.nvme));
    let help = run(a, "target connect-help t");
    assert!(nodes.iter().all(|node| help.contains(&node.nvme.replace(':', " -s "))), "{help}");
    assert!(help.contains("volume v0 is reachable only through node a"), "{help}");
    write_block(b, "t", 0xb1);
    run(a, "snapshot create db@first");
    assert_holds(b, "t", 0xb1);
    assert_eq!(c.client.volume("db").unwrap().io.unwrap().writes, 1);

    a.wait_until("every gateway exports the target", || Host::connect(&a.host("t")).is_ok());
    let login =
        |node: &Node| Initiator::login(&node.iscsi, "iqn.2026-11.test:h", Some("iqn.2026-11.io.ashlar:t"));
    assert_eq!((login(a).err(), login(b).err()), (None, None));
    assert!(run(c, "status").contains("3 of 3 nodes up, leader "));
}

#[test]
fn the_cluster_survives_its_leader_and_a_minority_refuses_requests() {
    let (dirs, nodes) = three_nodes();
    let name = nodes[0].client.status().unwrap().leader.unwrap();
    let index = ["a", "b", "c"].iter().position(|other| *other == name).unwrap();
    let (mut dirs, mut nodes) = (dirs, nodes);
    dirs.swap(0, index);
    nodes.swap(0, index);
    let [leader, second, third] = nodes;
    add_device(&second, &name, &dirs[0]);
    write_new_volume(&leader, "db", 0xa1);
    let address = leader.nvme.clone();
    leader.crash();

    second.wait_until("another node leads", || {
        let status = second.client.status().unwrap();
        let is_noticed = status.nodes.iter().any(|node| node.state == MemberState::Unreachable);
        is_noticed && status.leader.is_some_and(|leader| leader != name)
    });
    run(&second, "volume create ram --memory --size 1MiB");
    let status = third.client.status().unwrap();
    assert_eq!((status.health, status.counts.volumes), (Health::Unavailable, 2));
    assert!(status.findings[0].subject.name == name, "{status:?}");
    assert!(run(&third, "target show db").contains(&address));
    assert_fails(&second, "snapshot create db@refused", 1, "unreachable");

    let returned = dirs[0].start();
    assert_holds(&returned, "db", 0xa1);
    assert_eq!(returned.client.volumes().unwrap().volumes.len(), 2);
    wait_until_healthy(&third);

    second.crash();
    third.crash();
    std::thread::scope(|scope| {
        scope.spawn(|| assert_fails(&returned, "volume create lost --null --size 1MiB", 1, "no quorum"));
        let status = returned.client.status().unwrap();
        assert!(
            status.health == Health::Unavailable
                && status.findings[0].is(&ashlar_api::codes::cluster::NO_QUORUM),
            "{status:?}"
        );
    });
    let second = dirs[1].start();
    assert_fails(&second, "volume show lost", 3, "lost");
}

#[test]
fn a_reload_enables_the_replacement_of_a_node_that_is_down() {
    let (dirs, [first, second, third]) = failover::replicated();
    third.stop();
    for (dir, node) in dirs.iter().zip([&first, &second]) {
        let config = std::fs::read_to_string(dir.config()).unwrap();
        std::fs::write(dir.config(), config.replace("automatic = false", "grace = \"5h\"")).unwrap();
        node.signal("HUP");
    }
    first.wait_until("the leader counts down the grace period", || {
        first.findings().iter().any(|it| it.impact.concat().contains("counts as lost in 5 h"))
    });
}
