//! Request and response bodies for devices, groups, snapshots and operations.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

use super::{ScrubView, SpaceView};
use ashlar_state::{Compression, DeviceState, OperationState};

/// Space usage of a device in bytes. A field is null if unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DeviceSpaceView {
    /// Space in use, including space that compaction has not yet reclaimed.
    pub used_bytes: Option<u64>,
    /// Space reserved for checkpoints and compaction.
    pub reserved_bytes: Option<u64>,
    /// Space available for allocation. Used, reserved and free space add up to the device size, except for
    /// device metadata (less than 1 %) and at most one 16 MiB slot at the end.
    pub free_bytes: Option<u64>,
}

/// The space of a device whose present figures are unknown, as it was last known. It is for display only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LastKnownDeviceSpaceView {
    /// Age of the figures in milliseconds.
    pub age_ms: u64,
    /// The figures.
    pub space: DeviceSpaceView,
}

/// The I/O backend of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DeviceBackend {
    /// io_uring on a file.
    File,
    /// io_uring on the block device.
    Block,
    /// io_uring passthrough of NVMe commands to the kernel driver.
    Passthrough,
    /// The node's user-space NVMe driver, over VFIO.
    Vfio,
}

/// The backend in use for a device, with the fallback reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelectedBackend {
    /// The I/O backend.
    pub backend: DeviceBackend,
    /// Why a more direct backend is not used, if one exists.
    pub fallback_reason: Option<String>,
}

/// A contiguous byte range of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExtentView {
    /// Start offset in bytes.
    pub offset_bytes: u64,
    /// Length in bytes.
    pub length_bytes: u64,
}

/// A disk to add.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddDeviceRequest {
    /// Absolute path of a block device or a file.
    pub path: String,
    /// Size in bytes of the file to create, if the path does not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Its class: `nvme`, `ssd`, `hdd` or a name of your own. By default the node detects it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Whether existing data on the disk may be overwritten.
    #[serde(default)]
    pub force: bool,
    /// The token from `GET /v1/disks/{path}/loss`. Needed to erase data, or to use a disk that may be an outdated copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accept_loss: Option<Uuid>,
    /// Name of the node that has the disk; by default the responding node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// An update of a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateDeviceRequest {
    /// Its new class: `nvme`, `ssd`, `hdd` or a name of your own.
    pub class: String,
}

/// A disk of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeviceView {
    /// UUID; also stored on the disk itself.
    pub id: Uuid,
    /// Name of its node.
    #[serde(default)]
    pub node: String,
    /// Absolute path on the node.
    pub path: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Its class: `nvme`, `ssd`, `hdd`, or a name that the operator has given it.
    #[serde(default)]
    pub class: String,
    /// What the disk last reported about itself.
    #[serde(default)]
    pub hardware: crate::HardwareView,
    /// The I/O that the node has measured; absent while the device is not open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub io: Option<crate::DeviceIoView>,
    /// Lifecycle state.
    pub state: DeviceState,
    /// When it was added, in milliseconds since 1970 UTC.
    pub added_ms: u64,
    /// Space usage.
    #[serde(default)]
    pub space: DeviceSpaceView,
    /// The last known space usage; absent unless `space` is unknown and earlier figures exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_known: Option<LastKnownDeviceSpaceView>,
    /// The I/O backend; absent while the device is not open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<DeviceBackend>,
    /// Why a more direct backend is not used; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback_reason: Option<String>,
    /// Why the device failed or is currently unusable; absent if it is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    /// Why the disk is unfit for data that must last. Only in the reply to the request that has added it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The drain operation, while the device is being drained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<u64>,
}

/// All devices, in the order of their nodes and paths.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeviceList {
    /// The devices.
    pub devices: Vec<DeviceView>,
}

