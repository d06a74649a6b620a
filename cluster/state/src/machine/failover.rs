//! The reassignment of a node's groups after its incarnation has begun or ended.
//!
//! The consensus layer decides on incarnations, so these changes are not actions. One log entry visits at most
//! [`REASSIGNED_GROUPS_MAX`] groups, because Raft and the leases share the reactor that applies it. The leader proposes
//! [`Change::ReassignGroups`](crate::Change::ReassignGroups) until all groups have been visited.

use super::State;
use crate::{Event, Group, GroupId, Name, NodeId};

/// Maximum number of groups that one log entry visits for a change of an incarnation. They take a few milliseconds.
pub const REASSIGNED_GROUPS_MAX: usize = 256;

impl State {
    /// Records that an incarnation of `node` has begun. Starts to give the node the groups of which it is a replica node and that
    /// have no live owner.
    pub fn begin_incarnation(&mut self, node: NodeId, number: u64) -> Vec<Event> {
        self.change_incarnation(node, Some(number))
    }

    /// Records that the incarnation of `node` has ended. Starts to give its groups to other replica nodes.
    pub fn end_incarnation(&mut self, node: NodeId) -> Vec<Event> {
        self.change_incarnation(node, None)
    }

    /// Finishes all reassignments at once, in time proportional to the groups of their nodes. Only for a copy of the state.
    pub fn finish_reassignments(&mut self) {
        while !self.membership.reassignments().is_empty() {
            self.transition(self.local_node(), 0, |state| Ok(state.continue_reassignment()))
                .expect("the rule does not fail");
        }
    }

    fn change_incarnation(&mut self, node: NodeId, number: Option<u64>) -> Vec<Event> {
        if !self.membership.nodes().contains_key(&node) || self.membership.incarnation_of(node) == number {
            return Vec::new();
        }
        self.membership.set_incarnation(node, number);
        // The restart of a single node is not a change.
        if self.membership.nodes().len() == 1 && self.catalog.stored_group_count(node) == 0 {
            return Vec::new();
        }
        let change = |state: &mut State| {
            state.assignment_version += 1;
            let mut events = vec![Event::IncarnationChanged { node }];
            // An unfinished reassignment starts again, because the epochs that it has begun are outdated too.
            let groups = state.reassign_slice(node, GroupId(0), &mut events);
            events.extend((!groups.is_empty()).then(|| state.groups_reassigned(groups)));
            Ok(events)
        };
        // A notice has no timestamp.
        self.transition(node, 0, change).expect("the rule does not fail")
    }

    /// Visits the next groups of the first unfinished reassignment, if there is one.
    pub(super) fn continue_reassignment(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        if let Some((&node, &first)) = self.membership.reassignments().first_key_value() {
            let groups = self.reassign_slice(node, first, &mut events);
            // The position has changed even if no group has, and a proposal without events counts as no change.
            events.push(self.groups_reassigned(groups));
        }
        events
    }

    /// Visits a slice of the groups that `node` stores, from the id `first` on. Starts a new epoch of those that `node` owns or
    /// can take over, and returns their ids.
    fn reassign_slice(&mut self, node: NodeId, first: GroupId, events: &mut Vec<Event>) -> Vec<GroupId> {
        let membership = &self.membership;
        let can_take_over = |group: &Group| {
            membership.incarnation_of(node).is_some()
                && group.is_replica_node(node)
                // Otherwise the reassignment of the owner will consider `node`.
                && !membership.awaits_reassignment(group)
                && !membership.has_live_owner(group)
        };
        let mut stored = self.catalog.stored_groups_from(node, first);
        let slice = stored.by_ref().take(REASSIGNED_GROUPS_MAX);
        let vacant = slice.filter(|(_, group)| group.owner == node || can_take_over(group));
        let mut names: Vec<Name> = vacant.map(|(name, _)| name.clone()).collect();
        let next = stored.next().map(|(_, group)| group.id);
        drop(stored);
        self.membership.set_reassignment(node, next);
        // The event log lists the groups in this order.
        names.sort_unstable();

        let started = self.intents.next_of(node).map(|intent| intent.id);
        let mut groups = Vec::new();
        for name in &names {
            if self.intents.has_any(name) {
                let owner = self.membership.node_name(self.catalog.groups()[name].owner);
                events.extend(self.fail_group_intents(
                    name,
                    started,
                    &format!("node {owner} lost its lease"),
                ));
            }
            // A group that was being created is gone.
            let Some(group) = self.catalog.groups().get(name) else { continue };
            let owner = self.placer().successor(group).unwrap_or(group.owner);
            groups.push(self.start_epoch_on(name, owner, events));
        }
        groups
    }
}
