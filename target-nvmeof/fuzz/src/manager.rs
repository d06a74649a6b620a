//! Fuzzes the controller manager with arbitrary sequences of Connect, Fabrics and admin commands, interleaved
//! with clock advances, configuration changes, disconnects and reservation results.
//!
//! Checks that every command except Asynchronous Event Requests completes exactly once and with the planned
//! data, that nothing is sent on a closed connection, and that the state hosts can create is bounded.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::ReactorId;
use ashlar_env::clock::Instant;
use ashlar_env::reservation::{HostId, Notice, NoticeKind, ReservationReport};
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::{Outcome, VolumeInfo};
use ashlar_nvmeof::controller_manager::{
    ConnectionId, ControllerManager, Effect, IoError, ManagerConfig, QueueKind, data_transfer,
};
use ashlar_nvmeof::limits::Limits;
use ashlar_nvmeof::transport::Transfer;
use ashlar_nvmeof::view::{Access, AnaState, Fabric, Namespace, Port, Subsystem, Targets};
use ashlar_nvmeof::wire::sqe::admin as opcode;
use ashlar_nvmeof::wire::{Sqe, Status};
use uuid::Uuid;

use crate::script::Script;

/// Script operations.
pub mod op {
    /// Sends Connect on a new connection: the SQE, then its data.
    pub const CONNECT: u8 = 0;
    /// Sends a command on a live connection, selected by index: the SQE, then its data.
    pub const COMMAND: u8 = 1;
    /// Ends a connection.
    pub const DISCONNECT: u8 = 2;
    /// Advances the clock by the given number of milliseconds.
    pub const WAIT: u8 = 3;
    /// Applies the configuration selected by one byte.
    pub const TARGETS: u8 = 4;
    /// Delivers a reservation notice.
    pub const NOTICE: u8 = 5;
    /// Reports a failed I/O command.
    pub const IO_ERROR: u8 = 6;
    /// Completes the oldest reservation action.
    pub const RESERVED: u8 = 7;
}

const CNTLIDS: std::ops::RangeInclusive<u16> = 0x100..=0x10F;
const CONNECTIONS_MAX: u64 = 200;

struct Fixture {
    manager: ControllerManager,
    limits: Limits,
    now: Instant,
    next_connection: u64,
    /// Live connections that have a queue, by kind.
    live: Vec<(ConnectionId, QueueKind)>,
    /// Outstanding commands, with their planned transfers.
    outstanding: BTreeMap<(ConnectionId, u16), (Transfer, bool)>,
    reserving: VecDeque<(ConnectionId, u16)>,
}

/// Runs one input with all operations.
pub fn admin(data: &[u8]) {
    run(data, 7);
}

/// Runs one input with only connects, commands, disconnects and clock advances.
pub fn connect(data: &[u8]) {
    run(data, 3);
}

fn run(data: &[u8], operations: u8) {
    let mut fixture = Fixture::new();
    let mut script = Script::new(data);
    while !script.is_at_end() {
        let (operation, record) = script.record();
        fixture.execute(operation & operations, Script::new(record));
        fixture.take_effects();
        fixture.check();
    }
}

impl Fixture {
    fn new() -> Self {
        let limits = Limits { controllers_max: 12, io_queues_max: 4, ..Limits::default() };
        let config = ManagerConfig {
            limits: limits.clone(),
            cntlid_min: *CNTLIDS.start(),
            cntlid_max: *CNTLIDS.end(),
            model: "Ashlar".into(),
            firmware: "0.1.0".into(),
            first_session: 1000,
        };
        let now = Instant(1_000_000_000);
        let mut manager = ControllerManager::new(config, now);
        manager.set_targets(Arc::new(targets(0)), now);
        Self {
            manager,
            limits,
            now,
            next_connection: 0,
            live: Vec::new(),
            outstanding: BTreeMap::new(),
            reserving: VecDeque::new(),
        }
    }

