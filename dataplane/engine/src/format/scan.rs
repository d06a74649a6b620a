//! Verifies a chunk from its own bytes alone, including data that is no longer live.

use ashlar_codec::crc32c;

use crate::format::batch::{self, HEADER_BYTES, Item, ItemKind};
use crate::format::checkpoint::Checkpoint;
use crate::format::record::{Extent, Record, RecordError, decode_header, verify_payload};
use crate::format::relocation_index;
use crate::ids::{ChunkId, GRANULE_BYTES, SegmentKind};

/// A corrupt range of a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptRange {
    /// The offset in the chunk, in bytes.
    pub byte: u32,
    /// The volume's number in the lane, if known.
    pub volume: Option<u32>,
    /// The block number in the volume, if a block is affected.
    pub block: Option<u64>,
    /// A description of the corruption.
    pub what: String,
}

impl CorruptRange {
    fn at(byte: usize, what: impl Into<String>) -> Self {
        Self { byte: byte as u32, volume: None, block: None, what: what.into() }
    }
}

/// The result of scanning a chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanResult {
    /// Number of intact records, batches or checkpoints.
    pub intact: u64,
    /// Number of blocks and pages in them.
    pub items: u64,
    /// The corruption found.
    pub corrupt: Vec<CorruptRange>,
    /// Byte offset of an invalid tail, which is either corrupt or an unacknowledged append torn by a crash.
    pub torn: Option<u32>,
}

/// Verifies chunk `id`. `bytes` is the chunk up to its sealed length, or up to its capacity if it is
/// unsealed. `align` is the store's alignment in bytes.
///
/// In an unsealed chunk, only provably acknowledged data is reported as corrupt, because a crash may leave
/// any part of the appends in flight.
#[must_use]
pub fn scan(id: ChunkId, is_sealed: bool, align: usize, bytes: &[u8]) -> ScanResult {
    match id.kind {
        SegmentKind::Log => log(id, is_sealed, align, bytes),
        SegmentKind::Map | SegmentKind::Relocated => batches(id, is_sealed, align, bytes),
        SegmentKind::Checkpoint => checkpoints(id, is_sealed, align, bytes),
        // Its checksum is in the lane's checkpoint.
        SegmentKind::Shard => ScanResult::default(),
    }
}

/// Decodes the record at offset `at` of chunk `id`.
pub(crate) fn record_at(id: ChunkId, bytes: &[u8], at: usize) -> Result<Record<'_>, RecordError> {
    let record = decode_header(&bytes[at..])?;
    let belongs = record.header.lane == id.lane && record.header.segment == id.segment;
    let total = record.total_bytes();
    match belongs {
        false => Err(RecordError::Magic),
        true if total > bytes.len() - at => Err(RecordError::Short { need: total }),
        true => Ok(record),
    }
}

fn log(id: ChunkId, is_sealed: bool, align: usize, bytes: &[u8]) -> ScanResult {
    let mut found = ScanResult::default();
    // Flaws with their record's sequence number, and the sequence number below which all records were
    // acknowledged.
    let (mut corrupt, mut acknowledged) = (Vec::new(), 0);
    let (mut at, mut last, mut previous) = (0, None, None);
    while at + align <= bytes.len() {
        match record_at(id, bytes, at) {
            Ok(record) => {
                let sequence = record.header.sequence;
                let is_linked = record.follows(previous);
                if !is_linked {
                    corrupt.push((
                        sequence,
                        CorruptRange::at(at, "the record does not follow the one before it"),
                    ));
                }
                previous = is_linked.then_some(record.crc);
                acknowledged = record.acknowledged_below().max(acknowledged);
                found.intact += 1;
                found.items += payload(&record, &bytes[at..], at, |range| corrupt.push((sequence, range)));
                at += record.total_bytes();
                last = Some(sequence);
                if record.next().is_some() && !is_sealed {
                    break;
                }
            }
            Err(error) => {
                previous = None;
                let follows = |next: &usize| {
                    let record = record_at(id, bytes, *next);
                    record.is_ok_and(|record| last.is_none_or(|last| record.header.sequence > last))
                };
                let next = (at + align..bytes.len()).step_by(align).find(follows);
                if next.is_none() && !is_sealed {
                    break;
                }
                let end = next.unwrap_or(bytes.len());
                let what = format!("no valid record before byte {end}: {error}");
                corrupt.push((last.map_or(0, |last| last + 1), CorruptRange::at(at, what)));
                at = end;
            }
        }
    }
    corrupt.retain(|(sequence, _)| is_sealed || *sequence < acknowledged);
    found.corrupt = corrupt.into_iter().map(|(_, range)| range).collect();
    found
}

