//! The lifecycle of log-structured volumes in a running node: devices, data, snapshots, clones, restores and
//! deletion, across shutdowns and crashes.

use std::fs;
use std::io::Read;
use std::process::Command;
use std::time::{Duration, Instant};

use ashlar_api::{
    ApiErrorKind, AttachVolumeRequest, Backing, DeviceState, OperationState, UpdateVolumeRequest, VolumeView,
    codes,
};
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;

use crate::harness::node::{Host, Node, NodeDir, TIMEOUT, cli_ok, volume};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const BLOCK: usize = 4096;

/// Starts a node with one device, a sparse file of 2 GiB.
fn start(dir: &NodeDir) -> Node {
    let node = dir.start();
    add(dir, &node, "disk0");
    node
}

fn add(dir: &NodeDir, node: &Node, name: &str) {
    let path = dir.path(name);
    let (code, output) = node.cli(&["device", "add", path.to_str().unwrap(), "--size", "2GiB"]);
    assert!(code == 0 && output.contains("2 GiB"), "{output}");
}

fn create(node: &Node, name: &str) -> VolumeView {
    let mut request = volume(name, Backing::Log { thick: false }, Some(64 * MIB));
    request.block_size_bytes = Some(BLOCK as u32);
    node.client.create_volume(&request).unwrap()
}

fn attach(node: &Node, name: &str) -> u32 {
    let request = AttachVolumeRequest { volume: name.into(), nsid: None };
    let target = node.client.attach_volume("t", &request).unwrap();
    target.namespaces.iter().find(|namespace| namespace.volume == name).unwrap().nsid
}

/// Asserts that a command exits with code 4 and prints `cause`.
#[track_caller]
fn assert_rejected(node: &Node, arguments: &[&str], cause: &str) {
    let (code, output) = node.cli(arguments);
    assert!(code == 4 && output.contains(cause), "{arguments:?}: {code}: {output}");
}

impl Host {
    fn put(&mut self, nsid: u32, lba: u64, fill: u8) {
        assert_eq!(self.write(nsid, lba, &[fill; BLOCK]), Status::SUCCESS);
    }

    #[track_caller]
    fn assert_has(&mut self, nsid: u32, lba: u64, fill: u8) {
        assert!(self.read(nsid, lba, BLOCK as u32) == [fill; BLOCK], "block {lba} is not all {fill:#x}");
    }
}

