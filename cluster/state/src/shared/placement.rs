//! The choice of replica nodes, and the creation and deletion of shared groups.

use std::collections::{BTreeMap, BTreeSet};

use crate::machine::invariants::ensure;
use crate::storage::group::{FIRST_EPOCH, check_replica_counts, default_min_replicas};
use crate::{
    Action, ApiErrorKind, DeviceState, Event, FailureDomain, Group, GroupId, Name, NewVolume, Node, NodeId,
    Placement, Policy, REPLICAS_MAX, Reason, State, Tombstone, VolumeId,
};

/// The placement of a new shared group.
pub(crate) struct Plan {
    failure_domain: FailureDomain,
    policy: Policy,
    /// The first is the owner.
    pub replica_nodes: Vec<NodeId>,
}

impl State {
    /// Returns the shared groups that have a replica on the local node, ordered by name.
    pub fn stored_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.stored_groups_of(self.local_node())
    }

    /// Returns the shared groups that have a replica on `node`, ordered by name.
    pub fn stored_groups_of(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Group)> {
        self.index.stored_groups.get(&node).map(|name| (name, &self.groups[name]))
    }

    /// Returns the number of shared groups that have a replica on `node`.
    pub fn stored_group_count(&self, node: NodeId) -> usize {
        self.index.stored_groups.count(&node)
    }

    /// Returns true if the chunks of `lane` belong on the local node's devices.
    pub fn stores_lane(&self, lane: GroupId) -> bool {
        self.group_of_lane(lane).is_some_and(|(name, group)| match group.is_shared() {
            true => group.replica_nodes.contains(&self.local_node()),
            false => group.owner == self.local_node() && self.has_log_volume(name),
        })
    }

    /// Returns the size of the active devices of `node`, in bytes.
    fn capacity_bytes(&self, node: NodeId) -> u128 {
        let active = self.devices_of(node).filter(|device| device.state == DeviceState::Active);
        active.map(|device| u128::from(device.size_bytes)).sum()
    }

    /// Returns the nodes that can take a new replica.
    pub(super) fn storage_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| !node.removed && self.capacity_bytes(node.node_id) > 0)
    }

    /// Returns the placement of the group that `new` creates, or `None` if that group is not shared. `owner`
    /// is the node that must own it, if any.
    pub(crate) fn plan_group(
        &self,
        new: &NewVolume,
        proposer: NodeId,
        owner: Option<NodeId>,
        placement: &Placement,
    ) -> Result<Option<Plan>, Reason> {
        let name = new.name.group();
        if !new.backing.is_log() || self.groups.contains_key(&name) || self.has_intents(&name) {
            return Ok(None);
        }
        let failure_domain = match &new.failure_domain {
            Some(domain) => domain.clone(),
            None if placement.spread && self.storage_nodes().nth(1).is_some() => FailureDomain::Node,
            None => FailureDomain::Device,
        };
        if failure_domain.is_device() {
            return Ok(None);
        }
        self.check_may_share()?;
        let domains: BTreeSet<_> = self.storage_nodes().filter_map(|node| failure_domain.of(node)).collect();
        let replicas = new.replicas.unwrap_or(domains.len().clamp(1, REPLICAS_MAX.into()) as u8);
        let min_replicas = new.min_replicas.unwrap_or(default_min_replicas(&failure_domain, replicas));
        check_replica_counts(replicas, min_replicas)?;

        let is_up = |node: NodeId| {
            self.incarnation_of(node).is_some() && (node == proposer || placement.reachable.contains(&node))
        };
        let may_own = |node: NodeId| {
            is_up(node)
                && self.storage_nodes().any(|it| it.node_id == node && failure_domain.of(it).is_some())
        };
        if let Some(owner) = owner.filter(|owner| !may_own(*owner)) {
            return Err(self.cannot_own(owner, is_up(owner), &failure_domain));
        }
        let first = owner.or(Some(proposer)).filter(|node| may_own(*node));
        let mut replica_nodes = Vec::from_iter(first);
        self.add_replica_nodes(&mut replica_nodes, replicas, &failure_domain, None, is_up)?;
        let up = replica_nodes.iter().filter(|node| is_up(**node)).count();
        if up < usize::from(min_replicas) {
            let cause = format!("writes need {min_replicas} replicas, but only {up} suitable nodes are up");
            return Err(Reason::new(ApiErrorKind::Unavailable, cause)
                .hint("run `ashlar node list` to see the state of the nodes"));
        }
        if first.is_none() {
            replica_nodes.sort_by_key(|node| (!is_up(*node), self.index.groups.count(node)));
        }
        let (compression, lanes) = (new.compression.unwrap_or_default(), new.lanes.unwrap_or(1));
        let policy = Policy { compression, replicas, min_replicas, lanes };
        Ok(Some(Plan { failure_domain, policy, replica_nodes }))
    }

    /// Refuses shared groups on a single node, whose I/O path has no lease check.
    pub(super) fn check_may_share(&self) -> Result<(), Reason> {
        if self.nodes.len() > 1 {
            return Ok(());
        }
        Err(Reason::new(
            ApiErrorKind::Conflict,
            "the cluster has one node, so the failure domain must be device",
        )
        .hint("omit --failure-domain, or add nodes with `ashlar cluster join-token`"))
    }

    fn cannot_own(&self, node: NodeId, is_up: bool, domain: &FailureDomain) -> Reason {
        let name = self.node_name(node);
        let (kind, cause) = match is_up {
            false => (ApiErrorKind::Unavailable, format!("node {name} is unreachable or has no lease")),
            true if self.capacity_bytes(node) == 0 => {
                (ApiErrorKind::Conflict, format!("node {name} has no device for log-structured volumes"))
            }
            true => (ApiErrorKind::Conflict, format!("node {name} has no label {domain}")),
        };
        Reason::new(kind, cause).hint("choose another node, or omit --node")
    }

    /// Extends `nodes` to `replicas` nodes in distinct failure domains. Prefers nodes that are up, then the
    /// lowest provisioned share of the capacity, then the fewest groups. `group` is the group if it exists.
    pub(super) fn add_replica_nodes(
        &self,
        nodes: &mut Vec<NodeId>,
        replicas: u8,
        domain: &FailureDomain,
        group: Option<&Group>,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Result<(), Reason> {
        let pending_bytes = self.pending_bytes();
        let rank = |node: &NodeId| {
            let bytes =
                self.index.stored_bytes.get(node).unwrap_or(&0) + pending_bytes.get(node).unwrap_or(&0);
            (!is_up(*node), (bytes << 32) / self.capacity_bytes(*node), self.stored_group_count(*node), *node)
        };
        // The node would delete its new replica together with its former one.
        let is_deleting = |node: &NodeId| {
            group.is_some_and(|group| self.tombstones.contains(node, &Tombstone::of_replicas(group)))
        };
        while nodes.len() < usize::from(replicas) {
            let members = nodes.iter().map(|node| &self.nodes[node]).filter(|node| !node.removed);
            let taken: Vec<_> = members.filter_map(|node| domain.of(node)).collect();
            let is_free = |node: &&Node| domain.of(node).is_some_and(|own| !taken.contains(&own));
            let free: Vec<_> = self.storage_nodes().filter(is_free).map(|node| node.node_id).collect();
            match free.iter().copied().filter(|node| !is_deleting(node)).min_by_key(rank) {
                Some(node) => nodes.push(node),
                None if free.is_empty() => return Err(too_few_domains(domain, replicas, nodes.len())),
                None => {
                    let cause =
                        format!("node {} is still deleting its former replica", self.node_name(free[0]));
                    return Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("retry later"));
                }
            }
        }
        Ok(())
    }

    /// Returns the size of the volumes that each node is about to store, so that concurrent requests are spread.
    fn pending_bytes(&self) -> BTreeMap<NodeId, u128> {
        let mut bytes = BTreeMap::new();
        for intent in self.intents.values() {
            if let Action::CreateVolume(new) = &intent.action
                && let Some(group) = self.groups.get(&new.name.group())
            {
                for node in &group.replica_nodes {
                    *bytes.entry(*node).or_default() += u128::from(new.size_bytes.unwrap_or(0));
                }
            }
        }
        bytes
    }

    /// Creates a shared group without volumes, so that its nodes are committed before they store anything. The
    /// caller must queue the intent that creates the volume `first`.
    pub(crate) fn create_shared_group(&mut self, name: Name, first: VolumeId, plan: Plan) -> Event {
        let Plan { failure_domain, policy, replica_nodes } = plan;
        for node in &replica_nodes {
            self.advance_generation_of(*node);
        }
        let group = Group {
            // Reports about a group that does not exist have the first epoch.
            epoch: FIRST_EPOCH + 1,
            owner: replica_nodes[0],
            failure_domain,
            replica_nodes,
            ..self.new_group(first, policy)
        };
        let groups = vec![group.id];
        self.insert_group(name, group);
        self.groups_reassigned(groups)
    }

    /// Deletes a shared group that has no volumes, and orders its nodes to delete their replicas. The caller
    /// must end its intents.
    pub(crate) fn delete_shared_group(&mut self, name: &Name) -> Vec<Event> {
        let group = self.remove_group(name);
        self.take_tombstones(group.owner, group.id, []);
        for lane in group.lanes() {
            self.lanes.remove(&lane);
            self.lane_writers.remove(&lane);
        }
        let tombstone = Tombstone::of_replicas(&group);
        let mut events = vec![self.groups_reassigned(vec![group.id])];
        events.extend(group.replica_nodes.iter().filter_map(|node| self.add_tombstone_of(*node, tombstone)));
        events
    }

    /// Checks that `nodes`, apart from removed ones, are in distinct failure domains.
    pub(super) fn check_domains<'a>(
        domain: &FailureDomain,
        nodes: impl Iterator<Item = &'a Node>,
    ) -> Result<(), String> {
        let mut seen = BTreeMap::new();
        for node in nodes.filter(|node| !node.removed) {
            let own = domain.of(node).ok_or_else(|| format!("node {} has no label {domain}", node.name))?;
            if let Some(other) = seen.insert(own, &node.name) {
                return Err(format!("nodes {other} and {} have the same {domain}", node.name));
            }
        }
        Ok(())
    }

    /// Checks that the replicas of all groups stay in distinct failure domains if `node` replaces its record.
    pub(crate) fn check_labels(&self, node: &Node) -> Result<(), Reason> {
        for (name, group) in self.stored_groups_of(node.node_id) {
            let record = |id: &NodeId| if *id == node.node_id { node } else { &self.nodes[id] };
            Self::check_domains(&group.failure_domain, group.replica_nodes.iter().map(record)).map_err(
                |rule| {
                    let cause = format!("group {name} would lose its failure domains: {rule}");
                    Reason::new(ApiErrorKind::InUse, cause)
                        .hint(format!("first run `ashlar group set {name} --failure-domain node`"))
                },
            )?;
        }
        Ok(())
    }

    /// Checks the invariants of the placement of a group.
    pub(crate) fn check_placement(&self, name: &Name, group: &Group) -> Result<(), String> {
        let nodes = &group.replica_nodes;
        let is_valid = match group.is_shared() {
            false => nodes.is_empty() && self.is_storage_node(group.owner),
            true => {
                nodes.len() == usize::from(group.policy.replicas)
                    && nodes.iter().collect::<BTreeSet<_>>().len() == nodes.len()
                    && nodes.contains(&group.owner)
                    && nodes.iter().all(|node| self.nodes.contains_key(node) && self.is_storage_node(*node))
            }
        };
        ensure(is_valid, || format!("group {name} has an invalid owner or invalid replica nodes"))?;
        ensure(!group.is_shared() || self.volumes_of(name).all(|volume| volume.backing.is_log()), || {
            format!("the shared group {name} has a volume that is not log-structured")
        })
    }
}

fn too_few_domains(domain: &FailureDomain, replicas: u8, available: usize) -> Reason {
    let (unit, hint) = match domain {
        FailureDomain::Label(label) => (
            format!("value of the label {label} among the storage nodes"),
            "set labels with `ashlar node set`, or request fewer replicas",
        ),
        FailureDomain::Device | FailureDomain::Node => (
            "node with an active device".to_owned(),
            "add nodes or devices, request fewer replicas, or specify --failure-domain device",
        ),
    };
    let cause = format!("each replica needs its own {unit}: {replicas} requested, {available} available");
    Reason::new(ApiErrorKind::Conflict, cause).hint(hint)
}
