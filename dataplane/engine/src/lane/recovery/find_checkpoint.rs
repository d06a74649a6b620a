//! Locates the newest valid checkpoint during recovery.
//!
//! A lane with 1 replica writes each checkpoint twice, back to back. Otherwise corruption of the newest
//! record would look like the end of the list, and recovery would choose an older checkpoint whose segments
//! are gone. Wherever no checkpoint can be read, recovery therefore searches for its duplicate. A
//! record larger than half a segment has no duplicate.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_env::buf::{BufPool, MAX_BYTES, PoolPlan};
use ashlar_env::{DiskError, Env};

use crate::chunks::{Chunk, Chunks, StoreError};
use crate::format::checkpoint::{Checkpoint, CheckpointAddress};
use crate::ids::{SegmentId, SegmentKind};
use crate::lane::{Inner, LaneError};
use crate::log::CheckpointMin;
use crate::salvage::read_skipping_bad_sectors;
use crate::segment::{Replica, ReplicaSet, Segments};

/// Minimum distance, in bytes, to search for a duplicate when the record's length is unknown. Recovery does
/// this once per lane, after the last checkpoint.
const SEARCHED_BYTES: usize = 1 << 20;

/// The error of a read that says nothing about the data.
const UNREACHABLE: StoreError = StoreError::Disk(DiskError::Gone);

/// Why the search for a checkpoint failed.
enum FindError {
    Store(StoreError),
    Newer,
}

impl From<StoreError> for FindError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<FindError> for LaneError {
    fn from(find_error: FindError) -> Self {
        match find_error {
            FindError::Store(error) => error.into(),
            FindError::Newer => Self::Corrupt(
                "the checkpoint was written by a newer version of Ashlar; run that version".into(),
            ),
        }
    }
}

/// The result of scanning the checkpoint segments.
pub(super) struct Found {
    /// The newest valid checkpoint.
    pub record: Checkpoint,
    /// True if a newer checkpoint was started but is torn by a crash or corrupt.
    pub is_torn: bool,
    /// All checkpoint segments.
    pub segments: Vec<SegmentId>,
    /// The replicas of the newest checkpoint's segment that lack the record, because of a device failure or a
    /// crash.
    pub lagging: ReplicaSet,
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Rejects a superseded checkpoint: a newer one is unreadable, and segments that this one needs are gone.
    /// `applied` is the result of loading its maps. With 1 replica, a segment is deleted only after a
    /// checkpoint that does not need it is durable, so the unreadable one must have been committed.
    pub(super) fn reject_superseded(
        &self,
        found: &Found,
        applied: Result<(), LaneError>,
    ) -> Result<(), LaneError> {
        if !found.is_torn || self.segments.is_replicated() {
            return applied;
        }
        // The contents of a missing relocation target are unknown, so rely on the checkpoint's list of
        // targets.
        let live_sources = found.record.segments.iter().filter(|segment| segment.live > 0);
        let targets = live_sources.flat_map(|segment| segment.targets.iter().flatten().copied());
        let is_complete = || {
            self.count_lost(|_| targets.collect()) <= found.record.lost
                && self.has_log_from(found.record.position.segment)
        };
        match applied {
            Ok(()) if is_complete() => return Ok(()),
            Ok(()) | Err(LaneError::Store(StoreError::NotFound)) => {}
            failed => return failed,
        }
        Err(LaneError::Corrupt(format!(
            "the successor of checkpoint {} is unreadable, and segments needed to fall back have been freed. Nothing was changed",
            found.record.sequence
        )))
    }

    /// Returns true if the chain of log segments that starts at `segment` has no missing link.
    fn has_log_from(&self, mut segment: SegmentId) -> bool {
        let all = self.segments.list();
        let log = all.iter().filter(|(_, stat)| stat.id.kind == SegmentKind::Log);
        let seals: BTreeMap<_, _> = log.map(|(_, stat)| (stat.id.segment, stat.sealed)).collect();
        while let Some(seal) = seals.get(&segment) {
            match seal.and_then(|seal| seal.next).filter(|next| *next > segment) {
                Some(next) => segment = next,
                None => return true,
            }
        }
        false
    }
}

/// The last valid checkpoint in a segment, and the highest sequence number whose write was started there.
#[derive(Default)]
struct Last {
    record: Option<Checkpoint>,
    started_sequence: u64,
}

/// Returns true if `record` was never committed and a later epoch has since recovered from an older
/// checkpoint. That recovery may have deleted segments that `record` refers to.
fn is_abandoned(record: &Checkpoint, committed: Option<CheckpointMin>) -> bool {
    committed.is_some_and(|committed| record.sequence > committed.sequence && record.epoch < committed.epoch)
}

