//! Asynchronous mirroring between two clusters of one node each.

mod access;
mod deletion;
mod encryption;
pub mod site;
mod site_failover;

use ashlar_api::MirrorState::{self, BothPrimary, SplitBrain, Unreachable};
use ashlar_api::{Health, codes};
use ashlar_control::store::FILE_NAME;
use ashlar_state::MirrorRole;

use site::{Contents, MIB, Site};

#[test]
fn planned_failover_loses_nothing_and_sends_only_the_difference() {
    let (a, b, mut contents) = Site::mirrored_pair();
    assert_eq!(a.node().client.remotes().unwrap().remotes[0].health, Some(Health::Ok));
    assert_eq!(b.node().findings(), []);
    assert!(b.node().metrics().contains("ashlar_mirror_lag_seconds{group=\"vm\",remote=\"a\"} "));
    b.refuses("target attach t vm/data", "replica");
    b.refuses("mirror promote vm -y", "is running");
    a.refuses("mirror demote vm", "no primary");
    a.refuses("group rename vm other", "is mirrored");
    a.run("target attach t vm/data");
    a.refuses("mirror failover vm", "attached");
    a.run("target detach t vm/data");

    for (from, to, tag) in [(&a, &b, 3), (&b, &a, 0)] {
        from.write(&mut contents, "data", MIB, 8192, tag);
        from.run("mirror failover vm");
        assert_eq!((to.view().role, to.view().last_transfer_bytes), (MirrorRole::Primary, 8192));
        to.assert_has("vm", &contents);
        from.refuses("target attach t vm/data", "replica");
    }

    // The interval alone causes transfers, and their snapshots do not accumulate.
    a.run("mirror enable vm --to b --interval 1s");
    for tag in [5, 7] {
        let before = b.view().received_bytes;
        a.write(&mut contents, "log", 0, 4096, tag);
        b.node().wait_until("the write has arrived", || b.view().received_bytes > before);
    }
    a.node().wait_until("old snapshots are deleted", || a.snapshots("").len() + b.snapshots("").len() <= 3);
    b.refuses("mirror disable vm", "will keep the data of the last complete snapshot");
    b.run("mirror disable vm -y");
    b.assert_has("vm", &contents);
    assert_eq!(b.snapshots(""), [""; 0]);
    a.wait_for(MirrorState::Failed);
    a.refuses("remote remove b -y", "is mirrored");
    a.refuses("mirror disable vm", "Group vm will lose no data.");
    a.node().await_remedy(&codes::protection::MIRROR_ONE_SIDED, 1).follow(a.node(), &[]);
    a.assert_has("vm", &contents);
    a.run("remote remove b -y");
    assert_eq!(a.node().findings(), []);
}

#[test]
fn operations_of_all_features_are_in_one_list() {
    let (_a, b, _) = Site::mirrored_pair();
    let (spare, vault) = (b.dir.path("spare"), b.dir.path("vault"));
    for line in [
        "mirror test vm drill",
        "volume flatten drill/data --watch",
        "group optimize drill --watch",
        "debug check drill",
        "snapshot create drill@s",
        &format!("backup repository add r --create file://{}", vault.display()),
        "backup create drill@s",
        "backup verify drill@s",
        "backup restore drill@s --to copy",
        "backup delete drill@s -y",
        &format!("device add {} --size 1GiB", spare.display()),
        &format!("device remove {} --watch -y", spare.display()),
    ] {
        b.run(line);
    }
    for (kind, description) in [
        ("mirror", "receive group vm from remote a"),
        ("flatten", "flatten volume drill/data"),
        ("optimize", "optimize group drill"),
        ("check", "verify group drill"),
        ("backup", "create backup drill@s"),
        ("verify_backup", "verify backup drill@s"),
        ("restore", "restore backup drill@s"),
        ("prune_backups", "delete backup drill@s"),
        ("drain_device", "drain device"),
    ] {
        let table = b.run(&format!("operation list --kind {kind}"));
        let rows: Vec<_> = table.lines().skip(1).collect();
        assert!(matches!(rows[..], [row] if row.contains(description) && row.contains(" done ")), "{table}");
        assert!(b.node().metrics().contains(&format!("ashlar_operations_running{{kind=\"{kind}\"}} 0")));
    }
}

