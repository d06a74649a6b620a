//! The estimated space that groups take on each node, and the ranking of the nodes that follows from it.

use super::Catalog;
use super::index::Load;
use crate::{Group, Name, NodeId, ProjectName, ProjectUsage, StoreMove, StoreRole, UsageReport};

impl Catalog {
    /// Returns the totals of the groups of `project`, which need not exist.
    pub(crate) fn project_usage(&self, project: &ProjectName) -> ProjectUsage {
        self.index.projects.get(project).copied().unwrap_or_default()
    }

    /// Returns the size of the volumes of the group `name`, in bytes.
    pub(crate) fn provisioned_bytes(&self, name: &Name) -> u128 {
        self.groups.get(name).and_then(|group| self.index.group_bytes.get(&group.id)).copied().unwrap_or(0)
    }

    /// Returns true if `group` has a thick volume.
    pub(crate) fn has_thick_volume(&self, group: &Group) -> bool {
        self.index.thick_bytes.contains_key(&group.id)
    }

    /// Returns the space that one replica of `group` needs, in bytes.
    pub(crate) fn replica_bytes(&self, group: &Group) -> u64 {
        self.index.replica_bytes(group)
    }

    /// Returns the estimated size of the data of one replica of `group` on `node`, in bytes.
    pub fn share_bytes(&self, group: &Group, node: NodeId) -> u64 {
        group.share_bytes(self.replica_bytes(group), node)
    }

    /// Returns how many of the `stored_bytes` that `group` takes on `node` are garbage, according to the group's owner.
    pub fn reclaimable_bytes(&self, group: &Group, node: NodeId, stored_bytes: u64) -> u64 {
        let stores = group.layout.mask_of(|store| store.node == node && store.role != StoreRole::Spare);
        let replicas = u64::from(stores.count_ones());
        let shards = u64::from(group.shard_indexes(node).count_ones());
        let on_node = |replica_bytes: u64, shard_bytes: u64| {
            replica_bytes.saturating_mul(replicas).saturating_add(shard_bytes.saturating_mul(shards))
        };
        let reported_bytes = on_node(group.usage.reclaimable_bytes, group.usage.reclaimable_shard_bytes);
        let needed_bytes = on_node(self.share_bytes(group, node), group.usage.shard_bytes);
        // Garbage that compaction has freed since the report must not count twice.
        reported_bytes.min(stored_bytes.saturating_sub(needed_bytes))
    }

    /// Returns the estimated live data on `node`.
    pub(crate) fn stored_load(&self, node: NodeId) -> Load {
        self.index.loads.get(&node).copied().unwrap_or_default()
    }

    /// Returns the provisioned size of the replicas on `node` plus `added_bytes`, in units of 2^-32 of its devices.
    pub(crate) fn provisioned_share(&self, node: NodeId, added_bytes: u128) -> u128 {
        self.index.provisioned_share(node, added_bytes)
    }

    /// Returns the nodes with an active device in ascending order of their [`Self::provisioned_share`] and their number
    /// of stored groups, each after these two values.
    pub(crate) fn ranked_nodes(&self) -> impl Iterator<Item = &(u128, usize, NodeId)> {
        self.index.ranked_nodes.iter()
    }

    /// Records the size of the active devices of `node`, on which its rank depends.
    pub(crate) fn set_device_bytes(&mut self, node: NodeId, bytes: u128) {
        self.index.set_device_bytes(node, bytes);
    }

    /// Records the usage that `node` reports for a group. Returns the group unless the report is outdated or
    /// changes nothing.
    pub(crate) fn record_usage(&mut self, node: NodeId, report: &UsageReport) -> Option<&Group> {
        let is_current = |(_, it): &(_, &Group)| {
            (it.owner, it.epoch, it.layout.version) == (node, report.epoch, report.layout_version)
        };
        let (name, group) = self.group_by_id(report.group).filter(is_current)?;
        let mut usage = report.usage.clone();
        usage.held_bytes = match (usage.held_bytes, group.usage.held_bytes) {
            // The measurement may have missed a snapshot, and the writes before that snapshot.
            _ if report.revision != group.revision => group.usage.held_bytes,
            // A measurement includes what hosts have written since the last snapshot, which no snapshot holds.
            (Some(measured), Some(known)) => Some(measured.min(known)),
            (measured, _) => measured,
        };
        usage.further_copyset_bytes.resize(group.layout.copysets.len().saturating_sub(1), 0);
        // A store that stays in another copyset is never removed, so only a report shows that its move has ended.
        let has_ended = |it: &StoreMove| {
            usage.rebuild_bytes == 0
                && group.layout.store(it.from).is_some_and(|it| it.role == StoreRole::Regular)
        };
        let moves: Vec<_> = group.layout.moves.iter().copied().filter(|it| !has_ended(it)).collect();
        if usage == group.usage && moves == group.layout.moves {
            return None;
        }
        let name = name.clone();
        self.update_group(&name, |group| (group.usage, group.layout.moves) = (usage, moves));
        self.groups.get(&name)
    }

    /// Moves `bytes` of the estimated data of a group from its copyset at position `from` to that at position `to`. Only for
    /// the copy on which a forecast runs.
    pub(crate) fn shift_usage(&mut self, name: &Name, from: usize, to: usize, bytes: u64) {
        self.update_group(name, |group| {
            let further = &mut group.usage.further_copyset_bytes;
            // A group that was found on the devices has no estimates yet.
            further.resize(group.layout.copysets.len() - 1, 0);
            from.checked_sub(1).into_iter().for_each(|at| further[at] -= bytes);
            to.checked_sub(1).into_iter().for_each(|at| further[at] += bytes);
        });
    }
}
