//! Deleting and restoring one volume of a group that is mirrored and backed up.

use super::interrupt_transfer;
use super::site::{MIB, Site};

/// Backs `vm` up, and returns the name of the backup and the bytes that it has uploaded.
fn back_up(site: &Site) -> (String, u64) {
    site.run("backup create vm");
    let operations = site.node().client.operations().unwrap().operations;
    let job = operations.iter().filter(|it| it.kind == "backup").max_by_key(|it| it.id).unwrap();
    let backups = site.node().client.backups("r", None).unwrap().backups;
    (backups.into_iter().max_by_key(|it| it.created_ms).unwrap().name, job.transferred_bytes)
}

#[test]
fn backup_and_mirror_stay_incremental_and_the_space_returns() {
    let (a, b, mut contents) = Site::mirrored_pair();
    a.create(&mut contents, "old", 8 * MIB);
    a.write(&mut contents, "old", 0, 8 * MIB, 3);
    a.run("snapshot create vm@before");
    let before = contents.clone();
    a.write(&mut contents, "data", MIB, 8192, 5);
    a.write(&mut contents, "log", 0, 4096, 7);
    a.run(&format!("backup repository add r --create file://{}", a.dir.path("vault").display()));
    let ((first, full_bytes), with_old) = (back_up(&a), contents.clone());
    a.run("mirror sync vm");

    a.run("target attach t vm/log --nsid 1");
    a.run("snapshot restore vm@before/data -y");
    a.run("target detach t vm/log");
    contents.insert("data", before["data"].clone());
    a.run("volume delete vm/old -y");
    contents.remove("old");
    a.assert_has("vm", &contents);
    let (second, bytes) = back_up(&a);
    assert!(bytes > 0 && bytes < full_bytes / 4, "{bytes} of {full_bytes}");
    a.run("mirror sync vm");
    assert_eq!(b.view().last_transfer_bytes, 8192);
    b.assert_replica_has(&contents);
    for site in [&a, &b] {
        site.node().wait_until("the space is freed", || {
            site.node().client.group("vm").unwrap().space.stored_bytes.is_some_and(|it| it < 6 * MIB as u64)
        });
        site.run("debug check");
    }

    // The deleted volume is not copied back.
    a.run("mirror failover vm");
    b.run("mirror failover vm");
    assert_eq!(a.view().last_transfer_bytes, 0);
    a.assert_has("vm", &contents);

    a.refuses("group delete vm -y", "mirror disable");
    a.run("mirror disable vm -y");
    a.run("group delete vm -y");
    for (backup, group, contents) in [(first, "first", &with_old), (second, "second", &contents)] {
        a.run(&format!("backup restore {backup} --to {group}"));
        a.assert_has(group, contents);
    }
}

#[test]
fn transfer_and_backup_continue_without_a_volume_that_is_deleted_meanwhile() {
    let (mut a, b, mut contents) = Site::mirrored_pair();
    let repository = format!("backup repository add r --create file://{}", a.dir.path("vault").display());
    a.write(&mut contents, "log", 0, 4096, 7);
    interrupt_transfer(&a, &b, &mut contents, 3);
    a.write_noise("data", 4 * MIB);
    a.run(&format!("{repository} --bandwidth 64KiB"));
    let job = a.run("backup create vm --no-wait");
    a.node().wait_until("the backup has begun", || {
        let mut files =
            std::fs::read_dir(a.dir.path("vault/groups/vm/catalogs")).into_iter().flatten().flatten();
        files.any(|file| file.path().extension().is_some_and(|it| it == "version"))
    });
    a.run("volume delete vm/data -y");
    contents.remove("data");
    a.proxy.break_after(None);
    a.node().wait_until("the transfer is complete", || !a.view().sync_pending);
    b.assert_replica_has(&contents);

    // A restart makes the job begin again, without the limit.
    a.run(&repository);
    a.crash();
    a.start(&[]);
    a.run(&format!("operation wait {}", job.split_whitespace().last().unwrap()));
    let backup = a.node().client.backups("r", None).unwrap().backups.remove(0).name;
    a.run(&format!("backup restore {backup} --to copy"));
    a.assert_has("copy", &contents);

    // The only volume of the common point goes.
    a.create(&mut contents, "new", MIB);
    a.write(&mut contents, "new", 0, 4096, 9);
    a.run("volume delete vm/log -y");
    contents.remove("log");
    a.run("mirror sync vm");
    b.assert_replica_has(&contents);
}

#[test]
fn a_protected_replica_follows_its_primary_but_loses_no_volume_or_protected_snapshot() {
    let (a, b, mut contents) = Site::mirrored_pair();
    let client = &b.node().client;
    let log = client.volume("vm/log").unwrap().id;
    b.run("group protect vm");
    a.run("volume delete vm/log -y");
    let retained = contents.remove("log").unwrap();
    contents.insert(format!("deleted-{}", log.simple()).leak(), retained);
    a.run("mirror sync vm");
    let point = client.snapshots(Some("vm")).unwrap().snapshots.pop().unwrap().name;
    b.run(&format!("snapshot protect {point}"));
    for tag in 3..7 {
        a.write(&mut contents, "data", 0, 4096, tag);
        a.run("mirror sync vm");
    }
    b.assert_replica_has(&contents);
    a.run("mirror failover vm");
    b.run("mirror disable vm -y");
    assert!(client.snapshot(&point).unwrap().protected);
    b.assert_has("vm", &contents);
    b.refuses("group delete vm --force -y", "group vm is protected");
}
