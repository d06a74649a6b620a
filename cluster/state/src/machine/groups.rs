//! The creation, renaming and deletion of groups, and the transitions between their epochs.
//! `docs/design/cluster-state.md` has the safety arguments.

use super::State;
use crate::error::{conflict, unavailable};
use crate::model::event::Outcome;
use crate::model::storage::group::FIRST_EPOCH;
use crate::placer::new_group::Plan;
use crate::placer::policy::PolicyChange;
use crate::{
    Action, ApiErrorKind, Compression, ErasureCode, Event, FailureDomain, Group, GroupId, Layout, MoveCause,
    Name, NewVolume, NodeId, Reason, StoreKind, StoreRole, Tombstone, VolumeId,
};

impl State {
    /// Creates the group of the log-structured volume `first`, without volumes, so that its nodes are committed before
    /// they store anything. The caller must add the volume, or queue the intent that does.
    pub(super) fn create_group(&mut self, first: &NewVolume, plan: Plan) -> Event {
        let Plan { failure_domain, class, policy, replica_nodes, shard_nodes, is_lazy } = plan;
        let group = Group {
            // Reports about a group that does not exist have the first epoch.
            epoch: FIRST_EPOCH + 1,
            owner: replica_nodes[0],
            failure_domain,
            class,
            layout: Layout::on_nodes(&replica_nodes),
            shard_layout: Layout::on_nodes(&shard_nodes),
            unwritten_lanes: (0..policy.lanes).filter(|_| is_lazy).collect(),
            revision: self.history.revise(),
            ..self.catalog.new_group(&self.tombstones, self.local_node(), first, policy)
        };
        let groups = vec![group.id];
        self.catalog.insert_group(first.name.group(), group);
        self.groups_reassigned(groups)
    }

    /// Deletes a group that has no volumes, which destroys its data key, and orders its nodes to delete their replicas.
    /// The caller must end its intents.
    pub(super) fn delete_group(&mut self, name: &Name) -> Vec<Event> {
        let group = self.catalog.remove_group(name);
        if !group.has_lanes() {
            return Vec::new();
        }
        if group.is_encrypted() {
            self.master_keys.request_purge();
        }
        self.tombstones.take(group.owner, group.id, []);
        self.lanes.forget(&group);
        let tombstone = Tombstone::of_replicas(&group);
        let mut events = vec![self.groups_reassigned(vec![group.id])];
        events.extend(
            group
                .nodes()
                .filter_map(|node| self.tombstones.add_unless_removed(&self.membership, node, tombstone)),
        );
        events
    }

    /// Renames a group with its volumes.
    pub(super) fn rename_group(&mut self, from: &Name, to: &Name) -> Outcome {
        let has_lanes = self.catalog.find_group(from)?.has_lanes();
        if from == to {
            return Ok(Vec::new());
        }
        self.mirrors.check_not_primary(from)?;
        self.imports.check_not_importing(to)?;
        if self.catalog.groups().contains_key(to) || self.intents.has_any(to) {
            return Err(Reason::new(ApiErrorKind::Exists, format!("group {to} already exists"))
                .hint("choose another name"));
        }
        if has_lanes {
            self.catalog.check_created(from)?;
        }
        for volume in self.catalog.volumes_of(from) {
            self.check_not_temporary(to, crate::name_in_group(&volume.name))?;
            // The members and the target of a share would stay behind in the former project.
            if crate::Temporaries::tag_prefix(from) != crate::Temporaries::tag_prefix(to) {
                self.exports.check_not_shared(volume)?;
            }
        }
        let ids: Vec<_> = self.catalog.volumes_of(from).map(|volume| volume.id).collect();
        let renamed = |id: &VolumeId| Event::VolumeRenamed {
            volume: *id,
            from: self.catalog.volumes()[id].name.clone(),
        };
        let mut events: Vec<_> = ids.iter().map(renamed).collect();
        if has_lanes {
            // They could otherwise create a group of the former name with another placement.
            events.extend(self.fail_waiting_intents(from, "its group was renamed"));
        }
        self.catalog.rename_group(from, to);
        self.exports.rename_group(&ids, from, to);
        Ok(events)
    }

    /// Changes the policy of a group. Its epoch continues, unless the new failure domain excludes its owner.
    pub(super) fn set_group_policy(
        &mut self,
        name: &Name,
        compression: Option<Compression>,
        replicas: Option<u8>,
        erasure_code: Option<ErasureCode>,
        min_replicas: Option<u8>,
        domain: Option<&FailureDomain>,
    ) -> Outcome {
        let is_intent = replicas.is_some() || erasure_code.is_some() || domain.is_some();
        let changed = Event::GroupPolicyChanged { group: name.clone() };
        let after = match self.placer().plan_policy(
            name,
            compression,
            replicas,
            erasure_code,
            min_replicas,
            domain,
        )? {
            None => return Ok(Vec::new()),
            Some(PolicyChange::Compression(policy)) => {
                self.catalog.set_policy(name, policy);
                return Ok(vec![changed]);
            }
            Some(PolicyChange::Layout(after)) => *after,
        };
        let mut events = match after.owner == self.catalog.groups()[name].owner {
            true => self.commit_layout(name, after),
            false => self.commit_placement(name, after, is_intent)?,
        };
        events.push(changed);
        Ok(events)
    }

