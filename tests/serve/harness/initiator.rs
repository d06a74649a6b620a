//! A minimal iSCSI initiator that sends raw PDUs (RFC 7143), one command at a time.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;

use md5::{Digest, Md5};

use super::node::TIMEOUT;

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
    cmd_sn: u32,
    stat_sn: u32,
    task: u32,
}

/// A received PDU: header and data segment.
struct Pdu {
    header: [u8; 48],
    data: Vec<u8>,
}

impl Pdu {
    fn u32(&self, at: usize) -> u32 {
        u32::from_be_bytes(self.header[at..at + 4].try_into().unwrap())
    }
}

/// The result of a SCSI command.
#[derive(Debug)]
pub struct Response {
    pub status: u8,
    /// The sense key, and the additional sense code with its qualifier. Present with CHECK CONDITION.
    pub sense: Option<(u8, u16)>,
    pub data: Vec<u8>,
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
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self { stream, cmd_sn: 1, stat_sn: 0, task: 1 }
    }

    fn send(&mut self, mut header: [u8; 48], data: &[u8]) {
        header[5..8].copy_from_slice(&(data.len() as u32).to_be_bytes()[1..]);
        header[16..20].copy_from_slice(&self.task.to_be_bytes());
        header[24..28].copy_from_slice(&self.cmd_sn.to_be_bytes());
        header[28..32].copy_from_slice(&self.stat_sn.to_be_bytes());
        let mut bytes = [&header[..], data].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        self.stream.write_all(&bytes).unwrap();
    }

    fn recv(&mut self) -> Pdu {
        let mut header = [0; 48];
        self.stream.read_exact(&mut header).unwrap();
        let length = u32::from_be_bytes([0, header[5], header[6], header[7]]) as usize;
        let mut data = vec![0; length.next_multiple_of(4)];
        self.stream.read_exact(&mut data).unwrap();
        data.truncate(length);
        if header[0] == 0x20 && header[20..24] != [0xFF; 4] {
            // A ping. The immediate NOP-Out repeats its LUN and tags.
            let mut response = [0; 48];
            (response[0], response[1]) = (0x40, 0x80);
            response[8..24].copy_from_slice(&header[8..24]);
            response[24..28].copy_from_slice(&header[28..32]);
            response[28..32].copy_from_slice(&self.stat_sn.to_be_bytes());
            self.stream.write_all(&response).unwrap();
            return self.recv();
        }
        Pdu { header, data }
    }

    /// Sends a login request for the transition from `stage` to `next`, and returns the response.
    fn login_step(&mut self, stage: u8, next: u8, text: &str) -> Pdu {
        let mut header = [0; 48];
        header[0] = 0x43;
        header[1] = 0x80 | stage << 2 | next;
        // ISID of type Random, with its own qualifier.
        header[8..14].copy_from_slice(&[0x80, 0, 0, 1, 0, 1]);
        self.send(header, text.as_bytes());
        let answer = self.recv();
        assert_eq!(answer.header[0], 0x23, "no login response");
        self.stat_sn = answer.u32(24) + 1;
        answer
    }

    /// Logs in as `initiator` to `target`, or opens a discovery session if `target` is `None`.
    pub fn login(address: &str, initiator: &str, target: Option<&str>) -> Result<Self, LoginStatus> {
        let mut this = Self::connect(address);
        let kind = match target {
            Some(target) => format!("SessionType=Normal\0TargetName={target}\0"),
            None => "SessionType=Discovery\0".to_owned(),
        };
        let keys = "HeaderDigest=None\0DataDigest=None\0InitialR2T=Yes\0ImmediateData=Yes\0";
        let answer = this.login_step(1, 3, &format!("InitiatorName={initiator}\0{kind}{keys}"));
        this.finish(&answer)
    }

    fn finish(self, answer: &Pdu) -> Result<Self, LoginStatus> {
        let status = (answer.header[36], answer.header[37]);
        if status == SUCCESS { Ok(self) } else { Err(status) }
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
        let answer = this.login_step(0, 1, &first);
        let status = (answer.header[36], answer.header[37]);
        if status != SUCCESS {
            return Err(status);
        }
        assert_eq!(pairs(&answer.data)["AuthMethod"], "CHAP");
        let challenge = pairs(&this.login_step(0, 1, "CHAP_A=5\0").data);
        let id = challenge["CHAP_I"].parse().unwrap();
        let response = respond(id, secret, &unhex(&challenge["CHAP_C"]));
        let mut text = format!("CHAP_N={user}\0CHAP_R={}\0", hex(&response));
        let own = [0x5A; 16];
        if target_secret.is_some() {
            text.push_str(&format!("CHAP_I=7\0CHAP_C={}\0", hex(&own)));
        }
        let answer = this.login_step(0, 1, &text);
        let mut this = this.finish(&answer)?;
        if let Some(secret) = target_secret {
            let proof = pairs(&answer.data);
            assert_eq!(proof["CHAP_N"], target);
            assert_eq!(
                unhex(&proof["CHAP_R"]),
                respond(7, secret, &own),
                "the target's CHAP response is wrong"
            );
        }
        let answer = this.login_step(1, 3, "HeaderDigest=None\0DataDigest=None\0");
        this.finish(&answer)
    }

    /// Sends `SendTargets=All` and returns the target names and addresses.
    pub fn send_targets(&mut self) -> Vec<String> {
        let mut header = [0; 48];
        header[0] = 0x04;
        header[1] = 0x80;
        header[20..24].fill(0xFF);
        self.send(header, b"SendTargets=All\0");
        let answer = self.recv();
        assert_eq!(answer.header[0], 0x24, "no text response");
        self.record_response(&answer);
        let text = String::from_utf8(answer.data).unwrap();
        text.split_terminator('\0').map(str::to_owned).collect()
    }

    fn record_response(&mut self, answer: &Pdu) {
        self.stat_sn = answer.u32(24) + 1;
        self.cmd_sn += 1;
        self.task += 1;
    }

    /// Runs a command on logical unit `lun` that sends `out` or receives up to `take` bytes.
    pub fn command(&mut self, lun: u16, cdb: &[u8], out: &[u8], take: u32) -> Response {
        let mut header = [0; 48];
        let direction = if !out.is_empty() {
            0x20
        } else if take > 0 {
            0x40
        } else {
            0
        };
        // Final bit, and task attribute Simple.
        (header[0], header[1]) = (0x01, 0x81 | direction);
        header[8..10].copy_from_slice(&lun.to_be_bytes());
        let expected = if out.is_empty() { take } else { out.len() as u32 };
        header[20..24].copy_from_slice(&expected.to_be_bytes());
        header[32..32 + cdb.len()].copy_from_slice(cdb);
        self.send(header, out);
        let mut data = Vec::new();
        loop {
            let answer = self.recv();
            match answer.header[0] {
                0x25 => {
                    data.extend_from_slice(&answer.data);
                    // The last Data-In PDU carries the status.
                    if answer.header[1] & 1 != 0 {
                        self.record_response(&answer);
                        return Response { status: answer.header[3], sense: None, data };
                    }
                }
                0x21 => {
                    self.record_response(&answer);
                    let sense = answer.data.get(2..16).map(|sense| match sense[0] & 0x7F {
                        0x72 | 0x73 => (sense[1] & 15, u16::from_be_bytes([sense[2], sense[3]])),
                        _ => (sense[2] & 15, u16::from_be_bytes([sense[12], sense[13]])),
                    });
                    return Response { status: answer.header[3], sense, data };
                }
                other => panic!("a PDU of opcode {other:#x} for a command"),
            }
        }
    }

    /// Sends LOGICAL UNIT RESET.
    pub fn reset(&mut self, lun: u16) {
        let mut header = [0; 48];
        // Immediate; function 5.
        (header[0], header[1]) = (0x42, 0x85);
        header[8..10].copy_from_slice(&lun.to_be_bytes());
        header[20..24].fill(0xFF);
        self.send(header, &[]);
        let answer = self.recv();
        assert_eq!((answer.header[0], answer.header[2]), (0x22, 0), "the reset failed");
        self.stat_sn = answer.u32(24) + 1;
        self.task += 1;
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
