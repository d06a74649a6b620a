//! Space reporting. After each operation that changes usage, the figures of volumes, groups, snapshots and
//! devices must add up and match the metrics.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use ashlar_cluster::api::Backing;
use ashlar_nvmeof::wire::Status;
use ashlar_perf::client::{Data, io};
use serde_json::Value;

use crate::harness::node::{Node, PATIENCE, Place, done, volume};

const BLOCK: u64 = 4096;

/// Returns the entries that `ashlar WHAT list` prints, keyed by their field `name`.
fn list(node: &Node, what: &str, name: &str) -> BTreeMap<String, Value> {
    let printed: Value = serde_json::from_str(&done(node, &[what, "list", "--output", "json"])).unwrap();
    let all = printed[format!("{what}s")].as_array().unwrap().iter();
    all.map(|one| (one[name].as_str().unwrap().to_owned(), one.clone())).collect()
}

/// Returns the space figure `name` of `one`, in bytes, or `None` if it is not known yet.
fn bytes(one: &Value, name: &str) -> Option<u64> {
    one["space"][format!("{name}_bytes")].as_u64()
}

/// Checks that the figures add up and that each volume has the `expected` logical, stored, shared and
/// compressed bytes. Returns a description of the first mismatch, if any.
fn told(node: &Node, expected: &[(&str, [u64; 4])]) -> Option<String> {
    let (volumes, groups) = (list(node, "volume", "name"), list(node, "group", "name"));
    let devices = list(node, "device", "path");
    for (name, wanted) in expected {
        let space =
            ["logical", "stored", "shared", "compression_saved"].map(|kind| bytes(&volumes[*name], kind));
        if space != wanted.map(Some) {
            return Some(format!("{name} takes {space:?}, not {wanted:?}"));
        }
        assert_eq!(wanted[0], wanted[1..].iter().sum::<u64>(), "what is expected adds up");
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
        let lives = bytes(group, "stored")? + bytes(group, "shared")?;
        assert!(lives <= bytes(group, "physical")?, "{group}");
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
                let line = metrics.lines().find(|told| told.starts_with(&line));
                let told = line.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap());
                if told != value.as_u64() {
                    return Some(format!("{kind} of {what} {name}: {value}, in the metrics {told:?}"));
                }
            }
        }
    }
    None
}

/// Waits until the reported space matches `expected`. The figures lag behind changes.
#[track_caller]
fn adds_up(node: &Node, what: &str, expected: &[(&str, [u64; 4])]) {
    let deadline = Instant::now() + PATIENCE;
    while let Some(wrong) = told(node, expected) {
        assert!(Instant::now() < deadline, "after {what}: {wrong}");
        sleep(Duration::from_millis(100));
    }
}

#[test]
fn what_is_told_of_space_adds_up_and_metrics_say_the_same() {
    let place = Place::new();
    let node = place.start();
    for disk in ["disk0", "disk1"] {
        done(&node, &["device", "add", place.path(disk).to_str().unwrap(), "--size", "2GiB"]);
    }
    // The last volume has two replicas and two lanes.
    for (name, number) in [("vm/a", None), ("vm/b", None), ("db", None), ("wide", Some(2))] {
        let mut request = volume(name, Backing::Log { thick: false }, Some(64 << 20));
        request.block_size_bytes = Some(BLOCK as u32);
        (request.replicas, request.lanes) = (number, number);
        node.client.create_volume(&request).unwrap();
    }
    done(&node, &["group", "set", "db", "--compress", "lz4"]);
    node.target("t", &["vm/a", "vm/b", "db", "wide"]);
    let mut host = node.connect("t");
    let alone = |blocks: u64| [blocks * BLOCK, blocks * BLOCK, 0, 0];
    let of = |stored: u64, shared: u64| [(stored + shared) * BLOCK, stored * BLOCK, shared * BLOCK, 0];
    // A block of one repeated byte compresses to one granule.
    let db = ("db", [8 * BLOCK, 8 * 64, 0, 8 * (BLOCK - 64)]);
    let wide = ("wide", alone(20));
    let none = ["vm/a", "vm/b", "db", "wide"].map(|name| (name, alone(0)));
    adds_up(&node, "creating", &none);

    for (nsid, first, blocks) in [(1, 0, 64), (2, 0, 10), (3, 0, 8), (4, 502, 20)] {
        for lba in first..first + blocks {
            assert_eq!(host.write(nsid, lba, &[lba as u8 | 1; BLOCK as usize]), Status::SUCCESS);
        }
    }
    adds_up(&node, "writing", &[("vm/a", alone(64)), ("vm/b", alone(10)), db, wide]);

    done(&node, &["snapshot", "create", "vm@one"]);
    for lba in 0..16 {
        assert_eq!(host.write(1, lba, &[lba as u8 + 100; BLOCK as usize]), Status::SUCCESS);
    }
    adds_up(&node, "a snapshot", &[("vm/a", of(16, 48)), ("vm/b", of(0, 10)), db, wide]);
    let snapshot = || list(&node, "snapshot", "name").remove("vm@one").unwrap();
    node.wait_until("the snapshot alone holds what was overwritten", || {
        snapshot()["exclusive_bytes"] == 16 * BLOCK && snapshot()["shared_bytes"] == 58 * BLOCK
    });

    done(&node, &["volume", "clone", "vm@one/a", "c"]);
    let clone = ("vm/c", of(0, 64));
    adds_up(&node, "a clone", &[("vm/a", of(16, 48)), ("vm/b", of(0, 10)), db, wide, clone]);

    // Half of the zeroed range is shared with the snapshot.
    assert_eq!(host.call(io::write_zeroes(1, 0, 32), Data::None, &[]).0, Status::SUCCESS);
    adds_up(&node, "deallocating", &[("vm/a", of(0, 32)), ("vm/b", of(0, 10)), db, wide, clone]);

    done(&node, &["volume", "delete", "vm/c", "--yes"]);
    done(&node, &["snapshot", "delete", "vm@one", "--yes"]);
    adds_up(&node, "deleting the snapshot", &[("vm/a", alone(32)), ("vm/b", alone(10)), db, wide]);

    drop(host);
    done(&node, &["target", "delete", "t", "--force", "--yes"]);
    done(&node, &["volume", "delete", "vm/a", "--yes"]);
    adds_up(&node, "deleting a volume", &[("vm/b", alone(10)), db, wide]);
    for name in ["vm/b", "db", "wide"] {
        done(&node, &["volume", "delete", name, "--yes"]);
    }
    adds_up(&node, "deleting all", &[]);
    assert!(list(&node, "device", "path").values().all(|device| bytes(device, "used") == Some(0)));
    node.stop();
}
