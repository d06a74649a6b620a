//! Encoders for valid requests, which tests send or corrupt.

use ashlar_iscsi::wire::bhs::FINAL;
use ashlar_iscsi::wire::request::{DataOut, Login, Logout, NopOut, ScsiCommand, TaskManagement, Text};
use ashlar_iscsi::wire::response::{OVERFLOW, UNDERFLOW};
use ashlar_iscsi::wire::{Bhs, NO_TAG, opcode};
use zerocopy::FromZeros;

use super::bytes::{self, Digests};

/// The session state from which requests are built.
#[derive(Clone, Debug)]
pub struct Ctx {
    pub digests: Digests,
    pub isid: [u8; 6],
    /// The session that a login continues; 0 for a new one.
    pub tsih: u16,
    pub cid: u16,
    /// The LUN of commands.
    pub unit: u16,
    /// The task tag that the case's request must carry.
    pub tag: u32,
    /// The task tag of the write to which Data-Out belongs.
    pub write: u32,
    /// The target transfer tag of the R2T.
    pub ttt: u32,
    /// The next CmdSN.
    pub cmd_sn: u32,
    /// The target's CHAP identifier and challenge.
    pub challenge: (u8, Vec<u8>),
}

impl Default for Ctx {
    fn default() -> Self {
        let isid = [0x40, 0, 0, 0, 0, 1];
        let (digests, challenge) = (Digests::default(), (0, Vec::new()));
        Self { digests, isid, tsih: 0, cid: 1, unit: 1, tag: 7, write: 70, ttt: NO_TAG, cmd_sn: 1, challenge }
    }
}

/// Builds the header of a Login Request.
pub fn login_header(c: &Ctx, flags: u8) -> Login {
    let mut header = Login::new_zeroed();
    (header.opcode, header.flags, header.isid) = (opcode::LOGIN | opcode::IMMEDIATE, flags, c.isid);
    (header.itt, header.cid, header.cmd_sn) = (c.tag.into(), c.cid.into(), c.cmd_sn.into());
    header.tsih = c.tsih.into();
    header
}

/// Encodes a Login Request, which never has digests.
pub fn login(c: &Ctx, flags: u8, text: &[u8]) -> Vec<u8> {
    bytes::pdu(Digests::default(), &login_header(c, flags), text)
}

/// Builds the header of a SCSI Command.
pub fn command(c: &Ctx, flags: u8, cdb: &[u8], expected: u32) -> ScsiCommand {
    const SIMPLE: u8 = 1;
    let mut header = ScsiCommand::new_zeroed();
    (header.opcode, header.flags) = (opcode::SCSI_COMMAND, FINAL | SIMPLE | flags);
    (header.lun, header.itt, header.cmd_sn) =
        ((u64::from(c.unit) << 48).into(), c.tag.into(), c.cmd_sn.into());
    header.expected_bytes = expected.into();
    header.cdb[..cdb.len()].copy_from_slice(cdb);
    header
}

/// Builds a 16-byte CDB with an LBA and a block count.
pub fn blocks(opcode: u8, lba: u64, blocks: u32) -> [u8; 16] {
    let mut cdb = [0; 16];
    cdb[0] = opcode;
    cdb[2..10].copy_from_slice(&lba.to_be_bytes());
    cdb[10..14].copy_from_slice(&blocks.to_be_bytes());
    cdb
}

/// Encodes a read of `count` blocks at LBA 0.
pub fn read(c: &Ctx, count: u32) -> Vec<u8> {
    let header = command(c, ScsiCommand::READ, &blocks(0x88, 0, count), count * 512);
    bytes::pdu(c.digests, &header, &[])
}

/// Builds the header of a write of `count` blocks at LBA 0.
pub fn write_header(c: &Ctx, count: u32) -> ScsiCommand {
    command(c, ScsiCommand::WRITE, &blocks(0x8A, 0, count), count * 512)
}

