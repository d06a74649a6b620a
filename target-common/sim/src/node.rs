//! A node that serves one volume over both protocols, with neither a control plane nor the engine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::VolumeInfo;
use ashlar_env::{Spawn, Volume};
use ashlar_iscsi::scsi::Shared;
use ashlar_nvmeof::controller_manager::ManagerConfig;
use ashlar_sim::{Control, DiskId, NodeId, SimAccepted, SimDisk, SimEnv, SimMesh};
use ashlar_volume::remote::{self, VolumeMessage};
use ashlar_volume::{AnyVolume, BlockVolume, Exchange, NoStore, Reservations, Settings, scratch_pool};

use crate::host::{ISCSI_PORT, NVME_PORT};

pub const SUBSYSTEM: &str = "nqn.2026-11.io.ashlar:simulated";
pub const TARGET: &str = "iqn.2026-11.io.ashlar:simulated";
const MANAGER_REACTOR: ReactorId = ReactorId(0);

/// A message between the node's reactors.
pub enum NodeMessage {
    Volume(VolumeMessage),
    Nvme(ashlar_nvmeof::server::message::Message<SimAccepted>),
    Iscsi(ashlar_iscsi::server::message::Message<SimAccepted>),
}

impl From<VolumeMessage> for NodeMessage {
    fn from(message: VolumeMessage) -> Self {
        Self::Volume(message)
    }
}

impl From<ashlar_nvmeof::server::message::Message<SimAccepted>> for NodeMessage {
    fn from(message: ashlar_nvmeof::server::message::Message<SimAccepted>) -> Self {
        Self::Nvme(message)
    }
}

impl From<ashlar_iscsi::server::message::Message<SimAccepted>> for NodeMessage {
    fn from(message: ashlar_iscsi::server::message::Message<SimAccepted>) -> Self {
        Self::Iscsi(message)
    }
}

impl TryFrom<NodeMessage> for VolumeMessage {
    type Error = NodeMessage;

    fn try_from(message: NodeMessage) -> Result<Self, NodeMessage> {
        match message {
            NodeMessage::Volume(message) => Ok(message),
            other => Err(other),
        }
    }
}

type NodeMesh = SimMesh<NodeMessage>;
type AnyVol = AnyVolume<SimEnv, SimDisk, NodeMesh, NodeMessage>;
type NvmeServer = ashlar_nvmeof::server::Server<SimEnv, AnyVol, NodeMessage, NodeMesh>;
type IscsiServer = ashlar_iscsi::server::Server<SimEnv, AnyVol, NodeMessage, NodeMesh>;

/// The node and the volume that it serves.
#[derive(Clone, Copy, Debug)]
pub struct Service {
    pub node: NodeId,
    pub disk: DiskId,
    pub block: BlockSize,
    /// The reactor that owns the volume.
    pub home: u16,
}

/// The targets of one reactor.
pub struct Reactor {
    nvme: NvmeServer,
    iscsi: IscsiServer,
    volume: AnyVol,
}

impl Reactor {
    /// Returns the number of open connections and sessions.
    pub fn busy(&self) -> usize {
        self.nvme.connections() + self.iscsi.connections() + self.iscsi.sessions().len()
    }

    /// Advertises the iSCSI target only at the addresses in `listen`, or at all addresses if it is empty.
    pub fn advertise_at(&self, listen: &BTreeSet<SocketAddr>) {
        let targets = Arc::new(targets(self.volume.info(), listen.clone()));
        self.iscsi.set_targets(&targets, |_| Some(self.volume.clone()));
    }
}

impl Service {
    /// Starts the node's tasks for the given incarnation. Returns the targets of each reactor.
    pub fn start(&self, control: &Control, incarnation: u64) -> Vec<Reactor> {
        let endpoints = control.mesh::<NodeMessage>(self.node);
        let exchanges: Vec<_> = endpoints.iter().map(|end| Exchange::new(end.clone())).collect();
        let envs: Vec<SimEnv> = (0..endpoints.len()).map(|n| control.env(self.node, n as u16)).collect();
        let volumes = self.open(&envs, &exchanges);
        let shared = Arc::new(Shared::default());
        let mut reactors = Vec::new();
        for (at, end) in endpoints.into_iter().enumerate() {
            let reactor = servers(&envs[at], end, &shared, incarnation, volumes[at].clone());
            let (nvme, iscsi) = (reactor.nvme.clone(), reactor.iscsi.clone());
            envs[at].spawn(exchanges[at].clone().run(move |event| match event {
                remote::Event::Other(_, NodeMessage::Nvme(message)) => nvme.deliver(message),
                remote::Event::Other(_, NodeMessage::Iscsi(message)) => iscsi.deliver(message),
                _ => {}
            }));
            reactor
                .nvme
                .set_targets(&Arc::new(subsystems(volumes[at].info())), |_| Some(volumes[at].clone()));
            reactor.advertise_at(&BTreeSet::new());
            reactors.push(reactor);
        }
        let free = "the ports of a freshly started node are free";
        reactors[0].nvme.listen(([0, 0, 0, 0], NVME_PORT).into()).expect(free);
        reactors[0].iscsi.listen(([0, 0, 0, 0], ISCSI_PORT).into()).expect(free);
        reactors
    }

