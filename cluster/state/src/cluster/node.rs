//! The nodes of the cluster.

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::machine::apply::{Outcome, not_found};
use crate::machine::invariants::ensure;
use crate::{ApiErrorKind, Device, Event, Map, Name, NewNode, PublicKey, Reason, State};

/// Maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 1024;
/// Maximum number of labels of a node.
pub const LABELS_MAX: usize = 64;
/// Maximum length of a label's value or of a version, in bytes.
const TEXT_BYTES_MAX: usize = 255;
/// Maximum number of host-facing addresses of a node, per protocol.
const ADDRESSES_MAX: usize = 256;

/// Identifies a node in its cluster. Assigned by the consensus layer, from 1, and never reused.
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
    /// The key with which it authenticates to other nodes. Once set, it never changes.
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
    /// New list of iSCSI addresses.
    pub iscsi_addresses: Option<Vec<SocketAddr>>,
    /// New list of portal group tags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub portal_tags: Option<Vec<u16>>,
}

impl Node {
    /// Returns the record of a node that has just joined.
    pub(crate) fn joined(new: NewNode, slot: u16, created_ms: u64) -> Self {
        let NewNode { node_id, id, name, public_key, profile } = new;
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

    fn changed(self, change: NodeChange) -> Self {
        let NodeProfile {
            peer_address,
            api_address,
            roles,
            mut labels,
            version,
            cluster_versions,
            nvme_addresses,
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
            iscsi_addresses: change.iscsi_addresses.unwrap_or(iscsi_addresses),
            portal_tags: change.portal_tags.unwrap_or(portal_tags),
        };
        let (name, public_key) = (change.name.unwrap_or(self.name), change.public_key.or(self.public_key));
        Self { name, public_key, profile, ..self }
    }
}

pub(super) fn not_initialized() -> Reason {
    Reason::new(ApiErrorKind::NotFound, "the node is not initialized yet")
}

impl State {
    /// Returns the local node, once it is initialized.
    pub fn node(&self) -> Option<&Node> {
        self.nodes.get(&self.local_node())
    }

    /// Returns all nodes by id.
    pub fn nodes(&self) -> &Map<NodeId, Node> {
        &self.nodes
    }

    /// Looks up a node by name. The error suggests the closest existing name.
    pub fn find_node(&self, name: &Name) -> Result<&Node, Reason> {
        let names = || self.nodes.values().map(|node| node.name.as_str());
        let found = self.nodes.values().find(|node| node.name == *name);
        found.ok_or_else(|| not_found("node", name.as_str(), names()))
    }

    /// Returns the name of `node` for a message, or its id if it has no record.
    pub fn node_name(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.to_string())
    }

