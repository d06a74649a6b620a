//! An initiator that does not allocate: commands and Data-Out are encoded in advance.

use std::rc::Rc;

use ashlar_codec::crc32c;
use ashlar_iscsi::wire::bhs::FINAL;
use ashlar_iscsi::wire::request::{DataOut, Login, ScsiCommand};
use ashlar_iscsi::wire::response::{DataIn, R2t, ScsiResponse};
use ashlar_iscsi::wire::{BHS_BYTES, Bhs, opcode, padding};
use ashlar_sim::script::{Pipe, ScriptEnv};
use zerocopy::big_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros};

use crate::bytes::{self, Digests};

pub const TARGET: &str = "iqn.2026-11.io.ashlar:test";
/// Maximum reactor iterations to wait for a response.
const ITERATIONS_MAX: usize = 10_000;

/// How a command's data is transferred.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Read,
    Immediate,
    Solicited,
}

/// A session.
pub struct Host {
    env: ScriptEnv,
    pipe: Rc<Pipe>,
    digests: Digests,
    cmd_sn: u32,
}

/// Commands that are sent together.
pub struct Batch {
    bytes: Vec<u8>,
    /// The offset of each command in `bytes`.
    commands: Vec<usize>,
    /// The Data-Out PDU of each command, by task tag. The target transfer tag is filled in from the R2T.
    data: Vec<Vec<u8>>,
}

impl Host {
    pub fn log_in(env: &ScriptEnv, name: &str, digests: Digests) -> Self {
        let mut host =
            Self { env: env.clone(), pipe: env.open_connection(), digests: Digests::default(), cmd_sn: 1 };
        let digest = |on| if on { "CRC32C" } else { "None" };
        let keys = format!(
            "InitiatorName={name} TargetName={TARGET} HeaderDigest={} DataDigest={} MaxRecvDataSegmentLength=262144",
            digest(digests.header),
            digest(digests.data)
        );
        let mut header = Login::new_zeroed();
        (header.opcode, header.flags, header.cid) = (0x43, 0x87, U16::new(1));
        header.cmd_sn = U32::new(host.cmd_sn);
        let login = bytes::pdu(host.digests, &header, &bytes::text(&keys));
        host.pipe.send(&login);
        host.await_completions(1, &mut []);
        host.digests = digests;
        // The unit attention of a new session.
        let header = host.command(0, 0, [0; 16], 0);
        let mut ready =
            Batch { bytes: bytes::pdu(digests, &header, &[]), commands: vec![0], data: Vec::new() };
        host.run(&mut ready);
        host
    }

    fn command(&self, tag: u32, flags: u8, cdb: [u8; 16], expected: u32) -> ScsiCommand {
        let mut header = ScsiCommand::new_zeroed();
        (header.opcode, header.flags) = (opcode::SCSI_COMMAND, FINAL | flags | 1);
        (header.lun, header.itt, header.cdb) = (U64::new(1 << 48), U32::new(tag), cdb);
        header.expected_bytes = U32::new(expected);
        header
    }

    /// Encodes a batch of commands, each for its own region of a volume of `blocks` blocks.
    pub fn batch(&self, commands: impl Iterator<Item = (Kind, u32)>, blocks: u64) -> Batch {
        let mut batch = Batch { bytes: Vec::new(), commands: Vec::new(), data: Vec::new() };
        for (tag, (kind, count)) in (0..).zip(commands) {
            let payload = vec![tag as u8; count as usize * 512];
            let mut cdb = [0; 16];
            cdb[0] = if kind == Kind::Read { 0x88 } else { 0x8A };
            cdb[2..10].copy_from_slice(&(u64::from(tag) * 256 % blocks).to_be_bytes());
            cdb[10..14].copy_from_slice(&count.to_be_bytes());
            let flags = if kind == Kind::Read { ScsiCommand::READ } else { ScsiCommand::WRITE };
            let header = self.command(tag, flags, cdb, count * 512);
            batch.commands.push(batch.bytes.len());
            let immediate = if kind == Kind::Immediate { &payload[..] } else { &[] };
            batch.bytes.extend(bytes::pdu(self.digests, &header, immediate));
            let mut data_out = DataOut::new_zeroed();
            (data_out.opcode, data_out.flags, data_out.itt) = (opcode::DATA_OUT, FINAL, U32::new(tag));
            batch.data.push(bytes::pdu(self.digests, &data_out, &payload));
        }
        batch
    }

