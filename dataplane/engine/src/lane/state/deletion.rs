//! The state of snapshot and volume deletion: which versions await reclamation, and in which order.
//! [`crate::lane::snapshot::deletion`] finds the blocks to release.

use std::collections::BTreeMap;

use crate::format::checkpoint::DiscardedVersionRecord;
use crate::ids::{Birth, Generation, SnapshotNumber};
use crate::lane::state::segment_table::{Released, Table};
use crate::lane::state::{LaneState, Snapshot, SnapshotPhase, Volume, VolumeNumber, tree_of};
use crate::map::{Entry, Shape, Tree};

/// The volume versions that await reclamation, and the progress of snapshot reclamation. A deleted snapshot
/// stays in the lane's snapshot list until it is reclaimed: see [`SnapshotPhase`].
#[derive(Default)]
pub struct PendingDeletions {
    /// Volume versions that await reclamation, oldest first.
    discarded: Vec<DiscardedVersion>,
    /// The versions of deleted volumes in snapshots that no other version needs, newest first.
    pub(super) members: Vec<(SnapshotNumber, VolumeNumber)>,
    /// The highest snapshot that has been reclaimed in memory but that recovery would still find in the last
    /// committed checkpoint.
    reclaimed_uncommitted: Option<SnapshotNumber>,
}

impl PendingDeletions {
    /// Creates the state of a lane whose checkpoint lists the discarded versions `records`.
    pub fn load(shape: Shape, records: &[DiscardedVersionRecord]) -> Self {
        let version = |&DiscardedVersionRecord { volume, floor, birth, root }| DiscardedVersion {
            volume,
            floor,
            birth,
            tree: tree_of(shape, root),
            is_checkpointed: true,
        };
        Self { discarded: records.iter().map(version).collect(), ..Self::default() }
    }

    /// Returns the volume and map of each version that awaits reclamation, oldest first.
    pub fn versions(&self) -> impl Iterator<Item = (VolumeNumber, &Tree)> {
        self.discarded.iter().map(|version| (version.volume, &version.tree))
    }

    /// Returns how many of the oldest versions a checkpoint has saved, so that they can be reclaimed.
    pub fn checkpointed_count(&self) -> usize {
        self.discarded.iter().take_while(|version| version.is_checkpointed).count()
    }

    /// Returns the volume, floor and map of the version to reclaim next.
    pub fn oldest(&self) -> (VolumeNumber, Birth, Tree) {
        let version = &self.discarded[0];
        assert!(version.is_checkpointed, "a volume version is reclaimed before it is checkpointed");
        (version.volume, version.floor, version.tree.clone())
    }

    /// Returns the versions of deleted volumes in snapshots that await reclamation, in the order in which they must be
    /// reclaimed.
    pub fn members(&self) -> &[(SnapshotNumber, VolumeNumber)] {
        &self.members
    }

    /// Records that recovery can no longer find the snapshots reclaimed so far.
    pub const fn checkpoint_committed(&mut self) {
        self.reclaimed_uncommitted = None;
    }
}

/// The state of a snapshot's reclamation. The snapshot's exclusive blocks are released in one step at the
/// end, so a crash part-way through changes nothing.
pub struct Reclamation {
    /// The last generation in which the snapshot still counts as existing.
    generation: Generation,
    /// The lane's birth when reclamation began. Only snapshots with lower numbers existed then.
    birth: Birth,
    /// The maps of the volumes when reclamation began.
    heads: BTreeMap<VolumeNumber, Tree>,
    /// True once a checkpoint has saved `heads`.
    is_checkpointed: bool,
    /// Entries overwritten since reclamation began, whose release is deferred until it ends.
    released: Released,
}

impl Reclamation {
    /// Returns the last generation in which the snapshot still counts as existing.
    pub const fn generation(&self) -> Generation {
        self.generation
    }

    /// Defers the release of the overwritten `entry` until the reclamation ends.
    pub fn defer_release(&mut self, table: &Table, entry: Entry) {
        table.defer_release(&mut self.released, entry);
    }
}

/// A volume version that awaits reclamation: a deleted volume, or the version that a restore replaced.
struct DiscardedVersion {
    /// The volume's number.
    volume: VolumeNumber,
    /// Blocks and pages with a birth up to this value belong to other versions.
    floor: Birth,
    /// The lane's birth when the version was discarded. Only snapshots with lower numbers existed then.
    birth: Birth,
    /// The block map.
    tree: Tree,
    /// True once a checkpoint has saved the map.
    is_checkpointed: bool,
}

impl LaneState {
    /// Returns true while a deleted snapshot or volume awaits reclamation or is being reclaimed.
    #[must_use]
    pub fn has_pending_deletions(&self) -> bool {
        !self.deletions.discarded.is_empty()
            || !self.deletions.members.is_empty()
            || self.snapshots.values().any(Snapshot::is_released)
    }

