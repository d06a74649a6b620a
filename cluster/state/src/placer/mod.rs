//! Placement: which node performs an action, and which nodes own and store a group.
//!
//! The placer only reads. It returns a node, a plan, or a group as it would be after a change, and the machine commits
//! that. The planner asks the same questions, so it proposes only moves that the rules accept.
//! `docs/design/placement.md` has the safety arguments.

pub(crate) mod conversion;
pub(crate) mod demand;
mod holders;
pub(crate) mod new_group;
pub(crate) mod policy;
mod routing;
mod shards;
mod spares;

use crate::catalog::Catalog;
use crate::devices::Devices;
use crate::intents::Intents;
use crate::lanes::Lanes;
use crate::master_keys::MasterKeys;
use crate::membership::Membership;
use crate::model::layout::usage::saturate;
use crate::tombstones::Tombstones;
use crate::{Group, NodeId, NodeLoad, Tombstone};

/// A read-only view of the domains that placement depends on.
#[derive(Clone, Copy)]
pub struct Placer<'a> {
    pub(crate) membership: &'a Membership,
    pub(crate) master_keys: &'a MasterKeys,
    pub(crate) tombstones: &'a Tombstones,
    pub(crate) intents: &'a Intents,
    pub(crate) devices: &'a Devices,
    pub(crate) catalog: &'a Catalog,
    pub(crate) lanes: &'a Lanes,
}

impl Placer<'_> {
    /// Returns the capacity of `node` and the data that is assigned to it.
    pub fn node_load(&self, node: NodeId) -> NodeLoad {
        let stored = self.catalog.stored_load(node);
        NodeLoad {
            capacity_bytes: saturate(self.devices.capacity_bytes(node))
                .min(self.membership.reported_capacity(node).unwrap_or(u64::MAX)),
            bytes: saturate(stored.bytes),
            draining_bytes: saturate(stored.draining_bytes),
        }
    }

    /// Returns true if `node` is up and has a working device.
    pub fn is_working(&self, node: NodeId) -> bool {
        self.membership.incarnation_of(node).is_some() && self.node_load(node).capacity_bytes > 0
    }

    /// Returns true if `node` gets a new group only for lack of an alternative: it is draining, in maintenance or full.
    fn is_avoided(&self, node: NodeId) -> bool {
        let is_full = |bytes| bytes == 0 || self.node_load(node).is_full();
        self.membership.is_leaving(node) || self.membership.reported_capacity(node).is_some_and(is_full)
    }

    /// Returns the bit mask of the replica indexes whose writable nodes are all up and have a working device.
    pub fn working_replicas(&self, group: &Group) -> u8 {
        let is_working = |index: &usize| group.writable_nodes(*index).all(|node| self.is_working(node));
        (0..group.replica_nodes.len()).filter(is_working).fold(0, |mask, index| mask | 1 << index)
    }

    /// Returns the number of replicas of `group` that are complete as far as the state knows, and whose nodes are
    /// all up and have a working device.
    pub(crate) fn complete_replicas(&self, group: &Group) -> u8 {
        let is_working = |node| self.is_working(node);
        let is_complete = |index: &usize| {
            group.usage.incomplete >> index & 1 == 0
                && group.writable_nodes(*index).chain(group.draining_nodes(*index)).all(is_working)
        };
        (0..group.replica_nodes.len()).filter(is_complete).count() as u8
    }

    /// Returns the number of shard indexes of `group` that are complete as far as the state knows, and whose nodes
    /// are all up and have a working device.
    pub(crate) fn complete_shards(&self, group: &Group) -> u8 {
        let is_complete = |(index, home): &(usize, &NodeId)| {
            group.usage.incomplete_shards >> index & 1 == 0
                && group.draining_shard_nodes(*index).chain([**home]).all(|node| self.is_working(node))
        };
        group.shard_nodes.iter().enumerate().filter(is_complete).count() as u8
    }

    /// Returns true if a node that is up cannot store `group` only until it has deleted its former replica.
    pub fn is_deleting_replica_of(&self, group: &Group) -> bool {
        let tombstone = Tombstone::of_replicas(group);
        self.membership
            .nodes()
            .keys()
            .any(|node| self.is_working(*node) && self.tombstones.contains(node, &tombstone))
    }

    /// Returns the best owner among the live primaries of `group`: one that has its key, then one that is in service,
    /// then one whose replica is
    /// not known to lack data, so that it reads locally, then the preferred one, then the one with the fewest groups.
    pub(crate) fn successor(&self, group: &Group) -> Option<NodeId> {
        let stale = self.lanes.stale_replicas(group) | group.draining_indexes() | group.usage.incomplete;
        let live = group
            .replica_nodes
            .iter()
            .enumerate()
            .filter(|(_, node)| self.membership.incarnations().contains_key(node));
        let rank = |&(index, &node): &(usize, &NodeId)| {
            let is_unfit =
                self.membership.is_leaving(node) || self.membership.reported_capacity(node) == Some(0);
            let is_other = group.preferred_owner() != Some(node);
            (
                !self.master_keys.can_open(node, group),
                is_unfit,
                stale >> index & 1,
                is_other,
                self.catalog.owned_count(node),
                node,
            )
        };
        live.min_by_key(rank).map(|(_, node)| *node)
    }
}
