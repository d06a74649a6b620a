//! The remedies of findings about failed commands of hosts, and the places that show findings.

use ashlar_api::{Health, codes};
use ashlar_nvmeof::wire::Status;

use crate::harness::node::{NodeDir, cli_ok};
use crate::harness::scratch_fs::{ScratchFs, set_failing};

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
    let remedy = node.await_remedy(&codes::data::PASS_THROUGH_MISSING, 1);
    assert_eq!(node.client.group("vm").unwrap().health, Health::Unavailable);
    for command in [&["status"][..], &["why", "vm"], &["why", "vm/db"], &["group", "show", "vm"]] {
        let output = cli_ok(&node, command);
        assert!(output.contains("unavailable [pass_through_missing]: "), "{command:?}: {output}");
    }
    assert_eq!(node.cli(&["why", "other"]).0, 3);
    let sample = "\nashlar_findings{code=\"pass_through_missing\",severity=\"unavailable\"} 1\n";
    node.wait_until("the metrics have the finding", || node.metrics().contains(sample));
    std::fs::rename(dir.path("away"), &image).unwrap();
    remedy.follow(&node, &[]);
    cli_ok(&node, &["status", "--watch", "--exit-code"]);
    assert_eq!(node.connect("vm").read(1, 0, block_bytes), block);
}

#[test]
fn image_that_turns_read_only() {
    let dir = NodeDir::new();
    let Some(_scratch) = ScratchFs::ext4(dir.path("ext4"), 16) else { return };
    let image = dir.image("ext4/db.img", 1 << 20);
    let node = dir.start();
    let block_bytes = node.image("db", &image).block_size_bytes;
    node.target("vm", &["db"]);
    let block = |byte| vec![byte; block_bytes as usize];
    let mut host = node.connect("vm");
    assert_eq!(host.write(1, 0, &block(1)), Status::SUCCESS);

    set_failing(&image, true);
    assert_eq!(host.write(1, 1, &block(2)), Status::WRITE_PROTECTED);
    // Neither of these shows that the disk is writable.
    assert_eq!((host.read(1, 0, block_bytes), host.flush(1)), (block(1), Status::SUCCESS));
    assert_eq!(node.client.status().unwrap().health, Health::Unavailable);
    assert_eq!(node.client.group("db").unwrap().health, Health::Unavailable);
    let remedy = node.await_remedy(&codes::data::PASS_THROUGH_READ_ONLY, 1);
    set_failing(&image, false);
    assert_eq!(host.write(1, 1, &block(2)), Status::SUCCESS);
    remedy.follow(&node, &[]);
    drop(host);
    node.stop();

    set_failing(&image, true);
    let node = dir.start();
    let remedy = node.await_remedy(&codes::data::PASS_THROUGH_READ_ONLY, 1);
    set_failing(&image, false);
    remedy.follow(&node, &[]);
    cli_ok(&node, &["status", "--watch", "--exit-code"]);
    let mut host = node.connect("vm");
    assert_eq!([0, 1].map(|lba| host.read(1, lba, block_bytes)), [1, 2].map(block));
}
