//! The choice of the nodes of a new group, or of a further store of a copyset.

use std::collections::BTreeMap;

use super::Placer;
use crate::devices::Devices;
use crate::model::security::data_key::KEY_HOLDERS_MIN;
use crate::model::storage::erasure::requested_replicas;
use crate::model::storage::group::{avoids_single_copy, check_replica_counts, default_min_replicas};
use crate::{
    Action, ApiErrorKind, ErasureCode, FailureDomain, Group, LANES_MAX, Layout, NewVolume, NodeId, Placement,
    Policy, Reason, StoreKind,
};
use crate::{Backing, DeviceClass, DeviceFilter, ErrorCode};

/// Replica count of a new group whose failure domain is not `device`, if there are enough failure domains.
pub const REPLICAS_DEFAULT: u8 = 3;

/// A new group gets one lane for this many bytes of its first volume.
const BYTES_PER_LANE: u64 = 256 << 30;

/// The order of the candidates for a new store: the stores in the node's domain, whether it is down, whether it is
/// avoided, its [`novelty`], the places that it has just been given, its provisioned share, its number of groups, and its id.
type Rank = (usize, bool, bool, usize, usize, u128, usize, NodeId);

/// Returns 0 if `node` has a store of `kind` already, and may thus have data. For shards, the nodes with replicas come next,
/// because they gain space by encoding.
fn novelty(group: &Group, kind: StoreKind, node: NodeId) -> usize {
    match group.layout_of(kind).stores_on(node) {
        0 => group.layout.nodes().position(|other| other == node).map_or(usize::MAX, |at| at + 1),
        _ => 0,
    }
}

/// The placement of a new group with lanes.
pub(crate) struct Plan {
    pub failure_domain: FailureDomain,
    pub class: DeviceClass,
    pub policy: Policy,
    /// The first is the owner.
    pub replica_nodes: Vec<NodeId>,
    pub shard_nodes: Vec<NodeId>,
    /// True if its lanes take no space until they are written.
    pub is_lazy: bool,
}

impl Placer<'_> {
    /// Returns the placement of the group of `new` on the devices of `node`. The rules for the volume count these.
    pub(crate) fn plan_on_devices(&self, new: &NewVolume, node: NodeId) -> Result<Plan, Reason> {
        let failure_domain = FailureDomain::Device;
        let replicas = requested_replicas(new.replicas, new.erasure_code, &failure_domain)?.unwrap_or(1);
        let policy = policy_of(new, &failure_domain, replicas, self.devices)?;
        let filter = self.filter_for(new, &failure_domain, Some(node));
        self.check_new_filter(new, filter)?;
        self.check_class_devices(node, filter, policy.width())?;
        Ok(Plan {
            failure_domain,
            class: filter.class,
            policy,
            replica_nodes: vec![node; replicas.into()],
            shard_nodes: vec![node; new.erasure_code.map_or(0, |code| code.shards().into())],
            is_lazy: new.lazy && new.backing == Backing::Log { thick: false } && new.parent.is_none(),
        })
    }
}

/// Returns the policy of the group that `new` creates with `replicas` in `domain`.
fn policy_of(
    new: &NewVolume,
    domain: &FailureDomain,
    replicas: u8,
    devices: &Devices,
) -> Result<Policy, Reason> {
    let min_replicas = new.min_replicas.unwrap_or(default_min_replicas(domain, replicas));
    check_replica_counts(replicas, min_replicas)?;
    Ok(Policy {
        compression: new.compression.unwrap_or_default(),
        replicas,
        min_replicas,
        avoids_single_copy: new.min_replicas.is_none() && avoids_single_copy(domain, replicas),
        lanes: new.lanes.unwrap_or_else(|| default_lanes(new, devices)),
        erasure_code: new.erasure_code,
    })
}

/// Returns the lane count that suits the size of `new`. Each lane takes space of its own, so a thin volume counts only as
/// far as a node could store it.
pub(crate) fn default_lanes(new: &NewVolume, devices: &Devices) -> u8 {
    let capacity_bytes = devices.capacities().values().copied().max().unwrap_or(0);
    let bytes = capacity_bytes.min(new.size_bytes.unwrap_or(0).into());
    (bytes / u128::from(BYTES_PER_LANE)).clamp(1, LANES_MAX.into()) as u8
}

