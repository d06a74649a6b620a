//! The indexes of the catalog, so that the cost of a command does not depend on the number of objects.
//!
//! Each kind of object has one function that adds its entries (`present`) or removes them. Rules change indexed fields
//! only through the `insert_`, `remove_`, `update_` and `reindex_` methods of the catalog, which call that function.
//! The entries that depend on a group's owner have functions of their own, because a failover changes only these.

use crate::devices::Devices;
use crate::map::{MultiMap, Numbers, Set, count};
use crate::model::cluster::project::record_bytes;
use crate::model::layout::usage::saturate;
use crate::model::storage::device::disk_key;
use crate::{
    Backing, DedupRole, DeviceClass, Group, GroupId, Map, Name, NodeId, ProjectName, ProjectUsage, StoreKind,
    Volume, VolumeId, VolumeName,
};

/// Totals over the volumes and groups that a node owns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Number of volumes.
    pub volumes: usize,
    /// Number of log-structured volumes.
    pub log_volumes: usize,
    /// Number of pass-through volumes.
    pub images: usize,
    /// Number of lanes of the groups that have a log-structured volume.
    pub lanes: usize,
    /// Number of snapshots.
    pub snapshots: usize,
    /// Size of all volumes, in bytes.
    pub provisioned_bytes: u128,
    /// Size of the log-structured volumes, in bytes.
    pub log_bytes: u128,
    /// Size of the memory volumes, in bytes.
    pub memory_bytes: u128,
}

