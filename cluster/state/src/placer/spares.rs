//! The choice of a spare. `docs/design/spares.md` has the design.

use super::Placer;
use super::stores::too_many_stores;
use crate::error::conflict;
use crate::{Group, GroupId, LaneRecord, NodeId, Reason, Store, StoreKind, StoreRole};

/// Maximum number of spares of a group.
const SPARES_MAX: usize = 4;

impl Placer<'_> {
    /// Returns a spare for a lane that can write to the stores in the bit mask `working`, and not to those in `failed`. That
    /// is one of the group's spares if possible, and otherwise a node that
    /// [`LaneUpdate::AddSpare`](crate::LaneUpdate::AddSpare) would accept.
    pub fn find_spare(&self, group: &Group, working: u64, failed: u64) -> Option<NodeId> {
        let layout = &group.layout;
        // If several nodes of a copyset are up but do not respond, the fault is more likely the owner's.
        let unresponsive = failed & self.working_stores(group, StoreKind::Replicas);
        let is_cut_off = layout.copyset_masks().any(|copyset| (copyset & unresponsive).count_ones() > 1);
        if working == 0 || is_cut_off {
            return None;
        }
        let is_usable = |node: NodeId| {
            group.admits(node)
                && layout.stores_on(node) & failed == 0
                && !layout
                    .stores_in(working)
                    .any(|store| self.share_domain(group, StoreKind::Replicas, store.node, node))
        };
        let is_working = |store: &&Store| self.store_works(group, store);
        let spares = layout.spares().filter(is_working).filter(|store| is_usable(store.node));
        if let Some(spare) = spares.min_by_key(|store| store.misplaced.is_some()) {
            return Some(spare.node);
        }
        // The groups of a failed node must not all continue on the same other node.
        let shuffled = |node: &NodeId| (group.id.0 ^ node.0).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let rank = |node: &NodeId| (self.class_load(*node, group.class).is_full(), shuffled(node));
        let nodes = self.membership.incarnations().keys().copied();
        nodes.filter(|node| is_usable(*node) && self.check_spare(group, *node).is_ok()).min_by_key(rank)
    }

    /// Returns true if `record` moves the log of a lane off working stores that could take the lane over, with a spare if
    /// necessary. Once `record` is committed, those stores no longer can.
    pub fn outdates_successors(&self, lane: GroupId, index: u16, record: &LaneRecord) -> bool {
        let stored = self.lanes.record(lane, index);
        let runs = stored.and_then(|it| it.runs.last()).zip(record.switched_to(stored));
        let Some(((old, new), (_, group))) = runs.zip(self.catalog.group_of_lane(lane)) else { return false };
        // Stores that leave the log one after the other count together.
        let outside = !new.replicas & self.working_stores(group, StoreKind::Replicas);
        let left = (old.replicas | group.layout.copyset_masks().next().unwrap_or(0)) & outside;
        group.can_fail_over()
            && old.replicas & outside != 0
            && (left.count_ones() >= group.policy.min_replicas.into()
                || self.find_spare(group, left, 0).is_some())
    }

    /// Returns true if the stores of `group` on both nodes count as one failure domain.
    fn share_domain(&self, group: &Group, kind: StoreKind, one: NodeId, other: NodeId) -> bool {
        let domain_of = |node| group.failure_domain.of(self.membership.nodes().get(&node)?);
        match one == other {
            true => !group.failure_domain.is_device(),
            // A site has several replicas anyway.
            false => !group.has_sites(kind) && domain_of(one).is_some() && domain_of(one) == domain_of(other),
        }
    }

    /// Returns a number that the stores of `group` in the failure domain of `store` have in common. It is the number of the
    /// first of them.
    pub fn domain_number(&self, group: &Group, kind: StoreKind, store: &Store) -> u8 {
        let shares = |other: &&Store| self.share_domain(group, kind, other.node, store.node);
        group.layout_of(kind).stores.iter().find(shares).unwrap_or(store).number
    }

    /// Checks that `node` may become a further spare of `group`.
    fn check_spare(&self, group: &Group, node: NodeId) -> Result<(), Reason> {
        self.check_newcomer(group, StoreKind::Replicas, node)?;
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
        let mut after = group.revised();
        let number = after.layout.find_or_add_store(node, &[]).ok_or_else(too_many_stores)?;
        after.layout.set_role(1 << number, StoreRole::Spare);
        Ok(after)
    }
}
