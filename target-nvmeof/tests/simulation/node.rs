//! The node under test: reactors with their servers and exchanges, and volumes on disks, wired up as in the
//! real binary.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::mesh::ReactorId;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::VolumeInfo;
use ashlar_env::{Env, Spawn, Volume};
use ashlar_nvmeof::controller_manager::ManagerConfig;
use ashlar_nvmeof::limits::Limits;
use ashlar_nvmeof::server::Server;
use ashlar_nvmeof::server::message::Message;
use ashlar_nvmeof::view::{Access, AnaState, Namespace, Port, Subsystem, Targets};
use ashlar_sim::{Control, DiskId, NodeId, SimAccepted, SimDisk, SimEnv, SimMesh};
use ashlar_volume::remote::{self, Exchange};
use ashlar_volume::{AnyVolume, BlockVolume, NoStore, Reservations, Settings, VolumeMessage, scratch_pool};

use super::bugs::{Bug, BuggyVolume};

pub const PORT: u16 = 4420;
/// The reactor that accepts connections and runs the controller manager.
const MANAGER_REACTOR: ReactorId = ReactorId(0);

type Mesh = SimMesh<NodeMessage>;
type Any = BuggyVolume<AnyVolume<SimEnv, SimDisk, Mesh, NodeMessage>>;

/// Messages between reactors.
pub enum NodeMessage {
    Volume(VolumeMessage),
    Target(Message<SimAccepted>),
}

impl From<VolumeMessage> for NodeMessage {
    fn from(message: VolumeMessage) -> Self {
        Self::Volume(message)
    }
}

