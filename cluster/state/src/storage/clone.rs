//! Clones in other groups than their snapshot's, and flattening.
//!
//! Such a clone inherits from a *base*: a hidden, read-only clone in the snapshot's own group, which all clones
//! of the same volume and snapshot share. A base is otherwise an ordinary volume, so it keeps its group alive,
//! and every node has a path to it. [`Volume::parent`] pins it. Its owner deletes it once it is
//! [unused](State::unused_bases).

use serde::{Deserialize, Serialize};

use super::device::truncate_failure;
use super::snapshot::list_names;
use crate::machine::apply::Outcome;
use crate::machine::invariants::ensure;
use crate::{
    ApiErrorKind, Backing, Event, Name, NewClone, NewVolume, Origin, Reason, SnapshotVolumeName, State,
    Volume, VolumeId, VolumeName,
};

/// Maximum number of bases through which a volume inherits. Each adds a round trip to some reads.
pub const ANCESTORS_MAX: usize = 16;

/// The progress of a request to make a clone independent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "state", rename_all = "snake_case", deny_unknown_fields)]
pub enum Flatten {
    /// The owner is copying the shared blocks.
    Copying,
    /// The blocks have been copied, but earlier snapshots of the clone still depend on its source.
    AwaitingSnapshots,
    /// The copy has stopped. The clone is intact, and still depends on its source.
    Failed {
        /// Human-readable cause.
        cause: String,
    },
}

impl NewClone {
    /// Returns the request for a base of `from`.
    pub fn base(id: VolumeId, from: SnapshotVolumeName) -> Self {
        let name = format!("{}/base-{}", from.snapshot.group, id.0.simple());
        Self { id, from, name: VolumeName::parse(&name).expect("a group and a name"), is_base: true }
    }
}

impl Volume {
    /// Returns true for a hidden volume that exists only for the clones in other groups.
    pub fn is_base(&self) -> bool {
        self.base_of.is_some()
    }
}

impl State {
    /// Returns the volumes of a group that are not bases, in the order of [`State::volumes_of`].
    pub fn visible_volumes_of<'a>(&'a self, group: &'a Name) -> impl Iterator<Item = &'a Volume> {
        self.volumes_of(group).filter(|volume| !volume.is_base())
    }

    /// Returns the number of volumes in the cluster that are [listed](State::is_listed).
    pub fn visible_volume_count(&self) -> usize {
        let bases: usize = self.index.bases.keys().map(|node| self.index.bases.count(node)).sum();
        self.volumes.len() - bases - self.index.block_stores.len()
    }

    /// Returns the base of `from`, if it has one.
    pub fn base_of<'a>(&'a self, from: &'a SnapshotVolumeName) -> Option<&'a Volume> {
        let (snapshot, source) = self.find_in_snapshot(from).ok()?;
        let origin = Some(Origin { snapshot: snapshot.id, volume: source.id });
        self.volumes_of(&from.snapshot.group).find(|volume| volume.is_base() && volume.origin == origin)
    }

    /// Returns the volumes that inherit from `base`.
    pub fn children_of(&self, base: VolumeId) -> impl Iterator<Item = &Volume> {
        self.index.children.get(&base).map(|id| &self.volumes[id])
    }

    /// Returns the bases through which `volume` inherits, nearest first.
    pub fn ancestors_of<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a Volume> {
        let parent = |volume: &Volume| self.volumes.get(&volume.parent?);
        std::iter::successors(parent(volume), move |volume| parent(volume))
    }

    /// Returns the snapshot from which `volume` was cloned, as `group@snapshot`, unless it is independent. A
    /// deleted snapshot is marked as such.
    pub fn source_of(&self, volume: &Volume) -> Option<String> {
        let clone = if volume.origin.is_some() { volume } else { self.ancestors_of(volume).next()? };
        let group = clone.group();
        Some(match (self.groups[&group].snapshots.get(&clone.origin?.snapshot), &clone.base_of) {
            (Some(snapshot), _) => format!("{group}@{}", snapshot.name),
            (None, Some(snapshot)) => format!("{group}@{snapshot} (deleted)"),
            (None, None) => format!("a deleted snapshot of {group}"),
        })
    }

    /// Returns the local node's bases that have neither a snapshot nor a clone any more. They never get a clone
    /// again.
    pub fn unused_bases(&self) -> impl Iterator<Item = &Volume> {
        let bases = self.index.bases.get(&self.local_node()).map(|id| &self.volumes[id]);
        bases.filter(|base| !self.has_origin(base) && self.index.children.count(&base.id) == 0)
    }

