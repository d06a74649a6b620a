//! Fuzzes entire connections: the real server, from socket bytes to a volume, against arbitrary host input.
//!
//! The first input byte selects the setup. Bits 1:0: digests. Bits 3:2: initial state (new connection,
//! initialized connection, enabled admin queue, admin and I/O queue). Bit 4: the script completes disk
//! operations. Bit 5: SQ flow control stays enabled. The second byte is the maximum size of one receive, or 0
//! for no limit.
//!
//! Checked throughout: the target's output is well-formed and no larger than the input justifies; a
//! connection holds at most 16 KiB until Connect succeeds; no task spins. Checked at the end, after all hosts
//! have disconnected and the disk is idle: all resources are released, and a new host is served.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::buf::BufOwner;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::{BufMut, DiskError, Env, Volume};
use ashlar_nvmeof::controller_manager::ManagerConfig;
use ashlar_nvmeof::limits::Limits;
use ashlar_nvmeof::server::Server;
use ashlar_nvmeof::server::message::Message;
use ashlar_nvmeof::transport::STAGING_BYTES_BEFORE_CONNECT;
use ashlar_nvmeof::view::{Access, AnaState, Fabric, Namespace, Port, Subsystem, Targets};
use ashlar_nvmeof::wire::sqe::{SGL_IN_CAPSULE, io as opcode};
use ashlar_nvmeof::wire::{Sqe, Status};
use ashlar_sim::script::{ADDRESS, Pipe, ScriptEnv, SingleReactorMesh};
use ashlar_volume::{BlockVolume, NoStore, Reservations, Settings, scratch_pool};

use crate::bytes::{self, Digests, Identity};
use crate::disk::ScriptDisk;
use crate::env::{advance_and_measure, new_env};
use crate::output::{Output, TargetPdu};
use crate::script::Script;

/// Script operations. In most records, the first byte selects a connection.
pub mod op {
    /// Sends raw bytes.
    pub const RAW: u8 = 0;
    /// Sends a capsule: the SQE, then its data. Lengths and digests are computed.
    pub const CAPSULE: u8 = 1;
    /// Sends H2CData: CID, TTAG, 32-bit offset, LAST flag and data.
    pub const DATA: u8 = 2;
    /// Answers the oldest R2T correctly, with one repeated byte as data.
    pub const ANSWER_R2T: u8 = 3;
    /// Completes a disk operation. One byte selects the operation and its result.
    pub const COMPLETE: u8 = 4;
    /// Advances the clock by the given number of milliseconds.
    pub const WAIT: u8 = 5;
    /// Lets the host read the given number of bytes. Until its first such record, a host reads everything.
    pub const READ: u8 = 6;
    /// Disconnects the host: by FIN for 0, otherwise by RST.
    pub const DISCONNECT: u8 = 7;
    /// Opens another connection.
    pub const CONNECT_TCP: u8 = 8;
    /// Takes a buffer of the given size (in units of 16 bytes) from the pool. 0 returns all taken buffers.
    pub const TAKE_BUFFER: u8 = 9;
}

/// The subsystem.
pub const SUBSYSTEM: &str = "nqn.2026-11.io.ashlar:one";
pub(crate) const DISK_BYTES: usize = 256 << 10;
const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));
const CONNECTIONS_MAX: usize = 12;
/// Maximum memory in bytes of one connection before its Connect succeeds.
const BYTES_BEFORE_CONNECT: i64 = 16 << 10;
/// Allowance in bytes for the growth of the server's task and connection lists.
const SERVER_OVERHEAD_BYTES: i64 = 16 << 10;
/// Timeout for releasing resources after the hosts have disconnected.
pub(crate) const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

type TestVolume = BlockVolume<ScriptEnv, ScriptDisk, NoStore>;
pub(crate) type TestServer = Server<ScriptEnv, TestVolume, Message<usize>, SingleReactorMesh>;

