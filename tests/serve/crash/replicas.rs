//! A group with two replicas on two devices, one of which goes missing, returns with stale data, or fails
//! under load.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use ashlar_api::{CheckRequest, CreateVolumeRequest, DeviceState, Health, OperationState, codes};
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;

use super::fixture::{DEVICE_BYTES, Fixture, TARGET, wait_for_devices};
use super::model::BLOCK_BYTES;
use crate::harness::binary;
use crate::harness::node::{Host, Node, TRANSFER_BYTES, volume};
use crate::harness::scratch_fs::{ScratchFs, set_failing};

/// Volume size in blocks: 8 MiB.
const BLOCKS: u64 = 2048;

/// Timeout for a rebuild to start and to finish.
const REBUILD_MAX: Duration = Duration::from_secs(60);

/// Creates a fixture with an additional device at `second`.
fn fixture(seed: u64, second: &Path) -> Fixture {
    let fixture = Fixture::new(seed, BLOCKS).with_checkpoints_of(1 << 20);
    let text = fs::read_to_string(fixture.dir.config()).unwrap();
    let device = format!("[[device]]\nfile = {second:?}\nsize = \"{DEVICE_BYTES}\"\n");
    fs::write(fixture.dir.config(), text + &device).unwrap();
    fixture
}

fn create(fixture: &Fixture) -> Node {
    let node = fixture.start();
    wait_for_devices(&node, 2);
    let size_bytes = BLOCKS * BLOCK_BYTES as u64;
    let log = volume("db", Backing::Log { thick: false }, Some(size_bytes));
    let request = CreateVolumeRequest { replicas: Some(2), ..log };
    node.client.create_volume(&request).unwrap();
    node.target(TARGET, &["db"]);
    // The first write puts the group on the devices.
    assert_eq!(node.connect(TARGET).write(1, 0, &[0; 512]), Status::SUCCESS);
    node
}

fn is_degraded(node: &Node) -> bool {
    node.client.group("db").unwrap().health != Health::Ok
}

