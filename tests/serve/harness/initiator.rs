//! A minimal iSCSI initiator that sends commands over a real socket (RFC 7143).

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use ashlar_iscsi::wire::bhs::FINAL;
use ashlar_iscsi::wire::request::{ScsiCommand, function};
use ashlar_iscsi::wire::response::{DataIn, LoginResponse, NopIn};
use ashlar_iscsi::wire::{NO_TAG, opcode};
use md5::{Digest, Md5};
use rustix::net::{self, AddressFamily, SocketType};

use super::bytes::{self, Received};
use super::node::TIMEOUT;
use super::requests::{self, Ctx};

/// A login result: status class and status detail.
pub type LoginStatus = (u8, u8);
pub const SUCCESS: LoginStatus = (0, 0);
pub const AUTHENTICATION_FAILED: LoginStatus = (2, 1);
pub const NOT_AUTHORIZED: LoginStatus = (2, 2);
pub const TARGET_NOT_FOUND: LoginStatus = (2, 3);

/// A CHAP user name and secret.
pub type Credentials<'a> = (&'a str, &'a str);

/// One connection.
pub struct Initiator {
    stream: TcpStream,
    unread: Vec<u8>,
    ctx: Ctx,
}

/// The result of a SCSI command.
#[derive(Debug)]
pub struct Response {
    pub status: u8,
    /// The sense key, and the additional sense code with its qualifier. Present with CHECK CONDITION.
    pub sense: Option<(u8, u16)>,
    pub data: Vec<u8>,
}

/// What the target has sent for writes whose data is withheld.
#[derive(Default)]
pub struct Withheld {
    /// The number of writes for whose data it has asked.
    pub solicited: usize,
    /// The number of writes that it has ended.
    pub ended: usize,
}

pub const GOOD: u8 = 0x00;
pub const CHECK_CONDITION: u8 = 0x02;
pub const RESERVATION_CONFLICT: u8 = 0x18;