    /// Returns the local node's volumes that have a [`Volume::flatten`] state.
    pub fn flattening_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.index.flattening.get(&self.local_node()).map(|id| &self.volumes[id])
    }

    /// Returns true if the local node has a base or a volume that is being flattened.
    pub fn has_clone_work(&self) -> bool {
        self.index.bases.count(&self.local_node()) + self.index.flattening.count(&self.local_node()) > 0
    }

    /// Returns true if `volume` is a clone of a snapshot of its own group that still exists.
    fn has_origin(&self, volume: &Volume) -> bool {
        let snapshots = &self.groups[&volume.group()].snapshots;
        volume.origin.is_some_and(|origin| snapshots.contains_key(&origin.snapshot))
    }

    /// Checks that a new volume can inherit from its parent, if it has one.
    pub(crate) fn check_parent(&self, new: &NewVolume) -> Result<(), Reason> {
        let Some(parent) = new.parent else { return Ok(()) };
        let Some(base) = self.volumes.get(&parent).filter(|it| it.is_base() && self.has_origin(it)) else {
            return Err(Reason::new(ApiErrorKind::NotFound, "its snapshot has been deleted"));
        };
        if new.backing != (Backing::Log { thick: false })
            || (new.size_bytes, new.block_size_bytes) != (Some(base.size_bytes), Some(base.block_size_bytes))
        {
            let cause = "a clone must be a thin log-structured volume with the geometry of its source";
            return Err(Reason::new(ApiErrorKind::Invalid, cause));
        }
        if self.ancestors_of(base).count() >= ANCESTORS_MAX {
            let cause = format!("its source is at the end of a chain of {ANCESTORS_MAX} clones");
            return Err(Reason::new(ApiErrorKind::Limit, cause)
                .hint("run `ashlar volume flatten` on the source, and replace its snapshots"));
        }
        Ok(())
    }

    /// Checks that `volume` is not a base that is still needed.
    pub(crate) fn check_unused_base(&self, volume: &Volume) -> Result<(), Reason> {
        let clones: Vec<_> = self.children_of(volume.id).map(|clone| clone.name.to_string()).collect();
        if !clones.is_empty() {
            let cause = format!("it holds the shared data of these clones: {}", list_names(clones));
            return Err(Reason::new(ApiErrorKind::InUse, cause).hint("delete or flatten them first"));
        }
        if volume.is_base() && self.has_origin(volume) {
            return Err(Reason::new(ApiErrorKind::InUse, "it is deleted together with its snapshot"));
        }
        Ok(())
    }

    /// Frees the name of a group that has only bases left.
    pub(crate) fn hide_group_if_deleted(&mut self, name: &Name) -> Vec<Event> {
        let Some(group) = self.groups.get(name) else { return Vec::new() };
        if self.visible_volumes_of(name).next().is_some() {
            return Vec::new();
        }
        let hidden = Name::parse(&format!("deleted-{:016x}", group.id.0)).expect("it is a valid name");
        // If an operator has taken that name, the group keeps its own.
        self.rename_group(name, &hidden).unwrap_or_default()
    }

    pub(crate) fn flatten_volume(&mut self, name: &VolumeName) -> Outcome {
        let volume = self.find_volume(name)?;
        let is_clone = volume.origin.is_some() || volume.parent.is_some();
        Ok(if is_clone { self.set_flatten(volume.id, Flatten::Copying) } else { Vec::new() })
    }

    pub(crate) fn finish_flatten(&mut self, id: VolumeId, pending: Option<&Flatten>) -> Vec<Event> {
        // The volume may have been deleted, or an earlier owner may have finished.
        if self.volumes.get(&id).is_none_or(|volume| volume.flatten.is_none()) {
            return Vec::new();
        }
        match pending {
            Some(Flatten::Failed { cause }) => {
                self.set_flatten(id, Flatten::Failed { cause: truncate_failure(cause) })
            }
            Some(pending) => self.set_flatten(id, pending.clone()),
            None => {
                self.update_volume(id, |it| (it.origin, it.parent, it.flatten) = (None, None, None));
                vec![Event::FlattenChanged { volume: id }]
            }
        }
    }

    fn set_flatten(&mut self, id: VolumeId, flatten: Flatten) -> Vec<Event> {
        if self.volumes[&id].flatten.as_ref() == Some(&flatten) {
            return Vec::new();
        }
        self.update_volume(id, |volume| volume.flatten = Some(flatten));
        vec![Event::FlattenChanged { volume: id }]
    }

    /// Checks the references of clones.
    pub(crate) fn check_clones(&self) -> Result<(), String> {
        for volume in self.volumes.values() {
            let (name, is_clone) = (&volume.name, volume.origin.is_some() || volume.parent.is_some());
            let snapshots = &self.groups[&volume.group()].snapshots;
            // A clone may outlive its snapshot.
            let has_source = |origin: Origin| {
                snapshots.get(&origin.snapshot).is_none_or(|it| it.volumes.contains_key(&origin.volume))
            };
            ensure(volume.origin.is_none_or(has_source) && (!is_clone || volume.backing.is_log()), || {
                format!("volume {name} is a clone whose origin does not exist")
            })?;
            let is_base = |id| self.volumes.get(&id).is_some_and(Volume::is_base);
            ensure(volume.parent.is_none_or(is_base), || {
                format!("the parent of volume {name} is not a base")
            })?;
            ensure(self.ancestors_of(volume).nth(ANCESTORS_MAX).is_none(), || {
                format!("volume {name} has too many ancestors")
            })?;
            let is_immutable = || volume.read_only && volume.flatten.is_none() && volume.origin.is_some();
            ensure(!volume.is_base() || is_immutable(), || format!("the base {name} can change"))?;
        }
        Ok(())
    }
}
