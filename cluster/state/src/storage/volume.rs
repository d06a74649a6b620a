//! Rules for volumes and the groups they form.

use super::device::{is_absolute, truncate_failure};
use super::erasure::requested_replicas;
use super::group::{Group, Policy, check_stripes};
use super::snapshot::name_in_group;
use crate::machine::apply::{Outcome, not_found};
use crate::model::{
    Backing, IMAGE_PATH_BYTES_MAX, RESERVATION_BYTES_MAX, Reservation, VOLUME_BYTES_MAX, VOLUMES_MAX, Volume,
    VolumeId,
};
use crate::names::object::VolumeName;
use crate::qos::check_limits;
use crate::{ApiErrorKind, Event, FailureDomain, NewVolume, NodeId, Reason, State};

/// Logical block sizes in bytes that a volume may have.
pub const BLOCK_SIZES_BYTES: [u32; 2] = [512, 4096];

/// Builds the error for creating a log-structured volume on a node without devices.
pub fn no_device() -> Reason {
    Reason::new(ApiErrorKind::Conflict, "this node has no device for log-structured volumes")
        .hint("add one with `ashlar device add PATH`, or create a pass-through volume with --image")
}

/// Rounds `size_bytes` up to a multiple of the block size (by default 512 bytes). Returns it unchanged if the
/// block size is 0 or the result overflows; the command is then refused.
pub fn round_up_to_block(size_bytes: u64, block_size_bytes: Option<u32>) -> u64 {
    let block_size_bytes = block_size_bytes.unwrap_or(BLOCK_SIZES_BYTES[0]);
    size_bytes.checked_next_multiple_of(block_size_bytes.into()).unwrap_or(size_bytes)
}

/// Checks a volume's geometry.
pub(crate) fn check_geometry(size_bytes: u64, block_size_bytes: u32) -> Result<(), Reason> {
    let invalid = |cause: String| Err(Reason::new(ApiErrorKind::Invalid, cause));
    if !BLOCK_SIZES_BYTES.contains(&block_size_bytes) {
        return invalid(format!("the block size must be 512 or 4096 bytes, not {block_size_bytes}"));
    }
    if size_bytes == 0 {
        return invalid("the size must not be zero".into());
    }
    if size_bytes > VOLUME_BYTES_MAX {
        return invalid(format!("the size is {size_bytes} bytes; the maximum is {VOLUME_BYTES_MAX}"));
    }
    if !size_bytes.is_multiple_of(u64::from(block_size_bytes)) {
        return invalid(format!(
            "the size of {size_bytes} bytes is not a multiple of the block size, {block_size_bytes}"
        ));
    }
    Ok(())
}

/// Validates an image's path without accessing the disk.
pub(crate) fn check_backing(backing: &Backing) -> Result<(), Reason> {
    let Backing::Image { path } = backing else { return Ok(()) };
    let invalid = |cause: &str| Err(Reason::new(ApiErrorKind::Invalid, cause));
    if !is_absolute(path) {
        return invalid("the image path must be absolute or `pci:ADDRESS`, because the node opens it");
    }
    if path.len() > IMAGE_PATH_BYTES_MAX {
        return invalid("the path of the image is longer than 4096 bytes");
    }
    if path.contains('\0') {
        return invalid("the path of the image contains a NUL byte");
    }
    Ok(())
}

impl State {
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

    /// Returns true if the local node owns the group of `volume`.
    pub fn is_local(&self, volume: &Volume) -> bool {
        self.owner_of(volume) == self.local_node()
    }