/// An update of a group's policy or labels. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateGroupRequest {
    /// Compression of future writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// Replica count, 1 to 4. New replicas are filled in the background. Raising it from 1 spreads a group with
    /// the failure domain `device` over the nodes. An erasure-coded group is converted to replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// The erasure code to convert to in the background, such as `4+2`, in place of a replica count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub erasure_code: Option<String>,
    /// Writes wait while fewer replicas than this accept them. Returns to its default if only the replica count
    /// changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_replicas: Option<u8>,
    /// The failure domain: `node`, or the name of a node label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_domain: Option<String>,
    /// The class of its devices. Its data moves in the background.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Conditions on the labels of its nodes. Its data moves in the background.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<String>,
    /// Whether to remove its node selector.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any_node: bool,
    /// Labels to set, or to remove where the value is null. Other labels are unchanged.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
    /// The dedup domain to join. A group cannot leave its domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup: Option<String>,
}

/// A planned change of a group's owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveGroupRequest {
    /// Name of the new owner. If it has no replica, one moves there in the background.
    pub to: String,
}

/// A request to open a group from the replicas that are reachable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SalvageRequest {
    /// For a group whose replicas have diverged, the name of a node with the history to continue.
    pub keep: Option<String>,
    /// True to report the effects, and change nothing.
    pub dry_run: bool,
}

/// The effects of a salvage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SalvageView {
    /// Name of the group.
    pub group: String,
    /// Why it is not served.
    pub cause: String,
    /// The data that is used and the data that is lost, one sentence each.
    pub effects: Vec<String>,
}

/// A new name for a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RenameGroupRequest {
    /// The new name.
    pub to: String,
}

fn one() -> u8 {
    1
}

/// A volume group: the unit of snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupView {
    /// Name.
    pub name: String,
    /// The labels by which selectors find it.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Name of the node that serves it.
    #[serde(default)]
    pub owner: String,
    /// How blocks are compressed.
    pub compression: Compression,
    /// Its erasure code, such as `4+2`; null if all its data is replicated.
    #[serde(default)]
    pub erasure_code: Option<String>,
    /// Number of replicas, each in a different failure domain. With an erasure code, only recent writes and metadata
    /// are replicated.
    #[serde(default = "one")]
    pub replicas: u8,
    /// Writes wait while fewer replicas than this accept them.
    #[serde(default = "one")]
    pub min_replicas: u8,
    /// The unit of failure that no two replicas have in common: `device`, `node`, or the name of a node label.
    #[serde(default)]
    pub failure_domain: String,
    /// The class of the devices that store it; null unless its volumes are log-structured.
    #[serde(default)]
    pub class: Option<String>,
    /// The conditions on the labels of the nodes that store it; null if there are none.
    #[serde(default)]
    pub node_selector: Option<String>,
    /// Names of the nodes that have data of it, although they lack its class or do not match its node selector.
    #[serde(default)]
    pub misplaced_nodes: Vec<String>,
    /// Bytes that have all their replicas, but have yet to leave a node or a device, as after a change of class.
    #[serde(default)]
    pub moving_bytes: u64,
    /// Names of the nodes of its first copyset, one for each replica. With the failure domain `device`, all are the owner.
    #[serde(default)]
    pub replica_nodes: Vec<String>,
    /// Names of the nodes of each further copyset. A group that outgrows its nodes gets more copysets, and keeps each
    /// part of its data on one of them.
    #[serde(default)]
    pub further_copysets: Vec<Vec<String>>,
    /// Names of the nodes whose data of the group is being copied to others.
    #[serde(default)]
    pub draining_nodes: Vec<String>,
    /// Names of the nodes that take its new data while too few of its replicas work.
    #[serde(default)]
    pub spare_nodes: Vec<String>,
    /// Names of the nodes of its first copyset for stripes, one for each shard. Empty without an erasure code.
    #[serde(default)]
    pub shard_nodes: Vec<String>,
    /// Names of the nodes of each further copyset for stripes.
    #[serde(default)]
    pub further_shard_copysets: Vec<Vec<String>>,
    /// Names of the nodes whose shards are being moved to others, or converted.
    #[serde(default)]
    pub draining_shard_nodes: Vec<String>,
    /// Number of stripes of an earlier erasure code that have yet to be converted.
    #[serde(default)]
    pub outdated_stripes: u64,
    /// Name of the node to which it is pinned; null if it is not pinned.
    #[serde(default)]
    pub pinned: Option<String>,
    /// Number of reactors that its log-structured volumes are striped over.
    #[serde(default = "one")]
    pub lanes: u8,
    /// Its dedup domain; null if it has none.
    #[serde(default)]
    pub dedup: Option<String>,
    /// Whether its volumes are protected from being deleted, shrunk or restored.
    #[serde(default)]
    pub protected: bool,
    /// Whether it stores the shared blocks of its dedup domain. Such a group has no volumes for hosts.
    #[serde(default)]
    pub is_block_store: bool,
    /// Whether it is encrypted at rest.
    #[serde(default)]
    pub encrypted: bool,
    /// Whether its data is accessible and fully replicated.
    pub health: super::Health,
    /// The findings about it and its volumes, at most 20 of each code; absent if there are none. `health` follows
    /// from them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<crate::Finding>,
    /// Names of its volumes.
    pub volumes: Vec<String>,
    /// Sum of its volumes' sizes, in bytes.
    pub size_bytes: u64,
    /// Number of its snapshots.
    pub snapshots: u64,
    /// The volumes that share blocks of this group as clones in other groups. While there are any, the group
    /// outlives its own volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clones: Vec<String>,
    /// Space of the group, snapshots included.
    #[serde(default)]
    pub space: SpaceView,
    /// The last known space usage; absent unless `space` is unknown and earlier figures exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_known: Option<super::LastKnownSpaceView>,
    /// Scrub progress; absent if scrubbing is disabled or the group has no log-structured data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub: Option<ScrubView>,
}

