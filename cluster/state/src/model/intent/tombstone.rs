//! Tombstones: committed orders to a node to release data that the state no longer lists.
//!
//! A node must not infer a deletion from an object's absence, because its copy of the state may lag.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{Event, Group, GroupId, VolumeId};

/// The number of tombstones from which a node accepts no new volume, snapshot or device. Deletions are never
/// refused, so the number may exceed this by the objects that exist.
pub const TOMBSTONES_PER_NODE_MAX: usize = 65_536;

/// Maximum number of tombstones that one proposal clears.
pub const CLEARED_TOMBSTONES_MAX: usize = 1024;

/// Data that a node must release, if it has it. The ids are not reused until the node clears the tombstone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Tombstone {
    /// Delete a snapshot. Snapshots sort first, so that a deleted volume need not be removed from them.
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
    /// Delete a log-structured volume.
    Volume {
        /// The group.
        group: GroupId,
        /// The volume.
        volume: VolumeId,
    },
    /// Delete the chunks of the stores that the node no longer has, and the fences if it has no part left.
    Replicas {
        /// The group, which may have been deleted.
        group: GroupId,
        /// Its lane count.
        lanes: u8,
    },
    /// Delete the shards of the stores that the node no longer has.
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

    /// Returns the tombstone of the stores of one `kind` that a node no longer has.
    pub(crate) fn of_stores(group: &Group, kind: crate::StoreKind) -> Self {
        match kind {
            crate::StoreKind::Replicas => Self::of_replicas(group),
            crate::StoreKind::Shards => Self::Shards { group: group.id, lanes: group.policy.lanes },
        }
    }

    /// Returns the tombstone of the data that `event` deletes.
    pub(crate) fn of_event(event: &Event) -> Option<Self> {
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
}
