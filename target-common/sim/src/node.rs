//! A node that serves block volumes over both protocols, with neither a control plane nor the engine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_env::mesh::ReactorId;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::{Issuer, Operation, VolumeInfo, WritePolicy};
use ashlar_env::{Env, Spawn, Volume};
use ashlar_iscsi::scsi::Shared;
use ashlar_nvmeof::controller_manager::ManagerConfig;
use ashlar_sim::{Control, DiskId, NodeId, SimAccepted, SimDisk, SimEnv, SimMesh};
use ashlar_volume::qos::{Admission, Throttle, Throttled};
use ashlar_volume::remote::{self, VolumeMessage};
use ashlar_volume::{
    BlockVolume, Exchange, NoStore, OperationFuture, OperationResult, Remote, Reservations, Settings, Start,
    Watcher, future_enum, scratch_pool,
};

use crate::bugs::{Bug, BuggyVolume};
use crate::host::{ISCSI_PORT, NVME_PORT};

/// The names of the NVMe subsystems, in the order of [`Service::targets`].
pub const SUBSYSTEMS: [&str; 2] = ["nqn.2026-11.io.ashlar:first", "nqn.2026-11.io.ashlar:second"];
/// The names of the iSCSI targets, in the same order.
pub const TARGETS: [&str; 2] = ["iqn.2026-11.io.ashlar:first", "iqn.2026-11.io.ashlar:second"];
/// The reactor that accepts connections, and keeps the controllers and sessions.
const MANAGER: ReactorId = ReactorId(0);

/// A message between the node's reactors.
pub enum NodeMessage {
    /// For a volume on another reactor.
    Volume(VolumeMessage),
    /// For the NVMe/TCP target.
    Nvme(ashlar_nvmeof::server::message::Message<SimAccepted>),
    /// For the iSCSI target.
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
type LocalVolume = BlockVolume<SimEnv, SimDisk>;
type Served = BuggyVolume<Exported>;
type NvmeServer = ashlar_nvmeof::server::Server<SimEnv, Served, NodeMessage, NodeMesh>;
type IscsiServer = ashlar_iscsi::server::Server<SimEnv, Served, NodeMessage, NodeMesh>;

/// A volume as the targets of one reactor use it, with those steps of a gateway on which the targets depend.
#[derive(Clone)]
pub struct Exported {
    watcher: Watcher,
    admission: Admission<SimEnv>,
    volume: Home,
}

impl Volume for Exported {
    fn info(&self) -> VolumeInfo {
        self.volume.info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = OperationResult> + 'static {
        self.watcher.record(self.info().id, &operation);
        if let Some(delay) = self.admission.enter(issuer, &operation, || self.info().block_size) {
            let volume = self.volume.clone();
            return delay.then(move || volume.start(issuer, operation));
        }
        Throttled::Running(self.volume.start(issuer, operation))
    }

    fn prefers_batches(&self) -> bool {
        !self.admission.throttle().is_enabled()
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.admission.abort_queued(issuer);
    }

    fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        self.admission.throttle().set_write_policy(issuer, policy);
    }
}

/// The way to the reactor that owns a volume.
#[derive(Clone)]
enum Home {
    Here(LocalVolume),
    Remote(Remote<NodeMesh, NodeMessage>),
}

impl Home {
    fn info(&self) -> VolumeInfo {
        match self {
            Self::Here(volume) => volume.info(),
            Self::Remote(volume) => volume.info(),
        }
    }

    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<> {
        future_enum!(Started { Here, Remote });
        match self {
            Self::Here(volume) => Started::Here(volume.start(issuer, operation)),
            Self::Remote(volume) => Started::Remote(volume.start(issuer, operation)),
        }
    }
}

/// Returns the ID of the volume with this index in [`Service::volumes`].
#[must_use]
pub fn volume_id(index: usize) -> VolumeId {
    VolumeId(uuid::Uuid::from_u128(index as u128 + 1))
}

/// A volume that spans a disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskVolume {
    /// The disk.
    pub disk: DiskId,
    /// The volume's block size.
    pub block: BlockSize,
    /// The reactor that owns the volume.
    pub home: u16,
}

/// The configuration of the node, which outlasts its crashes.
#[derive(Clone, Debug)]
pub struct Service {
    /// The machine.
    pub node: NodeId,
    /// The volumes.
    pub volumes: Vec<DiskVolume>,
    /// For each target, the index of the volume under each namespace ID, which is also its LUN.
    pub targets: Vec<BTreeMap<u32, usize>>,
    /// The limits of the iSCSI target.
    pub limits: ashlar_iscsi::limits::Limits,
    /// The hosts that may log in over iSCSI.
    pub access: ashlar_iscsi::view::Access,
    /// The bug that is planted in every volume.
    pub bug: Option<Bug>,
}

