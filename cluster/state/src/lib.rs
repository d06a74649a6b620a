//! The control state as a pure state machine.
//!
//! [`State::apply`] turns a state and a [`Command`] into the next state and the [`Event`]s that describe the
//! change, or returns a [`ApiError`] and leaves the state unchanged. This module uses no clock, randomness,
//! I/O or unordered map, so the same command sequence gives the same state on every machine. [`State::hash`]
//! can verify that.
//!
//! In a cluster, [`State::apply_proposal`] applies the entries of the replicated log instead. It uses the same
//! rules, but checks who may submit an action, and queues an [`Intent`] where a node has work to do.

mod cluster;
mod codec;
mod error;
mod export;
mod generation;
mod index;
mod intent;
mod machine;
mod map;
mod model;
mod names;
mod planner;
mod protection;
mod qos;
mod security;
mod shared;
mod storage;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

use core::net::SocketAddr;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use uuid::Uuid;

pub use ashlar_crypto::wrap::MasterKey;
pub use cluster::identity::{Cluster, PublicKey, SecretHash, SecretKey};
pub use cluster::join::{JOIN_TOKENS_MAX, JoinError, JoinToken, NewNode};
pub use cluster::node::{LABELS_MAX, NODES_MAX, Node, NodeChange, NodeId, NodeProfile, NodeRole};
pub use cluster::token::{ApiToken, NewToken, Role, TOKENS_MAX};
pub use cluster::version::{CLUSTER_VERSION, CLUSTER_VERSIONS};
pub use codec::DecodeError;
pub use error::{ApiError, ApiErrorKind, Reason};
pub use export::ana::ANA_GROUP_ID_MAX;
pub use export::chap::{
    CHAP_SECRET_CHARS_MAX, CHAP_SECRET_CHARS_MIN, CHAP_SECRET_CHARS_USUAL_MAX, Chap, ChapSecret,
    ChapSecretError, ChapUser,
};
pub use export::port::ScsiPortIds;
use export::target::DeletedTarget;
pub use generation::StateGeneration;
use index::Index;
pub use index::Usage;
pub use intent::proposal::{Change, Effects, Proposal};
pub use intent::queue::{INTENTS_PER_NODE_MAX, Intent, Preview};
pub use intent::routing::Placement;
pub use intent::tombstone::{CLEARED_TOMBSTONES_MAX, TOMBSTONES_PER_NODE_MAX, Tombstone};
pub use machine::command::{Action, Command, NewClone, NewDevice, NewHost, NewTarget, NewVolume};
pub use machine::event::Event;
pub use map::Map;
use map::MultiMap;
pub use model::{
    Access, AnaState, Backing, HOSTS_MAX, Host, IMAGE_PATH_BYTES_MAX, LISTEN_PER_TARGET_MAX,
    NAMESPACES_PER_TARGET_MAX, RESERVATION_BYTES_MAX, Reservation, SERIAL_CHARS, TARGETS_MAX, Target,
    VOLUME_BYTES_MAX, VOLUMES_MAX, Volume, VolumeId,
};
pub use names::object::{
    DISCOVERY_NQN, IQN_BYTES_MAX, IQN_PREFIX, Iqn, NAME_CHARS_MAX, NQN_BYTES_MAX, NQN_PREFIX, Name,
    NameError, Nqn, VolumeName,
};
pub use names::snapshot::{SnapshotName, SnapshotVolumeName};
pub use planner::forecast::{Forecast, NodeForecast, Risk, Scenario};
pub use planner::{Move, Observations, Observer, PlannerSettings};
use protection::backup::Backups;
pub use protection::backup::job::{BackupJob, BackupOutcome, BackupProgress, BackupReport, BackupTask};
pub use protection::backup::location::{BackupKey, BackupLocation, S3Credentials};
pub use protection::backup::{BackupAction, BackupRepository, BackupSchedule, BackupSeries};
pub use protection::event_log::{EventLog, LogAction, LogEntry, Severity};
use protection::import::Imports;
pub use protection::import::{IMPORTS_MAX, Import, ImportAction, ImportPurpose};
pub use protection::remote::{
    PairSecret, PairingToken, REMOTE_ADDRESSES_MAX, REMOTES_MAX, Remote, RemoteChange,
};
use protection::replication::MirrorState;
pub use protection::replication::{
    IncomingPoint, MirrorAction, NewReplication, PointLayout, RECOVERY_POINTS_MAX, REPLICATED_VOLUMES_MAX,
    REPLICATIONS_MAX, RecoveryPoint, ReplicatedVolume, Replication, ReplicationChange, ReplicationProgress,
    ReplicationRole, TransferCursor,
};
pub use protection::retention::Retention;
pub use protection::schedule::{Schedule, ScheduleAction};
pub use protection::time::format_utc;
pub use qos::{LIMIT_BYTES_MAX, LIMIT_BYTES_MIN, LIMIT_IOPS_MAX, QosChange, QosLimits};
pub use security::data_key::DataKey;
pub use security::holders::{Rewrap, SecretHolder};
pub use security::key_ring::{KeyRing, MASTER_KEYS_MAX, parse_master_keys};
use security::master_key::MasterKeys;
pub use security::master_key::{KeyAction, NodeKeys, REWRAPS_MAX};
pub use security::nvme::{Dhchap, DhchapPair, NvmeKeyChange, NvmeSecurityAction, Rotating};
pub use security::nvme_keys::{
    DhchapGroup, DhchapHash, DhchapSecret, NvmeKey, TlsPolicy, TlsSecret, contains_nvme_key,
};
pub use security::secret::{KeyId, Secret, SecretValue, Wrapped};
pub use shared::conversion::MeasuredSpace;
pub use shared::dependencies::Dependency;
pub use shared::domain::FailureDomain;
pub use shared::members::{MEMBERS_MAX, Member, MemberRole, MoveCause};
pub use shared::usage::{FULL_PERCENT, GroupUsage, NodeLoad, USAGE_REPORTS_MAX, UsageReport};
pub use storage::clone::{ANCESTORS_MAX, Flatten};
pub use storage::dedup::{BLOCK_STORE_BYTES, DedupRole};
pub use storage::device::{
    DEVICE_BYTES_MIN, DEVICES_MAX, Device, DeviceState, FAILURE_BYTES_MAX, is_same_disk,
};
pub use storage::erasure::{ErasureCode, PARITY_SHARDS_MAX, SHARDS_MAX};
pub use storage::group::{Compression, Group, GroupId, LANES_MAX, Policy, REPLICAS_MAX};
pub use storage::lane::{LANE_SEALS_MAX, LaneRecord, LaneSeal, LaneUpdate, LaneWriter, RESERVED_SEGMENTS};
pub use storage::location::DiskIdentity;
pub use storage::operation::{OPERATIONS_ENDED_MAX, Operation, OperationKind};
pub use storage::snapshot::{Origin, SNAPSHOTS_PER_GROUP_MAX, Snapshot, name_in_group};
pub use storage::volume::{no_device, round_up_to_block};

