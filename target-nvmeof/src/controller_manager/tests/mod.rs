//! Controller manager tests: a fixture with one subsystem and a few hosts, driven by raw SQEs.

mod authentication;
mod confirmation;
mod connect;
mod discovery;
mod empty_nqn;
mod events;
mod features;
mod identify;
mod keep_alive;
mod log_pages;
mod property;
mod random;
mod rdma;
mod reservation;
mod transfer;

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::ReactorId;
use ashlar_env::clock::Instant;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::VolumeInfo;
use uuid::Uuid;

use crate::limits::Limits;
use crate::view::{Access, AnaState, DISCOVERY_NQN, Fabric, Namespace, Port, Subsystem, Targets};
use crate::wire::sqe::{Sgl, admin, fabrics};
use crate::wire::{Cqe, Sqe, Status};

use super::{
    ConnectError, ConnectedQueue, ConnectionId, ControllerManager, Effect, Endpoints, ManagerConfig,
};

pub const SUBSYSTEM: &str = "nqn.2026-11.io.ashlar:demo";
pub const HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:host-1";
pub const OTHER_HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:host-2";
pub const HOST_ID: [u8; 16] = [0xA1; 16];
pub const CC_ENABLE: u32 = 0x0046_0001;

pub fn volume(number: u128) -> VolumeInfo {
    VolumeInfo {
        id: VolumeId(Uuid::from_u128(number)),
        block_size: BlockSize::B4096,
        blocks: 1000,
        read_only: false,
        volatile_cache: false,
        thin: true,
        unmap_granularity_blocks: 16,
        preferred_write_blocks: 4,
        atomic_write_blocks: 8,
        atomic_boundary_blocks: 0,
    }
}

pub fn targets() -> Targets {
    let namespaces = (1..=3).map(|nsid| (nsid, namespace(nsid, 1 + nsid % 2))).collect();
    let subsystem = Subsystem {
        serial: "SERIAL-1".into(),
        volatile_cache: false,
        access: Access::Hosts(BTreeSet::from([HOST.to_owned(), OTHER_HOST.to_owned()])),
        listen: BTreeSet::new(),
        namespaces,
        ana_groups: BTreeMap::from([(1, AnaState::Optimized), (2, AnaState::NonOptimized)]),
        remote_ports: Vec::new(),
        project: None,
        tls: Default::default(),
    };
    Targets {
        subsystems: [(SUBSYSTEM.to_owned(), subsystem)].into(),
        ports: vec![Port { id: 7, fabric: Fabric::Tcp, listen: address("0.0.0.0:4420"), advertise: None }],
        ..Targets::default()
    }
}

pub fn namespace(nsid: u32, ana_group: u32) -> Namespace {
    Namespace { volume: volume(u128::from(nsid) << 64 | 0xABCD), ana_group }
}

pub fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

pub fn local() -> SocketAddr {
    address("192.0.2.1:4420")
}

pub fn endpoints(local: SocketAddr) -> Endpoints {
    Endpoints { fabric: Fabric::Tcp, local, peer: [192, 0, 2, 100].into(), tls: None }
}

/// A completion as a host sees it.
#[derive(Clone, Debug, PartialEq)]
pub struct Completion {
    pub connection: ConnectionId,
    pub cid: u16,
    pub status: Status,
    pub dw0: u32,
    pub dw1: u32,
    pub data: Option<Box<[u8]>>,
}

impl Completion {
    pub fn from_cqe(connection: ConnectionId, cqe: &Cqe, data: Option<Box<[u8]>>) -> Self {
        Self {
            connection,
            cid: cqe.cid.get(),
            status: Status::from_field(cqe.status.get()),
            dw0: cqe.dw0.get(),
            dw1: cqe.dw1.get(),
            data,
        }
    }
}

pub struct Fixture {
    pub manager: ControllerManager,
    pub now: Instant,
    connections: u64,
}

impl Fixture {
    pub fn new() -> Self {
        Self::with(Limits::default(), targets())
    }