impl Usage {
    pub(super) fn count(&mut self, part: &Usage, present: bool) {
        count(&mut self.volumes, part.volumes, present);
        count(&mut self.log_volumes, part.log_volumes, present);
        count(&mut self.images, part.images, present);
        count(&mut self.lanes, part.lanes, present);
        count(&mut self.snapshots, part.snapshots, present);
        count(&mut self.provisioned_bytes, part.provisioned_bytes, present);
        count(&mut self.log_bytes, part.log_bytes, present);
        count(&mut self.memory_bytes, part.memory_bytes, present);
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Index {
    pub usage: Map<NodeId, Usage>,
    pub volume_names: Map<VolumeName, VolumeId>,
    /// The groups with a snapshot schedule, by owner.
    pub scheduled_groups: MultiMap<NodeId, Name>,
    pub limited_volumes: Set<VolumeId>,
    pub log_volumes: MultiMap<NodeId, VolumeId>,
    /// The number of log-structured volumes of each group that has any.
    pub log_volume_counts: Map<GroupId, usize>,
    pub bases: MultiMap<NodeId, VolumeId>,
    /// The volumes that inherit from each base.
    pub children: MultiMap<VolumeId, VolumeId>,
    /// The volumes that have a [`Volume::awaited_parent`].
    pub orphans: Set<VolumeId>,
    /// The clones and bases of each volume within its group, also after the deletion of that volume.
    pub clones: MultiMap<VolumeId, VolumeId>,
    pub images: MultiMap<NodeId, VolumeId>,
    /// Images that are not displaced, by node and [`disk_key`].
    pub image_paths: MultiMap<(NodeId, String), VolumeId>,
    pub group_names: Map<GroupId, Name>,
    pub group_numbers: Numbers,
    pub groups: MultiMap<NodeId, Name>,
    pub log_groups: MultiMap<NodeId, Name>,
    /// The groups by each of their [`Group::nodes`].
    pub stored_groups: MultiMap<NodeId, Name>,
    /// The same groups by id, for a walk that spans several commands. A rename must not let a group escape that walk.
    pub stored_group_ids: MultiMap<NodeId, GroupId>,
    /// The provisioned size of the replicas on each node, in bytes.
    pub stored_bytes: Map<NodeId, u128>,
    /// The same size by the class of the groups.
    pub class_bytes: Map<(NodeId, DeviceClass), u128>,
    /// The number of stored groups of each node, by their class.
    pub class_groups: Map<(NodeId, DeviceClass), usize>,
    /// The number of groups with lanes of each class.
    pub classes: Map<DeviceClass, usize>,
    /// The groups that have a misplaced store.
    pub misplaced_groups: Set<Name>,
    /// The size of the active devices of each node, in bytes. A copy of [`Devices::capacities`].
    pub device_bytes: Map<NodeId, u128>,
    /// The nodes with an active device, by [`Index::provisioned_share`] and by their number of stored groups.
    pub ranked_nodes: Set<(u128, usize, NodeId)>,
    /// By the class of the stores.
    pub loads: Map<(NodeId, DeviceClass), Load>,
    /// The size of the thick volumes of each group, in bytes.
    pub thick_bytes: Map<GroupId, u128>,
    /// The groups whose replicas or shards are moving.
    pub moving_groups: Set<Name>,
    /// The groups whose owner is not the preferred one.
    pub displaced_groups: Set<Name>,
    /// The layouts with reported data, by their bytes per copyset, the highest first.
    pub by_density: Set<(std::cmp::Reverse<u64>, GroupId, StoreKind)>,
    /// The participant groups of each dedup domain.
    pub dedup_participants: MultiMap<Name, Name>,
    /// The block store of each dedup domain.
    pub block_stores: Map<Name, Name>,
    /// The totals of each project that a name implies, without its targets and hosts.
    pub projects: Map<ProjectName, ProjectUsage>,
    /// The provisioned size of each group, in bytes.
    pub group_bytes: Map<GroupId, u128>,
}

impl Index {
    /// Builds the indexes of these records, which need not satisfy the invariants.
    pub fn build(groups: &Map<Name, Group>, volumes: &Map<VolumeId, Volume>, devices: &Devices) -> Self {
        let mut index = Self::default();
        for (name, group) in groups {
            index.group(name, group, true);
        }
        for volume in volumes.values() {
            if let Some(group) = groups.get(&volume.group()) {
                index.volume(volume, group, true);
            }
        }
        devices.capacities().iter().for_each(|(node, bytes)| index.set_device_bytes(*node, *bytes));
        index
    }

    pub(super) fn volume(&mut self, volume: &Volume, group: &Group, present: bool) {
        self.volume_names.set(volume.name.clone(), volume.id, present);
        if !volume.limits.is_none() {
            self.limited_volumes.set(volume.id, present);
        }
        if let Some(origin) = volume.origin {
            self.clones.set(origin.volume, volume.id, present);
        }
        if let Some(parent) = volume.parent {
            self.children.set(parent, volume.id, present);
        }
        if volume.awaited_parent.is_some() {
            self.orphans.set(volume.id, present);
        }
        self.owned_volume(volume, group, present);
        self.charged_volume(volume, group, present);
        let Backing::Log { thick } = volume.backing else { return };
        let size_bytes = provisioned_bytes(volume, group);
        if thick {
            self.load(group, false);
            self.thick_bytes.update(group.id, |total| count(total, size_bytes, present));
            self.load(group, true);
        }
        let kind = if group.policy.erasure_code.is_some() { StoreKind::Shards } else { StoreKind::Replicas };
        let bytes = size_bytes / u128::from(group.stores_needed_for_reads(kind));
        for node in group.layout_of(kind).copyset_nodes(0) {
            self.rerank(node, |it| it.stored_bytes.update(node, |total| count(total, bytes, present)));
            self.class_bytes.update((node, group.class), |total| count(total, bytes, present));
        }
        let had_any = self.log_volume_counts.contains_key(&group.id);
        self.log_volume_counts.update(group.id, |total| count(total, 1, present));
        if had_any != self.log_volume_counts.contains_key(&group.id) {
            self.owned_lanes(volume.group(), group, present);
        }
    }

    /// The entries of a volume on which quotas depend.
    pub(super) fn charged_volume(&mut self, volume: &Volume, group: &Group, present: bool) {
        let size_bytes = provisioned_bytes(volume, group);
        self.group_bytes.update(group.id, |total| count(total, size_bytes, present));
        if let Some(project) = ProjectName::of(volume.name.as_str()) {
            self.projects.update(project, |total| {
                count(&mut total.provisioned_bytes, size_bytes, present);
                count(if volume.is_base() { &mut total.bases } else { &mut total.volumes }, 1, present);
                count(&mut total.state_bytes, record_bytes::VOLUME + volume.reservation_bytes(), present);
            });
        }
    }

    /// The entries of a group on which quotas depend.
    fn charged_group(&mut self, name: &Name, group: &Group, present: bool) {
        let Some(project) = ProjectName::of(group.charged_name(name).as_str()) else { return };
        let bytes = u128::from(group.usage.live_bytes);
        self.projects.update(project, |total| {
            count(&mut total.stored_bytes, bytes, present);
            count(&mut total.snapshots, group.snapshots.len() as u64, present);
            count(&mut total.state_bytes, state_bytes(group), present);
        });
    }

    /// All entries of a group and its `volumes` that depend on its owner.
    pub(super) fn ownership(&mut self, name: &Name, group: &Group, volumes: &[&Volume], present: bool) {
        self.groups.set(group.owner, name.clone(), present);
        self.owned_details(name, group, present);
        volumes.iter().for_each(|volume| self.owned_volume(volume, group, present));
        if volumes.iter().any(|volume| volume.backing.is_log()) {
            self.owned_lanes(name.clone(), group, present);
        }
    }

    fn owned_volume(&mut self, volume: &Volume, group: &Group, present: bool) {
        let id = volume.id;
        let node = group.owner;
        let size_bytes = provisioned_bytes(volume, group);
        if volume.is_base() {
            self.bases.set(node, id, present);
        }
        let mut usage = Usage { volumes: 1, provisioned_bytes: size_bytes, ..Usage::default() };
        match &volume.backing {
            Backing::Image { path } => {
                usage.images = 1;
                self.images.set(node, id, present);
                if !volume.displaced {
                    self.image_paths.set((node, disk_key(path)), id, present);
                }
            }
            Backing::Log { .. } => {
                (usage.log_volumes, usage.log_bytes) = (1, size_bytes);
                self.log_volumes.set(node, id, present);
            }
            Backing::Memory => usage.memory_bytes = size_bytes,
            Backing::Null => {}
        }
        self.usage.update(node, |total| total.count(&usage, present));
    }

    /// The entries of a group that has a log-structured volume.
    fn owned_lanes(&mut self, name: Name, group: &Group, present: bool) {
        self.log_groups.set(group.owner, name, present);
        self.usage.update(group.owner, |total| count(&mut total.lanes, group.policy.lanes.into(), present));
    }

    pub(super) fn group(&mut self, name: &Name, group: &Group, present: bool) {
        self.group_names.set(group.id, name.clone(), present);
        self.group_numbers.set(group.ana_group_id, present);
        self.groups.set(group.owner, name.clone(), present);
        for node in group.nodes() {
            self.rerank(node, |it| it.stored_groups.set(node, name.clone(), present));
            self.stored_group_ids.set(node, group.id, present);
            self.class_groups.update((node, group.class), |total| count(total, 1, present));
        }
        for store in group.layouts().into_iter().flat_map(|layout| &layout.stores) {
            self.loads
                .update((store.node, group.class_of(store)), |load| count(&mut load.stores, 1, present));
        }
        if group.has_lanes() {
            self.classes.update(group.class, |total| count(total, 1, present));
        }
        if group.misplaced_stores().next().is_some() {
            self.misplaced_groups.set(name.clone(), present);
        }
        match &group.dedup {
            Some(DedupRole::Participant(domain)) => {
                self.dedup_participants.set(domain.clone(), name.clone(), present)
            }
            Some(DedupRole::Store(domain)) => self.block_stores.set(domain.clone(), name.clone(), present),
            None => {}
        }
        self.group_details(name, group, present);
    }

    /// The entries of a group that depend on more than its id and its nodes.
    pub(super) fn group_details(&mut self, name: &Name, group: &Group, present: bool) {
        self.load(group, present);
        self.charged_group(name, group, present);
        if group.is_moving() {
            self.moving_groups.set(name.clone(), present);
        }
        for kind in group.store_kinds() {
            let bytes = group.used_bytes(kind) / group.layout_of(kind).copysets.len().max(1) as u64;
            if bytes > 0 {
                self.by_density.set((std::cmp::Reverse(bytes), group.id, kind), present);
            }
        }
        self.owned_details(name, group, present);
    }

    fn owned_details(&mut self, name: &Name, group: &Group, present: bool) {
        if group.schedule.is_some() {
            self.scheduled_groups.set(group.owner, name.clone(), present);
        }
        if group.preferred_owner().is_some_and(|node| node != group.owner) {
            self.displaced_groups.set(name.clone(), present);
        }
        self.usage.update(group.owner, |total| count(&mut total.snapshots, group.snapshots.len(), present));
    }

    /// Returns the size of the thick volumes of `group`, in bytes.
    pub fn thick_bytes_of(&self, group: &Group) -> u64 {
        saturate(self.thick_bytes.get(&group.id).copied().unwrap_or(0))
    }

    /// Returns the space that one replica of `group` needs, or one shard of each of its stripes, in bytes.
    pub fn part_bytes(&self, group: &Group, kind: StoreKind) -> u64 {
        match kind {
            StoreKind::Replicas => group.usage.bytes.max(self.thick_bytes_of(group)),
            StoreKind::Shards => group.usage.shard_bytes,
        }
    }

    fn load(&mut self, group: &Group, present: bool) {
        for kind in group.store_kinds() {
            let layout = group.layout_of(kind);
            let total_bytes = self.part_bytes(group, kind);
            for position in 0..layout.copysets.len() {
                let bytes = u128::from(group.copyset_bytes(kind, total_bytes, position));
                for node in layout.copyset_nodes(position).filter(|_| bytes > 0) {
                    self.loads
                        .update((node, group.class_on(node)), |load| count(&mut load.bytes, bytes, present));
                }
            }
            for (node, bytes) in
                layout.moves.iter().filter_map(|it| Some((layout.store(it.from)?.node, it.bytes)))
            {
                self.loads.update((node, group.class_on(node)), |load| {
                    count(&mut load.draining_bytes, bytes.into(), present)
                });
            }
        }
    }

    /// Returns the provisioned size of the replicas on `node`, in units of 2^-32 of its devices.
    fn provisioned_share(&self, node: NodeId) -> u128 {
        let bytes = self.stored_bytes.get(&node).unwrap_or(&0);
        (bytes << 32) / self.device_bytes.get(&node).unwrap_or(&1)
    }

    /// Records the size of the active devices of `node`. A node without any is not ranked.
    pub fn set_device_bytes(&mut self, node: NodeId, bytes: u128) {
        if self.device_bytes.get(&node).copied().unwrap_or(0) != bytes {
            self.rerank(node, |it| it.device_bytes.set(node, bytes, bytes > 0));
        }
    }

    /// Applies a `change` on which the rank of `node` depends.
    fn rerank(&mut self, node: NodeId, change: impl FnOnce(&mut Self)) {
        let set = |index: &mut Self, present| {
            if index.device_bytes.contains_key(&node) {
                let rank = (index.provisioned_share(node), index.stored_groups.count(&node), node);
                index.ranked_nodes.set(rank, present);
            }
        };
        set(self, false);
        change(self);
        set(self, true);
    }
}

/// Returns what `group` adds to [`ProjectUsage::state_bytes`], with its snapshots but without its volumes.
pub(crate) fn state_bytes(group: &Group) -> usize {
    let store_bytes = match group.dedup {
        // Its participants count for it.
        Some(DedupRole::Store(_)) => return 0,
        Some(DedupRole::Participant(_)) => record_bytes::DEDUP_PARTICIPANT,
        None => 0,
    };
    let snapshot_volumes: usize = group.snapshots.values().map(|snapshot| snapshot.volumes.len()).sum();
    usize::from(group.policy.lanes) * record_bytes::LANE
        + store_bytes
        + group.labels.text_bytes()
        + group.node_selector.as_ref().map_or(0, |selector| selector.to_string().len())
        + group.snapshots.len() * record_bytes::SNAPSHOT
        + snapshot_volumes * record_bytes::SNAPSHOT_VOLUME
}

/// Returns the size with which `volume` counts. That of a block store says nothing about its data. A base cannot grow,
/// and has no data of its own.
fn provisioned_bytes(volume: &Volume, group: &Group) -> u128 {
    if group.is_block_store() || volume.is_base() { 0 } else { volume.size_bytes.into() }
}

/// The estimated live data on a node, in the stores of one class; see [`NodeLoad`](crate::NodeLoad).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub bytes: u128,
    pub draining_bytes: u128,
    pub stores: usize,
}
