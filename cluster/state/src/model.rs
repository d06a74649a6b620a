//! The objects of the control state and their invariants.

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::export::chap::Chap;
use super::export::port::ScsiPortIds;
use super::names::object::{Iqn, Name, Nqn, VolumeName};
use super::qos::QosLimits;
use super::storage::clone::Flatten;
use super::storage::group::GroupId;
use super::storage::location::DiskIdentity;
use super::storage::snapshot::Origin;
use crate::{Dhchap, Rotating, Secret, TlsPolicy, TlsSecret};

/// Maximum number of volumes in a cluster.
pub const VOLUMES_MAX: usize = 1_000_000;
/// Maximum number of targets in a cluster.
pub const TARGETS_MAX: usize = 10_000;
/// Maximum number of hosts in a cluster.
pub const HOSTS_MAX: usize = 100_000;
/// Maximum number of volumes attached to one target; also the largest namespace id and LUN.
pub const NAMESPACES_PER_TARGET_MAX: u32 = 1024;
/// The largest LUN that is assigned automatically while a lower one is free. Some hosts (Windows) scan no
/// further.
pub(super) const AUTO_NSID_MAX: u32 = 254;
/// Maximum number of listen addresses of one target.
pub const LISTEN_PER_TARGET_MAX: usize = 32;
/// Largest volume, in bytes: 1 EiB.
pub const VOLUME_BYTES_MAX: u64 = 1 << 60;
/// Largest saved reservation state of one volume, in bytes.
pub const RESERVATION_BYTES_MAX: usize = 256 * 1024;
/// Longest path of an image, in bytes (Linux `PATH_MAX`).
pub const IMAGE_PATH_BYTES_MAX: usize = 4096;
/// Characters of a target's serial number (NVMe Base Specification, Identify Controller, SN).
pub const SERIAL_CHARS: usize = 20;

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

/// Whether and how a group's volumes can be reached through a path (NVMe Asymmetric Namespace
/// Access, SCSI ALUA).
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum AnaState {
    /// The best path.
    #[default]
    Optimized,
    /// A usable path with a higher cost.
    NonOptimized,
    /// The path is temporarily unusable for I/O.
    Inaccessible,
    /// The path is permanently unusable for I/O.
    PersistentLoss,
    /// The state is in transition; the host retries.
    Change,
}

impl AnaState {
    /// Every state, in the order of the specification's codes.
    pub const ALL: [AnaState; 5] = [
        AnaState::Optimized,
        AnaState::NonOptimized,
        AnaState::Inaccessible,
        AnaState::PersistentLoss,
        AnaState::Change,
    ];

    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            AnaState::Optimized => "optimized",
            AnaState::NonOptimized => "non-optimized",
            AnaState::Inaccessible => "inaccessible",
            AnaState::PersistentLoss => "persistent-loss",
            AnaState::Change => "change",
        }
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
    /// The progress of a request to flatten the clone, until it is independent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flatten: Option<Flatten>,
    /// QoS limits, shared by all hosts.
    #[serde(default, skip_serializing_if = "QosLimits::is_none")]
    pub limits: QosLimits,
    /// Why the image stays offline until an operator reopens it: it was hot-removed after a failure or with
    /// lost writes.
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
    /// Returns the name of the volume's group.
    pub fn group(&self) -> Name {
        self.name.group()
    }
}

/// Which hosts may connect to a target.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Access {
    /// Whether any host may connect, listed or not.
    pub any_host: bool,
    /// Names of the allowed hosts.
    pub hosts: BTreeSet<Name>,
}

/// An export: one NVMe subsystem and one iSCSI target of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// UUID.
    pub id: Uuid,
    /// Name.
    pub name: Name,
    /// Subsystem NQN.
    pub nqn: Nqn,
    /// iSCSI target name.
    pub iqn: Iqn,
    /// Serial number: exactly [`SERIAL_CHARS`] ASCII letters and digits.
    pub serial: String,
    /// Attached volumes by namespace id and LUN, from 1.
    pub namespaces: BTreeMap<u32, VolumeId>,
    /// The most recently assigned namespace id, if it is not the highest in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_nsid: Option<u32>,
    /// True once hosts were told that there is no volatile write cache, so they may never flush. See
    /// [`State::has_volatile_cache`](super::State::has_volatile_cache).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_write_cache: bool,
    /// Access control.
    pub access: Access,
    /// Which connections use TLS.
    #[serde(default, skip_serializing_if = "TlsPolicy::is_default")]
    pub tls: TlsPolicy,
    /// Listen addresses; empty means every address the node listens on.
    pub listen: BTreeSet<SocketAddr>,
    /// ANA state by volume group, where it is not [`AnaState::Optimized`].
    pub ana: BTreeMap<Name, AnaState>,
    /// ANA group ids that differ from the group's number; read them by [`Target::ana_group_id`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) ana_group_ids: BTreeMap<GroupId, u32>,
    /// SCSI port identifiers, assigned once the node has recorded its listen addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_ids: Option<ScsiPortIds>,
    /// When it was created, in milliseconds since 1970 UTC.
    pub created_ms: u64,
}

impl Target {
    /// Returns the namespace id under which `volume` is attached.
    pub fn nsid_of(&self, volume: VolumeId) -> Option<u32> {
        self.namespaces.iter().find(|(_, id)| **id == volume).map(|(nsid, _)| *nsid)
    }

    /// Returns the ANA state of `group` in this target.
    pub fn ana_state(&self, group: &Name) -> AnaState {
        self.ana.get(group).copied().unwrap_or_default()
    }
}

/// An initiator that may be allowed to connect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    /// UUID.
    pub id: Uuid,
    /// Name.
    pub name: Name,
    /// NVMe host NQN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nqn: Option<Nqn>,
    /// iSCSI initiator name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iqn: Option<Iqn>,
    /// CHAP credentials for iSCSI login; `None` if no authentication is required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chap: Option<Chap>,
    /// DH-HMAC-CHAP settings for NVMe/TCP; `None` if it is not required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dhchap: Option<Dhchap>,
    /// Pre-shared keys for NVMe/TCP over TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Rotating<Secret<TlsSecret>>>,
    /// QoS limits of the host, across all volumes.
    #[serde(default, skip_serializing_if = "QosLimits::is_none")]
    pub limits: QosLimits,
    /// When it was added, in milliseconds since 1970 UTC.
    pub created_ms: u64,
}
