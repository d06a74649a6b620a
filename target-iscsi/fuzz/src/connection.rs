//! Fuzzes whole connections: the real server, from received bytes down to a volume, against arbitrary
//! initiators.
//!
//! The first input byte selects the setup. Bits 1:0 are the digests of a session that logs in before the
//! script runs; bit 2 skips that login; bit 3 lets the script complete disk operations. The second byte is
//! the size of each receive in bytes, or 0 for no limit.
//!
//! Checked throughout: the target's output is well-formed, including StatSN and data lengths, and bounded by
//! the requests; a connection holds at most 48 KiB before login succeeds; no task spins. Checked at the end,
//! after all initiators have left and the disk is idle: all resources are released and a new initiator is
//! served.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::buf::MAX_BYTES;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::{BufMut, DiskError, Env, Volume};
use ashlar_iscsi::limits::Limits;
use ashlar_iscsi::scsi::Shared;
use ashlar_iscsi::server::Server;
use ashlar_iscsi::server::message::Message;
use ashlar_iscsi::view::{Access, AluaState, Portal, Target, Targets, Unit};
use ashlar_iscsi::wire::bhs::{FINAL, opcode};
use ashlar_iscsi::wire::request::{DataOut, Login, ScsiCommand};
use ashlar_iscsi::wire::response::{R2t, ScsiResponse};
use ashlar_sim::script::{ADDRESS, Pipe, ScriptEnv, SingleReactorMesh};
use ashlar_volume::{BlockVolume, NoStore, Reservations, Settings, scratch_pool};
use zerocopy::big_endian::{U16, U32, U64};
use zerocopy::{FromZeros, IntoBytes};

use crate::bytes::{self, Digests, Received};
use crate::disk::ScriptDisk;
use crate::env::{advance_and_measure, new_env};
use crate::script::Script;

/// The operations of script records. In most records, the first byte selects a connection.
pub mod op {
    /// Sends raw bytes.
    pub const RAW: u8 = 0;
    /// Sends a PDU: a 48-byte header, additional header segments, then data. Lengths and digests are
    /// corrected. In the byte before the header, bit 7 also corrects CmdSN, and bits 6:0 give the number of
    /// AHS words.
    pub const PDU: u8 = 1;
    /// Responds correctly to the oldest R2T, with data that repeats one byte.
    pub const ANSWER_R2T: u8 = 2;
    /// Completes a disk operation. One byte selects the operation and its result.
    pub const COMPLETE: u8 = 3;
    /// Advances the clock by a number of milliseconds.
    pub const WAIT: u8 = 4;
    /// Lets the initiator read a number of bytes. Before its first such record, it reads everything.
    pub const READ: u8 = 5;
    /// Disconnects: with FIN if the byte is 0, else with a reset.
    pub const DISCONNECT: u8 = 6;
    /// Opens another connection, which logs in unless the byte is 0.
    pub const CONNECT_TCP: u8 = 7;
    /// Takes a buffer from the pool (size in units of 16 bytes). Size 0 returns all taken buffers.
    pub const TAKE_BUFFER: u8 = 8;
}

/// The target's iSCSI name.
pub const TARGET: &str = "iqn.2026-11.io.ashlar:one";
const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));
const DISK_BYTES: usize = 256 << 10;
const CONNECTIONS_MAX: usize = 10;
/// Maximum bytes that one connection may hold before its login succeeds.
const BYTES_BEFORE_LOGIN: i64 = 48 << 10;
/// Allowance in bytes for the server's own growth as connections arrive.
const SERVER_OVERHEAD_BYTES: i64 = 32 << 10;
/// Maximum data segment length in bytes of any PDU other than Data-In.
const PLAIN_DATA_BYTES_MAX: usize = 8192;
/// Time allowed for the server to clean up after the initiators have left.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

type TestVolume = BlockVolume<ScriptEnv, ScriptDisk, NoStore>;
type TestServer = Server<ScriptEnv, TestVolume, Message<usize>, SingleReactorMesh>;

struct Host {
    pipe: Rc<Pipe>,
    digests: Digests,
    output: Vec<u8>,
    /// Outstanding R2Ts: initiator task tag, target transfer tag, offset, bytes.
    r2ts: Vec<(u32, u32, u32, u32)>,
    /// The last status: initiator task tag and SCSI status.
    ended: Option<(u32, u8)>,
    stat_sn: Option<u32>,
    cmd_sn: u32,
    sent_pdus: usize,
    output_bytes: usize,
}

