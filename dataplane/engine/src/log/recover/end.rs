//! Tells the end of an open run from damage to its acknowledged records, and finds the copy of a damaged header.

use std::ops::Range;

use ashlar_env::buf::{MAX_BYTES, PoolPlan};
use ashlar_env::join::join;
use ashlar_env::{BufPool, DiskError};

use super::RecoverError;
use super::scan::{Chain, Scan};
use crate::chunks::{Chunk, ChunkStat, Chunks, StoreError};
use crate::format::lane_record::Run;
use crate::format::record::{FIXED_BYTES, HEADER_BYTES_MAX, HEADERS_BYTES_MAX, Record, decode_header};
use crate::ids::SegmentKind;
use crate::salvage::read_skipping_bad_sectors;
use crate::segment::{Replica, Segments};
use crate::stripe::is_outage;

/// The distance, in bytes, that is searched after the end if several replicas agree on it.
/// It covers the largest record and the header of the next one.
const AGREED_SEARCH_BYTES: u32 = 2 * MAX_BYTES as u32;

/// Maximum number of concurrent searches.
const CONCURRENT_SEARCHES: usize = 8;

/// The size of the reads of a search, in bytes. Each recovery takes fresh memory for them, which costs more than the I/O.
const SEARCH_STEP_BYTES: u32 = 256 << 10;

/// The bytes of a chunk that have the header of its first record.
const FIRST_HEADER: Range<u32> = 0..HEADER_BYTES_MAX as u32;

/// Fails unless the open `run` may end at `end`, where `scan` has found no record. `has_all` is true if the scan has read all
/// replicas of the run at `end`.
pub(super) async fn check_end<C: Chunks>(
    segments: &Segments<C>,
    run: &Run,
    scan: &Scan<C::Chunk>,
    end: &Chain,
    has_all: bool,
) -> Result<(), RecoverError> {
    let segment = end.segment;
    let corrupt = RecoverError::Corrupt { segment, at: end.offset, length: end.offset };
    let unproven =
        if segments.is_replicated() { RecoverError::Interrupted { segment } } else { corrupt.clone() };
    // An unreadable sector may hide a record, which an absent replica may have intact.
    if !scan.is_end_proven(end).await || (!has_all && may_have_written_beyond(segments, end).await) {
        return Err(unproven);
    }
    let mut is_searched = false;
    for chunks in list_from(segments, run, end).await.chunks(CONCURRENT_SEARCHES) {
        let results = join(chunks.iter().map(|chunk| proves_loss(segments, chunk, end))).await;
        // Without a second replica, nothing else shows what a failing device has.
        if results.iter().any(|result| *result.as_ref().unwrap_or(&!segments.is_replicated())) {
            return Err(corrupt);
        }
        is_searched |= chunks.iter().zip(results).any(|((store_number, stat), result)| {
            result.is_ok()
                && stat.id.segment == segment
                && segments.store_set(segment).contains(*store_number)
        });
    }
    // A search that has failed on every replica has found no record, but proves nothing.
    if is_searched { Ok(()) } else { Err(unproven) }
}

/// Returns the chunks that may have records after the missing one at `end` of `run`. If that is a *next* record, they are in
/// a segment that nothing else names.
async fn list_from<C: Chunks>(segments: &Segments<C>, run: &Run, end: &Chain) -> Vec<(u8, ChunkStat)> {
    let may_continue = |_, stat: &ChunkStat| {
        let is_later = stat.id.segment > end.segment && !end.planted.ignore_next_segment();
        stat.id.kind == SegmentKind::Log
            && (stat.id.segment == end.segment || is_later)
            && stat.epoch >= run.epoch
    };
    segments.list(may_continue).await
}

/// Returns the header of the missing record at `end` of `run`, from its copy in the next record. That record is later in the
/// same segment, or the first of another. Returns `None` if the missing record may be torn: unless it `is_complete`, a
/// later record must show that it was acknowledged.
pub(super) async fn find_header_copy<C: Chunks>(
    segments: &Segments<C>,
    run: &Run,
    end: &Chain,
    mut is_complete: bool,
) -> Option<Vec<u8>> {
    let key = segments.secret(end.segment)?.at(end.offset);
    let mut header = None;
    for chunk in list_from(segments, run, end).await {
        let is_same = chunk.1.id.segment == end.segment;
        let range = if is_same { end.offset..end.limit } else { 0..HEADERS_BYTES_MAX as u32 };
        let mut each = |_, record: &Record<'_>| {
            is_complete |= record.acknowledged_below() > end.sequence;
            header = header.take().or_else(|| Some(record.previous_header(key)?.encoded().to_vec()));
        };
        // Another replica may be readable.
        let _ = search_headers(segments, &chunk, range, &mut each).await;
        if is_complete && header.is_some() {
            return header;
        }
    }
    None
}

