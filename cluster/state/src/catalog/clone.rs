//! Clones and their bases.

use std::collections::BTreeMap;

use super::Catalog;
use crate::error::{ensure, list_names};
use crate::model::event::Outcome;
use crate::tombstones::Tombstones;
use crate::{
    ANCESTORS_MAX, ApiErrorKind, Backing, Dependency, Event, Name, NewClone, NewVolume, NodeId, Origin,
    QosLimits, Reason, SnapshotVolumeName, Volume, VolumeId, name_in_group,
};

/// The number of ancestors at which a clone that has replaced its source is flattened, even if that takes more space.
const GENERATIONS_MAX: usize = 4;

/// The number of ancestors at which the only clone of a base is flattened, even if its source still exists.
const LONG_CHAIN_ANCESTORS: usize = ANCESTORS_MAX - 4;

impl Catalog {
    /// Returns the volumes of a group that are not bases, in the order of [`Self::volumes_of`].
    pub fn visible_volumes_of<'a>(&'a self, group: &'a Name) -> impl Iterator<Item = &'a Volume> {
        self.volumes_of(group).filter(|volume| !volume.is_base())
    }

    /// Returns the number of volumes in the cluster that are [listed](Self::is_listed).
    pub fn visible_volume_count(&self) -> usize {
        let bases: usize = self.index.bases.keys().map(|node| self.index.bases.count(node)).sum();
        self.volumes.len() - bases - self.index.block_stores.len()
    }

    /// Returns the clones of a snapshot of `group`, in any group.
    pub fn clones_of<'a>(&'a self, group: &'a Name, snapshot: u64) -> impl Iterator<Item = &'a Volume> {
        let is_clone =
            move |volume: &&Volume| volume.origin.is_some_and(|origin| origin.snapshot == snapshot);
        let clones = self.volumes_of(group).filter(is_clone);
        let all = clones.flat_map(|clone| std::iter::once(clone).chain(self.children_of(clone.id)));
        all.filter(|clone| !clone.is_base())
    }

