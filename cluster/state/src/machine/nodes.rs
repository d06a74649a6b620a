//! Changes of nodes that affect other domains: bootstrap, recovery, removal, and the failover of their groups.
//!
//! The consensus layer decides on the creation of a cluster, removals and incarnations, so these are not actions.

use super::State;
use crate::model::event::Outcome;
use crate::{
    ApiErrorKind, Cluster, Event, Group, GroupId, Name, NewNode, NodeChange, NodeId, NodeRole, Reason,
    StateGeneration, USAGE_REPORTS_MAX, UsageReport,
};

impl State {
    /// Makes `bootstrap_node` a member of the new `cluster`, and drops all join tokens. Takes linear time.
    ///
    /// An existing record of the bootstrap node gets only its key and peer address. If that record has another id,
    /// as after the restore of a backup, the bootstrap node takes over everything that it owns.
    ///
    /// # Errors
    /// If the cluster or the bootstrap node is invalid. The state is then unchanged.
    pub fn bootstrap(
        &mut self,
        cluster: Cluster,
        bootstrap_node: NewNode,
        time_ms: u64,
    ) -> Result<(), Reason> {
        cluster.check()?;
        let node_id = bootstrap_node.node_id;
        let former = self.membership.former_record(&bootstrap_node).cloned();
        let former_id = former.as_ref().map(|node| node.node_id);
        let mut after = self.clone();
        if let Some(from) = former_id.or(self.membership.nodes().is_empty().then_some(NodeId::FIRST))
            && from != node_id
        {
            after.reassign(from, node_id);
        }
        after.membership.store_bootstrap_node(bootstrap_node, former, time_ms)?;
        if self.membership.cluster().is_some() {
            // An intent that is pending here may have succeeded in the lost part of the log.
            after.discard_pending_work();
            after.suspend_imports();
            after.require_confirmation(node_id);
        }
        after.lanes.skip_writers(&after.catalog, time_ms);
        after.catalog.require_second_replica();
        after.membership.set_cluster(cluster);
        after.settle_operations(time_ms);
        *self = after;
        Ok(())
    }

    /// Gives the objects of node `from` to node `to`, and removes the record of `from`.
    fn reassign(&mut self, from: NodeId, to: NodeId) {
        self.membership.set_incarnation(from, None);
        self.membership.delete_record(from);
        self.master_keys.forget(from);
        // The catalog ranks the nodes by their devices, so these go first.
        self.devices.reassign(from, to);
        self.catalog.reassign(&self.devices, from, to);
        self.operations.reassign(from, to);
        self.tokens.reassign(from, to);
        self.exports.reassign_portals(from, to);
        self.generations.reassign(from, to);
        self.discard_pending_work();
    }

    /// Marks the pool of `bootstrap_node`, and all groups that have lanes, as unconfirmed.
    pub(crate) fn require_confirmation(&mut self, bootstrap_node: NodeId) {
        self.generations.unconfirm_pool(bootstrap_node);
        self.catalog.unconfirm_groups();
    }

    /// Records that the state lists everything in `group`, or else every lane of the local node.
    pub(super) fn confirm_listed(&mut self, group: Option<GroupId>) -> Vec<Event> {
        let was_unconfirmed = match group {
            None => self.generations.confirm_pool(self.local_node()),
            Some(id) => self.catalog.confirm_group(id),
        };
        Vec::from_iter(was_unconfirmed.then_some(Event::ListingConfirmed))
    }

    /// Adopts the `generation` that the devices have recorded, so that the state counts as current.
    pub(super) fn accept_rollback(&mut self, generation: StateGeneration) -> Outcome {
        if !self.generations.adopt(self.local_node(), generation) {
            return Ok(Vec::new());
        }
        self.catalog.confirm_groups();
        Ok([vec![Event::RollbackAccepted], self.suspend_imports()].concat())
    }

    pub(super) fn rename_node(&mut self, name: &Name) -> Outcome {
        let change = NodeChange { name: Some(name.clone()), ..NodeChange::default() };
        let changes = self.update_node(self.local_node(), &change)?;
        Ok(changes.iter().map(|_| Event::NodeNamed { name: name.clone() }).collect())
    }

