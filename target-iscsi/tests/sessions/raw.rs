//! A sequential initiator that can send valid and invalid requests.

use std::future::poll_fn;
use std::io::IoSliceMut;
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_env::{Net, Stream};
use ashlar_iscsi::wire::bhs::FINAL;
use ashlar_iscsi::wire::request::{DataOut, Login, ScsiCommand, TaskManagement};
use ashlar_iscsi::wire::response::{LoginResponse, R2t, ScsiResponse};
use ashlar_iscsi::wire::{NO_TAG, opcode};
use ashlar_sim::conformance::send_all;
use ashlar_sim::{SimEnv, SimStream};
use zerocopy::big_endian::{U16, U32, U64};
use zerocopy::{FromZeros, Immutable, IntoBytes};

use super::node::TARGET;
use crate::bytes::{self, Digests, Received};

pub struct Raw {
    env: SimEnv,
    pub stream: SimStream,
    rx: Vec<u8>,
    pub cmd_sn: u32,
    pub isid: [u8; 6],
    pub cid: u16,
    /// The LUN for commands and task management functions.
    pub lun: u64,
}

impl Raw {
    pub async fn connect(env: &SimEnv, address: SocketAddr) -> Self {
        let stream = env.connect(address).await.expect("the target listens");
        Self {
            env: env.clone(),
            stream,
            rx: Vec::new(),
            cmd_sn: 1,
            isid: [0x40, 0, 0, 0, 0, 1],
            cid: 1,
            lun: 1 << 48,
        }
    }

    /// Logs in as `name`, with `isid` as the last ISID byte, and clears the unit attentions.
    pub async fn log_in(env: &SimEnv, address: SocketAddr, name: &str, isid: u8) -> Self {
        let mut raw = Self::connect(env, address).await;
        raw.isid[5] = isid;
        let keys = format!("InitiatorName={name} TargetName={TARGET} InitialR2T=Yes");
        let (status, _) = raw.login(0x87, 0, &keys).await.expect("a response");
        assert_eq!(status, 0);
        while raw.test_unit_ready().await != (0, 0) {}
        raw
    }

    pub async fn send(&mut self, header: &(impl IntoBytes + Immutable), data: &[u8]) {
        // The target may have closed the connection.
        let _ = send_all(&self.stream, &bytes::pdu(Digests::default(), header, data)).await;
    }

    /// Returns the next PDU, or `None` if the connection closes or 60 s pass.
    pub async fn receive(&mut self) -> Option<Received> {
        let env = self.env.clone();
        within(&env, Duration::from_secs(60), async {
            loop {
                while let Some(received) = bytes::take(Digests::default(), &mut self.rx).expect("a valid PDU")
                {
                    // Skip the target's pings.
                    if received.bhs.kind() != opcode::NOP_IN {
                        return Some(received);
                    }
                }
                let mut buf = [0; 4096];
                let n =
                    poll_fn(|cx| self.stream.poll_recv(cx, &mut [IoSliceMut::new(&mut buf)])).await.ok()?;
                if n == 0 {
                    return None;
                }
                self.rx.extend(&buf[..n]);
            }
        })
        .await
        .flatten()
    }

    #[track_caller]
    fn check(received: Option<Received>, kind: u8) -> Received {
        let received = received.unwrap_or_else(|| panic!("a PDU {kind:#x}"));
        assert_eq!(received.bhs.kind(), kind, "{received:?}");
        received
    }

    pub async fn take(&mut self, kind: u8) -> Received {
        Self::check(self.receive().await, kind)
    }

    /// Sends one Login Request and returns the status and text of the response.
    pub async fn login(&mut self, flags: u8, tsih: u16, keys: &str) -> Option<(u16, String)> {
        let mut header = Login::new_zeroed();
        (header.opcode, header.flags, header.isid) = (0x43, flags, self.isid);
        (header.tsih, header.itt, header.cid) = (U16::new(tsih), U32::new(7), U16::new(self.cid));
        header.cmd_sn = U32::new(self.cmd_sn);
        self.send(&header, &bytes::text(keys)).await;
        let received = self.receive().await?;
        let response: LoginResponse = received.header();
        Some((response.status.get(), received.text()))
    }

    pub async fn command(&mut self, tag: u32, flags: u8, cdb: &[u8], expected: u32) {
        self.command_with(tag, flags | 1, cdb, expected).await;
    }

    /// Sends a command whose task attribute is part of `flags`.
    pub async fn command_with(&mut self, tag: u32, flags: u8, cdb: &[u8], expected: u32) {
        let mut header = ScsiCommand::new_zeroed();
        (header.opcode, header.flags) = (opcode::SCSI_COMMAND, FINAL | flags);
        (header.lun, header.itt, header.cmd_sn) = (U64::new(self.lun), U32::new(tag), U32::new(self.cmd_sn));
        header.expected_bytes = U32::new(expected);
        header.cdb[..cdb.len()].copy_from_slice(cdb);
        self.cmd_sn += 1;
        self.send(&header, &[]).await;
    }

    /// Returns the status of the next response, and its ASC and ASCQ.
    pub async fn status(&mut self) -> (u8, u16) {
        let received = self.take(opcode::SCSI_RESPONSE).await;
        let response: ScsiResponse = received.header();
        let asc = received.data.get(14..16).map_or(0, |asc| u16::from_be_bytes([asc[0], asc[1]]));
        (response.status, asc)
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
        let mut header = DataOut::new_zeroed();
        (header.opcode, header.flags) = (opcode::DATA_OUT, if last { FINAL } else { 0 });
        (header.itt, header.ttt, header.offset) = (r2t.itt, r2t.ttt, r2t.offset);
        self.send(&header, data).await;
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
        let mut header = TaskManagement::new_zeroed();
        (header.opcode, header.function) = (opcode::TASK_MANAGEMENT | opcode::IMMEDIATE, FINAL | function);
        (header.lun, header.itt, header.referenced_tag) =
            (U64::new(self.lun), U32::new(99), U32::new(referenced));
        header.cmd_sn = U32::new(self.cmd_sn);
        self.send(&header, &[]).await;
        let received = self.take(opcode::TASK_MANAGEMENT_RESPONSE).await;
        received.bhs.specific[0]
    }
}
