//! Changes of a group's policy and of its replica nodes.

use crate::machine::apply::Outcome;
use crate::storage::erasure::{requested_replicas, thick_conflict};
use crate::storage::group::{avoids_single_copy, check_replica_counts, default_min_replicas};
use crate::{
    ApiErrorKind, Compression, ErasureCode, Event, FailureDomain, Group, Name, NodeId, Policy, Reason, State,
};

impl State {
    pub(crate) fn set_group_policy(
        &mut self,
        name: &Name,
        compression: Option<Compression>,
        replicas: Option<u8>,
        erasure_code: Option<ErasureCode>,
        min_replicas: Option<u8>,
        domain: Option<&FailureDomain>,
    ) -> Outcome {
        let is_intent = replicas.is_some() || erasure_code.is_some() || domain.is_some();
        let group = self.find_group(name)?;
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
            return Ok(Vec::new());
        }
        if group.is_shared() {
            self.check_created(name)?;
        } else if !self.has_log_volume(name) {
            return Err(no_log_volume(name));
        }
        let changed = Event::GroupPolicyChanged { group: name.clone() };
        self.check_conversion(group, &policy, &domain)?;
        // The shards of a group that is not shared need no assignment.
        let erasure_code = if group.is_shared() { before.erasure_code } else { erasure_code };
        if policy == (Policy { compression, erasure_code, ..before }) && domain == group.failure_domain {
            self.reindex_group(name, |group| group.policy = policy);
            return Ok(vec![changed]);
        }
        check_replica_counts(replicas, min_replicas)?;
        let mut after = Group { failure_domain: domain, policy, ..group.clone() };
        after.remove_members(|member| member.index >= replicas);
        self.assign_replica_nodes(name, &mut after)?;
        self.assign_shard_nodes(&mut after, |node| self.incarnation_of(node).is_some())?;
        after.check_shard_domains(|node| &self.nodes[&node]).map_err(|rule| {
            let cause = format!("its shards would not be in distinct failure domains: {rule}");
            Reason::new(ApiErrorKind::Conflict, cause).hint("set labels with `ashlar node set`")
        })?;
        if !after.replica_nodes.contains(&after.owner) {
            after.owner = self.successor(&after).ok_or_else(|| {
                Reason::new(ApiErrorKind::Unavailable, "the nodes of the remaining replicas are down")
            })?;
        }
        self.check_new_owner(group, &after)?;
        let added = group.replica_nodes.len().max(1)..after.replica_nodes.len();
        let mut events = self.commit_members(name, after.clone(), is_intent)?;
        added.for_each(|index| self.mark_stale(&after, index));
        events.push(changed);
        Ok(events)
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
            && self.storage_nodes().nth(1).is_some();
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
            Some(_) if self.index.thick_bytes.contains_key(&group.id) => Err(thick_conflict()),
            Some(code) if group.policy.erasure_code != Some(code) => match domain.is_device() {
                true => self.check_devices_for(code, group.owner),
                false => self.check_domain_count(code, domain),
            },
            _ => Ok(()),
        }
    }

    /// Sets the primaries of `after`, which is the group `name` with another replica count or failure domain. A
    /// chunk is named after its replica index, so the nodes that remain keep their indexes.
    fn assign_replica_nodes(&self, name: &Name, after: &mut Group) -> Result<(), Reason> {
        let (group, replicas, domain) = (&self.groups[name], after.policy.replicas, &after.failure_domain);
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
            self.check_may_share()?;
            if group.policy.replicas > 1 {
                let cause = format!(
                    "its {} replicas are on one node, and cannot be separated",
                    group.policy.replicas
                );
                return refuse(cause, copy);
            }
            if let Some(other) = self.volumes_of(name).find(|volume| !volume.backing.is_log()) {
                let cause =
                    format!("volume {} is not log-structured, so it cannot be replicated", other.name);
                return refuse(cause, "put pass-through, memory and null volumes in a separate group");
            }
            if self.incarnation_of(group.owner).is_none() {
                let cause = format!("node {} has no lease", self.node_name(group.owner));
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
            && let Some(down) = nodes.iter().find(|node| self.incarnation_of(**node).is_none())
        {
            let cause = format!("node {} would keep its replica, but is down", self.node_name(*down));
            return Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("retry when the group is healthy"));
        }
        after.replica_nodes.clone_from(&nodes);
        if let Err(rule) = after.check_domains(|node| &self.nodes[&node]) {
            let cause = format!("its replicas would not be in distinct failure domains: {rule}");
            return refuse(cause, "set labels with `ashlar node set`");
        }
        self.add_replica_nodes(&mut nodes, replicas, domain, Some(group), |node| {
            self.incarnation_of(node).is_some()
        })?;
        after.replica_nodes = nodes;
        Ok(())
    }

    /// Keeps a rebuilt cluster from serving a single replica until the operator lowers the minimum again. The seal
    /// record that excluded that replica may be in the lost part of the log. No group may have a live owner.
    pub(crate) fn require_second_replica(&mut self) {
        self.groups = self.groups.map_values(|mut group| {
            if group.replica_nodes.len() > 1 {
                group.policy.min_replicas = group.policy.min_replicas.max(2);
            }
            group
        });
    }

    /// Declares the replicas on a removed node lost for good, so that other nodes take its place.
    ///
    /// The removal alone does not suffice: restoring a backup removes all nodes, and one of them returns with
    /// its data.
    pub(crate) fn replace_node(&mut self, node: NodeId) -> Outcome {
        match self.nodes.get(&node) {
            Some(record) if !record.removed => {
                Err(Reason::new(ApiErrorKind::Conflict, "it is still a member of the cluster"))
            }
            Some(record) if !record.abandoned => {
                self.nodes.get_mut(&node).expect("found above").abandoned = true;
                self.index.abandoned_nodes.set(node, true);
                Ok(vec![Event::NodeChanged { node }])
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Gives the replica indexes of abandoned nodes to other nodes, if `events` may have made that possible.
    /// Deletes the record and the devices of an abandoned node once no group refers to it.
    pub(crate) fn replace_abandoned_nodes(&mut self, events: &mut Vec<Event>) {
        let may_help = |event: &Event| {
            matches!(
                event,
                Event::DeviceAdded { .. }
                    | Event::DeviceReopened { .. }
                    | Event::GroupPolicyChanged { .. }
                    | Event::NodeChanged { .. }
                    | Event::TombstonesCleared { .. }
                    | Event::IncarnationChanged { .. }
            )
        };
        let may_replace = events.iter().any(may_help);
        let may_release =
            |event: &Event| matches!(event, Event::VolumeDeleted { .. } | Event::GroupsReassigned { .. });
        if !may_replace && !events.iter().any(may_release) {
            return;
        }
        for lost in self.index.abandoned_nodes.clone().iter().copied() {
            if may_replace {
                self.replace_replicas(lost, events);
            }
            if self.index.groups.count(&lost) + self.stored_group_count(lost) == 0 {
                self.delete_node(lost);
                events.push(Event::NodeRemoved { node: lost });
            }
        }
    }

    fn replace_replicas(&mut self, lost: NodeId, events: &mut Vec<Event>) {
        let mut groups = Vec::new();
        for name in self.index.stored_groups.get(&lost).cloned().collect::<Vec<_>>() {
            let group = &self.groups[&name];
            let replaced = self.without_abandoned(group, lost);
            let without_shards = self.without_abandoned_shards(replaced.as_ref().unwrap_or(group), lost);
            let Some(after) = without_shards.or(replaced) else { continue };
            let started = self.next_intent(after.owner).map(|intent| intent.id);
            events.extend(self.fail_group_intents(&name, started, "a replica of its group was replaced"));
            let Some(group) = self.groups.get(&name).cloned() else { continue };
            for node in after.nodes().filter(|node| !group.is_stored_on(*node)) {
                self.advance_generation_of(node);
            }
            if let Some(index) = group.replica_index(lost).filter(|_| after.replica_index(lost).is_none()) {
                self.mark_stale(&group, index);
            }
            groups.push(self.start_epoch(&name, |group| *group = after, events));
        }
        if !groups.is_empty() {
            events.push(self.groups_reassigned(groups));
        }
    }

    /// Returns true if too few replicas of a shared group are up, not counting those that are moving. It then gets no
    /// replica without a draining member, because an empty one must not be the reason that it opens.
    fn lacks_minimum(&self, group: &Group) -> bool {
        let counts = self.live_replicas(group) & !group.draining_indexes();
        counts.count_ones() < u32::from(group.policy.min_replicas)
    }

    /// Returns `group` without the abandoned node `lost`, unless the group lacks its minimum, or no live node can take
    /// the place of a primary. Unlike a draining member, `lost` is not waited for: its chunks count as lost.
    fn without_abandoned(&self, group: &Group, lost: NodeId) -> Option<Group> {
        let is_up = |node| self.incarnation_of(node).is_some();
        if self.lacks_minimum(group) {
            return None;
        }
        let mut after = group.clone();
        if !after.remove_members(|member| member.node == lost).is_empty() {
            return Some(after);
        }
        let index = group.replica_index(lost)?;
        let node = group.extensions(index).find(|node| is_up(*node)).or_else(|| {
            let mut nodes: Vec<_> =
                group.replica_nodes.iter().copied().filter(|node| *node != lost).collect();
            self.add_replica_nodes(
                &mut nodes,
                group.policy.replicas,
                &group.failure_domain,
                Some(group),
                is_up,
            )
            .ok()?;
            nodes.pop().filter(|node| is_up(*node))
        })?;
        after.substitute(index, lost, node, 0);
        after.check_domains(|node| &self.nodes[&node]).is_ok().then_some(after)
    }
}

/// Builds the error for an operation that requires a group with a log-structured volume.
fn no_log_volume(group: &Name) -> Reason {
    Reason::new(ApiErrorKind::Conflict, format!("group {group} has no log-structured volume"))
        .hint("a storage policy applies only to log-structured volumes; create one with `ashlar volume create NAME --size SIZE`")
}
