//! Changes of a group's policy, and the replica nodes that follow from them.

use super::Placer;
use super::stores::too_many_stores;
use crate::error::unavailable;
use crate::model::storage::erasure::{requested_replicas, thick_conflict};
use crate::model::storage::group::{avoids_single_copy, check_replica_counts, default_min_replicas};
use crate::{ApiErrorKind, Compression, ErasureCode, FailureDomain, Group, Name, Policy, Reason};
use crate::{MoveCause, NodeId, Store, StoreMove, Tombstone};

/// How a group gets another policy.
pub(crate) enum PolicyChange {
    /// Only future writes are affected, so the epoch continues.
    InPlace(Policy),
    /// The nodes or the replica counts change, and the group becomes this one.
    NewEpoch(Box<Group>),
}

impl Placer<'_> {
    /// Returns how the group `name` gets the requested policy, or `None` if it already has it.
    pub(crate) fn plan_policy(
        &self,
        name: &Name,
        compression: Option<Compression>,
        replicas: Option<u8>,
        erasure_code: Option<ErasureCode>,
        min_replicas: Option<u8>,
        domain: Option<&FailureDomain>,
    ) -> Result<Option<PolicyChange>, Reason> {
        let group = self.catalog.find_group(name)?;
        let before = group.policy;
        let (Policy { replicas, erasure_code, .. }, domain) =
            self.requested_layout(group, replicas, erasure_code, domain)?;
        // The minimum follows the count and the kind of failure domain, unless it is requested.
        let is_same = replicas == before.replicas && domain.is_device() == group.failure_domain.is_device();
        let (default_min, avoids_single_copy) = match is_same {
            true => (before.min_replicas, before.avoids_single_copy),
            false => (default_min_replicas(&domain, replicas), avoids_single_copy(&domain, replicas)),
        };
        let avoids_single_copy = avoids_single_copy && min_replicas.is_none();
        let min_replicas = min_replicas.unwrap_or(default_min);
        let compression = compression.unwrap_or(before.compression);
        let policy =
            Policy { compression, replicas, min_replicas, avoids_single_copy, erasure_code, ..before };
        if policy == before && domain == group.failure_domain {
            return Ok(None);
        }
        self.catalog.check_created(name)?;
        self.check_conversion(group, &policy, &domain)?;
        if policy == (Policy { compression, ..before }) && domain == group.failure_domain {
            return Ok(Some(PolicyChange::InPlace(policy)));
        }
        check_replica_counts(replicas, min_replicas)?;
        let mut after = Group { failure_domain: domain, policy, ..group.clone() };
        if replicas > before.replicas || after.failure_domain != group.failure_domain {
            after.usage.converting_from.get_or_insert(before.replicas);
        }
        after.usage.converting_from = after.usage.converting_from.map(|count| count.min(replicas));
        self.assign_copysets(group, &mut after)?;
        if !after.is_replica_node(after.owner) {
            after.owner =
                self.successor(&after).ok_or_else(|| unavailable("the nodes of its replicas are down"))?;
        }
        self.check_devices(group, &after)?;
        self.assign_shard_nodes(&mut after, |node| self.membership.incarnation_of(node).is_some())?;
        after.check_shard_domains(|node| &self.membership.nodes()[&node]).map_err(|rule| {
            let cause = format!("its shards would not be in distinct failure domains: {rule}");
            Reason::new(ApiErrorKind::Conflict, cause).hint("set labels with `ashlar node set`")
        })?;
        self.master_keys.check_new_owner(self.membership, group, &after)?;
        Ok(Some(PolicyChange::NewEpoch(Box::new(after))))
    }

    /// Returns the policy of `group` with the requested replica count or erasure code, and its failure domain.
    pub(crate) fn requested_layout(
        &self,
        group: &Group,
        replicas: Option<u8>,
        code: Option<ErasureCode>,
        domain: Option<&FailureDomain>,
    ) -> Result<(Policy, FailureDomain), Reason> {
        let (before, own) = (group.policy, &group.failure_domain);
        let requested = requested_replicas(replicas, code, own)?;
        let spreads = !group.spans_nodes()
            && requested.is_some_and(|replicas| replicas > before.replicas)
            && self.devices.storage_nodes(self.membership).nth(1).is_some();
        let domain = domain.unwrap_or(if spreads { &FailureDomain::Node } else { own }).clone();
        let erasure_code = if requested.is_some() { code } else { before.erasure_code };
        let replicas =
            erasure_code.map(|code| code.replicas(&domain)).or(replicas).unwrap_or(before.replicas);
        Ok((Policy { replicas, erasure_code, ..before }, domain))
    }

    /// Checks that `group` can be converted to the erasure code of `policy`, or to its replicas.
    fn check_conversion(&self, group: &Group, policy: &Policy, domain: &FailureDomain) -> Result<(), Reason> {
        match policy.erasure_code {
            // The engine reads stripes only in replicated lanes.
            None if policy.replicas == 1 && group.shard_holders().next().is_some() => Err(Reason::new(
                ApiErrorKind::Conflict,
                "a group with erasure-coded data needs at least 2 replicas",
            )
            .hint("convert it with --replicas 2, and wait until `ashlar group show` lists no shards")),
            Some(_) if self.catalog.has_thick_volume(group) => Err(thick_conflict()),
            Some(code) if group.policy.erasure_code != Some(code) && !domain.is_device() => {
                self.check_domain_count(code, domain)
            }
            _ => Ok(()),
        }
    }

    /// Checks that the owner has a device for each replica and shard that it gets, if it stores all of `after`.
    fn check_devices(&self, group: &Group, after: &Group) -> Result<(), Reason> {
        if after.spans_nodes() || (!group.spans_nodes() && after.policy.width() <= group.policy.width()) {
            return Ok(());
        }
        match after.policy.erasure_code {
            Some(code) => self.devices.check_enough_for(self.membership, code, after.owner),
            None => self.devices.check_replica_count(after.policy.replicas, after.owner),
        }
    }

    /// Sets the copysets of `after`, which is `group` with another replica count or failure domain. The stores that lose
    /// their places leave once the owner has moved or verified their data.
    fn assign_copysets(&self, group: &Group, after: &mut Group) -> Result<(), Reason> {
        if after.policy.replicas > group.policy.replicas && self.lacks_minimum(group) {
            let cause = format!("fewer than {} of its replica nodes are up", group.policy.min_replicas);
            return Err(unavailable(cause)
                .hint("restore a node, or first lower the minimum with `ashlar group set --min-replicas`"));
        }
        after.layout = group.layout.next();
        let (replica_bytes, mut copysets) = (self.catalog.replica_bytes(group), Vec::new());
        for position in 0..group.layout.copysets.len() {
            let mut copyset = match copysets.first() {
                Some(first) if !after.spans_nodes() => Vec::clone(first),
                _ => self.staying_stores(group, position, after)?,
            };
            for node in self.further_nodes(group, &copyset, after)? {
                copyset.push(after.layout.find_or_add_store(node, &copyset).ok_or_else(too_many_stores)?);
            }
            let before = &group.layout.copysets[position];
            let mut added = copyset.iter().copied().filter(|number| !before.contains(number));
            for store in group.layout.copyset(position).filter(|store| !copyset.contains(&store.number)) {
                let (to, bytes) = (added.next(), group.copyset_bytes(replica_bytes, position));
                self.check_is_up(to.and_then(|to| after.layout.store(to)), "")?;
                after.layout.record_move(StoreMove {
                    from: store.number,
                    to,
                    cause: MoveCause::Convert,
                    bytes,
                });
                after.usage.rebuild_bytes = after.usage.rebuild_bytes.saturating_add(bytes);
                if self.working_stores(group) >> store.number & 1 == 0 {
                    after.usage.incomplete |= crate::store_mask(to);
                }
            }
            after.usage.incomplete |= crate::store_mask(added);
            copysets.push(copyset);
        }
        after.layout.copysets = copysets;
        after.settle_copysets();
        if after.layout.has_stores_of(&group.layout) {
            after.layout = group.layout.clone();
        }
        self.check_copysets(after)
    }

    /// Checks that the node of `store` is up. The error says that it is not, after `role`.
    fn check_is_up(&self, store: Option<&Store>, role: &str) -> Result<(), Reason> {
        match store.filter(|store| self.membership.incarnation_of(store.node).is_none()) {
            Some(down) => {
                Err(unavailable(format!("node {} {role}is down", self.membership.node_name(down.node)))
                    .hint("retry when the group is healthy"))
            }
            None => Ok(()),
        }
    }

    /// Returns the stores of the copyset of `group` at `position` that keep their places under the policy of `after`. That of
    /// the owner has precedence, and then those that are complete.
    fn staying_stores(&self, group: &Group, position: usize, after: &Group) -> Result<Vec<u8>, Reason> {
        let (complete, lagging) = (self.complete_stores(group), self.lagging_stores(group));
        let mut stores: Vec<_> = group.layout.copyset(position).collect();
        stores
            .sort_by_key(|it| (it.node != group.owner, !complete >> it.number & 1, lagging >> it.number & 1));
        let mut staying: Vec<&Store> = Vec::new();
        for store in stores {
            let nodes: Vec<_> =
                staying.iter().chain([&store]).map(|it| &self.membership.nodes()[&it.node]).collect();
            let fits = match after.spans_nodes() {
                true => after.check_copyset(nodes.into_iter()).is_ok(),
                false => store.node == after.owner,
            };
            if fits && staying.len() < after.policy.replicas.into() {
                if after.policy.replicas < group.policy.replicas {
                    self.check_is_up(Some(store), "would keep its replica, but ")?;
                }
                staying.push(store);
            }
        }
        let numbers = group.layout.copysets[position].iter().copied();
        Ok(numbers.filter(|number| staying.iter().any(|store| store.number == *number)).collect())
    }

    /// Returns the nodes of the stores that `copyset` lacks under the policy of `after`.
    fn further_nodes(&self, group: &Group, copyset: &[u8], after: &Group) -> Result<Vec<NodeId>, Reason> {
        let replicas = after.policy.replicas;
        if after.spans_nodes() {
            let mut nodes: Vec<_> =
                copyset.iter().filter_map(|it| Some(after.layout.store(*it)?.node)).collect();
            let is_up = |node| self.membership.incarnation_of(node).is_some();
            self.add_replica_nodes(&mut nodes, replicas, &after.failure_domain, Some(after), is_up)?;
            return Ok(nodes.split_off(copyset.len()));
        }
        let (node, name) = (after.owner, self.membership.node_name(after.owner));
        if group.spans_nodes() && self.membership.is_leaving(node) {
            let cause = format!("its owner, node {name}, is draining or in maintenance");
            return Err(Reason::new(ApiErrorKind::Conflict, cause)
                .hint("first choose the node that is to store it, with `ashlar group move`"));
        }
        if copyset.len() < replicas.into() && self.tombstones.contains(&node, &Tombstone::of_replicas(group))
        {
            return Err(
                unavailable(format!("node {name} is still deleting its former replica")).hint("retry later")
            );
        }
        Ok(vec![node; usize::from(replicas) - copyset.len()])
    }
}
