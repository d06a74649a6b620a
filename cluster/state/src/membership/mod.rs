//! The members of the cluster: its identity and version, the nodes, their incarnations, and the join tokens.
//!
//! This is the lowest domain, and depends on no other.

mod incarnation;
mod join;
mod rotation;
mod version;

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use crate::error::{ensure, not_found};
use crate::map::Set;
use crate::model::cluster::node::not_initialized;
use crate::model::event::Outcome;
use crate::secret::key_ring::SEE_STATUS;
use crate::secret::value::{Secrets, erase};
use crate::{
    ApiErrorKind, CLUSTER_VERSIONS, CaRotation, Cluster, ErrorCode, Event, Group, GroupId, JoinToken, Map,
    Name, Node, NodeChange, NodeId, NodeProfile, NodeRole, Reason, SecretHash,
};

/// The cluster and its nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    version: u16,
    cluster: Option<Cluster>,
    nodes: Map<NodeId, Node>,
    incarnations: Map<NodeId, u64>,
    /// See [`Self::reassignments`].
    reassignments: Map<NodeId, GroupId>,
    /// The live data that the working devices of each node can hold, in bytes by their class, if the node has reported it.
    capacities: Map<NodeId, Capacities>,
    join_tokens: Map<SecretHash, JoinToken>,
    /// Derived from `nodes`.
    abandoned_nodes: Set<NodeId>,
}

/// The lowest id of a node that has yet to join the new quorum. No quorum assigns ids this high.
pub(crate) const FORMER_ID_MIN: u64 = 1 << 48;

/// The live data that the working devices of one node can hold, in bytes by their class.
pub(crate) type Capacities = BTreeMap<crate::DeviceClass, u64>;

impl Default for Membership {
    fn default() -> Self {
        let (nodes, incarnations, reassignments, capacities, join_tokens) = Default::default();
        Self::new(*CLUSTER_VERSIONS.end(), None, nodes, incarnations, reassignments, capacities, join_tokens)
    }
}

impl Membership {
    /// Builds the domain from its stored records, which need not satisfy the invariants.
    pub(crate) fn new(
        version: u16,
        cluster: Option<Cluster>,
        nodes: Map<NodeId, Node>,
        incarnations: Map<NodeId, u64>,
        reassignments: Map<NodeId, GroupId>,
        capacities: Map<NodeId, Capacities>,
        join_tokens: Map<SecretHash, JoinToken>,
    ) -> Self {
        let mut abandoned_nodes = Set::default();
        nodes.values().for_each(|node| abandoned_nodes.set(node.node_id, node.abandoned));
        Self {
            version,
            cluster,
            nodes,
            incarnations,
            reassignments,
            capacities,
            join_tokens,
            abandoned_nodes,
        }
    }

    /// Returns the cluster's identity, once it is initialized.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }

    /// Sets the cluster's identity, unless it has another.
    pub(crate) fn init_cluster(&mut self, cluster: &Cluster) -> Outcome {
        match &self.cluster {
            Some(existing) if existing == cluster => return Ok(Vec::new()),
            Some(existing) => {
                let cause = format!("the cluster is already initialized with the UUID {}", existing.id);
                return Err(Reason::new(ApiErrorKind::Exists, cause));
            }
            None => cluster.check()?,
        }
        self.cluster = Some(cluster.clone());
        Ok(vec![Event::ClusterInitialized])
    }

    /// Replaces the cluster's identity, and drops the join tokens of the former one.
    pub(crate) fn set_cluster(&mut self, cluster: Cluster) {
        self.cluster = Some(cluster);
        self.drop_join_tokens();
    }

    /// Returns the secrets of the certificate authority.
    pub(crate) fn authority_secrets(&mut self) -> Option<Secrets<'_>> {
        let Cluster { ca_key, rotations, .. } = self.cluster.as_mut()?;
        let mut secrets = vec![erase(ca_key)];
        if let Some(CaRotation::Prepared { key, .. }) = &mut rotations.ca {
            secrets.push(erase(key));
        }
        secrets.extend(rotations.tag_key.iter_mut().map(erase));
        let api = &mut rotations.api;
        secrets.extend(api.current.iter_mut().map(|it| &mut it.key).chain(&mut api.earlier_keys).map(erase));
        Some(secrets)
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

    /// Returns true if `node` may have devices and groups.
    pub(crate) fn is_storage_node(&self, node: NodeId) -> bool {
        let has_role = |node: &Node| node.profile.roles.contains(&NodeRole::Storage);
        self.nodes.get(&node).map_or(self.is_member(node), has_role)
    }

