//! Builds the in-memory state from a checkpoint record.

use crate::format::checkpoint::{Checkpoint, SnapshotRecord, SnapshotVolumeRecord};
use crate::ids::Generation;
use crate::lane::state::deletion::PendingDeletions;
use crate::lane::state::thick::Thick;
use crate::lane::state::{LaneState, Snapshot, SnapshotPhase, SnapshotVolume, Space, Volume, tree_of};
use crate::map::Shape;

impl LaneState {
    /// Builds the in-memory state from a checkpoint. The entries of the segment table are loaded separately.
    #[must_use]
    pub fn from_checkpoint(record: &Checkpoint, shape: Shape) -> Self {
        let mut state = Self::new(shape);
        state.birth = record.birth;
        state.next_snapshot = state.birth.first_snapshot();
        state.next_volume = record.next_volume;
        state.compression = record.compression;
        state.restoring = record.restoring;
        state.scrub = record.scrub;
        state.generation = Generation::FIRST;
        for volume in &record.volumes {
            let tree = tree_of(shape, volume.root);
            let id = volume.id;
            let size_bytes = volume.size_bytes;
            let origin = volume.origin;
            let thick = record.thick.contains(&volume.number).then_some(Thick::UNKNOWN);
            let space = volume.into();
            state.volumes.insert(volume.number, Volume { id, size_bytes, tree, origin, space, thick });
        }
        for snapshot in &record.snapshots {
            state.snapshots.insert(snapshot.number, snapshot_of(shape, snapshot));
        }
        let volumes = record.volumes.iter().map(|volume| (volume.number, volume.origin));
        let member = record.snapshots.iter().flat_map(|snapshot| &snapshot.volumes);
        for (volume, origin) in volumes.chain(member.map(|member| (member.volume, member.origin))) {
            state.origins.extend(origin.map(|(snapshot, _)| (volume, snapshot)));
        }
        state.load_lineage(&record.lineage);
        record.reflinks.iter().for_each(|block| state.table.reflinks.restore(*block));
        state.deletions = PendingDeletions::load(shape, &record.discarded);
        // The checkpoint may have been written in the middle of a reclamation batch.
        state.release_retained();
        state
    }
}

/// Builds the in-memory snapshot from its checkpoint record.
fn snapshot_of(shape: Shape, record: &SnapshotRecord) -> Snapshot {
    let member = |member: &SnapshotVolumeRecord| {
        let tree = tree_of(shape, member.root);
        (
            member.volume,
            SnapshotVolume {
                origin: member.origin,
                size_bytes: member.size_bytes,
                tree,
                space: Space::from(member),
            },
        )
    };
    let volumes = record.volumes.iter().map(member).collect();
    let phase = if record.deleted { SnapshotPhase::Deleted } else { SnapshotPhase::Live };
    Snapshot { volumes, generation: Generation::LOADED, is_checkpointed: true, phase }
}
