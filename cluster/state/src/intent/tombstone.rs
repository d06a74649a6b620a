//! Tombstones: committed orders to a node to release data that the state no longer lists.
//!
//! A node must not infer a deletion from an object's absence, because its copy of the state may lag.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::machine::apply::Outcome;
use crate::machine::invariants::ensure;
use crate::{Action, ApiErrorKind, Event, Group, GroupId, LANES_MAX, NodeId, Reason, State, VolumeId};

/// The number of tombstones from which a node accepts no new volume, snapshot or device. Deletions are never
/// refused, so the number may exceed this by the objects that exist.
pub const TOMBSTONES_PER_NODE_MAX: usize = 65_536;
/// Maximum number of tombstones that one proposal clears.
pub const CLEARED_TOMBSTONES_MAX: usize = 1024;

/// Data that a node must release, if it has it. The ids are not reused until the node clears the tombstone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Tombstone {
    /// Delete a snapshot. Snapshots sort first, because a volume cannot be deleted while one contains it.
    Snapshot {
        /// The group.
        group: GroupId,
        /// The snapshot's sequence number.
        snapshot: u64,
    },
    /// Delete the snapshots of a group that the state does not list. The number of an abandoned snapshot is
    /// known only to the engine.
    UnlistedSnapshots {
        /// The group.
        group: GroupId,
    },
    /// Delete a log-structured volume, and the group's lanes with its last one.
    Volume {
        /// The group, which may have been deleted with the volume.
        group: GroupId,
        /// The volume.
        volume: VolumeId,
    },
    /// Delete the node's replicas of a shared group and, unless it still stores shards, its fences.
    Replicas {
        /// The group, which may have been deleted.
        group: GroupId,
        /// Its lane count.
        lanes: u8,
    },
    /// Delete the node's shards of a shared group.
    Shards {
        /// The group, which may have been deleted.
        group: GroupId,
        /// Its lane count.
        lanes: u8,
    },
    /// Return a volume's backing store to the recorded size, if the volume still exists.
    Growth {
        /// The volume.
        volume: VolumeId,
    },
    /// Close a disk that was prepared as a device, but never added.
    Device {
        /// The UUID that it would have had.
        device: Uuid,
    },
}

impl Tombstone {
    pub(crate) fn of_replicas(group: &Group) -> Self {
        Self::Replicas { group: group.id, lanes: group.policy.lanes }
    }

    pub(crate) fn of_shards(group: &Group) -> Self {
        Self::Shards { group: group.id, lanes: group.policy.lanes }
    }

    /// Returns the tombstone of the data that `event` deletes.
    pub(super) fn of_event(event: &Event) -> Option<Self> {
        match event {
            Event::VolumeDeleted { volume, group_id } if volume.backing.is_log() => {
                Some(Self::Volume { group: *group_id, volume: volume.id })
            }
            Event::SnapshotDeleted { group_id, snapshot, .. } => {
                Some(Self::Snapshot { group: *group_id, snapshot: *snapshot })
            }
            _ => None,
        }
    }

    /// Returns the tombstone of the durable work that a node may have done for `action`.
    pub(super) fn of_abandoned(state: &State, action: &Action) -> Option<Self> {
        let group = state.group_of_action(action).and_then(|name| state.groups.get(&name)).map(|it| it.id);
        let tombstone = match action {
            Action::AddDevice(new) => Self::Device { device: new.id },
            Action::CloneVolume(new) => Self::Volume { group: group?, volume: new.id },
            Action::CreateSnapshot { .. } => Self::UnlistedSnapshots { group: group? },
            Action::CreateVolume(new) if new.backing.is_log() => {
                Self::Volume { group: group.unwrap_or_else(|| state.free_group_id(new.id)), volume: new.id }
            }
            Action::ResizeVolume { volume, size_bytes, .. } => {
                Self::Growth { volume: state.volume(volume).filter(|it| it.size_bytes < *size_bytes)?.id }
            }
            _ => return None,
        };
        (!tombstone.names_live_data(state, state.local_node())).then_some(tombstone)
    }

    fn names_live_data(&self, state: &State, node: NodeId) -> bool {
        match self {
            Self::Replicas { group, .. } => {
                state.group_by_id(*group).is_some_and(|(_, group)| group.replica_index(node).is_some())
            }
            Self::Shards { group, .. } => {
                state.group_by_id(*group).is_some_and(|(_, group)| group.shard_index(node).is_some())
            }
            Self::Snapshot { group, snapshot } => {
                state.group_by_id(*group).is_some_and(|(_, group)| group.snapshots.contains_key(snapshot))
            }
            Self::Volume { volume, .. } => state.volumes.contains_key(volume),
            Self::Device { device } => state.devices.contains_key(device),
            Self::UnlistedSnapshots { .. } | Self::Growth { .. } => false,
        }
    }
}

impl State {
    /// Returns the tombstones of `node`, in the order in which it must act on them.
    pub fn tombstones_of(&self, node: NodeId) -> impl Iterator<Item = &Tombstone> {
        self.tombstones.get(&node)
    }

