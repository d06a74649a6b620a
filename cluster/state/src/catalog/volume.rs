//! Lookups, creation and changes of volumes.

use super::Catalog;
use crate::devices::Devices;
use crate::error::not_found;
use crate::intents::Intents;
use crate::master_keys::MasterKeys;
use crate::membership::Membership;
use crate::model::event::Outcome;
use crate::model::qos::check_limits;
use crate::model::storage::group::check_stripes;
use crate::model::storage::volume::{BLOCK_SIZES_BYTES, check_backing, check_geometry};
use crate::tombstones::Tombstones;
use crate::{
    Action, ApiErrorKind, Backing, Event, NewVolume, NodeId, QosChange, RESERVATION_BYTES_MAX, Reason,
    Reservation, Target, VOLUMES_MAX, Volume, VolumeId, VolumeName, name_in_group, no_device,
};

impl Catalog {
    /// Looks up a volume by name. The error tells the operator how to find an existing one.
    pub fn find_volume(&self, name: &VolumeName) -> Result<&Volume, Reason> {
        self.volume(name).filter(|volume| !volume.is_base()).ok_or_else(|| {
            let visible = self.index.volume_names.iter().filter(|(_, id)| !self.volumes[*id].is_base());
            not_found("volume", name.as_str(), visible.map(|(name, _)| name.as_str()))
        })
    }

    /// Returns the node that owns the group of `volume`.
    pub fn owner_of(&self, volume: &Volume) -> NodeId {
        self.groups[&volume.group()].owner
    }

    /// Returns the only node through which hosts can reach `volume`, or `None` if every gateway exports it.
    pub fn bound_node(&self, volume: &Volume) -> Option<NodeId> {
        (!volume.backing.is_log()).then(|| self.owner_of(volume))
    }

    /// Returns the node that owns all volumes of `target`, or `None` if they have no common owner.
    pub fn node_of_target(&self, target: &Target) -> Option<NodeId> {
        let mut owners = target.namespaces.values().map(|volume| self.owner_of(&self.volumes[volume]));
        owners.next().filter(|first| owners.all(|owner| owner == *first))
    }

    /// Returns the log-structured volumes of `node`.
    pub fn log_volumes(&self, node: NodeId) -> impl Iterator<Item = &Volume> {
        self.index.log_volumes.get(&node).map(|id| &self.volumes[id])
    }