/// All groups, in the order of their names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupList {
    /// The groups.
    pub groups: Vec<GroupView>,
}

/// A snapshot to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateSnapshotRequest {
    /// `group@snapshot`, or `group` for a snapshot that is named after the time.
    pub name: String,
}

/// Options for restoring a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreSnapshotRequest {
    /// The only volume to restore, by its name within the group. The others may stay attached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Whether to restore even if volumes are attached. Hosts must not be using them.
    #[serde(default)]
    pub force: bool,
}

/// A volume to clone from a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CloneVolumeRequest {
    /// `group@snapshot/volume`, or `group@snapshot` where the snapshot holds one volume. The name of a volume
    /// stands for its current contents.
    pub from: String,
    /// Name of the clone: `group/name` with any group, or just `name`, which is also that of its group.
    pub name: String,
    /// Replica count of the clone's group, as for a new volume. Not for a clone in the snapshot's group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// Name of the node that serves the clone at first, as for a new volume. Not for a clone in the snapshot's
    /// group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The node that should own a new group, as for a new volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred_node: Option<String>,
    /// Erasure code of the clone's group, as for a new volume. Not for a clone in the snapshot's group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub erasure_code: Option<String>,
    /// Failure domain of the clone's group, as for a new volume. Not for a clone in the snapshot's group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_domain: Option<String>,
    /// Device class of the clone's group, as for a new volume. Not for a clone in the snapshot's group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Node selector of the clone's group, as for a new volume. Not for a clone in the snapshot's group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<String>,
    /// Dedup domain of the clone's group, as for a new volume. Not for a clone in the snapshot's group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup: Option<String>,
    /// Labels of the clone's group, as for a new volume; none are inherited. Not for a clone in the snapshot's group.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Whether the clone is read-only for hosts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Fail unless the clone is encrypted. A clone is encrypted if and only if its source is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypt: bool,
    /// Compression of a new group; by default that of the source. Not for a clone in the snapshot's group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
}

