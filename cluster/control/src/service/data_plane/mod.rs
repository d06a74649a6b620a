//! The interface between the control task and the node that it controls.

mod last_known;

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::counts::VolumeCounts;
use serde::{Deserialize, Serialize};

pub(super) use self::last_known::down_since_ms;
pub use self::last_known::{LastKnown, SpaceHistory};
use super::{DataFault, LiveStorage, LocalBoxFuture, Storage};
use crate::load_history::{LoadQuery, LoadSeries};
use ashlar_api::{IoCountersView, LatencyView, ReactorLoadView};
use ashlar_state::{Action, ApiError, Device, Event, GroupId, Name, NodeId, State, Volume, VolumeId};

/// The fault of a group without a live owner.
const NO_OWNER: &str = "none of its replica nodes has a lease";

/// A reactor that has not answered a liveness probe yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unanswered {
    /// The reactor's number.
    pub reactor: u32,
    /// The age of its oldest unanswered probe.
    pub waited: Duration,
}

/// An NVMe controller that a host has created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveController {
    /// The node that the host is connected to.
    pub gateway: NodeId,
    /// Controller id (CNTLID).
    pub controller_id: u16,
    /// NQN the host gave at Connect.
    pub host_nqn: String,
    /// Number of I/O queues.
    pub io_queues: u32,
    /// Milliseconds since Connect.
    pub age_ms: u64,
    /// Whether the host has authenticated with DH-HMAC-CHAP.
    pub authenticated: bool,
    /// Whether its connections use TLS.
    pub tls: bool,
    /// Whether its connections use RDMA.
    #[serde(default)]
    pub rdma: bool,
    /// Whether finishing a key rotation would disconnect it.
    pub uses_previous_key: bool,
}

/// An iSCSI session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveSession {
    /// The node that the host is connected to.
    pub gateway: NodeId,
    /// Target session identifying handle (TSIH).
    pub tsih: u16,
    /// Initiator session identifier (ISID).
    pub isid: [u8; 6],
    /// iSCSI name the host gave, in lower case.
    pub initiator: String,
    /// Tag of the portal group it logged in at.
    pub portal: u16,
    /// Milliseconds since it logged in.
    pub age_ms: u64,
}

/// A connection to a vhost-user-blk socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveVhostDevice {
    /// The node that has the socket.
    pub gateway: NodeId,
    /// Name of the socket's host.
    pub host: String,
    /// Namespace id of the volume.
    pub nsid: u32,
    /// Number of queues in use.
    pub queues: u32,
    /// Milliseconds since it connected.
    pub age_ms: u64,
}

/// The runtime state of one target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveTarget {
    /// Transport connections of hosts.
    pub connections: u64,
    /// Controllers of hosts.
    pub controllers: Vec<LiveController>,
    /// Its NVMe/TCP addresses.
    pub nvme_addresses: Vec<SocketAddr>,
    /// Its NVMe/RDMA addresses.
    #[serde(default)]
    pub rdma_addresses: Vec<SocketAddr>,
    /// Sessions of hosts.
    pub sessions: Vec<LiveSession>,
    /// Its iSCSI addresses.
    pub iscsi_addresses: Vec<SocketAddr>,
    /// Connections of virtual machines.
    pub vhost_devices: Vec<LiveVhostDevice>,
}

/// The objects that a report must cover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// All objects.
    All,
    /// All faults and findings, but no I/O statistics, so that the cost of the report does not depend on the
    /// number of volumes that are not log-structured.
    Summary,
    /// Per-volume and per-group entries are needed only for these objects, so that the cost of the report
    /// does not depend on the number of volumes. Devices, operations and targets are always reported.
    Objects {
        /// The volumes.
        volumes: Vec<VolumeId>,
        /// The groups.
        groups: Vec<GroupId>,
    },
}

impl Scope {
    /// No volumes and no groups.
    pub const NONE: Self = Self::Objects { volumes: Vec::new(), groups: Vec::new() };

    /// Returns the scope of one volume.
    pub fn volume(volume: VolumeId) -> Self {
        Self::Objects { volumes: vec![volume], groups: Vec::new() }
    }

