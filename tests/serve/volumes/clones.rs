//! Clones in other groups on one node: they outlive their template, have their own history, and can be flattened.
//! Attached snapshots.

use ashlar_nvmeof::wire::Status;

use super::striping::{assert_filled, fill, test_lbas};
use crate::harness::initiator::Initiator;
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
    assert_eq!(node.findings(), []);
    run(&node, "target delete t --force -y");
    for volume in ["db/boot", "db/log", "debian/boot"] {
        run(&node, &format!("volume delete {volume} -y"));
    }
    node.wait_until("the space is reclaimed", || {
        node.client.devices().unwrap().devices[0].space.used_bytes == Some(0)
    });
}

#[test]
fn a_deleted_template_is_released_by_overwrites_and_copied_only_by_its_last_clone() {
    let dir = NodeDir::new();
    let node = dir.start();
    run(&node, &format!("device add {} --size 4GiB", dir.path("disk0").display()));
    run(&node, "volume create template --size 64KiB --block-size 4096");
    node.target("t", &["template"]);
    let mut host = node.connect("t");
    fill(&mut host, 1, 0, 0xA1);
    run(&node, "snapshot create template@v1");
    for (nsid, name) in (2..).zip(["a", "b", "c"]) {
        run(&node, &format!("volume clone template@v1 {name}"));
        run(&node, &format!("target attach t {name} --nsid {nsid}"));
    }
    fill(&mut host, 4, 0, 0xC3);
    run(&node, "group delete template --force -y");
    node.wait_until("the overwritten clone is independent", || {
        node.client.volume("c").unwrap().origin.is_none()
    });
    for name in ["a", "b"] {
        let volume = node.client.volume(name).unwrap();
        assert!(volume.origin.is_some() && volume.operation.is_none(), "{volume:?}");
    }
    run(&node, "group delete a --force -y");
    node.wait_until("the template is gone", || group_names(&node) == ["b", "c"]);
    assert_filled(&mut host, 3, 0, 0xA1);
    assert_filled(&mut host, 4, 0, 0xC3);
}

#[test]
fn a_cancelled_flattening_frees_its_copies_and_does_not_restart() {
    let dir = NodeDir::new();
    let node = dir.start();
    run(&node, &format!("device add {} --size 4GiB", dir.path("disk0").display()));
    run(&node, "volume create template --size 64MiB --block-size 4096 --lanes 2");
    node.target("t", &["template"]);
    let mut host = node.connect("t");
    test_lbas().for_each(|lba| fill(&mut host, 1, lba, 0xA1));
    run(&node, "snapshot create template@v1");
    run(&node, "volume clone template@v1 vm");
    run(&node, "target attach t vm --nsid 2");
    let first = test_lbas().next().unwrap();
    fill(&mut host, 2, first, 0xB2);
    let own_bytes = || node.client.volume("vm").unwrap().space.logical_bytes.unwrap();
    let before = own_bytes();
    // The snapshot keeps the operation from ending.
    run(&node, "snapshot create vm@early");
    run(&node, "volume flatten vm --watch");
    assert!(own_bytes() > before);
    fill(&mut host, 2, first, 0xC3);
    run(&node, &format!("operation cancel {}", node.client.volume("vm").unwrap().operation.unwrap()));
    assert_eq!(own_bytes(), before);
    assert_clone(&mut host, 2, 0xC3);
    run(&node, "debug check");

    // Both clones become the last of their sources. The flattening of the second shows that the owner has searched.
    for line in [
        "snapshot delete vm@early -y",
        "group delete template --force -y",
        "volume create old --size 1MiB",
        "snapshot create old@v1",
        "volume clone old@v1 witness",
        "group delete old --force -y",
    ] {
        run(&node, line);
    }
    node.wait_until("the witness is independent", || node.client.volume("witness").unwrap().origin.is_none());
    let clone = node.client.volume("vm").unwrap();
    assert!(clone.origin.is_some() && clone.operation.is_none(), "{clone:?}");
    assert_eq!(run(&node, "volume flatten vm --watch"), "vm is independent\n");
    assert_clone(&mut host, 2, 0xC3);
}

#[test]
fn an_attached_snapshot_is_read_only_and_held_until_its_group_is_deleted() {
    const DATA_PROTECT: u8 = 7;
    let dir = NodeDir::new();
    let node = dir.start();
    run(&node, &format!("device add {} --size 4GiB", dir.path("disk0").display()));
    run(&node, "volume create vm/disk --size 64MiB --block-size 4096 --lanes 2");
    let iqn = node.target("t", &["vm/disk"]).iqn;
    run(&node, "target allow t --any-host");
    let mut host = node.connect("t");
    test_lbas().for_each(|lba| fill(&mut host, 1, lba, 0xA1));
    run(&node, "snapshot create vm@a");
    test_lbas().for_each(|lba| fill(&mut host, 1, lba, 0xEE));
    assert_eq!(run(&node, "target attach t vm@a/disk"), "attached vm@a/disk to t as namespace 2\n");
    run(&node, "volume clone vm@a/disk reader --read-only");
    run(&node, "target attach t reader");
    run(&node, "snapshot create vm@b");
    assert_eq!(node.client.snapshot("vm@b").unwrap().volumes.len(), 1);
    drop(host);
    node.crash();

    let node = dir.start();
    let mut host = node.connect("t");
    let mut initiator = Initiator::login(&node.iscsi, "iqn.2020-01.test:a", Some(&iqn)).unwrap();
    for nsid in [2, 3] {
        assert_eq!(host.write(nsid.into(), 0, &[1; 4096]), Status::WRITE_PROTECTED);
        initiator.clear_attention(nsid);
        assert_eq!(initiator.write(nsid, 0, &[1; 4096]).sense.map(|(key, _)| key), Some(DATA_PROTECT));
        assert_clone(&mut host, nsid.into(), 0xA1);
    }
    for (line, cause) in
        [("snapshot delete vm@a -y", "held by target t"), ("group delete vm -y", "attached to target t")]
    {
        let (code, text) = node.cli(&line.split(' ').collect::<Vec<_>>());
        assert!(code == 4 && text.contains(cause), "{line}: {text}");
    }
    run(&node, "target detach t vm@a/disk");
    run(&node, "target attach t vm@b");
    let text = run(&node, "group delete vm --force -y");
    assert!(text.contains("(vm/disk) and snapshots (vm@a, vm@b)"), "{text}");
    assert_eq!(node.client.target("t").unwrap().namespaces.len(), 1);
    assert_clone(&mut node.connect("t"), 3, 0xA1);
    run(&node, "group delete reader --force -y");
    node.wait_until("nothing is left", || {
        group_names(&node).is_empty() && node.client.devices().unwrap().devices[0].space.used_bytes == Some(0)
    });
}
