//! Whether as much lives in segments as is counted.
//!
//! What lives in a complete segment only becomes less. So where the count is the same before and after everything was
//! met, nothing of the segment was let go of in between, and what was met must be what is counted. That does not hold
//! where versions come or go meanwhile, since a block may pass from one that is still to be met to one that was, nor
//! where copies hold blocks: then nothing is judged.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_env::Env;
use rustc_hash::FxHashMap;

use crate::chunks::Chunks;
use crate::ids::SegmentId;
use crate::lane::background::Want;
use crate::lane::core::{Core, SnapshotNumber, VolumeNumber};
use crate::lane::{Inner, Lane, LaneError};
use crate::map::Entry;

use super::{Held, Pass};

/// What was counted at the beginning, and what was met since.
pub(super) struct Counted {
    /// Granules of complete segments, and the versions there were; `None` where counts cannot be judged.
    before: Option<(BTreeMap<SegmentId, i64>, Versions)>,
    met: FxHashMap<SegmentId, i64>,
    /// Segments of which it is not clear what has to be met.
    unsure: BTreeSet<SegmentId>,
}

/// The volumes and snapshots that there are.
type Versions = (Vec<VolumeNumber>, Vec<SnapshotNumber>);

impl Core {
    /// The versions, unless some are on their way out, or copies hold blocks of them.
    fn steady_versions(&self) -> Option<Versions> {
        let is_steady = !self.has_pending_deletions() && self.table.shared.len() == 0;
        is_steady.then(|| (self.volumes.keys().copied().collect(), self.snapshots.keys().copied().collect()))
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Notes what is counted now.
    pub(super) async fn begin_to_count(&self) -> Result<Counted, LaneError> {
        let complete: Vec<_> = {
            let core = self.core();
            let sorted = core.table.sorted().into_iter();
            sorted.filter(|(_, segment)| segment.sealed.is_some()).map(|(id, _)| id).collect()
        };
        // It merges what was written to them and written again.
        self.turn(Want::Checkpoint).await?;
        let core = self.core();
        let live = |id: SegmentId| Some((id, core.table.get(id)?.live.now()));
        let before = core
            .steady_versions()
            .map(|versions| (complete.into_iter().filter_map(live).collect(), versions));
        Ok(Counted { before, met: FxHashMap::default(), unsure: BTreeSet::new() })
    }
}

impl Counted {
    /// Takes note of what a stretch held.
    pub fn take(&mut self, held: &[Held]) {
        // Made and let go of between beginning and end, it leaves the count as it was, and was met beside its original.
        if held.iter().any(|held| held.entry.is_copy()) {
            self.give_up();
        }
        if self.before.is_some() {
            for held in held.iter().filter(|held| held.saved) {
                *self.met.entry(held.entry.address().segment).or_default() +=
                    i64::from(held.entry.granules());
            }
        }
    }

    /// The page of a node that has changed since is let go of when the node is saved, unless a snapshot holds it.
    pub fn leave_out(&mut self, page: Entry) {
        self.unsure.insert(page.address().segment);
    }

    /// Not everything can be met.
    pub fn give_up(&mut self) {
        self.before = None;
    }
}

impl<E: Env, C: Chunks> Pass<'_, E, C> {
    /// Compares what was met with what is counted.
    pub(super) fn judge_counts(&mut self) {
        let core = self.inner.core();
        let Some((before, versions)) = self.counted.before.take() else { return };
        if core.steady_versions() != Some(versions) {
            return;
        }
        let mut report = self.report.borrow_mut();
        for (id, counted) in before {
            let now = core.table.get(id).map(|segment| segment.live.now());
            if now != Some(counted) || self.counted.unsure.contains(&id) {
                continue;
            }
            report.counted += 1;
            let met = self.counted.met.get(&id).copied().unwrap_or(0);
            if met != counted {
                report.miscounted.push((id, counted, met));
            }
        }
    }
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Plants a bug: from now on `granules` more are counted in a complete segment than live there. Which; `None` where there is none.
    #[doc(hidden)]
    #[must_use]
    pub fn miscount(&self, granules: i64) -> Option<SegmentId> {
        let mut core = self.0.core();
        let complete = core.table.sorted().into_iter().find(|(_, segment)| segment.sealed.is_some())?.0;
        core.table.get_mut(complete)?.live.add(granules, true);
        Some(complete)
    }
}
