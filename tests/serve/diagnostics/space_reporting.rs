//! Space reporting. After each operation that changes usage, the figures of volumes, groups, snapshots and
//! devices must add up and match the metrics.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use ashlar_api::Backing;
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;
use serde_json::Value;

use crate::harness::node::{Node, NodeDir, TIMEOUT, cli_ok, volume};

const BLOCK: u64 = 4096;

/// Returns the entries that `ashlar WHAT list` prints, keyed by their field `name`.
fn list(node: &Node, what: &str, name: &str) -> BTreeMap<String, Value> {
    let printed: Value = serde_json::from_str(&cli_ok(node, &[what, "list", "--output", "json"])).unwrap();
    let all = printed[format!("{what}s")].as_array().unwrap().iter();
    all.map(|one| (one[name].as_str().unwrap().to_owned(), one.clone())).collect()
}

/// Returns the space figure `name` of `one`, in bytes, or `None` if it is not known yet.
fn bytes(one: &Value, name: &str) -> Option<u64> {
    one["space"][format!("{name}_bytes")].as_u64()
}

/// Checks that the figures add up and that each volume has the `expected` logical, stored, shared and
/// compressed bytes. Returns a description of the first mismatch, if any.
fn find_mismatch(node: &Node, expected: &[(&str, [u64; 4])]) -> Option<String> {
    let (volumes, groups) = (list(node, "volume", "name"), list(node, "group", "name"));
    let devices = list(node, "device", "path");
    for (name, wanted) in expected {
        let space =
            ["logical", "stored", "shared", "compression_saved"].map(|kind| bytes(&volumes[*name], kind));
        if space != wanted.map(Some) {
            return Some(format!("{name} uses {space:?}, expected {wanted:?}"));
        }
        assert_eq!(wanted[0], wanted[1..].iter().sum::<u64>(), "the expected figures are consistent");
    }
    assert_eq!(volumes.len(), expected.len());
    for (name, group) in &groups {
        for kind in ["logical", "stored", "compression_saved"] {
            let all = volumes.values().filter(|volume| volume["group"] == name.as_str());
            let sum = all.map(|volume| bytes(volume, kind)).sum();
            if bytes(group, kind) != sum {
                return Some(format!("{kind} of {name}: {:?}, of its volumes {sum:?}", bytes(group, kind)));
            }
        }
        let live_bytes = bytes(group, "stored")? + bytes(group, "shared")?;
        assert!(live_bytes <= bytes(group, "physical")?, "{group}");
    }
    let physical: Option<u64> = groups.values().map(|group| bytes(group, "physical")).sum();
    let used: Option<u64> = devices.values().map(|device| bytes(device, "used")).sum();
    if physical != used {
        return Some(format!("groups take {physical:?} of devices, of which {used:?} is used"));
    }
    for device in devices.values() {
        let parts: u64 = ["used", "reserved", "free"].map(|kind| bytes(device, kind).unwrap()).iter().sum();
        let size = device["size_bytes"].as_u64().unwrap();
        assert!(parts <= size && size - parts < (16 << 20) + size / 100, "{device}");
    }
    let metrics = node.metrics();
    for (what, all) in [("volume", &volumes), ("group", &groups), ("device", &devices)] {
        for (name, one) in all {
            for (kind, value) in one["space"].as_object().unwrap() {
                let line = format!("ashlar_{what}_{kind}{{{what}=\"{name}\",id=\"");
                let line = metrics.lines().find(|reported| reported.starts_with(&line));
                let reported = line.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap());
                if reported != value.as_u64() {
                    return Some(format!("{kind} of {what} {name}: {value}, in the metrics {reported:?}"));
                }
            }
        }
    }
    None
}

/// Waits until the reported space matches `expected`. The figures lag behind changes.
#[track_caller]
fn assert_usage(node: &Node, what: &str, expected: &[(&str, [u64; 4])]) {
    let deadline = Instant::now() + TIMEOUT;
    while let Some(wrong) = find_mismatch(node, expected) {
        assert!(Instant::now() < deadline, "after {what}: {wrong}");
        sleep(Duration::from_millis(100));
    }
}

