//! Changes that the node cannot persist because the disk with its data directory is full.

use std::fs;

use ashlar_api::UpdateVolumeRequest;
use ashlar_state::Backing;

use crate::harness::node::{Node, NodeDir, cli_ok, volume};
use crate::harness::scratch_fs::ScratchFs;

const MIB: u64 = 1 << 20;

/// Grows a volume from `size_bytes` until a resize fails. Returns its final size in bytes.
fn grow_until_error(node: &Node, name: &str, mut size_bytes: u64) -> u64 {
    for nth in 0..1000 {
        let larger = UpdateVolumeRequest { size_bytes: Some(size_bytes + MIB), ..Default::default() };
        match node.client.update_volume(name, &larger) {
            Ok(_) => size_bytes += MIB,
            Err(error) => {
                assert!(error.to_string().contains("no space left for the control state"), "{error}");
                return size_bytes;
            }
        }
        // Use up the free space inside the database file.
        let _ = node.client.create_volume(&volume(&format!("{name}-{nth}"), Backing::Null, Some(MIB)));
    }
    panic!("the database did not grow")
}

#[test]
fn failed_resize_keeps_the_old_size() {
    let dir = NodeDir::new();
    let Some(scratch) = ScratchFs::mount(dir.path("small"), "6m") else { return };
    dir.configure_data(&scratch.0.join("data"), &["127.0.0.1:0"], "127.0.0.1:0");
    let node = dir.start();
    cli_ok(&node, &["device", "add", dir.path("disk0").to_str().unwrap(), "--size", "2GiB"]);
    node.client.create_volume(&volume("log", Backing::Log { thick: true }, Some(64 * MIB))).unwrap();
    node.image("image", &dir.image("image.raw", 64 * MIB));
    node.target("t", &["log", "image"]);

    let filler = scratch.0.join("filler");
    let _ = fs::write(&filler, vec![1; 6 << 20]);
    let sizes = ["log", "image"].map(|name| grow_until_error(&node, name, 64 * MIB));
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