/// One reactor of a running node.
pub struct Reactor {
    /// The iSCSI target.
    pub iscsi: IscsiServer,
    /// The rate limiter of all volumes.
    pub throttle: Throttle<SimEnv>,
    env: SimEnv,
    nvme: NvmeServer,
    exchange: Exchange<NodeMesh, NodeMessage, LocalVolume>,
    volumes: Vec<Served>,
    free_buffers: usize,
}

/// One incarnation of the node.
pub struct Instance {
    /// The reactors. The first one knows all sessions.
    pub reactors: Vec<Reactor>,
    /// The tasks from startup, and one for each volume that starts on first use.
    idle_tasks_max: usize,
}

impl Service {
    /// Starts the node's tasks. `incarnation` counts its earlier startups.
    ///
    /// # Panics
    /// If the node is already running, or a disk does not suit its volume.
    #[must_use]
    pub fn start(&self, control: &Control, incarnation: u64) -> Instance {
        let shared = Arc::new(Shared::default());
        let ends = control.mesh::<NodeMessage>(self.node).into_iter().zip(0..);
        let start =
            |(end, reactor)| self.start_reactor(control.env(self.node, reactor), end, &shared, incarnation);
        let mut reactors: Vec<Reactor> = ends.map(start).collect();
        for (index, &DiskVolume { disk, block, home }) in self.volumes.iter().enumerate() {
            let Reactor { env, exchange, .. } = &reactors[usize::from(home)];
            let settings = Settings {
                id: volume_id(index),
                block_size: block,
                read_only: false,
                reservations: Reservations::default().into(),
                scratch: scratch_pool(),
            };
            let local = BlockVolume::new(env.clone(), env.open_disk(disk), settings, NoStore);
            let local = local.expect("a valid disk");
            exchange.publish(local.clone());
            for reactor in &mut reactors {
                let volume = if reactor.env.reactor() == home {
                    Home::Here(local.clone())
                } else {
                    Home::Remote(reactor.exchange.remote(ReactorId(home), local.info()))
                };
                let watcher = Watcher::new(shared.tokens.watch(), reactor.env.clone());
                let admission = Admission::new(volume_id(index), reactor.throttle.clone());
                reactor.volumes.push(BuggyVolume::new(Exported { watcher, admission, volume }, self.bug));
            }
        }
        let subsystems = Arc::new(self.subsystems(&reactors[0].volumes));
        for reactor in &reactors {
            ashlar_sim::run_to_end(reactor.nvme.set_targets(&subsystems, |id| reactor.volume(id)));
        }
        let mut instance = Instance { reactors, idle_tasks_max: 0 };
        instance.set_iscsi_targets(self.iscsi_targets(&instance));
        let free = "the ports of a freshly started node are free";
        instance.reactors[0].nvme.listen(([0, 0, 0, 0], NVME_PORT).into()).expect(free);
        instance.reactors[0].iscsi.listen(([0, 0, 0, 0], ISCSI_PORT).into()).expect(free);
        instance.idle_tasks_max = control.task_count(self.node) + self.volumes.len();
        instance
    }

    fn start_reactor(&self, env: SimEnv, end: NodeMesh, shared: &Arc<Shared>, incarnation: u64) -> Reactor {
        let free_buffers = env.buffers().free_count();
        let first_session = incarnation << 32 | 1;
        let manager = (env.reactor() == MANAGER.0).then(|| ManagerConfig {
            limits: Default::default(),
            cntlid_min: 1,
            cntlid_max: 0xFFEF,
            model: "Ashlar".into(),
            firmware: "0".into(),
            first_session,
        });
        let nvme = NvmeServer::new(env.clone(), end.clone(), Default::default(), MANAGER, manager);
        // The two protocols use disjoint session numbers, as on a real node.
        let (limits, first_session) = (self.limits.clone(), first_session | 1 << 31);
        let iscsi =
            IscsiServer::new(env.clone(), end.clone(), limits, MANAGER, Arc::clone(shared), first_session);
        let exchange: Exchange<NodeMesh, NodeMessage, LocalVolume> = Exchange::new(end);
        let servers = (nvme.clone(), iscsi.clone());
        env.spawn(exchange.clone().run(move |event| match event {
            remote::Event::Other(_, NodeMessage::Nvme(message)) => servers.0.deliver(message),
            remote::Event::Other(_, NodeMessage::Iscsi(message)) => servers.1.deliver(message),
            _ => {}
        }));
        let throttle = Throttle::new(env.clone());
        Reactor { iscsi, throttle, env, nvme, exchange, volumes: Vec::new(), free_buffers }
    }

