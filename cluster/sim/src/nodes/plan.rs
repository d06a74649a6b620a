//! The parameters of a run, derived from its seed.

use std::time::Duration;

use ashlar_config::{Placement, Repair};
use ashlar_engine::lane::LaneConfig;
use ashlar_node::FlowLimits;
use ashlar_sim::{Crash, DiskGeometry, Prng, Rate};
use ashlar_state::{Compression, ErasureCode, NodeRole};

use super::disks::DiskEvent::{self, Absence, Loss, Replacement, Slowness, WriteErrors};
use super::nemesis::Fault;

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "disk: cached write lost at a crash",
    "disk: write in flight torn at a crash",
    "disks: device drained",
    "disks: failed device replaced",
    "disks: group degraded",
    "disks: integrity checked",
    "disks: recovered from a loss",
    "disks: recovered from a slow disk",
    "disks: recovered from an absence",
    "disks: returned at another path",
    "host: associated",
    "host: command retried",
    "host: error from an impaired volume",
    "host: logged in",
    "host: unknown write",
    "node: clean restart",
    "node: crash during startup",
    "node: isolated",
    "node: joined",
    "node: paused",
    "node: power failure",
    "node: process crash",
    "operator: allow_host",
    "operator: delete_snapshot",
    "operator: delete_volume",
    "operator: node unavailable",
    "operator: resize_volume",
    "operator: unacknowledged command took effect",
    "tenant: snapshot checked",
    "tenant: snapshot checked again",
    "tenant: thick volume",
    "tenant: thin volume",
];

/// The slot size of devices, in bytes.
pub const SLOT_BYTES: u32 = 256 << 10;
const DISK_SLOTS: u64 = 256;

/// The [scripted part](crate::agenda) of a run.
#[derive(Clone, Copy, Debug)]
pub struct Opening {
    nodes: usize,
    /// The number of replicas of each group, and of devices of each node.
    replicas: u8,
    pub faults: &'static [Fault],
    pub disk_events: &'static [DiskEvent],
}

const OPENINGS: [Opening; 5] = [
    Opening { nodes: 1, replicas: 2, faults: &[Fault::DoubleCrash; 3], disk_events: &[Loss] },
    Opening {
        nodes: 1,
        replicas: 1,
        faults: &[Fault::Pause],
        disk_events: &[Absence { changes_path: true }],
    },
    Opening {
        nodes: 1,
        replicas: 2,
        faults: &[Fault::CleanRestart],
        disk_events: &[WriteErrors(Rate::percent(100))],
    },
    Opening {
        nodes: 1,
        replicas: 3,
        faults: &[Fault::Crash(Crash::Process); 3],
        disk_events: &[Slowness, Replacement],
    },
    Opening { nodes: 3, replicas: 1, faults: &[Fault::Isolation], disk_events: &[] },
];

/// The size and shape of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub opening: Option<Opening>,
    /// The nodes of the cluster.
    pub nodes: Vec<NodePlan>,
    /// Maximum number of process and network faults.
    pub faults: u64,
}

#[derive(Clone, Debug)]
pub struct NodePlan {
    /// Number of data reactors.
    pub reactors: u16,
    pub roles: &'static [NodeRole],
    /// The name and the value of the node's only label.
    pub label: Option<(&'static str, u8)>,
    pub membership: Membership,
    /// Whether the node relays connections around the broken links of others.
    pub relays: bool,
    /// The number of the master key that the node has at first, if it has a key source.
    pub master_key: Option<u8>,
    pub repair: Repair,
    pub placement: Placement,
    /// The value of `vhost.directory`.
    pub vhost_directory: Option<&'static str>,
    pub devices: u8,
    /// Whether one of its devices is a hard disk, unless that would be the only one.
    pub has_hard_disk: bool,
    pub disk: DiskGeometry,
    pub lanes: LaneConfig,
    pub flow: FlowLimits,
    pub groups: Vec<GroupPlan>,
    /// Number of disk faults and maintenance tasks.
    pub disk_events: u64,
    /// Number of devices that can be lost at once without losing data.
    pub redundancy: u8,
}

/// When a node belongs to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Membership {
    /// For the whole run.
    Permanent,
    /// From the start, until it is lost or removed.
    Initial,
    /// From when it joins, until it is lost or removed.
    Spare,
}