/// Verifies a record's payload. Returns its number of blocks.
fn payload(record: &Record<'_>, bytes: &[u8], at: usize, mut range: impl FnMut(CorruptRange)) -> u64 {
    let (mut checksums, mut blocks, mut has_mismatch) = (Vec::new(), 0, false);
    record.for_each(&mut checksums, |extent, offset| {
        let Extent::Data { volume, first, checksums } = extent else { return };
        let mut offset = offset;
        for (block, checksum) in (first..).zip(checksums) {
            let end = offset + usize::from(checksum.granules) * GRANULE_BYTES;
            blocks += 1;
            if crc32c(&bytes[offset..end]) != checksum.crc {
                has_mismatch = true;
                let what = "block checksum mismatch".into();
                let byte = (at + offset) as u32;
                range(CorruptRange { byte, volume: Some(volume), block: Some(block), what });
            }
            offset = end;
        }
    });
    if !has_mismatch && let Err(error) = verify_payload(record, bytes) {
        range(CorruptRange::at(at, error.to_string()));
    }
    blocks
}

/// Decodes the batch at offset `at` of chunk `id`. Returns its padded length in bytes and its items.
pub(crate) fn batch_at(id: ChunkId, bytes: &[u8], at: usize, align: usize) -> Option<(usize, Vec<Item>)> {
    let bytes = bytes.get(at..)?;
    let header = batch::peek(bytes)?;
    let belongs = header.lane == id.lane && header.segment == id.segment;
    let items = batch::decode(&bytes[..HEADER_BYTES], bytes.get(header.items_at()..)?)?;
    let total = header.bytes().next_multiple_of(align);
    (belongs && header.belongs_at(at, &items) && total <= bytes.len()).then_some((total, items))
}

fn batches(id: ChunkId, is_sealed: bool, align: usize, bytes: &[u8]) -> ScanResult {
    let mut found = ScanResult::default();
    let mut at = 0;
    while at + align <= bytes.len() {
        if let Some((total, items)) = batch_at(id, bytes, at, align) {
            found.intact += 1;
            found.items += items.len() as u64;
            found.corrupt.extend(items.iter().filter_map(|item| verify_item(item, bytes)));
            if items.is_empty()
                && relocation_index::sources(&bytes[at..at + total], id.lane, id.segment).is_none()
            {
                found.corrupt.push(CorruptRange::at(at, "the relocation index is corrupt"));
            }
            at += total;
            continue;
        }
        let mut later = (at + align..bytes.len()).step_by(align);
        let next = later.find(|next| batch_at(id, bytes, *next, align).is_some());
        if next.is_none() && !is_sealed {
            break;
        }
        let end = next.unwrap_or(bytes.len());
        found.corrupt.push(CorruptRange::at(at, format!("no valid batch before byte {end}")));
        at = end;
    }
    if !is_sealed {
        // Several batches are in flight at once, and none records which were acknowledged. Live data is
        // verified through the maps instead.
        found.corrupt.clear();
    }
    found
}