struct Host {
    pipe: Rc<Pipe>,
    digests: Digests,
    output: Output,
    /// Unanswered R2Ts: CID, TTAG and length in bytes.
    asked: Vec<(u16, u16, u32)>,
    /// Completed commands, in order.
    ended: Vec<(u16, Status, u32)>,
    sent_bytes: usize,
    output_bytes: usize,
}

struct Fixture {
    env: ScriptEnv,
    disk: ScriptDisk,
    server: TestServer,
    hosts: Vec<Host>,
    held: Vec<BufMut>,
    digests: Digests,
    flow_control: bool,
    piece: usize,
    max_transfer_bytes: usize,
    /// The target's task count without connections.
    tasks: usize,
    /// True until the first controller is created.
    fresh: bool,
    /// Net bytes that the server has allocated since the first connection.
    grown_bytes: i64,
}

/// Runs one input.
///
/// # Panics
/// If the target breaks a rule.
pub fn run(data: &[u8]) {
    let mut script = Script::new(data);
    let how = script.byte();
    let mut fixture = Fixture::new(how, usize::from(script.byte()));
    fixture.begin(how >> 2 & 3);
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
        let disk = ScriptDisk::new(DISK_BYTES, how & 16 != 0);
        let server = new_server(&env, &disk);
        server.listen(ADDRESS).expect("the address is free");
        let mut fixture = Self {
            env,
            disk,
            server,
            hosts: Vec::new(),
            held: Vec::new(),
            digests: Digests::of_field(how),
            flow_control: how & 32 != 0,
            piece,
            max_transfer_bytes: Limits::default().max_transfer_bytes as usize,
            tasks: 0,
            fresh: true,
            grown_bytes: 0,
        };
        fixture.env.settle();
        // The pool allocates its per-host accounting once, with the first buffer for a host.
        drop(fixture.env.buffers().try_alloc_for(BufOwner::for_address(ADDRESS.ip()), 1));
        fixture.tasks = fixture.env.task_count();
        fixture
    }

    /// Sets up the initial state.
    fn begin(&mut self, stage: u8) {
        self.open_connection();
        if stage >= 1 {
            self.initialize();
        }
        if stage >= 2 {
            let cntlid = self.admin_queue(&identity(1));
            if stage == 3 {
                self.open_connection();
                self.initialize();
                self.connect(&identity(1), 1, cntlid);
            }
        }
    }

    fn execute(&mut self, operation: u8, mut record: Script<'_>) {
        match operation % 10 {
            op::COMPLETE => return self.complete(record.byte()),
            op::WAIT => {
                let time = Duration::from_millis(u64::from(record.short()));
                return self.advance(time);
            }
            op::CONNECT_TCP => return self.open_connection(),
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
        match operation % 10 {
            op::RAW => host.send(record.bytes(usize::MAX)),
            op::CAPSULE => {
                let sqe = zerocopy::transmute!(record.array::<64>());
                host.send(&bytes::capsule(host.digests, &sqe, record.bytes(usize::MAX)));
            }
            op::DATA => {
                let (cid, tag) = (record.short(), record.short());
                let (offset, last) = (u32::from_le_bytes(record.array()), record.byte() & 1 != 0);
                let data = record.bytes(usize::MAX);
                let data = if data.is_empty() { &[7; 512] } else { data };
                host.send(&bytes::h2c_data(host.digests, cid, tag, offset, data, last));
            }
            op::ANSWER_R2T => {
                if !host.asked.is_empty() {
                    let (cid, tag, len) = host.asked.remove(0);
                    let data = vec![record.byte(); len as usize];
                    host.send_data(cid, tag, &data);
                }
            }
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
            let commands = host.sent_bytes / 72 + 1;
            let answers = 128 + 152 + commands * (24 + 4) * 2;
            let data = if self.fresh { 0 } else { commands * (self.max_transfer_bytes + 132) };
            assert!(host.output_bytes <= answers + data, "the target sent {} bytes", host.output_bytes);
        }
        // A controller may be created and terminated within one step. Its host has then seen a successful
        // Connect, the first command that can succeed.
        let any_connected =
            self.hosts.iter().any(|host| host.ended.iter().any(|(_, status, _)| *status == Status::SUCCESS));
        self.fresh &= !any_connected && self.server.controllers().is_empty();
        if self.fresh {
            let connections = self.hosts.len() as i64;
            let limit = connections * BYTES_BEFORE_CONNECT + SERVER_OVERHEAD_BYTES;
            assert!(self.grown_bytes <= limit, "{} bytes before Connect", self.grown_bytes);
            for host in &self.hosts {
                let capacity = host.pipe.recv_capacity_max.get();
                assert!(capacity <= STAGING_BYTES_BEFORE_CONNECT, "a receive buffer of {capacity} bytes");
            }
        }
    }

    fn open_connection(&mut self) {
        if self.hosts.len() < CONNECTIONS_MAX {
            let pipe = self.env.open_connection();
            pipe.piece.set(self.piece);
            self.hosts.push(Host::new(pipe));
        }
        self.settle();
    }

    fn last(&mut self) -> &mut Host {
        self.hosts.last_mut().expect("a connection was just opened")
    }

    fn initialize(&mut self) {
        let digests = self.digests;
        self.last().send(&bytes::ic_req(digests));
        self.settle();
        assert_eq!(self.last().digests, digests);
    }

    /// Runs a command on the newest connection, asserts success and returns DW0.
    fn command(&mut self, sqe: &Sqe, data: &[u8]) -> u32 {
        let host = self.last();
        let inline = if sqe.sgl.identifier == SGL_IN_CAPSULE { data } else { &[] };
        host.send(&bytes::capsule(host.digests, sqe, inline));
        self.settle();
        if let Some((cid, tag, len)) = self.last().asked.pop() {
            assert_eq!(len as usize, data.len());
            self.last().send_data(cid, tag, data);
            self.settle();
        }
        let (cid, status, dw0) = *self.last().ended.last().expect("a completion");
        assert_eq!((cid, status), (sqe.cid.get(), Status::SUCCESS));
        dw0
    }

    fn connect(&mut self, host_identity: &Identity, qid: u16, cntlid: u16) -> u16 {
        let mut sqe = bytes::connect(1, qid, 31, 0);
        if !self.flow_control {
            sqe.cdw11 = (sqe.cdw11.get() | 1 << 18).into();
        }
        self.command(&sqe, &bytes::connect_data(host_identity, cntlid)) as u16
    }

    /// Makes the newest connection an admin queue, enables the controller and returns its CNTLID.
    fn admin_queue(&mut self, host_identity: &Identity) -> u16 {
        let cntlid = self.connect(host_identity, 0, 0xFFFF);
        self.command(&bytes::property_set(2, 0x14, 0x46_0001), &[]);
        cntlid
    }

    /// Disconnects all hosts, then checks that all resources are released and a new host is served.
    fn end(mut self) {
        self.held.clear();
        self.disk.release();
        for (at, host) in self.hosts.iter().enumerate() {
            if at % 2 == 0 {
                host.pipe.finish();
            } else {
                host.pipe.reset();
            }
        }
        self.advance(SETTLE_TIMEOUT);
        self.settle();
        assert_eq!((self.server.connections(), self.server.controllers().len()), (0, 0));
        assert!(self.hosts.iter().all(|host| host.pipe.is_closed()));
        let fresh = new_env();
        assert_eq!(self.env.buffers().free_count(), fresh.buffers().free_count(), "buffers leaked");
        // The volume spawns one task of its own once an operation has had to wait.
        assert!(self.env.task_count() <= self.tasks + 1, "{} tasks leaked", self.env.task_count());
        self.hosts.clear();
        self.piece = 0;
        self.open_connection();
        self.initialize();
        let cntlid = self.admin_queue(&identity(9));
        self.open_connection();
        self.initialize();
        self.connect(&identity(9), 1, cntlid);
        self.command(&bytes::io(opcode::READ, 3, 0, 64), &[]);
        self.env.close();
    }
}

