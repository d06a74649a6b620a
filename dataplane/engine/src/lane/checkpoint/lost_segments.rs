//! Counts the segments that a lane with 1 replica needs but has lost. Each checkpoint records the count, so
//! that recovery can tell an earlier loss from a segment that a newer, unreadable checkpoint has freed.

use std::collections::BTreeSet;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::SegmentId;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::state::LaneState;
use crate::lane::state::segment_table::Location;

impl<E: Env, C: Chunks> Checkpointer<E, C> {
    /// Counts the segments without a chunk that have live data or are among `targets`, capped at
    /// [`u16::MAX`]. Returns 0 for a replicated lane, which identifies the valid checkpoint by other means.
    pub(crate) fn count_lost(&self, targets: impl FnOnce(&LaneState) -> BTreeSet<SegmentId>) -> u16 {
        if self.base.segments.is_replicated() { 0 } else { self.count_needed(&self.without_chunk(), targets) }
    }

    /// Returns the number of needed but lost segments to record in the next checkpoint; 0 for a replicated
    /// lane.
    pub(super) fn lost_segment_count(&self) -> u16 {
        if self.base.segments.is_replicated() {
            return 0;
        }
        let mut lost = self.lost.take().unwrap_or_else(|| self.without_chunk());
        lost.retain(|id| self.base.state().table.has_chunks(*id));
        let needed = self.count_needed(&lost, targets_of_live);
        self.lost.replace(Some(lost));
        needed
    }

    fn without_chunk(&self) -> Vec<SegmentId> {
        let state = self.base.state();
        let exists = |id: SegmentId, kind| {
            self.base.segments.store(0).stat(self.base.segments.find(id, kind, 0)).is_some()
        };
        let missing = state
            .table
            .all()
            .filter(|(id, segment)| state.table.has_chunks(*id) && !exists(*id, segment.kind));
        missing.map(|(id, _)| id).collect()
    }

    fn count_needed(
        &self,
        lost: &[SegmentId],
        targets: impl FnOnce(&LaneState) -> BTreeSet<SegmentId>,
    ) -> u16 {
        if lost.is_empty() {
            return 0;
        }
        let state = self.base.state();
        let targets = targets(&state);
        let is_needed = |id: &&SegmentId| !state.table.is_empty(**id) || targets.contains(id);
        lost.iter().filter(is_needed).count().try_into().unwrap_or(u16::MAX)
    }
}

/// Returns the relocation targets of all segments that had live data at the last full checkpoint's barrier.
fn targets_of_live(state: &LaneState) -> BTreeSet<SegmentId> {
    let live = state.table.all().filter(|(_, segment)| segment.saved > 0);
    let relocated = live.filter_map(|(_, segment)| match &segment.location {
        Location::OwnChunks => None,
        Location::Relocated { targets, .. } => Some(targets.iter().map(|(target, _)| *target)),
    });
    relocated.flatten().collect()
}