    fn execute(&mut self, operation: u8, mut record: Script<'_>) {
        match operation {
            op::CONNECT => self.connect(&mut record),
            op::COMMAND => self.command(&mut record),
            op::DISCONNECT => {
                if let Some((connection, _)) = self.pick(record.byte()) {
                    self.forget(connection);
                    self.manager.disconnected(connection);
                }
            }
            op::WAIT => {
                self.now = self.now.plus(Duration::from_millis(u64::from(record.short())));
                if self.manager.next_deadline() <= self.now {
                    self.manager.tick(self.now);
                }
                assert!(self.manager.next_deadline() > self.now);
            }
            op::TARGETS => self.manager.set_targets(Arc::new(targets(record.byte())), self.now),
            op::NOTICE => {
                let kind = match record.byte() % 3 {
                    0 => NoticeKind::RegistrationPreempted,
                    1 => NoticeKind::ReservationReleased,
                    _ => NoticeKind::ReservationPreempted,
                };
                let volume = volume(record.byte() & 3).id;
                let notice = Notice { volume, host: HostId(record.array()), kind };
                self.manager.reservation_notices(&[notice], self.now);
            }
            op::IO_ERROR => {
                if let Some((connection, _)) = self.pick(record.byte()) {
                    let status = Status::from_field(record.short());
                    let (cid, sqid) = (record.short(), record.short());
                    let lba = u64::from_le_bytes(record.array());
                    let error = IoError { cid, status, lba, nsid: 1, sqid };
                    self.manager.io_error(connection, error, self.now);
                }
            }
            _ => {
                if let Some((connection, cid)) = self.reserving.pop_front() {
                    let report = Some(Box::new(ReservationReport::default()));
                    let done = Outcome::Reservation { report, notices: Box::new([]) };
                    let result = if record.byte() & 1 == 0 { Ok(done) } else { Err(Status::INTERNAL_ERROR) };
                    self.manager.reserved(connection, cid, result, self.now);
                }
            }
        }
    }

    fn pick(&self, choice: u8) -> Option<(ConnectionId, QueueKind)> {
        self.live.get(usize::from(choice) % self.live.len().max(1)).copied()
    }

    fn forget(&mut self, connection: ConnectionId) {
        self.live.retain(|(live, _)| *live != connection);
        self.outstanding.retain(|(requester, _), _| *requester != connection);
    }

    fn connect(&mut self, record: &mut Script<'_>) {
        if self.next_connection == CONNECTIONS_MAX {
            return;
        }
        self.next_connection += 1;
        let connection = ConnectionId { reactor: ReactorId(0), number: self.next_connection };
        let sqe: Sqe = zerocopy::transmute!(record.array::<64>());
        if !matches!(data_transfer(&sqe, QueueKind::Unconnected, &self.limits), Ok(Transfer::FromHost(1024)))
        {
            return;
        }
        let data = record.array::<1024>();
        let (local, peer) = (([192, 0, 2, 1], 4420).into(), [192, 0, 2, 100].into());
        match self.manager.connect(
            connection,
            ashlar_nvmeof::controller_manager::Endpoints { fabric: Fabric::Tcp, local, peer, tls: None },
            &sqe,
            &data,
            self.now,
        ) {
            Ok(granted) => {
                assert!(CNTLIDS.contains(&granted.cntlid) && granted.qid <= self.limits.io_queues_max);
                assert!((2..=self.limits.io_queue_entries_max).contains(&granted.queue_entries));
                assert_eq!(granted.dw0, u32::from(granted.cntlid));
                let kind = if granted.qid == 0 { QueueKind::Admin } else { QueueKind::Io };
                self.live.push((connection, kind));
            }
            Err(rejection) => {
                assert!(!rejection.status.is_success());
                assert!(
                    matches!(rejection.dw0, 0 | 42 | 44 | 0x1_0010 | 0x1_0100 | 0x1_0200),
                    "{rejection:?}"
                );
            }
        }
    }

    fn command(&mut self, record: &mut Script<'_>) {
        let Some((connection, kind)) = self.pick(record.byte()) else { return };
        let sqe: Sqe = zerocopy::transmute!(record.array::<64>());
        let cid = sqe.cid.get();
        // In the real server, the transport enforces both conditions.
        if self.outstanding.contains_key(&(connection, cid)) || self.outstanding.len() > 128 {
            return;
        }
        if kind == QueueKind::Io && sqe.opcode != opcode::FABRICS {
            return;
        }
        let Ok(plan) = data_transfer(&sqe, kind, &self.limits) else { return };
        let mut data = Vec::new();
        if let Transfer::FromHost(len) = plan {
            data.extend(record.bytes(len as usize));
            data.resize(len as usize, 0);
        }
        self.outstanding.insert((connection, cid), (plan, sqe.opcode == opcode::ASYNC_EVENT));
        self.manager.command(connection, &sqe, &data, self.now);
    }