    /// Commits a planned move. It is an intent, so the former owner has stopped serving the group.
    pub(super) fn move_group(&mut self, name: &Name, to: NodeId) -> Outcome {
        let group = self.catalog.find_group(name)?;
        self.membership.check_member(to)?;
        let node = self.membership.node_name(to);
        if group.owner == to {
            return Ok(Vec::new());
        }
        self.placer().check_move(name, to)?;
        let mut events = self.displace_waiting_intents(name, &format!("its group has moved to node {node}"));
        let change =
            |group: &mut Group| (group.owner, group.follows) = (to, group.follows.filter(|it| *it == to));
        let group = self.start_epoch(name, change, &mut events);
        events.push(self.groups_reassigned(vec![group]));
        Ok(events)
    }

    pub(super) fn replace_store(
        &mut self,
        name: &Name,
        kind: StoreKind,
        (from, skip): (NodeId, u8),
        to: NodeId,
        cause: MoveCause,
    ) -> Outcome {
        let group = self.catalog.changeable_group(&self.membership, name)?;
        let after = self.placer().with_replacement(group, kind, (from, skip), to, cause)?;
        match group.needs_handover(kind, from, to, cause) {
            true => self.commit_placement(name, after, true),
            false => Ok(self.commit_layout(name, after)),
        }
    }

    pub(super) fn add_copyset(&mut self, name: &Name, kind: StoreKind, nodes: &[NodeId]) -> Outcome {
        let after = self.placer().with_copyset(
            self.catalog.changeable_group(&self.membership, name)?,
            kind,
            nodes,
        )?;
        Ok(self.commit_layout(name, after))
    }

    /// Makes `node` a spare of the group of `lane`.
    pub(super) fn add_spare(&mut self, lane: GroupId, node: NodeId) -> Outcome {
        let found = self.catalog.group_of_lane(lane).filter(|(_, group)| group.has_lanes());
        let (name, group) = found.ok_or_else(|| conflict("the lane belongs to no group"))?;
        if group.layout.spares().any(|spare| spare.node == node) {
            return Ok(Vec::new());
        }
        Ok(self.commit_layout(&name.clone(), self.placer().with_spare(group, node)?))
    }

    /// Applies [`NodeReport::VacateStores`](crate::NodeReport::VacateStores).
    ///
    /// Suppose that the store on node B is leaving, and that the owner reports it as vacated. Before that report is applied,
    /// B becomes a spare, takes new chunks, and begins to leave again. B has then been leaving only since a later version than
    /// that of the report, and so stays.
    pub(super) fn vacate_stores(
        &mut self,
        name: &Name,
        kind: StoreKind,
        version: u64,
        stores: u64,
        lanes: u32,
    ) -> Outcome {
        let group = self.catalog.changeable_group(&self.membership, name)?;
        let has_left = |role| matches!(role, StoreRole::Leaving { since } if since <= version);
        let removed = stores & group.layout_of(kind).mask_of(|store| has_left(store.role));
        let idle = stores & group.layout_of(kind).mask_of(|store| store.role == StoreRole::Spare);
        if removed | idle == 0 {
            return Ok(Vec::new());
        }
        // The log is never in the stores of shards.
        let unlogged = if kind == StoreKind::Replicas { removed | idle } else { 0 };
        self.lanes.check_vacated(group, unlogged, lanes)?;
        let mut after = group.revised();
        let layout = after.layout_mut(kind);
        layout.set_role(idle, StoreRole::Leaving { since: layout.version });
        layout.remove_stores(removed);
        after.settle_usage();
        let events = self.commit_layout(name, after);
        if removed != 0 {
            self.lanes.fence_creators(&self.catalog.groups()[name], lanes);
        }
        Ok(events)
    }

    /// Gives the group `name` the layouts and the policy of `after`. Its owner follows that change while it serves the group, and
    /// its pending requests stay.
    pub(super) fn commit_layout(&mut self, name: &Name, after: Group) -> Vec<Event> {
        let before = &self.catalog.groups()[name];
        assert_eq!(before.owner, after.owner, "group {name} changes its owner within an epoch");
        let id = after.id;
        let mut events = self.order_deletions(&before.clone(), &after);
        let revision = self.history.revise();
        self.catalog.reindex_group(name, |group| *group = Group { revision, ..after });
        events.push(self.groups_reassigned(vec![id]));
        events
    }