    fn subsystems(&self, volumes: &[Served]) -> ashlar_nvmeof::view::Targets {
        use ashlar_nvmeof::view::{Access, AnaState, Fabric, Namespace, Port, Subsystem, Targets};
        let namespace =
            |(&nsid, &at): (&u32, &usize)| (nsid, Namespace { volume: volumes[at].info(), ana_group: 1 });
        let subsystem = |(number, indexes): (usize, &BTreeMap<u32, usize>)| {
            let subsystem = Subsystem {
                serial: format!("SIM{number}"),
                volatile_cache: indexes.values().any(|&at| volumes[at].info().volatile_cache),
                access: Access::AnyHost,
                listen: BTreeSet::new(),
                namespaces: indexes.iter().map(namespace).collect(),
                ana_groups: BTreeMap::from([(1, AnaState::Optimized)]),
                remote_ports: Vec::new(),
                project: None,
                tls: Default::default(),
            };
            (SUBSYSTEMS[number].to_owned(), subsystem)
        };
        let port =
            |id, fabric| Port { id, fabric, listen: ([0, 0, 0, 0], NVME_PORT).into(), advertise: None };
        Targets {
            subsystems: self.targets.iter().enumerate().map(subsystem).collect(),
            ports: vec![port(1, Fabric::Tcp), port(2, Fabric::Rdma)],
            ..Targets::default()
        }
    }

    /// Returns the iSCSI configuration with which `instance` has started.
    #[must_use]
    pub fn iscsi_targets(&self, instance: &Instance) -> ashlar_iscsi::view::Targets {
        use ashlar_iscsi::view::{AluaState, Portal, Target, Targets, Unit};
        let unit = |(&lun, &at): (&u32, &usize)| {
            let volume = instance.reactors[0].volumes[at].info();
            (lun as u16, Unit { volume, name: format!("volume {at}"), port_group: 1, shares_space: false })
        };
        let target = |(indexes, name): (&BTreeMap<u32, usize>, &str)| {
            let target = Target {
                name: name.into(),
                alias: "simulated".into(),
                access: self.access.clone(),
                listen: BTreeSet::new(),
                units: indexes.iter().map(unit).collect(),
                ports: BTreeMap::new(),
                port_groups: BTreeMap::from([(1, AluaState::Optimized)]),
                remote_nodes: Vec::new(),
                project: None,
            };
            (name.to_owned(), target)
        };
        Targets {
            targets: self.targets.iter().zip(TARGETS).map(target).collect(),
            portals: vec![Portal { tag: 1, listen: ([0, 0, 0, 0], ISCSI_PORT).into(), advertise: None }],
        }
    }
}

impl Reactor {
    fn volume(&self, id: VolumeId) -> Option<Served> {
        self.volumes.iter().find(|volume| volume.info().id == id).cloned()
    }
}

impl Instance {
    /// Makes the NVMe target listen for RDMA too.
    pub(crate) fn listen_rdma(&mut self) {
        let (env, nvme) = (&self.reactors[0].env, self.reactors[0].nvme.clone());
        env.spawn(async move {
            nvme.listen_rdma(([0, 0, 0, 0], NVME_PORT).into(), |error| assert_eq!(error, None)).await;
        });
        self.idle_tasks_max += 1;
    }

    /// Applies an iSCSI configuration on every reactor.
    pub fn set_iscsi_targets(&self, targets: ashlar_iscsi::view::Targets) {
        let targets = Arc::new(targets);
        for reactor in &self.reactors {
            ashlar_sim::run_to_end(reactor.iscsi.set_targets(&targets, |id| reactor.volume(id)));
        }
    }

    /// Returns the number of connections that the targets serve.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.reactors.iter().map(|it| it.nvme.connections() + it.iscsi.connections()).sum()
    }

    /// Returns the number of buffers in use.
    #[must_use]
    pub fn buffers_held(&self) -> usize {
        self.reactors.iter().map(|it| it.free_buffers - it.env.buffers().free_count()).sum()
    }

    /// Returns true if some host has more than one controller.
    pub(crate) fn has_replaced_controller(&self) -> bool {
        let mut hosts = BTreeSet::new();
        !self.reactors[0].nvme.controllers().into_iter().all(|controller| hosts.insert(controller.host_nqn))
    }

    /// Lists the resources that the node holds, but would not if it were idle.
    pub(crate) fn held(&self, control: &Control) -> Vec<(&'static str, usize)> {
        let Reactor { env, nvme, iscsi, .. } = &self.reactors[0];
        // A throttle starts its task on first use, which even a volume without limits can cause by pausing writes.
        let timer_tasks = self.reactors.iter().filter(|it| it.throttle.has_timer_task()).count();
        let counts = [
            ("sockets", control.connection_count(env.node())),
            ("connections", self.connections()),
            ("controllers", nvme.controllers().len()),
            ("sessions", iscsi.sessions().len()),
            ("buffers", self.buffers_held()),
            ("calls to other reactors", self.reactors.iter().map(|it| it.exchange.pending_calls()).sum()),
            ("tasks", control.task_count(env.node()).saturating_sub(self.idle_tasks_max + timer_tasks)),
        ];
        counts.into_iter().filter(|(_, count)| *count > 0).collect()
    }
}
