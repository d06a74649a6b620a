//! Clones in other groups than their snapshot's.
//!
//! Such a clone inherits from a *base*: a hidden, read-only clone in the snapshot's own group, which all clones
//! of the same volume and snapshot share. A base is otherwise an ordinary volume, so it keeps its group alive,
//! and every node has a path to it. [`Volume::parent`] pins it. Its owner deletes it once it is
//! [unused](crate::State::unused_bases).

use crate::{NewClone, SnapshotVolumeName, Volume, VolumeId, VolumeName};

/// Maximum number of bases through which a volume inherits. Each adds a round trip to some reads.
pub const ANCESTORS_MAX: usize = 16;

impl NewClone {
    /// Returns the request for a base of `from`.
    pub fn base(id: VolumeId, from: SnapshotVolumeName) -> Self {
        let name = format!("{}/base-{}", from.snapshot.group, id.0.simple());
        Self {
            id,
            from,
            name: VolumeName::parse(&name).expect("a group and a name"),
            is_base: true,
            read_only: true,
        }
    }
}

impl Volume {
    /// Returns true for a hidden volume that exists only for the clones in other groups, or as the
    /// [attachment](Volume::is_attachment) of a snapshot.
    pub fn is_base(&self) -> bool {
        self.base_of.is_some()
    }

    /// Returns true for a base that clones read, and hosts do not.
    pub fn is_parent(&self) -> bool {
        self.is_base() && !self.is_attachment
    }
}