    /// Returns true if the report needs the I/O statistics of `volume`.
    pub(super) fn has_volume(&self, volume: VolumeId) -> bool {
        match self {
            Self::All => true,
            Self::Summary => false,
            Self::Objects { volumes, .. } => volumes.contains(&volume),
        }
    }

    /// Adds what the health of its objects depends on: the bases that its volumes inherit from, the groups of
    /// these, and the block stores of all its groups.
    pub(super) fn with_dependencies(mut self, state: &State) -> Self {
        if let Self::Objects { volumes, groups } = &mut self {
            let listed = volumes.iter().filter_map(|id| state.catalog().volumes().get(id));
            let mut names: BTreeSet<_> = listed.clone().map(Volume::group).collect();
            for base in listed.flat_map(|volume| state.catalog().ancestors_of(volume)).collect::<Vec<_>>() {
                volumes.push(base.id);
                groups.push(state.catalog().groups()[&base.group()].id);
            }
            names.extend(groups.iter().filter_map(|id| Some(state.catalog().group_by_id(*id)?.0.clone())));
            groups.extend(names.iter().filter_map(|name| Some(state.catalog().block_store_of(name)?.1.id)));
        }
        self
    }

    /// Returns the part of the scope that `node` owns.
    pub(super) fn restricted_to(mut self, state: &State, node: NodeId) -> Self {
        if let Self::Objects { volumes, groups } = &mut self {
            volumes.retain(|id| {
                state
                    .catalog()
                    .volumes()
                    .get(id)
                    .is_some_and(|volume| state.catalog().owner_of(volume) == node)
            });
            groups
                .retain(|id| state.catalog().group_by_id(*id).is_some_and(|(_, group)| group.owner == node));
        }
        self
    }
}

/// A problem that a node has observed with the I/O on a volume, in the order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IoSymptom {
    /// A command has just ended after it was stuck.
    Slow,
    /// Commands have just failed with path errors, and later ones have succeeded.
    Interrupted,
    /// A command has been outstanding for more than 3 s.
    Stuck,
    /// Commands fail with path errors.
    PathErrors,
    /// Commands fail for lack of space.
    NoSpace,
    /// Commands fail with medium errors.
    MediumErrors,
}

/// The knowledge of the leader that is not in the state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealingReport {
    /// For each node that is down, the milliseconds until it counts as lost. Empty if healing is disabled.
    pub(super) lost_in_ms: BTreeMap<NodeId, u64>,
    /// The lost nodes that have neither data nor a vote any more.
    pub(super) replaced: BTreeSet<NodeId>,
    /// The bytes of all moves since replicas last were at rest.
    pub(super) started_bytes: u64,
    /// Milliseconds since then; `None` while they are at rest.
    pub(super) elapsed_ms: Option<u64>,
    /// Whether a node is about to take part in balancing, as after it has joined.
    pub(super) is_balance_due: bool,
    /// Why the latest move of a group failed.
    pub(super) failures: BTreeMap<Name, String>,
}