/// Overwrites `data`, and breaks the link when `b` has received more than half of it.
fn interrupt_transfer(a: &Site, b: &Site, contents: &mut Contents, tag: u8) {
    a.write(contents, "data", 0, 16 * MIB, tag);
    a.proxy.break_after(Some(11 * MIB));
    a.run("mirror sync vm --no-wait");
    b.node().wait_until("the transfer has stalled", || {
        let view = b.view();
        view.state == Unreachable && view.transfer_bytes >= Some(8 * MIB as u64)
    });
}

#[test]
fn interrupted_transfer_resumes_and_is_never_visible() {
    let (mut a, mut b, mut contents) = Site::mirrored_pair();
    let old = contents.clone();
    interrupt_transfer(&a, &b, &mut contents, 3);
    let remedy = b.node().await_remedy(&codes::protection::REMOTE_UNREACHABLE, 1);
    b.crash();
    b.start(&[]);
    b.assert_replica_has(&old);
    let before = a.proxy.bytes();
    a.proxy.break_after(None);
    remedy.follow(b.node(), &[]);
    a.node().wait_until("the transfer is complete", || !a.view().sync_pending);
    assert!(a.proxy.bytes() - before < 12 * MIB);

    let mut lost = contents.clone();
    a.create(&mut lost, "new", MIB);
    a.run("volume resize vm/log --size 2MiB");
    interrupt_transfer(&a, &b, &mut lost, 5);
    a.crash();
    b.refuses("mirror promote vm", "will lack the primary's writes of up to the last ");
    b.run("mirror promote vm --data-only -y");
    assert_eq!(b.view().state, Unreachable);
    b.assert_has("vm", &contents);
}

#[test]
fn split_brain_overwrites_neither_side_until_one_is_discarded() {
    let (mut a, mut b, mut on_a) = Site::mirrored_pair();
    let mut on_b = on_a.clone();
    a.write(&mut on_a, "data", 0, 4096, 3);
    a.crash();
    assert_eq!(b.view().state, Unreachable);
    b.run("mirror promote vm --data-only -y");
    a.start(&[]);
    a.wait_for(BothPrimary);
    // A paused side must record the split brain too.
    a.node()
        .wait_until("its own writes are noticed", || a.run("events").contains("has writes that the other"));
    a.run("mirror pause vm");
    b.write(&mut on_b, "data", 8 * MIB, 8192, 5);
    for (site, contents) in [(&a, &on_a), (&b, &on_b)] {
        site.wait_for(SplitBrain);
        site.run("mirror resume vm");
        site.refuses("mirror demote vm", "split brain");
        site.refuses("mirror failover vm", "no active replica");
        assert_eq!(site.node().client.status().unwrap().health, Health::Degraded);
        site.refuses("status --exit-code", codes::protection::MIRROR_SPLIT_BRAIN.code);
        site.assert_has("vm", contents);
    }

    // Neither the loss of contact nor a restart resolves anything.
    b.crash();
    a.crash();
    a.start(&[]);
    a.node().await_finding(&codes::protection::REMOTE_UNREACHABLE);
    assert_eq!(a.view().state, SplitBrain);
    a.refuses("status --exit-code", codes::protection::MIRROR_SPLIT_BRAIN.code);
    b.start(&[]);
    for site in [&a, &b] {
        site.node().wait_until("the sites are in contact", || site.view().remote_role.is_some());
    }

    a.refuses("mirror demote vm --discard", "lose this side's writes of up to the last ");
    a.node().await_remedy(&codes::protection::MIRROR_SPLIT_BRAIN, 1).follow(a.node(), &[]);
    b.run("mirror failover vm");
    assert_eq!(a.view().received_bytes, 8192);
    a.assert_has("vm", &on_b);
    for name in on_a.keys() {
        a.run(&format!("volume clone {}/{name} saved/{name}", a.snapshots("discarded-")[0]));
    }
    a.assert_has("saved", &on_a);

    // A side that was not written needs no discard.
    b.run("mirror promote vm --data-only --force -y");
    b.node().await_remedy(&codes::protection::MIRROR_BOTH_PRIMARY, 1).follow(b.node(), &[]);
    a.wait_for(MirrorState::Ok);
    assert_eq!(b.snapshots("discarded-"), [""; 0]);

    a.run("mirror failover vm");
    a.run(&format!("snapshot delete {} -y", a.snapshots("discarded-")[0]));
    a.refuses(&format!("snapshot delete vm@{} -y", a.view().snapshot.unwrap()), "held by the mirror");
    a.crash();
    b.wait_for(Unreachable);
}

