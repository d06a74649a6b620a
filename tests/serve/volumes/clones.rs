//! Clones in other groups on one node: they outlive their template, have their own history, and can be flattened.

use super::striping::{assert_filled, fill, test_lbas};
use crate::harness::node::{Host, Node, NodeDir, cli_ok};

#[track_caller]
fn run(node: &Node, line: &str) -> String {
    cli_ok(node, &line.split(' ').collect::<Vec<_>>())
}

fn group_names(node: &Node) -> Vec<String> {
    node.client.groups().unwrap().groups.into_iter().map(|group| group.name).collect()
}

/// Asserts that a volume has the template's data, except for `first` in its first transfer.
#[track_caller]
fn assert_clone(host: &mut Host, nsid: u32, first: u8) {
    for (index, lba) in test_lbas().enumerate() {
        assert_filled(host, nsid, lba, if index == 0 { first } else { 0xA1 });
    }
    assert_filled(host, nsid, 10_000, 0);
}

#[test]
fn clones_outlive_their_template_and_its_space_returns() {
    let dir = NodeDir::new();
    let node = dir.start();
    run(&node, &format!("device add {} --size 4GiB", dir.path("disk0").display()));
    run(&node, "volume create debian/disk --size 64MiB --block-size 4096 --lanes 3");
    node.target("t", &["debian/disk"]);
    let (mut host, first) = (node.connect("t"), test_lbas().next().unwrap());
    test_lbas().for_each(|lba| fill(&mut host, 1, lba, 0xA1));
    run(&node, "snapshot create debian@v1");
    test_lbas().for_each(|lba| fill(&mut host, 1, lba, 0xEE));

    // The clones have other lanes than the template, and the second inherits through the first.
    run(&node, "volume clone debian@v1 web/boot");
    run(&node, "target attach t web/boot --nsid 2");
    assert_clone(&mut host, 2, 0xA1);
    run(&node, "snapshot create web@new");
    fill(&mut host, 2, first, 0xB2);
    run(&node, "snapshot create web@changed");
    run(&node, "volume create db/log --size 64MiB --lanes 2");
    run(&node, "volume clone web@changed db/boot");
    run(&node, "target attach t db/boot --nsid 3");
    for line in
        ["target detach t debian/disk", "snapshot delete debian@v1 -y", "volume delete debian/disk -y"]
    {
        run(&node, line);
    }
    run(&node, "group rename web debian");
    assert_eq!(node.client.volumes().unwrap().volumes.len(), 3);
    drop(host);
    node.crash();

    let node = dir.start();
    for (snapshot, first) in [("debian@new", 0xA1), ("debian@changed", 0xB2), ("debian@new", 0xA1)] {
        run(&node, &format!("snapshot restore {snapshot} --force -y"));
        let mut host = node.connect("t");
        assert_clone(&mut host, 2, first);
        assert_clone(&mut host, 3, 0xB2);
    }
    assert_eq!(run(&node, "volume flatten db/boot --watch"), "db/boot is independent\n");
    assert!(
        run(&node, "volume flatten debian/boot --watch").contains("earlier snapshots depend on the origin")
    );
    run(&node, "debug check");
    assert_eq!(group_names(&node).len(), 3);
    run(&node, "snapshot delete debian@new -y");
    run(&node, "snapshot delete debian@changed -y");
    node.wait_until("the template is gone", || group_names(&node) == ["db", "debian"]);
    node.stop();

    let node = dir.start();
    let mut host = node.connect("t");
    assert_clone(&mut host, 2, 0xA1);
    assert_clone(&mut host, 3, 0xB2);
    run(&node, "debug check");
    assert_eq!(node.client.status().unwrap().warnings, Vec::<String>::new());
    run(&node, "target delete t --force -y");
    for volume in ["db/boot", "db/log", "debian/boot"] {
        run(&node, &format!("volume delete {volume} -y"));
    }
    node.wait_until("the space is reclaimed", || {
        node.client.devices().unwrap().devices[0].space.used_bytes == Some(0)
    });
}