struct Fixture {
    env: ScriptEnv,
    disk: ScriptDisk,
    server: TestServer,
    hosts: Vec<Host>,
    held: Vec<BufMut>,
    digests: Digests,
    piece: usize,
    /// The number of target tasks while there are no connections.
    tasks: usize,
    /// True until the first successful login.
    fresh: bool,
    grown_bytes: i64,
}

/// Runs one input.
///
/// # Panics
/// If the target violates an invariant.
pub fn run(data: &[u8]) {
    let mut script = Script::new(data);
    let how = script.byte();
    let mut fixture = Fixture::new(how, usize::from(script.byte()));
    fixture.open_connection();
    if how & 4 == 0 {
        fixture.log_in(1);
    }
    while !script.is_at_end() {
        let (operation, record) = script.record();
        fixture.execute(operation, Script::new(record));
        fixture.settle();
    }
    fixture.end();
}

impl Fixture {
    fn new(how: u8, piece: usize) -> Self {
        let env = new_env();
        let disk = ScriptDisk::new(DISK_BYTES, how & 8 != 0);
        let settings = Settings {
            id: VOLUME,
            block_size: BlockSize::B512,
            read_only: false,
            reservations: Reservations::default().into(),
            scratch: scratch_pool(),
        };
        let volume = BlockVolume::new(env.clone(), disk.clone(), settings, NoStore).expect("a valid disk");
        let limits = Limits { sessions_max: 8, queue_depth: 16, ..Limits::default() };
        let server = TestServer::new(
            env.clone(),
            SingleReactorMesh,
            limits,
            SingleReactorMesh::HERE,
            Arc::new(Shared::default()),
            1,
        );
        ashlar_sim::run_to_end(server.set_targets(&Arc::new(targets(&volume)), |_| Some(volume.clone())));
        server.listen(ADDRESS).expect("the address is free");
        let digests = Digests { header: how & 1 != 0, data: how & 2 != 0 };
        let mut fixture = Self {
            env,
            disk,
            server,
            hosts: Vec::new(),
            held: Vec::new(),
            digests,
            piece,
            tasks: 0,
            fresh: true,
            grown_bytes: 0,
        };
        fixture.env.settle();
        fixture.tasks = fixture.env.task_count();
        fixture
    }

    fn execute(&mut self, operation: u8, mut record: Script<'_>) {
        match operation % 9 {
            op::COMPLETE => return self.complete(record.byte()),
            op::WAIT => {
                let time = Duration::from_millis(u64::from(record.short()));
                return self.advance(time);
            }
            op::CONNECT_TCP => {
                if self.hosts.len() < CONNECTIONS_MAX {
                    self.open_connection();
                    if record.byte() != 0 {
                        let session = self.hosts.len() as u8;
                        let host = self.hosts.last_mut().expect("a connection was just opened");
                        host.send_login(session, self.digests);
                    }
                }
                return;
            }
            op::TAKE_BUFFER => {
                return match record.short() {
                    0 => self.held.clear(),
                    len => self.held.extend(self.env.buffers().try_alloc(usize::from(len) * 16)),
                };
            }
            _ => {}
        }
        let which = usize::from(record.byte()) % self.hosts.len();
        let host = &mut self.hosts[which];
        match operation % 9 {
            op::RAW => host.send(record.bytes(usize::MAX)),
            op::PDU => {
                let how = record.byte();
                let numbered = how & 0x80 != 0;
                let mut header = record.array::<48>();
                if numbered {
                    header[24..28].copy_from_slice(&host.cmd_sn.to_be_bytes());
                    let immediate = header[0] & opcode::IMMEDIATE != 0;
                    host.cmd_sn = host.cmd_sn.wrapping_add(u32::from(!immediate));
                }
                let (segments, _) = record.bytes(usize::from(how & 0x7F) * 4).as_chunks::<4>();
                let data = record.bytes(usize::MAX);
                host.send(&bytes::pdu_with(host.digests, &header, segments.as_flattened(), data));
            }
            op::ANSWER_R2T => host.answer(record.byte()),
            op::READ => {
                if host.pipe.window.get() == usize::MAX {
                    host.pipe.window.set(0);
                }
                host.pipe.open(usize::from(record.short()));
            }
            _ if record.byte() == 0 => host.pipe.finish(),
            _ => host.pipe.reset(),
        }
    }

