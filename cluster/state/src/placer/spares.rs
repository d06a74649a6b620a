//! The choice of a spare. `docs/design/spares.md` has the design.

use super::Placer;
use crate::error::conflict;
use crate::{Group, NodeId, Reason, SPARE_INDEXES, Spare, Tombstone};

impl Placer<'_> {
    /// Returns a spare for a lane that can write to the replica indexes in the bit mask `working`, and not to those in
    /// `failed`. That is one of the group's spares if possible, and otherwise a node that
    /// [`LaneUpdate::AddSpare`](crate::LaneUpdate::AddSpare) would accept.
    pub fn find_spare(&self, group: &Group, working: u8, failed: u8) -> Option<NodeId> {
        // If several nodes that are up do not respond, the fault is more likely the owner's.
        if !group.spans_nodes() || working == 0 || (failed & self.working_replicas(group)).count_ones() > 1 {
            return None;
        }
        let is_apart = |node| self.same_domain(group, node) & working == 0;
        let is_usable = |index: &u8| {
            (working | failed) >> index & 1 == 0
                && group.writable_nodes((*index).into()).all(|node| self.is_working(node) && is_apart(node))
        };
        if let Some(index) = group.spare_indexes().find(is_usable) {
            return group.writable_nodes(index.into()).next();
        }
        // The groups of a failed node must not all continue on the same other node.
        let shuffled = |node: &NodeId| (group.id.0 ^ node.0).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let rank = |node: &NodeId| (self.node_load(*node).is_full(), shuffled(node));
        let nodes = self.membership.incarnations().keys().copied();
        nodes.filter(|node| is_apart(*node) && self.new_spare(group, *node).is_ok()).min_by_key(rank)
    }

    /// Returns the bit mask of the replica indexes of `group`, including those of spares, whose new chunks go to `node` or
    /// to its failure domain.
    pub fn same_domain(&self, group: &Group, node: NodeId) -> u8 {
        let domain_of = |node| group.failure_domain.of(self.membership.nodes().get(&node)?);
        // A site has several replicas anyway.
        let has_sites = group.failure_domain.replicas_per_domain(group.policy.replicas) > 1;
        let shares = |other| {
            other == node || !group.spans_nodes() || (!has_sites && domain_of(other) == domain_of(node))
        };
        let indexes =
            (0..SPARE_INDEXES.end).filter(|index| group.writable_nodes((*index).into()).any(shares));
        indexes.fold(0, |mask, index| mask | 1 << index)
    }

    /// Returns the bit mask of the spares of `group` whose nodes are up, and have a working device.
    pub fn working_spares(&self, group: &Group) -> u8 {
        let is_working = |index: &u8| group.writable_nodes((*index).into()).all(|node| self.is_working(node));
        group.spare_indexes().filter(is_working).fold(0, |mask, index| mask | 1 << index)
    }

    /// Returns the record with which `node` would become a further spare of `group`.
    pub(crate) fn new_spare(&self, group: &Group, node: NodeId) -> Result<Spare, Reason> {
        self.membership.check_member(node)?;
        self.check_may_leave(group)?;
        self.check_destination(node, Tombstone::of_replicas(group))?;
        // An empty spare must not be the reason that a group opens which may have lost its newest replicas.
        let members = group.replica_nodes.iter().filter(|node| !self.membership.is_removed(**node));
        if group.is_unconfirmed || members.count() < group.policy.min_replicas.into() {
            return Err(conflict("its replicas may lack data that only removed or absent nodes have"));
        }
        let name = || self.membership.node_name(node);
        if group.writable_index(node).is_some() || group.spare_nodes().any(|other| other == node) {
            return Err(conflict(format!("node {} takes its new data already", name())));
        }
        if group.failure_domain.of(&self.membership.nodes()[&node]).is_none() {
            return Err(conflict(format!("node {} has no label {}", name(), group.failure_domain)));
        }
        let index = SPARE_INDEXES.into_iter().find(|index| group.spare_indexes().all(|used| used != *index));
        let index =
            index.ok_or_else(|| conflict(format!("it has {} spares already", SPARE_INDEXES.len())))?;
        Ok(Spare { node, index })
    }
}
