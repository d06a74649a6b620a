//! The storage below devices changes: the file system under a sparse file fills up, or a device grows.

use std::fs::{self, File};
use std::path::Path;
use std::time::Instant;

use ashlar_api::{CreateVolumeRequest, DeviceState, codes};
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;

use super::fixture::{DEVICE_BYTES, Fixture, TARGET, wait_for_devices};
use super::full_device::{Writer, is_full, write_retrying_on_full};
use crate::harness::node::{Node, NodeDir, TIMEOUT, cli_ok, volume};
use crate::harness::scratch_fs::ScratchFs;

/// Starts a node with its control state and `replicas` devices on `scratch`, and a volume.
fn start_on(scratch: &ScratchFs, dir: NodeDir, replicas: u8) -> (Fixture, Node) {
    dir.configure_data(&scratch.0.join("data"), &["127.0.0.1:0"], "127.0.0.1:0");
    let fixture = Fixture::with_disk(1, 1, dir, &scratch.0.join("disk0"));
    let node = fixture.start();
    wait_for_devices(&node, 1);
    if replicas > 1 {
        cli_ok(&node, &["device", "add", scratch.0.join("disk1").to_str().unwrap(), "--size", "1GiB"]);
    }
    let db = volume("db", Backing::Log { thick: false }, Some(DEVICE_BYTES));
    node.client.create_volume(&CreateVolumeRequest { replicas: Some(replicas), ..db }).unwrap();
    node.target(TARGET, &["db"]);
    (fixture, node)
}

/// Writes from MiB `from` on until the node reports that it is out of space. Returns the MiB that failed.
fn write_until_full(writer: &mut Writer, from: u64) -> u64 {
    let refused =
        (from..1024).map(|mib| (mib, writer.write(mib, 1))).find(|(_, status)| *status != Status::SUCCESS);
    let (mib, status) = refused.expect("the file system is smaller than the volume");
    assert!(is_full(status), "{status:?}");
    mib
}

/// Fills the file system with another file, optionally restarts the node, frees the space, and checks that
/// the node recovers.
fn assert_recovers(scratch: &ScratchFs, dir: NodeDir, replicas: u8, restarts: bool) {
    let (fixture, mut node) = start_on(scratch, dir, replicas);
    let mut writer = Writer::new(&node);
    (0..20).for_each(|mib| assert_eq!(writer.write(mib, 1), Status::SUCCESS));
    let filler = scratch.fill();
    node.wait_until("the warning precedes the first failed write", || {
        !node.await_finding(&codes::node::BACKING_SPACE_LOW).impact.is_empty()
    });
    let mut end = write_until_full(&mut writer, 20);
    if restarts {
        scratch.fill();
        node.crash();
        node = fixture.start();
        writer = Writer::new(&node);
        end = write_until_full(&mut writer, end);
    }
    (0..end).for_each(|mib| writer.verify(mib, 1));

    let remedy = node.await_remedy(&codes::node::BACKING_SPACE_LOW, 1);
    fs::remove_file(filler).unwrap();
    remedy.follow(&node, &[]);
    (end..end + 40)
        .for_each(|mib| write_retrying_on_full(&node, &mut writer, mib, 1, Instant::now() + TIMEOUT));
    (0..end + 40).for_each(|mib| writer.verify(mib, 1));
    let devices = node.client.devices().unwrap().devices;
    assert!(devices.iter().all(|device| device.state == DeviceState::Active && device.fault.is_none()));
    drop(writer);
    node.stop();
}

#[test]
fn recovers_from_full_ext4_across_restart() {
    let dir = NodeDir::new();
    let Some(scratch) = ScratchFs::ext4(dir.path("small"), 500) else { return };
    assert_recovers(&scratch, dir, 1, true);
}

#[test]
fn recovers_from_full_ext4_under_both_replicas() {
    let dir = NodeDir::new();
    let Some(scratch) = ScratchFs::ext4(dir.path("small"), 800) else { return };
    assert_recovers(&scratch, dir, 2, false);
}

