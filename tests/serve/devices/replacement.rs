//! `ashlar device replace` and `ashlar device reopen`, and the prompts that state a loss of data.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::Command;

use ashlar_api::{DeviceState, Health, codes};
use ashlar_nvmeof::wire::Status;

use super::faults::LoopDevice;
use super::identity::{assert_filled, assert_rejected, configure, create_and_fill, fill, text};
use crate::harness::node::{Node, NodeDir, cli_ok, overwrite};

const GIB: u64 = 1 << 30;

fn first_page(path: &Path) -> [u8; 4096] {
    let mut page = [0; 4096];
    fs::File::open(path).unwrap().read_exact(&mut page).unwrap();
    page
}

fn states(node: &Node) -> Vec<DeviceState> {
    node.client.devices().unwrap().devices.iter().map(|device| device.state).collect()
}

fn create_mirror(node: &Node) {
    cli_ok(node, &["volume", "create", "db", "--size", "16MiB", "--replicas", "2", "--block-size", "4096"]);
    fill(node, &["db"]);
}

fn await_health(node: &Node) {
    node.wait_until("the replicas are rebuilt", || node.client.status().unwrap().health == Health::Ok);
}

#[test]
fn a_healthy_disk_is_replaced_and_stays_out() {
    let dir = NodeDir::new();
    let old = dir.path("old");
    let new = dir.image("new", GIB);
    overwrite(&new, &[7; 4096]);
    configure(&dir, &[&old]);
    let node = dir.start();
    create_and_fill(&node);
    let replace =
        |options: &[&'static str]| [&["device", "replace", text(&old), text(&new)], options].concat();
    assert_rejected(&node, &replace(&[]), "volumes stay online. No data will be lost.");
    assert_rejected(&node, &replace(&["--yes"]), "--force erases it");
    assert_rejected(&node, &replace(&["--force"]), "All data on the disk will be lost");
    assert_rejected(&node, &["device", "add", text(&new), "--force"], "its contents are unknown");
    assert_rejected(&node, &["device", "add", text(&old), "--force"], "is never erased");
    assert_rejected(
        &node,
        &["device", "replace", text(&old), text(&old), "--force", "--yes"],
        "still the old disk",
    );
    let small = dir.image("small", 16 << 20);
    assert_rejected(&node, &["device", "replace", text(&old), text(&small), "--yes"], "use a larger disk");
    cli_ok(&node, &replace(&["--force", "--yes", "--dry-run"]));
    assert_eq!((states(&node), first_page(&new)), (vec![DeviceState::Active], [7; 4096]));

    for _ in 0..2 {
        cli_ok(&node, &replace(&["--force", "--yes", "--watch"]));
    }
    node.stop();
    let node = dir.start();
    let remedy = node.await_remedy(&codes::devices::DEVICE_NOT_ADDED, 2);
    configure(&dir, &[&new]);
    node.signal("HUP");
    remedy.follow(&node, &[]);
    assert_eq!(node.client.device(text(&new)).unwrap().state, DeviceState::Active);
    assert_eq!(states(&node).len(), 1);
    assert_filled(&node, 1);
}

#[test]
fn a_failed_disk_that_is_still_open_is_replaced_at_its_own_path() {
    let dir = NodeDir::new();
    let path = dir.path("disk");
    configure(&dir, &[&path]);
    let node = dir.start();
    create_and_fill(&node);
    fs::rename(dir.image("blank", GIB), &path).unwrap();
    node.await_remedy(&codes::devices::DEVICE_FAILED, 1).follow(&node, &[("NEW_DISK", text(&path))]);
    node.stop();
    let node = dir.start();
    assert_eq!(states(&node), [DeviceState::Active]);
    assert_filled(&node, 1);
}

#[test]
fn the_only_replica_is_abandoned_only_if_its_loss_is_accepted() {
    let dir = NodeDir::new();
    let path = dir.path("disk");
    configure(&dir, &[&path]);
    let node = dir.start();
    create_and_fill(&node);
    node.stop();
    fs::rename(dir.image("blank", GIB), &path).unwrap();
    let node = dir.start();
    let disk = text(&path);
    let loss = "Data of group db will be lost";
    assert_rejected(&node, &["device", "reopen", disk, "--path", disk], "is not this device");
    assert_rejected(&node, &["device", "remove", disk, "--force"], loss);
    assert_rejected(&node, &["device", "replace", disk, disk, "--force", "--yes"], loss);
    assert_rejected(&node, &["device", "replace", disk, disk, "--accept-loss"], loss);
    assert_eq!((states(&node), first_page(&path)), (vec![DeviceState::Active], [0; 4096]));
    cli_ok(&node, &["device", "replace", disk, disk, "--accept-loss", "--yes"]);
    assert_eq!(node.client.device(disk).unwrap().fault, None);
}

#[test]
fn a_path_of_two_devices_is_refused() {
    let dir = NodeDir::new();
    let path = dir.path("disk");
    configure(&dir, &[&path, &dir.path("other")]);
    let node = dir.start();
    create_mirror(&node);
    let disk = text(&path);
    let old = node.client.device(disk).unwrap().id.to_string();
    node.stop();
    fs::rename(dir.image("blank", GIB), &path).unwrap();
    let node = dir.start();
    cli_ok(&node, &["device", "add", disk]);
    assert_rejected(&node, &["device", "remove", disk, "--force", "--yes"], &old);
    assert_rejected(&node, &["device", "replace", disk, disk, "--yes"], &old);
    assert_rejected(&node, &["device", "replace", &old, disk, "--yes"], "may hold data");
    assert_eq!(states(&node), [DeviceState::Active; 3]);
    assert_filled(&node, 1);
    assert_rejected(&node, &["device", "remove", &old, "--force"], "No data will be lost");
    cli_ok(&node, &["device", "replace", &old, disk, "--force", "--yes"]);
    await_health(&node);
    assert_filled(&node, 1);
}

/// Linux sets the capacity of a disk to 0 when its controller dies. Writes then fail with `ENOSPC`.
#[test]
fn a_disk_without_capacity_is_dead_and_not_full() {
    let dir = NodeDir::new();
    let backing = dir.image("backing", GIB);
    let Some(disk) = LoopDevice::over(&dir, &backing) else { return };
    configure(&dir, &[&dir.path("other")]);
    let node = dir.start();
    cli_ok(&node, &["device", "add", text(&disk.0)]);
    create_mirror(&node);
    assert_rejected(&node, &["device", "remove", text(&disk.0), "--force"], "will be drained");
    // A write between the two steps extends the file again, and the node must not see a disk that has merely shrunk.
    node.signal("STOP");
    let size_path = format!("/sys/block/{}/size", disk.0.file_name().unwrap().display());
    node.wait_until("the disk has no capacity", || {
        fs::File::create(&backing).unwrap();
        assert!(Command::new("losetup").arg("--set-capacity").arg(&disk.0).status().unwrap().success());
        fs::read_to_string(&size_path).unwrap().trim() == "0"
    });
    node.signal("CONT");
    assert_eq!(node.connect("t").write(1, 1, &[9; 4096]), Status::SUCCESS);
    let remedy = node.await_remedy(&codes::devices::DEVICE_MISSING, 2);
    remedy.follow(&node, &[("NEW_DISK", text(&dir.image("new", GIB)))]);
    await_health(&node);
    assert_filled(&node, 1);
    assert_eq!(node.connect("t").read(1, 1, 4096), [9; 4096]);
}