/// Finds the newest valid checkpoint. `committed` is the coordinator's record of the lane.
///
/// # Errors
/// [`LaneError::Corrupt`] if there is none, or the error of a store that might hold the newest one.
pub(super) async fn newest<C: Chunks>(
    segments: &Segments<C>,
    committed: Option<CheckpointMin>,
) -> Result<Found, LaneError> {
    let mut found = Last::default();
    let (mut ids, mut ends) = (BTreeSet::new(), Vec::new());
    let mut missing = LaneError::Corrupt("the group has no valid checkpoint on this node".into());
    for (replica_index, stat) in segments.list() {
        if stat.id.kind != SegmentKind::Checkpoint {
            continue;
        }
        ids.insert(stat.id.segment);
        let Some(chunk) = segments.store(replica_index).open(stat.id) else { continue };
        let list = CheckpointList { segments, segment: stat.id.segment, chunk: &chunk };
        let last = match list.last(committed).await {
            Ok(last) => last,
            // Rely on the other replicas.
            Err(FindError::Store(error)) if segments.is_replicated() => {
                if error == UNREACHABLE {
                    missing = error.into();
                }
                Last::default()
            }
            // This segment might hold the newest checkpoint, and the segments that only older ones need are
            // gone.
            Err(error) => return Err(error.into()),
        };
        let sequence = |last: &Last| last.record.as_ref().map(|record| record.sequence);
        ends.push((stat.id.segment, replica_index, sequence(&last)));
        let started_sequence = found.started_sequence.max(last.started_sequence);
        if sequence(&last) > sequence(&found) {
            found = last;
        }
        found.started_sequence = started_sequence;
    }
    for &id in &ids {
        segments.open(id, SegmentKind::Checkpoint, segments.all());
    }
    let Last { record: Some(mut record), started_sequence } = found else {
        return Err(missing);
    };
    let mut parts = Vec::new();
    for address in &record.parts {
        parts.push(record_at(segments, *address).await?);
    }
    record.merge_parts(parts);
    let is_lagging = |(segment, _, last): &&(SegmentId, u8, Option<u64>)| {
        *segment == record.segment && *last != Some(record.sequence)
    };
    let lagging = ends.iter().filter(is_lagging).map(|(_, replica_index, _)| *replica_index).collect();
    Ok(Found {
        is_torn: started_sequence > record.sequence,
        record,
        segments: ids.into_iter().collect(),
        lagging,
    })
}

/// Reads the metadata deltas that `record` depends on, followed by its own, oldest first.
pub(super) async fn read_deltas<C: Chunks>(
    segments: &Segments<C>,
    record: &Checkpoint,
) -> Result<Vec<Vec<u8>>, LaneError> {
    let mut all = Vec::new();
    for address in &record.earlier_deltas {
        all.push(record_at(segments, *address).await?.delta);
    }
    all.push(record.delta.clone());
    Ok(all)
}

/// Reads the record at `address`, which another checkpoint depends on, from any replica that has it.
async fn record_at<C: Chunks>(
    segments: &Segments<C>,
    address: CheckpointAddress,
) -> Result<Checkpoint, LaneError> {
    let (segment, at) = address;
    let mut missing = part_lost(address);
    for Replica { chunk, .. } in segments.replicas(segment) {
        let list = CheckpointList { segments, segment, chunk: &chunk };
        match list.record_or_duplicate(at as usize, 0).await {
            Ok(Probe::Valid(record, _)) => return Ok(*record),
            Err(FindError::Store(error)) if error == UNREACHABLE => missing = error.into(),
            _ => {}
        }
    }
    Err(missing)
}

fn part_lost((segment, at): CheckpointAddress) -> LaneError {
    LaneError::Corrupt(format!("unreadable checkpoint part in segment {} at byte {at}", segment.0))
}

/// The contents of an offset at which a checkpoint may start.
enum Probe {
    /// A valid checkpoint, and the offset at which the next one may start.
    Valid(Box<Checkpoint>, usize),
    /// An invalid checkpoint with this sequence number, without a valid duplicate.
    Torn(u64),
    Empty,
}

/// The list of checkpoints in one replica of a segment.
struct CheckpointList<'a, C: Chunks> {
    segments: &'a Segments<C>,
    segment: SegmentId,
    chunk: &'a C::Chunk,
}