fn until(node: &Node, what: &str, is_so: impl Fn() -> bool) {
    let end = Instant::now() + REBUILD_MAX;
    while !is_so() {
        let findings = node.client.status().map(|status| status.findings);
        assert!(Instant::now() < end, "{what}: {findings:?}\n{:?}\n{}", node.client.operations(), node.log());
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Waits until all data has two replicas again.
fn wait_until_rebuilt(node: &Node) {
    until(node, "the replicas were not rebuilt", || !is_degraded(node));
    until(node, "the operation did not finish", || {
        let operations = node.client.operations().unwrap().operations;
        let rebuilds: Vec<_> = operations
            .iter()
            .filter(|operation| operation.description == "rebuild missing replicas")
            .collect();
        !rebuilds.is_empty() && rebuilds.iter().all(|rebuild| rebuild.state == OperationState::Done)
    });
}

/// Checks `devices` of the stopped node, using its control state. Returns the exit code and stdout.
fn offline_check(fixture: &Fixture, devices: &[&Path]) -> (i32, String) {
    let mut command = Command::new(binary::path());
    command.args(["debug", "check", "--data"]).arg(fixture.dir.data()).arg("--device").args(devices);
    let output = command.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a load for a while, then kills the node.
fn load_and_kill(fixture: &mut Fixture, node: Node) {
    let load = fixture.load(&node);
    load.wait_for(200);
    node.crash();
    load.join();
}

#[test]
fn missing_replica_is_tolerated_and_its_stale_data_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let (second, moved) = (dir.path().join("disk1"), dir.path().join("away"));
    let mut fixture = fixture(41, &second);
    let (first, first_moved) = (fixture.dir.path("disk0"), fixture.dir.path("away"));
    let node = create(&fixture);
    let (code, output) = node.cli(&["group", "show", "db"]);
    assert!(code == 0 && output.contains("Replicas     2 on test;"), "{output}");
    load_and_kill(&mut fixture, node);

    // Without the second device, all data is readable and writes continue.
    fs::rename(&second, &moved).unwrap();
    let node = fixture.start();
    fixture.verify(&node);
    assert!(is_degraded(&node));
    assert_eq!(node.client.group("db").unwrap().health, Health::Degraded);
    assert_eq!(node.client.status().unwrap().health, Health::Degraded);
    let (_, output) = node.cli(&["group", "list"]);
    assert!(output.contains("degraded"), "{output}");
    let (code, output) = node.cli(&["group", "set", "db", "--replicas", "1", "--yes"]);
    assert!(code != 0 && output.contains("a device is missing"), "{output}");
    load_and_kill(&mut fixture, node);
    let node = fixture.start();
    fixture.verify(&node);

    // The second device is now stale. It is rebuilt while hosts write.
    node.crash();
    fs::rename(&moved, &second).unwrap();
    let (code, output) = offline_check(&fixture, &[&first, &second]);
    assert!(code == 0 && output.contains("no corruption found"), "{code} {output}");
    let node = fixture.start();
    // A fast host would overwrite all data before the rebuild has begun.
    until(&node, "the rebuild did not begin", || !node.client.operations().unwrap().operations.is_empty());
    let load = fixture.load(&node);
    load.wait_for(200);
    wait_until_rebuilt(&node);
    load.end();
    fixture.verify(&node);
    node.crash();

    // The first device is no longer needed.
    fs::rename(&first, &first_moved).unwrap();
    let node = fixture.start();
    fixture.verify(&node);
    assert!(is_degraded(&node));
    load_and_kill(&mut fixture, node);

    // With the second device missing and the first one back, stale data must not be served.
    fs::rename(&first_moved, &first).unwrap();
    fs::rename(&second, &moved).unwrap();
    let node = fixture.start();
    let fault = node.client.volume("db").unwrap().fault;
    assert!(fault.is_some(), "{}", node.log());
    assert_eq!(node.client.group("db").unwrap().health, Health::Unavailable);
    let status = node.client.status().unwrap();
    assert_eq!(status.health, Health::Unavailable);
    assert!(node.diagnosis().contains("Group db is unavailable"), "{status:?}");
    node.stop();
    let (code, output) = offline_check(&fixture, &[&first]);
    // The first device lacks the newest checkpoint, or only a log segment if no checkpoint was written without it. The
    // latter is usual for a binary without the feature `testing`, which ignores the fixture's checkpoint interval.
    let names_the_gap =
        output.contains("was committed") || output.contains("no available device has segment");
    assert!(code == 1 && names_the_gap, "{code} {output}");
    fs::rename(&moved, &second).unwrap();
    let node = fixture.start();
    fixture.verify(&node);
    wait_until_rebuilt(&node);
    fixture.verify(&node);
    node.stop();
}

#[test]
fn a_missing_device_rejoins_under_load_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (second, moved) = (dir.path().join("disk1"), dir.path().join("away"));
    let mut fixture = fixture(48, &second);
    let node = create(&fixture);
    load_and_kill(&mut fixture, node);

    fs::rename(&second, &moved).unwrap();
    let node = fixture.start();
    fixture.verify(&node);
    let load = fixture.load(&node);
    load.wait_for(200);
    assert!(is_degraded(&node));
    fs::rename(&moved, &second).unwrap();
    wait_until_rebuilt(&node);
    load.end();
    assert_eq!(node.client.status().unwrap().health, Health::Ok);
    node.crash();

    fs::rename(fixture.dir.path("disk0"), fixture.dir.path("away")).unwrap();
    let node = fixture.start();
    fixture.verify(&node);
    node.stop();
}

#[test]
fn io_continues_when_a_device_fails_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let Some(scratch) = ScratchFs::ext4(dir.path().join("small"), 1200) else { return };
    let second = scratch.0.join("disk1");
    let mut fixture = fixture(43, &second);
    let node = create(&fixture);
    let load = fixture.load(&node);
    load.wait_for(100);
    set_failing(&second, true);
    let failed = || {
        let devices = node.client.devices().unwrap().devices;
        devices.iter().any(|device| device.state == DeviceState::Failed && device.fault.is_some())
    };
    let end = Instant::now() + REBUILD_MAX;
    while !failed() {
        assert!(Instant::now() < end, "the device does not fail: {}", node.log());
        std::thread::sleep(Duration::from_millis(50));
    }
    // Replace the failed device with a third one.
    assert!(is_degraded(&node));
    load.wait_for(100);
    let third = dir.path().join("disk2");
    let (code, output) = node.cli(&["device", "add", third.to_str().unwrap(), "--size", "1GiB"]);
    assert_eq!(code, 0, "{output}");
    wait_until_rebuilt(&node);
    load.end();
    fixture.verify(&node);
    node.crash();
    let first = fixture.dir.path("disk0");
    fs::rename(&first, fixture.dir.path("away")).unwrap();
    let node = fixture.start();
    fixture.verify(&node);
    node.stop();
}

