//! Thin volumes take no space until they are written, and the low-space warning precedes the first failed
//! write.

use std::fs;

use ashlar_api::Backing;
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;

use crate::harness::node::{Node, NodeDir, cli_ok, volume};

const BLOCK: usize = 4096;

fn add_device(dir: &NodeDir, node: &Node, name: &str, size: &str) {
    cli_ok(node, &["device", "add", dir.path(name).to_str().unwrap(), "--size", size]);
}

fn create(node: &Node, name: &str, replicas: u8, lanes: u8) {
    let mut request = volume(name, Backing::Log { thick: false }, Some(64 << 20));
    (request.block_size_bytes, request.replicas, request.lanes) =
        (Some(BLOCK as u32), Some(replicas), Some(lanes));
    node.client.create_volume(&request).unwrap();
}

fn used_bytes(node: &Node) -> u64 {
    node.client.status().unwrap().capacity.used_bytes.unwrap()
}

#[test]
fn everything_works_on_a_group_that_was_never_written() {
    let dir = NodeDir::new();
    let node = dir.start();
    add_device(&dir, &node, "disk0", "2GiB");
    for (name, lanes) in [("vm/a", 1), ("vm/b", 1), ("vm/gone", 1), ("wide", 2), ("snap", 2), ("mixed/a", 1)]
    {
        create(&node, name, 1, lanes);
    }
    node.target("t", &["vm/a", "vm/b", "wide"]);
    cli_ok(&node, &["volume", "delete", "vm/gone", "--yes"]);
    cli_ok(&node, &["volume", "resize", "vm/a", "--size", "128MiB"]);
    cli_ok(&node, &["group", "set", "vm", "--compress", "lz4"]);
    let mut host = node.connect("t");
    assert_eq!(host.read(1, 30_000, BLOCK as u32), [0; BLOCK]);
    assert_eq!(host.call(io::write_zeroes(3, 0, 1024), Data::None, &[]).0, Status::SUCCESS);
    assert_eq!(host.flush(3), Status::SUCCESS);
    assert!(cli_ok(&node, &["debug", "check"]).contains("no corruption found"));
    assert_eq!(node.client.volume("wide").unwrap().space.physical_bytes, Some(0));
    drop(host);
    node.crash();

    let node = dir.start();
    assert_eq!((used_bytes(&node), node.diagnosis().as_str()), (0, ""));
    let mut host = node.connect("t");
    // Block 512 is in the second lane; the first one stays unwritten.
    for (nsid, lba) in [(1, 30_000), (3, 512)] {
        assert_eq!(host.write(nsid, lba, &[7; BLOCK]), Status::SUCCESS);
    }
    assert!(node.client.volume("vm/a").unwrap().space.compression_saved_bytes > Some(0));
    cli_ok(&node, &["snapshot", "create", "snap@empty"]);
    cli_ok(&node, &["volume", "clone", "snap@empty/snap", "snap/clone"]);
    cli_ok(&node, &["volume", "create", "mixed/thick", "--size", "16MiB", "--thick"]);
    drop(host);
    node.crash();

    let node = dir.start();
    assert_eq!(node.diagnosis(), "");
    let mut host = node.connect("t");
    for (nsid, lba, fill) in [(1, 30_000, 7), (2, 0, 0), (3, 512, 7), (3, 0, 0)] {
        assert_eq!(host.read(nsid, lba, BLOCK as u32), [fill; BLOCK]);
    }
    drop(host);
    node.stop();
}

#[test]
fn written_group_on_a_missing_device_is_not_treated_as_empty() {
    let dir = NodeDir::new();
    let node = dir.start();
    // The larger device gets all of the data.
    add_device(&dir, &node, "large", "2GiB");
    add_device(&dir, &node, "small", "1GiB");
    create(&node, "written", 1, 1);
    create(&node, "empty", 1, 1);
    node.target("t", &["written", "empty"]);
    node.stop();
    let (state, backup) = (dir.data().join("control.redb"), dir.path("backup"));
    fs::copy(&state, &backup).unwrap();
    let node = dir.start();
    assert_eq!(node.connect("t").write(1, 0, &[7; BLOCK]), Status::SUCCESS);
    node.crash();

    fs::rename(dir.path("large"), dir.path("elsewhere")).unwrap();
    for from_backup in [false, true] {
        if from_backup {
            fs::copy(&backup, &state).unwrap();
        }
        let node = dir.start();
        let diagnosis = node.diagnosis();
        assert!(diagnosis.contains("Volume written cannot") && !diagnosis.contains("empty"), "{diagnosis}");
        assert_eq!(node.connect("t").read(2, 0, BLOCK as u32), [0; BLOCK]);
        node.stop();
    }
    fs::rename(dir.path("elsewhere"), dir.path("large")).unwrap();
    let node = dir.start();
    assert_eq!(node.connect("t").read(1, 0, BLOCK as u32), [7; BLOCK]);
    node.stop();
}

/// Most of the large device stays free, but second replicas need the small one.
#[test]
fn the_warning_comes_before_barely_written_groups_fill_the_pool() {
    let dir = NodeDir::new();
    let node = dir.start();
    add_device(&dir, &node, "large", "8GiB");
    add_device(&dir, &node, "small", "1GiB");
    let names: Vec<_> = (0..14).map(|number| format!("v{number}")).collect();
    names.iter().for_each(|name| create(&node, name, 2, 1));
    node.target("t", &names.iter().map(String::as_str).collect::<Vec<_>>());
    let mut host = node.connect("t");
    assert_eq!(node.diagnosis(), "");
    let mut was_warned = false;
    let failed = (1..=14).find_map(|nsid| {
        was_warned = node.is_space_low() && node.metrics().contains("ashlar_space_low 1");
        Some(host.write(nsid, 0, &[7; BLOCK])).filter(|status| *status != Status::SUCCESS)
    });
    assert_eq!((failed, was_warned), (Some(Status::CAPACITY_EXCEEDED), true));
    assert_eq!(node.client.status().unwrap().capacity.reclaimable_bytes, 0);
    drop(host);
    node.stop();

    // The devices have no slot to spare, so no restart may take one.
    for _ in 0..3 {
        let node = dir.start();
        assert!(
            !["volume v", "cannot be served", "unavailable"].iter().any(|it| node.diagnosis().contains(it)),
            "{}",
            node.diagnosis()
        );
        assert_eq!(node.connect("t").read(1, 0, BLOCK as u32), [7; BLOCK]);
        node.crash();
    }
}