    pub fn with(limits: Limits, targets: Targets) -> Self {
        let config = ManagerConfig {
            limits,
            cntlid_min: 0x100,
            cntlid_max: 0x1FF,
            model: "Ashlar".into(),
            firmware: "0.1.0".into(),
            first_session: 1000,
        };
        let now = Instant(1_000_000_000);
        let mut manager = ControllerManager::new(config, now);
        manager.set_targets(Arc::new(targets), now);
        Self { manager, now, connections: 0 }
    }

    pub fn connection(&mut self) -> ConnectionId {
        self.connections += 1;
        ConnectionId { reactor: ReactorId(0), number: self.connections }
    }

    pub fn connect(
        &mut self,
        params: &ConnectParams,
    ) -> Result<(ConnectionId, Arc<ConnectedQueue>), ConnectError> {
        let connection = self.connection();
        let granted =
            self.manager.connect(connection, endpoints(local()), &params.sqe(), &params.data(), self.now)?;
        Ok((connection, granted))
    }

    /// Connects a controller with the parameters in `params` and enables it.
    pub fn enabled(&mut self, params: &ConnectParams) -> (ConnectionId, Arc<ConnectedQueue>) {
        let (connection, granted) = self.connect(params).unwrap();
        let done = self.run(connection, &property_set(0x14, 0, u64::from(CC_ENABLE)));
        assert_eq!(done.status, Status::SUCCESS);
        assert!(granted.shared.is_ready());
        (connection, granted)
    }

    /// Sends a command without data and returns its completion, which must be the next effect.
    pub fn run(&mut self, connection: ConnectionId, sqe: &Sqe) -> Completion {
        self.run_with(connection, sqe, &[])
    }

    pub fn run_with(&mut self, connection: ConnectionId, sqe: &Sqe, data: &[u8]) -> Completion {
        self.manager.command(connection, sqe, data, self.now);
        let mut done = self.completion().expect("a completion");
        assert_eq!((done.connection, done.cid), (connection, sqe.cid.get()));
        // Zero-pad the data, as the transport does.
        done.data = done.data.map(|data| {
            let mut data = data.into_vec();
            data.resize(sqe.sgl.length.get() as usize, 0);
            data.into()
        });
        done
    }

    pub fn completion(&mut self) -> Option<Completion> {
        match self.manager.poll_effect()? {
            Effect::Complete { connection, cid, cqe, data } => {
                assert_eq!(cid, cqe.cid.get());
                Some(Completion::from_cqe(connection, &cqe, data))
            }
            other => panic!("expected a completion: {other:?}"),
        }
    }

    pub fn closed(&mut self) -> Vec<ConnectionId> {
        let mut closed = Vec::new();
        while let Some(effect) = self.manager.poll_effect() {
            match effect {
                Effect::Close { connection } => closed.push(connection),
                other => panic!("expected closes only: {other:?}"),
            }
        }
        closed.sort();
        closed
    }

    pub fn advance(&mut self, time: Duration) {
        self.now = self.now.plus(time);
    }

    pub fn change(&mut self, edit: impl FnOnce(&mut Targets)) {
        let mut targets = Targets::clone(&self.manager.targets);
        edit(&mut targets);
        self.manager.set_targets(Arc::new(targets), self.now);
    }

    pub fn disconnect(&mut self, connection: ConnectionId) {
        self.manager.disconnected(connection);
    }
}

/// Connect parameters. The constructors supply valid defaults.
#[derive(Clone)]
pub struct ConnectParams {
    pub record_format: u16,
    pub qid: u16,
    pub queue_size: u16,
    pub attributes: u8,
    pub keep_alive_ms: u32,
    pub host_id: [u8; 16],
    pub cntlid: u16,
    pub subsystem: Vec<u8>,
    pub host: Vec<u8>,
}

impl ConnectParams {
    pub fn admin() -> Self {
        Self {
            record_format: 0,
            qid: 0,
            queue_size: 31,
            attributes: 0,
            keep_alive_ms: 0,
            host_id: HOST_ID,
            cntlid: 0xFFFF,
            subsystem: SUBSYSTEM.into(),
            host: HOST.into(),
        }
    }

    pub fn discovery() -> Self {
        Self { subsystem: DISCOVERY_NQN.into(), ..Self::admin() }
    }