/// Makes all writes of the control state on `control` fail, or succeed again. A full disk would not suffice, because
/// the file has a reserve.
fn set_unwritable(control: &ScratchFs, is_unwritable: bool) {
    set_failing(&control.0.join("control.redb"), is_unwritable);
}

/// The control state must record that a log drops a device before the log continues. If the control state
/// stays unwritable, host writes fail, but only until it is writable again.
#[test]
fn writes_resume_when_the_control_state_is_writable() {
    const PIECES: u64 = BLOCKS * BLOCK_BYTES as u64 / TRANSFER_BYTES as u64;
    const SECTORS: u32 = TRANSFER_BYTES as u32 / 512;
    let dir = tempfile::tempdir().unwrap();
    let Some(scratch) = ScratchFs::ext4(dir.path().join("small"), 1200) else { return };
    let fixture = fixture(45, &scratch.0.join("disk1"));
    let control = ScratchFs::ext4(fixture.dir.data(), 64).expect("the first mount succeeded");
    let node = create(&fixture);
    // A group's first write changes the control state, too.
    let block = vec![0; node.client.volume("db").unwrap().block_size_bytes as usize];
    assert_eq!(node.connect(TARGET).write(1, 0, &block), Status::SUCCESS);
    set_unwritable(&control, true);
    set_failing(&scratch.0.join("disk1"), true);
    let write = |host: &mut Host, piece: u64, byte: u8| {
        let write = io::write(1, piece * u64::from(SECTORS), SECTORS, false);
        host.call(write, Data::ToController(TRANSFER_BYTES as u32), &[byte; TRANSFER_BYTES]).0
    };
    let is_there = |host: &mut Host, piece: u64, byte: u8| {
        let read = io::read(1, piece * u64::from(SECTORS), SECTORS);
        host.call(read, Data::FromController(TRANSFER_BYTES as u32), &[])
            == (Status::SUCCESS, vec![byte; TRANSFER_BYTES])
    };
    let (mut host, mut held) = (node.connect(TARGET), vec![0; PIECES as usize]);
    let failed = (0..100 * PIECES).find(|number| {
        let (piece, byte) = (number % PIECES, (number / PIECES) as u8 + 1);
        let is_written = write(&mut host, piece, byte) == Status::SUCCESS;
        if is_written {
            held[piece as usize] = byte;
        }
        !is_written
    });
    let failed = failed.expect("the device does not fail") % PIECES;
    let remedy = node.await_remedy(&codes::node::STATE_COMMIT_FAILED, 1);
    // Existing data stays readable, because the group is not closed until it can be reopened.
    let other = (failed + 1) % PIECES;
    assert!(is_there(&mut host, other, held[other as usize]), "{}", node.log());
    assert!(!node.log().contains("closing group"), "{}", node.log());

    set_unwritable(&control, false);
    node.wait_until("writes resume", || write(&mut node.connect(TARGET), failed, 255) == Status::SUCCESS);
    held[failed as usize] = 255;
    remedy.follow(&node, &[]);
    let mut host = node.connect(TARGET);
    for (piece, byte) in (0..).zip(held) {
        assert!(is_there(&mut host, piece, byte), "piece {piece}: {}", node.log());
    }
    drop(host);
    node.stop();
}

