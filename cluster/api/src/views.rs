//! Response bodies.

use core::net::SocketAddr;
use std::collections::BTreeMap;

use ashlar_env::counts::VolumeCounts;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

use super::DhchapView;
use super::{DeviceBackend, MemberView, RebuildView, ScrubView, SpaceView};
use crate::health::Health;
use crate::vhost::VhostDeviceView;
use ashlar_state::{AnaState, ApiError, Backing, QosLimits, TlsPolicy};

/// Lifecycle phase of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The node is opening its existing storage and does not accept changes yet.
    Starting,
    /// The cluster is being recovered, and waits for further nodes or devices. The node accepts the commands for that.
    Recovering,
    /// The node is serving.
    Ready,
    /// The node is shutting down and completing in-flight requests.
    Draining,
}

impl Phase {
    /// Returns the name used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Phase::Starting => "starting",
            Phase::Recovering => "recovering",
            Phase::Ready => "ready",
            Phase::Draining => "draining",
        }
    }
}

/// Health summary of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StatusView {
    /// The responding node.
    pub node: NodeView,
    /// Name of the node that leads the control plane; null if none is known.
    #[serde(default)]
    pub leader: Option<String>,
    /// The version whose features the cluster uses. It rises once all nodes support the next one.
    pub cluster_version: u16,
    /// All nodes, in the order of their names.
    #[serde(default)]
    pub nodes: Vec<MemberView>,
    /// The health that follows from the most severe of `findings`.
    pub health: Health,
    /// Whether the owner of every group has confirmed that all its replicas and shards are complete.
    #[serde(default)]
    pub has_full_redundancy: bool,
    /// Object counts.
    pub counts: CountsView,
    /// Sum over all volumes.
    pub capacity: CapacityView,
    /// Space of all log-structured volumes, with their snapshots.
    #[serde(default)]
    pub space: SpaceView,
    /// The space of the cluster with the last known figures of the nodes, devices and groups that did not report;
    /// absent if all did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_known: Option<LastKnownClusterSpaceView>,
    /// The dedup domains, in the order of their names.
    #[serde(default)]
    pub dedup_domains: Vec<super::DedupDomainView>,
    /// The first 20 shares with their servers; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shares: Vec<crate::ShareSummary>,
    /// Scrub progress over all groups; absent if scrubbing is disabled or there is nothing to scrub.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub: Option<ScrubView>,
    /// Progress of the rebuilds, the moves of replicas and the drains of devices; absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<RebuildView>,
    /// The nodes whose loss alone would make data unavailable, with one line for each reason. They do not affect
    /// `health`.
    #[serde(default)]
    pub single_points_of_failure: Vec<String>,
    /// The problems that need attention, the most severe first. `health` follows from them.
    pub findings: Vec<crate::Finding>,
    /// The findings beyond the first 20 of each code; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted_findings: Vec<crate::OmittedFindings>,
}

impl StatusView {
    /// Adds `findings`, restores the order and the bound of the list, and derives the health from it.
    pub fn add_findings(&mut self, findings: impl IntoIterator<Item = crate::Finding>) {
        self.findings.extend(findings);
        crate::bound_findings(&mut self.findings, &mut self.omitted_findings);
        self.health = Health::of(&self.findings);
    }

    /// Returns true if the cluster is healthy, every group has its full redundancy, and no data is left to move.
    /// `ashlar status --watch` waits for this, after which an operator may stop the next node or unplug a drained disk.
    pub fn is_settled(&self) -> bool {
        self.health == Health::Ok
            && self.has_full_redundancy
            && self.rebuild.is_none()
            && !self.findings.iter().any(|it| it.is(&crate::codes::devices::DEVICE_NOT_DRAINED))
    }
}

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeView {
    /// UUID.
    pub id: Uuid,
    /// Name.
    pub name: String,
    /// Software version.
    pub version: String,
    /// Lifecycle phase.
    pub phase: Phase,
    /// Milliseconds since it was started.
    pub uptime_ms: u64,
    /// When it was first started, in milliseconds since 1970 UTC.
    pub created_ms: u64,
    /// Number of reactors.
    pub reactors: u32,
    /// Settings that the node lowered to fit the machine, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reduced_limits: Vec<String>,
    /// Addresses that NVMe/TCP listens on.
    #[schema(value_type = Vec<String>)]
    pub nvme_listen: Vec<SocketAddr>,
    /// Configured addresses of NVMe/RDMA. A warning names each one that has no listener.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub rdma_listen: Vec<SocketAddr>,
    /// Addresses that iSCSI listens on.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub iscsi_listen: Vec<SocketAddr>,
    /// Number of changes of the control state so far; equal on nodes that have caught up.
    pub changes: u64,
}

