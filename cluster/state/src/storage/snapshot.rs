//! Snapshots of groups, restores and clones.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::group::Group;
use crate::machine::apply::{Outcome, not_found};
use crate::model::{Backing, Volume, VolumeId};
use crate::names::object::{Name, VolumeName};
use crate::names::snapshot::{SnapshotName, SnapshotVolumeName};
use crate::qos::QosLimits;
use crate::{ApiErrorKind, Event, NewClone, Reason, State};

/// Maximum number of snapshots per group.
pub const SNAPSHOTS_PER_GROUP_MAX: usize = 4096;

/// A crash-consistent, point-in-time image of all volumes of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Snapshot {
    /// The sequence number assigned by the engine, from 1.
    pub id: u64,
    /// Its name within the group.
    pub name: Name,
    /// Creation time, in milliseconds since 1970 UTC.
    pub created_ms: u64,
    /// Its volumes, with their sizes in bytes at snapshot time. They cannot be deleted while the snapshot
    /// exists.
    pub volumes: BTreeMap<VolumeId, u64>,
    /// True if the group's current schedule has taken it, and will delete it.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_scheduled: bool,
}

/// The source of a clone: a volume in a snapshot of the same group. If the snapshot is deleted, the engine
/// retains its blocks for as long as the clone needs them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Origin {
    /// The snapshot's sequence number.
    pub snapshot: u64,
    /// The volume that was cloned.
    pub volume: VolumeId,
}

impl Group {
    /// Looks up a snapshot by name.
    pub fn snapshot(&self, name: &Name) -> Option<&Snapshot> {
        self.snapshots.values().find(|snapshot| snapshot.name == *name)
    }

    /// Returns the snapshots that contain `volume`, oldest first.
    pub fn snapshots_of(&self, volume: VolumeId) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.values().filter(move |snapshot| snapshot.volumes.contains_key(&volume))
    }
}

