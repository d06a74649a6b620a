//! Replacing and reopening devices, and the data that a destructive command would lose.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

/// Whether a command would lose data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LossVerdict {
    /// No data would be lost.
    None,
    /// The cluster cannot rule a loss out.
    Unknown,
    /// Data would be lost.
    Certain,
}

/// A group that would lose data, or might.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupLossView {
    /// Name of the group.
    pub group: String,
    /// Either `unknown` or `certain`.
    pub verdict: LossVerdict,
    /// Why the data would be lost, or why that is unknown.
    pub cause: String,
}

/// The data that a command would lose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DataLossView {
    /// Whether any data would be lost.
    pub verdict: LossVerdict,
    /// Sentences for a confirmation prompt. They name only the first few groups of each cause.
    pub summary: String,
    /// All affected groups, ordered by name.
    pub groups: Vec<GroupLossView>,
    /// Identifies this loss in a request that accepts it. The token changes with the affected groups, their verdicts,
    /// and the disk. A request that may lose data is refused unless it has the current token.
    pub token: Uuid,
}

/// How a device leaves its pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RemovalMethod {
    /// The device has left the pool already.
    None,
    /// The device's data is copied to the node's other devices.
    Drain,
    /// The device is not read again. Its data is rebuilt from other replicas or shards, as far as those exist.
    Abandon,
}

/// What the forced removal of a device would do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeviceRemovalView {
    /// How the device would leave its pool.
    pub method: RemovalMethod,
    /// The data that would be lost.
    pub loss: DataLossView,
}

/// The disk that is to replace a device.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplaceDeviceRequest {
    /// Absolute path of the new disk, on the node of the old device. It may be the path of the old device.
    pub path: String,
    /// Size in bytes of the file to create, if the path does not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// The class of the new device; by default that of the old one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Whether the new disk may hold data. An active device of the node is then used as it is, and a disk that is not in
    /// use as a device is erased.
    #[serde(default)]
    pub force: bool,
    /// Name of the old device's node; needed only if several nodes have a device at its path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The token of the loss that a dry run has stated. Without it, a replacement that may lose data is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accept_loss: Option<Uuid>,
    /// The token of the erasure that a dry run has stated. Without it, `force` erases no data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accept_erasure: Option<Uuid>,
    /// Whether to describe the replacement without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// The replacement of a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReplacementView {
    /// Name of the node that has both disks.
    pub node: String,
    /// UUID of the old device.
    pub old_id: Uuid,
    /// Path of the old device.
    pub old_path: String,
    /// Path of the new disk.
    pub new_path: String,
    /// Why the new disk is unfit for data that must last; usually absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// How the old device leaves the pool.
    pub method: RemovalMethod,
    /// The data that is lost with the old device.
    pub loss: DataLossView,
    /// The data that `force` erases on the new disk; absent if the request erases nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub erasure: Option<DataLossView>,
    /// The operation that drains the old device, once it has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<u64>,
}

/// Where to find a device that is to come back online.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReopenDeviceRequest {
    /// Absolute path of the device's disk, or of a copy; by default the recorded path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The token from `GET /v1/disks/{path}/loss?keep_contents=true`. Needed if the disk may be an outdated copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accept_loss: Option<Uuid>,
}
