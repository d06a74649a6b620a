//! The node under test: the iSCSI server and one block volume, assembled as in a real node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_env::mesh::ReactorId;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::{Spawn, Volume};
use ashlar_iscsi::limits::Limits;
use ashlar_iscsi::scsi::Shared;
use ashlar_iscsi::server::Server;
use ashlar_iscsi::server::message::Message;
use ashlar_iscsi::view::{Access, AluaState, Portal, Target, Targets, Unit};
use ashlar_sim::{Control, DiskId, NodeId, SimAccepted, SimDisk, SimEnv, SimMesh};
use ashlar_volume::qos::{Limited, Throttle};
use ashlar_volume::remote::{self, VolumeMessage};
use ashlar_volume::{
    AnyVolume, BlockVolume, Exchange, NoStore, Reservations, Settings, Watched, Watcher, scratch_pool,
};

pub const TARGET: &str = "iqn.2026-11.io.ashlar:simulated";
pub const PORT: u16 = 3260;
pub const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(0x51));
const REGISTRY: ReactorId = ReactorId(0);

/// Messages between the node's reactors.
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

type NodeMesh = SimMesh<NodeMessage>;
type AnyVol = AnyVolume<SimEnv, SimDisk, NodeMesh, NodeMessage>;
type ServedVolume = Watched<Limited<SimEnv, AnyVol>>;
pub type TargetServer = Server<SimEnv, ServedVolume, NodeMessage, NodeMesh>;

/// The configuration of the node under test.
#[derive(Clone, Debug)]
pub struct Service {
    pub node: NodeId,
    pub disk: DiskId,
    pub block: BlockSize,
    /// The reactor that owns the volume.
    pub home: u16,
    pub limits: Limits,
    pub access: Access,
}

/// One run of the node, from startup on.
pub struct Instance {
    pub servers: Vec<TargetServer>,
    /// The I/O throttle of each reactor.
    pub throttles: Vec<Throttle<SimEnv>>,
    volumes: Vec<ServedVolume>,
}

impl Instance {
    /// Applies a configuration on every reactor.
    pub fn set_targets(&self, targets: &Arc<Targets>) {
        for (server, volume) in self.servers.iter().zip(&self.volumes) {
            server.set_targets(targets, |_| Some(volume.clone()));
        }
    }
}

impl Service {
    /// Starts the node's tasks. `incarnation` counts the node's startups.
    pub fn start(&self, control: &Control, incarnation: u64) -> Instance {
        let endpoints = control.mesh::<NodeMessage>(self.node);
        let exchanges: Vec<_> = endpoints.iter().map(|end| Exchange::new(end.clone())).collect();
        let envs: Vec<SimEnv> = (0..endpoints.len()).map(|n| control.env(self.node, n as u16)).collect();
        let throttles: Vec<_> = envs.iter().cloned().map(Throttle::new).collect();
        let volumes = self.open(&envs, &exchanges).into_iter().zip(&throttles);
        let volumes = volumes.map(|(volume, throttle)| Limited::new(volume, throttle.clone()));
        let shared = Arc::new(Shared::default());
        let watchers = envs.iter().map(|env| Watcher::new(shared.tokens.watch(), env.clone()));
        let volumes = volumes.zip(watchers).map(|(volume, watcher)| Watched::new(volume, watcher)).collect();
        let mut servers = Vec::new();
        for (reactor, end) in endpoints.into_iter().enumerate() {
            let (env, limits) = (envs[reactor].clone(), self.limits.clone());
            let first = incarnation << 32 | 1;
            let server = TargetServer::new(env.clone(), end, limits, REGISTRY, Arc::clone(&shared), first);
            let deliver = server.clone();
            env.spawn(exchanges[reactor].clone().run(move |event| {
                if let remote::Event::Other(_, NodeMessage::Target(message)) = event {
                    deliver.deliver(message);
                }
            }));
            servers.push(server);
        }
        let instance = Instance { servers, throttles, volumes };
        instance.set_targets(&Arc::new(self.targets(&instance)));
        instance.servers[0]
            .listen(([0, 0, 0, 0], PORT).into())
            .expect("a node that just started has its ports free");
        instance
    }

    fn open(&self, envs: &[SimEnv], exchanges: &[Exchange<NodeMesh, NodeMessage, AnyVol>]) -> Vec<AnyVol> {
        let home = usize::from(self.home);
        let settings = Settings {
            id: VOLUME,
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

    /// Returns the configuration: one target with one unit.
    pub fn targets(&self, instance: &Instance) -> Targets {
        let unit = Unit {
            volume: instance.volumes[0].info(),
            name: "simulated".into(),
            port_group: 1,
            shares_space: false,
        };
        let target = Target {
            name: TARGET.into(),
            alias: "simulated".into(),
            access: self.access.clone(),
            listen: BTreeSet::new(),
            units: BTreeMap::from([(1, unit)]),
            ports: BTreeMap::new(),
            port_groups: BTreeMap::from([(1, AluaState::Optimized)]),
            remote_nodes: Vec::new(),
        };
        let portal = Portal { tag: 1, listen: ([0, 0, 0, 0], PORT).into(), advertise: None };
        Targets { targets: BTreeMap::from([(TARGET.into(), target)]), portals: vec![portal] }
    }
}