    /// Orders each node that has a store in `before`, and not in `after`, to delete the chunks of that store.
    pub(super) fn order_deletions(&mut self, before: &Group, after: &Group) -> Vec<Event> {
        let of_kind = |kind| {
            let old = before.layout_of(kind);
            let new = after.layout_of(kind);
            let losers = old.nodes().filter(|node| old.stores_on(*node) & !new.stores_on(*node) != 0);
            losers.map(move |node| (node, Tombstone::of_stores(after, kind)))
        };
        let add = |(node, tombstone)| self.tombstones.add_unless_removed(&self.membership, node, tombstone);
        before.store_kinds().flat_map(of_kind).filter_map(add).collect()
    }

    /// Starts an epoch in which the group `name` is `after`. `is_intent` is true if its owner has closed it.
    pub(super) fn commit_placement(&mut self, name: &Name, after: Group, is_intent: bool) -> Outcome {
        const CAUSE: &str = "the mirror of its group has changed";
        let before = self.catalog.groups()[name].clone();
        let started = self.intents.next_of(before.owner).filter(|intent| intent.group.as_ref() == Some(name));
        if !is_intent && started.is_some_and(|it| matches!(it.action, Action::RestoreSnapshot { .. })) {
            return Err(unavailable("a snapshot of it is being restored").hint("retry"));
        }
        let mut events = match is_intent {
            false => self.fail_group_intents(name, started.map(|intent| intent.id), CAUSE),
            // Requests that wait behind a move in the background are still valid for the same owner.
            true if (after.owner, after.policy) == (before.owner, before.policy)
                && after.failure_domain == before.failure_domain =>
            {
                Vec::new()
            }
            true => self.displace_waiting_intents(name, CAUSE),
        };
        events.extend(self.order_deletions(&before, &after));
        let group = self.start_epoch(name, |group| *group = after, &mut events);
        events.push(self.groups_reassigned(vec![group]));
        Ok(events)
    }

    /// Applies `change` to a group and increments its epoch. Its tombstones follow a new owner.
    pub(super) fn start_epoch(
        &mut self,
        name: &Name,
        change: impl FnOnce(&mut Group),
        events: &mut Vec<Event>,
    ) -> GroupId {
        let before = self.catalog.groups()[name].clone();
        let former = before.owner;
        events.extend(self.operations.interrupt_checks(&self.membership, former, name));
        self.catalog.advance_epoch(name, change);
        if !self.catalog.groups()[name].has_placement_of(&before) {
            let revision = self.history.revise();
            self.catalog.update_group(name, |group| group.revision = revision);
        }
        self.transfer_tombstones(name, former, events)
    }

    /// Like [`Self::start_epoch`], if at most the owner changes. A failover does that for all groups of a node at once.
    pub(super) fn start_epoch_on(&mut self, name: &Name, owner: NodeId, events: &mut Vec<Event>) -> GroupId {
        let former = self.catalog.groups()[name].owner;
        events.extend(self.operations.interrupt_checks(&self.membership, former, name));
        self.catalog.assign_owner(name, owner);
        self.transfer_tombstones(name, former, events)
    }

    /// Gives the owner of a group the tombstones that its `former` one has for it. Returns the group's id.
    fn transfer_tombstones(&mut self, name: &Name, former: NodeId, events: &mut Vec<Event>) -> GroupId {
        let Group { id, owner, .. } = self.catalog.groups()[name];
        if owner != former && self.tombstones.of(former).next().is_some() {
            let volumes: Vec<_> = self.catalog.volumes_of(name).map(|volume| volume.id).collect();
            for tombstone in self.tombstones.take(former, id, volumes) {
                events.extend(self.tombstones.add_unless_removed(&self.membership, owner, tombstone));
            }
        }
        id
    }

    /// Starts a new epoch of the groups `names`, and fails their intents for `cause`. One without a live owner gets
    /// another, if possible.
    pub(super) fn reopen_groups(&mut self, names: &[Name], cause: &str) -> Vec<Event> {
        let mut events = Vec::new();
        let mut groups = Vec::new();
        for name in names {
            let started = self.intents.next_of(self.catalog.groups()[name].owner).map(|intent| intent.id);
            events.extend(self.fail_group_intents(name, started, cause));
            // A group that was being created is gone.
            let Some(group) = self.catalog.groups().get(name) else { continue };
            let is_served =
                self.membership.has_live_owner(group) && self.master_keys.can_open(group.owner, group);
            let owner = self.placer().successor(group).filter(|_| !is_served).unwrap_or(group.owner);
            groups.push(self.start_epoch_on(name, owner, &mut events));
        }
        events.extend((!groups.is_empty()).then(|| self.groups_reassigned(groups)));
        events
    }

    /// Advances the assignment version, and returns the event for the reassigned `groups`.
    pub(super) fn groups_reassigned(&mut self, groups: Vec<GroupId>) -> Event {
        self.assignment_version += 1;
        Event::GroupsReassigned { groups }
    }
}
