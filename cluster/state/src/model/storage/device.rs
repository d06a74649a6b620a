//! Devices: the disks that store a node's log-structured volumes.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{DeviceClass, DiskIdentity, NodeId, SecretHash};

/// Maximum number of devices in a cluster.
pub const DEVICES_MAX: usize = 4096;

/// Minimum device size in bytes: enough for a few chunks and their headers.
pub const DEVICE_BYTES_MIN: u64 = 1 << 30;

/// Returns the space for the copy of the control state on a device that is formatted with `size_bytes`, which is the size
/// of each half of its state area. 2 MiB hold about 10,000 volumes.
pub fn state_area_bytes(size_bytes: u64) -> u32 {
    (size_bytes / 2048).max((size_bytes / 256).min(2 << 20)).min(256 << 20) as u32
}

/// Lifecycle state of a device.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum DeviceState {
    /// The device accepts new data.
    Active,
    /// The device's data is being migrated to other devices.
    Draining,
    /// A write failed, and the device is no longer written. Its data is rebuilt elsewhere if a replica
    /// exists.
    Failed,
    /// The device is empty and closed, and can be unplugged.
    Removed,
}

impl DeviceState {
    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            DeviceState::Active => "active",
            DeviceState::Draining => "draining",
            DeviceState::Failed => "failed",
            DeviceState::Removed => "removed",
        }
    }
}

/// A disk of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Device {
    /// UUID; also stored on the disk itself.
    pub id: Uuid,
    /// The hash of the secret in its superblock. Without one, no disk passes for the device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_hash: Option<SecretHash>,
    /// The node that has the disk.
    pub node: NodeId,
    /// Absolute path on the node: a block device or a file; or `pci:` and the address of an NVMe controller.
    pub path: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Its class, which is not a [composite](DeviceClass::is_composite) one.
    pub class: DeviceClass,
    /// When it was added, in milliseconds since 1970 UTC.
    pub added_ms: u64,
    /// Lifecycle state.
    pub state: DeviceState,
    /// The cause, if the device has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Distinguishes the disk from a block-level copy, which has the same superblock.
    #[serde(default, skip_serializing_if = "DiskIdentity::is_unknown")]
    pub identity: DiskIdentity,
    /// Whether another disk was found at `path`.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub displaced: bool,
    /// Paths that it had before, oldest first. A configuration that still names one means this device.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_paths: Vec<String>,
    /// True if it was declared lost with its node, which has not looked for it since.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_abandoned: bool,
    /// True if its copy of the control state has changes that this state lacks. It is not used then.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_ahead: bool,
    /// True if an operator has begun to remove or replace it, and has not taken that back.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_leaving: bool,
    /// The device that this one was added to replace. The replacement is complete once that device has no record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<ReplacedDevice>,
}

/// The names of a device that another one replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplacedDevice {
    /// UUID.
    pub id: Uuid,
    /// The path when the replacement began.
    pub path: String,
}

impl Device {
    /// Returns true unless the device has been drained and closed.
    pub fn is_open(&self) -> bool {
        self.state != DeviceState::Removed
    }

    /// Returns true if this device was added to replace the device `old`.
    pub fn is_replacement_of(&self, old: Uuid) -> bool {
        self.replaces.as_ref().is_some_and(|replaced| replaced.id == old)
    }

    /// Returns true if no other device or volume may use its path.
    pub fn claims_path(&self) -> bool {
        self.is_open() && !self.displaced
    }
}

/// Path prefix of NVMe controllers that use the node's user-space driver.
const PCI_PREFIX: &str = "pci:";

/// Returns true if `path` does not depend on the node's working directory.
pub(crate) fn is_absolute(path: &str) -> bool {
    path.starts_with('/') || path.starts_with(PCI_PREFIX)
}

/// Returns true if two paths name the same disk, judging by their text only. A controller without a namespace
/// means its first namespace, and `/dev/ng0n1` is the same disk as `/dev/nvme0n1`.
pub fn is_same_disk(one: &str, other: &str) -> bool {
    one == other || normalize(one) == normalize(other)
}

/// Returns a text that is equal for two paths exactly if [`is_same_disk`] is true.
pub(crate) fn disk_key(path: &str) -> String {
    let (kind, rest) = normalize(path);
    format!("{kind} {rest}")
}

fn normalize(path: &str) -> (&str, &str) {
    if path.starts_with(PCI_PREFIX) {
        return (PCI_PREFIX, path.strip_suffix("/1").unwrap_or(path));
    }
    let number = path.strip_prefix("/dev/ng").or_else(|| path.strip_prefix("/dev/nvme"));
    number.map_or(("", path), |number| ("/dev/nvme", number))
}
