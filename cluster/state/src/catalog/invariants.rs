//! The invariants of groups, volumes and snapshots.

use std::collections::BTreeSet;

use super::Catalog;
use crate::error::ensure;
use crate::intents::Intents;
use crate::membership::Membership;
use crate::model::qos::check_limits;
use crate::model::storage::group::check_stripes;
use crate::model::storage::volume::{check_backing, check_geometry};
use crate::{Group, LANES_MAX, Layout, Name, REPLICAS_MAX, Snapshot};

impl Catalog {
    /// Checks that the volumes are stored under their ids.
    pub(crate) fn check_keys(&self) -> Result<(), String> {
        for (id, volume) in &self.volumes {
            ensure(*id == volume.id, || format!("volume {} is stored under another UUID", volume.name))?;
        }
        Ok(())
    }

    /// Checks the group, the name, the geometry and the backing store of each volume.
    pub(crate) fn check_volumes(&self) -> Result<(), String> {
        let mut images = BTreeSet::new();
        for (id, volume) in &self.volumes {
            let name = &volume.name;
            ensure(self.groups.contains_key(&volume.group()), || format!("volume {name} has no group"))?;
            ensure(self.index.volume_names.get(name) == Some(id), || {
                format!("two volumes have the name {name}")
            })?;
            check_geometry(volume.size_bytes, volume.block_size_bytes)
                .and_then(|()| check_backing(&volume.backing))
                .and_then(|()| check_limits(&volume.limits))
                .map_err(|reason| format!("volume {name}: {}", reason.cause))?;
            if let crate::Backing::Image { path } = &volume.backing {
                ensure(volume.displaced || images.insert((self.owner_of(volume), path)), || {
                    format!("volume {name}: another volume uses {path}")
                })?;
            }
        }
        Ok(())
    }

    /// Checks that each group has a unique number, and a volume or an intent that creates one.
    pub(crate) fn check_groups(&self, intents: &Intents) -> Result<(), String> {
        let members: BTreeSet<_> = self.volumes.values().map(|volume| volume.group()).collect();
        let mut numbers = BTreeSet::new();
        for (name, group) in &self.groups {
            let is_being_created = group.has_lanes() && intents.has_any(name);
            ensure(members.contains(name) || is_being_created, || format!("group {name} has no volume"))?;
            ensure(group.ana_group_id > 0, || format!("group {name} has ANA group id 0"))?;
            ensure(numbers.insert(group.ana_group_id), || {
                format!("group {name} has a duplicate ANA group id")
            })?;
        }
        Ok(())
    }

    /// Checks the id, the policy and the snapshots of each group.
    pub(crate) fn check_policies(&self) -> Result<(), String> {
        let mut ids = BTreeSet::new();
        for (name, group) in &self.groups {
            ensure(group.id.0 != 0, || format!("group {name} has no id"))?;
            ensure(ids.insert(group.id), || format!("group {name} has a duplicate id"))?;
            ensure((1..=REPLICAS_MAX).contains(&group.policy.replicas), || {
                format!("group {name} has {} replicas", group.policy.replicas)
            })?;
            ensure((1..=group.policy.replicas).contains(&group.policy.min_replicas), || {
                format!("group {name} has a minimum of {} replicas", group.policy.min_replicas)
            })?;
            ensure(
                group
                    .policy
                    .erasure_code
                    .is_none_or(|it| it.replicas(&group.failure_domain) == group.policy.replicas),
                || format!("the replica count of group {name} does not suit its erasure code"),
            )?;
            ensure((1..=LANES_MAX).contains(&group.policy.lanes), || {
                format!("group {name} has {} lanes", group.policy.lanes)
            })?;
            ensure(group.unwritten_lanes.iter().all(|lane| *lane < group.policy.lanes), || {
                format!("group {name} lists an unwritten lane that it does not have")
            })?;
            for volume in self.volumes_of(name) {
                check_stripes(&volume.backing, volume.size_bytes, group.policy.lanes)
                    .map_err(|reason| format!("volume {}: {}", volume.name, reason.cause))?;
            }
            self.check_snapshots(name, group)?;
        }
        Ok(())
    }

    fn check_snapshots(&self, name: &Name, group: &Group) -> Result<(), String> {
        let mut names = BTreeSet::new();
        for (id, snapshot) in &group.snapshots {
            let what = || format!("snapshot {name}@{}", snapshot.name);
            ensure(*id == snapshot.id && *id > 0, || format!("{} is stored under the key {id}", what()))?;
            ensure(names.insert(&snapshot.name), || format!("{} exists twice", what()))?;
            ensure(!snapshot.volumes.is_empty(), || format!("{} contains no volume", what()))?;
            self.check_snapshot_volumes(name, snapshot).map_err(|rule| format!("{}: {rule}", what()))?;
        }
        Ok(())
    }

    fn check_snapshot_volumes(&self, group: &Name, snapshot: &Snapshot) -> Result<(), String> {
        for (id, size_bytes) in &snapshot.volumes {
            let Some(volume) = self.volumes.get(id) else { return Err(format!("unknown volume {id}")) };
            ensure(volume.group() == *group && volume.backing.is_log(), || {
                format!("volume {} is not a log-structured volume of the group", volume.name)
            })?;
            check_geometry(*size_bytes, volume.block_size_bytes).map_err(|reason| reason.cause)?;
        }
        Ok(())
    }

    /// Checks the owner, the replica nodes and the epoch of each group.
    pub(crate) fn check_placements(&self, membership: &Membership) -> Result<(), String> {
        for (name, group) in &self.groups {
            self.check_placement(membership, name, group)?;
            ensure(group.epoch > 0, || format!("group {name} has epoch 0"))?;
        }
        Ok(())
    }

    /// Checks the invariants of the placement of a group.
    fn check_placement(&self, membership: &Membership, name: &Name, group: &Group) -> Result<(), String> {
        let is_placed = |kind| {
            let layout = group.layout_of(kind);
            let is_allowed =
                |node| group.admits(node) && layout.regular_count(node) <= group.stores_per_node(kind);
            layout.regular().all(|store| is_allowed(store.node))
        };
        let is_valid = match group.has_lanes() {
            true => {
                group.has_well_formed_layouts()
                    && group.is_replica_node(group.owner)
                    && group.store_kinds().all(is_placed)
            }
            false => group.layouts() == [&Layout::default(); 2],
        };
        let has_storage_nodes =
            group.nodes().chain([group.owner]).all(|node| membership.is_storage_node(node));
        ensure(is_valid && has_storage_nodes, || {
            format!("group {name} has an invalid owner or invalid replica nodes")
        })?;
        ensure(self.volumes_of(name).all(|volume| volume.backing.is_log() == group.has_lanes()), || {
            format!("group {name} mixes log-structured volumes with others")
        })
    }
}
