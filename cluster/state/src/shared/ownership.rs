//! The incarnations of nodes, and the changes of owner that follow from them or that an operator requests.

use crate::machine::apply::Outcome;
use crate::{ApiErrorKind, Event, Group, GroupId, Name, NodeId, Reason, State};

impl State {
    /// Returns the number of the live incarnation of `node`. The epoch of each shared group that the node owns
    /// belongs to that incarnation, and no other may serve the group.
    pub fn incarnation_of(&self, node: NodeId) -> Option<u64> {
        self.incarnations.get(&node).copied()
    }

    /// Returns false for a shared group that waits for one of its replica nodes to return.
    pub fn has_live_owner(&self, group: &Group) -> bool {
        !group.is_shared() || self.incarnations.contains_key(&group.owner)
    }

    /// Returns a number that changes with each [`Event::GroupsReassigned`] and [`Event::IncarnationChanged`].
    pub fn assignment_version(&self) -> u64 {
        self.assignment_version
    }

    /// Returns the shared groups that the local node owns, ordered by name.
    pub fn owned_shared_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.stored_groups().filter(|(_, group)| group.owner == self.local_node())
    }

    /// Records that an incarnation of `node` has begun, and gives it the groups of which it is a primary and that
    /// have no live owner.
    pub fn begin_incarnation(&mut self, node: NodeId, number: u64) -> Vec<Event> {
        let is_vacant = |group: &Group| {
            group.owner == node || (!self.has_live_owner(group) && group.replica_nodes.contains(&node))
        };
        let vacant = self.stored_groups_of(node).filter(|(_, group)| is_vacant(group));
        let names = vacant.map(|(name, _)| name.clone()).collect();
        self.change_incarnation(node, Some(number), names)
    }

    /// Records that the incarnation of `node` has ended, and gives its shared groups to other replica nodes.
    pub fn end_incarnation(&mut self, node: NodeId) -> Vec<Event> {
        let owned = self.stored_groups_of(node).filter(|(_, group)| group.owner == node);
        let names = owned.map(|(name, _)| name.clone()).collect();
        self.change_incarnation(node, None, names)
    }

    /// Sets the incarnation of `node`, and starts a new epoch of the groups `names`.
    fn change_incarnation(&mut self, node: NodeId, number: Option<u64>, names: Vec<Name>) -> Vec<Event> {
        if !self.nodes.contains_key(&node) || self.incarnation_of(node) == number {
            return Vec::new();
        }
        self.incarnations.set(node, number.unwrap_or(0), number.is_some());
        // The restart of a single node is not a change.
        if self.nodes.len() == 1 && names.is_empty() {
            return Vec::new();
        }
        let change = |state: &mut State| {
            state.assignment_version += 1;
            let mut events = vec![Event::IncarnationChanged { node }];
            let started = state.next_intent(node).map(|intent| intent.id);
            let mut groups = Vec::new();
            for name in &names {
                let cause = format!("node {} lost its lease", state.node_name(state.groups[name].owner));
                events.extend(state.fail_group_intents(name, started, &cause));
                // A group that was being created is gone.
                let Some(group) = state.groups.get(name) else { continue };
                let owner = state.successor(group).unwrap_or(group.owner);
                groups.push(state.start_epoch(name, |group| group.owner = owner, &mut events));
            }
            events.extend((!groups.is_empty()).then(|| state.groups_reassigned(groups)));
            Ok(events)
        };
        self.transition(node, change).expect("the rule does not fail")
    }

    /// Returns the best owner among the live primaries of `group`: one that has its key, then one that is in service,
    /// then one whose replica is
    /// not known to lack data, so that it reads locally, then the preferred one, then the one with the fewest groups.
    pub(crate) fn successor(&self, group: &Group) -> Option<NodeId> {
        let stale = self.stale_replicas(group) | group.draining_indexes() | group.usage.incomplete;
        let live =
            group.replica_nodes.iter().enumerate().filter(|(_, node)| self.incarnations.contains_key(node));
        let rank = |&(index, &node): &(usize, &NodeId)| {
            let is_unfit = self.is_leaving(node) || self.reported_capacity(node) == Some(0);
            let is_other = group.preferred_owner() != Some(node);
            (
                !self.can_open(node, group),
                is_unfit,
                stale >> index & 1,
                is_other,
                self.index.groups.count(&node),
                node,
            )
        };
        live.min_by_key(rank).map(|(_, node)| *node)
    }

    /// Applies `change` to a group and increments its epoch. Its tombstones follow a new owner.
    pub(super) fn start_epoch(
        &mut self,
        name: &Name,
        change: impl FnOnce(&mut Group),
        events: &mut Vec<Event>,
    ) -> GroupId {
        let former = self.groups[name].owner;
        events.extend(self.interrupt_checks(former, name));
        self.reindex_group(name, |group| {
            change(group);
            group.epoch += 1;
        });
        let Group { id, owner, .. } = self.groups[name];
        if owner != former {
            let volumes: Vec<_> = self.volumes_of(name).map(|volume| volume.id).collect();
            for tombstone in self.take_tombstones(former, id, volumes) {
                events.extend(self.add_tombstone_of(owner, tombstone));
            }
        }
        id
    }

    pub(super) fn groups_reassigned(&mut self, groups: Vec<GroupId>) -> Event {
        self.assignment_version += 1;
        Event::GroupsReassigned { groups }
    }

    /// Commits a planned move. It is an intent, so the former owner has stopped serving the group.
    pub(crate) fn move_group(&mut self, name: &Name, to: NodeId) -> Outcome {
        let group = self.find_group(name)?;
        self.check_member(to)?;
        let node = self.node_name(to);
        if group.owner == to {
            return Ok(Vec::new());
        }
        if !group.is_shared() {
            let cause = format!("all its data is on node {}", self.node_name(group.owner));
            return Err(Reason::new(ApiErrorKind::Conflict, cause)
                .hint(format!("replicate it first: ashlar group set {name} --replicas 3")));
        }
        if !group.replica_nodes.contains(&to) {
            let nodes: Vec<_> = group.replica_nodes.iter().map(|node| self.node_name(*node)).collect();
            return Err(Reason::new(ApiErrorKind::Conflict, format!("node {node} has no replica of it"))
                .hint(format!("choose one of {}", nodes.join(", "))));
        }
        if self.incarnation_of(to).is_none() {
            return Err(Reason::new(ApiErrorKind::Unavailable, format!("node {node} is down"))
                .hint("run `ashlar node list` to see the state of the nodes"));
        }
        if !self.can_open(to, group) {
            return Err(self.lacks_master_key(to));
        }
        self.check_created(name)?;
        let mut events = self.fail_waiting_intents(name, &format!("its group has moved to node {node}"));
        let change =
            |group: &mut Group| (group.owner, group.follows) = (to, group.follows.filter(|it| *it == to));
        let group = self.start_epoch(name, change, &mut events);
        events.push(self.groups_reassigned(vec![group]));
        Ok(events)
    }

    /// Checks that a shared group has its first volume.
    pub(crate) fn check_created(&self, name: &Name) -> Result<(), Reason> {
        if self.has_log_volume(name) {
            return Ok(());
        }
        Err(Reason::new(ApiErrorKind::Unavailable, format!("group {name} is still being created"))
            .hint("retry"))
    }
}
