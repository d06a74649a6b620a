//! Finds the lane records on the devices, for a recovery that cannot rely on its coordinator.
//!
//! Every lane record with a new root or a new run is in a marker on all replicas of the log before it is committed. The
//! newest marker is therefore at least as new as any record that a write or a deletion has relied on. Versions and segment
//! numbers both grow with time, so that marker is the last one in the highest log segment that has any.

use std::collections::BTreeMap;

use super::end::search_headers;
use super::scan::{Chain, Scan};
use super::{ReadLog, RecoverError};
use crate::chunks::{ChunkStat, Chunks};
use crate::format::lane_record::{LaneRecord, RunEnd};
use crate::format::record::Record;
use crate::ids::{Epoch, SegmentId, SegmentKind};
use crate::segment::{Replica, Segments};

/// Yields the markers on the visible stores of a lane, newest first.
pub(crate) struct MarkerSearch<C: Chunks> {
    segments: Segments<C>,
    /// The chunks of the segments that have not been searched, each with its store number.
    unsearched: BTreeMap<SegmentId, Vec<(u8, ChunkStat)>>,
    /// The markers of the last segment that was searched, by offset.
    found: BTreeMap<u32, LaneRecord>,
    /// The highest segment in which a record is known to have been acknowledged.
    last_acknowledged: Option<SegmentId>,
}

impl<C: Chunks> MarkerSearch<C> {
    /// Begins a search in the log segments of the writers from `epoch_min` on.
    pub async fn new(segments: &Segments<C>, epoch_min: Epoch) -> Self {
        let mut unsearched = BTreeMap::<_, Vec<_>>::new();
        for chunk in
            segments.list(|_, stat| stat.id.kind == SegmentKind::Log && stat.epoch >= epoch_min).await
        {
            unsearched.entry(chunk.1.id.segment).or_default().push(chunk);
        }
        Self { segments: segments.clone(), unsearched, found: BTreeMap::new(), last_acknowledged: None }
    }

    /// Returns the lane record of the next older marker.
    ///
    /// # Errors
    /// [`RecoverError::Interrupted`] if a store fails, which may have had that marker.
    pub async fn next(&mut self) -> Result<Option<LaneRecord>, RecoverError> {
        while self.found.is_empty()
            && let Some((segment, chunks)) = self.unsearched.pop_last()
        {
            self.search(segment, &chunks).await?;
        }
        Ok(self.found.pop_last().map(|(_, record)| record))
    }

    async fn search(&mut self, segment: SegmentId, chunks: &[(u8, ChunkStat)]) -> Result<(), RecoverError> {
        let segments = &self.segments;
        let mut is_acknowledged =
            chunks.iter().any(|(_, stat)| stat.sealed.is_some_and(|seal| seal.length > 0));
        for chunk in chunks {
            let mut each = |offset, record: &Record<'_>| {
                // The records of a switch are all in flight until its commit.
                is_acknowledged |= offset > 0 && record.header.in_flight == 0;
                self.found.extend(record.marker().map(|marker| (offset, marker)));
            };
            let searched = search_headers(segments, chunk, 0..u32::MAX, &mut each).await;
            searched.map_err(|_| RecoverError::Interrupted { segment })?;
        }
        if is_acknowledged {
            self.last_acknowledged.get_or_insert(segment);
        } else if let Some(run) = self.found.values().next().map(LaneRecord::last_run)
            && let RunEnd::Open { floor, .. } = run.end
            && run.first == segment
        {
            // A crash during a switch can leave its marker behind a torn tail. The old run then still has that tail.
            let open = |&(store_number, stat): &(u8, ChunkStat)| {
                Some(Replica { store_number, chunk: segments.store(store_number).open(stat.id)? })
            };
            let mut scan = Scan::of(segments, segment, &chunks.iter().filter_map(open).collect());
            let mut chain = Chain::at_start(segments, segment);
            scan.run(&mut chain, |_, _| {}).await;
            if scan.has_failed_replica() {
                return Err(RecoverError::Interrupted { segment });
            }
            self.found.retain(|_, _| chain.sequence >= floor);
        }
        Ok(())
    }

    /// Fails if the search has passed an acknowledged record that `log` does not reach. Suppose that the log has moved
    /// from nodes A and B to A and C, A is absent, and the marker on C is damaged. The older marker on B must not win.
    pub fn check_reaches(&self, log: &ReadLog<C>) -> Result<(), RecoverError> {
        let segment = log.end.segment;
        let is_outdated = self.last_acknowledged > Some(segment) && !log.planted.ignore_newer_run();
        if is_outdated { Err(RecoverError::Unlisted { segment }) } else { Ok(()) }
    }
}

impl<C: Chunks> ReadLog<C> {
    /// Returns true if the devices may have a newer lane record than that of this log. A switch from a run that is open and has
    /// no limit seals or deletes its last segment, so that the log could not have been read.
    pub fn may_have_newer_marker(&self) -> bool {
        self.has_newer_marker || !matches!(self.record.last_run().end, RunEnd::Open { limit: None, .. })
    }

    /// Returns true if every recovery from the disks would choose the root of this log, whichever stores it reads.
    ///
    /// Suppose that the last owner has marked a checkpoint on node B, and has not committed it. If the new owner deletes the
    /// unlisted map segments on node A, that marker names a checkpoint that is damaged. Only a switch supersedes it.
    pub(super) async fn is_root_undisputed(&self) -> bool {
        let segments = &self.segments;
        let run = self.record.last_run();
        let Some(root) = self.record.root else { return false };
        // The first marker of the last run, and the marker of the root, each supersede all earlier ones.
        let first = run.first.max(root.replay_start);
        let chunks =
            segments.list(|_, stat| stat.id.kind == SegmentKind::Log && stat.id.segment >= first).await;
        if segments.with_all_devices() != segments.all() {
            return false;
        }
        let mut newest_roots = BTreeMap::new();
        for chunk @ (store_number, _) in &chunks {
            let newest = newest_roots.entry(*store_number).or_insert(None);
            let mut each = |_, record: &Record<'_>| {
                *newest = record.marker().and_then(|it| Some(it.root?.sequence)).max(*newest);
            };
            if search_headers(segments, chunk, 0..u32::MAX, &mut each).await.is_err() {
                return false;
            }
        }
        // A root that was taken from a marker is disputed by a replica that lacks this marker.
        newest_roots
            .iter()
            .all(|(at, newest)| newest.map_or(!run.replicas.contains(*at), |it| it == root.sequence))
    }
}
