//! The remedies of findings about failed commands of hosts, and the places that show findings.

use ashlar_api::{Health, codes};
use ashlar_nvmeof::wire::Status;

use crate::harness::node::{NodeDir, cli_ok};
use crate::harness::scratch_fs::ScratchFs;

#[test]
#[ignore = "slow: the full tier runs it"]
fn image_on_a_full_file_system() {
    let dir = NodeDir::new();
    let Some(scratch) = ScratchFs::ext4(dir.path("small"), 16) else { return };
    let image = dir.image("small/db.img", 8 << 20);
    let node = dir.start();
    let block_bytes = node.image("db", &image).block_size_bytes;
    node.target("vm", &["db"]);
    let block = |byte| vec![byte; block_bytes as usize];
    let mut host = node.connect("vm");
    assert_eq!(host.write(1, 0, &block(1)), Status::SUCCESS);

    let filler = scratch.fill();
    let refused = (8..2000).step_by(8).find(|lba| host.write(1, *lba, &block(2)) != Status::SUCCESS).unwrap();
    let remedy = node.await_remedy(&codes::data::IO_OUT_OF_SPACE, 1);
    std::fs::remove_file(filler).unwrap();
    node.wait_until("the write succeeds", || host.write(1, refused, &block(2)) == Status::SUCCESS);
    remedy.follow(&node, &[]);
    assert_eq!([0, refused].map(|lba| host.read(1, lba, block_bytes)), [1, 2].map(block));
}

#[test]
fn missing_image_is_shown_by_every_view_until_it_returns() {
    let dir = NodeDir::new();
    let image = dir.image("db.img", 1 << 20);
    let node = dir.start();
    let block_bytes = node.image("vm/db", &image).block_size_bytes;
    node.target("vm", &["vm/db"]);
    let block = vec![7; block_bytes as usize];
    assert_eq!(node.connect("vm").write(1, 0, &block), Status::SUCCESS);
    node.stop();
    std::fs::rename(&image, dir.path("away")).unwrap();

    let node = dir.start();
    let remedy = node.await_remedy(&codes::data::VOLUME_UNAVAILABLE, 1);
    assert_eq!(node.client.group("vm").unwrap().health, Health::Unavailable);
    for command in [&["status"][..], &["why", "vm"], &["why", "vm/db"], &["group", "show", "vm"]] {
        let output = cli_ok(&node, command);
        assert!(output.contains("unavailable [volume_unavailable]: "), "{command:?}: {output}");
    }
    assert_eq!(node.cli(&["why", "other"]).0, 3);
    let sample = "\nashlar_findings{code=\"volume_unavailable\",severity=\"unavailable\"} 1\n";
    node.wait_until("the metrics have the finding", || node.metrics().contains(sample));
    std::fs::rename(dir.path("away"), &image).unwrap();
    remedy.follow(&node, &[]);
    cli_ok(&node, &["status", "--watch", "--exit-code"]);
    assert_eq!(node.connect("vm").read(1, 0, block_bytes), block);
}
