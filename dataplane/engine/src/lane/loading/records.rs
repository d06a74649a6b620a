//! Reads the records in checkpoint segments, by their addresses.
//!
//! A lane with 1 replica writes each checkpoint twice, back to back, so that one bad sector does not cost the lane. A
//! record larger than half a segment has no duplicate.

use std::future::pending;

use ashlar_env::buf::{BufPool, MAX_BYTES, PoolPlan};
use ashlar_env::spawn::yield_now;
use ashlar_env::timeout::with_deadline;

use crate::chunks::{Chunk, Chunks, StoreError};
use crate::encryption::has_other_key;
use crate::format::checkpoint::{Checkpoint, CheckpointAddress};
use crate::ids::SegmentId;
use crate::lane::LaneError;
use crate::protocol::GONE;
use crate::salvage::read_skipping_bad_sectors;
use crate::segment::{Replica, Replicas, Segments};

/// The size of the first read of a record, whose length is not known yet, in bytes.
const FIRST_READ_BYTES: usize = 64 << 10;

/// A larger record is decoded in a step of its own, in bytes.
const DECODED_PER_STEP_BYTES: usize = 16 << 10;

/// Registers a checkpoint segment, and returns its replicas, those on this node first.
pub(crate) async fn open_record_segment<C: Chunks>(
    segments: &Segments<C>,
    segment: SegmentId,
) -> Result<Replicas<C::Chunk>, StoreError> {
    if !segments.contains(segment) {
        if segment.0 < segments.horizon() {
            segments.list_range(segment.0..=segment.0).await?;
        }
        segments.open_checkpoint(segment);
    }
    Ok(segments.nearest_replicas(segment))
}

/// Reads the record at `address`, which checkpoint `successor` depends on, from any replica that has it.
pub(crate) async fn record_at<C: Chunks>(
    segments: &Segments<C>,
    address: CheckpointAddress,
    successor: u64,
) -> Result<Checkpoint, LaneError> {
    let (segment, at) = address;
    let mut failure =
        LaneError::Corrupt(format!("unreadable checkpoint part in segment {} at byte {at}", segment.0));
    open_record_segment(segments, segment).await?;
    // A replica that lacks the newest record of the segment may have the only intact copy of an earlier one.
    let mut chunks: Vec<_> =
        segments.sources(segment).into_iter().map(|Replica { chunk, .. }| chunk).collect();
    chunks.sort_by_key(|chunk| !chunk.is_local());
    let is_only_copy = chunks.len() == 1;

    for (nth, chunk) in chunks.iter().enumerate() {
        // Hosts may be waiting for a part of the segment table.
        let deadline =
            async { if nth + 1 < chunks.len() { segments.timer().await } else { pending().await } };
        let read = with_deadline(deadline, read_record(segments, chunk, address, is_only_copy)).await;
        match read.unwrap_or(Err(GONE.into())) {
            Ok(Some(record)) if record.sequence < successor => return Ok(record),
            Ok(_) => {}
            Err(error) if matches!(failure, LaneError::Corrupt(_)) => failure = error,
            Err(_) => {}
        }
    }
    Err(failure)
}

/// Reads the record at `address` from `chunk`, or its duplicate if the chunk `is_only_copy`. Returns `None` if the record is
/// damaged or absent.
///
/// # Errors
/// The store has failed, or the record has unreadable sectors, or was written with another key or by another version.
pub(crate) async fn read_record<C: Chunks>(
    segments: &Segments<C>,
    chunk: &C::Chunk,
    (segment, offset): CheckpointAddress,
    is_only_copy: bool,
) -> Result<Option<Checkpoint>, LaneError> {
    let key = chunk.secret().at(offset);
    let align = segments.align_bytes() as usize;
    let mut has_gaps = false;
    // A device may return wrong data transiently.
    for _ in 0..=usize::from(is_only_copy) {
        let mut reader =
            Reader { segments, chunk, segment, start: offset, bytes: Vec::new(), has_gaps: false };
        // The duplicate follows at the distance of the record's length, which may be what is damaged.
        let distance_max = if is_only_copy { reader.bytes_max() / 2 } else { 0 };
        for at in (0..=distance_max).step_by(align) {
            let page = reader.read(at, align).await?;
            // The bytes after the last checkpoint are from an earlier use of the slot, and a host may have chosen them.
            let length = Checkpoint::length(page).filter(|_| Checkpoint::is_marked(page, chunk.secret()));
            let Some(length) = length.filter(|length| at == 0 || at == length.next_multiple_of(align)) else {
                continue;
            };
            let bytes = reader.read(at, length).await?;
            if length > DECODED_PER_STEP_BYTES {
                yield_now().await;
            }
            if let Some(record) = Checkpoint::decode(bytes, key) {
                return Ok(Some(record));
            }
            if Checkpoint::has_other_version(bytes, key) {
                let cause = "the checkpoint was written by another version of Ashlar; run that version";
                return Err(LaneError::Corrupt(cause.into()));
            }
        }
        has_gaps |= reader.has_gaps;
    }
    if has_gaps {
        return Err(LaneError::Corrupt(format!(
            "the checkpoint in segment {} at byte {offset} is unreadable",
            segment.0
        )));
    }
    check_key(segments, chunk, segment).await.map(|()| None)
}

/// Fails if `chunk`, a replica of a checkpoint segment, was written with another key.
pub(crate) async fn check_key<C: Chunks>(
    segments: &Segments<C>,
    chunk: &C::Chunk,
    segment: SegmentId,
) -> Result<(), LaneError> {
    let mut reader = Reader { segments, chunk, segment, start: 0, bytes: Vec::new(), has_gaps: false };
    let start = reader.read(0, FIRST_READ_BYTES).await?;
    if has_other_key(chunk.secret(), start) {
        Err(LaneError::Key(segments.cipher().mismatch()))
    } else {
        Ok(())
    }
}

/// Buffers the plaintext of a chunk from byte `start` on, with zeros in place of unreadable sectors.
struct Reader<'a, C: Chunks> {
    segments: &'a Segments<C>,
    chunk: &'a C::Chunk,
    segment: SegmentId,
    start: u32,
    bytes: Vec<u8>,
    has_gaps: bool,
}

impl<C: Chunks> Reader<'_, C> {
    fn bytes_max(&self) -> usize {
        self.segments.segment_bytes().saturating_sub(self.start) as usize
    }

    /// Returns `length` bytes at the distance `at` from the start, or fewer at the end of the chunk.
    async fn read(&mut self, at: usize, length: usize) -> Result<&[u8], StoreError> {
        let end = (at + length).min(self.bytes_max());
        let align = self.segments.align_bytes();
        while self.bytes.len() < end {
            let wanted =
                (end - self.bytes.len()).next_multiple_of(align as usize).clamp(FIRST_READ_BYTES, MAX_BYTES);
            let range = (
                self.start + self.bytes.len() as u32,
                wanted.min(self.bytes_max() - self.bytes.len()) as u32,
            );
            let cipher = (self.segments.cipher(), self.segment);
            let pool = BufPool::on_heap(PoolPlan { limits: [1; 5] });
            self.has_gaps |=
                read_skipping_bad_sectors(self.chunk, cipher, &pool, range, align, &mut self.bytes).await?
                    > 0;
        }
        Ok(&self.bytes[at..end])
    }
}
