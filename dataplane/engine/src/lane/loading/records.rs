//! Reads the records in checkpoint segments.
//!
//! A lane with 1 replica writes each checkpoint twice, back to back. Otherwise corruption of the newest
//! record would look like the end of the list, and recovery would choose an older checkpoint whose segments
//! are gone. Wherever no checkpoint can be read, recovery therefore searches for its duplicate. A
//! record larger than half a segment has no duplicate.

use std::cell::{Cell, RefCell};
use std::future::pending;

use ashlar_env::DiskError;
use ashlar_env::buf::{BufPool, MAX_BYTES, PoolPlan};
use ashlar_env::spawn::yield_now;
use ashlar_env::timeout::with_deadline;

use crate::chunks::{Chunk, Chunks, StoreError};
use crate::encryption::has_other_key;
use crate::format::checkpoint::{Checkpoint, CheckpointAddress};
use crate::ids::{SegmentId, SegmentKind};
use crate::lane::LaneError;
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

/// The error of a read that says nothing about the data.
pub(crate) const UNREACHABLE: StoreError = StoreError::Disk(DiskError::Gone);

/// Why the search for a checkpoint failed.
pub(crate) enum FindError {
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

/// The last valid checkpoint in a segment, and the highest sequence number whose write was started there.
#[derive(Default)]
pub(crate) struct Last {
    pub record: Option<Checkpoint>,
    pub started_sequence: u64,
}

/// Returns true if `record` was never committed and a later epoch has since recovered from an older
/// checkpoint. That recovery may have deleted segments that `record` refers to.
fn is_abandoned(record: &Checkpoint, committed: Option<CheckpointMin>) -> bool {
    committed.is_some_and(|committed| record.sequence > committed.sequence && record.epoch < committed.epoch)
}

/// Reads the record at `address`, which another checkpoint depends on, from any replica that has it.
pub(crate) async fn record_at<C: Chunks>(
    segments: &Segments<C>,
    address: CheckpointAddress,
    successor: u64,
) -> Result<Checkpoint, LaneError> {
    let (segment, at) = address;
    let mut missing = part_lost(address);
    if !segments.contains(segment) {
        if segment.0 < segments.horizon() {
            segments.list_range(segment.0..=segment.0).await?;
        }
        segments.open(segment, SegmentKind::Checkpoint, segments.all());
    }
    let replicas = segments.nearest_replicas(segment);
    for (nth, Replica { chunk, .. }) in replicas.iter().enumerate() {
        let list = CheckpointList::new(segments, segment, chunk, replicas.len() == 1);
        let list = CheckpointList { successor: Some(successor), ..list };
        // Hosts may be waiting for a part of the segment table.
        let deadline =
            async { if nth + 1 < replicas.len() { segments.timer().await } else { pending().await } };
        let read = with_deadline(deadline, list.record_or_duplicate(at as usize, 0)).await;
        match read.unwrap_or(Err(UNREACHABLE.into())) {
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
pub(crate) struct CheckpointList<'a, C: Chunks> {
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
    pub has_other_key: Cell<bool>,
}

impl<'a, C: Chunks> CheckpointList<'a, C> {
    pub fn new(
        segments: &'a Segments<C>,
        segment: SegmentId,
        chunk: &'a C::Chunk,
        is_only_copy: bool,
    ) -> Self {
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
            self.has_other_key.set(has_other_key(self.chunk.secret(), &bytes));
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

    /// Returns the last valid checkpoint whose number is at most `sequence_max`.
    pub async fn last(&self, committed: Option<CheckpointMin>, sequence_max: u64) -> Result<Last, FindError> {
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
        let first_page = self.read(at, align).await?;
        let Some(len) = Checkpoint::length(&first_page).filter(|_| self.is_own(&first_page)) else {
            return Ok(None);
        };
        let len = len.next_multiple_of(align);
        if at + len > limit {
            return Ok(None);
        }
        let bytes = self.read(at, len).await?;
        let key = self.chunk.secret().at(original as u32);
        let is_in_order = |record: &Checkpoint| self.successor.is_none_or(|next| record.sequence < next);
        if len > DECODED_PER_STEP_BYTES {
            yield_now().await;
        }
        match Checkpoint::decode(&bytes, key) {
            None if Checkpoint::has_other_version(&bytes, key) => Err(FindError::OtherVersion),
            record => Ok(record.filter(is_in_order).map(|record| (record, len))),
        }
    }

    /// Returns true if the engine has written the sector at the start of `bytes` as the start of a checkpoint in this
    /// segment. The bytes after the last checkpoint are from an earlier use of the slot, and a host may have chosen them.
    fn is_own(&self, bytes: &[u8]) -> bool {
        Checkpoint::is_marked(bytes, self.chunk.secret())
    }
}
