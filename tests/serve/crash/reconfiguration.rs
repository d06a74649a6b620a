//! Adding, removing and losing devices, switching compression, and clean shutdown, all under load.

use std::time::{Duration, Instant};

use ashlar_api::{AddDeviceRequest, UpdateGroupRequest};
use ashlar_nvmeof::wire::Status;
use ashlar_state::Compression;

use super::fixture::{DEVICE_BYTES, Fixture, Killer, TARGET};
use super::model::BLOCK_BYTES;
use crate::harness::node::{Node, TIMEOUT};

const BLOCKS: u64 = 2048;

/// Number of kills while a device is being added. `ADDING_MS` is the approximate duration of the addition.
const KILLS: u32 = 6;
const ADDING_MS: u64 = 60;

/// Returns the number of log entries that each recovered lane replayed, according to the node's log.
fn replayed(node: &Node) -> Vec<u64> {
    let log = node.log();
    let lines = log.lines().filter(|line| line.contains("recovered lane"));
    let number = |line: &str| line.split_once("replayed=").unwrap().1.trim().parse().unwrap();
    lines.map(number).collect()
}

#[test]
fn clean_shutdown_under_load_leaves_nothing_to_replay() {
    let mut fixture = Fixture::new(3, BLOCKS);
    let node = fixture.create();
    let load = fixture.load(&node);
    load.wait_for(300);
    node.stop();
    load.join();
    let node = fixture.start();
    assert_eq!(replayed(&node), [0]);
    fixture.verify(&node);
    // For comparison, kill the node to show that the count is reported.
    let load = fixture.load(&node);
    load.wait_for(100);
    node.crash();
    load.join();
    let node = fixture.start();
    assert!(replayed(&node)[0] > 0, "{}", node.log());
    fixture.verify(&node);
    node.stop();
}

#[test]
fn volume_is_faulted_until_its_missing_device_returns() {
    let mut fixture = Fixture::new(4, BLOCKS);
    let node = fixture.create();
    let image = fixture.dir.image("other.raw", 1 << 20);
    let other_block = node.image("other", &image).block_size_bytes;
    node.target("else", &["other"]);
    let load = fixture.load(&node);
    load.wait_for(100);
    node.crash();
    load.join();
    let (disk, moved) = (fixture.dir.path("disk0"), fixture.dir.path("away"));
    std::fs::rename(&disk, &moved).unwrap();

    let mut node = fixture.start();
    let output = node.diagnosis();
    assert!(output.contains("db") && output.contains("disk0"), "{output}");
    let (code, shown) = node.cli(&["status"]);
    assert!(code == 0 && shown.contains("disk0"), "{shown}");
    assert!(node.client.volume("db").unwrap().fault.is_some());
    let mut host = node.connect("else");
    assert_eq!(host.write(1, 0, &vec![7; other_block as usize]), Status::SUCCESS);
    assert_eq!(host.read(1, 0, other_block), vec![7; other_block as usize]);
    assert_eq!(node.connect(TARGET).flush(1), Status::ANA_INACCESSIBLE);
    assert!(!disk.exists(), "the file was recreated");
    // Adding a volume to the group would require recreating the group.
    for thick in [&[][..], &["--thick"]] {
        let create = [&["volume", "create", "new", "--group", "db", "--size", "8MiB"][..], thick].concat();
        let (code, output) = node.cli(&create);
        assert!(code != 0 && output.contains("the group is not open"), "{output}");
    }
    drop(host);
    node.assert_running();
    node.stop();

    std::fs::rename(&moved, &disk).unwrap();
    let node = fixture.start();
    assert_eq!(node.client.volume("db").unwrap().fault, None);
    fixture.verify(&node);
    node.stop();
}

