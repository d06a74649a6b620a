//! Task attributes with Data-Out in flight: commands are ordered by arrival.

use ashlar_iscsi::view::Access;
use ashlar_iscsi::wire::opcode;
use ashlar_iscsi::wire::request::{ScsiCommand, function};
use ashlar_iscsi::wire::response::R2t;

use super::host::Initiator;
use super::run;

const SIMPLE: u8 = 1;
const ORDERED: u8 = 2;
const READ_FIRST: [u8; 10] = [0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0];

async fn begin_write(raw: &mut Initiator, tag: u32, attribute: u8, blocks: u16) -> R2t {
    let [high, low] = blocks.to_be_bytes();
    let write = [0x2A, 0, 0, 0, 0, 0, 0, high, low, 0];
    raw.command_with(tag, ScsiCommand::WRITE | attribute, &write, u32::from(blocks) * 512).await;
    raw.take(opcode::R2T).await.header()
}

#[test]
fn ordered_commands_wait_for_earlier_and_block_later_commands() {
    run(Access::any_host(), |fixture| async move {
        let mut raw = fixture.log_in("iqn.a", 1).await;
        // Attributes: 1 SIMPLE, 2 ORDERED, 3 HEAD OF QUEUE. The tags are in the expected completion order.
        for round in 0..20 {
            for (tag, attribute) in [(10, 1), (11, 2), (12, 1), (13, 2), (14, 3)] {
                raw.command_with(tag + round * 10, ScsiCommand::READ | attribute, &READ_FIRST, 512).await;
            }
            let mut ends = Vec::new();
            while ends.len() < 5 {
                ends.push(raw.take(opcode::DATA_IN).await.bhs.itt.get() - round * 10);
            }
            ends.retain(|tag| *tag != 14);
            assert_eq!(ends, [10, 11, 12, 13]);
        }
    });
}

#[test]
fn a_read_waits_for_a_write_that_waits_for_its_data() {
    for (first, second) in [(SIMPLE, ORDERED), (ORDERED, SIMPLE), (ORDERED, ORDERED)] {
        run(Access::any_host(), move |fixture| async move {
            let mut raw = fixture.log_in("iqn.a", 1).await;
            let r2t = begin_write(&mut raw, 10, first, 1).await;
            raw.command_with(11, ScsiCommand::READ | second, &READ_FIRST, 512).await;
            fixture.pause(1).await;
            raw.data(&r2t, &[7; 512], true).await;
            assert_eq!(raw.status().await.0, 0);
            assert_eq!(raw.take(opcode::DATA_IN).await.data, [7; 512]);
        });
    }
}

#[test]
fn aborting_an_ordered_command_unblocks_later_commands() {
    run(Access::any_host(), |fixture| async move {
        let mut raw = fixture.log_in("iqn.a", 1).await;
        begin_write(&mut raw, 10, ORDERED, 1).await;
        raw.command_with(11, ScsiCommand::READ | SIMPLE, &READ_FIRST, 512).await;
        assert_eq!(raw.manage_task(function::ABORT_TASK, 10).await, 0);
        assert_eq!(raw.take(opcode::DATA_IN).await.data, [0; 512]);
    });
}

#[test]
fn dormant_commands_receive_their_data_once_they_are_enabled() {
    run(Access::any_host(), |fixture| async move {
        let mut raw = fixture.log_in("iqn.a", 1).await;
        let first = begin_write(&mut raw, 1, ORDERED, 1).await;
        // 1 MiB each, in four sequences.
        for tag in 10..50 {
            let write = [0x2A, 0, 0, 0, 0, 0, 0, 8, 0, 0];
            raw.command(tag, ScsiCommand::WRITE, &write, 1 << 20).await;
        }
        fixture.pause(1).await;
        assert_eq!(fixture.buffers_held(), 1);
        let mut ended = Vec::new();
        raw.data(&first, &[7; 512], true).await;
        while ended.len() < 41 {
            let received = raw.receive().await.expect("an R2T or a response");
            if received.bhs.kind() == opcode::R2T {
                let r2t: R2t = received.header();
                raw.data(&r2t, &[r2t.itt.get() as u8; 256 << 10], true).await;
            } else {
                assert_eq!((received.bhs.kind(), received.bhs.specific[1]), (opcode::SCSI_RESPONSE, 0));
                ended.push(received.bhs.itt.get());
            }
        }
        assert_eq!(ended[0], 1);
        assert_eq!(fixture.buffers_held(), 0);
    });
}

#[test]
fn a_write_does_not_wait_behind_reads_that_exceed_the_budget() {
    run(Access::any_host(), |fixture| async move {
        let mut raw = fixture.log_in("iqn.a", 1).await;
        fixture.control.set_disk_hung(fixture.disk, true);
        for tag in 10..16 {
            raw.command(tag, ScsiCommand::READ, &[0x28, 0, 0, 0, 0, 0, 0, 8, 0, 0], 1 << 20).await;
        }
        // MODE SELECT with an empty header needs no disk.
        raw.command(1, ScsiCommand::WRITE, &[0x15, 0x10, 0, 0, 4, 0], 4).await;
        let r2t: R2t = raw.take(opcode::R2T).await.header();
        raw.data(&r2t, &[0; 4], true).await;
        assert_eq!(raw.take(opcode::SCSI_RESPONSE).await.bhs.itt.get(), 1);
    });
}