    fn complete(&self, how: u8) {
        let result = match how & 7 {
            1 => Err(DiskError::Medium("injected by the script".into())),
            2 => Err(DiskError::NoSpace),
            3 => Err(DiskError::Gone),
            _ => Ok(()),
        };
        self.disk.complete_one(usize::from(how >> 3), result);
    }

    fn advance(&mut self, time: Duration) {
        self.grown_bytes += advance_and_measure(&self.env, time);
    }

    /// Runs the server until it is idle and checks its output.
    fn settle(&mut self) {
        self.advance(Duration::ZERO);
        for host in &mut self.hosts {
            host.receive();
        }
        self.fresh &= self.server.sessions().is_empty();
        if self.fresh {
            let most = self.hosts.len() as i64 * BYTES_BEFORE_LOGIN + SERVER_OVERHEAD_BYTES;
            assert!(self.grown_bytes <= most, "{} bytes before login", self.grown_bytes);
        }
    }

    fn open_connection(&mut self) {
        let pipe = self.env.open_connection();
        pipe.piece.set(self.piece);
        self.hosts.push(Host::new(pipe));
        self.settle();
    }

    /// Logs in on the last connection and asserts success.
    fn log_in(&mut self, session: u8) {
        let digests = self.digests;
        self.hosts.last_mut().expect("a connection is open").send_login(session, digests);
        self.settle();
        let host = self.hosts.last().expect("a connection is open");
        assert_eq!(host.digests, digests, "the login has not succeeded");
    }

    /// Disconnects all initiators, then checks that all resources are released and a new initiator is served.
    fn end(mut self) {
        self.held.clear();
        self.disk.release();
        for (at, host) in self.hosts.iter().enumerate() {
            if at % 2 == 0 {
                host.pipe.finish();
            } else {
                host.pipe.reset();
            }
            // Discard any output that is still in the socket.
            host.pipe.open(usize::MAX / 2);
        }
        self.advance(SETTLE_TIMEOUT);
        self.settle();
        assert_eq!((self.server.connections(), self.server.sessions().len()), (0, 0));
        assert!(self.hosts.iter().all(|host| host.pipe.is_closed()));
        let fresh = new_env();
        assert_eq!(self.env.buffers().free_count(), fresh.buffers().free_count(), "buffers leaked");
        assert!(self.env.task_count() <= self.tasks + 2, "{} tasks leaked", self.env.task_count());
        self.hosts.clear();
        self.piece = 0;
        self.open_connection();
        self.log_in(200);
        for tag in 1..=2 {
            self.hosts[0].read(tag);
            self.settle();
        }
        // The first read gets the unit attention; the second may conflict with a reservation made by the
        // script.
        let (tag, status) = self.hosts[0].ended.expect("a response");
        assert_eq!(tag, 2);
        assert!([0, 0x18].contains(&status), "status {status:#x}");
        self.env.close();
    }
}

fn targets(volume: &TestVolume) -> Targets {
    let unit = Unit { volume: volume.info(), name: "one".into(), port_group: 1, shares_space: false };
    let target = Target {
        name: TARGET.into(),
        alias: "one".into(),
        access: Access::any_host(),
        listen: Default::default(),
        units: [(1, unit)].into(),
        ports: [].into(),
        port_groups: [(1, AluaState::Optimized)].into(),
        remote_nodes: Vec::new(),
        project: None,
    };
    Targets {
        targets: [(TARGET.to_owned(), target)].into(),
        portals: vec![Portal { tag: 1, listen: ADDRESS, advertise: None }],
    }
}

impl Host {
    fn new(pipe: Rc<Pipe>) -> Self {
        Self {
            pipe,
            digests: Digests::default(),
            output: Vec::new(),
            r2ts: Vec::new(),
            ended: None,
            stat_sn: None,
            cmd_sn: 1,
            sent_pdus: 0,
            output_bytes: 0,
        }
    }

    fn send(&mut self, bytes: &[u8]) {
        self.sent_pdus += bytes.len() / 48 + 1;
        self.pipe.send(bytes);
    }

    fn send_login(&mut self, session: u8, digests: Digests) {
        let digest = |on| if on { "CRC32C" } else { "None" };
        let keys = format!(
            "InitiatorName=iqn.2026-11.io.ashlar:host TargetName={TARGET} HeaderDigest={} DataDigest={} \
             MaxRecvDataSegmentLength=65536",
            digest(digests.header),
            digest(digests.data)
        );
        let mut header = Login::new_zeroed();
        (header.opcode, header.flags, header.cid) = (0x43, 0x87, U16::new(1));
        header.isid = [0x80, 0, 0, 0, 0, session];
        header.cmd_sn = U32::new(self.cmd_sn);
        let login = bytes::pdu(Digests::default(), &header, &bytes::text(&keys));
        self.send(&login);
    }