#[test]
fn device_removal_under_load() {
    let mut fixture = Fixture::new(5, BLOCKS);
    let node = fixture.create();
    let load = fixture.load(&node);
    load.wait_for(300);
    let second = fixture.dir.path("disk1");
    let path = second.to_str().unwrap().to_owned();
    node.client
        .add_device(&AddDeviceRequest { path, size_bytes: Some(DEVICE_BYTES), ..Default::default() })
        .unwrap();
    let (expected, created) = fixture.snapshot(&node, "db@two");
    assert!(created);
    load.wait_for(600);
    let first = fixture.dir.path("disk0");
    let (code, output) = node.cli(&["device", "remove", first.to_str().unwrap(), "--yes", "--watch"]);
    assert_eq!(code, 0, "{output}\n{}", node.log());
    let devices = node.client.devices().unwrap().devices;
    let removed = devices.iter().find(|device| device.path == first.to_str().unwrap());
    assert!(removed.is_none_or(|device| format!("{:?}", device.state) == "Removed"), "{devices:?}");
    load.wait_for(900);
    assert!(load.end() >= 900);
    fixture.verify(&node);
    // The removed device's data is no longer needed.
    node.crash();
    std::fs::remove_file(&first).unwrap();
    let node = fixture.start();
    fixture.verify(&node);
    fixture.verify_snapshot(&node, "db@two", &expected);
    assert!(!first.exists(), "the device was recreated");
    node.stop();
}

/// Until the control state records a device, recovery knows nothing about the data on it.
#[test]
fn kill_during_device_add_loses_no_data() {
    let mut fixture = Fixture::new(8, BLOCKS).with_checkpoints_of(256 << 10);
    let mut node = fixture.create();
    for round in 0..KILLS {
        let load = fixture.load(&node);
        load.wait_for(200);
        let path = fixture.dir.path(&format!("more{round}")).to_str().unwrap().to_owned();
        let killer = Killer::after(&node, Duration::from_millis(fixture.random.between(0, ADDING_MS)));
        // The outcome is unknown: the device may or may not have been added.
        let request = AddDeviceRequest { path, size_bytes: Some(DEVICE_BYTES), ..Default::default() };
        let _ = node.client.add_device(&request);
        killer.join();
        node.crash();
        load.join();
        node = fixture.start();
        fixture.verify(&node);
        // If it was not added, a retry must succeed.
        if !node.client.devices().unwrap().devices.iter().any(|device| device.path == request.path) {
            node.client.add_device(&request).unwrap();
        }
    }
    node.stop();
}

#[test]
fn compression_is_switched_under_load() {
    let mut fixture = Fixture::new(6, BLOCKS).with_checkpoints_of(1 << 20);
    let mut node = fixture.create();
    for (round, compression) in
        [Compression::Lz4, Compression::None, Compression::Zstd].into_iter().enumerate()
    {
        let load = fixture.load(&node);
        load.wait_for(150);
        let request = UpdateGroupRequest { compression: Some(compression), ..Default::default() };
        node.client.update_group("db", &request).unwrap();
        load.wait_for(300);
        if round == 1 {
            load.end();
            fixture.verify(&node);
        }
        node.crash();
        node = fixture.start();
        assert_eq!(node.client.group("db").unwrap().compression, compression);
        fixture.verify(&node);
    }
    // Compression is in effect: uniform data takes almost no space.
    let stored = |node: &Node| node.client.volume("db").unwrap().space.stored_bytes.unwrap();
    let mut host = node.connect(TARGET);
    let compressible = vec![0x42; 8 * BLOCK_BYTES];
    for block in (0..BLOCKS).step_by(8) {
        let write = ashlar_load::client::io::write(1, block * 8, 64, false);
        let data = ashlar_load::client::Data::ToController(compressible.len() as u32);
        assert_eq!(host.call(write, data, &compressible).0, Status::SUCCESS);
    }
    let deadline = Instant::now() + TIMEOUT;
    while stored(&node) > BLOCKS * BLOCK_BYTES as u64 / 4 {
        assert!(Instant::now() < deadline, "{} bytes are stored", stored(&node));
        std::thread::sleep(Duration::from_millis(20));
    }
    node.stop();
}