fn pairs(data: &[u8]) -> BTreeMap<String, String> {
    let text = String::from_utf8(data.to_vec()).unwrap();
    let pairs = text.split('\0').filter_map(|pair| pair.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn hex(bytes: &[u8]) -> String {
    format!("0x{}", hex::encode(bytes))
}

fn unhex(text: &str) -> Vec<u8> {
    hex::decode(text.strip_prefix("0x").unwrap()).unwrap()
}

/// Computes the CHAP response with MD5.
fn respond(id: u8, secret: &str, challenge: &[u8]) -> Vec<u8> {
    Md5::new().chain_update([id]).chain_update(secret).chain_update(challenge).finalize().to_vec()
}

impl Initiator {
    fn connect(address: &str) -> Self {
        Self::over(TcpStream::connect(address).unwrap())
    }

    fn over(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        // ISID of type Random, with its own qualifier.
        Self { stream, unread: Vec::new(), ctx: Ctx { isid: [0x80, 0, 0, 1, 0, 1], ..Ctx::default() } }
    }

    /// Returns the next PDU that is not a ping, and answers those that are.
    fn recv(&mut self) -> Received {
        loop {
            let Some(received) = bytes::take(self.ctx.digests, &mut self.unread).unwrap() else {
                let mut chunk = [0; 8192];
                let len = self.stream.read(&mut chunk).unwrap();
                assert!(len > 0, "the target has closed the connection");
                self.unread.extend_from_slice(&chunk[..len]);
                continue;
            };
            let ping: NopIn = received.header();
            if received.bhs.kind() != opcode::NOP_IN || ping.ttt.get() == NO_TAG {
                return received;
            }
            let mut response = requests::ping(&self.ctx);
            (response.itt, response.ttt, response.lun) = (NO_TAG.into(), ping.ttt, ping.lun);
            self.stream.write_all(&bytes::pdu(self.ctx.digests, &response, &[])).unwrap();
        }
    }

    /// Sends `pdu`, and returns the response, which must have the opcode `kind`.
    fn exchange(&mut self, pdu: &[u8], kind: u8) -> Received {
        self.stream.write_all(pdu).unwrap();
        let answer = self.recv();
        assert_eq!(answer.bhs.kind(), kind, "{answer:?}");
        answer
    }

    /// Sends a login request for the transition from `stage` to `next`, and returns the keys of the response.
    fn login_step(
        &mut self,
        stage: u8,
        next: u8,
        text: &str,
    ) -> Result<BTreeMap<String, String>, LoginStatus> {
        let request = requests::login(&self.ctx, 0x80 | stage << 2 | next, text.as_bytes());
        let answer = self.exchange(&request, opcode::LOGIN_RESPONSE);
        match answer.header::<LoginResponse>().status.get().to_be_bytes().into() {
            SUCCESS => Ok(pairs(&answer.data)),
            status => Err(status),
        }
    }

    /// Logs in as `initiator` to `target`, or opens a discovery session if `target` is `None`.
    pub fn login(address: &str, initiator: &str, target: Option<&str>) -> Result<Self, LoginStatus> {
        Self::connect(address).log_in(initiator, target)
    }

    /// Logs in to `target` from the local address `source`.
    pub fn login_from(
        source: Ipv4Addr,
        address: &str,
        initiator: &str,
        target: &str,
    ) -> Result<Self, LoginStatus> {
        let socket =
            net::socket_with(AddressFamily::INET, SocketType::STREAM, net::SocketFlags::CLOEXEC, None)
                .unwrap();
        net::bind(&socket, &SocketAddr::from((source, 0))).unwrap();
        net::connect(&socket, &address.parse::<SocketAddr>().unwrap()).unwrap();
        Self::over(socket.into()).log_in(initiator, Some(target))
    }

    fn log_in(mut self, initiator: &str, target: Option<&str>) -> Result<Self, LoginStatus> {
        let kind = match target {
            Some(target) => format!("SessionType=Normal\0TargetName={target}\0"),
            None => "SessionType=Discovery\0".to_owned(),
        };
        let keys = "HeaderDigest=None\0DataDigest=None\0InitialR2T=Yes\0ImmediateData=Yes\0";
        self.login_step(1, 3, &format!("InitiatorName={initiator}\0{kind}{keys}"))?;
        Ok(self)
    }

    /// Logs in to `target` with CHAP. With `target_secret`, the login fails unless the target also
    /// authenticates.
    pub fn login_chap(
        address: &str,
        credentials: Credentials<'_>,
        target: &str,
        target_secret: Option<&str>,
    ) -> Result<Self, LoginStatus> {
        Self::login_chap_as(address, credentials.0, credentials, target, target_secret)
    }

    /// Logs in with CHAP under an initiator name that need not be the user name.
    pub fn login_chap_as(
        address: &str,
        initiator: &str,
        (user, secret): Credentials<'_>,
        target: &str,
        target_secret: Option<&str>,
    ) -> Result<Self, LoginStatus> {
        let mut this = Self::connect(address);
        let first =
            format!("InitiatorName={initiator}\0SessionType=Normal\0TargetName={target}\0AuthMethod=CHAP\0");
        assert_eq!(this.login_step(0, 1, &first)?["AuthMethod"], "CHAP");
        let challenge = this.login_step(0, 1, "CHAP_A=5\0").unwrap();
        let id = challenge["CHAP_I"].parse().unwrap();
        let response = respond(id, secret, &unhex(&challenge["CHAP_C"]));
        let mut text = format!("CHAP_N={user}\0CHAP_R={}\0", hex(&response));
        let own = [0x5A; 16];
        if target_secret.is_some() {
            text.push_str(&format!("CHAP_I=7\0CHAP_C={}\0", hex(&own)));
        }
        let proof = this.login_step(0, 1, &text)?;
        if let Some(secret) = target_secret {
            assert_eq!(proof["CHAP_N"], target);
            assert_eq!(
                unhex(&proof["CHAP_R"]),
                respond(7, secret, &own),
                "the target's CHAP response is wrong"
            );
        }
        this.login_step(1, 3, "HeaderDigest=None\0DataDigest=None\0")?;
        Ok(this)
    }

    /// Sends `SendTargets=All` and returns the target names and addresses.
    pub fn send_targets(&mut self) -> Vec<String> {
        let request = requests::text(&self.ctx, NO_TAG, FINAL, b"SendTargets=All\0");
        let answer = self.exchange(&request, opcode::TEXT_RESPONSE);
        let text = String::from_utf8(answer.data).unwrap();
        text.split_terminator('\0').map(str::to_owned).collect()
    }

    /// Runs a command on logical unit `lun` that sends `out` or receives up to `take` bytes.
    pub fn command(&mut self, lun: u16, cdb: &[u8], out: &[u8], take: u32) -> Response {
        self.send_command(lun, cdb, out, take);
        self.next_response()
    }

    fn send_command(&mut self, lun: u16, cdb: &[u8], out: &[u8], take: u32) {
        let (direction, expected) = match (out.len() as u32, take) {
            (0, 0) => (0, 0),
            (0, _) => (ScsiCommand::READ, take),
            (len, _) => (ScsiCommand::WRITE, len),
        };
        (self.ctx.unit, self.ctx.tag) = (lun, self.ctx.tag + 1);
        let header = requests::command(&self.ctx, direction, cdb, expected);
        self.ctx.cmd_sn += 1;
        self.stream.write_all(&bytes::pdu(self.ctx.digests, &header, out)).unwrap();
    }

    /// Waits for the next command to complete.
    pub fn next_response(&mut self) -> Response {
        let mut data = Vec::new();
        loop {
            let answer = self.recv();
            let status = answer.bhs.specific[1];
            match answer.bhs.kind() {
                opcode::DATA_IN => {
                    data.extend_from_slice(&answer.data);
                    if answer.bhs.flags & DataIn::STATUS != 0 {
                        return Response { status, sense: None, data };
                    }
                }
                opcode::SCSI_RESPONSE => {
                    let sense = answer.data.get(2..16).map(|sense| match sense[0] & 0x7F {
                        0x72 | 0x73 => (sense[1] & 15, u16::from_be_bytes([sense[2], sense[3]])),
                        _ => (sense[2] & 15, u16::from_be_bytes([sense[12], sense[13]])),
                    });
                    return Response { status, sense, data };
                }
                other => panic!("a PDU of opcode {other:#x} for a command"),
            }
        }
    }

    /// Starts `count` writes of 1 KiB, and never sends their data. Returns what the target has sent, also for
    /// the writes of earlier calls, until it has processed them all.
    pub fn withhold_writes(&mut self, count: usize) -> Withheld {
        let mut pdus = Vec::new();
        for _ in 0..count {
            self.ctx.tag += 1;
            pdus.extend(requests::write(&self.ctx, 2, &[]));
            self.ctx.cmd_sn += 1;
        }
        self.stream.write_all(&pdus).unwrap();
        let mut withheld = Withheld::default();
        // The response to a ping can overtake other PDUs, so this pings until nothing else arrives.
        let mut quiet_pings = 0;
        while quiet_pings < 2 {
            self.ctx.tag += 1;
            self.stream.write_all(&bytes::pdu(self.ctx.digests, &requests::ping(&self.ctx), &[])).unwrap();
            loop {
                match self.recv().bhs.kind() {
                    opcode::R2T => withheld.solicited += 1,
                    opcode::SCSI_RESPONSE => withheld.ended += 1,
                    opcode::NOP_IN => break,
                    other => panic!("a PDU of opcode {other:#x} for a write"),
                }
                quiet_pings = 0;
            }
            quiet_pings += 1;
        }
        withheld
    }

    /// Sends a write of one block without waiting for the response. Returns the task tag.
    pub fn start_write(&mut self, lun: u16, lba: u32, block: &[u8]) -> u32 {
        self.send_command(lun, &transfer(0x2A, lba), block, 0);
        self.ctx.tag
    }

    /// Waits for the next PDU, which must be a ping, and leaves it unread and unanswered.
    pub fn wait_for_ping(&self) {
        let first_byte = self.unread.first().copied().unwrap_or_else(|| {
            let mut byte = [0];
            self.stream.peek(&mut byte).unwrap();
            byte[0]
        });
        assert_eq!(first_byte, opcode::NOP_IN);
    }

    /// Sends ABORT TASK for the command with `tag`.
    pub fn abort(&mut self, lun: u16, tag: u32) {
        self.manage(function::ABORT_TASK, lun, tag);
    }

    /// Sends LOGICAL UNIT RESET.
    pub fn reset(&mut self, lun: u16) {
        self.manage(function::LOGICAL_UNIT_RESET, lun, NO_TAG);
    }

    fn manage(&mut self, function: u8, lun: u16, referenced_tag: u32) {
        self.ctx.tag += 1;
        let request = requests::manage(&self.ctx, function, lun, referenced_tag);
        let answer = self.exchange(&request, opcode::TASK_MANAGEMENT_RESPONSE);
        assert_eq!(answer.bhs.specific[0], 0, "task management function {function} failed");
    }

    /// Sends TEST UNIT READY until no unit attention is pending for this nexus.
    pub fn clear_attention(&mut self, lun: u16) {
        for _ in 0..8 {
            let ended = self.command(lun, &[0; 6], &[], 0);
            if ended.status == GOOD {
                return;
            }
            assert_eq!(ended.sense.map(|(key, _)| key), Some(6), "{ended:?}");
        }
        panic!("too many unit attentions");
    }

    /// Writes one block with WRITE (10).
    pub fn write(&mut self, lun: u16, lba: u32, block: &[u8]) -> Response {
        self.command(lun, &transfer(0x2A, lba), block, 0)
    }

    /// Reads one 512-byte block with READ (10), which must succeed.
    pub fn read(&mut self, lun: u16, lba: u32) -> Vec<u8> {
        let ended = self.try_read(lun, lba);
        assert_eq!(ended.status, GOOD, "{ended:?}");
        ended.data
    }

    /// Reads one 512-byte block with READ (10), and returns the result whatever its status.
    pub fn try_read(&mut self, lun: u16, lba: u32) -> Response {
        self.command(lun, &transfer(0x28, lba), &[], 512)
    }
}

fn transfer(opcode: u8, lba: u32) -> [u8; 10] {
    let mut cdb = [0; 10];
    cdb[0] = opcode;
    cdb[2..6].copy_from_slice(&lba.to_be_bytes());
    cdb[8] = 1;
    cdb
}