/// Encodes a write of `count` blocks at LBA 0, with `data` as immediate data.
pub fn write(c: &Ctx, count: u32, data: &[u8]) -> Vec<u8> {
    bytes::pdu(c.digests, &write_header(c, count), data)
}

/// Encodes Data-Out for the context's write and target transfer tag.
pub fn data_out(c: &Ctx, number: u32, offset: u32, data: &[u8], last: bool) -> Vec<u8> {
    let mut header = DataOut::new_zeroed();
    (header.opcode, header.flags) = (opcode::DATA_OUT, if last { FINAL } else { 0 });
    (header.itt, header.ttt) = (c.write.into(), c.ttt.into());
    (header.data_sn, header.offset) = (number.into(), offset.into());
    bytes::pdu(c.digests, &header, data)
}

/// Encodes a Text Request for immediate delivery.
pub fn text(c: &Ctx, ttt: u32, flags: u8, text: &[u8]) -> Vec<u8> {
    let mut header = Text::new_zeroed();
    (header.opcode, header.flags) = (opcode::TEXT | opcode::IMMEDIATE, flags);
    (header.itt, header.ttt, header.cmd_sn) = (c.tag.into(), ttt.into(), c.cmd_sn.into());
    bytes::pdu(c.digests, &header, text)
}

/// Builds the header of a ping for immediate delivery.
pub fn ping(c: &Ctx) -> NopOut {
    let mut header = NopOut::new_zeroed();
    (header.opcode, header.flags) = (opcode::NOP_OUT | opcode::IMMEDIATE, FINAL);
    (header.itt, header.ttt, header.cmd_sn) = (c.tag.into(), NO_TAG.into(), c.cmd_sn.into());
    header
}

/// Encodes a task management function for immediate delivery.
pub fn manage(c: &Ctx, function: u8, unit: u16, referenced: u32) -> Vec<u8> {
    let mut header = TaskManagement::new_zeroed();
    (header.opcode, header.function) = (opcode::TASK_MANAGEMENT | opcode::IMMEDIATE, FINAL | function);
    (header.lun, header.itt) = ((u64::from(unit) << 48).into(), c.tag.into());
    (header.referenced_tag, header.cmd_sn) = (referenced.into(), c.cmd_sn.into());
    bytes::pdu(c.digests, &header, &[])
}

/// Encodes a Logout Request for immediate delivery.
pub fn logout(c: &Ctx, reason: u8, cid: u16) -> Vec<u8> {
    let mut header = Logout::new_zeroed();
    (header.opcode, header.reason) = (opcode::LOGOUT | opcode::IMMEDIATE, FINAL | reason);
    (header.itt, header.cid, header.cmd_sn) = (c.tag.into(), cid.into(), c.cmd_sn.into());
    bytes::pdu(c.digests, &header, &[])
}

/// Encodes a PDU whose header has only the opcode, the F bit and the task tag.
pub fn bare(c: &Ctx, kind: u8, data: &[u8]) -> Vec<u8> {
    let mut header = Bhs::new_zeroed();
    (header.opcode, header.flags, header.itt) = (kind, FINAL, c.tag.into());
    bytes::pdu(c.digests, &header, data)
}

/// Returns only the header of `pdu`, with DataSegmentLength set to `len`.
pub fn truncated(digests: Digests, pdu: &[u8], len: u32) -> Vec<u8> {
    let mut header = pdu[..48].to_vec();
    header[5..8].copy_from_slice(&len.to_be_bytes()[1..]);
    if digests.header {
        header.extend(ashlar_codec::crc32c(&header).to_le_bytes());
    }
    header
}

/// Decodes a residual in bytes: positive for overflow, negative for underflow.
pub fn residual(flags: u8, count: u32) -> i64 {
    match flags & (OVERFLOW | UNDERFLOW) {
        OVERFLOW => count.into(),
        UNDERFLOW => -i64::from(count),
        _ => 0,
    }
}
