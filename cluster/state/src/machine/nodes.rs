//! Changes of nodes that affect other domains: bootstrap, joining and removal.
//!
//! The consensus layer decides on the creation of a cluster and on removals, so these are not actions.

use super::State;
use crate::membership::Capacities;
use crate::model::event::Outcome;
use crate::{
    ApiErrorKind, CLASSES_MAX, Cluster, Event, JoinError, Name, NewNode, Node, NodeChange, NodeId,
    NodeProfile, NodeRole, Reason, RotationAction, SecretHash, Severity, USAGE_REPORTS_MAX, UsageReport,
};

impl State {
    /// Makes `bootstrap_node` the only member of the quorum `cluster`. Takes linear time.
    ///
    /// A state that has had a quorum before begins a [recovery](crate::History::is_recovering). The bootstrap node then
    /// takes the place of the node with its id, or else of the one with its name.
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
        let mut after = self.clone();
        let id = bootstrap_node.node_id;
        after.begin_recovery(None);
        if !after.history.is_recovering() {
            let wrapped = || Reason::new(ApiErrorKind::Invalid, "the key of a new cluster's CA is wrapped");
            after.history.create(cluster.id, cluster.tag_key().ok_or_else(wrapped)?);
        }
        let named = self.membership.find_node(&bootstrap_node.name).ok();
        let former = self.membership.nodes().get(&id).or(named).cloned();
        let mut node = Node::joined(bootstrap_node, 0, time_ms);
        node.name = former.as_ref().map_or(node.name, |it| it.name.clone());
        let former = after.dissolve(former.map(|it| it.node_id), time_ms);
        after.seat(node, former)?;
        after.membership.set_cluster(cluster);
        after.settle_operations(time_ms);
        *self = after;
        Ok(())
    }

    /// Adds a node that presents a valid `token`. It takes the place of a node with its name, unless that has a lease.
    /// A retry changes nothing.
    pub(super) fn join_node(&mut self, token: &SecretHash, new: &NewNode, time_ms: u64) -> Outcome {
        if self.membership.check_join(token, &new.public_key, &new.name, new.id, time_ms)?.is_some() {
            return Ok(Vec::new());
        }
        self.membership.check_new_id(new.node_id)?;
        match (new.former_cluster, self.history.cluster()) {
            (Some(_), None) => return Err(JoinError::HasOnlyState.into()),
            (Some(former), Some(own)) if former != own => return Err(JoinError::OtherCluster.into()),
            _ => {}
        }
        let mut after = self.clone();
        let node = new.node_id;
        let former = self.membership.find_node(&new.name).ok().map(|it| it.node_id);
        let mut events = former.map_or_else(Vec::new, |former| {
            after.vacate(former, &format!("node {} was reinstalled", new.name), time_ms)
        });
        after.seat(Node::joined(new.clone(), 0, time_ms), former)?;
        after.membership.use_join_token(token, new);
        events.push(Event::NodeJoined { node });
        // Their owners address the node by its id.
        let groups: Vec<_> = after.catalog.stored_groups_of(node).map(|(name, _)| name.clone()).collect();
        events.extend(after.reopen_groups(&groups, &format!("node {} was reinstalled", new.name)));
        *self = after;
        Ok(events)
    }

    /// Stores the record of a new `member`. In the place of a vacated `former` node, it gets everything that belonged
    /// to that node, including its UUID, roles and labels.
    pub(super) fn seat(&mut self, member: Node, former: Option<NodeId>) -> Result<(), Reason> {
        let Some(former) = former else { return self.membership.store_new_node(member) };
        self.reassign(former, member.node_id);
        let record = self.membership.nodes()[&member.node_id].clone();
        let profile = NodeProfile { peer_address: member.profile.peer_address, ..record.profile };
        let Node { name, public_key, .. } = member;
        self.membership.store_node(Node {
            name,
            public_key,
            profile,
            removed: false,
            abandoned: false,
            ..record
        })
    }

    /// Gives the record and the objects of the vacated node `from` the id `to`. Takes linear time.
    pub(super) fn reassign(&mut self, from: NodeId, to: NodeId) {
        self.membership.reassign(from, to);
        self.master_keys.forget(from);
        // The catalog ranks the nodes by their devices, so these go first.
        self.devices.reassign(from, to);
        self.catalog.reassign(&self.devices, from, to);
        self.lanes.reassign(from, Some(to));
        self.operations.reassign(from, to);
        self.exports.reassign_portals(from, to);
        self.exports.reassign_hosts(from, to);
        self.history.reassign(from, to);
    }

    /// Declares the replicas and devices of a removed node lost for good.
    pub(super) fn abandon_node(&mut self, node: NodeId) -> Outcome {
        let events = self.membership.abandon(node)?;
        for id in self.devices.of_node(node).map(|device| device.id).collect::<Vec<_>>() {
            self.devices.mark(id, |device| device.is_abandoned = true);
        }
        Ok(events)
    }

    pub(super) fn apply_rotation(&mut self, action: &RotationAction, time_ms: u64) -> Outcome {
        let unaware = self.mirrors.unaware_remotes(&self.membership).map(ToString::to_string).collect();
        let node = self.local_node();
        let events = self.membership.rotate(node, action, unaware)?;
        if matches!(action, RotationAction::RetireKey(_)) && !events.is_empty() {
            let name = self.membership.node_name(node);
            let message = format!("node {name} has a new key, and its previous one is refused");
            self.log(Severity::Info, "node_key_rotated", message, time_ms);
        }
        Ok(events)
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
            let name = self.membership.node_name(id);
            return Err(Reason::new(ApiErrorKind::InUse, cause).hint(format!(
                "first move its data with `ashlar node drain {name}`, then remove each of its devices with \
                 `ashlar device remove PATH --node {name}`"
            )));
        }
        let is_relabelled = node.profile.labels != self.membership.nodes()[&id].profile.labels;
        if is_relabelled {
            self.catalog.check_labels(&self.membership, &node)?;
        }
        self.membership.store_node(node)?;
        let mut events = vec![Event::NodeChanged { node: id }];
        if is_relabelled {
            events.extend(self.follow_labels(id));
        }
        Ok(events)
    }

    /// Records that `node` has left the cluster for good, and ends everything that waits for it.
    ///
    /// Its groups are never deleted, and its devices only if it was drained. If it keeps any, its record stays and
    /// is marked as removed.
    pub fn remove_node(&mut self, node: NodeId, time_ms: u64) -> Vec<Event> {
        if self.membership.nodes().get(&node).is_none_or(|record| record.removed) {
            return Vec::new();
        }
        let mut events = self.end_incarnation(node);
        let remove = |state: &mut State| {
            let cause = format!("node {} was removed from the cluster", state.membership.node_name(node));
            let mut events = state.vacate(node, &cause, time_ms);
            // A join token tells its holder to trust the nodes that it names. A reusable one would also
            // readmit the removed node as soon as it started with an empty data directory.
            state.membership.drop_join_tokens();
            state.membership.require_new_api_issuer();
            if !state.has_data(node) {
                state.delete_node(node);
            }
            events.push(Event::NodeRemoved { node });
            Ok(events)
        };
        events.extend(self.transition(node, time_ms, remove).expect("the rule does not fail"));
        events
    }

    /// Marks `node` as removed, and fails everything that waits for it with `cause`.
    pub(super) fn vacate(&mut self, node: NodeId, cause: &str, time_ms: u64) -> Vec<Event> {
        let local = self.local_node();
        self.set_local_node(node);
        self.membership.set_incarnation(node, None);
        let mut events = self.fail_intents(&Reason::new(ApiErrorKind::Unavailable, cause));
        let bound = self.local_operations().filter(|operation| !operation.kind.is_portable());
        for id in bound.map(|operation| operation.id).collect::<Vec<_>>() {
            events.extend(self.finish_operation(id, Some(cause), time_ms).expect("the operation is running"));
        }
        if let Some(token) = self.tokens.of_node(node).map(|token| token.name.clone()) {
            events.extend(self.tokens.revoke(&token).expect("the token exists"));
        }
        self.tombstones.drop_all(node);
        self.membership.mark_removed(node);
        self.set_local_node(local);
        events
    }

    /// Returns true if `node` has groups, or devices that are not known to be empty.
    pub(super) fn has_data(&self, node: NodeId) -> bool {
        self.catalog.owned_count(node) + self.catalog.stored_group_count(node) > 0
            || (self.devices.of_node(node).next().is_some() && !self.membership.nodes()[&node].draining)
    }

    /// Deletes a node that has no groups from all domains, with the records of its devices.
    pub(super) fn delete_node(&mut self, node: NodeId) {
        self.catalog.forget_preferences(node);
        self.devices.remove_all_of(node);
        self.rerank(node);
        self.membership.delete_record(node);
        self.history.forget(node);
        self.lanes.reassign(node, None);
        self.master_keys.forget(node);
    }

    /// Records the capacity of the local node and the usage of its groups. Ignores outdated entries.
    pub(super) fn report_usage(
        &mut self,
        capacity_bytes: Option<&Capacities>,
        reports: &[UsageReport],
    ) -> Outcome {
        if reports.len() > USAGE_REPORTS_MAX || capacity_bytes.is_some_and(|it| it.len() > CLASSES_MAX) {
            let cause = format!("a report has at most {USAGE_REPORTS_MAX} groups and {CLASSES_MAX} classes");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        let node = self.local_node();
        let mut changed =
            capacity_bytes.is_some_and(|bytes| self.membership.set_capacity(node, bytes.clone()));
        let mut has_caught_up = false;
        for report in reports {
            let lacking = |(_, it): (_, &crate::Group)| it.usage.incomplete | self.lanes.stale_replicas(it);
            let lacked = self.catalog.group_by_id(report.group).map_or(0, lacking);
            let Some(group) = self.catalog.record_usage(node, report) else { continue };
            group.lanes().for_each(|lane| self.lanes.retain_stale(lane, group.usage.incomplete));
            has_caught_up |= lacked & !group.usage.incomplete != 0;
            changed = true;
        }
        let mut events = Vec::from_iter(changed.then_some(Event::UsageReported { node }));
        // A group below its minimum waits for a complete replica before it gives the place of an abandoned node to another.
        for lost in self.membership.abandoned_nodes().clone().iter().copied().filter(|_| has_caught_up) {
            self.replace_replicas(lost, &mut events);
        }
        Ok(events)
    }

    /// Gives the places of abandoned nodes to other nodes, if `events` may have made that possible.
    /// Deletes the record and the devices of an abandoned node once no group refers to it.
    pub(super) fn replace_abandoned_nodes(&mut self, events: &mut Vec<Event>) {
        let may_help = |event: &Event| {
            matches!(
                event,
                Event::DeviceAdded { .. }
                    | Event::DeviceClassChanged { .. }
                    | Event::DeviceReopened { .. }
                    | Event::GroupPolicyChanged { .. }
                    | Event::NodeChanged { .. }
                    | Event::TombstonesCleared { .. }
                    | Event::IncarnationChanged { .. }
            )
        };
        let may_replace = events.iter().any(may_help);
        let may_vacate =
            |event: &Event| matches!(event, Event::VolumeDeleted { .. } | Event::GroupsReassigned { .. });
        if !may_replace && !events.iter().any(may_vacate) {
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

    /// Lets the nodes that have got disks of `node`, which has no device left, take its part in the stores on those disks.
    pub(super) fn pass_stores_to_heirs(&mut self, node: NodeId, events: &mut Vec<Event>) {
        let groups = self.catalog.stored_groups_of(node);
        let inherited =
            groups.filter_map(|(name, it)| Some((name.clone(), self.placer().with_heirs(it, node)?)));
        for (name, after) in inherited.collect::<Vec<_>>() {
            let started = self.intents.next_of(self.catalog.groups()[&name].owner).map(|intent| intent.id);
            events.extend(self.fail_group_intents(&name, started, "a replica of its group was replaced"));
            let Some(group) = self.catalog.groups().get(&name).cloned() else { continue };
            self.lanes.lose_replicas(&group, group.layout.stores_on(node));
            events.extend(self.order_deletions(&group, &after));
            let id = self.start_epoch(&name, |group| *group = after, events);
            events.push(self.groups_reassigned(vec![id]));
        }
    }

    fn replace_replicas(&mut self, lost: NodeId, events: &mut Vec<Event>) {
        self.pass_stores_to_heirs(lost, events);
        let mut groups = Vec::new();
        for name in self.catalog.stored_groups_of(lost).map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            let group = &self.catalog.groups()[&name];
            let replace = |changed: Option<crate::Group>, kind| {
                self.placer().without_abandoned(changed.as_ref().unwrap_or(group), kind, lost).or(changed)
            };
            let Some(after) = group.store_kinds().fold(None, replace) else { continue };
            let started = self.intents.next_of(after.owner).map(|intent| intent.id);
            events.extend(self.fail_group_intents(&name, started, "a replica of its group was replaced"));
            let Some(group) = self.catalog.groups().get(&name).cloned() else { continue };
            self.lanes.lose_replicas(&group, group.layout.stores_on(lost));
            groups.push(self.start_epoch(&name, |group| *group = after, events));
        }
        if !groups.is_empty() {
            events.push(self.groups_reassigned(groups));
        }
    }
}
