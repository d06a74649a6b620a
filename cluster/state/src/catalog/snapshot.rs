//! Snapshots and their schedules.

use std::collections::BTreeSet;

use super::Catalog;
use crate::error::{list_names, not_found};
use crate::model::layout::usage::saturate;
use crate::tombstones::Tombstones;
use crate::{
    ApiErrorKind, Event, Group, Name, NodeId, Reason, RecoveryPoint, SNAPSHOTS_PER_GROUP_MAX, Schedule,
    Snapshot, SnapshotName, SnapshotVolumeName, Volume, VolumeId, ambiguous_volume, name_in_group,
};

/// Returns true if the engine includes the visible `volume` in a new snapshot.
fn joins_snapshots(volume: &Volume) -> bool {
    volume.failure.is_none() && !volume.is_found_base
}

impl Catalog {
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
                if name == group && named(&qualified).and(named(ungrouped)).is_some() {
                    return Err(ambiguous_volume(group.as_str()));
                }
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

    /// Returns the snapshot of a recovery point of `group`, unless it has been deleted.
    pub fn snapshot_of_point(&self, group: &Name, point: &RecoveryPoint) -> Option<&Snapshot> {
        self.groups.get(group)?.snapshots.get(&point.snapshot).filter(|snapshot| snapshot.name == point.name)
    }

    /// Checks that `group` has volumes, and that all are log-structured.
    pub(crate) fn check_supports_snapshots(&self, group: &Name) -> Result<(), Reason> {
        if let Some(other) = self.volumes_of(group).find(|volume| !volume.backing.is_log()) {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                format!("volume {} is not log-structured, so it does not support snapshots", other.name),
            )
            .hint("put pass-through, memory and null volumes in a separate group"));
        }
        self.check_created(group)?;
        if self.visible_volumes_of(group).all(|volume| !joins_snapshots(volume)) {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                "all volumes of the group have been deleted or lost",
            ));
        }
        Ok(())
    }

    /// Removes `volumes` from the snapshots of the group `name`, and deletes those that become empty.
    pub(crate) fn remove_from_snapshots(&mut self, name: &Name, volumes: &[VolumeId]) -> Vec<Event> {
        let (volumes, mut emptied): (BTreeSet<_>, _) = (volumes.iter().collect(), Vec::new());
        self.update_group(name, |group| {
            for (id, snapshot) in &group.snapshots.clone() {
                match snapshot.volumes.keys().filter(|it| volumes.contains(it)).count() {
                    0 => {}
                    count if count == snapshot.volumes.len() => emptied.push(*id),
                    _ => group
                        .snapshots
                        .get_mut(id)
                        .expect("it is listed")
                        .volumes
                        .retain(|it, _| !volumes.contains(it)),
                }
            }
        });
        emptied.into_iter().map(|id| self.remove_snapshot(name, id)).collect()
    }

    /// Looks up the snapshot `name`, and the volume in it if a restore is limited to `only` one.
    pub fn find_restored(
        &self,
        name: &SnapshotName,
        only: Option<&Name>,
    ) -> Result<(&Snapshot, Option<VolumeId>), Reason> {
        let Some(volume) = only.cloned() else { return Ok((self.find_snapshot(name)?.1, None)) };
        let from = SnapshotVolumeName { snapshot: name.clone(), volume: Some(volume) };
        self.find_in_snapshot(&from).map(|(snapshot, volume)| (snapshot, Some(volume.id)))
    }

    /// Checks that the snapshot `name` can be added with the number `id` from the engine, and returns that number.
    pub(crate) fn check_new_snapshot(
        &self,
        tombstones: &Tombstones,
        name: &SnapshotName,
        id: Option<u64>,
    ) -> Result<u64, Reason> {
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
        if tombstones.is_deleted_snapshot(group, id) {
            let cause = format!("the engine assigned the snapshot number {id}, which is pending deletion");
            return Err(Reason::new(ApiErrorKind::Failed, cause));
        }
        Ok(id)
    }

    /// Adds a snapshot that [`Self::check_new_snapshot`] has accepted. `has_projects` is true if the cluster has any,
    /// and thus keeps track of what snapshots hold.
    pub(crate) fn add_snapshot(
        &mut self,
        name: &SnapshotName,
        id: u64,
        is_scheduled: bool,
        has_projects: bool,
        time_ms: u64,
    ) -> Event {
        let stored = self.visible_volumes_of(&name.group).filter(|volume| joins_snapshots(volume));
        let volumes = stored.map(|volume| (volume.id, volume.size_bytes)).collect();
        let snapshot = Snapshot {
            id,
            name: name.snapshot.clone(),
            created_ms: time_ms,
            volumes,
            is_scheduled,
            is_protected: false,
            is_template: false,
        };
        self.update_group(&name.group, |group| {
            // Hosts may have overwritten every block since the last report.
            group.usage.held_bytes =
                has_projects.then(|| saturate(u128::from(group.held_bytes()) + snapshot.size_bytes()));
            group.snapshots.insert(id, snapshot);
        });
        Event::SnapshotCreated { group: name.group.clone(), snapshot: id }
    }

    /// Deletes the snapshot `id` of the group `name`.
    pub(crate) fn remove_snapshot(&mut self, name: &Name, id: u64) -> Event {
        self.update_group(name, |group| drop(group.snapshots.remove(&id).expect("the snapshot exists")));
        Event::SnapshotDeleted { group: name.clone(), group_id: self.groups[name].id, snapshot: id }
    }

    /// Returns `volumes` to their sizes in the snapshot `id` of the group `name`.
    pub(crate) fn roll_back(&mut self, name: &Name, id: u64, volumes: Vec<VolumeId>) -> Event {
        for volume in &volumes {
            let size_bytes = self.groups[name].snapshots[&id].volumes[volume];
            self.update_volume(*volume, |volume| volume.size_bytes = size_bytes);
        }
        Event::SnapshotRestored { group: name.clone(), snapshot: id, volumes }
    }

    /// Returns the groups that have a schedule, ordered by owner and then by name.
    pub fn schedules(&self) -> impl Iterator<Item = (&Name, &Group, &Schedule)> {
        self.index.scheduled_groups.keys().flat_map(|node| self.schedules_of(*node))
    }

    /// Returns the groups of the owner `node` that have a schedule.
    pub fn schedules_of(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Group, &Schedule)> {
        self.index.scheduled_groups.get(&node).map(|name| {
            let group = &self.groups[name];
            (name, group, group.schedule.as_deref().expect("the index lists groups with a schedule"))
        })
    }

    /// Sets or removes the schedule of a group. Without one, its snapshots become ordinary ones.
    pub(crate) fn set_schedule(&mut self, name: &Name, schedule: Option<Box<Schedule>>) {
        self.update_group(name, |group| {
            if schedule.is_none() {
                group.snapshots = group.snapshots.map_values(|it| Snapshot { is_scheduled: false, ..it });
            }
            group.schedule = schedule;
        });
    }

    /// Checks the interval and the retention of each schedule.
    pub(crate) fn check_schedules(&self) -> Result<(), String> {
        self.schedules().try_for_each(|(name, _, schedule)| {
            schedule.check().map_err(|reason| format!("the schedule of group {name}: {}", reason.cause))
        })
    }
}
