//! Startup failures and rejected volumes. Each error has the exit code of its kind, and states what failed,
//! why, what was not lost, and what to do.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use ashlar_api::{ApiErrorKind, CreateVolumeRequest, codes};
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;

use crate::harness::binary;
use crate::harness::node::{NodeDir, cli_ok, expect_startup_error, overwrite, volume};

const MIB: u64 = 1 << 20;

fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in: {text}");
    }
}

#[test]
fn invalid_configuration_exits_2_with_line_and_column() {
    let dir = NodeDir::new();
    fs::write(dir.config(), "[node]\nname = \"a\"\n[nvmeof]\n  listn = [\"127.0.0.1:0\"]\n").unwrap();
    assert_contains(&dir.expect_startup_error(2), &["ashlar.toml:4:3", "listn", "listen"]);
    fs::write(dir.config(), "[node\n").unwrap();
    assert_contains(&dir.expect_startup_error(2), &["ashlar.toml:1:"]);
    assert!(!dir.data().exists(), "a failed startup must not create files");
    fs::remove_file(dir.config()).unwrap();
    assert_contains(&dir.expect_startup_error(3), &["ashlar.toml"]);
}

#[test]
fn port_in_use_exits_4_and_is_reported() {
    let dir = NodeDir::new();
    // Use an address where no other test listens, so that the port is free again at the end.
    let taken = TcpListener::bind("127.0.0.2:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    dir.configure(&[&address], "127.0.0.1:0");
    assert_contains(
        &dir.expect_startup_error(4),
        &["NVMe/TCP", &address, "in use", "nothing was", "[nvmeof] listen"],
    );
    dir.configure(&["127.0.0.1:0"], "127.0.0.1:0");
    let text = fs::read_to_string(dir.config()).unwrap();
    let (before, after) = text.split_once("[iscsi]\nlisten = [\"127.0.0.1:0\"]").unwrap();
    fs::write(dir.config(), format!("{before}[iscsi]\nlisten = [\"{address}\"]{after}")).unwrap();
    assert_contains(
        &dir.expect_startup_error(4),
        &["iSCSI", &address, "in use", "nothing was", "[iscsi] listen"],
    );
    dir.configure(&["127.0.0.1:0"], &address);
    assert_contains(&dir.expect_startup_error(4), &["API", &address, "nothing was", "[api] listen"]);
    drop(taken);
    dir.start().stop();
}

#[test]
fn an_address_that_no_interface_has_is_reported_and_the_others_are_served() {
    let dir = NodeDir::new();
    // An address from the documentation range (RFC 5737), which no machine has.
    dir.configure(&["127.0.0.1:0", "192.0.2.1:4420"], "127.0.0.1:0");
    let node = dir.start();
    let remedy = node.await_remedy(&codes::node::LISTEN_ADDRESS_UNAVAILABLE, 1);
    assert_contains(&remedy.finding.to_string(), &["NVMe/TCP", "192.0.2.1:4420", "no such address"]);
    node.client.create_volume(&volume("ram", Backing::Memory, Some(MIB))).unwrap();
    node.target("vm", &["ram"]);
    node.connect("vm").controller.namespace(1).unwrap();
    node.stop();
    dir.configure(&["127.0.0.1:0", "127.0.0.2:0"], "127.0.0.1:0");
    let node = dir.start();
    remedy.follow(&node, &[]);
    node.connect("vm").controller.namespace(1).unwrap();
}

#[test]
fn a_missing_rdma_device_or_library_is_reported_and_tcp_is_served() {
    let dir = NodeDir::new();
    let text = fs::read_to_string(dir.config()).unwrap();
    // No RDMA device has a loopback address.
    let text = text.replace("discovery = []", "discovery = []\nrdma_listen = [\"127.0.0.1:4420\"]");
    fs::write(dir.config(), text).unwrap();
    let node = dir.start();
    let remedy = node.await_remedy(&codes::node::RDMA_UNAVAILABLE, 1);
    let cause = remedy.finding.detail.as_ref().unwrap();
    assert_contains(&remedy.finding.cause, &["127.0.0.1:4420"]);
    assert!(cause.contains("no RDMA device") || cause.contains("cannot load rdma-core"), "{cause}");
    node.client.create_volume(&volume("ram", Backing::Memory, Some(MIB))).unwrap();
    assert_eq!(node.target("vm", &["ram"]).rdma_addresses, ["127.0.0.1:4420".parse().unwrap()]);
    node.connect("vm").controller.namespace(1).unwrap();
    node.stop();
    dir.configure(&["127.0.0.1:0"], "127.0.0.1:0");
    let node = dir.start();
    remedy.follow(&node, &[]);
    node.connect("vm").controller.namespace(1).unwrap();
}

#[test]
fn data_directory_is_locked_by_one_node() {
    let dir = NodeDir::new();
    let mut node = dir.start();
    let output = dir.expect_startup_error(4);
    assert_contains(&output, &["control.redb", &format!("process {}", node.id()), "--data"]);
    node.assert_running();
    node.stop();
    dir.start().stop();
}

#[test]
fn unwritable_data_directory_exits_1() {
    let dir = NodeDir::new();
    dir.image("file", 1);
    dir.configure_data(&dir.path("file").join("data"), &["127.0.0.1:0"], "127.0.0.1:0");
    assert_contains(&dir.expect_startup_error(1), &["file/data", "directory"]);

    dir.configure(&["127.0.0.1:0"], "127.0.0.1:0");
    fs::create_dir(dir.data()).unwrap();
    fs::set_permissions(dir.data(), Permissions::from_mode(0o555)).unwrap();
    let output = expect_startup_error(unprivileged(&dir), 1);
    assert_contains(&output, &["data", "ermission", "not modified", "permissions"]);
    assert_eq!(fs::read_dir(dir.data()).unwrap().count(), 0);
}

/// Returns an `ashlar serve` command without root privileges. It runs a copy of the binary, because the build
/// directory may be inaccessible to other users.
fn unprivileged(dir: &NodeDir) -> Command {
    let mut command = dir.command();
    if rustix::process::geteuid().is_root() {
        let copy = dir.path("ashlar");
        // Copy in a separate process. Children of other tests briefly inherit the files that this process has
        // open for writing, and an executable that is open for writing cannot be run.
        let copied = Command::new("cp").arg(binary::path()).arg(&copy).status().unwrap();
        assert!(copied.success());
        fs::set_permissions(dir.path(""), Permissions::from_mode(0o755)).unwrap();
        command = Command::new(copy);
        command.arg("serve").arg("--config").arg(dir.config()).env_remove("ASHLAR_LOG");
        command.uid(65534).gid(65534);
    }
    command
}

#[test]
fn unusable_images_are_rejected() {
    let dir = NodeDir::new();
    let node = dir.start();
    let create = |path: &str| {
        let (code, output) = node.cli(&["volume", "create", "v", "--image", path]);
        (code, output.replace(dir.path("").to_str().unwrap(), ""))
    };
    let at = |name: &str| dir.path(name).to_str().unwrap().to_owned();
    let (code, output) = create(&at("missing.raw"));
    assert_contains(&output, &["missing.raw", "does not exist", "nothing was changed"]);
    assert_eq!(code, 3, "{output}");
    dir.image("small.raw", 511);
    let (code, output) = create(&at("small.raw"));
    assert_contains(&output, &["small.raw", "511 bytes", "nothing was changed"]);
    assert_eq!(code, 2, "{output}");
    let (code, output) = create(dir.path("").to_str().unwrap());
    assert_contains(&output, &["neither a regular file nor a block device"]);
    assert_eq!(code, 2, "{output}");
    assert!(node.client.volumes().unwrap().volumes.is_empty());
    node.stop();
}

#[test]
fn an_image_is_served_by_one_node_at_a_time() {
    let (dir, elsewhere) = (NodeDir::new(), NodeDir::new());
    let image = dir.image("disk.raw", MIB);
    let (node, other) = (dir.start(), elsewhere.start());
    node.image("disk", &image);
    let (code, output) = other.cli(&["volume", "create", "mine", "--image", image.to_str().unwrap()]);
    assert_contains(&output, &["disk.raw", "in use"]);
    assert_eq!(code, 4, "{output}");
    // A single node cannot use the image twice either.
    let (code, output) = node.cli(&["volume", "create", "again", "--image", image.to_str().unwrap()]);
    assert_eq!(code, 4, "{output}");
    node.stop();
    other.image("mine", &image);
    other.stop();
}

/// The other node may be about to use the device, or use it through another path. Both nodes would then write
/// to the same locations.
#[test]
fn empty_device_of_another_node_is_not_formatted() {
    let (dir, elsewhere) = (NodeDir::new(), NodeDir::new());
    let disk = dir.path("disk0");
    let disk = disk.to_str().unwrap();
    let node = dir.start();
    cli_ok(&node, &["device", "add", disk, "--size", "1GiB"]);
    node.stop();
    let other = elsewhere.start();
    let (code, output) = other.cli(&["device", "add", disk]);
    assert_contains(&output, &["disk0", "already formatted", "nothing was changed", "--force"]);
    assert_eq!(code, 2, "{output}");
    other.stop();
    let node = dir.start();
    cli_ok(&node, &["volume", "create", "db", "--size", "1MiB"]);
    node.stop();
    let other = elsewhere.start();
    cli_ok(&other, &["device", "add", disk, "--force", "--yes"]);
    other.stop();
}

#[test]
fn read_only_volume_reports_write_protected() {
    let dir = NodeDir::new();
    let node = dir.start();
    let image = dir.image("disk.raw", MIB);
    overwrite(&image, &[7; 4096]);
    let backing = Backing::Image { path: image.to_str().unwrap().into() };
    let request = CreateVolumeRequest { read_only: true, ..volume("disk", backing, None) };
    let created = node.client.create_volume(&request).unwrap();
    assert!(created.read_only);
    node.target("vm", &["disk"]);
    assert_write_protected(&node, created.block_size_bytes);
    node.stop();
    assert_eq!(fs::read(&image).unwrap()[..4096], [7; 4096]);
}

fn assert_write_protected(node: &crate::harness::node::Node, block_bytes: u32) {
    let mut host = node.connect("vm");
    // NSATTR bit 0 tells the host in advance that the namespace is write protected.
    assert_eq!(host.controller.identify(0, 1).unwrap()[99] & 1, 1);
    assert_eq!(host.write(1, 0, &vec![1; block_bytes as usize]), Status::WRITE_PROTECTED);
    assert_eq!(Status::WRITE_PROTECTED.field() >> 1 & 0x7FF, 0x20);
    assert_eq!(host.read(1, 0, block_bytes), vec![7; block_bytes as usize]);
}

/// The node lacks write permission for the file, although the volume was not requested as read-only.
#[test]
fn a_file_that_cannot_be_written_is_served_read_only() {
    let dir = NodeDir::new();
    let image = dir.image("disk.raw", MIB);
    overwrite(&image, &[7; 4096]);
    fs::set_permissions(&image, Permissions::from_mode(0o444)).unwrap();
    fs::set_permissions(dir.path(""), Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(dir.data()).unwrap();
    fs::set_permissions(dir.data(), Permissions::from_mode(0o777)).unwrap();
    let node = dir.start_with(unprivileged(&dir));
    let created = node.image("disk", &image);
    assert!(created.read_only);
    node.target("vm", &["disk"]);
    assert_write_protected(&node, created.block_size_bytes);
    node.stop();
    let node = dir.start_with(unprivileged(&dir));
    assert_write_protected(&node, created.block_size_bytes);
    node.stop();
}

/// A function that corrupts the contents of a file.
type Corruption = fn(&mut Vec<u8>);

#[test]
fn corrupt_control_state_exits_1_and_is_not_modified() {
    let dir = NodeDir::new();
    let node = dir.start();
    node.client.create_volume(&volume("ram", Backing::Memory, Some(MIB))).unwrap();
    node.stop();
    let file = dir.data().join("control.redb");
    let good = fs::read(&file).unwrap();
    let flips: [Corruption; 4] = [
        |bytes| bytes[3] ^= 0x40,
        // The file never shrinks, so its end may be unused.
        |bytes| bytes.truncate(32 << 10),
        |bytes| bytes.clear(),
        |bytes| {
            // Pages that are no longer in use may have the name too.
            for at in 0..bytes.len() - 2 {
                bytes[at] ^= u8::from(bytes[at..].starts_with(b"ram"));
            }
        },
    ];
    for (number, flip) in flips.iter().enumerate() {
        let mut bad = good.clone();
        flip(&mut bad);
        fs::write(&file, &bad).unwrap();
        let output = dir.expect_startup_error(1);
        assert_contains(&output, &["control.redb", "corrupt", "the file was not modified", "backup"]);
        assert_eq!(fs::read(&file).unwrap(), bad, "corruption {number}: the file was modified");
    }
    fs::write(&file, &good).unwrap();
    let node = dir.start();
    assert_eq!(node.client.volumes().unwrap().volumes.len(), 1);
    node.stop();
}

#[test]
fn duplicate_name_exits_4() {
    let dir = NodeDir::new();
    let node = dir.start();
    node.client.create_volume(&volume("ram", Backing::Memory, Some(MIB))).unwrap();
    let again = node.client.create_volume(&volume("ram", Backing::Null, Some(MIB))).unwrap_err();
    assert_eq!((again.detail.kind, again.exit_code), (ApiErrorKind::Exists, 4));
    node.stop();
}
