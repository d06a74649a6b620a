//! Indexes derived from the stored objects, so that the cost of a command does not depend on their number.
//!
//! Each kind of object has one function that adds its entries (`present`) or removes them. Rules change
//! indexed fields only through the `insert_`, `remove_` and `update_` methods here, or call that function
//! themselves. [`State::check`] compares the indexes with rebuilt ones.

use std::collections::BTreeMap;
use std::ops::{AddAssign, SubAssign};

use uuid::Uuid;

use crate::map::{Map, MultiMap, Numbers, Set};
use crate::shared::usage::saturate;
use crate::storage::device::disk_key;
use crate::{
    ApiToken, Backing, DedupRole, Device, DeviceState, Group, GroupId, Host, Intent, Name, NodeId,
    SecretHash, State, Target, Tombstone, Volume, VolumeId, VolumeName,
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
    fn count(&mut self, part: &Usage, present: bool) {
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

fn count<T: AddAssign + SubAssign>(total: &mut T, part: T, present: bool) {
    if present { *total += part } else { *total -= part }
}

/// The estimated live data on a node; see [`NodeLoad`](crate::NodeLoad).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub bytes: u128,
    pub draining_bytes: u128,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Index {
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
    pub flattening: MultiMap<NodeId, VolumeId>,
    pub images: MultiMap<NodeId, VolumeId>,
    /// Images that are not displaced, by node and [`disk_key`].
    pub image_paths: MultiMap<(NodeId, String), VolumeId>,
    pub group_names: Map<GroupId, Name>,
    pub group_numbers: Numbers,
    pub groups: MultiMap<NodeId, Name>,
    pub log_groups: MultiMap<NodeId, Name>,
    /// Shared groups by each of their [`Group::nodes`].
    pub stored_groups: MultiMap<NodeId, Name>,
    /// The provisioned size of the replicas on each node, in bytes.
    pub stored_bytes: Map<NodeId, u128>,
    /// The size of the active devices of each node, in bytes.
    pub device_bytes: Map<NodeId, u128>,
    /// The nodes with an active device, by [`Index::provisioned_share`] and by their number of shared groups.
    pub ranked_nodes: Set<(u128, usize, NodeId)>,
    pub loads: Map<NodeId, Load>,
    /// The size of the thick volumes of each group, in bytes.
    pub thick_bytes: Map<GroupId, u128>,
    /// The groups that have a draining member.
    pub moving_groups: Set<Name>,
    /// The groups whose owner is not the preferred one.
    pub displaced_groups: Set<Name>,
    /// The member groups of each dedup domain.
    pub dedup_members: MultiMap<Name, Name>,
    /// The block store of each dedup domain.
    pub block_stores: Map<Name, Name>,
    pub abandoned_nodes: Set<NodeId>,
    pub devices: MultiMap<NodeId, Uuid>,
    /// Namespace ids by volume and target.
    pub attachments: Map<VolumeId, BTreeMap<Name, u32>>,
    /// Targets by NQN, IQN, serial number and UUID, whose text forms cannot coincide.
    pub target_keys: Map<String, Name>,
    /// The targets that allow each host.
    pub allowing_targets: MultiMap<Name, Name>,
    /// The number of users of each relative target port identifier.
    pub ports: Map<u16, usize>,
    /// The number of users of each target port group offset.
    pub port_group_offsets: Map<u16, usize>,
    /// Hosts by NQN, IQN and UUID.
    pub host_keys: Map<String, Name>,
    pub limited_hosts: Set<Name>,
    pub token_hashes: Map<SecretHash, Name>,
    pub token_ids: Set<Uuid>,
    pub node_tokens: Map<NodeId, Name>,
    pub node_intents: MultiMap<NodeId, u64>,
    pub group_intents: MultiMap<Name, u64>,
    /// The intents that create a volume or device, by its UUID.
    pub creating_intents: MultiMap<Uuid, u64>,
    /// The number of tombstones of each volume and device.
    pub reserved_ids: Map<Uuid, usize>,
    /// The number of volume and replica tombstones of each group and node.
    pub reserved_groups: Map<(GroupId, NodeId), usize>,
}

impl Index {
    /// Builds the indexes of `state`, which need not satisfy its invariants.
    pub fn build(state: &State) -> Self {
        let mut index = Self::default();
        for (name, group) in &state.groups {
            index.group(name, group, true);
        }
        for volume in state.volumes.values() {
            if let Some(group) = state.groups.get(&volume.group()) {
                index.volume(volume, group, true);
            }
        }
        state.nodes.values().for_each(|node| index.abandoned_nodes.set(node.node_id, node.abandoned));
        state.devices.values().for_each(|device| index.device(device, true));
        state.targets.values().for_each(|target| index.target(target, true));
        state.hosts.values().for_each(|host| index.host(host, true));
        state.tokens.values().for_each(|token| index.token(token, true));
        state.intents.values().for_each(|intent| index.intent(intent, true));
        for &node in state.tombstones.keys() {
            state.tombstones.get(&node).for_each(|tombstone| index.tombstone(node, tombstone, true));
        }
        index
    }

    fn volume(&mut self, volume: &Volume, group: &Group, present: bool) {
        // The size of a block store says nothing about its data.
        let size_bytes = if group.is_block_store() { 0 } else { u128::from(volume.size_bytes) };
        let (id, node) = (volume.id, group.owner);
        self.volume_names.set(volume.name.clone(), id, present);
        if !volume.limits.is_none() {
            self.limited_volumes.set(id, present);
        }
        if let Some(parent) = volume.parent {
            self.children.set(parent, id, present);
        }
        if volume.flatten.is_some() {
            self.flattening.set(node, id, present);
        }
        // A base cannot grow, and has no data of its own.
        let size_bytes = if volume.is_base() {
            self.bases.set(node, id, present);
            0
        } else {
            size_bytes
        };
        let mut usage = Usage { volumes: 1, provisioned_bytes: size_bytes, ..Usage::default() };
        match &volume.backing {
            Backing::Image { path } => {
                usage.images = 1;
                self.images.set(node, id, present);
                if !volume.displaced {
                    self.image_paths.set((node, disk_key(path)), id, present);
                }
            }
            Backing::Log { thick } => {
                if *thick {
                    self.load(group, false);
                    self.thick_bytes.update(group.id, |total| count(total, size_bytes, present));
                    self.load(group, true);
                }
                (usage.log_volumes, usage.log_bytes) = (1, size_bytes);
                self.log_volumes.set(node, id, present);
                let (nodes, bytes) = match group.policy.erasure_code {
                    Some(code) => (&group.shard_nodes, size_bytes / u128::from(code.data())),
                    None => (&group.replica_nodes, size_bytes),
                };
                for index in 0..usize::from(group.policy.width()) {
                    let node = nodes.get(index).copied().unwrap_or(node);
                    self.rerank(node, |it| {
                        it.stored_bytes.update(node, |total| count(total, bytes, present))
                    });
                }
                let had_any = self.log_volume_counts.contains_key(&group.id);
                self.log_volume_counts.update(group.id, |total| count(total, 1, present));
                if had_any != self.log_volume_counts.contains_key(&group.id) {
                    usage.lanes = group.policy.lanes.into();
                    self.log_groups.set(node, volume.group(), present);
                }
            }
            Backing::Memory => usage.memory_bytes = size_bytes,
            Backing::Null => {}
        }
        self.usage.update(node, |total| total.count(&usage, present));
    }

    fn group(&mut self, name: &Name, group: &Group, present: bool) {
        self.group_names.set(group.id, name.clone(), present);
        self.group_numbers.set(group.ana_group_id, present);
        self.groups.set(group.owner, name.clone(), present);
        for node in group.nodes() {
            self.rerank(node, |it| it.stored_groups.set(node, name.clone(), present));
        }
        match &group.dedup {
            Some(DedupRole::Member(domain)) => self.dedup_members.set(domain.clone(), name.clone(), present),
            Some(DedupRole::Store(domain)) => self.block_stores.set(domain.clone(), name.clone(), present),
            None => {}
        }
        self.group_details(name, group, present);
    }

    /// The entries of a group that depend on more than its id and its nodes.
    fn group_details(&mut self, name: &Name, group: &Group, present: bool) {
        self.load(group, present);
        if group.schedule.is_some() {
            self.scheduled_groups.set(group.owner, name.clone(), present);
        }
        if group.is_moving() {
            self.moving_groups.set(name.clone(), present);
        }
        if group.preferred_owner().is_some_and(|node| node != group.owner) {
            self.displaced_groups.set(name.clone(), present);
        }
        self.usage.update(group.owner, |total| count(&mut total.snapshots, group.snapshots.len(), present));
    }

    /// Returns the space that one replica of `group` needs, in bytes.
    pub fn replica_bytes(&self, group: &Group) -> u64 {
        group.usage.bytes.max(saturate(self.thick_bytes.get(&group.id).copied().unwrap_or(0)))
    }

    fn load(&mut self, group: &Group, present: bool) {
        let (replica_bytes, shard_bytes) = (self.replica_bytes(group), u128::from(group.usage.shard_bytes));
        if !group.is_shared() {
            let bytes = u128::from(replica_bytes) * u128::from(group.policy.replicas)
                + shard_bytes * u128::from(group.policy.width());
            self.loads.update(group.owner, |load| count(&mut load.bytes, bytes, present));
        }
        for node in &group.shard_nodes {
            self.loads.update(*node, |load| count(&mut load.bytes, shard_bytes, present));
        }
        for member in &group.draining_shards {
            self.loads
                .update(member.node, |load| count(&mut load.draining_bytes, member.bytes.into(), present));
        }
        for node in group.nodes() {
            let bytes = u128::from(group.share_bytes(replica_bytes, node));
            match group.writable_index(node) {
                _ if bytes == 0 => {}
                Some(_) => self.loads.update(node, |load| count(&mut load.bytes, bytes, present)),
                None => self.loads.update(node, |load| count(&mut load.draining_bytes, bytes, present)),
            }
        }
    }

    /// Returns the provisioned size of the replicas on `node` plus `added_bytes`, in units of 2^-32 of its devices.
    pub fn provisioned_share(&self, node: NodeId, added_bytes: u128) -> u128 {
        let bytes = self.stored_bytes.get(&node).unwrap_or(&0) + added_bytes;
        (bytes << 32) / self.device_bytes.get(&node).unwrap_or(&1)
    }

    /// Applies a `change` on which the rank of `node` depends.
    fn rerank(&mut self, node: NodeId, change: impl FnOnce(&mut Self)) {
        let set = |index: &mut Self, present| {
            if index.device_bytes.contains_key(&node) {
                let rank = (index.provisioned_share(node, 0), index.stored_groups.count(&node), node);
                index.ranked_nodes.set(rank, present);
            }
        };
        set(self, false);
        change(self);
        set(self, true);
    }

    fn device(&mut self, device: &Device, present: bool) {
        let (node, size_bytes) = (device.node, u128::from(device.size_bytes));
        self.devices.set(node, device.id, present);
        if device.state == DeviceState::Active {
            self.rerank(node, |it| it.device_bytes.update(node, |total| count(total, size_bytes, present)));
        }
    }

    pub fn target(&mut self, target: &Target, present: bool) {
        let name = &target.name;
        for key in
            [target.nqn.to_string(), target.iqn.to_string(), target.serial.clone(), target.id.to_string()]
        {
            self.target_keys.set(key, name.clone(), present);
        }
        for (nsid, volume) in &target.namespaces {
            self.attachment(*volume, name, present.then_some(*nsid));
        }
        for host in &target.access.hosts {
            self.allowing_targets.set(host.clone(), name.clone(), present);
        }
        if let Some(ids) = &target.port_ids {
            for offset in ids.node_offsets.values().chain([&ids.port_group_offset]) {
                self.port_group_offsets.update(*offset, |total| count(total, 1, present));
            }
            for port in ids.ports.values() {
                self.ports.update(*port, |total| count(total, 1, present));
            }
        }
    }

    /// Records the namespace id of `volume` in `target`; `None` if it is no longer attached.
    pub fn attachment(&mut self, volume: VolumeId, target: &Name, nsid: Option<u32>) {
        self.attachments.update(volume, |targets| {
            match nsid {
                Some(nsid) => targets.insert(target.clone(), nsid),
                None => targets.remove(target),
            };
        });
    }

    pub fn host(&mut self, host: &Host, present: bool) {
        let (nqn, iqn) = (host.nqn.clone().map(String::from), host.iqn.clone().map(String::from));
        for key in [nqn, iqn, Some(host.id.to_string())].into_iter().flatten() {
            self.host_keys.set(key, host.name.clone(), present);
        }
        if !host.limits.is_none() {
            self.limited_hosts.set(host.name.clone(), present);
        }
    }

    pub fn token(&mut self, token: &ApiToken, present: bool) {
        self.token_hashes.set(token.hash, token.name.clone(), present);
        self.token_ids.set(token.id, present);
        if let Some(node) = token.node {
            self.node_tokens.set(node, token.name.clone(), present);
        }
    }

    pub fn intent(&mut self, intent: &Intent, present: bool) {
        self.node_intents.set(intent.node, intent.id, present);
        if let Some(group) = &intent.group {
            self.group_intents.set(group.clone(), intent.id, present);
        }
        if let Some(id) = intent.action.created_id() {
            self.creating_intents.set(id, intent.id, present);
        }
    }

    pub fn tombstone(&mut self, node: NodeId, tombstone: &Tombstone, present: bool) {
        match *tombstone {
            Tombstone::Volume { group, volume } => {
                self.reserved_ids.update(volume.0, |total| count(total, 1, present));
                self.reserved_groups.update((group, node), |total| count(total, 1, present));
            }
            Tombstone::Replicas { group, .. } | Tombstone::Shards { group, .. } => {
                self.reserved_groups.update((group, node), |total| count(total, 1, present));
            }
            Tombstone::Device { device } => {
                self.reserved_ids.update(device, |total| count(total, 1, present))
            }
            Tombstone::Snapshot { .. } | Tombstone::UnlistedSnapshots { .. } | Tombstone::Growth { .. } => {}
        }
    }
}

/// Changes that maintain the indexes. They panic if the object, or a volume's group, does not exist.
impl State {
    pub(crate) fn insert_volume(&mut self, volume: Volume) {
        self.index.volume(&volume, &self.groups[&volume.group()], true);
        self.volumes.insert(volume.id, volume);
    }

    pub(crate) fn remove_volume(&mut self, id: VolumeId) -> Volume {
        let volume = self.volumes.remove(&id).expect("the volume exists");
        self.index.volume(&volume, &self.groups[&volume.group()], false);
        volume
    }

    pub(crate) fn update_volume(&mut self, id: VolumeId, change: impl FnOnce(&mut Volume)) {
        let mut volume = self.remove_volume(id);
        change(&mut volume);
        self.insert_volume(volume);
    }

    pub(crate) fn insert_group(&mut self, name: Name, group: Group) {
        self.index.group(&name, &group, true);
        self.groups.insert(name, group);
    }

    pub(crate) fn remove_group(&mut self, name: &Name) -> Group {
        let group = self.groups.remove(name).expect("the group exists");
        self.index.group(name, &group, false);
        group
    }

    /// Changes a group. Other entries depend on its id, number, nodes and policy, so these must stay.
    pub(crate) fn update_group(&mut self, name: &Name, change: impl FnOnce(&mut Group)) {
        let group = self.groups.get_mut(name).expect("the group exists");
        self.index.group_details(name, group, false);
        change(group);
        self.index.group_details(name, group, true);
    }

    /// Changes any field of a group, in time proportional to the number of its volumes.
    pub(crate) fn reindex_group(&mut self, name: &Name, change: impl FnOnce(&mut Group)) {
        let volumes: Vec<_> = self.volumes_of(name).map(|volume| volume.id).collect();
        volumes.iter().for_each(|id| self.index.volume(&self.volumes[id], &self.groups[name], false));
        let mut group = self.remove_group(name);
        change(&mut group);
        self.insert_group(name.clone(), group);
        volumes.iter().for_each(|id| self.index.volume(&self.volumes[id], &self.groups[name], true));
    }

    pub(crate) fn insert_device(&mut self, device: Device) {
        self.index.device(&device, true);
        self.devices.insert(device.id, device);
    }

    pub(crate) fn remove_device_record(&mut self, id: Uuid) {
        let device = self.devices.remove(&id).expect("the device exists");
        self.index.device(&device, false);
    }

    pub(crate) fn update_device(&mut self, id: Uuid, change: impl FnOnce(&mut Device)) {
        let device = self.devices.get_mut(&id).expect("the device exists");
        self.index.device(device, false);
        change(device);
        self.index.device(device, true);
    }

    pub(crate) fn update_host(&mut self, name: &Name, change: impl FnOnce(&mut Host)) {
        let host = self.hosts.get_mut(name).expect("the host exists");
        self.index.host(host, false);
        change(host);
        self.index.host(host, true);
    }
}

impl State {
    /// Returns the totals of the local node.
    pub fn usage(&self) -> Usage {
        self.usage_of(self.local_node())
    }

    /// Returns the totals of `node`.
    pub fn usage_of(&self, node: NodeId) -> Usage {
        self.index.usage.get(&node).copied().unwrap_or_default()
    }

    /// Returns the totals of the cluster.
    pub fn total_usage(&self) -> Usage {
        let mut total = Usage::default();
        self.index.usage.values().for_each(|usage| total.count(usage, true));
        total
    }

    /// Returns the volumes of the cluster that have QoS limits.
    pub fn limited_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.index.limited_volumes.iter().map(|id| &self.volumes[id])
    }

    /// Returns the hosts that have QoS limits.
    pub fn limited_hosts(&self) -> impl Iterator<Item = &Host> {
        self.index.limited_hosts.iter().map(|name| &self.hosts[name])
    }

    /// Returns the targets that have `host` on their allow list, ordered by name.
    pub fn targets_allowing<'a>(&'a self, host: &Name) -> impl Iterator<Item = &'a Target> + use<'a> {
        self.index.allowing_targets.get(host).map(|name| &self.targets[name])
    }
}