/// The runtime state of a node or of the cluster, gathered on request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Live {
    /// Milliseconds since the node was started.
    pub uptime_ms: u64,
    /// Number of reactors.
    pub reactors: u32,
    /// Settings that the node lowered to fit the machine, one sentence each.
    pub reduced_limits: Vec<String>,
    /// How each reactor has spent its time.
    pub loads: Vec<ReactorLoadView>,
    /// Whether every target admits any host regardless of the state, because it listens only on loopback.
    pub open_to_all: bool,
    /// Addresses that NVMe/TCP listens on.
    pub nvme_listen: Vec<SocketAddr>,
    /// Configured addresses of NVMe/RDMA.
    #[serde(default)]
    pub rdma_listen: Vec<SocketAddr>,
    /// Addresses that iSCSI listens on.
    pub iscsi_listen: Vec<SocketAddr>,
    /// The directory of the vhost-user-blk sockets of this node, or else of another.
    pub vhost_directory: Option<String>,
    /// All transport connections, those to discovery and those before Connect or login included.
    pub connections: u64,
    /// All controllers, discovery controllers included.
    pub controllers: u64,
    /// All iSCSI sessions, discovery sessions included.
    pub sessions: u64,
    /// By target. A target that is missing has no hosts.
    pub targets: BTreeMap<Name, LiveTarget>,
    /// Counters of the I/O that hosts have sent to this node, for each volume that it serves or forwards.
    #[serde(skip)]
    pub io: BTreeMap<VolumeId, VolumeCounts>,
    /// The sum of the I/O statistics of the other nodes. Filled in by the control plane.
    pub remote_io: BTreeMap<VolumeId, IoReport>,
    /// The symptoms of the I/O of each volume, with the nodes that have observed them.
    pub symptoms: BTreeMap<VolumeId, BTreeSet<(IoSymptom, NodeId)>>,
    /// The volumes whose operations wait for a QoS limit on their owner.
    pub throttled: BTreeSet<VolumeId>,
    /// The nodes whose report is missing, with the reason. A node lists itself if its report is incomplete.
    pub unknown: BTreeMap<NodeId, String>,
    /// Why a volume cannot be served, by volume.
    pub faults: BTreeMap<VolumeId, DataFault>,
    /// The runtime state of the storage engine.
    pub storage: LiveStorage,
    /// The findings that the nodes have made about their own parts.
    pub findings: Vec<ashlar_api::Finding>,
    /// The faulty links between nodes, each from the node that reports it to the other end.
    pub bad_links: BTreeSet<(NodeId, NodeId)>,
    /// The nodes that cannot vote, because the disk with their control state hangs. Filled in by the control plane.
    pub hung_stores: BTreeSet<NodeId>,
    /// The leader's report, if it has answered. Filled in by the control plane.
    pub healing: Option<HealingReport>,
    /// The findings of other nodes that `findings` leaves out. Filled in by the control plane.
    #[serde(skip)]
    pub omitted_findings: Vec<ashlar_api::OmittedFindings>,
    /// When the report was gathered, in milliseconds since 1970 UTC. Filled in by the control plane.
    #[serde(skip)]
    pub time_ms: u64,
    /// True if the read barrier before the report has failed. Filled in by the caller that shows the status.
    #[serde(skip)]
    pub lacks_quorum: bool,
    /// Earlier space figures, for views. Only the API server fills it in, so no decision can depend on it.
    #[serde(skip)]
    pub last_known: Option<LastKnown>,
}

impl Live {
    /// Returns a report in which no node has answered, for the reason `cause`.
    pub fn all_unknown(state: &State, cause: &str) -> Self {
        let unknown = state.membership().nodes().keys().map(|node| (*node, cause.to_owned())).collect();
        Live { unknown, ..Live::default() }
    }

    pub(super) fn set_unknown(&mut self, node: NodeId, cause: String) {
        self.unknown.insert(node, cause);
    }

    /// Returns true if `node` is lost, and others have taken its place.
    pub(super) fn is_replaced(&self, node: NodeId) -> bool {
        self.healing.as_ref().is_some_and(|leader| leader.replaced.contains(&node))
    }

    /// Returns the I/O statistics of a volume over all nodes, or `None` if it is not known to be served.
    pub(super) fn io_of(&self, volume: VolumeId) -> Option<IoReport> {
        let reports =
            self.io.get(&volume).map(IoReport::from).into_iter().chain(self.remote_io.get(&volume).cloned());
        reports.reduce(IoReport::plus)
    }

    /// Returns the reason why `volume` is not served, or is not known to be.
    pub(super) fn volume_fault(&self, state: &State, volume: &Volume) -> Option<&str> {
        let group = &state.catalog().groups()[&volume.group()];
        let reported =
            self.faults.get(&volume.id).map(|it| &it.detail).or_else(|| self.unknown.get(&group.owner));
        reported
            .map(String::as_str)
            .or_else(|| (!state.membership().has_live_owner(group)).then_some(NO_OWNER))
    }

