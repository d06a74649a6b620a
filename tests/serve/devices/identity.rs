//! Disks are recognised by identity, not by path. Configured disks that appear late are picked up.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use ashlar_api::{Backing, Phase, codes};
use ashlar_client::Client;
use ashlar_client::credentials::Credentials;
use ashlar_engine::format::store::{DeviceSecret, Superblock};
use ashlar_nvmeof::wire::Status;

use super::faults::LoopDevice;
use crate::harness::node::{Node, NodeDir, cli_ok, overwrite, volume};
use crate::harness::slots::superblock_of;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

pub(super) fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn swap(one: &Path, other: &Path) {
    let between = one.with_extension("swap");
    for (from, to) in [(one, &*between), (other, one), (&*between, other)] {
        fs::rename(from, to).unwrap();
    }
}

pub(super) fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("--sparse=always").args([from, to]).status().unwrap().success());
}

/// Writes a configuration with a `[[device]]` file of 1 GiB for each of `files`.
pub(super) fn configure(dir: &NodeDir, files: &[&Path]) {
    dir.configure(&["127.0.0.1:0"], "127.0.0.1:0");
    let entries = files.iter().map(|file| format!("[[device]]\nfile = {file:?}\nsize = \"1GiB\"\n"));
    let text = fs::read_to_string(dir.config()).unwrap() + &entries.collect::<String>();
    fs::write(dir.config(), text).unwrap();
}

/// Attaches `volumes` to target `t`, and fills the first block of each with its namespace id.
pub(super) fn fill(node: &Node, volumes: &[&str]) {
    node.target("t", volumes);
    let mut host = node.connect("t");
    for nsid in 1..=volumes.len() as u32 {
        let block_bytes = host.controller.namespace(nsid).unwrap().block_bytes;
        assert_eq!(host.write(nsid, 0, &vec![nsid as u8; block_bytes as usize]), Status::SUCCESS);
    }
}

pub(super) fn create_and_fill(node: &Node) {
    node.client.create_volume(&volume("db", Backing::Log { thick: false }, Some(MIB))).unwrap();
    fill(node, &["db"]);
}

/// Waits until the first `count` namespaces are served, and checks what [`fill`] wrote.
#[track_caller]
pub(super) fn assert_filled(node: &Node, count: u32) {
    for nsid in 1..=count {
        node.wait_until("the volume is online", || node.connect("t").flush(nsid) == Status::SUCCESS);
        let mut host = node.connect("t");
        let block_bytes = host.controller.namespace(nsid).unwrap().block_bytes;
        assert_eq!(host.read(nsid, 0, block_bytes), vec![nsid as u8; block_bytes as usize]);
    }
}

