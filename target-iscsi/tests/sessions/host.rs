//! Single steps of an initiator, so that a test can interleave those of several sessions. Each panics on a failure.

use std::time::Duration;

use ashlar_iscsi::wire::request::ScsiCommand;
use ashlar_iscsi::wire::response::{R2t, ScsiResponse};
use ashlar_iscsi::wire::{NO_TAG, opcode};

use crate::bytes::{self, Digests, Received};
use crate::raw::{Incoming, Raw, sense};
use crate::requests::{self, Ctx};

pub struct Initiator {
    pub raw: Raw,
}

impl Initiator {
    pub async fn send(&mut self, pdu: &[u8]) {
        // The target may have closed the connection.
        let _ = self.raw.send(pdu).await;
    }

    /// Returns the next PDU, or `None` if the connection closes or 60 s pass.
    pub async fn receive(&mut self) -> Option<Received> {
        match self.raw.receive(Duration::from_secs(60)).await.expect("a valid PDU") {
            Incoming::Pdu(received) => Some(received),
            Incoming::Closed | Incoming::Nothing => None,
        }
    }

    pub async fn take(&mut self, kind: u8) -> Received {
        let received = self.receive().await.unwrap_or_else(|| panic!("a PDU {kind:#x}"));
        assert_eq!(received.bhs.kind(), kind, "{received:?}");
        received
    }

    /// Sends one Login Request and returns the status and text of the response.
    pub async fn login(&mut self, flags: u8, tsih: u16, keys: &str) -> (u16, String) {
        self.raw.ctx.tsih = tsih;
        self.raw.login(flags, keys).await.expect("a response")
    }

    pub async fn command(&mut self, tag: u32, flags: u8, cdb: &[u8], expected: u32) {
        self.command_with(tag, flags | 1, cdb, expected).await;
    }

    /// Sends a command whose task attribute is part of `flags`.
    pub async fn command_with(&mut self, tag: u32, flags: u8, cdb: &[u8], expected: u32) {
        let mut header = requests::command(&self.raw.ctx, 0, cdb, expected);
        (header.itt, header.flags) = (tag.into(), header.flags & !1 | flags);
        self.raw.ctx.cmd_sn += 1;
        self.send(&bytes::pdu(Digests::default(), &header, &[])).await;
    }

    /// Returns the status of the next response, and its ASC and ASCQ.
    pub async fn status(&mut self) -> (u8, u16) {
        let received = self.take(opcode::SCSI_RESPONSE).await;
        let (_, asc, ascq) = sense(&received.data);
        (received.header::<ScsiResponse>().status, u16::from_be_bytes([asc, ascq]))
    }

    pub async fn test_unit_ready(&mut self) -> (u8, u16) {
        self.command(1, 0, &[0; 6], 0).await;
        self.status().await
    }

    /// Starts a write of one 512-byte block at LBA 0 and returns its R2T.
    pub async fn begin_write(&mut self, tag: u32) -> R2t {
        self.command(tag, ScsiCommand::WRITE, &[0x2A, 0, 0, 0, 0, 0, 0, 0, 1, 0], 512).await;
        self.take(opcode::R2T).await.header()
    }

    pub async fn data(&mut self, r2t: &R2t, data: &[u8], last: bool) {
        let ctx = Ctx { write: r2t.itt.get(), ttt: r2t.ttt.get(), ..Ctx::default() };
        self.send(&requests::data_out(&ctx, 0, r2t.offset.get(), data, last)).await;
    }

    /// Reads block 0.
    pub async fn read(&mut self) -> Vec<u8> {
        self.command(2, ScsiCommand::READ, &[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0], 512).await;
        self.take(opcode::DATA_IN).await.data
    }

    pub async fn manage(&mut self, function: u8) -> u8 {
        self.manage_task(function, NO_TAG).await
    }

    pub async fn manage_task(&mut self, function: u8, referenced: u32) -> u8 {
        let ctx = Ctx { tag: 99, ..self.raw.ctx.clone() };
        self.send(&requests::manage(&ctx, function, ctx.unit, referenced)).await;
        self.take(opcode::TASK_MANAGEMENT_RESPONSE).await.bhs.specific[0]
    }
}
