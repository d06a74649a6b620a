//! NUSE of Identify Namespace follows the allocated blocks of thin volumes.

use std::cell::RefCell;

use ashlar_load::client::{Data, fabrics, io};
use ashlar_nvmeof::wire::Status;
use ashlar_nvmeof::wire::sqe::io as opcode;

use crate::harness::node::{NodeDir, TRANSFER_BYTES, cli_ok};

const BLOCKS: u32 = TRANSFER_BYTES as u32 / 512;
/// Three offsets, 2 MiB apart: one in each lane.
const LBAS: [u64; 3] = [0, 4096, 8192];

#[test]
fn nuse_counts_the_written_blocks_of_every_backend() {
    let dir = NodeDir::new();
    let node = dir.start();
    cli_ok(&node, &["device", "add", dir.path("disk0").to_str().unwrap(), "--size", "4GiB"]);
    cli_ok(&node, &["volume", "create", "log", "--size", "1TiB"]);
    cli_ok(&node, &["volume", "create", "lanes", "--size", "1TiB", "--lanes", "3"]);
    cli_ok(&node, &["volume", "create", "memory", "--size", "8MiB", "--memory"]);
    node.image("image", &dir.image("image.raw", 1 << 30));
    cli_ok(&node, &["volume", "create", "null", "--size", "1TiB", "--null"]);
    node.target("t", &["log", "lanes", "memory", "image", "null"]);
    let host = RefCell::new(node.connect("t"));
    // A busy node may answer with the previous measurement.
    let expect_nuse = |nsid: u32, blocks: u32| {
        node.wait_until(&format!("namespace {nsid} has NUSE {blocks}"), || {
            host.borrow_mut().controller.identify(0, nsid).unwrap()[16..24] == u64::from(blocks).to_le_bytes()
        });
    };
    expect_nuse(5, 0);
    for nsid in 1..=4 {
        expect_nuse(nsid, 0);
        for lba in LBAS {
            let (write, data) =
                (io::write(nsid, lba, BLOCKS, true), Data::ToController(TRANSFER_BYTES as u32));
            assert_eq!(host.borrow_mut().call(write, data, &[0xA5; TRANSFER_BYTES]).0, Status::SUCCESS);
        }
        expect_nuse(nsid, 3 * BLOCKS);
        let mut deallocate = fabrics::command(opcode::DATASET_MANAGEMENT, nsid);
        deallocate.cdw11 = 4.into();
        let range = [&[0; 4][..], &BLOCKS.to_le_bytes(), &LBAS[1].to_le_bytes()].concat();
        assert_eq!(host.borrow_mut().call(deallocate, Data::ToController(16), &range).0, Status::SUCCESS);
        expect_nuse(nsid, 2 * BLOCKS);
    }
}