    /// Returns true while a batch of snapshots is being reclaimed. Reclamation reads map pages that are no
    /// longer counted as live, so segments must be neither freed nor compacted.
    #[must_use]
    pub fn is_reclaiming_snapshots(&self) -> bool {
        self.snapshots.values().any(|snapshot| snapshot.reclamation().is_some())
    }

    /// Queues the version `removed` of volume `number` for reclamation of its exclusive blocks.
    pub fn discard(&mut self, number: VolumeNumber, removed: Volume) {
        // Ignore snapshots under reclamation: they are compared with the volume as it was when their
        // reclamation began, which leaves the shared blocks to the volume.
        let holds =
            |snapshot: &Snapshot| snapshot.reclamation().is_none() && snapshot.volumes.contains_key(&number);
        let latest = self.snapshots.iter().rev().find(|(_, snapshot)| holds(snapshot));
        let origin = removed.origin.map_or(Birth::NONE, |(snapshot, _)| snapshot.birth());
        let floor = latest.map_or(Birth::NONE, |(number, _)| number.birth()).max(origin);
        let birth = self.birth;
        self.deletions.discarded.push(DiscardedVersion {
            volume: number,
            floor,
            birth,
            tree: removed.tree,
            is_checkpointed: false,
        });
        self.generation = self.generation.next();
    }

    /// Starts a reclamation batch with all snapshots that are queued for deletion.
    ///
    /// The newest goes first. A snapshot is compared with its successor, and after a restore the successor
    /// may belong to the abandoned branch, which says nothing about the blocks that the volume still uses.
    pub fn begin_reclamation(&mut self) {
        let Self { volumes, snapshots, generation, birth, .. } = self;
        let is_queued = |snapshot: &&mut Snapshot| matches!(snapshot.phase, SnapshotPhase::Deleted);
        for snapshot in snapshots.values_mut().rev().filter(is_queued) {
            snapshot.phase = SnapshotPhase::Reclaiming(Reclamation {
                generation: *generation,
                birth: *birth,
                heads: volumes.iter().map(|(number, volume)| (*number, volume.tree.clone())).collect(),
                is_checkpointed: false,
                released: Released::default(),
            });
            *generation = generation.next();
        }
    }

    /// Returns the next snapshot of the reclamation batch, if it is ready to be reclaimed.
    #[must_use]
    pub fn next_to_reclaim(&self) -> Option<SnapshotNumber> {
        // Keep the order in which they joined the batch: each is compared with the snapshots that existed
        // then.
        let began = |snapshot: &Snapshot| snapshot.reclamation().map(|reclamation| reclamation.generation);
        let discarded = self.snapshots.iter().filter_map(|found| Some((began(found.1)?, found)));
        let (_, (number, snapshot)) = discarded.min_by_key(|(generation, _)| *generation)?;
        let saved = snapshot.reclamation().is_some_and(|reclamation| reclamation.is_checkpointed);
        (saved && snapshot.is_checkpointed).then_some(*number)
    }

    /// Removes snapshot `number`, and releases its exclusive entries `released` together with those deferred to
    /// it. Returns true if any were deferred, because hosts have overwritten them during the reclamation.
    pub fn finish_snapshot_reclamation(&mut self, number: SnapshotNumber, mut released: Released) -> bool {
        let phase = self.snapshots.remove(&number).map(|snapshot| snapshot.phase);
        let Some(SnapshotPhase::Reclaiming(reclamation)) = phase else {
            panic!("snapshot {number} left its reclamation batch");
        };
        assert!(
            reclamation.is_checkpointed,
            "snapshot {number} is reclaimed before its deletion is checkpointed"
        );
        let under_writes = !reclamation.released.is_empty();
        released.merge(reclamation.released);
        self.release_all(&released);
        self.deletions.reclaimed_uncommitted = self.deletions.reclaimed_uncommitted.max(Some(number));
        self.prune_branch_points();
        self.request_recount();
        under_writes
    }

    /// Removes the [oldest](PendingDeletions::oldest) discarded version, and releases its exclusive entries.
    pub fn finish_version_reclamation(&mut self, released: &Released) {
        self.deletions.discarded.remove(0);
        self.release_all(released);
    }

    /// Removes the deleted `volume` from snapshot `number`, and releases its exclusive entries.
    pub fn finish_member_reclamation(
        &mut self,
        number: SnapshotNumber,
        volume: VolumeNumber,
        released: &Released,
    ) {
        let snapshot = self.snapshots.get_mut(&number).expect("one task reclaims snapshots and volumes");
        // Until then, a late merge would release an entry that the snapshot no longer protects a second time.
        assert!(snapshot.is_checkpointed, "a volume leaves snapshot {number} before that is checkpointed");
        snapshot.volumes.remove(&volume).expect("the snapshot contains the volume");
        self.release_all(released);
    }