impl Placer<'_> {
    /// Returns the placement of the group that `new` creates, or `None` if it creates no lanes. `owner`
    /// is the node that must own it, if any.
    pub(crate) fn plan_group(
        &self,
        new: &NewVolume,
        proposer: NodeId,
        owner: Option<NodeId>,
        placement: &Placement,
    ) -> Result<Option<Plan>, Reason> {
        let name = new.name.group();
        if !new.backing.is_log() || self.catalog.groups().contains_key(&name) || self.intents.has_any(&name) {
            return Ok(None);
        }
        let failure_domain = match &new.failure_domain {
            Some(domain) => domain.clone(),
            None if placement.spread && self.devices.storage_nodes(self.membership).nth(1).is_some() => {
                FailureDomain::Node
            }
            None => FailureDomain::Device,
        };
        if failure_domain.is_device() {
            let node = owner.map_or_else(|| self.place(new, proposer, placement), Ok)?;
            return self.plan_on_devices(new, node).map(Some);
        }
        let erasure_code = new.erasure_code;
        let filter = self.filter_for(new, &failure_domain, None);
        self.check_new_filter(new, filter)?;
        erasure_code.map_or(Ok(()), |code| self.check_domain_count(code, &failure_domain, filter))?;
        let replicas =
            requested_replicas(new.replicas, erasure_code, &failure_domain)?.unwrap_or_else(|| {
                // A request for racks or sites, or for a class that few nodes have, must not silently get a single copy.
                let all = DeviceFilter::of_class(DeviceClass::ANY);
                let fewest = match failure_domain {
                    FailureDomain::Label(_) => 2,
                    _ => self.default_replicas(&failure_domain, all).min(2),
                };
                self.default_replicas(&failure_domain, filter).max(fewest)
            });
        let policy @ Policy { min_replicas, .. } = policy_of(new, &failure_domain, replicas, self.devices)?;

        let is_up = |node: NodeId| {
            self.membership.incarnation_of(node).is_some()
                && (node == proposer || placement.reachable.contains(&node))
        };
        let may_own = |node: NodeId| {
            is_up(node)
                && self.suits(node, filter)
                && failure_domain.of(&self.membership.nodes()[&node]).is_some()
        };
        if let Some(owner) = owner.filter(|owner| !may_own(*owner)) {
            return Err(self.cannot_own(owner, is_up(owner), &failure_domain, filter));
        }
        let first = owner
            .or(Some(proposer).filter(|node| {
                !self.is_avoided(*node, filter.class) && self.master_keys.can_create(*node, new)
            }))
            .filter(|node| may_own(*node));
        let mut replica_nodes = Vec::from_iter(first);
        if new.encrypt {
            let has_key = |node| is_up(node) && self.master_keys.can_create(node, new);
            self.add_nodes(
                &mut replica_nodes,
                StoreKind::Replicas,
                replicas.min(KEY_HOLDERS_MIN as u8),
                &failure_domain,
                filter,
                None,
                has_key,
            )?;
            replica_nodes.retain(|node| first == Some(*node) || has_key(*node));
        }
        self.add_nodes(
            &mut replica_nodes,
            StoreKind::Replicas,
            replicas,
            &failure_domain,
            filter,
            None,
            is_up,
        )?;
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
                    !self.master_keys.can_create(*node, new),
                    self.is_avoided(*node, filter.class),
                    self.catalog.owned_count(*node),
                )
            });
        }
        if !self.master_keys.can_create(replica_nodes[0], new) {
            return Err(self.membership.lacks_master_key(replica_nodes[0]));
        }
        let group = Group {
            owner: replica_nodes[0],
            failure_domain,
            class: filter.class,
            layout: Layout::on_nodes(&replica_nodes),
            ..self.catalog.new_group(self.tombstones, proposer, new, policy)
        };
        let mut shard_nodes = Vec::new();
        self.complete_copyset(&mut shard_nodes, &mut BTreeMap::new(), &group, StoreKind::Shards, is_up)?;
        let Group { failure_domain, class, .. } = group;
        Ok(Some(Plan { failure_domain, class, policy, replica_nodes, shard_nodes, is_lazy: false }))
    }

    /// Returns the default replica count of a new group in `domain`, which is not `device`.
    pub(crate) fn default_replicas(&self, domain: &FailureDomain, filter: DeviceFilter<'_>) -> u8 {
        self.domain_count(filter, domain, None, REPLICAS_DEFAULT.into()).max(1) as u8
    }

    /// Checks that `filter` has devices in enough failure domains for a group with `policy`.
    pub(super) fn check_domains_for(
        &self,
        policy: &Policy,
        domain: &FailureDomain,
        filter: DeviceFilter<'_>,
    ) -> Result<(), Reason> {
        policy.erasure_code.map_or(Ok(()), |code| self.check_domain_count(code, domain, filter))?;
        let mut rooms = BTreeMap::<&str, usize>::new();
        for own in self.suitable_nodes(filter).filter_map(|node| domain.of(node)) {
            *rooms.entry(own).or_default() += 1;
        }
        let available: usize = rooms
            .into_values()
            .map(|nodes| nodes.min(domain.stores_per_domain(StoreKind::Replicas, policy.replicas)))
            .sum();
        match available >= policy.replicas.into() {
            true => Ok(()),
            false => Err(self.explain(filter, too_few_domains(domain, policy.replicas, available))),
        }
    }

    fn cannot_own(
        &self,
        node: NodeId,
        is_up: bool,
        domain: &FailureDomain,
        filter: DeviceFilter<'_>,
    ) -> Reason {
        let name = self.membership.node_name(node);
        let (code, cause) = match is_up {
            false => (ErrorCode::Unavailable, format!("node {name} is unreachable or has no lease")),
            true if self.devices.capacity_bytes(node) == 0 => {
                (ErrorCode::NotEnoughDevices, format!("node {name} has no device for log-structured volumes"))
            }
            true => match self.devices.check_suits(&self.membership.nodes()[&node], filter) {
                Ok(()) => (ErrorCode::Conflict, format!("node {name} has no label {domain}")),
                Err(reason) => return reason,
            },
        };
        Reason::new(code, cause).hint("choose another node, or omit --node")
    }

    /// Checks that `filter` has devices in a failure domain for each shard of `code`.
    pub(super) fn check_domain_count(
        &self,
        code: ErasureCode,
        domain: &FailureDomain,
        filter: DeviceFilter<'_>,
    ) -> Result<(), Reason> {
        let needed = code.shards();
        let available = self.domain_count(filter, domain, None, needed.into());
        let (unit, hint) = match domain {
            _ if available >= needed.into() => return Ok(()),
            FailureDomain::Label(label) => (
                format!("storage nodes with different values of the label {label}"),
                "set labels with `ashlar node set`",
            ),
            FailureDomain::Device | FailureDomain::Node => {
                ("nodes with an active device".into(), "add nodes")
            }
        };
        let cause = format!("the erasure code {code} needs {needed} {unit}, but the cluster has {available}");
        let shortage = Reason::new(shortage_code(domain), cause);
        Err(self.explain(filter, shortage.hint(format!("{hint}, or choose a code with fewer shards"))))
    }

    /// Extends the `nodes` of a copyset of `group` to the size that its policy demands. `given` counts the places that the same
    /// change has given to each node, so that one node does not join all copysets.
    pub(super) fn complete_copyset(
        &self,
        nodes: &mut Vec<NodeId>,
        given: &mut BTreeMap<NodeId, usize>,
        group: &Group,
        kind: StoreKind,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Result<(), Reason> {
        let domain = &group.failure_domain;
        let filter = group.filter();
        let size = group.copyset_size(kind);
        let kept = nodes.len();
        let added = self.add_nodes(nodes, kind, size, domain, filter, Some((group, given)), is_up);
        nodes[kept..].iter().for_each(|node| *given.entry(*node).or_default() += 1);
        match (added, group.policy.erasure_code) {
            (Err(reason), Some(code)) => self.check_domain_count(code, domain, filter).and(Err(reason)),
            (added, _) => added,
        }
    }

    /// Extends the `nodes` of a copyset to `size` nodes that suit `filter`, evenly over the failure domains. Prefers nodes that
    /// are up, then those that are not avoided, then those that have a store of the group, then the lowest provisioned share of
    /// the capacity, then the fewest groups. `existing` has the group if it exists, and the places that each node has just been
    /// given.
    #[expect(clippy::too_many_arguments, reason = "a new group has no record yet that would have them")]
    fn add_nodes(
        &self,
        nodes: &mut Vec<NodeId>,
        kind: StoreKind,
        size: u8,
        domain: &FailureDomain,
        filter: DeviceFilter<'_>,
        existing: Option<(&Group, &BTreeMap<NodeId, usize>)>,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Result<(), Reason> {
        if nodes.len() >= usize::from(size) {
            return Ok(());
        }
        let (group, given) = existing.unzip();
        let class = filter.class;
        let pending_bytes = self.pending_bytes(filter.class);
        // With several classes, the share of one class does not follow the ranking.
        let is_ranked = self.devices.classes().len() == 1;
        let limit = domain.stores_per_domain(kind, size);
        while nodes.len() < usize::from(size) {
            let used = nodes.iter().map(|node| &self.membership.nodes()[node]);
            let taken: Vec<_> =
                used.filter(|node| !node.removed).filter_map(|node| domain.of(node)).collect();
            let (mut best, mut deleting): (Option<Rank>, Option<Reason>) = (None, None);
            for &(share, groups, node) in self.catalog.ranked_nodes() {
                // Pending volumes only lower the rank of a node, so no later one can be better.
                if is_ranked && best.is_some_and(|best| best < (0, false, false, 0, 0, share, groups, node)) {
                    break;
                }
                let own =
                    self.membership.nodes().get(&node).filter(|it| !it.removed).and_then(|it| domain.of(it));
                let sharing = own.map_or(limit, |own| taken.iter().filter(|it| **it == own).count());
                let on_node = nodes.iter().filter(|other| **other == node).count();
                if sharing >= limit
                    || on_node >= domain.stores_per_node(size)
                    || group.is_some_and(|it| !it.admits(node))
                    || !self.suits(node, filter)
                {
                    continue;
                }
                if let Some(Err(reason)) = group.map(|group| self.check_not_deleting(group, kind, node)) {
                    deleting.get_or_insert(reason);
                    continue;
                }
                let bytes = self.share_of(node, class, self.catalog.provisioned_on(node))
                    + pending_bytes.get(&node).unwrap_or(&0);
                let share = (bytes << 32) / self.devices.class_bytes(node, class);
                let novelty = group.map_or(0, |group| novelty(group, kind, node));
                let places = given.and_then(|given| given.get(&node)).copied().unwrap_or(0);
                let rank = (
                    sharing,
                    !is_up(node),
                    self.is_avoided(node, class),
                    novelty,
                    places,
                    share,
                    groups,
                    node,
                );
                best = Some(best.map_or(rank, |best| rank.min(best)));
            }
            match (best, deleting) {
                (Some((.., node)), _) => nodes.push(node),
                (None, None) => return Err(self.explain(filter, too_few_domains(domain, size, nodes.len()))),
                (None, Some(reason)) => return Err(reason),
            }
        }
        Ok(())
    }

    /// Returns the size of the volumes that each node is about to store in `class`, so that concurrent requests are spread.
    fn pending_bytes(&self, class: DeviceClass) -> BTreeMap<NodeId, u128> {
        let mut bytes = BTreeMap::new();
        for intent in self.intents.all().values() {
            if let Action::CreateVolume(new) = &intent.action
                && let Some(group) = self.catalog.groups().get(&new.name.group())
                && group.class.overlaps(class)
            {
                for node in group
                    .nodes()
                    .filter(|node| group.layouts().iter().any(|it| it.copyset_with(*node) == Some(0)))
                {
                    *bytes.entry(node).or_default() += u128::from(new.size_bytes.unwrap_or(0));
                }
            }
        }
        bytes
    }
}

fn too_few_domains(domain: &FailureDomain, replicas: u8, available: usize) -> Reason {
    let (unit, hint) = match domain {
        FailureDomain::Label(label) if domain.stores_per_domain(StoreKind::Replicas, replicas) > 1 => (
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
    Reason::new(shortage_code(domain), cause).hint(hint)
}

/// Returns the error code for a cluster with too few failure domains. Labels may be what is missing, instead of devices.
fn shortage_code(domain: &FailureDomain) -> ErrorCode {
    match domain {
        FailureDomain::Label(_) => ErrorCode::Conflict,
        FailureDomain::Device | FailureDomain::Node => ErrorCode::NotEnoughDevices,
    }
}
