//! Changes of a group's policy, and the replica nodes that follow from them.

use super::Placer;
use crate::error::unavailable;
use crate::model::storage::erasure::{requested_replicas, thick_conflict};
use crate::model::storage::group::{avoids_single_copy, check_replica_counts, default_min_replicas};
use crate::{ApiErrorKind, Compression, ErasureCode, FailureDomain, Group, Name, Policy, Reason};
use crate::{Holder, MoveCause, Tombstone};

/// How a group gets another policy.
pub(crate) enum PolicyChange {
    /// Only future writes are affected, so the epoch continues.
    InPlace(Policy),
    /// The holders or the replica counts change, and the group becomes this one.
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
        after.remove_holders(|holder| holder.index >= replicas);
        if replicas < before.replicas {
            // The owner verifies that the remaining replicas have all data.
            after.spares.clear();
        }
        self.assign_replica_nodes(group, &mut after)?;
        if !after.replica_nodes.contains(&after.owner) {
            after.owner = self
                .successor(&after)
                .ok_or_else(|| unavailable("the nodes of the remaining replicas are down"))?;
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

    /// Sets the primaries of `after`, which is `group` with another replica count or failure domain. A chunk is named
    /// after its replica index, so the nodes that remain keep their indexes.
    fn assign_replica_nodes(&self, group: &Group, after: &mut Group) -> Result<(), Reason> {
        let (before, replicas) = (group.policy.replicas, after.policy.replicas);
        if replicas > before && self.lacks_minimum(group) {
            let cause = format!("fewer than {} of its replica nodes are up", group.policy.min_replicas);
            return Err(unavailable(cause)
                .hint("restore a node, or first lower the minimum with `ashlar group set --min-replicas`"));
        }
        after.replica_nodes.truncate(replicas.into());
        let is_up = |node| self.membership.incarnation_of(node).is_some();
        if let Some(down) = after.replica_nodes.iter().find(|node| replicas < before && !is_up(**node)) {
            let cause =
                format!("node {} would keep its replica, but is down", self.membership.node_name(*down));
            return Err(unavailable(cause).hint("retry when the group is healthy"));
        }
        let kept = after.replica_nodes.len();
        let staying = self.staying_indexes(after);
        // Without this exception, a spread whose only destination has died could neither end nor be undone.
        let is_reversal = !after.spans_nodes()
            && group.holders.iter().chain(&group.draining_shards).all(|it| it.node == group.owner);
        if staying.len() < kept && group.is_moving() && !is_reversal {
            return Err(unavailable("its replicas would have to move, and an earlier move has not ended")
                .hint("retry when `ashlar group show` lists no draining node"));
        }
        let mut nodes: Vec<_> = staying.iter().map(|index| after.replica_nodes[*index]).collect();
        if after.spans_nodes() {
            // The nodes that are about to drain are no candidates either.
            let mut leaving = after.clone();
            for index in (0..kept).filter(|index| !staying.contains(index)) {
                leaving.remove_holders(|holder| usize::from(holder.index) == index);
                let draining = |node| Holder::draining(node, index, MoveCause::Convert, 0);
                leaving.holders.extend(after.writable_nodes(index).map(draining));
            }
            self.add_replica_nodes(&mut nodes, replicas, &after.failure_domain, Some(&leaving), is_up)?;
        } else {
            let node = after.owner;
            if group.spans_nodes() && self.membership.is_leaving(node) {
                let name = self.membership.node_name(node);
                let cause = format!("its owner, node {name}, is draining or in maintenance");
                return Err(Reason::new(ApiErrorKind::Conflict, cause)
                    .hint("first choose the node that is to store it, with `ashlar group move`"));
            }
            if staying.len() < replicas.into()
                && self.tombstones.contains(&node, &Tombstone::of_replicas(group))
            {
                let cause =
                    format!("node {} is still deleting its former replica", self.membership.node_name(node));
                return Err(unavailable(cause).hint("retry later"));
            }
            nodes.resize(replicas.into(), node);
        }
        let others = (0..replicas.into()).filter(|index| !staying.contains(index));
        for (index, &node) in others.zip(&nodes[staying.len()..]) {
            if !after.writable_nodes(index).all(is_up) {
                after.usage.incomplete |= 1 << index;
            }
            match index < kept {
                true if is_up(node) => after.relocate(index, node, self.catalog.replica_bytes(group)),
                true => return Err(unavailable(format!("node {} is down", self.membership.node_name(node)))),
                false => after.replica_nodes.push(node),
            }
        }
        self.check_holders(after)
    }

    /// Returns the replica indexes whose nodes suit the failure domain of `group`. That of the owner has precedence.
    fn staying_indexes(&self, group: &Group) -> Vec<usize> {
        let mut indexes: Vec<_> = (0..group.replica_nodes.len()).collect();
        if !group.spans_nodes() {
            indexes.retain(|index| group.writable_nodes(*index).all(|node| node == group.owner));
            return indexes;
        }
        indexes.sort_by_key(|index| group.replica_nodes[*index] != group.owner);
        // The rules are those for a group that has only the indexes accepted so far.
        let mut accepted = Group { replica_nodes: Vec::new(), holders: Vec::new(), ..group.clone() };
        indexes.retain(|index| {
            let (mut with, position) = (accepted.clone(), accepted.replica_nodes.len());
            let is_taken = group.writable_nodes(*index).any(|node| with.replica_index(node).is_some());
            with.replica_nodes.push(group.replica_nodes[*index]);
            with.holders.extend(
                group.extensions(*index).map(|node| Holder::extension(node, position, MoveCause::Full)),
            );
            let fits = !is_taken && with.check_domains(|node| &self.membership.nodes()[&node]).is_ok();
            if fits {
                accepted = with;
            }
            fits
        });
        indexes
    }
}