    /// Returns the reason why the blocks that `volume` inherits cannot be read, or are not known to be readable.
    pub(super) fn parent_fault(&self, state: &State, volume: &Volume) -> Option<String> {
        state.catalog().ancestors_of(volume).find_map(|base| {
            let name = base.group();
            let cause = self.volume_fault(state, base)?;
            Some(format!("the blocks that it shares with group {name} are unavailable: {cause}"))
        })
    }

    /// Returns the reason why `device` is not usable, or is not known to be.
    pub(super) fn device_fault<'a>(&'a self, device: &'a Device) -> Option<&'a String> {
        let unknown = self.unknown.get(&device.node).filter(|_| device.is_open());
        self.storage.faults.get(&device.id).map(|fault| &fault.cause).or(device.failure.as_ref()).or(unknown)
    }
}

/// Formats a duration coarsely, rounded up.
pub(super) fn duration(ms: u64) -> String {
    match ms.div_ceil(1000) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds.div_ceil(60)),
        seconds => format!("{} h", seconds.div_ceil(3600)),
    }
}

/// I/O statistics of a volume, in the form that nodes exchange.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IoReport {
    pub(super) counters: IoCountersView,
    pub(super) read_latency: LatencyView,
    pub(super) write_latency: LatencyView,
}

impl IoReport {
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            counters: self.counters.plus(&other.counters),
            read_latency: self.read_latency.plus(&other.read_latency),
            write_latency: self.write_latency.plus(&other.write_latency),
        }
    }
}

impl From<&VolumeCounts> for IoReport {
    fn from(counts: &VolumeCounts) -> Self {
        let read_latency = (&counts.read_latencies).into();
        let write_latency = (&counts.write_latencies).into();
        Self { counters: counts.into(), read_latency, write_latency }
    }
}

/// A node's devices, reactors and targets, as the control task drives them.
///
/// Calls of `prepare`, `abandoned`, `changed` and `resync` never overlap. Reservation saves and lane updates
/// bypass them, so all four may wait for host I/O.
pub trait DataPlane: 'static {
    /// Verifies that `action` can be performed, and fills in the values that only the node knows. `state` is
    /// the state before the action.
    ///
    /// For a new image, opens it and sets its absolute path, size, block size and `read_only`. For a resize,
    /// allocates the added space, which hosts must not see before `changed`; a shrinking volume must retain
    /// its data until then. The storage engine's part of the action runs afterwards, through
    /// [`DataPlane::storage`].
    ///
    /// Called only for this node's objects, and at most once per action. After a success, `changed` delivers
    /// the action's events or `abandoned` is called, possibly after `changed` for other actions. The node's
    /// own reports ([`Action::is_report`]) are never abandoned.
    fn prepare<'a>(
        &'a self,
        state: &'a Arc<State>,
        action: &'a mut Action,
    ) -> LocalBoxFuture<'a, Result<(), ApiError>>;

    /// Releases the resources of a prepared action that `state` does not use. If the action's result was
    /// missed, this follows `resync`, and the action may have succeeded.
    fn abandoned<'a>(&'a self, state: &'a Arc<State>, action: &'a Action) -> LocalBoxFuture<'a, ()>;

    /// Applies the committed `events` of one action, which led to `state`. They may concern any node.
    ///
    /// The submitter is answered after this returns, so a client can connect to a new volume at once.
    /// Failures are reported as faults in [`Live`].
    fn changed<'a>(&'a self, state: &'a Arc<State>, events: &'a [Event]) -> LocalBoxFuture<'a, ()>;

    /// Catches up with `state` after events were skipped: opens, resizes and closes this node's volumes, and
    /// rebuilds all target views and limits.
    fn resync<'a>(&'a self, state: &'a Arc<State>) -> LocalBoxFuture<'a, ()>;

    /// Returns the storage engine.
    fn storage(&self) -> &dyn Storage;

    /// Reports the runtime state of this node's objects. May be called at any time, and may be cancelled.
    fn live<'a>(&'a self, state: &'a Arc<State>, scope: &'a Scope) -> LocalBoxFuture<'a, Live>;

    /// Returns a part of the history of the I/O that hosts have sent to this node. By default, it is unknown.
    fn load_series(&self, _query: LoadQuery) -> LoadSeries {
        LoadSeries::new()
    }
}
