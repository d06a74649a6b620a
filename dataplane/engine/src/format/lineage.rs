//! The part of a checkpoint that describes branches in the snapshot history, and the objects that exist only
//! for clones. `FORMATS.md` specifies the fields.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_env::units::VolumeId;
use uuid::Uuid;

use crate::format::wire::{Reader, Writer};
use crate::ids::{Birth, SnapshotNumber};

/// How the versions of a lane depend on each other, beyond a linear history and the origins of clones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// The volumes that clones in other lanes read. They are never written, and are part of no snapshot.
    pub bases: BTreeSet<u32>,
    /// The base in another lane from which each of these volumes has inherited its blocks. Only a recovery of the control
    /// state needs this, so an entry stays although its volume has been flattened.
    pub parents: BTreeMap<u32, VolumeId>,
    /// The snapshots that were restored although later ones existed, each with the lane's birth at its last
    /// restore. The snapshots between the two numbers are on other branches than the restored version.
    pub branch_points: BTreeMap<SnapshotNumber, Birth>,
    /// The snapshot to which all lanes of the group are being restored, unless that is the latest.
    pub restore_target: Option<SnapshotNumber>,
    /// The only volume that this restore changes, if it does not change all.
    pub restored_volume: Option<u32>,
    /// The deleted snapshots that other versions still need.
    pub retained: BTreeSet<SnapshotNumber>,
}

impl Lineage {
    /// Returns true if a checkpoint can omit this part.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn encode(&self, out: &mut Writer) {
        self.bases.iter().fold(out.u32(self.bases.len() as u32), |out, volume| out.u32(*volume));
        self.retained.iter().fold(out.u32(self.retained.len() as u32), |out, number| out.u32(number.0));
        out.u32(self.branch_points.len() as u32);
        for (number, birth) in &self.branch_points {
            out.u32(number.0).u32(birth.0);
        }
        out.u32(self.restore_target.map_or(0, |number| number.0)).u32(self.restored_volume.unwrap_or(0));
        out.u32(self.parents.len() as u32);
        for (volume, parent) in &self.parents {
            out.u32(*volume).bytes(parent.0.as_bytes());
        }
    }

    pub(super) fn decode(fields: &mut Reader<'_>) -> Option<Self> {
        let number = |fields: &mut Reader<'_>| fields.u32().map(SnapshotNumber);
        let branch_point = |fields: &mut Reader<'_>| Some((number(fields)?, Birth(fields.u32()?)));
        let parent =
            |fields: &mut Reader<'_>| Some((fields.u32()?, VolumeId(Uuid::from_bytes(fields.array()?))));
        Some(Self {
            bases: (0..fields.count(4)?).map(|_| fields.u32()).collect::<Option<_>>()?,
            retained: (0..fields.count(4)?).map(|_| number(fields)).collect::<Option<_>>()?,
            branch_points: (0..fields.count(8)?).map(|_| branch_point(fields)).collect::<Option<_>>()?,
            restore_target: Some(number(fields)?).filter(|number| *number != SnapshotNumber::NONE),
            restored_volume: Some(fields.u32()?).filter(|volume| *volume != 0),
            parents: (0..fields.count(20)?).map(|_| parent(fields)).collect::<Option<_>>()?,
        })
    }
}
