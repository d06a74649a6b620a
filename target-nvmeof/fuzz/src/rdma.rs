//! Fuzzes NVMe/RDMA: the real server, from connection requests and capsules to a volume.
//!
//! The first input byte selects the setup. Bits 1:0: initial state (no connection, new connection, enabled admin queue,
//! admin and I/O queue). Bit 2: the script completes disk operations.
//!
//! Checked throughout: the server stays within the depths of its queue pairs and within the host's SGLs, and no task
//! spins. Checked at the end, after all hosts have disconnected: all resources are released, and a new host is served.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::rdma::RemoteMemory;
use ashlar_env::{BufMut, Clock, DiskError, Env, Spawn};
use ashlar_nvmeof::wire::rdma::KeyedSgl;
use ashlar_nvmeof::wire::sqe::io as opcode;
use ashlar_nvmeof::wire::{Sqe, Status};
use ashlar_sim::script::{ADDRESS, ScriptEnv};
use zerocopy::IntoBytes;

use crate::bytes;
use crate::connection::{DISK_BYTES, SETTLE_TIMEOUT, TestServer, identity, new_server};
use crate::disk::ScriptDisk;
use crate::env::new_env;
use crate::queue_pair::{Peer, ScriptRdma};
use crate::script::Script;

/// Script operations. In the first four, the first byte of the record selects a connection.
pub mod op {
    /// Sends a capsule.
    pub const CAPSULE: u8 = 0;
    /// Sets what an RDMA READ returns.
    pub const MEMORY: u8 = 1;
    /// Lets the given number of work requests complete. Until its first such record, a host completes all.
    pub const ALLOW: u8 = 2;
    /// Disconnects the host.
    pub const DISCONNECT: u8 = 3;
    /// Requests another connection: the read depth, then the private data.
    pub const CONNECT: u8 = 4;
    /// Completes a disk operation. Bit 0 makes it fail, and the other bits select it.
    pub const COMPLETE: u8 = 5;
    /// Advances the clock by the given number of seconds.
    pub const WAIT: u8 = 6;
    /// Takes a buffer of the given size (in units of 16 bytes) from the pool. 0 returns all taken buffers.
    pub const TAKE_BUFFER: u8 = 7;
}

const CONNECTIONS_MAX: usize = 12;

struct Fixture {
    env: ScriptEnv,
    device: ScriptRdma,
    disk: ScriptDisk,
    server: TestServer,
    hosts: Vec<Rc<RefCell<Peer>>>,
    held: Vec<BufMut>,
}

/// Returns the private data for the queue `qid`, with 32 entries.
#[must_use]
pub fn private_data(qid: u16) -> Vec<u8> {
    [[0, qid, 32, 31].map(u16::to_le_bytes).concat(), vec![0; 24]].concat()
}

/// Gives `sqe` a keyed SGL of the same length.
#[must_use]
pub fn keyed(sqe: Sqe) -> Sqe {
    let memory = RemoteMemory { address: 0x1000, key: sqe.cid.get().into() };
    Sqe { sgl: KeyedSgl { memory, length: sqe.sgl.length.get(), invalidate: true }.encode(), ..sqe }
}

/// Runs one input.
///
/// # Panics
/// If the target breaks a rule.
pub fn run(data: &[u8]) {
    let mut script = Script::new(data);
    let how = script.byte();
    let (env, disk) = (new_env(), ScriptDisk::new(DISK_BYTES, how & 4 != 0));
    let device = ScriptRdma::default();
    env.add_device(device.clone());
    let server = new_server(&env, &disk);
    let listener = server.clone();
    env.spawn(async move { listener.listen_rdma(ADDRESS, |error| assert!(error.is_none())).await });
    env.settle();
    let tasks = env.task_count();
    let mut fixture = Fixture { env, device, disk, server, hosts: Vec::new(), held: Vec::new() };
    fixture.begin(how & 3, 1);
    while !script.is_at_end() {
        let (operation, record) = script.record();
        fixture.execute(operation % 8, Script::new(record));
        fixture.advance(Duration::ZERO);
    }
    fixture.end(tasks);
}