fn warnings(node: &Node) -> String {
    node.findings().iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

#[track_caller]
pub(super) fn assert_rejected(node: &Node, arguments: &[&str], cause: &str) {
    let (code, output) = node.cli(arguments);
    assert!(code != 0 && output.contains(cause), "{arguments:?}: {code}: {output}");
}

#[test]
fn devices_and_images_are_found_after_swapping_paths() {
    let dir = NodeDir::new();
    let [a, b] = ["a", "b"].map(|name| dir.path(name));
    let [c, d] = ["c", "d"].map(|name| dir.image(name, MIB));
    configure(&dir, &[&a, &b]);
    let node = dir.start();
    let first = node.client.device(text(&a)).unwrap().id;
    node.client.create_volume(&volume("db", Backing::Log { thick: false }, Some(MIB))).unwrap();
    node.image("c", &c);
    node.image("d", &d);
    fill(&node, &["db", "c", "d"]);
    node.stop();
    for (one, other) in [(&a, &b), (&c, &d), (&a, &c)] {
        swap(one, other);
    }
    let node = dir.start();
    assert_eq!(warnings(&node), "");
    assert_filled(&node, 3);
    assert_eq!(node.client.device(text(&b)).unwrap().id, first);
    assert_eq!(node.client.volume("d").unwrap().backing, Backing::Image { path: text(&a).into() });
}

#[test]
fn block_devices_are_found_under_new_kernel_names() {
    let dir = NodeDir::new();
    let files = [dir.image("device", GIB), dir.image("image", MIB)];
    let attach = || Some([LoopDevice::over(&dir, &files[0])?, LoopDevice::over(&dir, &files[1])?]);
    let Some(before) = attach() else { return };
    let node = dir.start();
    cli_ok(&node, &["device", "add", text(&before[0].0)]);
    node.client.create_volume(&volume("db", Backing::Log { thick: false }, Some(MIB))).unwrap();
    node.image("lab", &before[1].0);
    fill(&node, &["db", "lab"]);
    node.stop();
    let after = attach().unwrap();
    drop(before);
    let node = dir.start();
    assert_filled(&node, 2);
    node.stop();
    // They are absent at startup, and appear later.
    drop(after);
    let node = dir.start();
    let _later = attach().unwrap();
    assert_filled(&node, 2);
}

#[test]
fn adding_a_moved_device_reattaches_it_even_with_force() {
    let dir = NodeDir::new();
    let (old, new) = (dir.path("old"), dir.path("new"));
    configure(&dir, &[&old]);
    let node = dir.start();
    create_and_fill(&node);
    node.stop();
    fs::rename(&old, &new).unwrap();
    let node = dir.start();
    assert_rejected(&node, &["volume", "create", "raw", "--image", text(&new), "--force"], "of this cluster");
    cli_ok(&node, &["device", "add", text(&new), "--force", "--yes"]);
    assert_filled(&node, 1);
    node.stop();
    let node = dir.start();
    assert_filled(&node, 1);
    assert!(!old.exists(), "the configured file was recreated");
    assert_eq!(node.client.devices().unwrap().devices.len(), 1);
}

#[test]
fn a_configured_file_is_not_created_where_a_missing_device_may_appear() {
    let dir = NodeDir::new();
    let [old, moved, new] = ["old", "away", "new"].map(|name| dir.path(name));
    configure(&dir, &[&old]);
    let node = dir.start();
    create_and_fill(&node);
    node.stop();
    fs::rename(&old, &moved).unwrap();
    configure(&dir, &[&new]);
    let node = dir.start();
    assert!(warnings(&node).contains("may be the missing device") && !new.exists());
    fs::rename(&moved, &new).unwrap();
    assert_filled(&node, 1);
    node.wait_until("the warnings clear", || warnings(&node).is_empty());
}

#[test]
fn a_copy_of_a_device_is_neither_formatted_nor_preferred() {
    let dir = NodeDir::new();
    let (a, b) = (dir.path("a"), dir.path("b"));
    configure(&dir, &[&a]);
    dir.start().stop();
    copy(&a, &b);
    let node = dir.start();
    create_and_fill(&node);
    assert_rejected(&node, &["device", "add", text(&b), "--force", "--yes"], "or a copy of it");
    node.stop();
    // Put the outdated copy at the recorded path.
    swap(&a, &b);
    configure(&dir, &[&a, &b]);
    let node = dir.start();
    assert_filled(&node, 1);
    assert!(warnings(&node).contains("is a copy of device"), "{}", warnings(&node));
    node.stop();
    // Now neither file is the original.
    fs::rename(&b, dir.path("original")).unwrap();
    copy(&dir.path("original"), &b);
    let node = dir.start();
    assert!(warnings(&node).contains("cannot be distinguished"), "{}", warnings(&node));
    node.await_remedy(&codes::devices::DEVICE_UNCONFIRMED, 2).follow(&node, &[("PATH", text(&b))]);
    assert_filled(&node, 1);
}

#[test]
fn an_outdated_copy_at_a_former_path_does_not_replace_a_late_device() {
    let dir = NodeDir::new();
    let [old, new, moved] = ["old", "new", "away"].map(|name| dir.path(name));
    configure(&dir, &[&old]);
    dir.start().stop();
    copy(&old, &new);
    fs::rename(&old, &moved).unwrap();
    let node = dir.start();
    cli_ok(&node, &["device", "add", text(&new)]);
    create_and_fill(&node);
    node.stop();
    fs::rename(&moved, &old).unwrap();
    fs::rename(&new, &moved).unwrap();
    let node = dir.start();
    let remedy = node.await_remedy(&codes::devices::DEVICE_UNCONFIRMED, 1);
    fs::rename(&moved, &new).unwrap();
    remedy.follow(&node, &[]);
    assert_filled(&node, 1);
}

#[test]
fn missing_device_rejoins_despite_a_replacement_at_its_path() {
    let dir = NodeDir::new();
    let (path, moved) = (dir.path("disk"), dir.path("away"));
    configure(&dir, &[&path]);
    let node = dir.start();
    create_and_fill(&node);
    node.stop();
    fs::rename(&path, &moved).unwrap();
    dir.image("disk", GIB);
    let node = dir.start();
    let remedy = node.await_remedy(&codes::devices::DEVICE_MISSING, 1);
    cli_ok(&node, &["device", "add", text(&path)]);
    remedy.follow(&node, &[("PATH", text(&moved))]);
    assert_filled(&node, 1);
    assert_eq!(node.client.devices().unwrap().devices.len(), 2);
}

#[test]
fn another_file_is_served_as_an_image_only_when_accepted() {
    let dir = NodeDir::new();
    let (image, moved) = (dir.image("image", MIB), dir.path("away"));
    let node = dir.start();
    cli_ok(&node, &["volume", "create", "lab", "--image", text(&image), "--block-size", "4096"]);
    fill(&node, &["lab"]);
    node.stop();
    fs::rename(&image, &moved).unwrap();
    copy(&moved, &image);
    let node = dir.start();
    let remedy = node.await_remedy(&codes::data::PASS_THROUGH_MISSING, 2);
    assert_rejected(&node, &["volume", "reopen", "lab", "--yes"], "a different disk");
    assert_rejected(&node, &["volume", "create", "twin", "--image", text(&moved)], "disk of volume lab");
    remedy.follow(&node, &[("PATH", text(&image))]);
    assert_filled(&node, 1);
    assert_rejected(&node, &["volume", "reopen", "lab", "--image", text(&moved), "--yes"], "in use");
    node.stop();
    assert_eq!(warnings(&dir.start()), "");
}

#[test]
fn an_image_that_is_not_raw_is_refused_unless_forced() {
    let (dir, elsewhere) = (NodeDir::new(), NodeDir::new());
    let device = elsewhere.path("device");
    configure(&elsewhere, &[&device]);
    elsewhere.start().stop();
    let node = dir.start();
    assert_rejected(&node, &["volume", "create", "v", "--image", text(&device)], "pool device");
    fs::File::options().write(true).open(&device).unwrap().write_all_at(&[0; 4096], 0).unwrap();
    assert_rejected(&node, &["volume", "create", "v", "--image", text(&device)], "pool device");
    let image = dir.image("image", MIB);
    for (magic, format) in [(&b"QFI\xFB"[..], "qcow2"), (b"KDMV", "VMDK"), (b"vhdxfile", "VHDX")] {
        overwrite(&image, magic);
        assert_rejected(&node, &["volume", "create", "v", "--image", text(&image)], format);
    }
    cli_ok(&node, &["volume", "create", "v", "--image", text(&image), "--force"]);
    node.stop();
    assert_eq!(warnings(&dir.start()), "");
}

#[test]
fn configured_devices_that_are_late_are_reported_and_then_added() {
    let dir = NodeDir::new();
    let (file, disk) = (dir.path("mount/file"), dir.path("disk"));
    configure(&dir, &[&file, &dir.path("prompt")]);
    let config = fs::read_to_string(dir.config()).unwrap();
    fs::write(dir.config(), format!("{config}[[device]]\npath = {disk:?}\n")).unwrap();
    let node = dir.start();
    let remedy = node.await_remedy(&codes::devices::DEVICE_NOT_ADDED, 1);
    assert_eq!(node.findings().iter().filter(|it| it.code == remedy.finding.code).count(), 2);
    create_and_fill(&node);
    fs::create_dir(dir.path("mount")).unwrap();
    fs::rename(dir.image("arriving", GIB), &disk).unwrap();
    remedy.follow(&node, &[]);
    assert_eq!(node.client.devices().unwrap().devices.len(), 3);
}

#[test]
fn a_configured_disk_of_an_earlier_cluster_is_erased_on_request() {
    let (earlier, dir) = (NodeDir::new(), NodeDir::new());
    let disk = earlier.path("disk");
    configure(&earlier, &[&disk]);
    earlier.start().stop();
    let config = fs::read_to_string(dir.config()).unwrap();
    fs::write(dir.config(), format!("{config}[[device]]\npath = {disk:?}\n")).unwrap();
    let node = dir.start();
    let remedy = node.await_remedy(&codes::devices::DEVICE_NOT_ADDED, 3);
    assert!(node.client.devices().unwrap().devices.is_empty());
    remedy.follow(&node, &[("PATH", text(&disk))]);
    create_and_fill(&node);
}

#[test]
fn a_node_is_ready_only_with_all_configured_devices() {
    let dir = NodeDir::new();
    let files: Vec<_> = (0..6).map(|number| dir.path(&format!("disk{number}"))).collect();
    configure(&dir, &files.iter().map(|file| &**file).collect::<Vec<_>>());
    // No other test listens on this address, so the port stays free.
    let api = TcpListener::bind("127.0.0.23:0").unwrap().local_addr().unwrap();
    let config = fs::read_to_string(dir.config()).unwrap();
    let config = config.replace("[api]\nlisten = \"127.0.0.1:0\"", &format!("[api]\nlisten = \"{api}\""));
    fs::write(dir.config(), config).unwrap();
    std::thread::scope(|scope| {
        let starting = scope.spawn(|| dir.start());
        let status = loop {
            let has_started = starting.is_finished();
            match Client::new(&api.to_string(), Credentials::of_node(&dir.data())).status() {
                Ok(status) if status.node.phase == Phase::Ready => break status,
                other => assert!(!has_started, "{other:?}"),
            }
        };
        assert_eq!(status.counts.devices, 6);
        starting.join().unwrap().stop();
    });
}

/// A host writes all that a device has to its pass-through image.
#[test]
fn a_disk_that_hosts_can_write_to_is_never_taken_for_a_device() {
    let dir = NodeDir::new();
    let (device, away, image) = (dir.path("device"), dir.path("away"), dir.image("image", GIB));
    configure(&dir, &[&device]);
    let node = dir.start();
    create_and_fill(&node);
    node.image("lab", &image);
    node.stop();
    copy(&device, &image);
    fs::rename(&device, &away).unwrap();

    // The image is at a configured path that replaces the device's, as a device would be after a migration.
    configure(&dir, &[&image]);
    let node = dir.start();
    assert!(node.client.volume("db").unwrap().fault.is_some());
    assert!(warnings(&node).contains("to which hosts can write"), "{}", warnings(&node));
    assert_rejected(&node, &["device", "add", text(&image)], "volume lab");
    assert!(node.client.volume("db").unwrap().fault.is_some());
    cli_ok(&node, &["device", "add", text(&away)]);
    assert_filled(&node, 1);
}

/// Makes `forged` all that a host could make of it: a copy of `device`, except for the secret.
fn imitate(device: &Path, forged: &Path) {
    copy(device, forged);
    let superblock = Superblock { secret: DeviceSecret([0; 16]), ..superblock_of(device) };
    let file = fs::File::options().write(true).open(forged).unwrap();
    for offset in [0, superblock.geometry.size_bytes - 4096] {
        file.write_all_at(&superblock.encode(), offset).unwrap();
    }
}

/// No volume records that a host has written to the forged disk.
#[test]
fn a_former_pass_through_disk_never_replaces_the_device_that_it_imitates() {
    let dir = NodeDir::new();
    let [device, away, forged] = ["device", "away", "forged"].map(|name| dir.path(name));
    configure(&dir, &[&device]);
    let node = dir.start();
    create_and_fill(&node);
    node.stop();
    fs::rename(&device, &away).unwrap();
    imitate(&away, &device);
    imitate(&away, &forged);

    // The search finds the imitation at the recorded path.
    let node = dir.start();
    assert!(warnings(&node).contains("lacks its secret"), "{}", warnings(&node));
    assert_rejected(&node, &["device", "add", text(&forged)], "lacks its secret");
    assert!(node.client.volume("db").unwrap().fault.is_some());
    node.stop();

    let mut command = dir.command();
    command.args(["--rebuild-quorum", "--yes"]);
    let node = dir.start_recovering(command);
    node.wait_until("the imitation is passed over", || node.cli(&["status"]).1.contains("lacks its secret"));
    node.crash();

    fs::rename(&away, &device).unwrap();
    let node = dir.start();
    assert_filled(&node, 1);
    cli_ok(&node, &["device", "add", text(&forged), "--force", "--yes"]);
    assert_ne!(superblock_of(&forged).device, superblock_of(&device).device);
}
