//! The estimated space that groups take on each node, and the ranking of the nodes that follows from it.

use super::Catalog;
use super::index::Load;
use crate::{
    DeviceClass, Group, Name, NodeId, ProjectName, ProjectUsage, StoreKind, StoreMove, StoreRole, UsageReport,
};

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

    /// Returns the size of the thick volumes of `group`, in bytes.
    pub(crate) fn thick_bytes(&self, group: &Group) -> u64 {
        self.index.thick_bytes_of(group)
    }

    /// Returns the space that one replica of `group` needs, or one shard of each of its stripes, in bytes.
    pub(crate) fn part_bytes(&self, group: &Group, kind: StoreKind) -> u64 {
        self.index.part_bytes(group, kind)
    }

    /// Returns the part of [`Self::part_bytes`] that belongs on the copyset at `position`.
    pub(crate) fn copyset_bytes(&self, group: &Group, kind: StoreKind, position: usize) -> u64 {
        group.copyset_bytes(kind, self.part_bytes(group, kind), position)
    }

    /// Returns the estimated size of the data in one store of `group` on `node`, in bytes.
    pub fn share_bytes(&self, group: &Group, kind: StoreKind, node: NodeId) -> u64 {
        group.share_bytes(kind, self.part_bytes(group, kind), node)
    }

    /// Returns how many of the `stored_bytes` that `group` takes on `node` are garbage, according to the group's owner.
    pub fn reclaimable_bytes(&self, group: &Group, node: NodeId, stored_bytes: u64) -> u64 {
        let on_node = |bytes_of: &dyn Fn(StoreKind) -> u64| {
            let of_kind = |kind| {
                let stores = group
                    .layout_of(kind)
                    .mask_of(|store| store.node == node && store.role != StoreRole::Spare);
                bytes_of(kind).saturating_mul(stores.count_ones().into())
            };
            group.store_kinds().map(of_kind).fold(0, u64::saturating_add)
        };
        let reported_bytes = on_node(&|kind| match kind {
            StoreKind::Replicas => group.usage.reclaimable_bytes,
            StoreKind::Shards => group.usage.reclaimable_shard_bytes,
        });
        let needed_bytes = on_node(&|kind| self.share_bytes(group, kind, node));
        // Garbage that compaction has freed since the report must not count twice.
        reported_bytes.min(stored_bytes.saturating_sub(needed_bytes))
    }

    /// Returns the estimated live data on `node`, by the class of its stores.
    pub(crate) fn stored_loads(&self, node: NodeId) -> impl Iterator<Item = (DeviceClass, &Load)> {
        self.index.loads.of_node(node)
    }

    /// Returns the classes of the stores on `node`.
    pub fn store_classes(&self, node: NodeId) -> impl Iterator<Item = DeviceClass> {
        self.stored_loads(node).map(|(class, _)| class)
    }

    /// Returns the provisioned size of the replicas on `node`, in bytes by the class of their groups.
    pub(crate) fn provisioned_on(&self, node: NodeId) -> impl Iterator<Item = (DeviceClass, u128)> {
        self.index.class_bytes.of_node(node).map(|(class, bytes)| (class, *bytes))
    }

    /// Returns the classes of the groups with lanes, ordered by name.
    pub fn group_classes(&self) -> impl Iterator<Item = DeviceClass> {
        self.index.classes.keys().copied()
    }

    /// Returns the number of groups of exactly this `class` that have a replica or shards on `node`.
    pub(crate) fn class_group_count(&self, node: NodeId, class: DeviceClass) -> usize {
        self.index.class_groups.get(&(node, class)).copied().unwrap_or(0)
    }

    /// Returns the nodes with an active device in ascending order of the provisioned share of all their devices and their number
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
        let moves = StoreKind::ALL.map(|kind| {
            let layout = group.layout_of(kind);
            usage.further_bytes_mut(kind).resize(layout.copysets.len().saturating_sub(1), 0);
            // A store that stays in another copyset is never removed, so only a report shows that its move has ended.
            let has_ended = |it: &StoreMove| {
                usage.rebuild_bytes == 0
                    && layout.store(it.from).is_some_and(|it| it.role == StoreRole::Regular)
            };
            layout.moves.iter().copied().filter(|it| !has_ended(it)).collect::<Vec<_>>()
        });
        if usage == group.usage && moves.each_ref() == group.layouts().map(|layout| &layout.moves) {
            return None;
        }
        let name = name.clone();
        self.update_group(&name, |group| {
            (group.usage, [group.layout.moves, group.shard_layout.moves]) = (usage, moves)
        });
        self.groups.get(&name)
    }

    /// Moves `bytes` of the estimated data of a group from its copyset at position `from` to that at position `to`. Only for
    /// the copy on which a forecast runs.
    pub(crate) fn shift_usage(&mut self, name: &Name, kind: StoreKind, from: usize, to: usize, bytes: u64) {
        self.update_group(name, |group| {
            let count = group.layout_of(kind).copysets.len();
            let further = group.usage.further_bytes_mut(kind);
            // A group that was found on the devices has no estimates yet.
            further.resize(count - 1, 0);
            from.checked_sub(1).into_iter().for_each(|at| further[at] -= bytes);
            to.checked_sub(1).into_iter().for_each(|at| further[at] += bytes);
        });
    }
}
