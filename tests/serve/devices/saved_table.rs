//! The slot table that a node saves when it stops.

use ashlar_engine::ids::SegmentKind;
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;

use crate::harness::node::{Node, NodeDir, TRANSFER_BYTES, cli_ok};
use crate::harness::slots::{chunks_on, superblock_of};

const BLOCK_BYTES: u32 = 4096;
const TRANSFER_BLOCKS: u32 = TRANSFER_BYTES as u32 / BLOCK_BYTES;

/// Enough writes to fill 6 slots.
const WRITES: u32 = 1600;

/// Returns the number of slot headers that `node` has read at its start.
fn headers_read(node: &Node) -> usize {
    let log = node.log();
    let (_, rest) = log.split_once("headers_read=").unwrap_or_else(|| panic!("{log}"));
    rest.split_whitespace().next().unwrap().parse().unwrap()
}

fn write_all(node: &Node, round: u32) {
    let mut host = node.connect("t");
    for number in 0..WRITES {
        let write = io::write(1, (number * TRANSFER_BLOCKS).into(), TRANSFER_BLOCKS, false);
        let data = vec![(number + round) as u8 | 1; TRANSFER_BYTES];
        assert_eq!(host.call(write, Data::ToController(TRANSFER_BYTES as u32), &data).0, Status::SUCCESS);
    }
}

fn verify_all(node: &Node, round: u32) {
    let mut host = node.connect("t");
    for number in 0..WRITES {
        let block = host.read(1, (number * TRANSFER_BLOCKS).into(), BLOCK_BYTES);
        assert!(block == [(number + round) as u8 | 1; BLOCK_BYTES as usize], "write {number}");
    }
}

#[test]
fn a_start_after_a_shutdown_reads_no_header_of_a_full_or_free_slot() {
    let dir = NodeDir::new();
    let (node, device) = (dir.start(), dir.image("device", 2 << 30));
    cli_ok(&node, &["device", "add", device.to_str().unwrap()]);
    cli_ok(
        &node,
        &["volume", "create", "db", "--size", "100MiB", "--block-size", "4096", "--compress", "none"],
    );
    node.target("t", &["db"]);
    write_all(&node, 0);
    node.stop();
    let logs = chunks_on(&device).into_iter().filter(|(_, label)| label.id.kind == SegmentKind::Log);
    assert!(logs.count() > 6);

    // The open chunks are the log, its successor, the map pages and the checkpoints.
    let node = dir.start();
    assert!(headers_read(&node) <= 4, "{}", node.log());
    verify_all(&node, 0);
    write_all(&node, 2);
    node.crash();

    let node = dir.start();
    assert_eq!(headers_read(&node), superblock_of(&device).geometry.slots as usize);
    verify_all(&node, 2);
    node.stop();
}