    /// Sends a batch and waits for all its commands to complete.
    pub fn run(&mut self, batch: &mut Batch) {
        self.send(batch);
        self.await_completions(batch.commands.len(), &mut batch.data);
    }

    /// Returns the number of received bytes that have not been processed.
    pub fn received_bytes(&self) -> usize {
        self.pipe.to_host.borrow().len()
    }

    /// Sends a batch.
    pub fn send(&mut self, batch: &mut Batch) {
        for &at in &batch.commands {
            batch.bytes[at + 24..at + 28].copy_from_slice(&self.cmd_sn.to_be_bytes());
            self.update_digest(&mut batch.bytes[at..]);
            self.cmd_sn += 1;
        }
        self.pipe.send(&batch.bytes);
    }

    /// Recomputes the header digest.
    fn update_digest(&self, pdu: &mut [u8]) {
        if self.digests.header {
            let digest = crc32c(&pdu[..BHS_BYTES]).to_le_bytes();
            pdu[BHS_BYTES..BHS_BYTES + 4].copy_from_slice(&digest);
        }
    }

    /// Runs the reactor until `count` commands have completed, responding to R2Ts from `data`.
    fn await_completions(&self, count: usize, data: &mut [Vec<u8>]) {
        let (mut done, mut at) = (0, 0);
        for _ in 0..ITERATIONS_MAX {
            self.env.poll_tasks();
            let bytes = self.pipe.to_host.borrow();
            while let Some((header, len)) = self.next(&bytes[at..]) {
                let pdu = &bytes[at..at + len];
                at += len;
                match header.kind() {
                    opcode::SCSI_RESPONSE => {
                        let (pdu, _) = ScsiResponse::read_from_prefix(pdu).unwrap();
                        assert!(pdu.status == 0 || data.is_empty(), "{pdu:?}");
                        done += 1;
                    }
                    opcode::DATA_IN => done += usize::from(header.flags & DataIn::STATUS),
                    opcode::R2T => self.answer(R2t::ref_from_prefix(pdu).unwrap().0, data),
                    opcode::LOGIN_RESPONSE => done += 1,
                    other => panic!("unexpected opcode {other:#x}"),
                }
            }
            if done == count && at == bytes.len() {
                drop(bytes);
                self.pipe.to_host.borrow_mut().clear();
                return;
            }
        }
        panic!("only {done} of {count} commands completed")
    }

    /// Returns the header and the length of the next PDU, if it is complete.
    fn next(&self, bytes: &[u8]) -> Option<(Bhs, usize)> {
        let (header, _) = Bhs::read_from_prefix(bytes).ok()?;
        let data = header.length.data_bytes() as usize;
        let digests =
            if self.digests.header { 4 } else { 0 } + if self.digests.data && data > 0 { 4 } else { 0 };
        let len = BHS_BYTES + data + padding(data) + digests;
        (bytes.len() >= len).then_some((header, len))
    }

    fn answer(&self, r2t: &R2t, data: &mut [Vec<u8>]) {
        let pdu = &mut data[r2t.itt.get() as usize];
        let (header, _) = DataOut::mut_from_prefix(pdu).unwrap();
        assert_eq!((r2t.offset.get(), r2t.wanted_bytes.get()), (0, header.length.data_bytes()));
        header.ttt = r2t.ttt;
        self.update_digest(pdu);
        self.pipe.send(pdu);
    }
}