/// The [`GroupPlan::min_replicas`] of a group that is created without one.
pub const DEFAULT_MINIMUM: u8 = 0;

#[derive(Clone, Copy, Debug)]
pub struct GroupPlan {
    pub replicas: u8,
    /// The requested minimum, or [`DEFAULT_MINIMUM`].
    pub min_replicas: u8,
    /// The initial erasure code, which `replicas` must suit.
    pub erasure_code: Option<ErasureCode>,
    /// The label that is the failure domain of a group that spans nodes. By default, that is the node.
    pub label: Option<&'static str>,
    pub lanes: u8,
    /// Whether all volumes are thin.
    pub is_thin: bool,
    pub compression: Compression,
    /// Whether the group's target admits all hosts, instead of listed ones.
    pub any_host: bool,
    /// Number of changes that the group's tenant makes.
    pub steps: u64,
}

impl Plan {
    pub fn random(seed: u64, rng: &mut Prng) -> Self {
        let opening = OPENINGS.get(seed as usize).copied();
        let count = if rng.hits(Rate::percent(25)) { 3 } else { 1 };
        let mut nodes: Vec<_> =
            (0..opening.map_or(count, |it| it.nodes)).map(|_| NodePlan::random(rng)).collect();
        if let Some(Opening { replicas, .. }) = opening {
            for node in &mut nodes {
                (node.devices, node.redundancy) = (replicas, replicas - 1);
                node.groups.iter_mut().for_each(|group| group.replicas = replicas);
            }
        }
        Self { opening, nodes, faults: rng.below(10) }
    }
}

impl NodePlan {
    fn random(rng: &mut Prng) -> Self {
        let reactors = rng.between(1, 3) as u16;
        let replicas_min = rng.between(1, 3);
        let group = |rng: &mut Prng| GroupPlan {
            replicas: rng.between(replicas_min, 3.min(replicas_min + 1)) as u8,
            min_replicas: 1,
            erasure_code: None,
            label: None,
            is_thin: false,
            lanes: rng.between(1, 2.min(reactors.into())) as u8,
            compression: if rng.hits(Rate::percent(20)) { Compression::Lz4 } else { Compression::None },
            any_host: rng.hits(Rate::percent(50)),
            steps: rng.between(3, 9),
        };
        let groups: Vec<_> = (0..rng.between(1, 2)).map(|_| group(rng)).collect();
        let replicas_max = groups.iter().map(|group| group.replicas).max().expect("there is a group");
        let redundancy = groups.iter().map(|group| group.replicas - 1).min().expect("there is a group");
        let (devices, disk_events) = (replicas_max + rng.below(2) as u8, rng.below(4));
        Self { devices, groups, disk_events, redundancy, ..Self::without_groups(rng, reactors) }
    }

    /// Returns the plan of a node with all roles and one device.
    pub fn without_groups(rng: &mut Prng, reactors: u16) -> Self {
        let disk = DiskGeometry {
            block_bytes: 4096,
            sector_bytes: 4096,
            volatile_cache: rng.hits(Rate::percent(60)),
            ..DiskGeometry::of_bytes(DISK_SLOTS * u64::from(SLOT_BYTES))
        };
        let mut lanes = LaneConfig {
            checkpoint_bytes: rng.between(64, 512) << 10,
            checkpoint_bytes_max: 1 << 20,
            batch_bytes: 64 << 10,
            // Hosts write too little to fill the devices, so compaction must start early.
            free_share_min: if rng.hits(Rate::percent(50)) { 250 } else { 1 },
            encode_delay: Duration::from_secs(1),
            encode_live_percent_min: 0,
            slice_items: 8,
            ..LaneConfig::default()
        };
        lanes.log.record_bytes_max = 96 << 10;
        if lanes.checkpoint_bytes.is_multiple_of(3) {
            // These lanes are taken over like large ones.
            (lanes.table_bytes_max, lanes.recent_segments) = (160, 0);
        }
        Self {
            reactors,
            roles: &NodeRole::ALL,
            label: None,
            membership: Membership::Permanent,
            relays: true,
            master_key: None,
            repair: Repair::default(),
            placement: Placement::default(),
            vhost_directory: None,
            devices: 1,
            has_hard_disk: false,
            disk,
            lanes,
            flow: FlowLimits::default(),
            groups: Vec::new(),
            disk_events: 0,
            redundancy: 0,
        }
    }
}
