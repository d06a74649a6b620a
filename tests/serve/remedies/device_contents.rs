//! The remedies of findings about the slot headers and the state area of a device, and about pass-through disks.

use std::fs::File;
use std::os::unix::fs::FileExt;

use ashlar_api::{CreateVolumeRequest, codes};
use ashlar_engine::format::store::SLOT_HEADERS_BYTES;
use ashlar_engine::ids::SegmentKind;
use ashlar_nvmeof::wire::Status;
use ashlar_state::{Backing, LABELS_MAX};
use uuid::Uuid;

use crate::devices::faults::LoopDevice;
use crate::harness::node::{Node, NodeDir, cli_ok, volume};
use crate::harness::scratch_fs::{ScratchFs, set_failing};
use crate::harness::slots::chunks_on;

const BLOCK: [u8; 512] = [7; 512];

/// Starts a node with a replica of one written volume on each of `disks`.
fn start(dir: &NodeDir, disks: &[&str]) -> Node {
    let node = dir.start();
    for disk in disks {
        cli_ok(&node, &["device", "add", dir.path(disk).to_str().unwrap(), "--size", "1GiB"]);
    }
    cli_ok(&node, &["volume", "create", "db", "--size", "1MiB", "--replicas", &disks.len().to_string()]);
    node.target("vm", &["db"]);
    assert_eq!(node.connect("vm").write(1, 0, &BLOCK), Status::SUCCESS);
    node
}

#[test]
fn slot_headers_corrupt() {
    let dir = NodeDir::new();
    start(&dir, &["disk0", "disk1"]).stop();
    let disk = dir.path("disk1");
    let (data_start, _) =
        chunks_on(&disk).into_iter().find(|(_, it)| it.id.kind == SegmentKind::Log).unwrap();
    let garbage = [0xA5; SLOT_HEADERS_BYTES as usize];
    File::options()
        .write(true)
        .open(&disk)
        .unwrap()
        .write_all_at(&garbage, data_start - garbage.len() as u64)
        .unwrap();

    let node = dir.start();
    let new = dir.image("new", 1 << 30);
    node.await_remedy(&codes::integrity::SLOT_HEADERS_CORRUPT, 1)
        .follow(&node, &[("NEW_DISK", new.to_str().unwrap())]);
    assert_eq!(node.connect("vm").read(1, 0, 512), BLOCK);
}

#[test]
#[ignore = "slow: the full tier runs it"]
fn state_copy_too_large() {
    let dir = NodeDir::new();
    let node = start(&dir, &["disk0"]);
    // The copy is compressed. These labels have 2.3 MiB of random bits.
    let random_text = || (0..7).map(|_| Uuid::new_v4().simple().to_string()).collect::<String>();
    for number in 0..180 {
        let labels = (0..LABELS_MAX).map(|_| (random_text(), random_text())).collect();
        let request = volume(&format!("v{number}"), Backing::Null, Some(1 << 20));
        node.client.create_volume(&CreateVolumeRequest { labels, ..request }).unwrap();
    }
    let new = dir.image("new", 8 << 30);
    node.await_remedy(&codes::node::STATE_COPY_TOO_LARGE, 1)
        .follow(&node, &[("NEW_DISK", new.to_str().unwrap())]);
    assert!(!node.findings().iter().any(|it| it.is(&codes::node::STATE_COPY_TOO_LARGE)));
    assert_eq!(node.connect("vm").read(1, 0, 512), BLOCK);
}

#[test]
fn pass_through_disk_failed() {
    let dir = NodeDir::new();
    let Some(_scratch) = ScratchFs::ext4(dir.path("ext4"), 64) else { return };
    let image = dir.image("ext4/image", 1 << 20);
    // The loop device turns a refused write into an I/O error.
    let Some(disk) = LoopDevice::over(&dir, &image) else { return };
    let node = dir.start();
    let block_bytes = node.image("lab", &disk.0).block_size_bytes;
    let block = vec![7; block_bytes as usize];
    node.target("vm", &["lab"]);
    let mut host = node.connect("vm");
    assert_eq!([host.write(1, 0, &block), host.flush(1)], [Status::SUCCESS; 2]);
    set_failing(&image, true);
    assert_eq!(host.write(1, 1, &block), Status::WRITE_FAULT);

    let remedy = node.await_remedy(&codes::data::PASS_THROUGH_FAILED, 1);
    assert_eq!(node.findings().len(), 1, "{}", node.diagnosis());
    set_failing(&image, false);
    drop(host);
    remedy.follow(&node, &[]);
    let mut host = node.connect("vm");
    assert_eq!(host.write(1, 1, &block), Status::SUCCESS);
    assert_eq!(host.read(1, 0, block_bytes), block);
}
