//! How compaction and checkpoints free the chunks of a segment that stays in the table.

use std::collections::BTreeMap;

use crate::format::translation::Run;
use crate::ids::{SegmentId, SegmentKind};
use crate::lane::state::LaneState;
use crate::lane::state::segment_table::Segment;

/// The number of segments whose chunks one incremental checkpoint frees at most: 16 GiB.
const FREED_MAX: usize = 1024;

impl LaneState {
    /// Records that the live data of `victim` has been relocated, and queues its chunks for deletion. `moves`
    /// has the new locations for each source segment whose data the victim stored.
    pub fn record_relocation(&mut self, victim: SegmentId, mut moves: BTreeMap<SegmentId, Vec<Run>>) {
        let mut sources = self.table.sources(victim).to_vec();
        sources.push(victim);
        for source in sources {
            // Data that was not relocated is dead. Data in other relocation targets stays there.
            self.table.relocate(source, victim, moves.remove(&source).unwrap_or_default());
        }
        assert!(moves.is_empty(), "segment {} is freed without recording all of its relocations", victim.0);
        self.dead.insert(victim);
    }

    /// Queues the chunks of up to [`FREED_MAX`] sealed segments without live data for deletion, but leaves the
    /// segments in the table. Log segments from `position` on, where replay starts, are retained.
    pub fn free_empty_chunks(&mut self, position: SegmentId) {
        let empty = self.table.emptied().filter(|(id, segment)| is_final(*id, segment, position));
        for id in empty.map(|(id, _)| id).take(FREED_MAX).collect::<Vec<_>>() {
            self.record_relocation(id, BTreeMap::new());
        }
    }

    /// Removes segment `id` from the table, if it has no live data, neither now nor at the checkpoint barrier. Its chunks
    /// are queued for deletion once a full checkpoint is durable. Log segments from `position` on are retained.
    pub fn remove_if_dead(&mut self, id: SegmentId, position: SegmentId) {
        let Some(segment) = self.table.get(id).filter(|segment| is_final(id, segment, position)) else {
            return;
        };
        if !self.is_reclaiming_snapshots() && self.table.is_dead(id) {
            self.dropped.extend(segment.has_chunks().then_some(id));
            self.table.remove(id);
        }
    }

    /// Returns true if only the committed checkpoint or its log may still need the chunks of segment `id`.
    pub fn awaits_deletion(&self, id: SegmentId) -> bool {
        self.dead.contains(&id) || self.dropped.contains(&id)
    }

    /// Takes the segments whose chunks await deletion; none while snapshot reclamation may still read their pages.
    pub fn take_dead_segments(&mut self) -> Vec<SegmentId> {
        if self.is_reclaiming_snapshots() {
            Vec::new()
        } else {
            std::mem::take(&mut self.dead).into_iter().collect()
        }
    }

    /// Removes segment `id` from the deletion queue, for a planted bug that deletes its chunks early.
    pub fn forget_dead_segment(&mut self, id: SegmentId) {
        self.dead.remove(&id);
    }
}

/// Returns true if a segment is sealed, and a replay that starts in the log segment `position` does not read it.
fn is_final(id: SegmentId, segment: &Segment, position: SegmentId) -> bool {
    segment.sealed.is_some() && (segment.kind != SegmentKind::Log || id < position)
}
