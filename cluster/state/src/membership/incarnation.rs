//! Which nodes are up, as far as the replicated log knows.

use super::Membership;
use crate::error::unavailable;
use crate::{Group, GroupId, Map, NodeId, Reason};

impl Membership {
    /// Returns the live incarnation of each node that has one.
    pub(crate) fn incarnations(&self) -> &Map<NodeId, u64> {
        &self.incarnations
    }

    /// Returns the number of the live incarnation of `node`. The epoch of each group that the node owns
    /// belongs to that incarnation, unless the group [awaits its reassignment](Self::awaits_reassignment).
    pub fn incarnation_of(&self, node: NodeId) -> Option<u64> {
        self.incarnations.get(&node).copied()
    }

    /// Records the live incarnation of `node`, or that it has none.
    pub(crate) fn set_incarnation(&mut self, node: NodeId, number: Option<u64>) {
        self.incarnations.set(node, number.unwrap_or(0), number.is_some());
    }

    /// Returns the unfinished reassignments. The incarnation of each of these nodes has changed, and its groups from the
    /// given id on have not been visited since.
    pub fn reassignments(&self) -> &Map<NodeId, GroupId> {
        &self.reassignments
    }

    /// Records the `next` group that the reassignment of `node` must visit, or that it has visited all.
    pub(crate) fn set_reassignment(&mut self, node: NodeId, next: Option<GroupId>) {
        self.reassignments.set(node, next.unwrap_or(GroupId(0)), next.is_some());
    }

    /// Returns true if the epoch of `group` may belong to an earlier incarnation of its owner. No node may serve the group
    /// until [`Change::ReassignGroups`](crate::Change::ReassignGroups) has started its next epoch.
    pub fn awaits_reassignment(&self, group: &Group) -> bool {
        group.has_lanes() && self.reassignments.get(&group.owner).is_some_and(|next| group.id >= *next)
    }

    /// Returns false for a group that waits for one of its replica nodes to return, or for its reassignment.
    pub fn has_live_owner(&self, group: &Group) -> bool {
        !group.has_lanes()
            || (self.incarnations.contains_key(&group.owner) && !self.awaits_reassignment(group))
    }

    /// Checks [`Self::has_live_owner`].
    pub(crate) fn check_live_owner(&self, group: &Group) -> Result<(), Reason> {
        if self.awaits_reassignment(group) {
            return Err(unavailable("its group is failing over").hint("retry"));
        }
        if !self.has_live_owner(group) {
            return Err(unavailable("all replica nodes of its group are down")
                .hint("retry when `ashlar node list` shows that one is up"));
        }
        Ok(())
    }

    /// Returns the bit mask of the stores whose nodes all have a live incarnation.
    pub fn live_stores(&self, group: &Group) -> u64 {
        group.layout.mask_of(|store| store.nodes().all(|node| self.incarnation_of(node).is_some()))
    }
}