/// SHA-256 over the canonical serialized form of a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct StateHash(pub [u8; 32]);

impl std::fmt::Display for StateHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// All control-plane metadata of a cluster. A clone takes constant time.
///
/// The maps are read-only to callers. Only [`State::apply`] and [`State::apply_proposal`] change them.
///
/// Paths, devices and generations belong to one node. Methods that take no node, such as [`State::device_at`],
/// answer for the *local node*: see [`State::set_local_node`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// The [cluster version](State::cluster_version).
    format_version: u16,
    applied: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster: Option<Cluster>,
    nodes: Map<NodeId, Node>,
    volumes: Map<VolumeId, Volume>,
    groups: Map<Name, Group>,
    targets: Map<Name, Target>,
    hosts: Map<Name, Host>,
    discovery_generation: u64,
    devices: Map<Uuid, Device>,
    operations: Map<u64, Operation>,
    /// The number of the most recently started operation.
    last_operation: u64,
    /// The state generation of each node, for rollback detection.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    generations: Map<NodeId, StateGeneration>,
    /// The node that has recovered a lost quorum, until it has found no unlisted lane on its devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unconfirmed_pool: Option<NodeId>,
    /// Log recovery metadata that the engine needs regardless of which device is missing.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    lanes: Map<GroupId, BTreeMap<u16, LaneRecord>>,
    /// The epochs and segment numbers that were issued to the writers of shared lanes.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    lane_writers: Map<GroupId, BTreeMap<u16, LaneWriter>>,
    /// The live incarnation of each node that has one.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    incarnations: Map<NodeId, u64>,
    /// The live data that the working devices of each node can hold, in bytes, if the node has reported it.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    capacities: Map<NodeId, u64>,
    assignment_version: u64,
    #[serde(default, skip_serializing_if = "Imports::is_unused")]
    imports: Imports,
    #[serde(default, skip_serializing_if = "MirrorState::is_unused")]
    mirror: MirrorState,
    #[serde(default, skip_serializing_if = "Backups::is_unused")]
    backups: Backups,
    #[serde(default, skip_serializing_if = "MasterKeys::is_unused")]
    master_keys: MasterKeys,
    /// Recently deleted targets.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    deleted_targets: Map<Name, DeletedTarget>,
    /// iSCSI portal groups by tag, each with the address that is or was its only portal.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    portals: Map<u16, SocketAddr>,
    /// The node of each portal group.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    portal_nodes: Map<u16, NodeId>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    tokens: Map<Name, ApiToken>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    join_tokens: Map<SecretHash, JoinToken>,
    #[serde(default, skip_serializing_if = "EventLog::is_empty")]
    event_log: EventLog,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    intents: Map<u64, Intent>,
    /// The number of the most recently queued intent.
    last_intent: u64,
    #[serde(default, skip_serializing_if = "MultiMap::is_empty")]
    tombstones: MultiMap<NodeId, Tombstone>,
    #[serde(skip)]
    index: Index,
    #[serde(skip)]
    local: LocalNode,
}