    fn open(&self, envs: &[SimEnv], exchanges: &[Exchange<NodeMesh, NodeMessage, AnyVol>]) -> Vec<AnyVol> {
        let home = usize::from(self.home);
        let settings = Settings {
            id: VolumeId(uuid::Uuid::from_u128(0x51)),
            block_size: self.block,
            read_only: false,
            reservations: Reservations::default().into(),
            scratch: scratch_pool(),
        };
        let disk = envs[home].open_disk(self.disk);
        let volume = BlockVolume::new(envs[home].clone(), disk, settings, NoStore).expect("a volume");
        let info = volume.info();
        let volume = AnyVolume::Block(volume);
        exchanges[home].publish(volume.clone());
        let open_handle = |(reactor, exchange): (usize, &Exchange<_, _, _>)| {
            if reactor == home {
                return volume.clone();
            }
            AnyVolume::Remote(exchange.remote(ReactorId(self.home), info))
        };
        exchanges.iter().enumerate().map(open_handle).collect()
    }
}

fn servers(env: &SimEnv, end: NodeMesh, shared: &Arc<Shared>, incarnation: u64, volume: AnyVol) -> Reactor {
    let first_session = incarnation << 32 | 1;
    let manager = (end.local_id() == MANAGER_REACTOR).then(|| ManagerConfig {
        limits: Default::default(),
        cntlid_min: 1,
        cntlid_max: 0xFFEF,
        model: "Ashlar".into(),
        firmware: "0".into(),
        first_session,
    });
    Reactor {
        nvme: NvmeServer::new(env.clone(), end.clone(), Default::default(), MANAGER_REACTOR, manager),
        iscsi: IscsiServer::new(
            env.clone(),
            end,
            Default::default(),
            MANAGER_REACTOR,
            Arc::clone(shared),
            // The two protocols use disjoint session numbers, as on a real node.
            first_session | 1 << 31,
        ),
        volume,
    }
}

fn subsystems(volume: VolumeInfo) -> ashlar_nvmeof::view::Targets {
    use ashlar_nvmeof::view::{Access, AnaState, Namespace, Port, Subsystem, Targets};
    let subsystem = Subsystem {
        serial: "SIM".into(),
        volatile_cache: volume.volatile_cache,
        access: Access::AnyHost,
        listen: BTreeSet::new(),
        namespaces: BTreeMap::from([(1, Namespace { volume, ana_group: 1 })]),
        ana_groups: BTreeMap::from([(1, AnaState::Optimized)]),
        remote_ports: Vec::new(),
        tls: Default::default(),
    };
    Targets {
        subsystems: BTreeMap::from([(SUBSYSTEM.into(), subsystem)]),
        ports: vec![Port { id: 1, listen: ([0, 0, 0, 0], NVME_PORT).into(), advertise: None }],
        ..Targets::default()
    }
}

fn targets(volume: VolumeInfo, listen: BTreeSet<SocketAddr>) -> ashlar_iscsi::view::Targets {
    use ashlar_iscsi::view::{Access, AluaState, Portal, Target, Targets, Unit};
    let target = Target {
        name: TARGET.into(),
        alias: "simulated".into(),
        access: Access::any_host(),
        listen,
        units: BTreeMap::from([(
            1,
            Unit { volume, name: "simulated".into(), port_group: 1, shares_space: false },
        )]),
        ports: BTreeMap::new(),
        port_groups: BTreeMap::from([(1, AluaState::Optimized)]),
        remote_nodes: Vec::new(),
    };
    Targets {
        targets: BTreeMap::from([(TARGET.into(), target)]),
        portals: vec![Portal { tag: 1, listen: ([0, 0, 0, 0], ISCSI_PORT).into(), advertise: None }],
    }
}