/// A snapshot of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotView {
    /// `group@snapshot`.
    pub name: String,
    /// The group.
    pub group: String,
    /// Sequence number within the group: a later snapshot has a larger one.
    pub id: u64,
    /// Creation time, in milliseconds since 1970 UTC.
    pub created_ms: u64,
    /// Whether it is protected from deletion.
    #[serde(default)]
    pub protected: bool,
    /// Whether all projects may clone it. A template cannot be deleted.
    #[serde(default)]
    pub template: bool,
    /// Whether the cluster will delete it: it belongs to a schedule, a backup, a mirror or a running command.
    #[serde(default)]
    pub expires: bool,
    /// The volumes it holds.
    pub volumes: Vec<SnapshotVolumeView>,
    /// Names of the volumes that were cloned from it.
    pub clones: Vec<String>,
    /// Bytes that deleting the snapshot would free; null if unknown.
    #[serde(default)]
    pub exclusive_bytes: Option<u64>,
    /// Bytes shared with volumes or other snapshots; null if unknown.
    #[serde(default)]
    pub shared_bytes: Option<u64>,
}

impl SnapshotView {
    /// Looks up the volume that `group@snapshot/name` stands for.
    ///
    /// # Errors
    /// If the snapshot contains no such volume, or two.
    pub fn member(&self, name: &str) -> Result<&SnapshotVolumeView, ashlar_state::ApiError> {
        let named = |wanted: &str| self.volumes.iter().find(|it| it.volume == wanted);
        let request = format!("find {}/{name}", self.name);
        let qualified = named(&format!("{}/{name}", self.group));
        let ungrouped = named(name).filter(|_| name == self.group);
        if qualified.and(ungrouped).is_some() {
            return Err(ashlar_state::ambiguous_volume(name).into_error(request));
        }
        qualified.or(ungrouped).ok_or_else(|| {
            ashlar_state::ApiError::new(
                ashlar_state::ApiErrorKind::NotFound,
                request,
                "the snapshot contains no such volume",
            )
            .hint(format!("ashlar snapshot show {}", self.name))
        })
    }
}

/// A volume within a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotVolumeView {
    /// The volume's current name.
    pub volume: String,
    /// The volume's UUID.
    pub volume_id: Uuid,
    /// Its size in bytes when the snapshot was made.
    pub size_bytes: u64,
}

/// Snapshots, ordered by group name and then oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotList {
    /// The snapshots.
    pub snapshots: Vec<SnapshotView>,
}

/// The extents of a volume that changed between two points in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiffView {
    /// The volume's current name.
    pub volume: String,
    /// The earlier snapshot, `group@snapshot`.
    pub from: String,
    /// The later snapshot, `group@snapshot`; null for the live volume.
    pub to: Option<String>,
    /// Extents that may differ, ordered by offset.
    pub extents: Vec<ExtentView>,
    /// Byte offset at which to continue, if there are more results.
    pub next_offset_bytes: Option<u64>,
}

/// A long-running operation and its progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OperationView {
    /// Number.
    pub id: u64,
    /// One of `backup`, `check`, `drain_device`, `drain_node`, `flatten`, `mirror`, `optimize`, `prune_backups`,
    /// `rebuild`, `restore` and `verify_backup`.
    pub kind: String,
    /// Human-readable description, e.g. `drain device /dev/nvme1n1`.
    pub description: String,
    /// Current state.
    pub state: OperationState,
    /// The nodes that run it, or that ran it last.
    pub nodes: Vec<String>,
    /// When it began, in milliseconds since 1970 UTC.
    pub started_ms: u64,
    /// When it ended, in milliseconds since 1970 UTC; null while it runs.
    pub ended_ms: Option<u64>,
    /// Bytes processed; null if unknown.
    pub done_bytes: Option<u64>,
    /// Total bytes to process, as far as known.
    pub total_bytes: Option<u64>,
    /// Bytes sent to, received from or deleted in a repository or another cluster.
    pub transferred_bytes: u64,
    /// Why it has failed or is retrying; otherwise absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The reason for waiting, or a remark on its outcome.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remark: Option<String>,
    /// The data that a `partial` restore has replaced by zeros; otherwise absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<ashlar_state::RestoreLoss>,
}

/// Running and recently ended operations, ordered by number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OperationList {
    /// The operations.
    pub operations: Vec<OperationView>,
}