    fn take_effects(&mut self) {
        while let Some(effect) = self.manager.poll_effect() {
            match effect {
                Effect::Complete { connection, cid, cqe, data } => {
                    // A reservation action may complete after its connection has ended.
                    let Some((plan, _)) = self.outstanding.remove(&(connection, cid)) else {
                        panic!("a completion for {cid} on {connection:?}, which is not outstanding");
                    };
                    assert_eq!(cqe.cid.get(), cid);
                    let succeeded = Status::from_field(cqe.status.get()).is_success();
                    let len = data.map(|data| data.len() as u32);
                    match plan {
                        // The transport zero-pads shorter data.
                        Transfer::ToHost(planned) if succeeded => {
                            assert!(len.is_some_and(|len| len <= planned))
                        }
                        _ => assert_eq!(len, None),
                    }
                }
                Effect::Close { connection } => {
                    assert!(self.live.iter().any(|(live, _)| *live == connection), "closed twice");
                    self.forget(connection);
                }
                Effect::Authenticated { .. } | Effect::AuthenticationFailed { .. } => {
                    panic!("no host has a key")
                }
                Effect::Reserve { connection, cid, .. } => self.reserving.push_back((connection, cid)),
            }
        }
    }

    fn check(&self) {
        let waits = |&(&(connection, cid), &(_, is_event)): &(&(ConnectionId, u16), &(Transfer, bool))| {
            !is_event && !self.reserving.contains(&(connection, cid))
        };
        let unanswered: Vec<_> = self.outstanding.iter().filter(waits).collect();
        assert!(unanswered.is_empty(), "never completed: {unanswered:?}");
        let report = self.manager.report();
        assert!(report.len() <= usize::from(self.limits.controllers_max));
        let queues: usize = report.iter().map(|controller| 1 + usize::from(controller.io_queues)).sum();
        assert_eq!(queues, self.live.len());
    }
}

fn volume(number: u8) -> VolumeInfo {
    VolumeInfo {
        id: VolumeId(Uuid::from_u128(u128::from(number) + 1)),
        block_size: if number == 1 { BlockSize::B4096 } else { BlockSize::B512 },
        blocks: 1000,
        read_only: number == 2,
        volatile_cache: number == 0,
        thin: true,
        unmap_granularity_blocks: 16,
        preferred_write_blocks: 4,
        atomic_write_blocks: 8,
        atomic_boundary_blocks: 0,
    }
}

/// Builds a configuration. Each bit of `choice` varies one property.
fn targets(choice: u8) -> Targets {
    let bit = |n: u8| choice >> n & 1 != 0;
    let namespaces = (1..=if bit(0) { 3 } else { 2 })
        .map(|nsid| {
            let mut volume = volume(nsid as u8 - 1);
            volume.blocks += u64::from(bit(1)) * 1000;
            (nsid, Namespace { volume, ana_group: if bit(2) { 2 } else { 1 } })
        })
        .collect();
    let host = "nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000001";
    let access = if bit(3) { Access::AnyHost } else { Access::Hosts(BTreeSet::from([host.to_owned()])) };
    let state = if bit(4) { AnaState::Inaccessible } else { AnaState::NonOptimized };
    let subsystem = Subsystem {
        serial: "SERIAL-1".into(),
        volatile_cache: false,
        access,
        listen: BTreeSet::new(),
        namespaces,
        ana_groups: BTreeMap::from([(1, AnaState::Optimized), (2, state)]),
        remote_ports: Vec::new(),
        project: None,
        tls: Default::default(),
    };
    let mut subsystems = ashlar_nvmeof::view::TargetMap::default();
    if !bit(5) {
        subsystems.insert("nqn.2026-11.io.ashlar:one".to_owned(), subsystem);
    }
    let port = Port { id: 1, fabric: Fabric::Tcp, listen: ([0, 0, 0, 0], 4420).into(), advertise: None };
    let referrals = if bit(6) { vec![([192, 0, 2, 9], 4420).into()] } else { Vec::new() };
    Targets { subsystems, ports: vec![port], referrals, ..Targets::default() }
}