    /// Changes a node, unless its devices or groups depend on the role or the labels that it would lose.
    pub(super) fn update_node(&mut self, id: NodeId, change: &NodeChange) -> Outcome {
        let Some(node) = self.membership.changed_node(id, change)? else { return Ok(Vec::new()) };
        let devices = self.devices.of_node(id).filter(|it| it.is_open()).count();
        let groups = self.catalog.owned_count(id).max(self.catalog.stored_group_count(id));
        if !node.profile.roles.contains(&NodeRole::Storage) && devices + groups > 0 {
            let cause = format!("the node needs the storage role (devices: {devices}, groups: {groups})");
            return Err(Reason::new(ApiErrorKind::InUse, cause)
                .hint("delete its volumes and remove its devices first"));
        }
        if node.profile.labels != self.membership.nodes()[&id].profile.labels {
            self.catalog.check_labels(&self.membership, &node)?;
        }
        self.membership.store_node(node)?;
        Ok(vec![Event::NodeChanged { node: id }])
    }

    /// Records that `node` has left the cluster for good, and ends everything that waits for it.
    ///
    /// Its groups are never deleted, and its devices only if it was drained. If it keeps any, its record stays and
    /// is marked as removed.
    pub fn remove_node(&mut self, node: NodeId, time_ms: u64) -> Vec<Event> {
        if self.membership.nodes().get(&node).is_none_or(|record| record.removed) {
            return Vec::new();
        }
        let mut ended = self.end_incarnation(node);
        let remove = |state: &mut State| {
            let cause = format!("node {} was removed from the cluster", state.membership.node_name(node));
            let mut events = state.fail_intents(&Reason::new(ApiErrorKind::Unavailable, &cause));
            let bound = state.local_operations().filter(|operation| !operation.kind.is_portable());
            for id in bound.map(|operation| operation.id).collect::<Vec<_>>() {
                events.extend(state.finish_operation(id, Some(&cause), time_ms)?);
            }
            if let Some(token) = state.tokens.of_node(node).map(|token| token.name.clone()) {
                events.extend(state.tokens.revoke(&token)?);
            }
            state.tombstones.drop_all(state.local_node());
            // A join token tells its holder to trust the nodes that it names. A reusable one would also
            // readmit the removed node as soon as it started with an empty data directory.
            state.membership.drop_join_tokens();
            let has_groups = state.local_groups().chain(state.stored_groups()).next().is_some();
            if has_groups
                || (state.local_devices().next().is_some() && !state.membership.nodes()[&node].draining)
            {
                state.membership.mark_removed(node);
            } else {
                state.delete_node(node);
            }
            events.push(Event::NodeRemoved { node });
            Ok(events)
        };
        ended.extend(
            self.transition(node, time_ms, remove).expect("the node's own operations and token exist"),
        );
        ended
    }

    /// Deletes a node that has no groups from all domains, with the records of its devices.
    fn delete_node(&mut self, node: NodeId) {
        self.devices.remove_all_of(node);
        self.rerank(node);
        self.membership.delete_record(node);
        self.generations.forget(node);
        self.master_keys.forget(node);
    }

    /// Records that an incarnation of `node` has begun, and gives it the groups of which it is a primary and that
    /// have no live owner.
    pub fn begin_incarnation(&mut self, node: NodeId, number: u64) -> Vec<Event> {
        let is_vacant = |group: &Group| {
            group.owner == node
                || (!self.membership.has_live_owner(group) && group.replica_nodes.contains(&node))
        };
        let vacant = self.catalog.stored_groups_of(node).filter(|(_, group)| is_vacant(group));
        let names = vacant.map(|(name, _)| name.clone()).collect();
        self.change_incarnation(node, Some(number), names)
    }

    /// Records that the incarnation of `node` has ended, and gives its groups to other replica nodes.
    pub fn end_incarnation(&mut self, node: NodeId) -> Vec<Event> {
        let owned = self.catalog.stored_groups_of(node).filter(|(_, group)| group.owner == node);
        let names = owned.map(|(name, _)| name.clone()).collect();
        self.change_incarnation(node, None, names)
    }