/// tmpfs does not preallocate slots, so a write runs out of space and the group is reopened.
#[test]
fn recovers_from_full_tmpfs() {
    let dir = NodeDir::new();
    let Some(scratch) = ScratchFs::mount(dir.path("small"), "200m") else { return };
    assert_recovers(&scratch, dir, 1, false);
}

#[test]
fn host_writes_leave_space_for_the_control_state() {
    let dir = NodeDir::new();
    let Some(scratch) = ScratchFs::ext4(dir.path("small"), 200) else { return };
    let (_bench, node) = start_on(&scratch, dir, 1);
    write_until_full(&mut Writer::new(&node), 0);
    assert!(ashlar_runtime::free_bytes(&scratch.0).unwrap() > 2 << 20);
    cli_ok(&node, &["target", "detach", TARGET, "db"]);
    cli_ok(&node, &["volume", "delete", "db", "--yes"]);
    node.wait_until("the space is reclaimed", || {
        !node.findings().iter().any(|it| it.is(&codes::node::BACKING_SPACE_LOW))
    });
    node.stop();
}

#[test]
fn a_pass_through_image_on_a_full_ext4_recovers_with_and_without_direct_io() {
    // ext4 has no direct I/O when it journals data.
    for options in ["data=ordered", "data=journal"] {
        let dir = NodeDir::new();
        let Some(scratch) = ScratchFs::ext4_with(dir.path("small"), 64, options) else { return };
        let node = dir.start();
        node.image("image", &dir.image("small/image", DEVICE_BYTES));
        node.target(TARGET, &["image"]);
        let mut writer = Writer::new(&node);
        assert_eq!(writer.write(0, 1), Status::SUCCESS);
        let filler = scratch.fill();
        let end = write_until_full(&mut writer, 1);
        assert_eq!(node.connect(TARGET).flush(1), Status::SUCCESS, "{options}");
        fs::remove_file(filler).unwrap();
        write_retrying_on_full(&node, &mut writer, end, 1, Instant::now() + TIMEOUT);
        (0..=end).for_each(|mib| writer.verify(mib, 1));
        drop(writer);
        node.stop();
    }
}

fn set_len(path: &Path, size_bytes: u64) {
    File::options().write(true).open(path).unwrap().set_len(size_bytes).unwrap();
}

#[test]
fn grown_device_is_used_and_shrunk_device_is_rejected() {
    let fixture = Fixture::new(1, 512);
    let disk = fixture.dir.path("disk0");
    let device = |node: &Node| node.client.devices().unwrap().devices.remove(0);
    let wait_for_size = |node: &Node, size_bytes| {
        node.wait_until("the device has grown", || device(node).size_bytes == size_bytes);
        assert!(device(node).space.free_bytes.unwrap() > size_bytes - DEVICE_BYTES / 2);
    };
    let node = fixture.create();
    assert_eq!(Writer::new(&node).write(0, 1), Status::SUCCESS);
    let reserved_bytes = device(&node).space.reserved_bytes;
    set_len(&disk, 4 * DEVICE_BYTES);
    wait_for_size(&node, 4 * DEVICE_BYTES);
    assert!(device(&node).space.reserved_bytes > reserved_bytes);
    cli_ok(&node, &["volume", "create", "large", "--size", "2GiB", "--thick"]);
    cli_ok(&node, &["volume", "delete", "large", "--yes"]);
    node.crash();

    let config = fs::read_to_string(fixture.dir.config()).unwrap();
    fs::write(fixture.dir.config(), config.replace(&format!("\"{DEVICE_BYTES}\""), "\"6GiB\"")).unwrap();
    let node = fixture.start();
    wait_for_size(&node, 6 * DEVICE_BYTES);
    Writer::new(&node).verify(0, 1);
    node.stop();

    set_len(&disk, 5 * DEVICE_BYTES);
    let node = fixture.start();
    assert!(cli_ok(&node, &["status"]).contains("has shrunk"), "{}", node.log());
    node.stop();
    assert_eq!(fs::metadata(&disk).unwrap().len(), 5 * DEVICE_BYTES);
}
