//! Online check of the segments' live counts.
//!
//! The live data of a sealed segment only decreases. If its count is the same before and after the traversal,
//! nothing in it was released in between, and the references found must match the count. This does not hold
//! if versions are created or deleted during the traversal, because a block may pass from an unvisited
//! version to a visited one, nor if blocks are reflinked. No count is checked in those cases.
//!
//! A segment with relocated blocks is an exception: its count rises when one of them is readdressed. Such segments are checked
//! only if the lane has readdressed nothing during the traversal.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_env::Env;
use rustc_hash::FxHashMap;

use super::{Pass, Reference};
use crate::chunks::Chunks;
use crate::ids::{SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::integrity::verify::Verifier;
use crate::lane::requests::Request;
use crate::lane::state::versions::Versions;
use crate::map::Entry;
use crate::slices::pace;

/// The live counts at the start of a verification, and the references found since.
#[derive(Default)]
pub(super) struct CountCheck {
    /// The live granules of each sealed segment, and the versions that existed; `None` if counts cannot be
    /// checked.
    before: Option<(BTreeMap<SegmentId, i64>, Versions)>,
    found: FxHashMap<SegmentId, i64>,
    /// Segments whose expected count is uncertain.
    uncertain: BTreeSet<SegmentId>,
    /// The number of blocks that the lane had readdressed at the start.
    readdressed: u64,
}

impl<E: Env, C: Chunks> Verifier<E, C> {
    /// Records the current live counts.
    pub(super) async fn begin_count_check(&self) -> Result<CountCheck, LaneError> {
        let complete = self.base.select_segments(|_, id, segment| segment.sealed.map(|_| id)).await;
        // The checkpoint merges the maps, which accounts for overwrites of blocks in these segments.
        self.requests.execute(Request::Checkpoint).await?;
        let Some(versions) = self.base.state().steady_versions() else { return Ok(CountCheck::default()) };
        let readdressed = self.base.activity.get().readdressed;
        let mut counts = BTreeMap::new();
        for (at, id) in complete.into_iter().enumerate() {
            counts.extend(self.base.state().table().get(id).map(|segment| (id, segment.live)));
            pace(at, self.base.segments.slice_items()).await;
        }
        Ok(CountCheck { before: Some((counts, versions)), readdressed, ..CountCheck::default() })
    }
}

impl CountCheck {
    /// Adds the references of one window.
    pub fn add(&mut self, items: &[Reference]) {
        // A reflink created and released during the pass leaves the count unchanged, but its block is found
        // twice.
        if items.iter().any(|item| item.entry.is_reflink()) {
            self.abort();
        }
        if self.before.is_some() {
            for item in items.iter().filter(|item| item.saved && item.entry.store_block().is_none()) {
                *self.found.entry(item.entry.address().segment).or_default() +=
                    i64::from(item.entry.granules());
            }
        }
    }

    /// Excludes the segment of a dirty node's page, which is released on the next save unless a snapshot
    /// references it.
    pub fn exclude(&mut self, page: Entry) {
        self.uncertain.insert(page.address().segment);
    }

    /// Abandons the count check, because the traversal will not find every reference exactly once.
    pub fn abort(&mut self) {
        self.before = None;
    }
}

impl<E: Env, C: Chunks> Pass<'_, E, C> {
    /// Compares the references found with the recorded live counts.
    pub(super) fn compare_counts(&mut self) {
        let state = self.verifier.base.state();
        let Some((before, versions)) = self.counted.before.take() else { return };
        if state.steady_versions() != Some(versions) {
            return;
        }
        let mut report = self.report.borrow_mut();
        let has_readdressed = self.verifier.base.activity.get().readdressed != self.counted.readdressed;
        for (id, counted) in before {
            let segment =
                state.table().get(id).filter(|it| !has_readdressed || it.kind != SegmentKind::Relocated);
            let now = segment.map(|segment| segment.live);
            if now != Some(counted) || self.counted.uncertain.contains(&id) {
                continue;
            }
            report.counted += 1;
            let found = self.counted.found.get(&id).copied().unwrap_or(0);
            if found != counted {
                report.miscounted.push((id, counted, found));
            }
        }
    }
}
