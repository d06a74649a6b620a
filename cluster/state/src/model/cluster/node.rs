//! The nodes of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{ApiErrorKind, LABELS_MAX, Name, NewNode, PublicKey, Reason};

/// Maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 1024;

/// Maximum length of a label's value or of a version, in bytes.
const TEXT_BYTES_MAX: usize = 255;

/// Maximum number of host-facing addresses of a node, per protocol.
const ADDRESSES_MAX: usize = 256;

/// Identifies a node in its cluster. Assigned by the consensus layer, from 1. A node that joins again gets another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u64);

impl NodeId {
    /// The node that creates a cluster.
    pub const FIRST: Self = Self(1);
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A function that a node may perform.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum NodeRole {
    /// The node has devices and owns groups.
    Storage,
    /// The node accepts connections from hosts.
    Gateway,
    /// The node may be a voter.
    Control,
}

impl NodeRole {
    /// All roles.
    pub const ALL: [Self; 3] = [Self::Storage, Self::Gateway, Self::Control];

    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Gateway => "gateway",
            Self::Control => "control",
        }
    }
}

/// The properties of a node that may change. By default a node has all roles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeProfile {
    /// The address at which other nodes reach it.
    pub peer_address: Option<SocketAddr>,
    /// The address of its API.
    pub api_address: Option<SocketAddr>,
    /// Its roles; at least one.
    pub roles: BTreeSet<NodeRole>,
    /// At most [`LABELS_MAX`] labels, each value of at most 255 bytes.
    pub labels: BTreeMap<Name, String>,
    /// The release that it runs; empty if unknown.
    pub version: String,
    /// The cluster versions that it supported at its last startup, once it has recorded them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_versions: Option<RangeInclusive<u16>>,
    /// The addresses at which it accepts NVMe hosts; at most 256.
    pub nvme_addresses: Vec<SocketAddr>,
    /// The addresses at which it accepts NVMe hosts over RDMA; at most 256.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rdma_addresses: Vec<SocketAddr>,
    /// The addresses at which it accepts iSCSI hosts; at most 256.
    pub iscsi_addresses: Vec<SocketAddr>,
    /// The portal group tag of each of `iscsi_addresses`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub portal_tags: Vec<u16>,
}

impl Default for NodeProfile {
    fn default() -> Self {
        Self {
            peer_address: None,
            api_address: None,
            roles: NodeRole::ALL.into(),
            labels: BTreeMap::new(),
            version: String::new(),
            cluster_versions: None,
            nvme_addresses: Vec::new(),
            rdma_addresses: Vec::new(),
            iscsi_addresses: Vec::new(),
            portal_tags: Vec::new(),
        }
    }
}

impl NodeProfile {
    /// Returns `address`, a listen address of this node, with a wildcard replaced by the node's peer address.
    pub fn resolve(&self, address: SocketAddr) -> SocketAddr {
        match self.peer_address {
            Some(peer) if address.ip().is_unspecified() => SocketAddr::new(peer.ip(), address.port()),
            _ => address,
        }
    }

    /// Validates the profile.
    ///
    /// # Errors
    /// If it has no role, or exceeds a bound that its fields document.
    pub fn check(&self) -> Result<(), Reason> {
        let is_invalid = |text: &String| text.len() > TEXT_BYTES_MAX || text.chars().any(char::is_control);
        let cause = if self.roles.is_empty() {
            "a node needs at least one role".to_owned()
        } else if self.labels.len() > LABELS_MAX {
            format!("the node has {} labels; the maximum is {LABELS_MAX}", self.labels.len())
        } else if self.labels.values().chain([&self.version]).any(is_invalid) {
            format!("a label or version may have at most {TEXT_BYTES_MAX} bytes, and no control characters")
        } else if self.nvme_addresses.len().max(self.iscsi_addresses.len()).max(self.portal_tags.len())
            > ADDRESSES_MAX
            || self.rdma_addresses.len() > ADDRESSES_MAX
        {
            format!("a node may have at most {ADDRESSES_MAX} listen addresses per protocol")
        } else {
            return Ok(());
        };
        Err(Reason::new(ApiErrorKind::Invalid, cause))
    }
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// Its number in the cluster.
    pub node_id: NodeId,
    /// UUID; also stored on its devices. Never changes.
    pub id: Uuid,
    /// Name, unique in the cluster.
    pub name: Name,
    /// When it was first started or joined, in milliseconds since 1970 UTC.
    pub created_ms: u64,
    /// The key with which it authenticates to other nodes. Once set, only a rotation changes it.
    pub public_key: Option<PublicKey>,
    /// Addresses, roles, labels and version.
    pub profile: NodeProfile,
    /// True if it has left the cluster. Its groups and devices stay listed, but are unavailable.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub removed: bool,
    /// True if it was removed and its replicas were declared lost, so that other nodes take its place.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub abandoned: bool,
    /// True if its replicas are being moved to other nodes. It gets no new ones.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub draining: bool,
    /// The expiry of its maintenance, in milliseconds since 1970 UTC. The rules have no clock, so for them the
    /// maintenance lasts until the planner clears this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance_until_ms: Option<u64>,
    /// A number below [`NODES_MAX`] that no other node has and that never changes. Unlike its id, it is reused
    /// after the node's record is deleted.
    pub slot: u16,
}