    pub fn io(cntlid: u16, qid: u16) -> Self {
        Self { qid, cntlid, queue_size: 127, ..Self::admin() }
    }

    pub fn sqe(&self) -> Sqe {
        let mut raw = [0; 64];
        raw[0] = admin::FABRICS;
        raw[1] = 0x40;
        raw[2] = 9;
        raw[4] = fabrics::CONNECT;
        raw[32..36].copy_from_slice(&1024_u32.to_le_bytes());
        raw[39] = 0x01;
        raw[40..42].copy_from_slice(&self.record_format.to_le_bytes());
        raw[42..44].copy_from_slice(&self.qid.to_le_bytes());
        raw[44..46].copy_from_slice(&self.queue_size.to_le_bytes());
        raw[46] = self.attributes;
        raw[48..52].copy_from_slice(&self.keep_alive_ms.to_le_bytes());
        zerocopy::transmute!(raw)
    }

    pub fn data(&self) -> Vec<u8> {
        let mut data = vec![0; 1024];
        data[..16].copy_from_slice(&self.host_id);
        data[16..18].copy_from_slice(&self.cntlid.to_le_bytes());
        data[256..][..self.subsystem.len()].copy_from_slice(&self.subsystem);
        data[512..][..self.host.len()].copy_from_slice(&self.host);
        data
    }
}

fn command(opcode: u8, length: u32) -> Sqe {
    Sqe {
        opcode,
        flags: 0x40,
        cid: 77.into(),
        sgl: Sgl { address: 0.into(), length: length.into(), reserved: [0; 3], identifier: 0x5A },
        ..Sqe::zeroed()
    }
}

/// Builds a Property Set of `value` with ATTRIB `attribute`.
pub fn property_set(offset: u32, attribute: u8, value: u64) -> Sqe {
    Sqe {
        nsid: u32::from(fabrics::PROPERTY_SET).into(),
        cdw10: u32::from(attribute).into(),
        cdw11: offset.into(),
        cdw12: (value as u32).into(),
        cdw13: ((value >> 32) as u32).into(),
        ..command(admin::FABRICS, 0)
    }
}

pub fn property_get(offset: u32, attribute: u8) -> Sqe {
    Sqe { nsid: u32::from(fabrics::PROPERTY_GET).into(), ..property_set(offset, attribute, 0) }
}

pub fn identify(cns: u8, nsid: u32) -> Sqe {
    Sqe { nsid: nsid.into(), cdw10: u32::from(cns).into(), ..command(admin::IDENTIFY, 4096) }
}

pub fn admin_command(opcode: u8) -> Sqe {
    command(opcode, 0)
}

/// Builds an Asynchronous Event Request.
pub fn event_request(cid: u16) -> Sqe {
    Sqe { cid: cid.into(), ..command(admin::ASYNC_EVENT, 0) }
}

/// Builds a Get Log Page for `bytes` bytes.
pub fn log(lid: u8, offset: u64, bytes: u32) -> Sqe {
    let numd = bytes / 4 - 1;
    Sqe {
        cdw10: (u32::from(lid) | numd << 16).into(),
        cdw11: (numd >> 16).into(),
        cdw12: (offset as u32).into(),
        cdw13: ((offset >> 32) as u32).into(),
        ..command(admin::GET_LOG_PAGE, bytes)
    }
}

/// Builds a Get Log Page with RAE set.
pub fn log_retain(lid: u8, offset: u64, bytes: u32) -> Sqe {
    let log = log(lid, offset, bytes);
    Sqe { cdw10: (log.cdw10.get() | 1 << 15).into(), ..log }
}

pub fn get_feature(fid: u8, select: u32, bytes: u32) -> Sqe {
    Sqe { cdw10: (u32::from(fid) | select << 8).into(), ..command(admin::GET_FEATURES, bytes) }
}

pub fn set_feature(fid: u8, value: u32, bytes: u32) -> Sqe {
    Sqe { cdw10: u32::from(fid).into(), cdw11: value.into(), ..command(admin::SET_FEATURES, bytes) }
}