/// Returns true if the store of a replica remembers that it has written beyond `end`. The record there then looks torn,
/// but is damaged, and may have been acknowledged. Also returns true if no store answers.
async fn may_have_written_beyond<C: Chunks>(segments: &Segments<C>, end: &Chain) -> bool {
    let probe = async |replica: Replica<C::Chunk>| {
        segments.with_timeout(replica.chunk.append(segments.epoch(), end.offset, &[])).await
    };
    let answers = join(segments.replicas(end.segment).into_iter().map(probe)).await;
    answers.iter().any(|answer| matches!(answer, Err(StoreError::NotAtEnd { .. })))
        || answers.iter().all(|answer| answer.as_ref().is_err_and(is_outage))
}

/// Returns true if `chunk` has a record that was sent after the record at `end` had been acknowledged.
///
/// # Errors
/// The store has failed before such a record was found.
async fn proves_loss<C: Chunks>(
    segments: &Segments<C>,
    chunk: &(u8, ChunkStat),
    end: &Chain,
) -> Result<bool, StoreError> {
    let is_last = chunk.1.id.segment == end.segment;
    let range = match segments.store_set(end.segment).len() {
        _ if !is_last => FIRST_HEADER,
        1 => end.offset..end.limit,
        _ => end.offset..end.offset.saturating_add(AGREED_SEARCH_BYTES),
    };
    let mut is_proven = false;
    let mut each = |_, record: &Record<'_>| is_proven |= record.acknowledged_below() > end.sequence;
    let searched = search_headers(segments, chunk, range, &mut each).await;
    match searched {
        _ if is_proven => Ok(true),
        // The scan has just read the start of this range, so the whole disk has begun to fail.
        Ok(false) if is_last => {
            Err(DiskError::Medium("no sector after the end of the log is readable".into()).into())
        }
        searched => searched.map(|_| false),
    }
}

/// Calls `each` with the offset and the header of every record within the bytes `range` of a chunk, whatever damage lies
/// between them. Returns false if the range has sectors, and none of them is readable.
///
/// # Errors
/// Any error of the chunk's store, other than unreadable sectors.
pub(super) async fn search_headers<C: Chunks>(
    segments: &Segments<C>,
    (store_number, stat): &(u8, ChunkStat),
    range: Range<u32>,
    each: &mut dyn FnMut(u32, &Record<'_>),
) -> Result<bool, StoreError> {
    let chunk = segments.store(*store_number).open(stat.id).ok_or(StoreError::NotFound)?;
    let align = segments.align_bytes();
    let end = range.end.min(stat.sealed.map_or(segments.segment_bytes(), |seal| seal.length));
    let pool = BufPool::on_heap(PoolPlan { limits: [1; 5] });
    let cipher = (segments.cipher(), stat.id.segment);
    let mut bytes = Vec::new();
    let mut bytes_start = range.start;
    let mut is_readable = range.start >= end;
    for at in (range.start..end).step_by(SEARCH_STEP_BYTES as usize) {
        let length = SEARCH_STEP_BYTES.min(end - at);
        let unreadable_bytes =
            read_skipping_bad_sectors(&chunk, cipher, &pool, (at, length), align, &mut bytes).await?;
        is_readable |= unreadable_bytes < length;
        // A header may end in the next read.
        let searched =
            bytes.len().saturating_sub(if at + length < end { HEADERS_BYTES_MAX } else { FIXED_BYTES });
        for from in (0..searched).step_by(align as usize) {
            // Hosts have written most of these bytes, in this segment or in an earlier use of its slot. Only the tag
            // tells a record from their imitation of one.
            let offset = bytes_start + from as u32;
            if let Ok(record) = decode_header(&bytes[from..], chunk.secret().at(offset)) {
                each(offset, &record);
            }
        }
        bytes.drain(..searched);
        bytes_start += searched as u32;
    }
    Ok(is_readable)
}