/// Object counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CountsView {
    /// Volumes.
    pub volumes: u64,
    /// Snapshots.
    #[serde(default)]
    pub snapshots: u64,
    /// Devices.
    #[serde(default)]
    pub devices: u64,
    /// Targets.
    pub targets: u64,
    /// Hosts.
    pub hosts: u64,
    /// Volumes that machines may mount as shares.
    #[serde(default)]
    pub shares: u64,
    /// Transport connections of hosts.
    pub connections: u64,
    /// Controllers (NVMe) of hosts, discovery controllers included.
    pub controllers: u64,
    /// Sessions (iSCSI) of hosts, discovery sessions included.
    #[serde(default)]
    pub sessions: u64,
}

/// Capacity and usage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CapacityView {
    /// Provisioned capacity in bytes: the sum of all volume sizes.
    pub provisioned_bytes: u64,
    /// Capacity in bytes of all devices that accept data.
    #[serde(default)]
    pub device_bytes: u64,
    /// Bytes used on those devices; null if unknown.
    #[serde(default)]
    pub used_bytes: Option<u64>,
    /// Reclaimable part of the used bytes: overwritten, deleted or unmapped data that compaction frees on
    /// demand.
    #[serde(default)]
    pub reclaimable_bytes: u64,
    /// Bytes that hosts can still write to new thin volumes with the default policy, on the nodes that have answered;
    /// null if none with devices has.
    #[serde(default)]
    pub usable_free_bytes: Option<u64>,
    /// The replica count of the default policy.
    #[serde(default)]
    pub default_replicas: u8,
    /// The device class of the default policy.
    #[serde(default)]
    pub default_class: String,
    /// The figures of each class that has a device, including `flash` and `any`.
    #[serde(default)]
    pub classes: BTreeMap<String, ClassCapacityView>,
}

/// The capacity of the devices of one class.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClassCapacityView {
    /// Capacity in bytes of its devices that accept data.
    pub device_bytes: u64,
    /// Bytes used on those devices; null if unknown.
    pub used_bytes: Option<u64>,
    /// Bytes that hosts can still write to new thin volumes of this class with the default replica count, on the nodes that
    /// have answered; null if none with such devices has.
    pub usable_free_bytes: Option<u64>,
    /// The default replica count of a group of this class.
    pub default_replicas: u8,
    /// Its free and reclaimable bytes, without reserves and thick reservations, on each node that has answered and takes
    /// new replicas.
    pub node_free_bytes: BTreeMap<String, u64>,
}

/// The space of the cluster, partly from figures that are not current. It is for display only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LastKnownClusterSpaceView {
    /// Age of the oldest figure in milliseconds; null if that is unknown.
    pub age_ms: Option<u64>,
    /// Bytes that hosts can still write to new thin volumes with the default policy, once all nodes are back.
    pub usable_free_bytes: Option<u64>,
    /// Bytes used on the devices that accept data.
    pub used_bytes: Option<u64>,
    /// Space of all log-structured volumes, with their snapshots.
    pub space: SpaceView,
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeView {
    /// UUID; unchanged by a rename.
    pub id: Uuid,
    /// Name.
    pub name: String,
    /// The volume group it belongs to.
    pub group: String,
    /// The labels of its group.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Name of the node that serves it: the owner of its group.
    #[serde(default)]
    pub node: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// The size that was requested, in bytes. Only in the reply to a create or resize request whose size was
    /// rounded up to a multiple of the block size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rounded_up_from_bytes: Option<u64>,
    /// Logical block size in bytes.
    pub block_size_bytes: u32,
    /// Backing store.
    pub backing: Backing,
    /// Whether the volume is read-only for hosts.
    pub read_only: bool,
    /// Whether it is encrypted at rest.
    #[serde(default)]
    pub encrypted: bool,
    /// When it was created, in milliseconds since 1970 UTC.
    pub created_ms: u64,
    /// The snapshot it was cloned from, `group@snapshot`; absent if it is not a clone, or has been flattened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// The last value of `origin`, if the volume has been flattened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flattened_from: Option<String>,
    /// The operation that is flattening it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<u64>,
    /// The redundancy of its group; absent unless it is log-structured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redundancy: Option<super::RedundancyView>,
    /// Whether it cannot be deleted, because its group or a snapshot that contains it is protected or a template.
    #[serde(default)]
    pub protected: bool,
    /// Number of snapshots that hold it.
    #[serde(default)]
    pub snapshots: u64,
    /// Space usage.
    #[serde(default)]
    pub space: SpaceView,
    /// The last known space usage; absent unless `space` is unknown and earlier figures exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_known: Option<super::LastKnownSpaceView>,
    /// QoS limits, shared by all hosts. An absent field means unlimited.
    #[serde(default, skip_serializing_if = "QosLimits::is_none")]
    pub limits: QosLimits,
    /// Where it is attached.
    pub attached: Vec<AttachmentView>,
    /// The I/O backend of its image; absent if it has no image or the image is not open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<DeviceBackend>,
    /// Why a more direct backend is not used; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback_reason: Option<String>,
    /// Host I/O counters since node startup; absent while the volume is not served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub io: Option<IoCountersView>,
    /// Why the node cannot serve the volume; absent if there is no fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    /// The findings about its I/O and its origin; absent if there are none. Its group has those about redundancy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<crate::Finding>,
}