    /// Returns true if `node` has a record or is the first node, which exists before it is initialized.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node) || (node == NodeId::FIRST && self.nodes.is_empty())
    }

    /// Returns true if `node` has left the cluster, but still has a record.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.removed)
    }

    /// Checks that `node` is a member that has not been removed.
    pub(crate) fn check_member(&self, node: NodeId) -> Result<(), Reason> {
        if self.is_member(node) && !self.is_removed(node) {
            return Ok(());
        }
        Err(Reason::new(ApiErrorKind::NotFound, format!("there is no node with the id {node}"))
            .hint("run `ashlar node list` to see the existing nodes"))
    }

    pub(crate) fn is_storage_node(&self, node: NodeId) -> bool {
        let has_role = |node: &Node| node.profile.roles.contains(&NodeRole::Storage);
        self.nodes.get(&node).map_or(self.is_member(node), has_role)
    }

    /// Checks that the local node may have devices and groups.
    pub(crate) fn check_storage_role(&self) -> Result<(), Reason> {
        if self.is_storage_node(self.local_node()) {
            return Ok(());
        }
        let cause = format!("node {} does not have the storage role", self.node_name(self.local_node()));
        Err(Reason::new(ApiErrorKind::Conflict, cause)
            .hint("choose another node, or add the role with `ashlar node set`"))
    }

    pub(crate) fn init_node(&mut self, id: Uuid, name: &Name, time_ms: u64) -> Outcome {
        if let Some(node) = self.node() {
            let cause = format!("the node is already initialized as {}", node.name);
            return Err(Reason::new(ApiErrorKind::Exists, cause));
        }
        let (node_id, profile) = (self.local_node(), NodeProfile::default());
        self.store_node(Node {
            node_id,
            id,
            name: name.clone(),
            created_ms: time_ms,
            public_key: None,
            profile,
            removed: false,
            abandoned: false,
            draining: false,
            maintenance_until_ms: None,
            slot: self.free_slot(),
        })?;
        Ok(vec![Event::NodeNamed { name: name.clone() }])
    }

    pub(crate) fn rename_node(&mut self, name: &Name) -> Outcome {
        let change = NodeChange { name: Some(name.clone()), ..NodeChange::default() };
        let changes = self.update_node(self.local_node(), &change)?;
        Ok(changes.iter().map(|_| Event::NodeNamed { name: name.clone() }).collect())
    }

    pub(crate) fn update_node(&mut self, id: NodeId, change: &NodeChange) -> Outcome {
        let Some(before) = self.nodes.get(&id) else {
            self.check_member(id)?;
            return Err(not_initialized());
        };
        let node = before.clone().changed(change.clone());
        if node == *before {
            return Ok(Vec::new());
        }
        if before.public_key.is_some() && node.public_key != before.public_key {
            return Err(Reason::new(ApiErrorKind::Conflict, "the node already has another key")
                .hint("a node that has lost its key must join as a new node"));
        }
        let devices = self.devices_of(id).filter(|it| it.is_open()).count();
        let groups = self.index.groups.count(&id).max(self.stored_group_count(id));
        if !node.profile.roles.contains(&NodeRole::Storage) && devices + groups > 0 {
            let cause = format!("the node needs the storage role (devices: {devices}, groups: {groups})");
            return Err(Reason::new(ApiErrorKind::InUse, cause)
                .hint("delete its volumes and remove its devices first"));
        }
        if node.profile.labels != before.profile.labels {
            self.check_labels(&node)?;
        }
        self.store_node(node)?;
        Ok(vec![Event::NodeChanged { node: id }])
    }

    /// Changes whether a member is draining or in maintenance.
    pub(crate) fn change_service(&mut self, id: NodeId, change: impl FnOnce(&mut Node)) -> Outcome {
        self.check_member(id)?;
        let mut node = self.nodes.get(&id).ok_or_else(not_initialized)?.clone();
        change(&mut node);
        if node == self.nodes[&id] {
            return Ok(Vec::new());
        }
        self.nodes.insert(id, node);
        Ok(vec![Event::NodeChanged { node: id }])
    }

    /// Returns true if `node` is draining or in maintenance.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.draining || node.maintenance_until_ms.is_some())
    }

    /// Deletes the record of a node that has no groups, and the records of its devices.
    pub(crate) fn delete_node(&mut self, node: NodeId) {
        for device in self.devices_of(node).map(|device| device.id).collect::<Vec<_>>() {
            self.remove_device_record(device);
        }
        self.nodes.remove(&node);
        self.generations.remove(&node);
        self.capacities.remove(&node);
        self.master_keys.nodes.remove(&node);
        self.index.abandoned_nodes.set(node, false);
    }

    /// Returns the lowest [`Node::slot`] that no node has.
    pub(crate) fn free_slot(&self) -> u16 {
        let taken: BTreeSet<_> = self.nodes.values().map(|node| node.slot).collect();
        (0..).find(|slot| !taken.contains(slot)).expect("fewer nodes than numbers")
    }

    /// Validates a new or changed node, and stores it.
    pub(super) fn store_node(&mut self, node: Node) -> Result<(), Reason> {
        node.profile.check()?;
        if node.node_id.0 == 0 {
            return Err(Reason::new(ApiErrorKind::Invalid, "node ids start at 1"));
        }
        for other in self.nodes.values().filter(|other| other.node_id != node.node_id) {
            if other.name == node.name {
                return Err(Reason::new(ApiErrorKind::Exists, "a node with that name already exists")
                    .hint("choose another name"));
            }
            if other.id == node.id || (other.public_key.is_some() && other.public_key == node.public_key) {
                let cause = format!("node {} has the same UUID or key", other.name);
                return Err(Reason::new(ApiErrorKind::Exists, cause));
            }
        }
        self.index.abandoned_nodes.set(node.node_id, node.abandoned);
        self.nodes.insert(node.node_id, node);
        Ok(())
    }

    pub(crate) fn check_nodes(&self) -> Result<(), String> {
        let (mut names, mut ids, mut keys) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        let mut slots = BTreeSet::new();
        for (id, node) in &self.nodes {
            let name = &node.name;
            ensure(slots.insert(node.slot), || format!("node {name} has a duplicate slot"))?;
            ensure(node.removed || !node.abandoned, || format!("the member {name} is abandoned"))?;
            ensure(*id == node.node_id && id.0 > 0, || format!("node {name} is stored under the id {id}"))?;
            node.profile.check().map_err(|reason| format!("node {name}: {}", reason.cause))?;
            let is_unique = names.insert(name)
                && ids.insert(node.id)
                && node.public_key.is_none_or(|key| keys.insert(key));
            ensure(is_unique, || format!("node {name} has a duplicate name, UUID or key"))?;
        }
        for (name, group) in &self.groups {
            self.check_placement(name, group)?;
            ensure(group.epoch > 0, || format!("group {name} has epoch 0"))?;
        }
        let is_placed = |device: &Device| {
            self.is_storage_node(device.node) || (self.is_member(device.node) && !device.is_open())
        };
        ensure(self.devices.values().all(is_placed), || "a device is not on a storage node".into())?;
        let is_member = |node: &NodeId| self.nodes.get(node).is_some_and(|node| !node.removed);
        ensure(self.incarnations.keys().all(is_member), || {
            "a node that is no member has an incarnation".into()
        })?;
        let operations = self.operations.values().flat_map(|operation| &operation.pending);
        let mut users = operations.chain(self.generations.keys()).chain(self.capacities.keys());
        ensure(users.all(|node| self.is_member(*node)), || {
            "an operation or generation belongs to an unknown node".into()
        })
    }
}