#[test]
fn space_reports_are_consistent_and_match_the_metrics() {
    let dir = NodeDir::new();
    let node = dir.start();
    for disk in ["disk0", "disk1"] {
        cli_ok(&node, &["device", "add", dir.path(disk).to_str().unwrap(), "--size", "2GiB"]);
    }
    // The last volume has two replicas and two lanes.
    for (name, number) in [("vm/a", None), ("vm/b", None), ("db", None), ("wide", Some(2))] {
        let mut request = volume(name, Backing::Log { thick: false }, Some(64 << 20));
        request.block_size_bytes = Some(BLOCK as u32);
        (request.replicas, request.lanes) = (number, number);
        node.client.create_volume(&request).unwrap();
    }
    cli_ok(&node, &["group", "set", "db", "--compress", "lz4"]);
    node.target("t", &["vm/a", "vm/b", "db", "wide"]);
    let mut host = node.connect("t");
    let unshared = |blocks: u64| [blocks * BLOCK, blocks * BLOCK, 0, 0];
    let of = |stored: u64, shared: u64| [(stored + shared) * BLOCK, stored * BLOCK, shared * BLOCK, 0];
    // A block of one repeated byte compresses to one granule.
    let db = ("db", [8 * BLOCK, 8 * 64, 0, 8 * (BLOCK - 64)]);
    let wide = ("wide", unshared(20));
    let none = ["vm/a", "vm/b", "db", "wide"].map(|name| (name, unshared(0)));
    assert_usage(&node, "creating", &none);

    for (nsid, first, blocks) in [(1, 0, 64), (2, 0, 10), (3, 0, 8), (4, 502, 20)] {
        for lba in first..first + blocks {
            assert_eq!(host.write(nsid, lba, &[lba as u8 | 1; BLOCK as usize]), Status::SUCCESS);
        }
    }
    assert_usage(&node, "writing", &[("vm/a", unshared(64)), ("vm/b", unshared(10)), db, wide]);

    cli_ok(&node, &["snapshot", "create", "vm@one"]);
    for lba in 0..16 {
        assert_eq!(host.write(1, lba, &[lba as u8 + 100; BLOCK as usize]), Status::SUCCESS);
    }
    assert_usage(&node, "a snapshot", &[("vm/a", of(16, 48)), ("vm/b", of(0, 10)), db, wide]);
    let snapshot = || list(&node, "snapshot", "name").remove("vm@one").unwrap();
    node.wait_until("the overwritten data is exclusive to the snapshot", || {
        snapshot()["exclusive_bytes"] == 16 * BLOCK && snapshot()["shared_bytes"] == 58 * BLOCK
    });

    cli_ok(&node, &["volume", "clone", "vm@one/a", "vm/c"]);
    let clone = ("vm/c", of(0, 64));
    assert_usage(&node, "a clone", &[("vm/a", of(16, 48)), ("vm/b", of(0, 10)), db, wide, clone]);

    // Half of the zeroed range is shared with the snapshot.
    assert_eq!(host.call(io::write_zeroes(1, 0, 32), Data::None, &[]).0, Status::SUCCESS);
    assert_usage(&node, "deallocating", &[("vm/a", of(0, 32)), ("vm/b", of(0, 10)), db, wide, clone]);

    cli_ok(&node, &["volume", "delete", "vm/c", "--yes"]);
    cli_ok(&node, &["snapshot", "delete", "vm@one", "--yes"]);
    assert_usage(&node, "deleting the snapshot", &[("vm/a", unshared(32)), ("vm/b", unshared(10)), db, wide]);

    drop(host);
    cli_ok(&node, &["target", "delete", "t", "--force", "--yes"]);
    cli_ok(&node, &["volume", "delete", "vm/a", "--yes"]);
    assert_usage(&node, "deleting a volume", &[("vm/b", unshared(10)), db, wide]);
    for name in ["vm/b", "db", "wide"] {
        cli_ok(&node, &["volume", "delete", name, "--yes"]);
    }
    assert_usage(&node, "deleting all", &[]);
    assert!(list(&node, "device", "path").values().all(|device| bytes(device, "used") == Some(0)));
    node.stop();
}
