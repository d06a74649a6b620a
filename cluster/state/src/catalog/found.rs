//! Volumes and snapshots that were found on the devices after a recovery or a salvage, or were missed there.

use std::collections::BTreeSet;

use super::Catalog;
use crate::error::conflict;
use crate::model::event::Outcome;
use crate::{Backing, Event, Name, Snapshot, Unlisted, Volume, VolumeId, VolumeName};

/// The snapshot number in the origin of a lost clone. The engine may use the former one again, but never this.
const NO_SNAPSHOT: u64 = 0;

impl Catalog {
    /// Records that `group` lacks exactly the volumes `absent`. Returns the names of those that hosts can use.
    pub(crate) fn mark_lost(&mut self, group: &Name, absent: &BTreeSet<VolumeId>) -> Vec<String> {
        let stored: Vec<_> =
            self.volumes_of(group).filter(|it| it.backing.is_log()).map(|it| it.id).collect();
        for id in stored {
            self.update_volume(id, |volume| {
                volume.failure = absent.contains(&id).then(|| "its group has lost it".to_owned());
                if let Some(origin) = volume.origin.as_mut().filter(|_| absent.contains(&id)) {
                    origin.snapshot = NO_SNAPSHOT;
                }
            });
        }
        let lost = self.volumes_of(group).filter(|it| absent.contains(&it.id));
        let users = lost.flat_map(|it| std::iter::once(it).chain(self.children_of(it.id)));
        users.filter(|it| !it.is_base()).map(|it| it.name.to_string()).collect()
    }

    /// Lists the objects of `group` that are `unlisted`, under names that begin with `lost-found`, and grows the
    /// listed volumes among them. The caller must check the invariants, and discard the catalog after an error.
    pub(crate) fn list_found(&mut self, group: &Name, unlisted: &Unlisted, time_ms: u64) -> Outcome {
        let mut events = Vec::new();
        for (&id, &size_bytes) in &unlisted.volumes {
            if let Some(listed) = self.volumes.get(&id).cloned() {
                if listed.group() == *group && listed.size_bytes < size_bytes {
                    events.extend(self.resize_volume(&listed.name, size_bytes, false)?);
                }
                continue;
            }
            let name = VolumeName::parse(&format!("{group}/lost-found-{:08x}", id.0.as_fields().0));
            let name = name.ok().filter(|name| !self.index.volume_names.contains_key(name));
            self.insert_volume(Volume {
                id,
                name: name.ok_or_else(|| conflict(format!("there is no name for its volume {id}")))?,
                size_bytes,
                // The devices do not record the block size. This one suits every size.
                block_size_bytes: 512,
                backing: Backing::Log { thick: false },
                read_only: unlisted.bases.contains(&id),
                created_ms: time_ms,
                reservation: None,
                origin: None,
                parent: None,
                base_of: None,
                is_attachment: false,
                flattened_from: None,
                is_flattening_stopped: false,
                is_found_base: unlisted.bases.contains(&id),
                limits: Default::default(),
                failure: None,
                identity: Default::default(),
                displaced: false,
            });
            events.push(Event::VolumeCreated { volume: id });
        }
        for (&id, volumes) in &unlisted.snapshots {
            if self.groups[group].snapshots.contains_key(&id) {
                continue;
            }
            let name = Name::parse(&format!("lost-found-{id}")).expect("a valid name");
            let snapshot = Snapshot {
                id,
                name,
                created_ms: time_ms,
                volumes: volumes.clone(),
                is_scheduled: false,
                is_protected: false,
                is_template: false,
            };
            self.update_group(group, |group| {
                group.usage.held_bytes = None;
                group.snapshots.insert(id, snapshot);
            });
            events.push(Event::SnapshotCreated { group: group.clone(), snapshot: id });
        }
        Ok(events)
    }
}