/// The node from which a state is seen. It is not replicated, so it does not affect equality.
#[derive(Debug, Clone, Copy, Eq)]
struct LocalNode(NodeId);

impl Default for LocalNode {
    fn default() -> Self {
        Self(NodeId::FIRST)
    }
}

impl PartialEq for LocalNode {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Default for State {
    fn default() -> Self {
        State {
            format_version: *CLUSTER_VERSIONS.end(),
            applied: 0,
            cluster: None,
            nodes: Map::default(),
            volumes: Map::default(),
            groups: Map::default(),
            targets: Map::default(),
            hosts: Map::default(),
            discovery_generation: 0,
            devices: Map::default(),
            operations: Map::default(),
            last_operation: 0,
            generations: Map::default(),
            unconfirmed_pool: None,
            lanes: Map::default(),
            lane_writers: Map::default(),
            incarnations: Map::default(),
            capacities: Map::default(),
            assignment_version: 0,
            imports: Imports::default(),
            mirror: MirrorState::default(),
            backups: Backups::default(),
            master_keys: MasterKeys::default(),
            deleted_targets: Map::default(),
            portals: Map::default(),
            portal_nodes: Map::default(),
            tokens: Map::default(),
            join_tokens: Map::default(),
            event_log: EventLog::default(),
            intents: Map::default(),
            last_intent: 0,
            tombstones: MultiMap::default(),
            index: Index::default(),
            local: LocalNode::default(),
        }
    }
}

impl State {
    /// Returns the number of commands applied to reach this state.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns the id of the local node.
    pub fn local_node(&self) -> NodeId {
        self.local.0
    }

    /// Sets the local node, which is [`NodeId::FIRST`] in a new or decoded state. It is not stored, hashed or
    /// compared.
    pub fn set_local_node(&mut self, node: NodeId) {
        self.local = LocalNode(node);
    }

    /// Returns a copy of the state whose local node is `node`.
    #[must_use]
    pub fn seen_from(&self, node: NodeId) -> Self {
        Self { local: LocalNode(node), ..self.clone() }
    }

    /// Returns all volumes by id.
    pub fn volumes(&self) -> &Map<VolumeId, Volume> {
        &self.volumes
    }

    /// Returns the ids of all volumes, ordered by name.
    pub fn volume_names(&self) -> &Map<VolumeName, VolumeId> {
        &self.index.volume_names
    }

    /// Looks up a volume by name.
    pub fn volume(&self, name: &VolumeName) -> Option<&Volume> {
        self.volumes.get(self.index.volume_names.get(name)?)
    }

    /// Returns all volume groups by name.
    pub fn groups(&self) -> &Map<Name, Group> {
        &self.groups
    }

    /// Returns all targets by name.
    pub fn targets(&self) -> &Map<Name, Target> {
        &self.targets
    }

    /// Returns all hosts by name.
    pub fn hosts(&self) -> &Map<Name, Host> {
        &self.hosts
    }

    /// Returns all devices by UUID.
    pub fn devices(&self) -> &Map<Uuid, Device> {
        &self.devices
    }

    /// Returns running and recently ended operations by number.
    pub fn operations(&self) -> &Map<u64, Operation> {
        &self.operations
    }

    /// Returns the discovery log's generation counter, which advances whenever the log may change for a host.
    pub fn discovery_generation(&self) -> u64 {
        self.discovery_generation
    }

    /// Returns the hosts on the allow list of `target`.
    pub fn hosts_of<'a>(&'a self, target: &'a Target) -> impl Iterator<Item = &'a Host> {
        target.access.hosts.iter().map(|name| &self.hosts[name])
    }

    /// Returns true if a host with this NQN may connect to `target`.
    pub fn may_connect(&self, target: &Target, host_nqn: &str) -> bool {
        let listed = |host: &Host| host.nqn.as_ref().is_some_and(|nqn| nqn.as_str() == host_nqn);
        target.access.any_host || self.hosts_of(target).any(listed)
    }

    /// Returns true if the initiator `iqn`, given in lower case, may log in to `target`.
    pub fn may_log_in(&self, target: &Target, iqn: &str) -> bool {
        let listed = |host: &Host| host.iqn.as_ref().is_some_and(|own| own.as_str() == iqn);
        target.access.any_host || self.hosts_of(target).any(listed)
    }

    /// Returns the targets and namespace ids through which `volume` is exported.
    pub fn attachments(&self, volume: VolumeId) -> Vec<(&Name, u32)> {
        let targets = self.index.attachments.get(&volume).into_iter().flatten();
        targets.map(|(target, nsid)| (target, *nsid)).collect()
    }

    /// Returns a hash that is equal for equal states on every machine and in every process.
    pub fn hash(&self) -> StateHash {
        StateHash(Sha256::digest(self.encode()).into())
    }
}
