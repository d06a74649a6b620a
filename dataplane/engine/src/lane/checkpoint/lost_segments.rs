//! Counts the segments that a lane with 1 replica needs but has lost. Each checkpoint records the count, so
//! that recovery can tell an earlier loss from a segment that a newer, unreadable checkpoint has freed.

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::SegmentId;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::state::segment_table::{Segment, Table};

impl<E: Env, C: Chunks> Checkpointer<E, C> {
    /// Looks for the segments that have no chunk, unless that has been done or the lane is replicated. A replicated
    /// lane identifies the valid checkpoint by other means.
    pub(crate) async fn find_lost_segments(&self) {
        let segments = &self.base.segments;
        if segments.is_replicated() || self.lost.borrow().is_some() {
            return;
        }
        let without_chunk = |_: &Table, id, segment: &Segment| {
            let is_lost =
                segment.has_chunks() && segments.store(0).stat(segments.find(id, segment.kind, 0)).is_none();
            is_lost.then_some(id)
        };
        let lost = self.base.select_segments(without_chunk).await;
        self.lost.replace(Some(lost));
    }

    /// Returns the number of segments that [`Self::find_lost_segments`] has found and that are needed, capped at
    /// [`u16::MAX`]: they have live data, or had relocated data at the barrier of the last full checkpoint.
    pub(crate) fn lost_segment_count(&self) -> u16 {
        let state = self.base.state();
        let (lost, table) = (self.lost.borrow(), state.table());
        let was_live = |source: &SegmentId| table.get(*source).is_some_and(|it| it.saved > 0);
        let is_needed = |id: &&SegmentId| {
            table.has_chunks(**id) && (!table.is_empty(**id) || table.sources(**id).iter().any(was_live))
        };
        lost.iter().flatten().filter(is_needed).count().try_into().unwrap_or(u16::MAX)
    }
}
