//! Groups, volumes and snapshots that were found on the devices after a recovery or a salvage, or were missed there.

use std::collections::BTreeSet;

use super::Catalog;
use crate::error::{conflict, ensure};
use crate::history::FoundGroup;
use crate::membership::Membership;
use crate::model::cluster::description::VolumeDescription;
use crate::model::event::Outcome;
use crate::model::storage::volume::check_geometry;
use crate::{
    ANCESTORS_MAX, Backing, DedupRole, Event, Group, GroupId, Name, Origin, Snapshot, Unlisted, Volume,
    VolumeId, VolumeName,
};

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
            let name = name.ok_or_else(|| conflict(format!("there is no name for its volume {id}")))?;
            let volume = found_volume(id, name, size_bytes, unlisted.bases.contains(&id), time_ms);
            self.insert_volume(Volume { awaited_parent: unlisted.parents.get(&id).copied(), ..volume });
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

    /// Adds the `found` `group` with its described volumes, which await their parents. Changes nothing after an error.
    pub(crate) fn insert_found(
        &mut self,
        membership: &Membership,
        name: Name,
        group: Group,
        found: &FoundGroup,
        time_ms: u64,
    ) -> Result<(), String> {
        let last = GroupId(group.id.0 + u64::from(group.policy.lanes) - 1);
        let is_taken = self.groups.contains_key(&name)
            || self.group_of_lane(group.id).is_some()
            || self.index.group_names.range(group.id..=last).next().is_some();
        ensure(!is_taken, || "another group has its id or its new name".to_owned())?;
        if let Some(role) = &group.dedup {
            let domain = role.domain();
            ensure(matches!(role, DedupRole::Participant(_)) || self.block_store(domain).is_none(), || {
                format!("dedup domain {domain} has another block store")
            })?;
            self.check_domain_encryption(domain, group.is_encrypted()).map_err(|reason| reason.cause)?;
        }
        // The invariants of a catalog with only this group are cheap to check.
        let mut alone = Self::default();
        alone.insert_group(name.clone(), group.clone());
        for described in &found.description.volumes {
            let volume = described_volume(&name, described, time_ms)?;
            let is_unique = !self.volumes.contains_key(&volume.id)
                && !alone.volumes.contains_key(&volume.id)
                && alone.volume(&volume.name).is_none();
            ensure(is_unique, || format!("volume {} exists twice", volume.id))?;
            alone.insert_volume(volume);
        }
        alone.check_policies()?;
        alone.check_placements(membership)?;
        alone.check_block_stores(|_| false)?;
        self.insert_group(name, Group { ana_group_id: self.index.group_numbers.lowest_free(), ..group });
        alone.volumes.values().for_each(|volume| self.insert_volume(volume.clone()));
        Ok(())
    }

    /// Returns true if a volume awaits its parent.
    pub(crate) fn has_orphans(&self) -> bool {
        self.index.orphans.iter().next().is_some()
    }

    /// Gives each volume its awaited parent, if that is listed. A parent that was found as a volume becomes a base again,
    /// unless a target has it. Returns the groups whose volumes have changed.
    pub(crate) fn link_parents(&mut self, is_attached: impl Fn(VolumeId) -> bool) -> BTreeSet<Name> {
        let mut groups = BTreeSet::new();
        for child in self.index.orphans.clone().iter().copied() {
            let base = self.volumes[&child].awaited_parent.and_then(|id| self.volumes.get(&id));
            let base = base.filter(|it| it.is_parent() || (it.is_found_base && !is_attached(it.id)));
            // The devices are hostile input.
            let is_possible = |base: &&Volume| {
                let is_cyclic = base.id == child || self.ancestors_of(base).any(|it| it.id == child);
                !is_cyclic && self.ancestors_of(base).count() + self.depth_below(child) < ANCESTORS_MAX
            };
            let Some(base) = base.filter(is_possible).cloned() else { continue };
            self.update_volume(child, |volume| volume.parent = volume.awaited_parent.take());
            groups.insert(self.volumes[&child].group());
            if base.is_found_base {
                self.update_volume(base.id, |volume| {
                    // The source is unknown. An origin that no longer existed would start a flattening of the clone.
                    volume.origin = Some(Origin { snapshot: NO_SNAPSHOT, volume: base.id });
                    volume.base_of = Some(Name::parse("lost-found").expect("a valid name"));
                    volume.is_found_base = false;
                });
                groups.insert(base.group());
            }
        }
        groups
    }

    /// Returns the length of the longest chain of volumes that inherit from `base`.
    fn depth_below(&self, base: VolumeId) -> usize {
        self.children_of(base).map(|child| 1 + self.depth_below(child.id)).max().unwrap_or(0)
    }
}

/// Returns the record of a `described` volume in `group`.
fn described_volume(group: &Name, described: &VolumeDescription, time_ms: u64) -> Result<Volume, String> {
    let &VolumeDescription { id, size_bytes, block_size_bytes, is_thick, read_only, is_base, .. } = described;
    let name = described.name.as_ref().map_or_else(|| group.to_string(), |name| format!("{group}/{name}"));
    let name = VolumeName::parse(&name).map_err(|_| format!("volume {id} has an invalid name"))?;
    check_geometry(size_bytes, block_size_bytes).map_err(|reason| reason.cause)?;
    Ok(Volume {
        block_size_bytes,
        backing: Backing::Log { thick: is_thick },
        read_only: read_only || is_base,
        awaited_parent: described.parent,
        ..found_volume(id, name, size_bytes, is_base, time_ms)
    })
}

/// Returns the record of a volume of which only the lanes know.
fn found_volume(id: VolumeId, name: VolumeName, size_bytes: u64, is_base: bool, time_ms: u64) -> Volume {
    Volume {
        id,
        name,
        size_bytes,
        // The lanes do not record the block size. This one suits every size.
        block_size_bytes: 512,
        backing: Backing::Log { thick: false },
        read_only: is_base,
        created_ms: time_ms,
        reservation: None,
        origin: None,
        parent: None,
        base_of: None,
        is_attachment: false,
        flattened_from: None,
        is_flattening_stopped: false,
        is_found_base: is_base,
        awaited_parent: None,
        limits: Default::default(),
        failure: None,
        identity: Default::default(),
        displaced: false,
    }
}