    fn read(&mut self, tag: u32) {
        let mut header = ScsiCommand::new_zeroed();
        (header.opcode, header.flags) = (opcode::SCSI_COMMAND, FINAL | ScsiCommand::READ | 1);
        (header.lun, header.itt) = (U64::new(1 << 48), U32::new(tag));
        (header.expected_bytes, header.cmd_sn) = (U32::new(512), U32::new(self.cmd_sn));
        (header.cdb[0], header.cdb[8]) = (0x28, 1);
        self.cmd_sn += 1;
        self.send(&bytes::pdu(self.digests, &header, &[]));
    }

    fn answer(&mut self, byte: u8) {
        if self.r2ts.is_empty() {
            return;
        }
        let (task, tag, offset, len) = self.r2ts.remove(0);
        let mut header = DataOut::new_zeroed();
        (header.opcode, header.flags) = (opcode::DATA_OUT, FINAL);
        (header.itt, header.ttt, header.offset) = (U32::new(task), U32::new(tag), U32::new(offset));
        let data = vec![byte; (len as usize).min(MAX_BYTES)];
        self.send(&bytes::pdu(self.digests, &header, &data));
    }

    /// Receives and checks the target's output.
    fn receive(&mut self) {
        let received_bytes = self.pipe.take();
        self.output_bytes += received_bytes.len();
        self.output.extend(received_bytes);
        // A login response carries text; a command's response carries at most the data that was requested.
        let most = 1024 + self.sent_pdus * (PLAIN_DATA_BYTES_MAX + 1024) + self.sent_pdus * DISK_BYTES * 2;
        assert!(self.output_bytes <= most, "the target sent {} bytes", self.output_bytes);
        while let Some(received) = bytes::take(self.digests, &mut self.output).expect("a valid PDU") {
            self.check(&received);
        }
    }

    fn check(&mut self, received: &Received) {
        let kind = received.bhs.kind();
        if kind == opcode::DATA_IN {
            assert!(received.data.len() <= 65536);
        } else {
            assert!(
                received.data.len() <= PLAIN_DATA_BYTES_MAX,
                "{} bytes with {kind:#x}",
                received.data.len()
            );
        }
        let bytes = received.bhs.as_bytes();
        let counts = match kind {
            opcode::SCSI_RESPONSE => {
                let response: ScsiResponse = received.header();
                self.ended = Some((response.itt.get(), response.status));
                true
            }
            opcode::DATA_IN => {
                let status = bytes[1] & 1 != 0;
                if status {
                    self.ended = Some((received.bhs.itt.get(), bytes[3]));
                }
                status
            }
            opcode::R2T => {
                let r2t: R2t = received.header();
                assert!(r2t.wanted_bytes.get() > 0, "a zero-length R2T");
                self.r2ts.push((r2t.itt.get(), r2t.ttt.get(), r2t.offset.get(), r2t.wanted_bytes.get()));
                false
            }
            opcode::LOGIN_RESPONSE => {
                let text = received.text();
                let last = bytes[1] & FINAL != 0 && bytes[1] & 3 == 3 && bytes[36] == 0;
                if last {
                    self.digests = Digests {
                        header: text.contains("HeaderDigest=CRC32C"),
                        data: text.contains("DataDigest=CRC32C"),
                    };
                }
                true
            }
            // A NOP-In ping carries the next StatSN without advancing it.
            opcode::NOP_IN => received.bhs.itt.get() != u32::MAX,
            opcode::TASK_MANAGEMENT_RESPONSE
            | opcode::TEXT_RESPONSE
            | opcode::LOGOUT_RESPONSE
            | opcode::ASYNC
            | opcode::REJECT => true,
            other => panic!("opcode {other:#x} from a target"),
        };
        if counts {
            let number = u32::from_be_bytes(bytes[24..28].try_into().expect("four bytes"));
            let expected = self.stat_sn.map(|last| last.wrapping_add(1));
            // A failed login may carry any StatSN.
            let refused = kind == opcode::LOGIN_RESPONSE && bytes[36] != 0;
            assert!(refused || expected.is_none_or(|expected| expected == number), "StatSN {number}");
            self.stat_sn = Some(number);
        }
    }
}
