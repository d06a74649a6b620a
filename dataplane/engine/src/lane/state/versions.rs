//! Queries about the versions of volumes: the current one, and those in snapshots.

use std::collections::BTreeSet;

use crate::format::control::Control;
use crate::ids::{Birth, Generation, SnapshotNumber};
use crate::lane::state::{LaneState, VolumeNumber};
use crate::map::Tree;

/// A number of blocks, the granules that they occupy, and how many of them are deduplicated.
pub type Usage = (i64, i64, i64);

/// Differs from an earlier value of the open lane if a volume or a snapshot has been created, deleted or restored since.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Versions {
    changes: u64,
}

impl Versions {
    /// Records that the lane applies `control`.
    pub(super) fn note(&mut self, control: &Control) {
        let keeps_versions = matches!(
            control,
            Control::Resize { .. }
                | Control::Compress { .. }
                | Control::Reflink { .. }
                | Control::Deduplicate { .. }
                | Control::Reshare { .. }
                | Control::Noop
        );
        self.changes += u64::from(!keeps_versions);
    }
}

impl LaneState {
    /// Returns the map of `volume`, or of its version in `snapshot`, unless that has been deleted and released.
    pub fn version(&self, volume: VolumeNumber, snapshot: Option<SnapshotNumber>) -> Option<Tree> {
        let Some(number) = snapshot else { return Some(self.volumes.get(&volume)?.tree.clone()) };
        let snapshot = self.snapshots.get(&number).filter(|snapshot| !snapshot.is_released())?;
        Some(snapshot.volumes.get(&volume)?.tree.clone())
    }

    /// Returns the highest snapshot number, or [`SnapshotNumber::NONE`].
    pub fn newest_snapshot(&self) -> SnapshotNumber {
        self.snapshots.last_key_value().map_or(SnapshotNumber::NONE, |(number, _)| *number)
    }

    /// Returns the generation of the last restore of `volume`, if the volume exists.
    pub fn restored_in(&self, volume: VolumeNumber) -> Option<Generation> {
        self.volumes.get(&volume).map(|volume| volume.space.restored_in())
    }

    /// Returns all volumes, including those that exist only in snapshots.
    pub fn all_volumes(&self) -> BTreeSet<VolumeNumber> {
        let in_snapshots = self.snapshots.values().flat_map(|snapshot| snapshot.volumes.keys());
        in_snapshots.chain(self.volumes.keys()).copied().collect()
    }

    /// Returns the recorded usage of `volume`, or of its version in `snapshot`.
    pub fn space_of(&self, volume: VolumeNumber, snapshot: Option<SnapshotNumber>) -> Option<Usage> {
        let space = match snapshot {
            Some(number) => self.snapshots.get(&number)?.volumes.get(&volume)?.space,
            None => self.volumes.get(&volume)?.space,
        };
        Some((space.mapped.now(), space.stored.now(), space.deduplicated.now()))
    }

    /// Returns the highest birth up to which `volume` shares its blocks with a snapshot or its origin.
    pub fn snapshot_floor(&self, volume: VolumeNumber) -> Birth {
        let mut snapshots = self.snapshots.iter().rev();
        let latest = snapshots.find(|(_, it)| !it.is_released() && it.volumes.contains_key(&volume));
        let origin = self.origins.get(&volume);
        latest.map(|(number, _)| number).max(origin).map_or(Birth::NONE, |number| number.birth())
    }

    /// Returns the existing versions, or `None` if a deletion is pending, or if the traversal would find some
    /// blocks twice because of reflinks or branches.
    pub fn steady_versions(&self) -> Option<Versions> {
        let is_steady =
            !self.has_pending_deletions() && self.table.reflinks.len() == 0 && !self.has_branches();
        is_steady.then_some(self.versions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::Shape;

    /// A verification that begins while a snapshot is being logged must notice that snapshot, even if another one goes.
    #[test]
    fn a_snapshot_that_had_its_number_already_changes_the_versions() {
        let mut state = LaneState::new(Shape::DEFAULT);
        let older = state.next_snapshot();
        state.use_snapshot_number(older);
        state.apply_control(&Control::Snapshot { number: older }).unwrap();
        let newer = state.next_snapshot();
        state.use_snapshot_number(newer);
        let before = state.steady_versions().unwrap();

        state.apply_control(&Control::Snapshot { number: newer }).unwrap();
        state.apply_control(&Control::DeleteSnapshot { number: older }).unwrap();
        state.begin_reclamation();
        state.mark_deletions_checkpointed(state.generation);
        state.finish_snapshot_reclamation(older, Default::default());
        assert!(state.steady_versions().unwrap() != before);
    }
}
