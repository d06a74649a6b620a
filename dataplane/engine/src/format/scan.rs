//! Verifies a chunk from its own bytes alone, including data that is no longer live.

use crate::format::batch::{self, Item, ItemKind};
use crate::format::checkpoint::Checkpoint;
use crate::format::record::{Extent, Record, RecordError, decode_header, verify_payload};
use crate::format::relocation_index;
use crate::ids::{ChecksumSeed, GRANULE_BYTES, SegmentKind, SegmentSecret};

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

/// Verifies a chunk of the segment with `secret`. `bytes` is the chunk up to its sealed length, or up to its capacity if it is
/// unsealed. `align` is the store's alignment in bytes.
///
/// In an unsealed chunk, only provably acknowledged data is reported as corrupt, because a crash may leave
/// any part of the appends in flight.
#[must_use]
pub fn scan(
    kind: SegmentKind,
    secret: SegmentSecret,
    is_sealed: bool,
    align: usize,
    bytes: &[u8],
) -> ScanResult {
    match kind {
        SegmentKind::Log => log(secret, is_sealed, align, bytes),
        SegmentKind::Map | SegmentKind::Relocated => batches(secret, is_sealed, align, bytes),
        SegmentKind::Checkpoint => checkpoints(secret, is_sealed, align, bytes),
        // Its checksum is in the lane's checkpoint.
        SegmentKind::Shard => ScanResult::default(),
    }
}

/// Decodes the record at offset `at` of the segment with `secret`.
pub(crate) fn record_at(secret: SegmentSecret, bytes: &[u8], at: usize) -> Result<Record<'_>, RecordError> {
    let record = decode_header(&bytes[at..], secret.at(at as u32))?;
    let total = record.total_bytes();
    if total > bytes.len() - at { Err(RecordError::Short { need: total }) } else { Ok(record) }
}