#[test]
fn replica_follows_the_layout_of_the_group() {
    let (a, b, mut contents) = Site::mirrored_pair();
    a.create(&mut contents, "new", 2 * MIB);
    a.write(&mut contents, "new", 512, MIB, 3);
    a.run("snapshot create vm@before");
    let before = contents.clone();
    for (name, size) in [("data", MIB + 512), ("data", 3 * MIB), ("log", 2 * MIB)] {
        a.run(&format!("volume resize vm/{name} --size {size}B --shrink -y"));
        let data = contents.get_mut(name).unwrap();
        *data = [&data[..], &vec![0; size]].concat()[..size].to_vec();
    }
    a.run("mirror sync vm");
    b.assert_replica_has(&contents);

    a.run("snapshot restore vm@before -y");
    contents = before;
    for (from, to) in [("log", "swap"), ("new", "log"), ("swap", "new")] {
        a.run(&format!("volume rename vm/{from} vm/{to}"));
        let data = contents.remove(from).unwrap();
        contents.insert(to, data);
    }
    a.run("mirror sync vm");
    b.assert_replica_has(&contents);

    a.node().wait_until("the previous point is deleted", || a.snapshots("mirror-").len() == 1);
    a.refuses(&format!("snapshot delete {} -y", a.snapshots("mirror-")[0]), "held by the mirror");
    // Without a common point, the next transfer is a full one.
    a.run("mirror pause vm");
    for snapshot in a.snapshots("") {
        a.run(&format!("snapshot delete {snapshot} -y"));
    }
    a.run("volume delete vm/log -y");
    a.create(&mut contents, "log", MIB);
    a.write(&mut contents, "data", 0, MIB, 0);
    a.node().await_remedy(&codes::protection::MIRROR_PAUSED, 1).follow(a.node(), &[]);
    a.run("mirror failover vm");
    b.assert_has("vm", &contents);
    b.run("debug check");
}

#[test]
fn restored_control_state_does_not_overwrite_a_promoted_group() {
    let (a, mut b, mut on_a) = Site::mirrored_pair();
    let (mut on_b, file) = (on_a.clone(), b.dir.data().join(FILE_NAME));
    b.crash();
    let as_replica = std::fs::read(&file).unwrap();
    a.write(&mut on_a, "data", 0, 4096, 3);
    a.proxy.break_after(Some(0));
    b.start(&[]);
    a.run("mirror sync vm --no-wait");
    a.node().wait_until("a new point is offered", || a.snapshots("").len() == 2);
    b.run("mirror promote vm --data-only -y");
    b.write(&mut on_b, "data", 0, 4096, 5);
    b.crash();

    std::fs::write(&file, as_replica).unwrap();
    a.proxy.break_after(None);
    b.start(&[]);
    assert!(b.run("status").contains("device_ahead"));
    b.crash();
    for arguments in [&["--drop-newer"][..], &[]] {
        b.start(arguments);
        b.node().wait_until("it is suspended", || b.view().role == MirrorRole::Suspended);
        b.refuses("mirror resume vm", "suspended");
        b.refuses("mirror demote vm", "split brain");
        b.refuses("mirror disable vm -y", "part of a transfer");
        b.crash();
    }
    b.start(&[]);
    b.node().await_remedy(&codes::protection::MIRROR_SUSPENDED, 2).follow(b.node(), &[]);
    b.assert_has("vm", &on_b);
}