/// Formats up to 5 names for a message, followed by the count of the rest.
pub(crate) fn list_names(names: Vec<String>) -> String {
    const SHOWN_MAX: usize = 5;
    let shown = names.iter().take(SHOWN_MAX).cloned().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(SHOWN_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

impl State {
    /// Looks up a snapshot by name, and returns it with its group.
    pub fn find_snapshot(&self, name: &SnapshotName) -> Result<(&Group, &Snapshot), Reason> {
        let group = self.find_group(&name.group)?;
        let found = group.snapshot(&name.snapshot);
        let snapshot = found.ok_or_else(|| {
            let all: Vec<String> =
                group.snapshots.values().map(|s| format!("{}@{}", name.group, s.name)).collect();
            not_found("snapshot", &name.to_string(), all.iter().map(String::as_str))
        })?;
        Ok((group, snapshot))
    }

    /// Looks up the snapshot and the volume that `from` names.
    pub fn find_in_snapshot(&self, from: &SnapshotVolumeName) -> Result<(&Snapshot, &Volume), Reason> {
        let (_, snapshot) = self.find_snapshot(&from.snapshot)?;
        let held = || snapshot.volumes.keys().map(|id| &self.volumes[id]);
        let group = &from.snapshot.group;
        let found = match &from.volume {
            Some(name) => {
                let qualified = format!("{group}/{name}");
                let ungrouped = if name == group { group.as_str() } else { qualified.as_str() };
                let named = |text: &str| held().find(|volume| volume.name.as_str() == text);
                named(&qualified).or_else(|| named(ungrouped))
            }
            None if snapshot.volumes.len() == 1 => held().next(),
            None => {
                let names = held().map(|volume| format!("{}/{}", from.snapshot, name_in_group(&volume.name)));
                return Err(Reason::new(
                    ApiErrorKind::Invalid,
                    format!("the snapshot contains {} volumes", snapshot.volumes.len()),
                )
                .hint(format!("specify one of them: {}", list_names(names.collect()))));
            }
        };
        let volume = found.ok_or_else(|| {
            let names = held().map(|volume| name_in_group(&volume.name).to_owned()).collect();
            Reason::new(ApiErrorKind::NotFound, format!("{} contains no such volume", from.snapshot))
                .hint(format!("it contains {}", list_names(names)))
        })?;
        Ok((snapshot, volume))
    }

    /// Returns the clones of a snapshot of `group`, in any group.
    pub fn clones_of<'a>(&'a self, group: &'a Name, snapshot: u64) -> impl Iterator<Item = &'a Volume> {
        let is_clone =
            move |volume: &&Volume| volume.origin.is_some_and(|origin| origin.snapshot == snapshot);
        let clones = self.volumes_of(group).filter(is_clone);
        let all = clones.flat_map(|clone| std::iter::once(clone).chain(self.children_of(clone.id)));
        all.filter(|clone| !clone.is_base())
    }

    pub(crate) fn check_supports_snapshots(&self, group: &Name) -> Result<(), Reason> {
        if let Some(other) = self.volumes_of(group).find(|volume| !volume.backing.is_log()) {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                format!("volume {} is not log-structured, so it does not support snapshots", other.name),
            )
            .hint("put pass-through, memory and null volumes in a separate group"));
        }
        self.check_created(group)?;
        if self.visible_volumes_of(group).next().is_none() {
            return Err(Reason::new(ApiErrorKind::Conflict, "all volumes of the group have been deleted"));
        }
        Ok(())
    }

    pub(crate) fn create_snapshot(&mut self, name: &SnapshotName, id: Option<u64>, time_ms: u64) -> Outcome {
        let group = self.find_group(&name.group)?;
        if group.snapshot(&name.snapshot).is_some() {
            return Err(Reason::new(ApiErrorKind::Exists, "a snapshot with that name already exists")
                .hint("choose another name, or delete the snapshot first"));
        }
        if group.snapshots.len() >= SNAPSHOTS_PER_GROUP_MAX {
            return Err(Reason::new(
                ApiErrorKind::Limit,
                format!("the group has reached the limit of {SNAPSHOTS_PER_GROUP_MAX} snapshots"),
            )
            .hint("delete snapshots that are no longer needed"));
        }
        self.check_supports_snapshots(&name.group)?;
        let last = group.snapshots.last_key_value().map_or(0, |(last, _)| *last);
        let Some(id) = id.filter(|id| *id > last) else {
            return Err(Reason::new(
                ApiErrorKind::Failed,
                format!("the engine assigned the snapshot number {id:?}, which is not above {last}"),
            ));
        };
        if self.is_deleted_snapshot(group, id) {
            let cause = format!("the engine assigned the snapshot number {id}, which is pending deletion");
            return Err(Reason::new(ApiErrorKind::Failed, cause));
        }
        let volumes =
            self.visible_volumes_of(&name.group).map(|volume| (volume.id, volume.size_bytes)).collect();
        let is_scheduled = self.advance_schedule(name, time_ms)?;
        let snapshot =
            Snapshot { id, name: name.snapshot.clone(), created_ms: time_ms, volumes, is_scheduled };
        self.update_group(&name.group, |group| group.snapshots.insert(id, snapshot));
        Ok(vec![Event::SnapshotCreated { group: name.group.clone(), snapshot: id }])
    }

    pub(crate) fn delete_snapshot(&mut self, name: &SnapshotName) -> Outcome {
        let (group, snapshot) = self.find_snapshot(name)?;
        self.check_not_held(&name.group, snapshot)?;
        let (group_id, id) = (group.id, snapshot.id);
        self.update_group(&name.group, |group| drop(group.snapshots.remove(&id)));
        Ok(vec![Event::SnapshotDeleted { group: name.group.clone(), group_id, snapshot: id }])
    }

    pub(crate) fn restore_snapshot(&mut self, name: &SnapshotName, force: bool) -> Outcome {
        let (_, snapshot) = self.find_snapshot(name)?;
        let (id, volumes) = (snapshot.id, snapshot.volumes.clone());
        let attached = volumes.keys().find_map(|volume| {
            let (target, _) = *self.attachments(*volume).first()?;
            Some((&self.volumes[volume].name, target))
        });
        if let Some((volume, target)) = attached
            && !force
        {
            return Err(Reason::new(
                ApiErrorKind::InUse,
                format!("volume {volume} is attached to target {target}, and its contents would change while hosts use it"),
            )
            .hint(format!(
                "ashlar target detach {target} {volume}; or unmount it on every host and retry with --force"
            )));
        }
        for (volume, size_bytes) in &volumes {
            self.update_volume(*volume, |volume| volume.size_bytes = *size_bytes);
        }
        let volumes = volumes.into_keys().collect();
        Ok(vec![Event::SnapshotRestored { group: name.group.clone(), snapshot: id, volumes }])
    }

    pub(crate) fn clone_volume(&mut self, new: &NewClone, time_ms: u64) -> Outcome {
        let (snapshot, source) = self.find_in_snapshot(&new.from)?;
        let group = &new.from.snapshot.group;
        if new.name.group() != *group {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                format!("a clone shares blocks with its snapshot, so it must be in group {group}"),
            )
            .hint(format!("name it {group}/{}", name_in_group(&new.name))));
        }
        if new.is_base && self.base_of(&new.from).is_some() {
            return Ok(Vec::new());
        }
        self.check_new(new.id, &new.name)?;
        let clone = Volume {
            id: new.id,
            name: new.name.clone(),
            size_bytes: snapshot.volumes[&source.id],
            block_size_bytes: source.block_size_bytes,
            // The origin's reservation covers the shared blocks, but not the clone's own writes.
            backing: Backing::Log { thick: false },
            read_only: new.is_base,
            created_ms: time_ms,
            reservation: None,
            origin: Some(Origin { snapshot: snapshot.id, volume: source.id }),
            parent: source.parent,
            base_of: new.is_base.then(|| snapshot.name.clone()),
            flatten: None,
            limits: QosLimits::default(),
            failure: None,
            identity: crate::DiskIdentity::default(),
            displaced: false,
        };
        self.insert_volume(clone);
        Ok(vec![Event::VolumeCreated { volume: new.id }])
    }

    /// Checks that no snapshot prevents the deletion of `volume`.
    pub(crate) fn check_in_no_snapshot(&self, volume: &Volume) -> Result<(), Reason> {
        let group = volume.group();
        let snapshots = self.groups[&group].snapshots_of(volume.id);
        let names: Vec<String> = snapshots.map(|snapshot| format!("{group}@{}", snapshot.name)).collect();
        let Some(first) = names.first() else { return Ok(()) };
        let hint = format!("delete them first: ashlar snapshot delete {first}");
        Err(Reason::new(ApiErrorKind::InUse, format!("it is part of these snapshots: {}", list_names(names)))
            .hint(hint))
    }
}

/// Returns a volume's name without its group prefix.
pub fn name_in_group(name: &VolumeName) -> &str {
    name.as_str().split_once('/').map_or(name.as_str(), |(_, name)| name)
}