impl Host {
    fn new(pipe: Rc<Pipe>) -> Self {
        Self {
            pipe,
            digests: Digests::NONE,
            output: Output::default(),
            asked: Vec::new(),
            ended: Vec::new(),
            sent_bytes: 0,
            output_bytes: 0,
        }
    }

    fn send(&mut self, bytes: &[u8]) {
        self.sent_bytes += bytes.len();
        self.pipe.send(bytes);
    }

    /// Sends `data` as H2CData PDUs of at most 128 KiB.
    fn send_data(&mut self, cid: u16, tag: u16, data: &[u8]) {
        let mut at = 0;
        for part in data.chunks(128 << 10) {
            let last = at + part.len() == data.len();
            self.send(&bytes::h2c_data(self.digests, cid, tag, at as u32, part, last));
            at += part.len();
        }
    }

    fn receive(&mut self) {
        let bytes = self.pipe.take();
        self.output_bytes += bytes.len();
        self.output.push(&bytes);
        while let Some(target_pdu) = self.output.next_pdu() {
            match target_pdu {
                TargetPdu::Initialized => self.digests = self.output.digests(),
                TargetPdu::Done(cqe) => {
                    let status = Status::from_field(cqe.status.get());
                    self.ended.push((cqe.cid.get(), status, cqe.dw0.get()));
                }
                TargetPdu::Data { cid, success: true, .. } => self.ended.push((cid, Status::SUCCESS, 0)),
                TargetPdu::R2t { cid, tag, len } => self.asked.push((cid, tag, len)),
                TargetPdu::Data { .. } | TargetPdu::Terminated => {}
            }
        }
    }
}