impl Fixture {
    /// Sets up the initial state for the host `number`.
    fn begin(&mut self, stage: u8, number: u8) {
        if stage >= 1 {
            self.open(&private_data(0), 2);
        }
        if stage >= 2 {
            let data = |cntlid| bytes::connect_data(&identity(number), cntlid);
            let cntlid = self.command(bytes::connect(1, 0, 31, 0), data(0xFFFF)) as u16;
            self.command(bytes::property_set(2, 0x14, 0x46_0001), Vec::new());
            if stage == 3 {
                self.open(&private_data(1), 2);
                self.command(bytes::connect(1, 1, 31, 0), data(cntlid));
            }
        }
    }

    fn execute(&mut self, operation: u8, mut record: Script<'_>) {
        match operation {
            op::CONNECT => {
                let read_depth = record.byte();
                self.open(record.bytes(usize::MAX), read_depth);
            }
            op::COMPLETE => {
                let how = record.byte();
                let result = if how & 1 == 0 { Ok(()) } else { Err(DiskError::Gone) };
                self.disk.complete_one(usize::from(how >> 1), result);
            }
            op::WAIT => self.advance(Duration::from_secs(record.byte().into())),
            op::TAKE_BUFFER => match record.short() {
                0 => self.held.clear(),
                len => self.held.extend(self.env.buffers().try_alloc(usize::from(len) * 16)),
            },
            _ => {
                let Some(which) = usize::from(record.byte()).checked_rem(self.hosts.len()) else { return };
                let mut host = self.hosts[which].borrow_mut();
                match operation {
                    op::CAPSULE => host.send(record.bytes(usize::MAX)),
                    op::MEMORY => host.memory = record.bytes(usize::MAX).to_vec(),
                    op::ALLOW => host.allow(record.byte().into()),
                    _ => host.disconnect(),
                }
            }
        }
    }

    /// Advances the clock, and runs the server until it is idle.
    fn advance(&self, time: Duration) {
        self.env.settle();
        self.env.advance(self.env.now().plus(time));
    }

    fn open(&mut self, private_data: &[u8], read_depth: u8) {
        if self.hosts.len() < CONNECTIONS_MAX {
            self.hosts.push(self.device.connect(ADDRESS, private_data, read_depth));
            self.advance(Duration::ZERO);
        }
    }

    /// Runs a command on the newest connection, asserts success and returns DW0.
    fn command(&self, sqe: Sqe, data: Vec<u8>) -> u32 {
        let host = self.hosts.last().expect("a connection is open");
        host.borrow_mut().memory = data;
        host.borrow_mut().send(keyed(sqe).as_bytes());
        self.advance(Duration::ZERO);
        let cqe = host.borrow_mut().responses.pop().expect("a response");
        assert_eq!((cqe.cid, Status::from_field(cqe.status.get())), (sqe.cid, Status::SUCCESS));
        cqe.dw0.get()
    }

    /// Disconnects all hosts, then checks that only `tasks` tasks and no other resources remain, and that a new host is
    /// served.
    fn end(mut self, tasks: usize) {
        self.held.clear();
        self.disk.release();
        self.hosts.iter().for_each(|host| host.borrow_mut().disconnect());
        self.advance(SETTLE_TIMEOUT);
        assert_eq!((self.server.connections(), self.server.controllers().len()), (0, 0));
        assert!(self.hosts.iter().all(|host| !host.borrow().is_open));
        assert_eq!(self.env.buffers().free_count(), new_env().buffers().free_count(), "buffers leaked");
        // The volume spawns one task of its own once an operation has had to wait.
        assert!(self.env.task_count() <= tasks + 1, "{} tasks leaked", self.env.task_count());
        self.hosts.clear();
        self.begin(3, 9);
        // A reservation of the script may forbid I/O.
        self.hosts[1].borrow_mut().send(keyed(bytes::io(opcode::READ, 3, 0, 64)).as_bytes());
        self.advance(Duration::ZERO);
        assert_eq!(self.hosts[1].borrow().responses.len(), 1);
        self.env.close();
    }
}