impl From<Message<SimAccepted>> for NodeMessage {
    fn from(message: Message<SimAccepted>) -> Self {
        Self::Target(message)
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

/// A volume of the node.
#[derive(Clone, Copy, Debug)]
pub struct VolumePlan {
    pub disk: DiskId,
    pub block: BlockSize,
    pub blocks: u64,
    pub volatile_cache: bool,
    pub home: u16,
}

/// A subsystem: maps NSIDs to indices into the node's volumes.
pub type SubsystemPlan = BTreeMap<u32, usize>;

/// The node's configuration, which is the same across restarts.
#[derive(Clone, Debug)]
pub struct NodePlan {
    pub node: NodeId,
    pub reactors: u16,
    pub volumes: Vec<VolumePlan>,
    pub subsystems: Vec<SubsystemPlan>,
    pub bug: Bug,
}

/// Returns the NQN of a subsystem.
pub fn subsystem_nqn(number: usize) -> String {
    format!("nqn.2014-08.org.nvmexpress:simulated:{number}")
}

/// One incarnation of the node, from startup to crash.
pub struct Incarnation {
    control: Control,
    node: NodeId,
    servers: Vec<Server<SimEnv, Any, NodeMessage, Mesh>>,
    exchanges: Vec<Exchange<Mesh, NodeMessage, Any>>,
    free_buffers: Vec<usize>,
    /// Task count of an idle node: those spawned at startup, plus up to one per volume, spawned on first use.
    tasks: RangeInclusive<usize>,
}

/// The node's current incarnation; `None` while it is down.
pub type Shared = Rc<RefCell<Option<Incarnation>>>;

impl NodePlan {
    /// Starts the node. `incarnations` is the number of earlier incarnations.
    pub fn start(&self, control: &Control, incarnations: u64) -> Incarnation {
        let limits = Limits { io_queue_entries_max: 128, ..Limits::default() };
        let envs: Vec<SimEnv> = (0..self.reactors).map(|r| control.env(self.node, r)).collect();
        let free_buffers = envs.iter().map(|env| env.buffers().free_count()).collect();
        let mut servers = Vec::new();
        let mut exchanges = Vec::new();
        for (env, mesh) in envs.iter().zip(control.mesh::<NodeMessage>(self.node)) {
            let manager = (env.reactor() == MANAGER_REACTOR.0).then(|| manager_config(&limits, incarnations));
            let server = Server::new(env.clone(), mesh.clone(), limits.clone(), MANAGER_REACTOR, manager);
            let exchange: Exchange<Mesh, NodeMessage, Any> = Exchange::new(mesh);
            let deliver = server.clone();
            env.spawn(exchange.clone().run(move |event| {
                if let remote::Event::Other(_, NodeMessage::Target(message)) = event {
                    deliver.deliver(message);
                }
            }));
            servers.push(server);
            exchanges.push(exchange);
        }
        let volumes = self.open(&envs, &exchanges);
        let targets = Arc::new(self.targets(&volumes));
        for (reactor, server) in servers.iter().enumerate() {
            server.set_targets(&targets, |id| {
                let at = volumes.iter().position(|volume| volume.info.id == id)?;
                Some(volumes[at].handles[reactor].clone())
            });
        }
        servers[0].listen(self.listens()).expect("the ports of a freshly started node are free");
        let started = control.task_count(self.node);
        let tasks = started..=started + self.volumes.len();
        Incarnation { control: control.clone(), node: self.node, servers, exchanges, free_buffers, tasks }
    }

    /// Opens every volume on its home reactor and creates a handle for each reactor.
    fn open(&self, envs: &[SimEnv], exchanges: &[Exchange<Mesh, NodeMessage, Any>]) -> Vec<OpenVolume> {
        let open_one = |(number, plan): (usize, &VolumePlan)| {
            let home = usize::from(plan.home);
            let env = envs[home].clone();
            let settings = Settings {
                id: volume_id(number),
                block_size: plan.block,
                read_only: false,
                reservations: Reservations::default().into(),
                scratch: scratch_pool(),
            };
            let disk = env.open_disk(plan.disk);
            let volume = BlockVolume::new(env, disk, settings, NoStore).expect("a valid disk");
            let volume = BuggyVolume::new(AnyVolume::Block(volume), self.bug);
            let info = volume.info();
            exchanges[home].publish(volume.clone());
            let handle = |(at, exchange): (usize, &Exchange<Mesh, NodeMessage, Any>)| {
                if at == home {
                    return volume.clone();
                }
                let remote = exchange.remote(ReactorId(plan.home), info);
                BuggyVolume::new(AnyVolume::Remote(remote), Bug::None)
            };
            OpenVolume { info, handles: exchanges.iter().enumerate().map(handle).collect() }
        };
        self.volumes.iter().enumerate().map(open_one).collect()
    }

    fn targets(&self, volumes: &[OpenVolume]) -> Targets {
        let subsystem = |(number, plan): (usize, &SubsystemPlan)| {
            let namespace =
                |(&nsid, &at): (&u32, &usize)| (nsid, Namespace { volume: volumes[at].info, ana_group: 1 });
            let subsystem = Subsystem {
                serial: format!("SIM{number}"),
                volatile_cache: plan.iter().map(namespace).any(|(_, it)| it.volume.volatile_cache),
                access: Access::AnyHost,
                listen: std::collections::BTreeSet::new(),
                namespaces: plan.iter().map(namespace).collect(),
                ana_groups: [(1, AnaState::Optimized)].into(),
                remote_ports: Vec::new(),
                tls: Default::default(),
            };
            (subsystem_nqn(number), subsystem)
        };
        Targets {
            subsystems: self.subsystems.iter().enumerate().map(subsystem).collect(),
            ports: vec![Port { id: 1, listen: self.listens(), advertise: None }],
            ..Targets::default()
        }
    }

    fn listens(&self) -> SocketAddr {
        ([0, 0, 0, 0], PORT).into()
    }

    /// Returns true if any volume of the subsystem has a volatile cache, which its controllers then report.
    pub fn has_volatile_cache(&self, subsystem: usize) -> bool {
        self.subsystems[subsystem].values().any(|&at| self.volumes[at].volatile_cache)
    }
}

/// A volume and each reactor's handle for it.
struct OpenVolume {
    info: VolumeInfo,
    handles: Vec<Any>,
}

fn volume_id(number: usize) -> VolumeId {
    VolumeId(uuid::Uuid::from_u128(number as u128 + 1))
}

fn manager_config(limits: &Limits, incarnations: u64) -> ManagerConfig {
    ManagerConfig {
        limits: limits.clone(),
        cntlid_min: 1,
        cntlid_max: 0xFFEF,
        model: "Simulated".into(),
        firmware: "1".into(),
        first_session: 1 + (incarnations << 32),
    }
}

impl Incarnation {
    /// Returns the number of connections across all reactors.
    pub fn connections(&self) -> usize {
        self.servers.iter().map(Server::connections).sum()
    }

    /// Returns the number of controllers of a host.
    pub fn controllers_of(&self, host_nqn: &str) -> usize {
        self.servers[0].controllers().iter().filter(|controller| controller.host_nqn == host_nqn).count()
    }

    /// Describes the leaked resources, if any. Call it when no host is connected.
    pub fn leaks(&self) -> Option<String> {
        let connections = self.connections();
        let controllers = self.servers[0].controllers().len();
        let calls: usize = self.exchanges.iter().map(Exchange::pending_calls).sum();
        let tasks = self.control.task_count(self.node);
        let free: Vec<usize> = (0..self.servers.len())
            .map(|reactor| self.control.env(self.node, reactor as u16).buffers().free_count())
            .collect();
        let none = connections == 0
            && controllers == 0
            && calls == 0
            && self.tasks.contains(&tasks)
            && free == self.free_buffers;
        (!none).then(|| {
            format!(
                "{connections} connections, {controllers} controllers, {calls} calls to other reactors, {tasks} \
                 tasks instead of {:?}, free buffers {free:?} instead of {:?}",
                self.tasks, self.free_buffers
            )
        })
    }
}