    /// Sets the incarnation of `node`, and starts a new epoch of the groups `names`.
    fn change_incarnation(&mut self, node: NodeId, number: Option<u64>, names: Vec<Name>) -> Vec<Event> {
        if !self.membership.nodes().contains_key(&node) || self.membership.incarnation_of(node) == number {
            return Vec::new();
        }
        self.membership.set_incarnation(node, number);
        // The restart of a single node is not a change.
        if self.membership.nodes().len() == 1 && names.is_empty() {
            return Vec::new();
        }
        let change = |state: &mut State| {
            state.assignment_version += 1;
            let mut events = vec![Event::IncarnationChanged { node }];
            let started = state.intents.next_of(node).map(|intent| intent.id);
            let mut groups = Vec::new();
            for name in &names {
                let cause = format!(
                    "node {} lost its lease",
                    state.membership.node_name(state.catalog.groups()[name].owner)
                );
                events.extend(state.fail_group_intents(name, started, &cause));
                // A group that was being created is gone.
                let Some(group) = state.catalog.groups().get(name) else { continue };
                let owner = state.placer().successor(group).unwrap_or(group.owner);
                groups.push(state.start_epoch(name, |group| group.owner = owner, &mut events));
            }
            events.extend((!groups.is_empty()).then(|| state.groups_reassigned(groups)));
            Ok(events)
        };
        // A notice has no timestamp.
        self.transition(node, 0, change).expect("the rule does not fail")
    }

    /// Records the capacity of the local node and the usage of its groups. Ignores outdated entries.
    pub(super) fn report_usage(&mut self, capacity_bytes: Option<u64>, reports: &[UsageReport]) -> Outcome {
        if reports.len() > USAGE_REPORTS_MAX {
            let cause = format!("a report has at most {USAGE_REPORTS_MAX} groups");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        let node = self.local_node();
        let mut changed = capacity_bytes.is_some_and(|bytes| self.membership.set_capacity(node, bytes));
        for report in reports {
            let Some(group) = self.catalog.record_usage(node, report) else { continue };
            group.lanes().for_each(|lane| self.lanes.retain_stale(lane, group.usage.incomplete));
            changed = true;
        }
        Ok(Vec::from_iter(changed.then_some(Event::UsageReported { node })))
    }

    /// Gives the replica indexes of abandoned nodes to other nodes, if `events` may have made that possible.
    /// Deletes the record and the devices of an abandoned node once no group refers to it.
    pub(super) fn replace_abandoned_nodes(&mut self, events: &mut Vec<Event>) {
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
        for lost in self.membership.abandoned_nodes().clone().iter().copied() {
            if may_replace {
                self.replace_replicas(lost, events);
            }
            if self.catalog.owned_count(lost) + self.catalog.stored_group_count(lost) == 0 {
                self.delete_node(lost);
                events.push(Event::NodeRemoved { node: lost });
            }
        }
    }

    fn replace_replicas(&mut self, lost: NodeId, events: &mut Vec<Event>) {
        let mut groups = Vec::new();
        for name in self.catalog.stored_groups_of(lost).map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            let group = &self.catalog.groups()[&name];
            let replaced = self.placer().without_abandoned(group, lost);
            let without_shards =
                self.placer().without_abandoned_shards(replaced.as_ref().unwrap_or(group), lost);
            let Some(after) = without_shards.or(replaced) else { continue };
            let started = self.intents.next_of(after.owner).map(|intent| intent.id);
            events.extend(self.fail_group_intents(&name, started, "a replica of its group was replaced"));
            let Some(group) = self.catalog.groups().get(&name).cloned() else { continue };
            for node in after.nodes_with_more_than(&group) {
                self.generations.advance(self.applied, node);
            }
            let vacated = group.replica_indexes(lost) & !after.replica_indexes(lost);
            for index in (0..group.replica_nodes.len()).filter(|index| vacated >> index & 1 == 1) {
                self.lanes.mark_stale(&group, index);
            }
            groups.push(self.start_epoch(&name, |group| *group = after, events));
        }
        if !groups.is_empty() {
            events.push(self.groups_reassigned(groups));
        }
    }
}