    /// Returns the floor to persist for `version`: the birth up to which its blocks belong to other versions.
    /// Snapshots under reclamation count as owners, because recovery restarts their deletion.
    #[must_use]
    fn floor_of(&self, version: &DiscardedVersion) -> Birth {
        let before = self.snapshots.range(..version.birth.first_snapshot()).rev();
        let mut containing = before.filter(|(_, snapshot)| snapshot.volumes.contains_key(&version.volume));
        containing.next().map_or(version.floor, |(number, _)| version.floor.max(number.birth()))
    }

    /// Returns the versions that await reclamation, for a checkpoint: (volume, floor, birth, map).
    pub fn discarded_versions(&self) -> Vec<(VolumeNumber, Birth, Birth, Tree)> {
        let versions = self.deletions.discarded.iter();
        versions
            .map(|version| (version.volume, self.floor_of(version), version.birth, version.tree.clone()))
            .collect()
    }

    /// Returns the volume versions that snapshots under reclamation are compared with, oldest first: (birth
    /// when reclamation began, generation, volume, map).
    pub fn reclamation_heads(&self) -> Vec<(Birth, Generation, VolumeNumber, Tree)> {
        let mut all = Vec::new();
        for Reclamation { birth, generation, heads, .. } in
            self.snapshots.values().filter_map(Snapshot::reclamation)
        {
            all.extend(heads.iter().map(|(volume, tree)| (*birth, *generation, *volume, tree.clone())));
        }
        all.sort_by_key(|(birth, generation, ..)| (*birth, *generation));
        all
    }

    /// Makes the deletions that a durable full checkpoint has saved eligible for reclamation. `barrier` is
    /// the checkpoint's last generation.
    pub fn mark_deletions_checkpointed(&mut self, barrier: Generation) {
        for version in &mut self.deletions.discarded {
            version.is_checkpointed |= version.tree.root().saved().is_some();
        }
        for snapshot in self.snapshots.values_mut() {
            if let SnapshotPhase::Reclaiming(reclamation) = &mut snapshot.phase {
                reclamation.is_checkpointed |= reclamation.generation <= barrier;
            }
        }
    }

    /// Returns a deleted snapshot later than `number` that a recovery would still find.
    pub fn deletion_in_progress_after(&self, number: SnapshotNumber) -> Option<SnapshotNumber> {
        let deleted = self.snapshots.range(number.next()..).find(|(_, snapshot)| snapshot.is_released());
        let uncommitted = self.deletions.reclaimed_uncommitted.filter(|later| *later > number);
        deleted.map(|(later, _)| *later).or(uncommitted)
    }

    /// Returns the number of steps until all snapshots before `end` would be gone: the release of each, its reclamation,
    /// and that of its volumes. It only ever decreases, and so measures the progress of their deletion.
    pub fn deletion_steps_before(&self, end: SnapshotNumber) -> usize {
        let steps = |snapshot: &Snapshot| usize::from(!snapshot.is_released()) + 1 + snapshot.volumes.len();
        self.snapshots.range(..end).map(|(_, snapshot)| steps(snapshot)).sum()
    }

    /// Returns each volume of snapshot `number` with its [neighbours](Self::neighbours_in).
    pub fn neighbours_of(&self, number: SnapshotNumber) -> Option<Vec<(VolumeNumber, Tree, Tree, Birth)>> {
        let volumes = self.snapshots.get(&number)?.volumes.keys();
        let with_neighbours = |volume: &VolumeNumber| {
            self.neighbours_in(number, *volume).map(|(this, next, floor)| (*volume, this, next, floor))
        };
        volumes.map(with_neighbours).collect()
    }

    /// Returns the map of `volume` in snapshot `number`, its map in the next version (among those that existed when
    /// reclamation began), and the birth of the preceding version.
    pub fn neighbours_in(&self, number: SnapshotNumber, volume: VolumeNumber) -> Option<(Tree, Tree, Birth)> {
        let snapshot = self.snapshots.get(&number)?;
        let member = snapshot.volumes.get(&volume)?;
        let until =
            snapshot.reclamation().map_or(Birth::MAX, |reclamation| reclamation.birth).first_snapshot();
        let with = |range| {
            let others = self.snapshots.range::<SnapshotNumber, std::ops::Range<_>>(range);
            others.filter_map(|(number, other)| Some((*number, other.volumes.get(&volume)?)))
        };
        let head = match snapshot.reclamation() {
            Some(reclamation) => reclamation.heads.get(&volume).cloned(),
            None => self.volumes.get(&volume).map(|volume| volume.tree.clone()),
        };
        let next = with(number.next()..until).next().map(|(_, next)| next.tree.clone()).or(head);
        let empty = || Tree::at_level(self.shape, 0, Entry::EMPTY);
        let before =
            with(SnapshotNumber::NONE..number).next_back().map_or(Birth::NONE, |(number, _)| number.birth());
        let floor = before.max(member.origin.map_or(Birth::NONE, |(snapshot, _)| snapshot.birth()));
        Some((member.tree.clone(), next.unwrap_or_else(empty), floor))
    }
}