    /// Returns the base of `from`, if it has one.
    pub fn base_of<'a>(&'a self, from: &'a SnapshotVolumeName) -> Option<&'a Volume> {
        let (snapshot, source) = self.find_in_snapshot(from).ok()?;
        let origin = Some(Origin { snapshot: snapshot.id, volume: source.id });
        self.volumes_of(&from.snapshot.group).find(|volume| volume.is_parent() && volume.origin == origin)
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

    /// Returns the groups other than `name` that its reads need, directly or not.
    pub fn dependencies(&self, name: &Name) -> BTreeMap<Name, Dependency> {
        let bases = self.volumes_of(name).flat_map(|volume| self.ancestors_of(volume));
        let mut groups: BTreeMap<_, _> = bases.map(|base| (base.group(), Dependency::Base)).collect();
        let stores = groups.keys().chain([name]).filter_map(|name| self.block_store_of(name));
        let stores: Vec<_> = stores.map(|(store, _)| (store.clone(), Dependency::BlockStore)).collect();
        groups.extend(stores);
        groups.remove(name);
        groups
    }

    /// Returns the name under which a target lists `volume`: `group@snapshot/volume` for the attachment of a snapshot.
    pub fn exported_name(&self, volume: &Volume) -> String {
        let source =
            volume.origin.filter(|_| volume.is_attachment).and_then(|it| self.volumes.get(&it.volume));
        match (&volume.base_of, source) {
            (Some(snapshot), Some(source)) => {
                format!("{}@{snapshot}/{}", volume.group(), name_in_group(&source.name))
            }
            _ => volume.name.to_string(),
        }
    }

    /// Returns the bases of `node` that have no clone and never get one, including all attachments of snapshots.
    pub fn unused_bases(&self, node: NodeId) -> impl Iterator<Item = &Volume> {
        let bases = self.index.bases.get(&node).map(|id| &self.volumes[id]);
        bases.filter(|base| !self.is_clonable(base) && self.index.children.count(&base.id) == 0)
    }

    /// Returns true if `node` has a base.
    pub fn has_bases(&self, node: NodeId) -> bool {
        self.index.bases.count(&node) > 0
    }

    /// Returns true if `volume` is a base for clones, and its origin is still in an existing snapshot.
    fn is_clonable(&self, volume: &Volume) -> bool {
        let snapshots = &self.groups[&volume.group()].snapshots;
        let exists = |origin: Origin| {
            snapshots.get(&origin.snapshot).is_some_and(|it| it.volumes.contains_key(&origin.volume))
        };
        volume.is_parent() && volume.origin.is_some_and(exists)
    }

    /// Returns true if the owner of the visible `volume` should flatten that volume without a request.
    /// `docs/design/clones.md` explains the rules.
    pub fn should_flatten(&self, volume: &Volume) -> bool {
        if self.is_last_of_its_source(volume) {
            return true;
        }
        let Some(parent) = self.ancestors_of(volume).next() else { return false };
        if self.children_of(parent.id).any(|child| !child.is_base() && child.id != volume.id) {
            return false;
        }
        let is_exclusive =
            |base: &Volume| self.index.children.count(&base.id) == 1 && self.is_last_of_its_source(base);
        let has_snapshots = || self.groups[&volume.group()].snapshots_of(volume.id).next().is_some();
        self.ends_long_chain(volume)
            || (self.ancestors_of(volume).count() >= GENERATIONS_MAX && self.is_last_of_its_source(parent))
            || (self.ancestors_of(volume).all(is_exclusive) && !has_snapshots())
    }

    /// Returns true if `volume` is so close to [`ANCESTORS_MAX`] that its snapshots should follow its flattening.
    pub fn ends_long_chain(&self, volume: &Volume) -> bool {
        self.ancestors_of(volume).count() >= LONG_CHAIN_ANCESTORS
    }

    /// Returns true if `volume` inherits from a base that only clones keep alive.
    pub fn pins_deleted_snapshot(&self, volume: &Volume) -> bool {
        self.ancestors_of(volume).next().is_some_and(|base| !self.is_clonable(base))
    }

    /// Returns true if `clone`, which may be a base, is the only remaining clone of a deleted volume of its own group.
    fn is_last_of_its_source(&self, clone: &Volume) -> bool {
        let Some(Origin { volume: source, .. }) = clone.origin else { return false };
        !self.volumes.contains_key(&source) && self.index.clones.count(&source) == 1
    }

    /// Checks that a new volume can inherit from its parent, if it has one.
    pub(super) fn check_parent(&self, new: &NewVolume) -> Result<(), Reason> {
        let Some(parent) = new.parent else { return Ok(()) };
        let Some(base) = self.volumes.get(&parent).filter(|it| self.is_clonable(it)) else {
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
        if self.is_clonable(volume) {
            return Err(Reason::new(ApiErrorKind::InUse, "it is deleted together with its snapshot"));
        }
        Ok(())
    }

    /// Adds a clone or a base to the group of its snapshot.
    pub(crate) fn clone_volume(&mut self, tombstones: &Tombstones, new: &NewClone, time_ms: u64) -> Outcome {
        if new.is_base && self.base_of(&new.from).is_some() {
            return Ok(Vec::new());
        }
        self.add_clone(tombstones, new, false, time_ms)
    }

    /// Adds a clone, a base or the attachment of a snapshot, even if its source has a base.
    pub(crate) fn add_clone(
        &mut self,
        tombstones: &Tombstones,
        new: &NewClone,
        is_attachment: bool,
        time_ms: u64,
    ) -> Outcome {
        let (snapshot, source) = self.find_in_snapshot(&new.from)?;
        let group = &new.from.snapshot.group;
        if new.name.group() != *group {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                format!("a clone shares blocks with its snapshot, so it must be in group {group}"),
            )
            .hint(format!("name it {group}/{}", name_in_group(&new.name))));
        }
        self.check_new(tombstones, new.id, &new.name)?;
        let clone = Volume {
            id: new.id,
            name: new.name.clone(),
            size_bytes: snapshot.volumes[&source.id],
            block_size_bytes: source.block_size_bytes,
            // The origin's reservation covers the shared blocks, but not the clone's own writes.
            backing: Backing::Log { thick: false },
            read_only: new.is_base || new.read_only,
            created_ms: time_ms,
            reservation: None,
            origin: Some(Origin { snapshot: snapshot.id, volume: source.id }),
            parent: source.parent,
            base_of: new.is_base.then(|| snapshot.name.clone()),
            is_attachment,
            flattened_from: None,
            is_flattening_stopped: false,
            is_found_base: false,
            awaited_parent: None,
            limits: QosLimits::default(),
            failure: None,
            identity: crate::DiskIdentity::default(),
            displaced: false,
        };
        self.insert_volume(clone);
        Ok(vec![Event::VolumeCreated { volume: new.id }])
    }

    /// Records that no version of a flattened volume depends on its source any more.
    pub(crate) fn release_source(&mut self, id: VolumeId) {
        let source = self.volumes.get(&id).and_then(|volume| self.source_of(volume));
        self.update_volume(id, |it| {
            (it.origin, it.parent, it.flattened_from) = (None, None, source.map(Box::from))
        });
    }

    /// Sets [`Volume::is_flattening_stopped`].
    pub(crate) fn set_flattening_stopped(&mut self, id: VolumeId, is_stopped: bool) {
        self.update_volume(id, |it| it.is_flattening_stopped = is_stopped);
    }

    /// Checks the references of clones.
    pub(crate) fn check_clones(&self) -> Result<(), String> {
        for volume in self.volumes.values() {
            let name = &volume.name;
            let is_clone = volume.origin.is_some() || volume.parent.is_some();
            // A clone may outlive its snapshot and its source, so its origin need not exist.
            ensure(!is_clone || volume.backing.is_log(), || {
                format!("the clone {name} is not log-structured")
            })?;
            let is_base = |id| self.volumes.get(&id).is_some_and(Volume::is_parent);
            ensure(volume.parent.is_none_or(is_base), || {
                format!("the parent of volume {name} is not a base")
            })?;
            ensure(self.ancestors_of(volume).nth(ANCESTORS_MAX).is_none(), || {
                format!("volume {name} has too many ancestors")
            })?;
            ensure(!volume.is_attachment || volume.is_base(), || {
                format!("the attachment {name} has no snapshot")
            })?;
            let is_immutable = || volume.read_only && volume.origin.is_some();
            ensure(!volume.is_base() || is_immutable(), || format!("the base {name} can change"))?;
        }
        Ok(())
    }
}
