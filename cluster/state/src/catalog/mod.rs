//! The catalog: groups, their volumes and snapshots, and the nodes to which their replicas are assigned.
//!
//! These share one domain, because a group lives as long as its volumes, and the indexes of a volume depend on its
//! group. The catalog does not know what uses its objects: the machine checks for attachments, holds and intents
//! before it deletes one.

mod clone;
mod dedup;
mod found;
mod group;
mod image;
pub(crate) mod index;
mod invariants;
mod policy;
mod replicas;
mod snapshot;
mod space;
mod volume;

use self::index::{Index, Usage};
use crate::devices::Devices;
use crate::model::storage::group::FIRST_EPOCH;
use crate::{
    Action, Event, Group, Map, Name, NewVolume, NodeId, NodeReport, RecoveryAction, Volume, VolumeId,
    VolumeName,
};

/// The groups, volumes and snapshots of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Catalog {
    groups: Map<Name, Group>,
    volumes: Map<VolumeId, Volume>,
    index: Index,
}

impl Catalog {
    /// Builds the domain from its stored records, which need not satisfy the invariants.
    pub(crate) fn new(devices: &Devices, groups: Map<Name, Group>, volumes: Map<VolumeId, Volume>) -> Self {
        Self { index: Index::build(&groups, &volumes, devices), groups, volumes }
    }

    /// Returns all volumes by id.
    pub fn volumes(&self) -> &Map<VolumeId, Volume> {
        &self.volumes
    }

    /// Returns the ids of all volumes, ordered by name.
    pub fn volume_names(&self) -> &Map<VolumeName, VolumeId> {
        &self.index.volume_names
    }

    /// Looks up a volume by name.
    pub fn volume(&self, name: &VolumeName) -> Option<&Volume> {
        self.volumes.get(self.index.volume_names.get(name)?)
    }

    /// Returns all volume groups by name.
    pub fn groups(&self) -> &Map<Name, Group> {
        &self.groups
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

    fn insert_volume(&mut self, volume: Volume) {
        assert!(!self.volumes.contains_key(&volume.id), "volume {} exists", volume.id);
        assert!(!self.index.volume_names.contains_key(&volume.name), "volume {} exists", volume.name);
        self.index.volume(&volume, &self.groups[&volume.group()], true);
        self.volumes.insert(volume.id, volume);
    }

    /// Deletes and returns a volume, which must exist. Its group stays.
    pub(crate) fn remove_volume(&mut self, id: VolumeId) -> Volume {
        let volume = self.volumes.remove(&id).expect("the volume exists");
        self.index.volume(&volume, &self.groups[&volume.group()], false);
        volume
    }

    fn update_volume(&mut self, id: VolumeId, change: impl FnOnce(&mut Volume)) {
        let mut volume = self.remove_volume(id);
        change(&mut volume);
        self.insert_volume(volume);
    }

    /// Adds a group under an unused name.
    pub(crate) fn insert_group(&mut self, name: Name, group: Group) {
        assert!(!self.groups.contains_key(&name), "group {name} exists");
        self.index.group(&name, &group, true);
        self.groups.insert(name, group);
    }

    /// Deletes and returns a group, which must exist and have no volumes.
    pub(crate) fn remove_group(&mut self, name: &Name) -> Group {
        let group = self.groups.remove(name).expect("the group exists");
        assert!(!self.index.log_volume_counts.contains_key(&group.id), "group {name} has volumes");
        self.index.group(name, &group, false);
        group
    }

    /// Changes a group. Other entries depend on its id, number, stores, class and policy, so these must stay.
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

    /// Returns the name of the group whose volumes or storage `action` is about. The group need not exist.
    pub(crate) fn group_of_action(&self, devices: &Devices, action: &Action) -> Option<Name> {
        let of_volume = |id: VolumeId| Some(self.volumes.get(&id)?.group());
        match action {
            Action::CreateVolume(NewVolume { name: volume, .. })
            | Action::AttachVolume { volume, .. }
            | Action::DeleteVolume { volume }
            | Action::FlattenVolume { volume }
            | Action::RenameVolume { volume, .. }
            | Action::ResizeVolume { volume, .. }
            | Action::SetVolumeLimits { volume, .. } => Some(volume.group()),
            Action::AttachSnapshot { from, .. } => Some(from.snapshot.group.clone()),
            Action::DeleteGroup { group, .. } => Some(group.clone()),
            Action::Temporaries { group, step, .. } => step.is_final().then(|| group.clone()),
            Action::CloneVolume(new) => Some(new.from.snapshot.group.clone()),
            Action::CreateSnapshot { snapshot, .. }
            | Action::DeleteSnapshot { snapshot }
            | Action::OfferTemplate { snapshot, .. }
            | Action::ProtectSnapshot { snapshot, .. }
            | Action::RestoreSnapshot { snapshot, .. } => Some(snapshot.group.clone()),
            Action::CheckGroups { group } => group.clone(),
            Action::AddCopyset { group, .. }
            | Action::Report(NodeReport::FollowHost { group, .. })
            | Action::Report(NodeReport::VacateStores { group, .. })
            | Action::JoinDedupDomain { group, .. }
            | Action::MoveGroup { group, .. }
            | Action::PinGroup { group, .. }
            | Action::ProtectGroup { group, .. }
            | Action::Schedule { group, .. }
            | Action::RenameGroup { group, .. }
            | Action::ReplaceStore { group, .. }
            | Action::SetGroupLabels { group, .. }
            | Action::SetGroupDevices { group, .. }
            | Action::SetGroupPolicy { group, .. } => Some(group.clone()),
            Action::Report(NodeReport::LoseVolume { volume, .. })
            | Action::ReopenVolume { volume }
            | Action::Report(NodeReport::SetReservation { volume, .. }) => of_volume(*volume),
            Action::Report(NodeReport::DisplaceDisk { disk }) | Action::LocateDisk { disk, .. } => {
                of_volume(VolumeId(*disk)).filter(|_| !devices.all().contains_key(disk))
            }
            Action::Recovery(RecoveryAction::Salvage { group, .. }) => Some(group.clone()),
            Action::Report(NodeReport::UpdateLane { group, .. })
            | Action::Recovery(RecoveryAction::ConfirmGroup { group, .. }) => {
                self.group_of_lane(*group).map(|(name, _)| name.clone())
            }
            _ => None,
        }
    }

    /// Returns the existing group that `action` is about.
    pub(crate) fn group_of(&self, devices: &Devices, action: &Action) -> Option<&Group> {
        self.groups.get(&self.group_of_action(devices, action)?)
    }

    /// Returns the epoch of the group that `action` is about. Without such a group, returns the epoch with
    /// which a group starts.
    pub(crate) fn epoch_of(&self, devices: &Devices, action: &Action) -> u64 {
        self.group_of(devices, action).map_or(FIRST_EPOCH, |group| group.epoch)
    }

    /// Returns the group to which `event` adds data, or whose data it changes.
    pub(crate) fn group_with_new_data(&self, event: &Event) -> Option<Name> {
        let name = match event {
            Event::DedupDomainJoined { group }
            | Event::ImportEnded { group }
            | Event::SnapshotCreated { group, .. }
            | Event::SnapshotRestored { group, .. } => group.clone(),
            Event::VolumeCreated { volume } | Event::VolumeResized { volume, .. } => {
                self.volumes.get(volume).filter(|volume| volume.backing.is_log())?.group()
            }
            _ => return None,
        };
        self.groups.contains_key(&name).then_some(name)
    }
}
