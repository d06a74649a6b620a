//! Locates the newest valid checkpoint during recovery.
//!
//! A lane with 1 replica writes each checkpoint twice, back to back. Otherwise corruption of the newest
//! record would look like the end of the list, and recovery would choose an older checkpoint whose segments
//! are gone. Wherever no checkpoint can be read, recovery therefore searches for its duplicate. A
//! record larger than half a segment has no duplicate.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use ashlar_env::buf::{BufPool, MAX_BYTES, PoolPlan};
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;
use ashlar_env::{DiskError, Env};

use crate::chunks::{Chunk, Chunks, StoreError};
use crate::encryption::has_other_key;
use crate::format::checkpoint::{Checkpoint, CheckpointAddress};
use crate::ids::{ReplicaSet, SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::recovery::recoverer::Recoverer;
use crate::log::CheckpointMin;
use crate::salvage::read_skipping_bad_sectors;
use crate::segment::{Replica, Segments};

/// Minimum distance, in bytes, to search for a duplicate when the record's length is unknown. Recovery does
/// this once per lane, after the last checkpoint.
const SEARCHED_BYTES: usize = 1 << 20;

/// Minimum size of a read from a checkpoint segment, in bytes.
const READ_AHEAD_BYTES_MIN: usize = 64 << 10;

/// A larger record is decoded in a step of its own, in bytes.
const DECODED_PER_STEP_BYTES: usize = 16 << 10;

/// Maximum number of checkpoint chunks that are read concurrently.
const CONCURRENT_LISTS: usize = 9;

/// The error of a read that says nothing about the data.
const UNREACHABLE: StoreError = StoreError::Disk(DiskError::Gone);

/// Why the search for a checkpoint failed.
enum FindError {
    Store(StoreError),
    OtherVersion,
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
            FindError::OtherVersion => Self::Corrupt(
                "the checkpoint was written by another version of Ashlar; run that version".into(),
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
    /// The stores that have the record.
    replicas: ReplicaSet,
}

impl<E: Env, C: Chunks> Recoverer<E, C> {
    /// Rejects a superseded checkpoint: a newer one is unreadable, and segments that this one needs are gone.
    /// `applied` is the result of loading its maps. With 1 replica, a segment is deleted only after a
    /// checkpoint that does not need it is durable, so the unreadable one must have been committed.
    pub(super) async fn reject_superseded(
        &self,
        found: &Found,
        applied: Result<(), LaneError>,
    ) -> Result<(), LaneError> {
        if !found.is_torn || self.base.segments.is_replicated() {
            return applied;
        }
        self.checkpointer.find_lost_segments().await;
        let is_complete = self.checkpointer.lost_segment_count() <= found.record.lost
            && self.has_log_from(found.record.position.segment).await;
        match applied {
            Ok(()) if is_complete => return Ok(()),
            Ok(()) | Err(LaneError::Store(StoreError::NotFound)) => {}
            failed => return failed,
        }
        Err(LaneError::Corrupt(format!(
            "the successor of checkpoint {} is unreadable, and segments needed to fall back have been freed. Nothing was changed",
            found.record.sequence
        )))
    }

    /// Returns true if the chain of log segments that starts at `segment` has no missing link.
    async fn has_log_from(&self, mut segment: SegmentId) -> bool {
        let log =
            self.base.segments.list(|_, it| it.id.kind == SegmentKind::Log && it.id.segment >= segment).await;
        let seals: BTreeMap<_, _> = log.iter().map(|(_, stat)| (stat.id.segment, stat.sealed)).collect();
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

/// Finds the newest valid checkpoint. `committed` is the coordinator's record of the lane. A later checkpoint
/// counts only if it has the minimum number of replicas, because recovery deletes what its choice does not
/// need.
///
/// # Errors
/// [`LaneError::Corrupt`] if there is none, or the error of a store that might hold the newest one.
pub(super) async fn newest<C: Chunks>(
    segments: &Segments<C>,
    committed: Option<CheckpointMin>,
) -> Result<Found, LaneError> {
    let found = newest_up_to(segments, committed, u64::MAX).await?;
    match committed.filter(|committed| found.record.sequence > committed.sequence) {
        Some(older) if !segments.suffices(found.replicas) => {
            newest_up_to(segments, committed, older.sequence).await
        }
        _ => Ok(found),
    }
}

/// Finds the newest valid checkpoint whose number is at most `sequence_max`.
pub(super) async fn newest_up_to<C: Chunks>(
    segments: &Segments<C>,
    committed: Option<CheckpointMin>,
    sequence_max: u64,
) -> Result<Found, LaneError> {
    let is_only_copy = !segments.is_replicated();
    let chunks = segments.list(|_, stat| stat.id.kind == SegmentKind::Checkpoint).await;
    let listed = &chunks;
    let mut lasts = Vec::new();
    for batch in chunks.chunks(CONCURRENT_LISTS) {
        let reads = batch.iter().map(|(replica_index, stat)| async move {
            let chunk = segments.store(*replica_index).open(stat.id)?;
            // A segment that was written with 1 replica still relies on its duplicates once the lane has more.
            let has_other_replica =
                listed.iter().any(|(at, other)| at != replica_index && other.id.segment == stat.id.segment);
            let list =
                CheckpointList::new(segments, stat.id.segment, &chunk, is_only_copy || !has_other_replica);
            Some((list.last(committed, sequence_max).await, list.has_other_key.get()))
        });
        lasts.extend(join(reads).await);
    }
    let mut found = Last::default();
    let (mut ids, mut ends) = (BTreeSet::new(), Vec::new());
    let mut missing = LaneError::Corrupt("the group has no valid checkpoint on this node".into());
    for ((replica_index, stat), last) in chunks.into_iter().zip(lasts) {
        ids.insert(stat.id.segment);
        let Some((last, has_other_key)) = last else { continue };
        if has_other_key {
            missing = LaneError::Key(segments.cipher().mismatch());
        }
        let last = match last {
            Ok(last) => last,
            // Rely on the other replicas.
            Err(FindError::Store(error)) if !is_only_copy => {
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
    each_dependency(segments, &record.parts, record.sequence, |part| parts.insert(0, part)).await?;
    record.merge_parts(parts).await;
    let is_lagging = |(segment, _, last): &&(SegmentId, u8, Option<u64>)| {
        *segment == record.segment && *last != Some(record.sequence)
    };
    let lagging = ends.iter().filter(is_lagging).map(|(_, replica_index, _)| *replica_index).collect();
    let complete = ends.iter().filter(|(.., last)| *last == Some(record.sequence));
    Ok(Found {
        replicas: complete.map(|(_, replica_index, _)| *replica_index).collect(),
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
    each_dependency(segments, &record.earlier_deltas, record.sequence, |it| all.insert(0, it.delta)).await?;
    all.push(record.delta.clone());
    Ok(all)
}

/// Calls `each` with the records at `addresses`, newest first. They were written in order before checkpoint
/// `successor`, which exposes a later checkpoint that was misdirected onto one of them.
async fn each_dependency<C: Chunks>(
    segments: &Segments<C>,
    addresses: &[CheckpointAddress],
    mut successor: u64,
    mut each: impl FnMut(Checkpoint),
) -> Result<(), LaneError> {
    for address in addresses.iter().rev() {
        let record = record_at(segments, *address, successor).await?;
        successor = record.sequence;
        each(record);
    }
    Ok(())
}

/// Reads the record at `address`, which another checkpoint depends on, from any replica that has it.
async fn record_at<C: Chunks>(
    segments: &Segments<C>,
    address: CheckpointAddress,
    successor: u64,
) -> Result<Checkpoint, LaneError> {
    let (segment, at) = address;
    let mut missing = part_lost(address);
    for Replica { chunk, .. } in segments.replicas(segment) {
        let list = CheckpointList::new(segments, segment, &chunk, segments.replica_set(segment).len() == 1);
        let list = CheckpointList { successor: Some(successor), ..list };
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
    /// True if no other replica can make up for an unreadable record.
    is_only_copy: bool,
    /// If set, only records with a lower sequence number are valid.
    successor: Option<u64>,
    /// The offset and contents of the last read from the chunk.
    ahead: RefCell<(usize, Vec<u8>)>,
    /// True if the start of the chunk was written with another key.
    has_other_key: Cell<bool>,
}

impl<'a, C: Chunks> CheckpointList<'a, C> {
    fn new(segments: &'a Segments<C>, segment: SegmentId, chunk: &'a C::Chunk, is_only_copy: bool) -> Self {
        Self {
            segments,
            segment,
            chunk,
            is_only_copy,
            successor: None,
            ahead: RefCell::default(),
            has_other_key: Cell::new(false),
        }
    }

    /// Reads and decrypts `len` bytes of the chunk, starting at byte `at`.
    async fn read_chunk(&self, at: usize, len: usize) -> Result<Vec<u8>, StoreError> {
        let pool = BufPool::on_heap(PoolPlan { limits: [1; 5] });
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let offset = (at + bytes.len()) as u32;
            let piece = self.chunk.read(offset, pool.alloc((len - bytes.len()).min(MAX_BYTES)).await).await?;
            bytes.extend_from_slice(&self.segments.cipher().decrypted(self.segment, offset, piece));
        }
        if at == 0 {
            self.has_other_key.set(has_other_key(self.segments.lane(), self.segment, &bytes));
        }
        Ok(bytes)
    }

    /// Reads `len` bytes at byte `at`. Reads ahead, because a segment may hold thousands of
    /// checkpoints and each read takes a round trip.
    async fn read(&self, at: usize, len: usize) -> Result<Vec<u8>, StoreError> {
        let (start, known) = self.ahead.take();
        let (start, known) = if start <= at && at + len <= start + known.len() {
            (start, known)
        } else {
            let left = self.segments.segment_bytes() as usize - at;
            let more = (known.len() * 2).clamp(READ_AHEAD_BYTES_MIN, MAX_BYTES).min(left).max(len);
            match self.read_chunk(at, more).await {
                // The error may be beyond the requested range.
                Err(error) if error != UNREACHABLE => return self.read_chunk(at, len).await,
                read => (at, read?),
            }
        };
        let bytes = known[at - start..][..len].to_vec();
        self.ahead.replace((start, known));
        Ok(bytes)
    }

    async fn last(&self, committed: Option<CheckpointMin>, sequence_max: u64) -> Result<Last, FindError> {
        let mut last = Last::default();
        let (mut at, mut len) = (0, 0);
        loop {
            match self.record_or_duplicate(at, len).await? {
                Probe::Valid(record, end) => {
                    last.started_sequence = last.started_sequence.max(record.sequence);
                    if !record.is_part && !is_abandoned(&record, committed) && record.sequence <= sequence_max
                    {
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
        let mut first = self.checkpoint_at(at, at).await;
        if self.is_only_copy && matches!(first, Ok(None) | Err(FindError::Store(_))) {
            self.ahead.take();
            // Retry once: a transient bad read would otherwise make recovery choose an older checkpoint.
            first = self.checkpoint_at(at, at).await;
        }
        if let Ok(Some((record, len))) = first {
            let end = at + len * (1 + usize::from(record.has_duplicate));
            return Ok(Probe::Valid(Box::new(record), end));
        }
        if matches!(first, Err(FindError::OtherVersion)) {
            return Err(FindError::OtherVersion);
        }
        if !self.is_only_copy {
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
        let page = self.read_chunk(at, align).await.ok()?;
        let start = at + Checkpoint::length(&page)?.next_multiple_of(align);
        let (record, len) = self.checkpoint_at(start, at).await.ok()??;
        (start == at + len).then(|| Probe::Valid(Box::new(record), start + len))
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
            let (cipher, range) = ((self.segments.cipher(), self.segment), (from as u32, len as u32));
            read_skipping_bad_sectors(self.chunk, cipher, &pool, range, align as u32, &mut bytes).await?;
            for (page, nth) in bytes.chunks_exact(align).zip(0..) {
                let Some(own_len) = Checkpoint::length(page).filter(|_| self.is_own(page)) else { continue };
                let start = from + nth * align;
                if start > at && start - at == own_len.next_multiple_of(align) {
                    match self.checkpoint_at(start, at).await {
                        Ok(Some((record, len))) => return Ok(Probe::Valid(Box::new(record), start + len)),
                        // The record is intact, so an older checkpoint must not be used in its place.
                        Err(FindError::OtherVersion) => return Err(FindError::OtherVersion),
                        _ => {}
                    }
                }
                probe = Checkpoint::sequence(page).map_or(probe, Probe::Torn);
            }
            from += len;
        }
        Ok(probe)
    }

    /// Reads the checkpoint of byte `original` at byte `at`, which differs for a duplicate. Returns it with its
    /// aligned size in bytes; `None` if it is not there.
    async fn checkpoint_at(
        &self,
        at: usize,
        original: usize,
    ) -> Result<Option<(Checkpoint, usize)>, FindError> {
        let (align, limit) = (self.segments.align_bytes() as usize, self.segments.segment_bytes() as usize);
        if at + align > limit {
            return Ok(None);
        }
        let Some(len) = Checkpoint::length(&self.read(at, align).await?) else { return Ok(None) };
        let len = len.next_multiple_of(align);
        if at + len > limit {
            return Ok(None);
        }
        let bytes = self.read(at, len).await?;
        if !self.is_own(&bytes) {
            return Ok(None);
        }
        if Checkpoint::has_other_version(&bytes) {
            return Err(FindError::OtherVersion);
        }
        let is_in_order = |record: &Checkpoint| self.successor.is_none_or(|next| record.sequence < next);
        let is_original = |record: &Checkpoint| record.offset as usize == original;
        if len > DECODED_PER_STEP_BYTES {
            yield_now().await;
        }
        Ok(Checkpoint::decode(&bytes).filter(is_original).filter(is_in_order).map(|record| (record, len)))
    }

    /// Returns true if the record names this lane and segment. Bytes after the last checkpoint may be stale
    /// data from an earlier use of the slot.
    fn is_own(&self, bytes: &[u8]) -> bool {
        Checkpoint::location(bytes) == Some((self.segments.lane(), self.segment))
    }
}
