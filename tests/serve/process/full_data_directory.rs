//! A node whose data directory is on a full disk.

use std::fs;
use std::path::PathBuf;

use ashlar_api::{CreateHostRequest, UpdateVolumeRequest, codes};
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;

use crate::harness::node::{Node, NodeDir, cli_ok, volume};
use crate::harness::scratch_fs::ScratchFs;

const MIB: u64 = 1 << 20;
const NO_SPACE: &str = "no space left for the control state";

/// Starts a node with its data directory on a small file system, and a target `t` with the volumes `log` and `image`.
fn start(dir: &NodeDir) -> Option<(ScratchFs, Node)> {
    let scratch = ScratchFs::mount(dir.path("small"), "32m")?;
    dir.configure_data(&scratch.0.join("data"), &["127.0.0.1:0"], "127.0.0.1:0");
    let node = dir.start();
    cli_ok(&node, &["device", "add", dir.path("disk0").to_str().unwrap(), "--size", "2GiB"]);
    node.client.create_volume(&volume("log", Backing::Log { thick: true }, Some(64 * MIB))).unwrap();
    node.image("image", &dir.image("image.raw", 64 * MIB));
    node.target("t", &["log", "image"]);
    Some((scratch, node))
}

/// Fills the file system, and grows the control state until commands are refused. Returns the filler file.
fn fill(scratch: &ScratchFs, node: &Node) -> PathBuf {
    let filler = scratch.fill();
    let create_host = |nth: u32| {
        let name = format!("{nth:0128}");
        let iqn = Some(format!("iqn.2020-01.test:{name}"));
        node.client.create_host(&CreateHostRequest { name, iqn, ..CreateHostRequest::default() })
    };
    let error = (0..5000).find_map(|nth| create_host(nth).err()).expect("the file grows into its reserve");
    assert!(error.to_string().contains(NO_SPACE), "{error}");
    filler
}

#[test]
fn io_continues_across_restarts() {
    let dir = NodeDir::new();
    let Some((scratch, mut node)) = start(&dir) else { return };
    let block_bytes = node.client.volume("log").unwrap().block_size_bytes;
    let block = |lba: u64| vec![lba as u8 + 1; block_bytes as usize];
    let filler = fill(&scratch, &node);
    for round in 0..4 {
        let mut host = node.connect("t");
        assert_eq!(host.write(1, round, &block(round)), Status::SUCCESS, "{}", node.log());
        for lba in 0..=round {
            assert_eq!(host.read(1, lba, block_bytes), block(lba));
        }
        drop(host);
        let error = node.client.create_volume(&volume("other", Backing::Null, Some(MIB))).unwrap_err();
        assert!(error.to_string().contains(NO_SPACE), "{error}");
        node.await_finding(&codes::node::STATE_DISK_FULL);
        // Dropping the node kills it.
        if round % 2 == 0 {
            node.stop();
        } else {
            drop(node);
        }
        // Another process takes whatever space the node has released.
        scratch.fill();
        node = dir.start();
    }
    node.client.create_volume(&volume("other", Backing::Null, Some(MIB))).unwrap_err();
    let remedy = node.await_remedy(&codes::node::STATE_DISK_FULL, 1);
    fs::remove_file(filler).unwrap();
    remedy.follow(&node, &[]);
    assert_eq!(node.connect("t").read(1, 3, block_bytes), block(3));
    node.client.create_volume(&volume("other", Backing::Null, Some(MIB))).unwrap();
    node.stop();
}

#[test]
fn failed_resize_keeps_the_old_size() {
    let dir = NodeDir::new();
    let Some((scratch, node)) = start(&dir) else { return };
    let filler = fill(&scratch, &node);
    let sizes = ["log", "image"].map(|name| {
        let larger = UpdateVolumeRequest { size_bytes: Some(65 * MIB), ..Default::default() };
        let error = node.client.update_volume(name, &larger).unwrap_err();
        assert!(error.to_string().contains(NO_SPACE), "{error}");
        64 * MIB
    });
    fs::remove_file(filler).unwrap();

    // Hosts learn the sizes with the next change.
    node.client.create_volume(&volume("other", Backing::Null, Some(MIB))).unwrap();
    let mut host = node.connect("t");
    for (nsid, size_bytes) in (1..).zip(sizes) {
        let found = host.controller.namespace(nsid).unwrap();
        assert_eq!(found.blocks * u64::from(found.block_bytes), size_bytes, "namespace {nsid}");
    }
    drop(host);
    for (name, size_bytes) in ["log", "image"].into_iter().zip(sizes) {
        cli_ok(&node, &["volume", "resize", name, "--size", &(size_bytes + MIB).to_string()]);
    }
    node.stop();
}
