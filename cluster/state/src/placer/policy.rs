//! Changes of a group's policy, and the replica nodes that follow from them.

use super::Placer;
use crate::model::storage::erasure::{requested_replicas, thick_conflict};
use crate::model::storage::group::{avoids_single_copy, check_replica_counts, default_min_replicas};
use crate::{ApiErrorKind, Compression, ErasureCode, FailureDomain, Group, Name, Policy, Reason};

/// How a group gets another policy.
pub(crate) enum PolicyChange {
    /// Only future writes are affected, so the epoch continues.
    InPlace(Policy),
    /// The members or the replica counts change, and the group becomes this one.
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
        let avoids_single_copy = min_replicas.is_none()
            && match replicas == before.replicas {
                true => before.avoids_single_copy,
                false => avoids_single_copy(&domain, replicas),
            };
        let min_replicas = min_replicas.unwrap_or(match replicas == before.replicas {
            true => before.min_replicas,
            false => default_min_replicas(&domain, replicas),
        });
        let compression = compression.unwrap_or(before.compression);
        let policy =
            Policy { compression, replicas, min_replicas, avoids_single_copy, erasure_code, ..before };
        if policy == before && domain == group.failure_domain {
            return Ok(None);
        }
        if group.is_shared() {
            self.catalog.check_created(name)?;
        } else if !self.catalog.has_log_volume(name) {
            return Err(no_log_volume(name));
        }

        self.check_conversion(group, &policy, &domain)?;
        // The shards of a group that is not shared need no assignment.
        let erasure_code = if group.is_shared() { before.erasure_code } else { erasure_code };
        if policy == (Policy { compression, erasure_code, ..before }) && domain == group.failure_domain {
            return Ok(Some(PolicyChange::InPlace(policy)));
        }
        check_replica_counts(replicas, min_replicas)?;
        let mut after = Group { failure_domain: domain, policy, ..group.clone() };
        after.remove_members(|member| member.index >= replicas);
        self.assign_replica_nodes(name, &mut after)?;
        self.assign_shard_nodes(&mut after, |node| self.membership.incarnation_of(node).is_some())?;
        after.check_shard_domains(|node| &self.membership.nodes()[&node]).map_err(|rule| {
            let cause = format!("its shards would not be in distinct failure domains: {rule}");
            Reason::new(ApiErrorKind::Conflict, cause).hint("set labels with `ashlar node set`")
        })?;
        if !after.replica_nodes.contains(&after.owner) {
            after.owner = self.successor(&after).ok_or_else(|| {
                Reason::new(ApiErrorKind::Unavailable, "the nodes of the remaining replicas are down")
            })?;
        }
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
        let spreads = !group.is_shared()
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
            Some(code) if group.policy.erasure_code != Some(code) => match domain.is_device() {
                true => self.devices.check_enough_for(self.membership, code, group.owner),
                false => self.check_domain_count(code, domain),
            },
            _ => Ok(()),
        }
    }

    /// Sets the primaries of `after`, which is the group `name` with another replica count or failure domain. A
    /// chunk is named after its replica index, so the nodes that remain keep their indexes.
    fn assign_replica_nodes(&self, name: &Name, after: &mut Group) -> Result<(), Reason> {
        let (group, replicas, domain) =
            (&self.catalog.groups()[name], after.policy.replicas, &after.failure_domain);
        let refuse = |cause: String, hint: &str| Err(Reason::new(ApiErrorKind::Conflict, cause).hint(hint));
        let copy = "create a new group with that policy, and copy the volumes through a host";
        if group.is_shared() && domain.is_device() {
            return refuse("a group that is replicated across nodes cannot return to one node".into(), copy);
        }
        if domain.is_device() {
            let cause = "the replication of a group whose failure domain is device cannot be changed";
            let hint = match after.policy.erasure_code.or(group.policy.erasure_code) {
                Some(_) => "a group with N replicas converts to and from codes with N-1 parity shards",
                None => "add nodes to replicate a group with 1 replica across them, or create a new group",
            };
            return refuse(cause.into(), hint);
        }
        let mut nodes = group.replica_nodes.clone();
        if !group.is_shared() {
            self.membership.check_may_share()?;
            if group.policy.replicas > 1 {
                let cause = format!(
                    "its {} replicas are on one node, and cannot be separated",
                    group.policy.replicas
                );
                return refuse(cause, copy);
            }
            if let Some(other) = self.catalog.volumes_of(name).find(|volume| !volume.backing.is_log()) {
                let cause =
                    format!("volume {} is not log-structured, so it cannot be replicated", other.name);
                return refuse(cause, "put pass-through, memory and null volumes in a separate group");
            }
            if self.membership.incarnation_of(group.owner).is_none() {
                let cause = format!("node {} has no lease", self.membership.node_name(group.owner));
                return Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("retry when the node is up"));
            }
            nodes.push(group.owner);
        }
        if group.is_shared() && replicas > group.policy.replicas && self.lacks_minimum(group) {
            let cause = format!("fewer than {} of its replica nodes are up", group.policy.min_replicas);
            return Err(Reason::new(ApiErrorKind::Unavailable, cause)
                .hint("restore a node, or first lower the minimum with `ashlar group set --min-replicas`"));
        }
        nodes.truncate(replicas.into());
        if replicas < group.policy.replicas
            && let Some(down) = nodes.iter().find(|node| self.membership.incarnation_of(**node).is_none())
        {
            let cause =
                format!("node {} would keep its replica, but is down", self.membership.node_name(*down));
            return Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("retry when the group is healthy"));
        }
        after.replica_nodes.clone_from(&nodes);
        if let Err(rule) = after.check_domains(|node| &self.membership.nodes()[&node]) {
            let cause = format!("its replicas would not be in distinct failure domains: {rule}");
            return refuse(cause, "set labels with `ashlar node set`");
        }
        self.add_replica_nodes(&mut nodes, replicas, domain, Some(group), |node| {
            self.membership.incarnation_of(node).is_some()
        })?;
        after.replica_nodes = nodes;
        Ok(())
    }
}

/// Builds the error for an operation that requires a group with a log-structured volume.
fn no_log_volume(group: &Name) -> Reason {
    Reason::new(ApiErrorKind::Conflict, format!("group {group} has no log-structured volume"))
        .hint("a storage policy applies only to log-structured volumes; create one with `ashlar volume create NAME --size SIZE`")
}
