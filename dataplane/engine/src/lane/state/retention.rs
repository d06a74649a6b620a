//! Which deleted snapshots other versions still need.
//!
//! Reclamation compares a snapshot with the next version of each volume, and frees what that does not
//! reference. This is wrong for a snapshot with several descendants: the origin of a clone, or a *branch point*,
//! which was restored although later snapshots existed. Such a snapshot is *retained* when it is deleted, until
//! only the next version descends from it.
//!
//! A deleted volume leaves the snapshots that contain it under the same rule, applied to its versions alone.
//!
//! All other rules hold on any branch, because they depend on births only. The blocks that a version shares with
//! another branch were born before their branch point, which keeps them live.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::lineage::Lineage;
use crate::ids::{Birth, SnapshotNumber};
use crate::lane::state::{LaneState, SnapshotPhase, VolumeNumber};

impl LaneState {
    /// Returns the birth up to which volume `number` does not own its blocks, because it was cloned.
    #[must_use]
    pub fn origin_floor(&self, number: VolumeNumber) -> Birth {
        self.origins.get(&number).map_or(Birth::NONE, |origin| origin.birth())
    }

    /// Returns true if a clone depends on snapshot `number`.
    #[must_use]
    pub fn has_clones(&self, number: SnapshotNumber) -> bool {
        let depends =
            |origin: Option<(SnapshotNumber, _)>| origin.is_some_and(|(snapshot, _)| snapshot == number);
        let live = self.snapshots.values().filter(|snapshot| !snapshot.is_deleted());
        let members = live.flat_map(|snapshot| &snapshot.volumes);
        let mut existing = members.filter(|(volume, _)| self.volumes.contains_key(volume));
        self.volumes.values().any(|volume| depends(volume.origin))
            || existing.any(|(_, member)| depends(member.origin))
    }

    /// Returns true if some version may not descend from the snapshot before it.
    #[must_use]
    pub fn has_branches(&self) -> bool {
        !self.lineage.branch_points.is_empty()
    }

    /// Returns true if the next reclamation batch may end the retention of a snapshot.
    #[must_use]
    pub fn may_release_retained(&self) -> bool {
        !self.lineage.retained.is_empty() && !self.deletions.members.is_empty()
    }

    /// Records that volumes have been restored to snapshot `number`.
    pub fn note_restore(&mut self, number: SnapshotNumber) {
        if self.snapshots.range(number.next()..).next().is_some() {
            self.lineage.branch_points.insert(number, self.birth);
        }
        self.release_retained();
    }

    /// Deletes snapshot `number`, which is reclaimed once no other version needs it.
    pub fn retire(&mut self, number: SnapshotNumber) {
        if let Some(snapshot) = self.snapshots.get_mut(&number).filter(|found| !found.is_deleted()) {
            snapshot.phase = SnapshotPhase::Retained;
            self.lineage.retained.insert(number);
            self.release_retained();
        }
    }

    /// Queues for reclamation what has been deleted and is no longer needed. Its other descendants may still await
    /// reclamation too; those have higher numbers, and therefore go first.
    pub fn release_retained(&mut self) {
        self.release_snapshots();
        self.deletions.members = self.unneeded_members();
    }

    /// Returns the versions of deleted volumes in snapshots that are neither the origin of a remaining version nor a
    /// branch point between such versions, newest first. Released snapshots are reclaimed before any of these.
    fn unneeded_members(&self) -> Vec<(SnapshotNumber, VolumeNumber)> {
        let mut origins: BTreeSet<_> = self.volumes.values().filter_map(|volume| volume.origin).collect();
        // The next remaining version of each deleted volume.
        let mut next = BTreeMap::<VolumeNumber, SnapshotNumber>::new();
        let mut unneeded = Vec::new();
        for (&number, snapshot) in self.snapshots.iter().rev().filter(|(_, it)| !it.is_released()) {
            let branches_end = self.lineage.branch_points.get(&number);
            for (&volume, member) in &snapshot.volumes {
                if !self.volumes.contains_key(&volume) {
                    let is_branch_point =
                        branches_end.zip(next.get(&volume)).is_some_and(|(end, next)| next.birth() < *end);
                    if !is_branch_point && !origins.contains(&(number, volume)) {
                        unneeded.push((number, volume));
                        continue;
                    }
                    next.insert(volume, number);
                }
                origins.extend(member.origin);
            }
        }
        unneeded
    }

    fn release_snapshots(&mut self) {
        let Self { volumes, snapshots, lineage, .. } = self;
        let Some(&oldest) = lineage.retained.first() else { return };
        let mut origins: BTreeSet<_> = volumes.values().filter_map(|volume| Some(volume.origin?.0)).collect();
        let mut next = SnapshotNumber::MAX;
        for (number, snapshot) in snapshots.range_mut(oldest..).rev().filter(|(_, it)| !it.is_released()) {
            let is_branch_point = lineage.branch_points.get(number).is_some_and(|end| next.birth() < *end);
            if snapshot.is_deleted() && !is_branch_point && !origins.contains(number) {
                snapshot.phase = SnapshotPhase::Deleted;
                lineage.retained.remove(number);
            } else {
                origins.extend(snapshot.volumes.values().filter_map(|member| Some(member.origin?.0)));
                next = *number;
            }
        }
    }

    /// Forgets the branch points whose other branches have been reclaimed.
    pub fn prune_branch_points(&mut self) {
        let Self { snapshots, lineage, .. } = self;
        lineage.branch_points.retain(|number, end| {
            snapshots.range(number.next()..).next().is_some_and(|(next, _)| next.birth() < *end)
        });
    }

    /// Applies the lineage of a checkpoint to its snapshots, which must have been loaded.
    pub fn load_lineage(&mut self, lineage: &Lineage) {
        self.lineage.clone_from(lineage);
        for number in &lineage.retained {
            self.snapshots.entry(*number).and_modify(|snapshot| snapshot.phase = SnapshotPhase::Retained);
        }
    }
}