/// Polls `is_so` until it returns true. Panics with `what` on timeout.
#[track_caller]
fn wait_until(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_so() {
        assert!(Instant::now() < deadline, "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn snapshots_clones_and_restores_have_the_expected_data() {
    let dir = NodeDir::new();
    let node = start(&dir);
    create(&node, "vm/boot");
    node.target("t", &["vm/boot"]);
    let mut host = node.connect("t");
    for lba in 0..8 {
        host.put(1, lba, 0xA0);
    }
    cli_ok(&node, &["snapshot", "create", "vm@a"]);
    for lba in [2, 3, 6] {
        host.put(1, lba, 0xB0);
    }
    let output = cli_ok(&node, &["snapshot", "diff", "vm@a/boot"]);
    assert!(output.ends_with("vm/boot: 12 KiB in 2 extents\n"), "{output}");

    cli_ok(&node, &["volume", "clone", "vm@a/boot", "vm/test"]);
    let clone = attach(&node, "vm/test");
    host.assert_has(clone, 2, 0xA0);
    host.put(clone, 4, 0xC0);
    for (lba, fill) in [(2, 0xB0), (4, 0xA0), (6, 0xB0)] {
        host.assert_has(1, lba, fill);
    }
    assert_rejected(&node, &["volume", "delete", "vm/boot", "--yes"], "attached");
    cli_ok(&node, &["snapshot", "create", "vm@b"]);
    host.put(1, 0, 0xD0);
    host.put(clone, 0, 0xD1);
    assert_rejected(&node, &["snapshot", "restore", "vm@b", "--yes"], "attached to target t");
    drop(host);
    node.stop();

    let node = dir.start();
    let mut host = node.connect("t");
    for (nsid, lba, fill) in
        [(1, 0, 0xD0), (1, 3, 0xB0), (clone, 0, 0xD1), (clone, 4, 0xC0), (clone, 3, 0xA0)]
    {
        host.assert_has(nsid, lba, fill);
    }
    let larger = UpdateVolumeRequest { size_bytes: Some(96 * MIB), ..UpdateVolumeRequest::default() };
    node.client.update_volume("vm/boot", &larger).unwrap();
    host.put(1, 80 * MIB / BLOCK as u64, 0xE0);
    drop(host);
    node.crash();

    let node = dir.start();
    assert_eq!(node.client.volume("vm/boot").unwrap().size_bytes, 96 * MIB);
    cli_ok(&node, &["snapshot", "restore", "vm@b", "--force", "--yes"]);
    let mut host = node.connect("t");
    for (nsid, lba, fill) in [(1, 0, 0xA0), (1, 2, 0xB0), (clone, 0, 0xA0), (clone, 4, 0xC0)] {
        host.assert_has(nsid, lba, fill);
    }
    let size = |node: &Node, host: &mut Host| {
        let seen = host.controller.namespace(1).unwrap();
        (seen.blocks * u64::from(seen.block_bytes), node.client.volume("vm/boot").unwrap().size_bytes)
    };
    assert_eq!(size(&node, &mut host), (64 * MIB, 64 * MIB));
    drop(host);

    // A clone's origin goes first, and the snapshots with their last volume.
    cli_ok(&node, &["target", "delete", "t", "--force", "--yes"]);
    let text = cli_ok(&node, &["volume", "delete", "vm/boot", "--yes"]);
    assert!(text.contains("also in the snapshots vm@b; these snapshots go with it: vm@a"), "{text}");
    cli_ok(&node, &["volume", "delete", "vm/test", "--yes"]);
    assert!(node.client.groups().unwrap().groups.is_empty());
    wait_until("the space was not reclaimed", || {
        node.client.devices().unwrap().devices[0].space.used_bytes == Some(0)
    });
    node.stop();
    let node = dir.start();
    assert_eq!(node.findings(), []);
    create(&node, "vm/boot");
}

#[test]
fn shared_space_is_reported() {
    let dir = NodeDir::new();
    let node = start(&dir);
    create(&node, "db");
    node.target("t", &["db"]);
    let mut host = node.connect("t");
    for lba in 0..64 {
        host.put(1, lba, lba as u8 + 1);
    }
    assert_eq!(host.flush(1), Status::SUCCESS);
    let space = || node.client.volume("db").unwrap().space;
    let bytes = |blocks: usize| Some((blocks * BLOCK) as u64);
    wait_until("written data is not accounted for", || space().stored_bytes == bytes(64));
    assert_eq!(space().shared_bytes, Some(0));
    cli_ok(&node, &["snapshot", "create", "db@one"]);
    wait_until("the snapshot's space is not reported", || space().shared_bytes == bytes(64));
    assert_eq!(space().stored_bytes, Some(0));
    for lba in 0..16 {
        host.put(1, lba, lba as u8 + 100);
    }
    wait_until("overwritten data still counts as shared", || {
        space().shared_bytes == bytes(48) && space().stored_bytes == bytes(16)
    });
    node.stop();
}

#[test]
fn space_usage_is_reported_and_reclaimed() {
    let dir = NodeDir::new();
    let node = start(&dir);
    create(&node, "db");
    cli_ok(&node, &["group", "set", "db", "--compress", "lz4"]);
    node.target("t", &["db"]);
    let mut host = node.connect("t");
    for lba in 0..64 {
        host.put(1, lba, 0x11);
    }
    assert_eq!(host.flush(1), Status::SUCCESS);
    let space = || node.client.volume("db").unwrap().space;
    wait_until("written data is not accounted for", || space().logical_bytes == Some(64 * BLOCK as u64));
    let now = space();
    assert!(now.stored_bytes < now.logical_bytes && now.compression_saved_bytes > Some(0), "{now:?}");
    let output = cli_ok(&node, &["volume", "list"]);
    assert!(output.contains("256 KiB"), "{output}");
    let (status, _) = host.call(io::write_zeroes(1, 0, 48), Data::None, &[]);
    assert_eq!(status, Status::SUCCESS);
    wait_until("zeroed data still counts as used", || space().logical_bytes == Some(16 * BLOCK as u64));
    host.assert_has(1, 47, 0);
    host.assert_has(1, 48, 0x11);
}

#[test]
fn device_is_drained_and_removed_while_in_use() {
    let dir = NodeDir::new();
    let node = start(&dir);
    create(&node, "db");
    node.target("t", &["db"]);
    let mut host = node.connect("t");
    for lba in 0..256 {
        host.put(1, lba, lba as u8);
    }
    let first = dir.path("disk0");
    let first = first.to_str().unwrap();
    assert_rejected(&node, &["device", "remove", first, "--yes"], "no other device");
    add(&dir, &node, "disk1");
    assert_rejected(&node, &["device", "add", first], "already");
    let output = cli_ok(&node, &["device", "remove", first, "--yes", "--watch"]);
    assert!(output.contains("done, after"), "{output}");
    let operations = node.client.operations().unwrap().operations;
    assert!(operations.iter().all(|operation| operation.state == OperationState::Done), "{operations:?}");
    assert_eq!(node.client.device(first).unwrap().state, DeviceState::Removed);
    for lba in 0..256 {
        host.assert_has(1, lba, lba as u8);
    }
    host.put(1, 7, 0x77);
    drop(host);
    node.crash();

    // The disk is not needed any more.
    fs::remove_file(first).unwrap();
    let node = dir.start();
    assert_eq!(node.findings(), []);
    let mut host = node.connect("t");
    host.assert_has(1, 7, 0x77);
    host.assert_has(1, 255, 255);
    assert_eq!(cli_ok(&node, &["device", "remove", first, "--yes"]), format!("removed {first}\n"));
    assert_eq!(node.client.devices().unwrap().devices.len(), 1);
}

#[test]
fn adding_a_non_empty_disk_requires_force() {
    let dir = NodeDir::new();
    let node = dir.start();
    let path = dir.image("full.raw", 2 * GIB);
    crate::harness::node::overwrite(&path, &[0x5A; 1 << 16]);
    let path = path.to_str().unwrap();
    let (code, output) = node.cli(&["device", "add", path]);
    assert!(
        code != 0 && output.contains("--force") && output.contains("nothing was changed"),
        "{code} {output}"
    );
    let mut begin = vec![0; 1 << 16];
    fs::File::open(path).unwrap().read_exact(&mut begin).unwrap();
    assert!(begin == [0x5A; 1 << 16], "the disk was written to");
    cli_ok(&node, &["device", "add", path, "--force", "--yes"]);
    create(&node, "db");
    let (code, output) = node.cli(&["device", "add", "/nowhere/disk"]);
    assert!(code == 3 && output.contains("/nowhere"), "{code} {output}");
    let thick = volume("thick", Backing::Log { thick: true }, Some(GIB << 10));
    let error = node.client.create_volume(&thick).unwrap_err().detail;
    assert!(matches!(error.kind, ApiErrorKind::NoSpace | ApiErrorKind::Invalid), "{error:?}");
    assert_eq!(node.client.volumes().unwrap().volumes.len(), 1);
}

#[test]
fn configured_devices_are_added_once() {
    let dir = NodeDir::new();
    let text = fs::read_to_string(dir.config()).unwrap();
    let path = dir.path("disk0");
    fs::write(dir.config(), format!("{text}[[device]]\nfile = {path:?}\nsize = \"2GiB\"\n")).unwrap();
    let devices = |node: &Node| {
        wait_until("the device is not added", || !node.client.devices().unwrap().devices.is_empty());
        node.client.devices().unwrap().devices
    };
    let node = dir.start();
    let first = devices(&node);
    assert_eq!((first.len(), first[0].size_bytes, first[0].state), (1, 2 * GIB, DeviceState::Active));
    create(&node, "db");
    node.stop();
    let node = dir.start();
    assert_eq!(devices(&node)[0].id, first[0].id);
    assert_eq!(node.client.volume("db").unwrap().fault, None);
    node.stop();

    // The node starts without its disk and reports it as missing.
    let moved = dir.path("away");
    fs::rename(&path, &moved).unwrap();
    let mut node = dir.start();
    let fault = node.client.volume("db").unwrap().fault;
    assert!(fault.is_some(), "{fault:?}");
    node.await_finding(&codes::devices::DEVICE_MISSING);
    node.assert_running();
    // The device is used again as soon as it reappears.
    fs::rename(&moved, &path).unwrap();
    wait_until("the device did not rejoin", || node.client.volume("db").unwrap().fault.is_none());
    assert_eq!(node.findings(), []);
    node.stop();

    // It can also be brought back with `device add`.
    fs::rename(&path, &moved).unwrap();
    let node = dir.start();
    let text = path.to_str().unwrap();
    let (code, output) = node.cli(&["device", "add", text]);
    assert!(code == 3 && output.contains("disk0"), "{code} {output}");
    fs::rename(&moved, &path).unwrap();
    let (code, output) = node.cli(&["device", "add", text]);
    assert!(code == 0 || output.contains("in use") || output.contains("already"), "{code} {output}");
    wait_until("the device did not rejoin", || node.client.volume("db").unwrap().fault.is_none());
}

/// The old group's data on the missing device must not be mistaken for that of the new one.
#[test]
fn group_is_recreated_while_a_device_is_missing() {
    let dir = NodeDir::new();
    let node = start(&dir);
    create(&node, "vm/log");
    node.target("t", &["vm/log"]);
    node.connect("t").put(1, 7, 0xA7);
    node.client.detach_volume("t", "vm/log").unwrap();
    add(&dir, &node, "disk1");
    node.stop();
    let (path, moved) = (dir.path("disk0"), dir.path("away"));
    fs::rename(&path, &moved).unwrap();
    let node = dir.start();
    cli_ok(&node, &["volume", "delete", "vm/log", "--yes"]);
    create(&node, "vm/log");
    let nsid = attach(&node, "vm/log");
    node.connect("t").put(nsid, 8, 0xB8);
    node.stop();
    fs::rename(&moved, &path).unwrap();
    let node = dir.start();
    node.connect("t").assert_has(nsid, 7, 0);
    node.connect("t").assert_has(nsid, 8, 0xB8);
}

/// The remaining data is served immediately, and groups that existed only on the lost device are not
/// recreated.
#[test]
fn lost_device_can_be_removed_by_force() {
    let dir = NodeDir::new();
    // A scrub pass ends with a checkpoint, which `kept` must not write to the second device.
    let config = fs::read_to_string(dir.config()).unwrap();
    fs::write(dir.config(), format!("{config}[scrub]\nrate = \"0\"\n")).unwrap();
    let node = start(&dir);
    create(&node, "kept");
    node.target("t", &["kept"]);
    node.connect("t").put(1, 7, 0xA7);
    // A timed checkpoint would do the same, 10 s after the write. This one leaves it nothing to save.
    cli_ok(&node, &["group", "optimize", "kept", "--watch"]);
    let path = dir.path("disk1");
    let gone = path.to_str().unwrap();
    // New segments go to the device with more space.
    cli_ok(&node, &["device", "add", gone, "--size", "8GiB"]);
    create(&node, "lost/a");
    let lost = attach(&node, "lost/a");
    node.connect("t").put(lost, 0, 0xB0);
    // Kill the node, so that no further data of `kept` is written to that device.
    node.crash();
    fs::remove_file(&path).unwrap();

    let node = dir.start();
    let fault = |name: &str| node.client.volume(name).unwrap().fault;
    assert!(fault("kept").is_some() && fault("lost/a").is_some());
    let (code, output) = node.cli(&["device", "remove", gone, "--yes"]);
    assert!(code == 3 && output.contains("missing") && output.contains("--force"), "{code} {output}");
    let (code, output) = node.cli(&["device", "remove", gone, "--force"]);
    assert!(code == 2 && output.contains("Data of groups kept, lost may be lost"), "{code} {output}");
    assert!(
        cli_ok(&node, &["device", "remove", gone, "--force", "--yes"]).contains(&format!("removed {gone}\n"))
    );
    wait_until("the remaining volume is offline", || fault("kept").is_none());
    node.connect("t").assert_has(1, 7, 0xA7);
    assert!(fault("lost/a").is_some());
    let (code, output) = node.cli(&["volume", "create", "lost/b", "--size", "64MiB"]);
    assert!(code != 0 && output.contains("the group is not open"), "{code} {output}");
    node.stop();
    let node = dir.start();
    assert!(node.client.volume("lost/a").unwrap().fault.is_some());

    // Only a salvage can show that nothing is left.
    node.await_remedy(&codes::data::GROUP_INCOMPLETE, 2).follow(&node, &[]);
    let remedy = node.await_remedy(&codes::data::GROUP_LOST, 1);
    cli_ok(&node, &["target", "detach", "t", "lost/a", "--yes"]);
    remedy.follow(&node, &[]);
    cli_ok(&node, &["status", "--watch", "--exit-code"]);
    node.connect("t").assert_has(1, 7, 0xA7);
}

/// Copies a control state file within the data directory, to back it up or restore it.
fn copy_state(dir: &NodeDir, from: &str, to: &str) {
    fs::copy(dir.data().join(from), dir.data().join(to)).unwrap();
}

fn is_older(node: &Node) -> bool {
    cli_ok(node, &["status"]).contains("device_ahead")
}

#[test]
fn shards_unknown_to_an_older_control_state_are_retained() {
    let dir = NodeDir::new();
    let node = start(&dir);
    add(&dir, &node, "disk1");
    add(&dir, &node, "disk2");
    cli_ok(&node, &["volume", "create", "db", "--size", "64MiB", "--replicas", "2", "--block-size", "4096"]);
    node.target("t", &["db"]);
    // Only sealed segments are encoded.
    let data = vec![0xA0; 32 * BLOCK];
    let mut host = Host::connect_for(&node.host("t"), data.len()).unwrap();
    for lba in (0..48 * MIB / BLOCK as u64).step_by(32) {
        let (status, _) =
            host.call(io::write(1, lba, 32, false), Data::ToController(data.len() as u32), &data);
        assert_eq!(status, Status::SUCCESS);
    }
    drop(host);
    node.stop();
    copy_state(&dir, "control.redb", "backup");

    let node = dir.start();
    cli_ok(&node, &["group", "set", "db", "--ec", "2+1"]);
    cli_ok(&node, &["group", "optimize", "db", "--watch"]);
    node.stop();

    copy_state(&dir, "backup", "control.redb");
    let node = dir.start();
    let remedy = node.await_remedy(&codes::devices::DEVICE_AHEAD, 1);
    node.stop();

    fs::rename(dir.data(), dir.path("older data")).unwrap();
    let entries =
        ["disk0", "disk1", "disk2"].map(|name| format!("[[device]]\npath = {:?}\n", dir.path(name)));
    fs::write(dir.config(), fs::read_to_string(dir.config()).unwrap() + &entries.concat()).unwrap();
    let mut command = dir.command();
    command.args(["--recover", "--yes"]);
    let node = dir.start_with(command);
    remedy.follow(&node, &[]);
    wait_until("the group is not served", || node.client.volume("db").unwrap().fault.is_none());
    node.connect("t").assert_has(1, 0, 0xA0);
}

#[test]
fn data_unknown_to_an_older_control_state_is_retained() {
    let dir = NodeDir::new();
    let node = start(&dir);
    create(&node, "vm/a");
    create(&node, "large");
    node.target("t", &["vm/a"]);
    node.connect("t").put(1, 0, 0xA0);
    node.stop();
    copy_state(&dir, "control.redb", "backup");

    let node = dir.start();
    let larger = UpdateVolumeRequest { size_bytes: Some(96 * MIB), ..UpdateVolumeRequest::default() };
    create(&node, "vm/b");
    create(&node, "b");
    node.client.update_volume("large", &larger).unwrap();
    for name in ["vm/b", "large", "b"] {
        attach(&node, name);
    }
    let mut host = node.connect("t");
    host.put(2, 1, 0xB1);
    host.put(3, 80 * MIB / BLOCK as u64, 0xC2);
    host.put(4, 2, 0xD3);
    cli_ok(&node, &["snapshot", "create", "vm@new"]);
    drop(host);
    node.stop();
    copy_state(&dir, "control.redb", "newest");

    copy_state(&dir, "backup", "control.redb");
    let node = dir.start();
    let remedy = node.await_remedy(&codes::devices::DEVICE_AHEAD, 2);
    assert!(node.client.volume("large").unwrap().fault.is_some());
    node.stop();

    // With the newest control state restored, nothing has been lost.
    copy_state(&dir, "newest", "control.redb");
    let node = dir.start();
    assert_eq!(node.findings(), []);
    let mut host = node.connect("t");
    for (nsid, lba, fill) in [(1, 0, 0xA0), (2, 1, 0xB1), (3, 80 * MIB / BLOCK as u64, 0xC2), (4, 2, 0xD3)] {
        host.assert_has(nsid, lba, fill);
    }
    drop(host);
    cli_ok(&node, &["snapshot", "show", "vm@new"]);
    node.stop();

    // The operator can also accept the older state.
    copy_state(&dir, "backup", "control.redb");
    let mut command = dir.command();
    command.arg("--drop-newer");
    let node = dir.start_with(command);
    remedy.follow(&node, &[]);
    node.connect("t").assert_has(1, 0, 0xA0);
    let volumes = cli_ok(&node, &["volume", "list"]);
    assert!(
        volumes.contains("vm/lost-found-") && cli_ok(&node, &["snapshot", "list"]).contains("vm@lost-found-")
    );
    assert_eq!(node.client.volume("large").unwrap().size_bytes, 96 * MIB);
}

/// Without the unknown device, the data on the other devices may be stale.
#[test]
fn a_control_state_that_lacks_a_device_serves_nothing() {
    let dir = NodeDir::new();
    let node = start(&dir);
    create(&node, "db");
    node.stop();
    copy_state(&dir, "control.redb", "backup");
    let node = dir.start();
    add(&dir, &node, "disk1");
    node.stop();
    copy_state(&dir, "control.redb", "newest");
    copy_state(&dir, "backup", "control.redb");
    let node = dir.start();
    assert!(is_older(&node) && node.client.volume("db").unwrap().fault.is_some());
    node.stop();
    copy_state(&dir, "newest", "control.redb");
    let node = dir.start();
    assert!(!is_older(&node));
    assert_eq!(node.client.volume("db").unwrap().fault, None);
}

#[test]
fn a_group_that_lacks_a_listed_volume_stays_closed_until_it_is_salvaged() {
    lose_a_listed_volume(&[]);
}

#[test]
fn a_group_that_lacks_a_listed_volume_stays_closed_after_a_recovery_too() {
    lose_a_listed_volume(&["--rebuild-quorum", "--yes"]);
}

/// The device loses the log record that has created a volume. No later record or checkpoint shows that. The node then
/// starts with `options`.
fn lose_a_listed_volume(options: &[&str]) {
    let dir = NodeDir::new();
    // A scrub pass ends with a checkpoint.
    let config = fs::read_to_string(dir.config()).unwrap();
    fs::write(dir.config(), format!("{config}[scrub]\nrate = \"0\"\n")).unwrap();
    let node = start(&dir);
    create(&node, "vm/a");
    node.target("t", &["vm/a"]);
    node.connect("t").put(1, 0, 0xA0);
    cli_ok(&node, &["group", "optimize", "vm", "--watch"]);
    let (disk, copy) = (dir.path("disk0"), dir.path("copy"));
    assert!(Command::new("cp").arg("--sparse=always").args([&disk, &copy]).status().unwrap().success());
    create(&node, "vm/b");
    node.crash();
    // The file keeps its identity, like a disk that has lost writes.
    assert!(Command::new("cp").arg("--sparse=always").args([&copy, &disk]).status().unwrap().success());

    let mut command = dir.command();
    command.args(options);
    let node = dir.start_with(command);
    let remedy = node.await_remedy(&codes::data::GROUP_INCOMPLETE, 2);
    assert!(remedy.finding.to_string().contains("include vm/b"), "{}", remedy.finding);
    assert!(node.client.volume("vm/a").unwrap().fault.is_some());
    remedy.follow(&node, &[]);
    wait_until("the group is not served", || node.client.volume("vm/a").unwrap().fault.is_none());
    node.stop();
    // The loss stays accepted.
    let node = dir.start();
    node.connect("t").assert_has(1, 0, 0xA0);
    assert!(node.client.volume("vm/b").unwrap().fault.is_some());
    node.await_remedy(&codes::data::VOLUME_LOST, 1).follow(&node, &[]);
    cli_ok(&node, &["status", "--watch", "--exit-code"]);
    node.connect("t").assert_has(1, 0, 0xA0);
}

#[test]
fn a_deleted_device_file_fails_and_its_data_can_be_moved() {
    let dir = NodeDir::new();
    let node = start(&dir);
    create(&node, "db");
    node.target("t", &["db"]);
    node.connect("t").put(1, 0, 0xA0);
    let path = dir.path("disk0");
    let path = path.to_str().unwrap();
    fs::remove_file(path).unwrap();
    node.await_finding(&codes::devices::DEVICE_FAILED);
    assert_rejected(&node, &["device", "add", path], "stays open");
    add(&dir, &node, "disk1");
    cli_ok(&node, &["device", "remove", path, "--yes", "--watch"]);
    node.stop();
    dir.start().connect("t").assert_has(1, 0, 0xA0);
}

#[test]
fn a_copy_that_replaced_a_renamed_device_file_is_used_only_when_accepted() {
    let dir = NodeDir::new();
    let node = start(&dir);
    create(&node, "db");
    node.target("t", &["db"]);
    node.connect("t").put(1, 0, 0xA0);
    let [disk, original] = ["disk0", "original"].map(|name| dir.path(name));
    fs::rename(&disk, &original).unwrap();
    assert!(Command::new("cp").arg("--sparse=always").args([&original, &disk]).status().unwrap().success());
    node.connect("t").put(1, 0, 0xB0);
    node.crash();

    let node = dir.start();
    node.await_finding(&codes::devices::DEVICE_UNCONFIRMED);
    fs::rename(&original, &disk).unwrap();
    cli_ok(&node, &["status", "--watch", "--exit-code"]);
    node.connect("t").assert_has(1, 0, 0xB0);
}

#[test]
fn a_copy_that_replaced_the_file_of_a_running_node_is_used_only_when_accepted() {
    let dir = NodeDir::new();
    let node = start(&dir);
    create(&node, "db");
    node.target("t", &["db"]);
    node.connect("t").put(1, 0, 0xA0);
    let disk = dir.path("disk0");
    let copy = dir.path("copy");
    assert!(Command::new("cp").arg("--sparse=always").args([&disk, &copy]).status().unwrap().success());
    // Only the original has this write.
    node.connect("t").put(1, 0, 0xB0);
    fs::rename(&copy, &disk).unwrap();
    let path = disk.to_str().unwrap();
    let state = |node: &Node| node.client.device(path).unwrap().state;
    wait_until("the device does not fail", || state(&node) == DeviceState::Failed);
    node.crash();

    let node = dir.start();
    let remedy = node.await_remedy(&codes::devices::DEVICE_UNCONFIRMED, 2);
    assert_eq!(state(&node), DeviceState::Failed);
    assert!(node.client.volume("db").unwrap().fault.is_some());
    remedy.follow(&node, &[("PATH", path)]);
    assert_eq!(state(&node), DeviceState::Active);
    wait_until("the copy is not used", || node.client.device(path).unwrap().fault.is_none());
}
