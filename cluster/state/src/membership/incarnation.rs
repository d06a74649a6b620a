//! Which nodes are up, as far as the replicated log knows.

use super::Membership;
use crate::{Group, Map, NodeId};

impl Membership {
    /// Returns the live incarnation of each node that has one.
    pub(crate) fn incarnations(&self) -> &Map<NodeId, u64> {
        &self.incarnations
    }

    /// Returns the number of the live incarnation of `node`. The epoch of each group that the node owns
    /// belongs to that incarnation, and no other may serve the group.
    pub fn incarnation_of(&self, node: NodeId) -> Option<u64> {
        self.incarnations.get(&node).copied()
    }

    /// Records the live incarnation of `node`, or that it has none.
    pub(crate) fn set_incarnation(&mut self, node: NodeId, number: Option<u64>) {
        self.incarnations.set(node, number.unwrap_or(0), number.is_some());
    }

    /// Returns false for a group that waits for one of its replica nodes to return.
    pub fn has_live_owner(&self, group: &Group) -> bool {
        !group.has_lanes() || self.incarnations.contains_key(&group.owner)
    }

    /// Returns the bit mask of the replica indexes whose writable nodes all have a live incarnation.
    pub fn live_replicas(&self, group: &Group) -> u8 {
        let is_live =
            |index: &usize| group.writable_nodes(*index).all(|it| self.incarnation_of(it).is_some());
        (0..group.replica_nodes.len()).filter(is_live).fold(0, |mask, index| mask | 1 << index)
    }
}
