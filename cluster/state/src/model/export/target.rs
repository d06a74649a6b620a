//! Targets: their namespaces, path states and SCSI identifiers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{Group, GroupId, Iqn, Name, NodeId, NodeProfile, Nqn, Provenance, TlsPolicy, VolumeId};

/// Largest ANA group id of a target (NVMe Identify Controller, ANAGRPMAX).
pub const ANA_GROUP_ID_MAX: u32 = 2048;

/// Maximum number of targets in a cluster.
pub const TARGETS_MAX: usize = 10_000;

/// Maximum number of volumes attached to one target; also the largest namespace id and LUN.
pub const NAMESPACES_PER_TARGET_MAX: u32 = 1024;

/// The largest LUN that is assigned automatically while a lower one is free. Some hosts (Windows) scan no
/// further.
pub(crate) const AUTO_NSID_MAX: u32 = 254;

/// Maximum number of listen addresses of one target.
pub const LISTEN_PER_TARGET_MAX: usize = 32;

/// Characters of a target's serial number (NVMe Base Specification, Identify Controller, SN).
pub const SERIAL_CHARS: usize = 20;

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
    /// [`State::has_volatile_cache`](crate::State::has_volatile_cache).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_write_cache: bool,
    /// Whether hosts can only read its volumes. Fixed when the target is created.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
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
    pub(crate) ana_group_ids: BTreeMap<GroupId, u32>,
    /// SCSI port identifiers, assigned once the node has recorded its listen addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_ids: Option<ScsiPortIds>,
    /// Its origin, if a failover has created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provenance: Option<Provenance>,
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

    /// Returns the default namespace id for the next attachment, if one is free. Ids are assigned
    /// round-robin: with immediate reuse, a host that has not rescanned since a detach would write to the
    /// wrong volume.
    pub fn next_nsid(&self) -> Option<u32> {
        self.free_nsid(self.last_nsid())
    }

    /// Returns the first free number after `last`, or else the lowest free one.
    pub(crate) fn free_nsid(&self, last: u32) -> Option<u32> {
        let all = 1..=NAMESPACES_PER_TARGET_MAX;
        (last + 1..=AUTO_NSID_MAX).chain(all).find(|number| !self.namespaces.contains_key(number))
    }

    fn highest_nsid(&self) -> u32 {
        self.namespaces.last_key_value().map_or(0, |(number, _)| *number)
    }

    pub(crate) fn last_nsid(&self) -> u32 {
        self.last_nsid.unwrap_or_else(|| self.highest_nsid())
    }

    pub(crate) fn set_last_nsid(&mut self, last: u32) {
        self.last_nsid = (last != self.highest_nsid()).then_some(last);
    }

    /// Returns the ANA group id of `group`, which must have a volume attached to this target.
    pub fn ana_group_id(&self, group: &Group) -> u32 {
        self.ana_group_ids.get(&group.id).copied().unwrap_or(group.ana_group_id)
    }

    /// Returns the state of the paths to `group` through `node`. Only the owner's paths are optimized; the state
    /// that an operator has set applies to all nodes.
    pub fn path_state(&self, name: &Name, group: &Group, node: NodeId) -> AnaState {
        match self.ana_state(name) {
            AnaState::Optimized if group.owner != node => AnaState::NonOptimized,
            configured => configured,
        }
    }

    /// Returns the addresses at which hosts reach this target on `node`, each with the index of its entry in
    /// `recorded`, which is one of the node's two lists of addresses.
    pub fn addresses_on(&self, node: &NodeProfile, recorded: &[SocketAddr]) -> Vec<(usize, SocketAddr)> {
        let is_listed = |address: &SocketAddr| {
            let covers = |listen: &SocketAddr| {
                listen == address || listen.ip().is_unspecified() && listen.port() == address.port()
            };
            self.listen.is_empty() || self.listen.iter().any(covers)
        };
        let resolved = recorded.iter().map(|address| node.resolve(*address)).enumerate();
        resolved.filter(|(_, address)| !address.ip().is_unspecified() && is_listed(address)).collect()
    }
}

/// The SCSI identifiers of a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScsiPortIds {
    /// The relative target port identifier at each portal group, by portal group tag.
    pub ports: BTreeMap<u16, u16>,
    /// Offset added to a volume group's number to form its target port group id. It differs per target,
    /// because hosts treat a volume as one logical unit across all targets, and assume that port groups with
    /// the same id have the same state.
    pub port_group_offset: u16,
    /// The offsets on the nodes that have joined the cluster, by node id. `port_group_offset` is the bootstrap node's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_offsets: BTreeMap<u64, u16>,
}

impl ScsiPortIds {
    /// Returns the offset of the target port group ids on `node`.
    pub fn port_group_offset_on(&self, node: NodeId) -> u16 {
        self.node_offsets.get(&node.0).copied().unwrap_or(self.port_group_offset)
    }
}

/// Returns a target's serial number: the first 20 hexadecimal digits of its UUID.
pub(crate) fn serial(id: Uuid) -> String {
    let mut serial = id.simple().to_string().to_ascii_uppercase();
    serial.truncate(SERIAL_CHARS);
    serial
}
