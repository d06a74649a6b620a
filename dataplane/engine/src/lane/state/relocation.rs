//! How compaction and checkpoints free the chunks of a segment that stays in the table.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::translation::{Run, Runs};
use crate::ids::{SegmentId, SegmentKind};
use crate::lane::state::LaneState;
use crate::lane::state::segment_table::{Location, Segment};

impl LaneState {
    /// Records that the live data of `victim` has been relocated, and queues its chunks for deletion. `moves`
    /// has the new locations for each source segment whose data the victim stored.
    pub fn record_relocation(&mut self, victim: SegmentId, mut moves: BTreeMap<SegmentId, Vec<Run>>) {
        let mut sources = self.table.sources(victim).to_vec();
        sources.push(victim);
        self.table.release_unindexed(victim);
        for source in sources {
            let mut runs = moves.remove(&source).unwrap_or_default();
            // Data that was not relocated is dead. Data in other relocation targets stays there.
            if let Some(Location::Relocated { runs: before, .. }) =
                self.table.get(source).map(|segment| &segment.location)
            {
                runs.extend(before.excluding_target(victim));
            }
            self.table.move_to(source, Runs::new(runs));
        }
        assert!(moves.is_empty(), "segment {} is freed without recording all of its relocations", victim.0);
        self.dead.push(victim);
    }

    /// Queues the chunks of sealed segments without live data for deletion, but leaves the segments in the
    /// table. Log segments from `position` on, where replay starts, are retained.
    pub fn free_empty_chunks(&mut self, position: SegmentId) {
        let is_empty = |id: SegmentId, segment: &Segment| {
            let replayed = segment.kind == SegmentKind::Log && id >= position;
            segment.sealed.is_some() && !replayed && self.table.has_chunks(id) && self.table.is_empty(id)
        };
        let empty = self.table.all().filter(|(id, segment)| is_empty(*id, segment));
        let empty: BTreeSet<_> = empty.map(|(id, _)| id).collect();
        for id in empty {
            self.record_relocation(id, BTreeMap::new());
        }
    }
}