    /// Checks that `node` may have devices and groups.
    pub(crate) fn check_storage_role(&self, node: NodeId) -> Result<(), Reason> {
        if self.is_storage_node(node) {
            return Ok(());
        }
        let cause = format!("node {} does not have the storage role", self.node_name(node));
        Err(Reason::new(ApiErrorKind::Conflict, cause)
            .hint("choose another node, or add the role with `ashlar node set`"))
    }

    /// Returns true if `node` is draining or in maintenance.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.draining || node.maintenance_until_ms.is_some())
    }

    /// Returns the nodes that export the targets, in the order of their ids.
    pub fn gateways(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| !node.removed && node.profile.roles.contains(&NodeRole::Gateway))
    }

    /// Returns the error for an owner that lacks the master key.
    pub(crate) fn lacks_master_key(&self, node: NodeId) -> Reason {
        let cause =
            format!("node {} does not have the master key of an encrypted group", self.node_name(node));
        Reason::new(ErrorCode::MasterKeyRequired, cause).hint(SEE_STATUS)
    }

    /// Returns one bit mask of stores per site of `group`, or nothing if no two of its replicas share a
    /// failure domain. The result changes only with the layout of the group.
    pub fn site_masks(&self, group: &Group) -> Vec<u64> {
        group.site_masks(|node| &self.nodes[&node])
    }

    /// Returns the removed nodes whose replicas were declared lost.
    pub(crate) fn abandoned_nodes(&self) -> &Set<NodeId> {
        &self.abandoned_nodes
    }

    /// Returns the capacity of each node that has reported one, in bytes.
    pub(crate) fn capacities(&self) -> &Map<NodeId, Capacities> {
        &self.capacities
    }

    /// Returns the capacity that `node` last reported, in bytes by class.
    pub fn reported_capacity(&self, node: NodeId) -> Option<&Capacities> {
        self.capacities.get(&node)
    }

    /// Records the capacity that `node` reports. Returns false if it is unchanged.
    pub(crate) fn set_capacity(&mut self, node: NodeId, bytes: Capacities) -> bool {
        let differs = self.reported_capacity(node) != Some(&bytes);
        if differs {
            self.capacities.insert(node, bytes);
        }
        differs
    }

    /// Creates the record of `node`, which is not part of a cluster yet.
    pub(crate) fn init_node(&mut self, node: NodeId, id: Uuid, name: &Name, time_ms: u64) -> Outcome {
        if let Some(existing) = self.nodes.get(&node) {
            let cause = format!("the node is already initialized as {}", existing.name);
            return Err(Reason::new(ApiErrorKind::Exists, cause));
        }
        let node_id = node;
        let profile = NodeProfile::default();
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

    /// Returns the record of node `id` with `change` applied, or `None` if that changes nothing.
    pub(crate) fn changed_node(&self, id: NodeId, change: &NodeChange) -> Result<Option<Node>, Reason> {
        let Some(before) = self.nodes.get(&id) else {
            self.check_member(id)?;
            return Err(not_initialized());
        };
        let node = before.clone().changed(change.clone());
        if node == *before {
            return Ok(None);
        }
        if before.public_key.is_some() && node.public_key != before.public_key {
            return Err(Reason::new(ApiErrorKind::Conflict, "the node already has another key")
                .hint("a node that has lost its key must join as a new node"));
        }
        Ok(Some(node))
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

    /// Retains the record of a node that has left the cluster. Its incarnation must have ended.
    pub(crate) fn mark_removed(&mut self, node: NodeId) {
        assert!(!self.incarnations.contains_key(&node), "a removed node has no lease");
        self.nodes.get_mut(&node).expect("the node exists").removed = true;
        self.forget_rotations_of(node);
    }

    /// Declares the replicas on a removed node lost for good, so that other nodes take its place.
    ///
    /// The removal alone does not suffice: a recovery removes all nodes, and they return with their data.
    pub(crate) fn abandon(&mut self, node: NodeId) -> Outcome {
        match self.nodes.get(&node) {
            Some(record) if !record.removed => {
                Err(Reason::new(ApiErrorKind::Conflict, "it is still a member of the cluster"))
            }
            Some(record) if !record.abandoned => {
                self.nodes.get_mut(&node).expect("found above").abandoned = true;
                self.abandoned_nodes.set(node, true);
                Ok(vec![Event::NodeChanged { node }])
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Deletes the record of `node`, if it has one.
    pub(crate) fn delete_record(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        self.reassignments.remove(&node);
        self.capacities.remove(&node);
        self.abandoned_nodes.set(node, false);
    }

    /// Gives the record of the removed node `from` the id `to`. Its key and its uses of join tokens are forgotten.
    pub(crate) fn reassign(&mut self, from: NodeId, to: NodeId) {
        let node = Node { node_id: to, public_key: None, ..self.nodes[&from].clone() };
        self.delete_record(from);
        self.forget_joins_of(from);
        self.abandoned_nodes.set(to, node.abandoned);
        self.nodes.insert(to, node);
    }

    /// Stores `node` under a free slot.
    pub(crate) fn store_new_node(&mut self, node: Node) -> Result<(), Reason> {
        self.store_node(Node { slot: self.free_slot(), ..node })
    }

    /// Takes the authority and the join tokens of `other`, whose members are also those of this domain.
    pub(crate) fn take_quorum_of(&mut self, other: &Self) {
        (self.cluster, self.join_tokens) = (other.cluster.clone(), other.join_tokens.clone());
    }

    /// Adds a live node without validating it against the others. Only for the copy on which a forecast runs.
    pub(crate) fn add_hypothetical_member(
        &mut self,
        labels: &BTreeMap<Name, String>,
    ) -> Result<NodeId, Reason> {
        let Some((last, template)) = self.nodes.last_key_value() else {
            return Err(Reason::new(ApiErrorKind::NotFound, "the node is not initialized yet"));
        };
        let node_id = NodeId(last.0.saturating_add(1));
        let node = Node {
            node_id,
            id: Uuid::max(),
            name: Name::parse("new-node").expect("a valid name"),
            public_key: None,
            profile: NodeProfile { labels: labels.clone(), ..NodeProfile::default() },
            removed: false,
            abandoned: false,
            draining: false,
            maintenance_until_ms: None,
            slot: self.free_slot(),
            ..template.clone()
        };
        node.profile.check()?;
        self.nodes.insert(node_id, node);
        self.incarnations.insert(node_id, 1);
        Ok(node_id)
    }

    /// Returns the id of a former node that takes the place of the node with the UUID `described`, which only the description
    /// of a found group names. That record has another UUID, so that the real node can still join as a new one.
    pub(crate) fn add_unknown_node(&mut self, described: Uuid) -> Result<NodeId, Reason> {
        let id = Uuid::new_v5(&described, b"unknown node");
        if let Some(known) = self.nodes.values().find(|node| node.id == id) {
            return Ok(known.node_id);
        }
        let slot = self.free_slot();
        let node = Node {
            node_id: NodeId(FORMER_ID_MIN + u64::from(slot)),
            id,
            name: Name::parse(&format!("lost-found-{:08x}", described.as_fields().0)).expect("a valid name"),
            created_ms: 0,
            public_key: None,
            profile: NodeProfile::default(),
            removed: true,
            abandoned: false,
            draining: false,
            maintenance_until_ms: None,
            slot,
        };
        let node_id = node.node_id;
        self.store_node(node).map(|()| node_id)
    }

    /// Returns the lowest [`Node::slot`] that no node has.
    fn free_slot(&self) -> u16 {
        let taken: BTreeSet<_> = self.nodes.values().map(|node| node.slot).collect();
        (0..).find(|slot| !taken.contains(slot)).expect("fewer nodes than numbers")
    }

    /// Validates a new or changed node, and stores it.
    pub(crate) fn store_node(&mut self, node: Node) -> Result<(), Reason> {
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
        self.abandoned_nodes.set(node.node_id, node.abandoned);
        self.nodes.insert(node.node_id, node);
        Ok(())
    }

    /// Checks that the nodes are valid and distinct, and that only members have an incarnation.
    pub(crate) fn check_nodes(&self) -> Result<(), String> {
        let mut names = BTreeSet::new();
        let mut ids = BTreeSet::new();
        let mut keys = BTreeSet::new();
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
        ensure(self.reassignments.keys().all(|node| self.nodes.contains_key(node)), || {
            "the groups of an unknown node are being reassigned".into()
        })?;
        let is_member = |node: &NodeId| self.nodes.get(node).is_some_and(|node| !node.removed);
        ensure(self.incarnations.keys().all(is_member), || {
            "a node that is no member has an incarnation".into()
        })
    }
}
