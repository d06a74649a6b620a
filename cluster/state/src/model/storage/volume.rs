//! Volumes and their backing stores.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::device::is_absolute;
use crate::{ApiErrorKind, DiskIdentity, ErrorCode, Name, Origin, QosLimits, Reason, VolumeName};

/// Maximum number of volumes in a cluster.
pub const VOLUMES_MAX: usize = 1_000_000;

/// Largest volume, in bytes: 1 EiB.
pub const VOLUME_BYTES_MAX: u64 = 1 << 60;

/// Largest saved reservation state of one volume, in bytes.
pub const RESERVATION_BYTES_MAX: usize = 256 * 1024;

/// Longest path of an image, in bytes (Linux `PATH_MAX`).
pub const IMAGE_PATH_BYTES_MAX: usize = 4096;

/// Identifies a volume, and is unchanged by a rename. Namespace identifiers (NGUID, EUI64, VPD page 83h) are
/// derived from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VolumeId(pub Uuid);

impl std::fmt::Display for VolumeId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The backing store of a volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum Backing {
    /// Pass-through to an existing file or disk.
    Image {
        /// Absolute path on the node, at most 4096 bytes; or `pci:` and the address of an NVMe controller.
        path: String,
    },
    /// The log-structured engine on the node's devices. Supports snapshots, clones and space reclamation.
    Log {
        /// Whether the full size is reserved at creation.
        #[serde(default)]
        thick: bool,
    },
    /// The node's memory: lost when the node stops. For tests and measurements.
    Memory,
    /// No storage: writes are discarded and reads return zeros. For measurements.
    Null,
}

impl Backing {
    /// Returns true for a log-structured volume.
    pub fn is_log(&self) -> bool {
        matches!(self, Backing::Log { .. })
    }
}

/// The saved persistent reservation state of a volume, so that it survives a power loss.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reservation {
    /// Increases with each change, so that a delayed save cannot overwrite a newer one.
    pub generation: u64,
    /// The target's own encoding; opaque here. At most [`RESERVATION_BYTES_MAX`].
    #[serde(with = "hex")]
    pub blob: Vec<u8>,
}

/// A virtual disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    /// UUID.
    pub id: VolumeId,
    /// Current name.
    pub name: VolumeName,
    /// Size in bytes; a positive multiple of `block_size_bytes`.
    pub size_bytes: u64,
    /// Logical block size in bytes: 512 or 4096.
    pub block_size_bytes: u32,
    /// Backing store.
    pub backing: Backing,
    /// Whether the volume is read-only for hosts.
    pub read_only: bool,
    /// When it was created, in milliseconds since 1970 UTC.
    pub created_ms: u64,
    /// Saved reservation state, once a host has registered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reservation: Option<Reservation>,
    /// The source, if the volume is a clone of a snapshot of its own group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The base from which the volume or one of its snapshots may inherit blocks. This pins the base.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<VolumeId>,
    /// The name of its origin snapshot, if the volume is a [base](Volume::is_base).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base_of: Option<Name>,
    /// True for a base that one target exports to hosts, in place of its origin. It has no clones, and is deleted once
    /// it is detached.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_attachment: bool,
    /// True for a former base or attachment that a recovery has found. The engine omits it from snapshots. It is not
    /// hidden and deleted as a base is, because clones that the state lacks may have needed its data.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_found_base: bool,
    /// For a clone that a recovery has found: the base that becomes its parent once the state lists that base. The clone's
    /// inherited blocks cannot be read until then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awaited_parent: Option<VolumeId>,
    /// For a clone that has been flattened: its source, as `group@snapshot`, at that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flattened_from: Option<Box<str>>,
    /// True if its last flattening has failed or was cancelled. Only a request then starts another copy.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_flattening_stopped: bool,
    /// QoS limits, shared by all hosts.
    #[serde(default, skip_serializing_if = "QosLimits::is_none")]
    pub limits: QosLimits,
    /// Why the image stays offline until an operator reopens it: it was hot-removed after a failure or with
    /// lost writes. A log-structured volume has one if its group lacks it since a salvage or a recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Identifies the image's disk, so that no other disk is served in its place.
    #[serde(default, skip_serializing_if = "DiskIdentity::is_unknown")]
    pub identity: DiskIdentity,
    /// Whether another disk was found at the path of its image.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub displaced: bool,
}

impl Volume {
    /// Returns the length of its saved reservation state, in bytes.
    pub(crate) fn reservation_bytes(&self) -> usize {
        self.reservation.as_ref().map_or(0, |saved| saved.blob.len())
    }

    /// Returns the name of the volume's group.
    pub fn group(&self) -> Name {
        self.name.group()
    }
}

/// Logical block sizes in bytes that a volume may have.
pub const BLOCK_SIZES_BYTES: [u32; 2] = [512, 4096];

/// Builds the error for creating a log-structured volume on a node without devices.
pub fn no_device() -> Reason {
    Reason::new(ErrorCode::NotEnoughDevices, "this node has no device for log-structured volumes")
        .hint("add one with `ashlar device add PATH`, or create a pass-through volume with --image")
}

/// Rounds `size_bytes` up to a multiple of the block size (by default 512 bytes). Returns it unchanged if the
/// block size is 0 or the result overflows; the command is then refused.
pub fn round_up_to_block(size_bytes: u64, block_size_bytes: Option<u32>) -> u64 {
    let block_size_bytes = block_size_bytes.unwrap_or(BLOCK_SIZES_BYTES[0]);
    size_bytes.checked_next_multiple_of(block_size_bytes.into()).unwrap_or(size_bytes)
}

/// Checks a volume's geometry.
pub(crate) fn check_geometry(size_bytes: u64, block_size_bytes: u32) -> Result<(), Reason> {
    let invalid = |cause: String| Err(Reason::new(ApiErrorKind::Invalid, cause));
    if !BLOCK_SIZES_BYTES.contains(&block_size_bytes) {
        return invalid(format!("the block size must be 512 or 4096 bytes, not {block_size_bytes}"));
    }
    if size_bytes == 0 {
        return invalid("the size must not be zero".into());
    }
    if size_bytes > VOLUME_BYTES_MAX {
        return invalid(format!("the size is {size_bytes} bytes; the maximum is {VOLUME_BYTES_MAX}"));
    }
    if !size_bytes.is_multiple_of(u64::from(block_size_bytes)) {
        return invalid(format!(
            "the size of {size_bytes} bytes is not a multiple of the block size, {block_size_bytes}"
        ));
    }
    Ok(())
}

/// Validates an image's path without accessing the disk.
pub(crate) fn check_backing(backing: &Backing) -> Result<(), Reason> {
    let Backing::Image { path } = backing else { return Ok(()) };
    let invalid = |cause: &str| Err(Reason::new(ApiErrorKind::Invalid, cause));
    if !is_absolute(path) {
        return invalid("the image path must be absolute or `pci:ADDRESS`, because the node opens it");
    }
    if path.len() > IMAGE_PATH_BYTES_MAX {
        return invalid("the path of the image is longer than 4096 bytes");
    }
    if path.contains('\0') {
        return invalid("the path of the image contains a NUL byte");
    }
    Ok(())
}
