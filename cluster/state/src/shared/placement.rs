//! The choice of replica nodes, and the creation and deletion of shared groups.

use std::collections::{BTreeMap, BTreeSet};

use crate::machine::invariants::ensure;
use crate::security::data_key::KEY_HOLDERS_MIN;
use crate::storage::erasure::requested_replicas;
use crate::storage::group::{
    FIRST_EPOCH, REPLICAS_DEFAULT, avoids_single_copy, check_replica_counts, default_min_replicas,
};
use crate::{
    Action, ApiErrorKind, Event, FailureDomain, Group, GroupId, MEMBERS_MAX, MemberRole, Name, NewVolume,
    Node, NodeId, Placement, Policy, Reason, State, Tombstone,
};

/// The order of the candidates for a new replica: the replicas in the node's domain, whether it is down, whether it is
/// avoided, its provisioned share, its number of groups, and its id.
type Rank = (usize, bool, bool, u128, usize, NodeId);

/// The placement of a new shared group.
pub(crate) struct Plan {
    failure_domain: FailureDomain,
    policy: Policy,
    /// The first is the owner.
    pub replica_nodes: Vec<NodeId>,
    shard_nodes: Vec<NodeId>,
}

impl State {
    /// Returns the shared groups that have a replica or shards on the local node, ordered by name.
    pub fn stored_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.stored_groups_of(self.local_node())
    }

    /// Returns the shared groups that have a replica or shards on `node`, ordered by name.
    pub fn stored_groups_of(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Group)> {
        self.index.stored_groups.get(&node).map(|name| (name, &self.groups[name]))
    }

    /// Returns the number of shared groups that have a replica or shards on `node`.
    pub fn stored_group_count(&self, node: NodeId) -> usize {
        self.index.stored_groups.count(&node)
    }

    /// Returns true if the chunks of `lane` belong on the local node's devices.
    pub fn stores_lane(&self, lane: GroupId) -> bool {
        self.group_of_lane(lane).is_some_and(|(name, group)| match group.is_shared() {
            true => group.is_stored_on(self.local_node()),
            false => group.owner == self.local_node() && self.has_log_volume(name),
        })
    }

    /// Returns the size of the active devices of `node`, in bytes.
    pub(crate) fn capacity_bytes(&self, node: NodeId) -> u128 {
        self.index.device_bytes.get(&node).copied().unwrap_or(0)
    }

    /// Returns the nodes that can take a new replica.
    pub(crate) fn storage_nodes(&self) -> impl Iterator<Item = &Node> {
        self.index.device_bytes.keys().filter_map(|node| self.nodes.get(node)).filter(|node| !node.removed)
    }

    /// Returns true if `node` gets a new group only for lack of an alternative: it is draining, in maintenance or full.
    pub(crate) fn is_avoided(&self, node: NodeId) -> bool {
        let is_full = |bytes| bytes == 0 || self.node_load(node).is_full();
        self.is_leaving(node) || self.reported_capacity(node).is_some_and(is_full)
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
        let erasure_code = new.erasure_code;
        erasure_code.map_or(Ok(()), |code| self.check_domain_count(code, &failure_domain))?;
        let replicas =
            requested_replicas(new.replicas, erasure_code, &failure_domain)?.unwrap_or_else(|| {
                let mut seen = BTreeSet::new();
                let domains = self.storage_nodes().filter_map(|node| failure_domain.of(node));
                domains.filter(|domain| seen.insert(*domain)).take(REPLICAS_DEFAULT.into()).count().max(1)
                    as u8
            });
        let min_replicas = new.min_replicas.unwrap_or(default_min_replicas(&failure_domain, replicas));
        check_replica_counts(replicas, min_replicas)?;

        let is_up = |node: NodeId| {
            self.incarnation_of(node).is_some() && (node == proposer || placement.reachable.contains(&node))
        };
        let may_own = |node: NodeId| {
            is_up(node) && self.capacity_bytes(node) > 0 && failure_domain.of(&self.nodes[&node]).is_some()
        };
        if let Some(owner) = owner.filter(|owner| !may_own(*owner)) {
            return Err(self.cannot_own(owner, is_up(owner), &failure_domain));
        }
        let first = owner
            .or(Some(proposer).filter(|node| !self.is_avoided(*node) && self.can_create(*node, new)))
            .filter(|node| may_own(*node));
        let mut replica_nodes = Vec::from_iter(first);
        if new.encrypt {
            let has_key = |node| is_up(node) && self.can_create(node, new);
            self.add_replica_nodes(
                &mut replica_nodes,
                replicas.min(KEY_HOLDERS_MIN as u8),
                &failure_domain,
                None,
                has_key,
            )?;
            replica_nodes.retain(|node| first == Some(*node) || has_key(*node));
        }
        self.add_replica_nodes(&mut replica_nodes, replicas, &failure_domain, None, is_up)?;
        let up = replica_nodes.iter().filter(|node| is_up(**node)).count();
        if up < usize::from(min_replicas) {
            let cause = format!("writes need {min_replicas} replicas, but only {up} suitable nodes are up");
            return Err(Reason::new(ApiErrorKind::Unavailable, cause)
                .hint("run `ashlar node list` to see the state of the nodes"));
        }
        if first.is_none() {
            replica_nodes.sort_by_key(|node| {
                (
                    !is_up(*node),
                    !self.can_create(*node, new),
                    self.is_avoided(*node),
                    self.index.groups.count(node),
                )
            });
        }
        if !self.can_create(replica_nodes[0], new) {
            return Err(self.lacks_master_key(replica_nodes[0]));
        }
        let (compression, lanes) = (new.compression.unwrap_or_default(), new.lanes.unwrap_or(1));
        let avoids_single_copy = new.min_replicas.is_none() && avoids_single_copy(&failure_domain, replicas);
        let policy = Policy { compression, replicas, min_replicas, avoids_single_copy, lanes, erasure_code };
        let mut group = Group { failure_domain, replica_nodes, ..self.new_group(new, policy) };
        self.assign_shard_nodes(&mut group, is_up)?;
        let Group { failure_domain, replica_nodes, shard_nodes, .. } = group;
        Ok(Some(Plan { failure_domain, policy, replica_nodes, shard_nodes }))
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

    /// Extends the primaries `nodes` to `replicas` nodes, evenly over the failure domains. Prefers nodes that are up,
    /// then those that are not avoided, then the lowest provisioned share of the capacity, then the fewest groups.
    /// `group` is the group if it exists.
    pub(super) fn add_replica_nodes(
        &self,
        nodes: &mut Vec<NodeId>,
        replicas: u8,
        domain: &FailureDomain,
        group: Option<&Group>,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Result<(), Reason> {
        let pending_bytes = self.pending_bytes();
        let members = group.map_or(&[][..], |group| &group.members);
        // The node would delete its new replica together with its former one.
        let is_deleting = |node: &NodeId| {
            group.is_some_and(|group| self.tombstones.contains(node, &Tombstone::of_replicas(group)))
        };
        let limit = domain.replicas_per_domain(replicas);
        while nodes.len() < usize::from(replicas) {
            // The extensions of a replica in a site are in the site of its primary.
            let extensions = members.iter().filter(|it| it.role == MemberRole::Extension && limit == 1);
            let used = nodes.iter().chain(extensions.map(|it| &it.node)).map(|node| &self.nodes[node]);
            let taken: Vec<_> =
                used.filter(|node| !node.removed).filter_map(|node| domain.of(node)).collect();
            let (mut best, mut deleting): (Option<Rank>, Option<NodeId>) = (None, None);
            for &(share, groups, node) in self.index.ranked_nodes.iter() {
                // Pending volumes only lower the rank of a node, so no later one can be better.
                if best.is_some_and(|best| best < (0, false, false, share, groups, node)) {
                    break;
                }
                let own = self.nodes.get(&node).filter(|it| !it.removed).and_then(|it| domain.of(it));
                let sharing = own.map_or(limit, |own| taken.iter().filter(|it| **it == own).count());
                if sharing >= limit || nodes.contains(&node) || members.iter().any(|it| it.node == node) {
                    continue;
                }
                if is_deleting(&node) {
                    deleting = Some(deleting.map_or(node, |other| node.min(other)));
                    continue;
                }
                let share =
                    self.index.provisioned_share(node, pending_bytes.get(&node).copied().unwrap_or(0));
                let rank = (sharing, !is_up(node), self.is_avoided(node), share, groups, node);
                best = Some(best.map_or(rank, |best| rank.min(best)));
            }
            match (best, deleting) {
                (Some((.., node)), _) => nodes.push(node),
                (None, None) => return Err(too_few_domains(domain, replicas, nodes.len())),
                (None, Some(node)) => {
                    let cause = format!("node {} is still deleting its former replica", self.node_name(node));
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
                for node in group.nodes().filter(|node| group.member(*node).is_none()) {
                    *bytes.entry(node).or_default() += u128::from(new.size_bytes.unwrap_or(0));
                }
            }
        }
        bytes
    }

    /// Creates a shared group without volumes, so that its nodes are committed before they store anything. The
    /// caller must queue the intent that creates the volume `first`.
    pub(crate) fn create_shared_group(&mut self, name: Name, first: &NewVolume, plan: Plan) -> Event {
        let Plan { failure_domain, policy, replica_nodes, shard_nodes } = plan;
        let group = Group {
            // Reports about a group that does not exist have the first epoch.
            epoch: FIRST_EPOCH + 1,
            owner: replica_nodes[0],
            failure_domain,
            replica_nodes,
            shard_nodes,
            ..self.new_group(first, policy)
        };
        group.nodes().for_each(|node| self.advance_generation_of(node));
        let groups = vec![group.id];
        self.insert_group(name, group);
        self.groups_reassigned(groups)
    }

    /// Deletes a shared group that has no volumes, and orders its nodes to delete their replicas. The caller
    /// must end its intents.
    pub(crate) fn delete_shared_group(&mut self, name: &Name) -> Vec<Event> {
        let group = self.destroy_group(name);
        self.take_tombstones(group.owner, group.id, []);
        for lane in group.lanes() {
            self.lanes.remove(&lane);
            self.lane_writers.remove(&lane);
        }
        let tombstone = Tombstone::of_replicas(&group);
        let mut events = vec![self.groups_reassigned(vec![group.id])];
        events.extend(group.nodes().filter_map(|node| self.add_tombstone_of(node, tombstone)));
        events
    }

    /// Checks that the replicas of all groups keep their failure domains if `node` replaces its record.
    pub(crate) fn check_labels(&self, node: &Node) -> Result<(), Reason> {
        let record = |id: NodeId| if id == node.node_id { node } else { &self.nodes[&id] };
        for (name, group) in self.stored_groups_of(node.node_id) {
            let keeps_sites = || group.site_masks(record) == self.site_masks(group);
            group
                .check_domains(record)
                .and_then(|()| group.check_shard_domains(record))
                .and_then(|()| ensure(keeps_sites(), || "its sites would change".into()))
                .map_err(|rule| {
                    let cause = format!("group {name} would lose its failure domains: {rule}");
                    Reason::new(ApiErrorKind::InUse, cause)
                        .hint(format!("first run `ashlar group set {name} --failure-domain node`"))
                })?;
        }
        Ok(())
    }

    /// Checks the invariants of the placement of a group.
    pub(crate) fn check_placement(&self, name: &Name, group: &Group) -> Result<(), String> {
        let nodes = &group.replica_nodes;
        let is_valid = match group.is_shared() {
            false => group.nodes().next().is_none() && self.is_storage_node(group.owner),
            true => {
                nodes.len() == usize::from(group.policy.replicas)
                    && group.replica_holders().collect::<BTreeSet<_>>().len()
                        == nodes.len() + group.members.len()
                    && group.has_valid_shard_nodes()
                    && group.members.len() <= MEMBERS_MAX
                    && group.members.iter().all(|member| member.index < group.policy.replicas)
                    && nodes.contains(&group.owner)
                    && group.nodes().all(|node| self.nodes.contains_key(&node) && self.is_storage_node(node))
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
        FailureDomain::Label(label) if domain.replicas_per_domain(replicas) > 1 => (
            format!("storage node, and at most 2 may have the same {label}"),
            "add nodes, set labels with `ashlar node set`, or request fewer replicas",
        ),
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