/// Neither shutdown nor startup waits for the control state to become writable. Each group is served as soon
/// as it is.
#[test]
fn groups_that_fail_to_open_at_startup_are_retried() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = fixture(46, &dir.path().join("disk1"));
    let Some(control) = ScratchFs::ext4(fixture.dir.data(), 64) else { return };
    let node = create(&fixture);
    let names = ["db", "b", "c", "d", "e", "f"];
    for name in &names[1..] {
        let log = volume(name, Backing::Log { thick: false }, Some(1 << 20));
        node.client.create_volume(&CreateVolumeRequest { replicas: Some(2), ..log }).unwrap();
        // This puts the group on the devices.
        assert_eq!(node.cli(&["snapshot", "create", &format!("{name}@a")]).0, 0);
    }
    let block = [46; BLOCK_BYTES];
    let block_bytes = node.client.volume("db").unwrap().block_size_bytes as usize;
    assert_eq!(node.connect(TARGET).write(1, 0, &block[..block_bytes]), Status::SUCCESS);
    set_unwritable(&control, true);
    node.stop();

    let node = fixture.start();
    let is_served = |name: &&str| node.client.volume(name).unwrap().fault.is_none();
    assert!(!names.iter().any(&is_served), "{}", node.log());
    set_unwritable(&control, false);
    node.wait_until("all volumes are online", || names.iter().all(&is_served));
    assert_eq!(node.connect(TARGET).read(1, 0, block_bytes as u32), block[..block_bytes]);
    node.stop();
}

/// While the control state lists an operation as running, no other operation of that kind can start.
#[test]
fn operation_completes_once_its_result_can_be_persisted() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = fixture(47, &dir.path().join("disk1"));
    let Some(control) = ScratchFs::ext4(fixture.dir.data(), 64) else { return };
    let node = create(&fixture);
    let size_bytes = 256 << 20;
    let log = volume("large", Backing::Log { thick: false }, Some(size_bytes));
    node.client.create_volume(&CreateVolumeRequest { replicas: Some(2), ..log }).unwrap();
    node.target("other", &["large"]);
    let mut host = node.connect("other");
    for at in (0..size_bytes).step_by(TRANSFER_BYTES) {
        let write = io::write(1, at / 512, TRANSFER_BYTES as u32 / 512, false);
        let data = [(at >> 16) as u8 | 1; TRANSFER_BYTES];
        assert_eq!(host.call(write, Data::ToController(TRANSFER_BYTES as u32), &data).0, Status::SUCCESS);
    }
    drop(host);
    let state = |id: u64| node.client.operation(id).unwrap().state;
    // The rate-limited check takes a while. Retry if it finishes before the control state becomes unwritable.
    let check = std::iter::repeat_with(|| {
        // Starting an operation is itself a change, so it must precede the fault.
        let check = node.client.start_check(&CheckRequest::default()).unwrap().id;
        set_unwritable(&control, true);
        if state(check) == OperationState::Running {
            return Some(check);
        }
        set_unwritable(&control, false);
        None
    })
    .take(20)
    .flatten()
    .next()
    .expect("the control state fails before the check finishes");
    node.wait_until("its completion fails to persist", || {
        node.log().contains("cannot record the end of an operation")
    });
    assert_eq!(state(check), OperationState::Running);
    set_unwritable(&control, false);
    node.wait_until("the operation finishes", || state(check) != OperationState::Running);
    node.stop();
}

#[test]
fn replica_count_requires_as_many_devices() {
    let fixture = Fixture::new(44, BLOCKS);
    let node = fixture.start();
    wait_for_devices(&node, 1);
    let (code, output) = node.cli(&["volume", "create", "db", "--size", "1GiB", "--replicas", "2"]);
    assert!(code == 4 && output.contains("2 requested, 1 available"), "{output}");
    let (code, output) = node.cli(&["volume", "create", "db", "--size", "1GiB", "--replicas", "5"]);
    assert_eq!(code, 2, "{output}");
    let (code, output) = node.cli(&["volume", "create", "db", "--size", "1GiB"]);
    assert_eq!(code, 0, "{output}");
    let (code, output) = node.cli(&["volume", "create", "db/more", "--size", "1GiB", "--replicas", "2"]);
    assert!(code == 4 && output.contains("group db has a replica count of 1"), "{output}");
    node.stop();
}
