//! The choice of a spare. `docs/design/spares.md` has the design.

use super::Placer;
use super::stores::too_many_stores;
use crate::error::conflict;
use crate::{Group, NodeId, Reason, Store, StoreRole, Tombstone};

/// Maximum number of spares of a group.
const SPARES_MAX: usize = 4;

impl Placer<'_> {
    /// Returns a spare for a lane that can write to the stores in the bit mask `working`, and not to those in `failed`. That
    /// is one of the group's spares if possible, and otherwise a node that
    /// [`LaneUpdate::AddSpare`](crate::LaneUpdate::AddSpare) would accept.
    pub fn find_spare(&self, group: &Group, working: u64, failed: u64) -> Option<NodeId> {
        let layout = &group.layout;
        // If several nodes of a copyset are up but do not respond, the fault is more likely the owner's.
        let unresponsive = failed & self.working_stores(group);
        let is_cut_off = layout.copyset_masks().any(|copyset| (copyset & unresponsive).count_ones() > 1);
        if !group.spans_nodes() || working == 0 || is_cut_off {
            return None;
        }
        let is_usable = |node: NodeId| {
            layout.stores_on(node) & failed == 0
                && !layout.stores_in(working).any(|store| self.share_domain(group, store.node, node))
        };
        let is_working = |store: &&Store| store.nodes().all(|node| self.is_working(node));
        if let Some(spare) = layout.spares().filter(is_working).find(|store| is_usable(store.node)) {
            return Some(spare.node);
        }
        // The groups of a failed node must not all continue on the same other node.
        let shuffled = |node: &NodeId| (group.id.0 ^ node.0).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let rank = |node: &NodeId| (self.node_load(*node).is_full(), shuffled(node));
        let nodes = self.membership.incarnations().keys().copied();
        nodes.filter(|node| is_usable(*node) && self.check_spare(group, *node).is_ok()).min_by_key(rank)
    }

    /// Returns true if one failure can cost the replicas of `group` on both nodes.
    fn share_domain(&self, group: &Group, one: NodeId, other: NodeId) -> bool {
        let domain_of = |node| group.failure_domain.of(self.membership.nodes().get(&node)?);
        // A site has several replicas anyway.
        let has_sites = group.failure_domain.replicas_per_domain(group.policy.replicas) > 1;
        one == other || (!has_sites && domain_of(one).is_some() && domain_of(one) == domain_of(other))
    }

    /// Returns a number that the stores of `group` in the failure domain of `store` have in common. It is the number of the
    /// first of them.
    pub fn domain_number(&self, group: &Group, store: &Store) -> u8 {
        let shares = |other: &&Store| group.spans_nodes() && self.share_domain(group, other.node, store.node);
        group.layout.stores.iter().find(shares).unwrap_or(store).number
    }

    /// Checks that `node` may become a further spare of `group`.
    fn check_spare(&self, group: &Group, node: NodeId) -> Result<(), Reason> {
        self.membership.check_member(node)?;
        self.check_may_leave(group)?;
        self.check_destination(node, Tombstone::of_replicas(group))?;
        // An empty spare must not be the reason that a group opens which may have lost its newest replicas.
        let members = group.replica_nodes().filter(|node| !self.membership.is_removed(*node));
        if group.is_unconfirmed || members.count() < group.policy.min_replicas.into() {
            return Err(conflict("its replicas may lack data that only removed or absent nodes have"));
        }
        let name = || self.membership.node_name(node);
        if group.layout.stores.iter().any(|store| store.node == node && !store.is_leaving()) {
            return Err(conflict(format!("node {} takes its new data already", name())));
        }
        if group.failure_domain.of(&self.membership.nodes()[&node]).is_none() {
            return Err(conflict(format!("node {} has no label {}", name(), group.failure_domain)));
        }
        if group.layout.spares().count() >= SPARES_MAX {
            return Err(conflict(format!("it has {SPARES_MAX} spares already")));
        }
        Ok(())
    }

    /// Returns `group` with a further spare on `node`. A store that was leaving that node becomes the spare.
    pub(crate) fn with_spare(&self, group: &Group, node: NodeId) -> Result<Group, Reason> {
        self.check_spare(group, node)?;
        let mut layout = group.layout.next();
        let number = layout.find_or_add_store(node, &[]).ok_or_else(too_many_stores)?;
        layout.set_role(1 << number, StoreRole::Spare);
        Ok(Group { layout, ..group.clone() })
    }
}