    /// Returns the volumes of the cluster that have QoS limits.
    pub fn limited_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.index.limited_volumes.iter().map(|id| &self.volumes[id])
    }

    /// Checks that `action` does not give a group both the volumes `GROUP` and `GROUP/GROUP`, which have the same name within
    /// a snapshot. The actions of an import pass, because a restore must not fail over a name.
    pub(crate) fn check_unambiguous(&self, action: &Action) -> Result<(), Reason> {
        let existing = |text: &str| VolumeName::parse(text).ok().filter(|name| self.volume(name).is_some());
        let twin_of = |name: &VolumeName| {
            let group = name.group();
            if name.as_str() == group.as_str() {
                existing(&format!("{group}/{group}"))
            } else {
                existing(group.as_str()).filter(|_| name_in_group(name) == group.as_str())
            }
        };
        let twin = match action {
            Action::CreateVolume(new) => twin_of(&new.name),
            Action::CloneVolume(new) => twin_of(&new.name),
            Action::RenameVolume { volume, to } => twin_of(to).filter(|twin| twin != volume),
            Action::RenameGroup { group, to } => {
                existing(group.as_str()).and(existing(&format!("{group}/{to}")))
            }
            _ => None,
        };
        let Some(twin) = twin else { return Ok(()) };
        let cause = format!("within a snapshot, volume {twin} and another one would have the same name");
        Err(Reason::new(ApiErrorKind::Conflict, cause).hint("choose another name"))
    }

    /// Checks that a volume of this name and identity can be added.
    pub(crate) fn check_new(
        &self,
        tombstones: &Tombstones,
        id: VolumeId,
        name: &VolumeName,
    ) -> Result<(), Reason> {
        if self.index.volume_names.contains_key(name) {
            return Err(Reason::new(ApiErrorKind::Exists, "a volume with that name already exists")
                .hint("choose another name, or use the existing volume"));
        }
        if self.volumes.contains_key(&id) {
            return Err(Reason::new(
                ApiErrorKind::Exists,
                format!("a volume with the UUID {id} already exists"),
            ));
        }
        tombstones.check_not_deleted(id.0)?;
        if self.volumes.len() >= VOLUMES_MAX {
            return Err(Reason::new(
                ApiErrorKind::Limit,
                format!("the limit of {VOLUMES_MAX} volumes has been reached"),
            ));
        }
        Ok(())
    }

    /// Checks that `node` can store the volume `new`, and that its group can have it.
    pub(crate) fn check_volume(
        &self,
        membership: &Membership,
        master_keys: &MasterKeys,
        devices: &Devices,
        node: NodeId,
        new: &NewVolume,
    ) -> Result<(), Reason> {
        check_backing(&new.backing)?;
        if self.groups.get(&new.name.group()).is_none_or(|group| group.is_only_on(group.owner)) {
            self.check_backing_available(devices, node, &new.backing)?;
        }
        let Some(size_bytes) = new.size_bytes else {
            return Err(
                Reason::new(ApiErrorKind::Invalid, "no size was given").hint("specify one, e.g. --size 1GiB")
            );
        };
        let block_size_bytes = new.block_size_bytes.unwrap_or(BLOCK_SIZES_BYTES[0]);
        check_geometry(size_bytes, block_size_bytes)?;
        self.check_policy(membership, master_keys, devices, node, new)?;
        check_limits(&new.limits)?;
        self.check_parent(new)?;
        Ok(())
    }

    /// Checks that a volume's backing store is available and not already in use.
    fn check_backing_available(
        &self,
        devices: &Devices,
        node: NodeId,
        backing: &Backing,
    ) -> Result<(), Reason> {
        match backing {
            Backing::Image { path } => self.check_unused(devices, node, path),
            Backing::Log { .. } if devices.active(node).next().is_none() => Err(no_device()),
            Backing::Log { .. } | Backing::Memory | Backing::Null => Ok(()),
        }
    }

    /// Adds a volume that [`Self::check_volume`] has accepted. Its group must exist.
    pub(crate) fn add_volume(&mut self, new: &NewVolume, time_ms: u64) -> Event {
        let size_bytes = new.size_bytes.expect("the volume was checked");
        let block_size_bytes = new.block_size_bytes.unwrap_or(BLOCK_SIZES_BYTES[0]);
        self.assume_dedup_role(new);
        self.insert_volume(Volume {
            id: new.id,
            name: new.name.clone(),
            size_bytes,
            block_size_bytes,
            backing: new.backing.clone(),
            read_only: new.read_only,
            created_ms: time_ms,
            reservation: None,
            origin: None,
            parent: new.parent,
            base_of: None,
            is_attachment: false,
            flattened_from: None,
            is_flattening_stopped: false,
            is_found_base: false,
            awaited_parent: None,
            limits: new.limits,
            failure: None,
            identity: new.identity.clone(),
            displaced: false,
        });
        Event::VolumeCreated { volume: new.id }
    }

    /// Changes the size of a volume. Shrinking discards data, so it needs `allow_shrink`.
    pub(crate) fn resize_volume(
        &mut self,
        name: &VolumeName,
        size_bytes: u64,
        allow_shrink: bool,
    ) -> Outcome {
        let volume = self.find_volume(name)?;
        check_geometry(size_bytes, volume.block_size_bytes)?;
        check_stripes(&volume.backing, size_bytes, self.groups[&volume.group()].policy.lanes)?;
        let id = volume.id;
        let backing = volume.backing.clone();
        let size_bytes_before = volume.size_bytes;
        if size_bytes == size_bytes_before {
            return Ok(Vec::new());
        }
        if size_bytes < size_bytes_before && !allow_shrink {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                format!("the volume has {size_bytes_before} bytes, and shrinking it would discard the data beyond the new end"),
            )
            .hint("shrink the file system first, then retry with --shrink"));
        }
        self.update_volume(id, |volume| volume.size_bytes = size_bytes);
        Ok(vec![Event::VolumeResized { volume: id, backing, size_bytes_before, size_bytes }])
    }

    /// Checks that the volume `name` can get the different name `to`, apart from a rename of its group.
    pub(crate) fn check_rename(
        &self,
        intents: &Intents,
        name: &VolumeName,
        to: &VolumeName,
    ) -> Result<(), Reason> {
        if self.index.volume_names.contains_key(to) {
            return Err(Reason::new(ApiErrorKind::Exists, "a volume with that name already exists")
                .hint("choose another name"));
        }
        let group = name.group();
        let group_to = to.group();
        if group != group_to {
            if self.visible_volumes_of(&group).nth(1).is_some() {
                return Err(Reason::new(
                    ApiErrorKind::Conflict,
                    format!("group {group} has other volumes, and a volume cannot leave its group"),
                )
                .hint(format!("choose a name in the group: {group}/NAME")));
            }
            if self.groups.contains_key(&group_to) || intents.has_any(&group_to) {
                return Err(Reason::new(
                    ApiErrorKind::Exists,
                    format!("group {group_to} already exists, and a volume cannot join another group"),
                )
                .hint("choose another name"));
            }
        }
        let is_base_name = |base: &Volume| base.is_base() && name_in_group(&base.name) == name_in_group(to);
        if self.volumes_of(&group).any(is_base_name) {
            return Err(
                Reason::new(ApiErrorKind::Exists, "that name is reserved").hint("choose another name")
            );
        }
        Ok(())
    }

    /// Gives a volume another name in its group.
    pub(crate) fn rename_volume(&mut self, id: VolumeId, to: &VolumeName) {
        assert_eq!(self.volumes[&id].group(), to.group(), "a volume cannot leave its group");
        self.update_volume(id, |volume| volume.name = to.clone());
    }

    /// Changes the QoS limits of a volume.
    pub(crate) fn set_volume_limits(&mut self, name: &VolumeName, change: &QosChange) -> Outcome {
        let found = self.find_volume(name)?;
        let (id, limits): (VolumeId, _) = (found.id, found.limits.changed(change)?);
        if found.limits == limits {
            return Ok(Vec::new());
        }
        self.update_volume(id, |volume| volume.limits = limits);
        Ok(vec![Event::VolumeLimitsChanged { volume: id }])
    }

    /// Saves the reservation state of a volume, unless a later generation is saved.
    pub(crate) fn set_reservation(&mut self, id: VolumeId, generation: u64, blob: &[u8]) -> Outcome {
        let Some(volume) = self.volumes.get_mut(&id) else {
            return Err(Reason::new(
                ApiErrorKind::NotFound,
                format!("there is no volume with the UUID {id}"),
            ));
        };
        if blob.len() > RESERVATION_BYTES_MAX {
            return Err(Reason::new(
                ApiErrorKind::Limit,
                format!(
                    "the reservation state has {} bytes; the maximum is {RESERVATION_BYTES_MAX}",
                    blob.len()
                ),
            ));
        }
        if generation == 0 {
            return Err(Reason::new(
                ApiErrorKind::Invalid,
                "the generation of the reservation state must be at least 1",
            ));
        }
        if let Some(saved) = &volume.reservation {
            if saved.generation == generation && saved.blob == blob {
                return Ok(Vec::new());
            }
            if saved.generation >= generation {
                return Err(Reason::new(
                    ApiErrorKind::Conflict,
                    format!("the saved generation is {}, and {generation} is not newer", saved.generation),
                ));
            }
        }
        let group = &self.groups[&volume.group()];
        self.index.charged_volume(volume, group, false);
        volume.reservation = Some(Reservation { generation, blob: blob.to_vec() });
        self.index.charged_volume(volume, group, true);
        Ok(vec![Event::ReservationSaved { volume: id, generation }])
    }
}
