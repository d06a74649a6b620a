//! Snapshots of groups.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{ApiErrorKind, Group, Name, Reason, VolumeId, VolumeName};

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
    /// Its volumes, with their sizes in bytes at snapshot time. A deleted volume leaves the snapshot, which
    /// is deleted with its last one.
    pub volumes: BTreeMap<VolumeId, u64>,
    /// True if the group's current schedule has taken it, and will delete it.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_scheduled: bool,
    /// True if neither the snapshot nor any of its volumes can be deleted.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_protected: bool,
    /// True if all projects may clone it. A template cannot be deleted either.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_template: bool,
}

impl Snapshot {
    /// Returns true if an operator has ruled out its deletion, by protecting or offering it.
    pub fn is_undeletable(&self) -> bool {
        self.is_protected || self.is_template
    }

    /// Returns the size of its volumes, in bytes.
    pub(crate) fn size_bytes(&self) -> u128 {
        self.volumes.values().copied().map(u128::from).sum()
    }
}

/// The source of a clone: a volume in a snapshot of the same group. If either is deleted, the engine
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

    /// Returns the snapshots that are offered to all projects, oldest first.
    pub fn templates(&self) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.values().filter(|snapshot| snapshot.is_template)
    }

    /// Returns the snapshots that contain `volume`, oldest first.
    pub fn snapshots_of(&self, volume: VolumeId) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.values().filter(move |snapshot| snapshot.volumes.contains_key(&volume))
    }
}

/// Returns a volume's name without its group prefix.
pub fn name_in_group(name: &VolumeName) -> &str {
    name.as_str().split_once('/').map_or(name.as_str(), |(_, name)| name)
}

/// Returns the error for `GROUP@SNAPSHOT/GROUP`, if the snapshot has both the volumes `GROUP` and `GROUP/GROUP`.
pub fn ambiguous_volume(group: &str) -> Reason {
    let cause =
        format!("within a snapshot, the name {group} matches two volumes: {group} and {group}/{group}");
    Reason::new(ApiErrorKind::Conflict, cause).hint("rename one of them with `ashlar volume rename`")
}