impl<C: Chunks> CheckpointList<'_, C> {
    async fn last(&self, committed: Option<CheckpointMin>) -> Result<Last, FindError> {
        let mut last = Last::default();
        let (mut at, mut len) = (0, 0);
        loop {
            match self.record_or_duplicate(at, len).await? {
                Probe::Valid(record, end) => {
                    last.started_sequence = last.started_sequence.max(record.sequence);
                    if !record.is_part && !is_abandoned(&record, committed) {
                        last.record = Some(*record);
                    }
                    (at, len) = (end, end - at);
                }
                Probe::Torn(sequence) => {
                    last.started_sequence = last.started_sequence.max(sequence);
                    return Ok(last);
                }
                Probe::Empty => return Ok(last),
            }
        }
    }

    /// Reads the checkpoint at byte `at`, falling back to its duplicate. `len` is the size of the preceding
    /// checkpoint in bytes, which extends the search distance.
    async fn record_or_duplicate(&self, at: usize, len: usize) -> Result<Probe, FindError> {
        let mut first = self.checkpoint_at(at).await;
        if !self.segments.is_replicated() && matches!(first, Ok(None) | Err(FindError::Store(_))) {
            // Retry once: a transient bad read would otherwise make recovery choose an older checkpoint.
            first = self.checkpoint_at(at).await;
        }
        if let Ok(Some((record, len))) = first {
            let end = at + len * (1 + usize::from(record.has_duplicate));
            return Ok(Probe::Valid(Box::new(record), end));
        }
        if matches!(first, Err(FindError::Newer)) {
            return Err(FindError::Newer);
        }
        if self.segments.is_replicated() {
            return first.map(|_| Probe::Empty);
        }
        if let Some(duplicate) = self.duplicate_after(at).await {
            return Ok(duplicate);
        }
        match self.search_duplicate(at, len).await? {
            valid @ Probe::Valid(..) => Ok(valid),
            // Keep the read error: the data after an unreadable record does not show what that record was.
            probe => first.map(|_| probe),
        }
    }

    /// Reads the duplicate of the record at byte `at`, if that record's header still gives its length.
    async fn duplicate_after(&self, at: usize) -> Option<Probe> {
        let align = self.segments.align_bytes() as usize;
        if at + align > self.segments.segment_bytes() as usize {
            return None;
        }
        let page = read(self.chunk, at, align).await.ok()?;
        let start = at + Checkpoint::length(&page)?.next_multiple_of(align);
        let (record, len) = self.checkpoint_at(start).await.ok()??;
        (record.has_duplicate && start == at + len).then(|| Probe::Valid(Box::new(record), start + len))
    }

    /// Searches for the duplicate of the record at byte `at`: a checkpoint whose length equals its distance
    /// from `at`.
    async fn search_duplicate(&self, at: usize, len: usize) -> Result<Probe, FindError> {
        let align = self.segments.align_bytes() as usize;
        let end = (at + SEARCHED_BYTES + 2 * len).min(self.segments.segment_bytes() as usize) / align * align;
        let pool = BufPool::on_heap(PoolPlan { limits: [1; 5] });
        let (mut from, mut probe) = (at, Probe::Empty);
        while from < end {
            let len = (end - from).min(MAX_BYTES);
            // Skip unreadable sectors.
            let mut bytes = Vec::with_capacity(len);
            read_skipping_bad_sectors(self.chunk, &pool, (from as u32, len as u32), align as u32, &mut bytes)
                .await?;
            for (page, nth) in bytes.chunks_exact(align).zip(0..) {
                let Some(own_len) = Checkpoint::length(page).filter(|_| self.is_own(page)) else { continue };
                let start = from + nth * align;
                if start > at && start - at == own_len.next_multiple_of(align) {
                    match self.checkpoint_at(start).await {
                        Ok(Some((record, len))) => return Ok(Probe::Valid(Box::new(record), start + len)),
                        // The record is intact, so an older checkpoint must not be used in its place.
                        Err(FindError::Newer) => return Err(FindError::Newer),
                        _ => {}
                    }
                }
                probe = Checkpoint::sequence(page).map_or(probe, Probe::Torn);
            }
            from += len;
        }
        Ok(probe)
    }

    /// Reads the checkpoint at byte `at` and returns it with its aligned size in bytes; `None` if there is no
    /// valid one.
    async fn checkpoint_at(&self, at: usize) -> Result<Option<(Checkpoint, usize)>, FindError> {
        let (align, limit) = (self.segments.align_bytes() as usize, self.segments.segment_bytes() as usize);
        if at + align > limit {
            return Ok(None);
        }
        let Some(len) = Checkpoint::length(&read(self.chunk, at, align).await?) else { return Ok(None) };
        let len = len.next_multiple_of(align);
        if at + len > limit {
            return Ok(None);
        }
        let bytes = read(self.chunk, at, len).await?;
        if !self.is_own(&bytes) {
            return Ok(None);
        }
        if Checkpoint::is_newer(&bytes) {
            return Err(FindError::Newer);
        }
        Ok(Checkpoint::decode(&bytes).map(|record| (record, len)))
    }

    /// Returns true if the record names this lane and segment. Bytes after the last checkpoint may be stale
    /// data from an earlier use of the slot.
    fn is_own(&self, bytes: &[u8]) -> bool {
        Checkpoint::location(bytes) == Some((self.segments.lane(), self.segment))
    }
}

/// Reads `len` bytes of `chunk` starting at byte `at`.
async fn read<K: Chunk>(chunk: &K, at: usize, len: usize) -> Result<Vec<u8>, StoreError> {
    let pool = BufPool::on_heap(PoolPlan { limits: [1; 5] });
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        let piece = pool.alloc((len - bytes.len()).min(MAX_BYTES)).await;
        bytes.extend_from_slice(&chunk.read((at + bytes.len()) as u32, piece).await?);
    }
    Ok(bytes)
}