impl VolumeView {
    /// Returns the snapshot from which the volume was cloned, even if the volume has been flattened since.
    pub fn cloned_from(&self) -> Option<&str> {
        self.origin.as_deref().or(self.flattened_from.as_deref())
    }
}

/// An attachment of a volume to a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AttachmentView {
    /// Name of the target.
    pub target: String,
    /// Namespace id and LUN.
    pub nsid: u32,
}

/// Host I/O counters of a volume since node startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct IoCountersView {
    /// Read commands.
    pub reads: u64,
    /// Write commands.
    pub writes: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Flush commands.
    pub flushes: u64,
    /// Deallocate and write-zeroes commands.
    pub deallocates: u64,
    /// Commands that failed.
    pub errors: u64,
}

impl IoCountersView {
    /// Returns the sums of both counters.
    #[must_use]
    pub fn plus(self, other: &Self) -> Self {
        Self {
            reads: self.reads.saturating_add(other.reads),
            writes: self.writes.saturating_add(other.writes),
            read_bytes: self.read_bytes.saturating_add(other.read_bytes),
            written_bytes: self.written_bytes.saturating_add(other.written_bytes),
            flushes: self.flushes.saturating_add(other.flushes),
            deallocates: self.deallocates.saturating_add(other.deallocates),
            errors: self.errors.saturating_add(other.errors),
        }
    }
}

impl From<&VolumeCounts> for IoCountersView {
    fn from(counts: &VolumeCounts) -> Self {
        Self {
            reads: counts.reads,
            writes: counts.writes,
            read_bytes: counts.read_bytes,
            written_bytes: counts.written_bytes,
            flushes: counts.flushes,
            deallocates: counts.deallocates,
            errors: counts.errors,
        }
    }
}

/// All volumes, in the order of their names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeList {
    /// The volumes.
    pub volumes: Vec<VolumeView>,
}

/// A target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TargetView {
    /// UUID.
    pub id: Uuid,
    /// Name.
    pub name: String,
    /// Subsystem NQN.
    pub nqn: String,
    /// iSCSI target name.
    pub iqn: String,
    /// Serial number, 20 characters.
    pub serial: String,
    /// Attached volumes, by number.
    pub namespaces: Vec<NamespaceView>,
    /// Whether every host may connect.
    pub any_host: bool,
    /// Whether hosts can only read its volumes; absent if they can write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Names of the hosts that may connect.
    pub hosts: Vec<String>,
    /// Configured listen addresses; empty means every address the node listens on.
    #[schema(value_type = Vec<String>)]
    pub listen: Vec<SocketAddr>,
    /// Name of the node that owns all its volumes; null if there is no such node.
    #[serde(default)]
    pub node: Option<String>,
    /// Effective NVMe/TCP addresses on all gateways, first those of the responding node.
    #[schema(value_type = Vec<String>)]
    pub nvme_addresses: Vec<SocketAddr>,
    /// Effective NVMe/RDMA addresses on all gateways; none if the target requires TLS.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub rdma_addresses: Vec<SocketAddr>,
    /// Effective iSCSI addresses on all gateways.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub iscsi_addresses: Vec<SocketAddr>,
    /// Volume groups with a volume attached, and the state of their paths.
    pub groups: Vec<AnaGroupView>,
    /// When it was created, in milliseconds since 1970 UTC.
    pub created_ms: u64,
    /// Number of transport connections of hosts.
    pub connections: u64,
    /// Controllers of hosts that are connected.
    pub controllers: Vec<ControllerView>,
    /// iSCSI sessions of hosts that are logged in.
    #[serde(default)]
    pub sessions: Vec<SessionView>,
    /// Disks of virtual machines that are connected over vhost-user-blk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vhost_devices: Vec<VhostDeviceView>,
    /// The directory of the vhost-user-blk sockets on the responding node, or else on another; absent if no gateway has
    /// one, or if the target requires TLS. A socket in it is named `HOST/VOLUME_ID.sock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vhost_directory: Option<String>,
    /// Nodes that may be serving hosts but did not report. The lists of controllers and sessions lack theirs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreported_nodes: Vec<String>,
    /// Which connections use TLS.
    #[serde(default)]
    pub tls: TlsPolicy,
}