    /// Returns the volumes of the local node, ordered by group.
    pub fn local_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.local_groups().flat_map(|(name, _)| self.volumes_of(name))
    }

    /// Returns the log-structured volumes of the local node.
    pub fn log_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.index.log_volumes.get(&self.local_node()).map(|id| &self.volumes[id])
    }

    /// Returns the pass-through volumes of the local node.
    pub fn images(&self) -> impl Iterator<Item = &Volume> {
        self.index.images.get(&self.local_node()).map(|id| &self.volumes[id])
    }

    pub(crate) fn create_volume(&mut self, new: &NewVolume, time_ms: u64) -> Outcome {
        self.check_new(new.id, &new.name)?;
        self.check_storage_role()?;
        check_backing(&new.backing)?;
        if !self.groups.get(&new.name.group()).is_some_and(Group::is_shared) {
            self.check_backing_available(&new.backing)?;
        }
        let Some(size_bytes) = new.size_bytes else {
            return Err(
                Reason::new(ApiErrorKind::Invalid, "no size was given").hint("specify one, e.g. --size 1GiB")
            );
        };
        let block_size_bytes = new.block_size_bytes.unwrap_or(BLOCK_SIZES_BYTES[0]);
        check_geometry(size_bytes, block_size_bytes)?;
        self.check_policy(new)?;
        check_limits(&new.limits)?;
        self.check_parent(new)?;

        let policy = Policy {
            compression: new.compression.unwrap_or_default(),
            replicas: requested_replicas(new.replicas, new.erasure_code, &FailureDomain::Device)?
                .unwrap_or(Policy::default().replicas),
            erasure_code: new.erasure_code,
            lanes: new.lanes.unwrap_or(Policy::default().lanes),
            ..Policy::default()
        };
        let lazy = new.lazy && new.backing == Backing::Log { thick: false } && new.parent.is_none();
        self.join_group(new.name.group(), new, policy, lazy);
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
            flatten: None,
            limits: new.limits,
            failure: None,
            identity: new.identity.clone(),
            displaced: false,
        });
        Ok(vec![Event::VolumeCreated { volume: new.id }])
    }

    /// Checks that a volume of this name and identity can be added.
    pub(crate) fn check_new(&self, id: VolumeId, name: &VolumeName) -> Result<(), Reason> {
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
        self.check_not_deleted(id.0)?;
        if self.volumes.len() >= VOLUMES_MAX {
            return Err(Reason::new(
                ApiErrorKind::Limit,
                format!("the limit of {VOLUMES_MAX} volumes has been reached"),
            ));
        }
        Ok(())
    }

    /// Checks that a volume's backing store is available and not already in use.
    fn check_backing_available(&self, backing: &Backing) -> Result<(), Reason> {
        match backing {
            Backing::Image { path } => self.check_unused(path),
            Backing::Log { .. } if self.active_devices().next().is_none() => Err(no_device()),
            Backing::Log { .. } | Backing::Memory | Backing::Null => Ok(()),
        }
    }

    pub(crate) fn resize_volume(
        &mut self,
        name: &VolumeName,
        size_bytes: u64,
        allow_shrink: bool,
    ) -> Outcome {
        let volume = self.find_volume(name)?;
        check_geometry(size_bytes, volume.block_size_bytes)?;
        check_stripes(&volume.backing, size_bytes, self.groups[&volume.group()].policy.lanes)?;
        let (id, backing, size_bytes_before) = (volume.id, volume.backing.clone(), volume.size_bytes);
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

    pub(crate) fn rename_volume(&mut self, name: &VolumeName, to: &VolumeName) -> Outcome {
        let id = self.find_volume(name)?.id;
        if name == to {
            return Ok(Vec::new());
        }
        if self.index.volume_names.contains_key(to) {
            return Err(Reason::new(ApiErrorKind::Exists, "a volume with that name already exists")
                .hint("choose another name"));
        }
        let (group, group_to) = (name.group(), to.group());
        if group != group_to {
            if self.visible_volumes_of(&group).nth(1).is_some() {
                return Err(Reason::new(
                    ApiErrorKind::Conflict,
                    format!("group {group} has other volumes, and a volume cannot leave its group"),
                )
                .hint(format!("choose a name in the group: {group}/NAME")));
            }
            if self.groups.contains_key(&group_to) || self.has_intents(&group_to) {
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
        let events = match group == group_to {
            true => vec![Event::VolumeRenamed { volume: id, from: name.clone() }],
            false => self.rename_group(&group, &group_to)?,
        };
        self.update_volume(id, |volume| volume.name = to.clone());
        Ok(events)
    }

    pub(crate) fn delete_volume(&mut self, name: &VolumeName) -> Outcome {
        let volume = self.volume(name).map_or_else(|| self.find_volume(name), Ok)?;
        let id = volume.id;
        self.check_unused_base(volume)?;
        if let Some((target, _)) = self.attachments(id).first() {
            return Err(Reason::new(ApiErrorKind::InUse, format!("it is attached to target {target}"))
                .hint(format!("ashlar target detach {target} {name}")));
        }
        if self.visible_volumes_of(&name.group()).all(|other| other.id == id) {
            self.check_not_primary(&name.group())?;
        }
        self.check_in_no_snapshot(&self.volumes[&id])?;
        let volume = self.remove_volume(id);
        let group = name.group();
        let group_id = self.groups[&group].id;
        let mut events = vec![Event::VolumeDeleted { volume: Box::new(volume), group_id }];
        if self.groups[&group].is_shared() {
            if !self.has_log_volume(&group) {
                events.extend(self.delete_shared_group(&group));
                events.extend(self.fail_waiting_intents(&group, "its group was deleted"));
            }
        } else if self.volumes_of(&group).next().is_none() {
            self.destroy_group(&group);
        } else if !self.has_log_volume(&group) {
            // The engine drops its lanes, and creates them with the next log-structured volume.
            self.groups.get_mut(&group).expect("a volume's group exists").unwritten_lanes.clear();
        }
        events.extend(self.hide_group_if_deleted(&group));
        Ok(events)
    }

    /// Returns the pass-through volume `id`. Fails if it does not exist or has another backing store.
    pub(crate) fn find_image(&self, id: VolumeId) -> Result<&Volume, Reason> {
        let volume = self.volumes.get(&id).ok_or_else(|| {
            Reason::new(ApiErrorKind::NotFound, format!("there is no volume with the UUID {id}"))
        })?;
        match volume.backing {
            Backing::Image { .. } => Ok(volume),
            _ => Err(Reason::new(ApiErrorKind::Conflict, "it is not a pass-through volume").hint(
                "if a device with its data is missing, bring it back online with `ashlar device add PATH`",
            )),
        }
    }

    /// Records the hot removal of a volume's disk. With `failure`, the volume stays offline until an operator
    /// reopens it.
    pub(crate) fn lose_volume(&mut self, id: VolumeId, failure: Option<&str>) -> Outcome {
        self.find_image(id)?;
        if let Some(cause) = failure {
            self.update_volume(id, |volume| volume.failure = Some(truncate_failure(cause)));
        }
        Ok(vec![Event::VolumeLost { volume: id }])
    }

    pub(crate) fn reopen_volume(&mut self, id: VolumeId) -> Outcome {
        self.find_image(id)?;
        self.update_volume(id, |volume| volume.failure = None);
        Ok(vec![Event::VolumeReopened { volume: id }])
    }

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
        volume.reservation = Some(Reservation { generation, blob: blob.to_vec() });
        Ok(vec![Event::ReservationSaved { volume: id, generation }])
    }
}