/// Returns the identity of host `number`.
#[must_use]
pub fn identity(number: u8) -> Identity {
    Identity {
        host_id: [number; 16],
        host_nqn: format!("nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-0000000000{number:02x}"),
        subsystem: SUBSYSTEM.to_owned(),
    }
}

/// Returns a server that exports `disk` on both fabrics, but does not listen yet.
pub(crate) fn new_server(env: &ScriptEnv, disk: &ScriptDisk) -> TestServer {
    let settings = Settings {
        id: VOLUME,
        block_size: BlockSize::B512,
        read_only: false,
        reservations: Reservations::default().into(),
        scratch: scratch_pool(),
    };
    let volume = BlockVolume::new(env.clone(), disk.clone(), settings, NoStore).expect("a valid disk");
    let limits = Limits { controllers_max: 8, io_queues_max: 4, ..Limits::default() };
    let manager = ManagerConfig {
        limits: limits.clone(),
        cntlid_min: 1,
        cntlid_max: 100,
        model: "Ashlar".into(),
        firmware: "0.1.0".into(),
        first_session: 1,
    };
    let server =
        TestServer::new(env.clone(), SingleReactorMesh, limits, SingleReactorMesh::HERE, Some(manager));
    ashlar_sim::run_to_end(server.set_targets(&Arc::new(targets(&volume)), |_| Some(volume.clone())));
    server
}

fn targets(volume: &TestVolume) -> Targets {
    let subsystem = Subsystem {
        serial: "SERIAL-1".into(),
        volatile_cache: volume.info().volatile_cache,
        access: Access::AnyHost,
        listen: std::collections::BTreeSet::new(),
        namespaces: [(1, Namespace { volume: volume.info(), ana_group: 1 })].into(),
        ana_groups: [(1, AnaState::Optimized)].into(),
        remote_ports: Vec::new(),
        project: None,
        tls: Default::default(),
    };
    Targets {
        subsystems: [(SUBSYSTEM.to_owned(), subsystem)].into(),
        ports: [(1, Fabric::Tcp), (2, Fabric::Rdma)]
            .map(|(id, fabric)| Port { id, fabric, listen: ADDRESS, advertise: None })
            .into(),
        ..Targets::default()
    }
}