fn verify_item(item: &Item, bytes: &[u8]) -> Option<CorruptRange> {
    let start = item.position as usize * GRANULE_BYTES;
    let stored = bytes.get(start..start + usize::from(item.granules) * GRANULE_BYTES);
    if stored.is_some_and(|stored| crc32c(stored) == item.crc) {
        return None;
    }
    let (what, block) = match item.kind {
        ItemKind::Block => ("block checksum mismatch".to_owned(), Some(item.block)),
        ItemKind::Page(level) => {
            (format!("map page checksum mismatch (level {level}, first block {})", item.block), None)
        }
    };
    Some(CorruptRange { byte: start as u32, volume: Some(item.volume), block, what })
}

/// Decodes the checkpoint at offset `at` of chunk `id`. Returns its padded length in bytes, and its state if
/// it is intact. Returns `None` if no checkpoint starts there.
pub(crate) fn checkpoint_at(
    id: ChunkId,
    bytes: &[u8],
    at: usize,
    align: usize,
) -> Option<(usize, Option<Checkpoint>)> {
    let bytes = bytes.get(at..)?;
    let total = Checkpoint::length(bytes)?.next_multiple_of(align);
    match Checkpoint::decode(bytes) {
        // Left over from an earlier use of the slot.
        Some(state) if state.lane != id.lane || state.segment != id.segment => None,
        state => Some((total, state)),
    }
}

fn checkpoints(id: ChunkId, is_sealed: bool, align: usize, bytes: &[u8]) -> ScanResult {
    let mut found = ScanResult::default();
    let (mut at, mut newest) = (0, 0);
    while at + align <= bytes.len() {
        let state = checkpoint_at(id, bytes, at, align);
        if let Some((total, Some(state))) = &state {
            found.intact += 1;
            newest = state.sequence;
            at += total;
            continue;
        }
        let follows = |next: &usize| {
            let state = checkpoint_at(id, bytes, *next, align).and_then(|(_, state)| state);
            state.is_some_and(|state| state.sequence > newest)
        };
        let next = (at + align..bytes.len()).step_by(align).find(follows);
        if next.is_none() && !is_sealed {
            // Stale slot contents can resemble anything, so only a checkpoint at the next offset counts as
            // torn.
            found.torn = state.map(|_| at as u32);
            break;
        }
        let end = next.unwrap_or(bytes.len());
        found.corrupt.push(CorruptRange::at(at, format!("no valid checkpoint before byte {end}")));
        at = end;
    }
    found
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::format::record::MAGIC;
    use crate::format::relocation_index::RelocationIndex;
    use crate::ids::{LaneId, LaneKey, SegmentId};

    #[test]
    fn corrupt_relocation_index_is_detected() {
        let (lane, segment) = (LaneId { key: LaneKey(1), index: 0 }, SegmentId(1));
        let id = ChunkId { lane, segment, kind: SegmentKind::Relocated, replica_index: 0 };
        let mut bytes =
            RelocationIndex::default().encode(lane, segment, 512, 512).expect("an empty index fits");
        for (at, intact) in [(200, true), (0, false)] {
            assert_eq!(scan(id, true, 512, &bytes).corrupt.len(), 0);
            bytes[at] ^= 1;
            let found = scan(id, true, 512, &bytes);
            assert_eq!((found.corrupt.len(), found.intact), (1, u64::from(intact)), "byte {at}");
            bytes[at] ^= 1;
        }
    }

    proptest! {
        #[test]
        fn scan_handles_arbitrary_bytes(
            mut bytes in proptest::collection::vec(any::<u8>(), 0..4096),
            kind in 1_u8..=4,
            sealed: bool,
            begins: bool,
        ) {
            if begins && bytes.len() >= 8 {
                bytes[..8].copy_from_slice(&MAGIC);
            }
            let kind = SegmentKind::from_code(kind).unwrap();
            let lane = LaneId { key: LaneKey(1), index: 0 };
            let id = ChunkId { lane, segment: SegmentId(1), kind, replica_index: 0 };
            let found = scan(id, sealed, 512, &bytes);
            prop_assert_eq!(found.intact, 0);
            // A sealed chunk must be valid throughout, whereas the end of an open one is unknown.
            prop_assert_eq!(!found.corrupt.is_empty(), sealed && bytes.len() >= 512);
        }
    }
}