fn log(secret: SegmentSecret, is_sealed: bool, align: usize, bytes: &[u8]) -> ScanResult {
    let mut found = ScanResult::default();
    // Flaws with their record's sequence number, and the sequence number below which all records were
    // acknowledged.
    let mut corrupt = Vec::new();
    let mut acknowledged = 0;
    let mut at = 0;
    let mut last = None;
    while at + align <= bytes.len() {
        match record_at(secret, bytes, at) {
            Ok(record) => {
                let sequence = record.header.sequence;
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
                let follows = |next: &usize| {
                    let record = record_at(secret, bytes, *next);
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
    let mut checksums = Vec::new();
    let mut blocks = 0;
    let mut has_mismatch = false;
    record.for_each(&mut checksums, |extent, offset| {
        let Extent::Data { volume, first, checksums } = extent else { return };
        let mut offset = offset;
        for (block, checksum) in (first..).zip(checksums) {
            let end = offset + usize::from(checksum.granules) * GRANULE_BYTES;
            blocks += 1;
            if record.checksum_seed().checksum(&bytes[offset..end]) != checksum.value {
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

/// Decodes the batch at offset `at` of the segment with `secret`. Returns its padded length in bytes and its items.
pub(crate) fn batch_at(
    secret: SegmentSecret,
    bytes: &[u8],
    at: usize,
    align: usize,
) -> Option<(usize, Vec<Item>)> {
    let bytes = bytes.get(at..)?;
    let (header, items) = batch::decode(bytes, secret.at(at as u32))?;
    let total = header.bytes().next_multiple_of(align);
    (total <= bytes.len()).then_some((total, items))
}

fn batches(secret: SegmentSecret, is_sealed: bool, align: usize, bytes: &[u8]) -> ScanResult {
    let mut found = ScanResult::default();
    let mut at = 0;
    while at + align <= bytes.len() {
        if let Some((total, items)) = batch_at(secret, bytes, at, align) {
            found.intact += 1;
            found.items += items.len() as u64;
            found
                .corrupt
                .extend(items.iter().filter_map(|item| verify_item(secret.checksum_seed(), item, bytes)));
            if items.is_empty()
                && relocation_index::sources(&bytes[at..at + total], secret, (at + total) as u32).is_none()
            {
                found.corrupt.push(CorruptRange::at(at, "the relocation index is corrupt"));
            }
            at += total;
            continue;
        }
        let mut later = (at + align..bytes.len()).step_by(align);
        let next = later.find(|next| batch_at(secret, bytes, *next, align).is_some());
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

fn verify_item(seed: ChecksumSeed, item: &Item, bytes: &[u8]) -> Option<CorruptRange> {
    let start = item.position as usize * GRANULE_BYTES;
    let stored = bytes.get(start..start + usize::from(item.granules) * GRANULE_BYTES);
    if stored.is_some_and(|stored| seed.checksum(stored) == item.checksum) {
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

/// Decodes the checkpoint at offset `at` of the segment with `secret`. Returns its padded length in bytes, and its state if
/// it is intact. Returns `None` if no checkpoint starts there.
pub(crate) fn checkpoint_at(
    secret: SegmentSecret,
    bytes: &[u8],
    at: usize,
    align: usize,
) -> Option<(usize, Option<Checkpoint>)> {
    let bytes = bytes.get(at..)?;
    if !Checkpoint::is_marked(bytes, secret) {
        // Left over from an earlier use of the slot.
        return None;
    }
    let total = Checkpoint::length(bytes)?.next_multiple_of(align);
    let original = Checkpoint::decode(bytes, secret.at(at as u32));
    // A duplicate has the same bytes as its original, which it follows directly.
    let duplicate = || {
        let original_at = at.checked_sub(total)?;
        Checkpoint::decode(bytes, secret.at(original_at as u32)).filter(|state| state.has_duplicate)
    };
    Some((total, original.or_else(duplicate)))
}

fn checkpoints(secret: SegmentSecret, is_sealed: bool, align: usize, bytes: &[u8]) -> ScanResult {
    let mut found = ScanResult::default();
    let mut at = 0;
    let mut newest = 0;
    while at + align <= bytes.len() {
        let state = checkpoint_at(secret, bytes, at, align);
        if let Some((total, Some(state))) = &state {
            found.intact += 1;
            newest = state.sequence;
            at += total;
            continue;
        }
        let follows = |next: &usize| {
            let state = checkpoint_at(secret, bytes, *next, align).and_then(|(_, state)| state);
            state.is_some_and(|state| state.sequence > newest)
        };
        let next = (at + align..bytes.len()).step_by(align).find(follows);
        if next.is_none() && !is_sealed {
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
    use crate::format::checkpoint::tests::{SECRET, sample};
    use crate::format::record::MAGIC;
    use crate::format::relocation_index::RelocationIndex;

    #[test]
    fn corrupt_relocation_index_is_detected() {
        let mut bytes =
            RelocationIndex::default().encode(SECRET.at(0), 512, 512).expect("an empty index fits");
        for (at, intact) in [(200, true), (0, false)] {
            assert_eq!(scan(SegmentKind::Relocated, SECRET, true, 512, &bytes).corrupt.len(), 0);
            bytes[at] ^= 1;
            let found = scan(SegmentKind::Relocated, SECRET, true, 512, &bytes);
            assert_eq!((found.corrupt.len(), found.intact), (1, u64::from(intact)), "byte {at}");
            bytes[at] ^= 1;
        }
    }

    /// Asserts that two structures are valid in the order of their offsets, and that either is corrupt in place of the other.
    fn assert_bound_to_offsets(kind: SegmentKind, encode_at: impl Fn(u32) -> Vec<u8>) {
        let [first, second] = [0, 1024].map(|offset| {
            let mut bytes = encode_at(offset);
            bytes.resize(1024, 0);
            bytes
        });
        let corrupt_at = |parts: [&[u8]; 2]| {
            let found = scan(kind, SECRET, true, 1024, &parts.concat());
            found.corrupt.iter().map(|range| range.byte).collect::<Vec<_>>()
        };
        assert!(corrupt_at([&first, &second]).is_empty());
        assert_eq!(corrupt_at([&first, &first]), [1024]);
        assert_eq!(corrupt_at([&second, &second]), [0]);
    }

    #[test]
    fn a_checkpoint_at_another_offset_of_its_segment_is_detected() {
        assert_bound_to_offsets(SegmentKind::Checkpoint, |offset| {
            Checkpoint { offset, has_duplicate: false, ..sample() }.encode(SECRET)
        });
    }

    #[test]
    fn a_relocation_index_at_another_offset_of_its_segment_is_detected() {
        assert_bound_to_offsets(SegmentKind::Relocated, |offset| {
            RelocationIndex::default().encode(SECRET.at(offset), 1024, 1024).expect("an empty index fits")
        });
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
            let found = scan(kind, SECRET, sealed, 512, &bytes);
            prop_assert_eq!(found.intact, 0);
            // A sealed chunk must be valid throughout, whereas the end of an open one is unknown.
            prop_assert_eq!(!found.corrupt.is_empty(), sealed && bytes.len() >= 512);
        }
    }
}