/// An update of a node. Omitted fields are unchanged; see [`Node`] and [`NodeProfile`] for their meaning.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeChange {
    /// New name.
    pub name: Option<Name>,
    /// The key of a node that has none yet.
    pub public_key: Option<PublicKey>,
    /// New peer address.
    pub peer_address: Option<SocketAddr>,
    /// New API address.
    pub api_address: Option<SocketAddr>,
    /// New set of roles.
    pub roles: Option<BTreeSet<NodeRole>>,
    /// Labels to set, or to remove where the value is `None`. Other labels are unchanged.
    pub labels: BTreeMap<Name, Option<String>>,
    /// New version.
    pub version: Option<String>,
    /// New range of cluster versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_versions: Option<RangeInclusive<u16>>,
    /// New list of NVMe addresses.
    pub nvme_addresses: Option<Vec<SocketAddr>>,
    /// New list of NVMe/RDMA addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rdma_addresses: Option<Vec<SocketAddr>>,
    /// New list of iSCSI addresses.
    pub iscsi_addresses: Option<Vec<SocketAddr>>,
    /// New list of portal group tags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub portal_tags: Option<Vec<u16>>,
}

impl Node {
    /// Returns the record of a node that has just joined.
    pub(crate) fn joined(new: NewNode, slot: u16, created_ms: u64) -> Self {
        let NewNode { node_id, id, name, public_key, profile, .. } = new;
        Self {
            node_id,
            id,
            name,
            created_ms,
            public_key: Some(public_key),
            profile,
            removed: false,
            abandoned: false,
            draining: false,
            maintenance_until_ms: None,
            slot,
        }
    }

    pub(crate) fn changed(self, change: NodeChange) -> Self {
        let NodeProfile {
            peer_address,
            api_address,
            roles,
            mut labels,
            version,
            cluster_versions,
            nvme_addresses,
            rdma_addresses,
            iscsi_addresses,
            portal_tags,
        } = self.profile;
        for (key, value) in change.labels {
            match value {
                Some(value) => labels.insert(key, value),
                None => labels.remove(&key),
            };
        }
        let profile = NodeProfile {
            peer_address: change.peer_address.or(peer_address),
            api_address: change.api_address.or(api_address),
            roles: change.roles.unwrap_or(roles),
            labels,
            version: change.version.unwrap_or(version),
            cluster_versions: change.cluster_versions.or(cluster_versions),
            nvme_addresses: change.nvme_addresses.unwrap_or(nvme_addresses),
            rdma_addresses: change.rdma_addresses.unwrap_or(rdma_addresses),
            iscsi_addresses: change.iscsi_addresses.unwrap_or(iscsi_addresses),
            portal_tags: change.portal_tags.unwrap_or(portal_tags),
        };
        let name = change.name.unwrap_or(self.name);
        let public_key = change.public_key.or(self.public_key);
        Self { name, public_key, profile, ..self }
    }
}

pub(crate) fn not_initialized() -> Reason {
    Reason::new(ApiErrorKind::NotFound, "the node is not initialized yet")
}