/// A volume attached to a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NamespaceView {
    /// Namespace id and LUN.
    pub nsid: u32,
    /// Name of the volume; `group@snapshot/volume` for one in a snapshot.
    pub volume: String,
    /// The volume's UUID. Each attachment of a snapshot has its own.
    pub volume_id: Uuid,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Name of the only node of a cluster through which hosts can reach it; absent if every gateway exports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// A volume group as hosts see it through a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AnaGroupView {
    /// Name of the group.
    pub group: String,
    /// ANA group id in this target, 1 to 2048.
    pub ana_group_id: u32,
    /// State of the paths.
    pub state: AnaState,
}

/// A controller that a host has created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ControllerView {
    /// Controller id (CNTLID).
    pub controller_id: u16,
    /// NQN presented by the host.
    pub host_nqn: String,
    /// Name of the host, if it is a known one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Number of I/O queues.
    pub io_queues: u32,
    /// Milliseconds since it was created.
    pub age_ms: u64,
    /// Whether the host has authenticated with DH-HMAC-CHAP.
    #[serde(default)]
    pub authenticated: bool,
    /// Whether its connections use TLS.
    #[serde(default)]
    pub tls: bool,
    /// Whether its connections use RDMA.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rdma: bool,
    /// Whether finishing a key rotation would disconnect it.
    #[serde(default)]
    pub uses_previous_key: bool,
}

/// An iSCSI session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SessionView {
    /// Target session identifying handle (TSIH).
    pub tsih: u16,
    /// Initiator session identifier (ISID), 12 hexadecimal digits.
    pub isid: String,
    /// iSCSI name presented by the host.
    pub initiator: String,
    /// Name of the host, if it is a known one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Tag of the portal group it logged in at.
    pub portal: u16,
    /// Milliseconds since it logged in.
    pub age_ms: u64,
}

/// All targets, in the order of their names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TargetList {
    /// The targets.
    pub targets: Vec<TargetView>,
}

/// CHAP authentication mode between a host and a target.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ChapMode {
    /// No authentication.
    #[default]
    None,
    /// The target authenticates the host.
    OneWay,
    /// Host and target authenticate each other.
    Mutual,
}

impl ChapMode {
    /// Returns the name used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            ChapMode::None => "none",
            ChapMode::OneWay => "one-way",
            ChapMode::Mutual => "mutual",
        }
    }
}

/// A host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostView {
    /// UUID.
    pub id: Uuid,
    /// Name.
    pub name: String,
    /// NVMe host NQN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nqn: Option<String>,
    /// iSCSI initiator name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iqn: Option<String>,
    /// Name of the node on whose machine it is declared to run; absent if there is none, or that node was removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Names of the targets that list it.
    pub targets: Vec<String>,
    /// Number of its controllers that are connected now.
    pub controllers: u64,
    /// CHAP mode required at iSCSI login.
    #[serde(default)]
    pub chap: ChapMode,
    /// The CHAP user name that it must send; absent without CHAP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chap_user: Option<String>,
    /// QoS limits of the host, across all volumes. An absent field means unlimited.
    #[serde(default, skip_serializing_if = "QosLimits::is_none")]
    pub limits: QosLimits,
    /// Number of its iSCSI sessions now.
    #[serde(default)]
    pub sessions: u64,
    /// When it was added, in milliseconds since 1970 UTC.
    pub created_ms: u64,
    /// DH-HMAC-CHAP settings for NVMe/TCP; null if it has no key.
    #[serde(default)]
    pub dhchap: Option<DhchapView>,
    /// Whether it has a pre-shared key for NVMe/TCP over TLS.
    #[serde(default)]
    pub tls: bool,
    /// Whether previous NVMe keys are still accepted.
    #[serde(default)]
    pub rotating: bool,
    /// The remote from whose definition a failover has created it; absent for a host of this cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied_from: Option<String>,
    /// The ways in which its secrets can be bypassed, and the obstacles to its access.
    #[serde(default)]
    pub findings: Vec<crate::Finding>,
}

/// All hosts, in the order of their names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostList {
    /// The hosts.
    pub hosts: Vec<HostView>,
}

/// Body of every error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// The error.
    pub error: ApiError,
}