    pub(crate) fn is_deleted_snapshot(&self, group: &Group, snapshot: u64) -> bool {
        self.tombstones.contains(&group.owner, &Tombstone::Snapshot { group: group.id, snapshot })
    }

    /// Checks that no volume or device with this UUID is pending deletion.
    pub(crate) fn check_not_deleted(&self, id: Uuid) -> Result<(), Reason> {
        if !self.index.reserved_ids.contains_key(&id) {
            return Ok(());
        }
        Err(Reason::new(ApiErrorKind::Exists, format!("an object with the UUID {id} is pending deletion")))
    }

    /// Returns a node that has a volume or replica tombstone for a group with an id from `first` to `last`.
    pub(crate) fn node_with_tombstone(&self, first: u64, last: u64) -> Option<NodeId> {
        let keys = (GroupId(first), NodeId(0))..=(GroupId(last), NodeId(u64::MAX));
        self.index.reserved_groups.range(keys).next().map(|((_, node), _)| *node)
    }

    /// Returns the node that has yet to delete the lane with the engine's id `lane`.
    pub(super) fn node_with_deleted_lane(&self, lane: GroupId) -> Option<NodeId> {
        self.node_with_tombstone(lane.0.saturating_sub(u64::from(LANES_MAX) - 1), lane.0)
    }

    /// Adds a tombstone for the local node.
    pub(super) fn add_tombstone(&mut self, tombstone: Tombstone) -> Event {
        self.set_tombstone(self.local_node(), tombstone, true);
        Event::TombstoneAdded { node: self.local_node() }
    }

    /// Adds a tombstone for `node`, unless it was removed and could never clear it.
    pub(crate) fn add_tombstone_of(&mut self, node: NodeId, tombstone: Tombstone) -> Option<Event> {
        (!self.is_removed(node) && self.set_tombstone(node, tombstone, true))
            .then_some(Event::TombstoneAdded { node })
    }

    /// Removes and returns the tombstones that `node` has as the owner of `group`, which has `volumes`.
    pub(crate) fn take_tombstones(
        &mut self,
        node: NodeId,
        group: GroupId,
        volumes: impl IntoIterator<Item = VolumeId>,
    ) -> Vec<Tombstone> {
        let (first, last) = (VolumeId(Uuid::nil()), VolumeId(Uuid::max()));
        let ranges = [
            (Tombstone::Snapshot { group, snapshot: 0 }, Tombstone::Snapshot { group, snapshot: u64::MAX }),
            (Tombstone::UnlistedSnapshots { group }, Tombstone::UnlistedSnapshots { group }),
            (Tombstone::Volume { group, volume: first }, Tombstone::Volume { group, volume: last }),
        ];
        let growths =
            volumes.into_iter().map(|volume| (Tombstone::Growth { volume }, Tombstone::Growth { volume }));
        let mut taken = Vec::new();
        for (first, last) in ranges.into_iter().chain(growths) {
            taken.extend(self.tombstones.get_from(&node, first).copied().take_while(|it| *it <= last));
        }
        for tombstone in &taken {
            self.set_tombstone(node, *tombstone, false);
        }
        taken
    }

    /// Removes tombstones of the local node. Ignores those that it does not have, so that it can retry.
    pub(super) fn clear_tombstones(&mut self, tombstones: &[Tombstone]) -> Outcome {
        if tombstones.len() > CLEARED_TOMBSTONES_MAX {
            let cause = format!("at most {CLEARED_TOMBSTONES_MAX} tombstones can be cleared at once");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        let mut changed = false;
        for tombstone in tombstones {
            changed |= self.set_tombstone(self.local_node(), *tombstone, false);
        }
        Ok(Vec::from_iter(changed.then_some(Event::TombstonesCleared { node: self.local_node() })))
    }

    /// Drops all tombstones of the local node, which will never act again.
    pub(crate) fn drop_tombstones(&mut self) {
        for tombstone in self.tombstones_of(self.local_node()).copied().collect::<Vec<_>>() {
            self.set_tombstone(self.local_node(), tombstone, false);
        }
    }

    /// Adds or removes a tombstone of `node`. Returns false if there was nothing to change.
    fn set_tombstone(&mut self, node: NodeId, tombstone: Tombstone, present: bool) -> bool {
        let changes = self.tombstones.contains(&node, &tombstone) != present;
        if changes {
            self.index.tombstone(node, &tombstone, present);
            self.tombstones.set(node, tombstone, present);
        }
        changes
    }

    pub(crate) fn check_tombstones(&self) -> Result<(), String> {
        for &node in self.tombstones.keys() {
            ensure(self.is_member(node), || format!("the unknown node {node} has tombstones"))?;
            for tombstone in self.tombstones_of(node) {
                ensure(!tombstone.names_live_data(self, node), || {
                    format!("node {node} has a tombstone for an existing object: {tombstone:?}")
                })?;
            }
        }
        Ok(())
    }
}
