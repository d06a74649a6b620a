//! The relocation index: a compact footer that lists the data compaction moved into a segment.
//!
//! A read needs the new location of relocated data. The batches record it with 40 bytes per block,
//! spread over 16 places in a segment; the index has the same information in 2 to 3 bytes per block and takes
//! one read. The lane falls back to the batches if the index is missing, because the segment was not finished
//! or its contents are too fragmented.
//!
//! To a batch scanner the index is a batch without items whose payload ends the segment. `FORMATS.md`
//! specifies its fields.

use std::collections::BTreeMap;

use ashlar_codec::{crc32c, crc32c_append};

use crate::format::batch::{self, HEADER_BYTES, Header, Item};
use crate::format::translation::{Run, Runs};
use crate::format::wire::{Reader, Writer};
use crate::ids::{LaneId, SegmentId};

const MAGIC: [u8; 8] = *b"ASHLarr\n";
const END_BYTES: usize = 16;

/// Maximum number of items indexed per segment, which bounds memory use. Beyond it no index is written.
const ITEMS_INDEXED_MAX: usize = 1 << 14;

/// Returns the bytes reserved for the index in a segment: 1/512 of `segment_bytes`, rounded up to
/// `align_bytes`.
#[must_use]
pub const fn bytes_max(segment_bytes: u32, align_bytes: usize) -> usize {
    (segment_bytes as usize / 512).next_multiple_of(align_bytes)
}

/// The relocations into a segment so far, in order. Of two for the same source position, the later wins.
#[derive(Default)]
pub struct RelocationIndex(Vec<(SegmentId, Run)>);

impl RelocationIndex {
    /// Records that `item` is now stored in segment `target`.
    pub fn push(&mut self, target: SegmentId, item: &Item) {
        if self.0.len() <= ITEMS_INDEXED_MAX {
            self.0.push(relocation_of(target, item));
        }
    }

    /// Encodes the index as a batch padded to a multiple of `align_bytes`. Returns `None` if there are too
    /// many items or the batch would exceed `bytes_max` bytes.
    #[must_use]
    pub fn encode(
        self,
        lane: LaneId,
        target: SegmentId,
        bytes_max: usize,
        align_bytes: usize,
    ) -> Option<Vec<u8>> {
        if self.0.len() > ITEMS_INDEXED_MAX {
            return None;
        }
        encode(&by_source(self.0), lane, target, bytes_max, align_bytes)
    }
}

/// Encodes the index of `target`, which has the runs of each of `sources`, like [`RelocationIndex::encode`].
#[must_use]
pub fn encode(
    sources: &[(SegmentId, Runs)],
    lane: LaneId,
    target: SegmentId,
    bytes_max: usize,
    align_bytes: usize,
) -> Option<Vec<u8>> {
    let mut out = Writer(vec![0; HEADER_BYTES]);
    out.u32(sources.len() as u32);
    for (source, runs) in sources {
        runs.put(out.u32(source.0));
    }
    let len = (out.0.len() + END_BYTES).next_multiple_of(align_bytes);
    if len > bytes_max {
        return None;
    }
    out.0.resize(len - END_BYTES, 0);
    let payload_bytes = (len - HEADER_BYTES) as u32;
    out.u32(payload_bytes);
    let crc = crc32c(&out.0[HEADER_BYTES..]);
    out.u32(crc).bytes(&MAGIC);
    out.0[..HEADER_BYTES].copy_from_slice(&batch_header(lane, target, payload_bytes));
    Some(out.0)
}

/// Encodes the header of the batch that holds the index of `target`.
fn batch_header(lane: LaneId, target: SegmentId, payload_bytes: u32) -> [u8; HEADER_BYTES] {
    let header = Header { lane, segment: target, items: 0, lead_bytes: HEADER_BYTES as u32, payload_bytes };
    batch::encode(&header, &[]).0
}

/// Returns the source segment of `item`, and the run that maps it to its position in `target`.
#[must_use]
pub fn relocation_of(target: SegmentId, item: &Item) -> (SegmentId, Run) {
    let (from, granules) = (item.address.position, u32::from(item.granules));
    (item.address.segment, Run { from, granules, target, to: item.position })
}

/// Groups relocations by source segment. Of two for the same source position, the later wins.
#[must_use]
pub fn by_source(moved: Vec<(SegmentId, Run)>) -> Vec<(SegmentId, Runs)> {
    let mut sources = BTreeMap::<_, Vec<_>>::new();
    moved.into_iter().for_each(|(source, run)| sources.entry(source).or_default().push(run));
    sources.into_iter().map(|(source, runs)| (source, Runs::new(runs))).collect()
}

/// Decodes the index in `tail`, the last bytes of segment `target`, into the runs of each source segment.
/// Returns `None` if the index is absent, corrupt or of another segment.
#[must_use]
pub fn decode(tail: &[u8], lane: LaneId, target: SegmentId) -> Option<Vec<(SegmentId, Runs)>> {
    let (rest, end) = tail.split_last_chunk::<END_BYTES>()?;
    let mut end = Reader(end);
    let (payload_bytes, crc, magic) = (end.u32()?, end.u32()?, end.array()?);
    let start = tail.len().checked_sub(payload_bytes as usize)?;
    let stored = rest.get(start..)?;
    if magic != MAGIC || crc32c_append(crc32c(stored), &payload_bytes.to_le_bytes()) != crc {
        return None;
    }
    // A lost or misdirected write can leave the intact index of another segment here.
    if !rest[..start].ends_with(&batch_header(lane, target, payload_bytes)) {
        return None;
    }
    let mut fields = Reader(stored);
    let sources = fields.count(4)?;
    (0..sources).map(|_| Some((SegmentId(fields.u32()?), Runs::read(&mut fields, target)?))).collect()
}

/// Returns the source segments in the index in `tail`, the last bytes of segment `target`, with the granules
/// relocated from each. Returns `None` if the index is absent, corrupt or of another segment.
#[must_use]
pub fn sources(tail: &[u8], lane: LaneId, target: SegmentId) -> Option<Vec<(SegmentId, u32)>> {
    let granules = |runs: Runs| runs.targets().iter().map(|(_, granules)| granules).sum();
    Some(decode(tail, lane, target)?.into_iter().map(|(source, runs)| (source, granules(runs))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::batch::ItemKind;
    use crate::ids::Birth;
    use crate::ids::LaneKey;
    use crate::map::Address;
    use proptest::prelude::*;

    const LANE: LaneId = LaneId { key: LaneKey(7), index: 1 };
    const TARGET: SegmentId = SegmentId(90);

    /// Builds items for `blocks` as if they had been relocated in sequence.
    fn items(blocks: &[(u32, u32, u8)]) -> Vec<Item> {
        let mut position = 8;
        let item = |&(segment, from, granules): &(u32, u32, u8)| {
            let address = Address { segment: SegmentId(segment), position: from * 64 };
            let item = Item {
                kind: ItemKind::Block,
                volume: 1,
                block: 0,
                granules,
                crc: 0,
                birth: Birth(1),
                address,
                position,
            };
            position += u32::from(granules);
            item
        };
        blocks.iter().map(item).collect()
    }

    fn encoded(items: &[Item]) -> Option<Vec<u8>> {
        let mut index = RelocationIndex::default();
        items.iter().for_each(|item| index.push(TARGET, item));
        index.encode(LANE, TARGET, 8192, 512)
    }

    proptest! {
        #[test]
        fn the_index_matches_the_batches(
            blocks in proptest::collection::vec((1u32..6, 0u32..400, 1u8..=64), 0..300),
            before in 0usize..600,
        ) {
            let items = items(&blocks);
            let bytes = encoded(&items).expect("the index fits");
            prop_assert_eq!(batch::peek(&bytes).map(|header| header.bytes()), Some(bytes.len()));
            let mut tail = vec![0xA5; before];
            tail.extend(&bytes);
            let decoded = decode(&tail, LANE, TARGET).expect("the index is valid");
            let mut sources = BTreeMap::<_, Vec<_>>::new();
            for item in &items {
                let (from, granules) = (item.address.position, u32::from(item.granules));
                let run = Run { from, granules, target: TARGET, to: item.position };
                sources.entry(item.address.segment).or_default().push(run);
            }
            let expected: Vec<_> =
                sources.into_iter().map(|(source, runs)| (source, Runs::new(runs))).collect();
            prop_assert_eq!(decoded, expected);
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(mut bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&bytes, LANE, TARGET);
            // Add a valid header and trailer, so that the payload gets parsed.
            let payload_bytes = (bytes.len() + END_BYTES) as u32;
            bytes.extend(payload_bytes.to_le_bytes());
            bytes.extend(crc32c(&bytes).to_le_bytes());
            bytes.extend(MAGIC);
            let bytes = [&batch_header(LANE, TARGET, payload_bytes)[..], &bytes[..]].concat();
            for (_, runs) in decode(&bytes, LANE, TARGET).into_iter().flatten() {
                let _ = (runs.translate(77), runs.targets());
            }
        }
    }

    #[test]
    fn decoding_detects_every_changed_byte() {
        let mut bytes = encoded(&items(&[(1, 0, 64), (1, 1, 64), (2, 5, 3)])).expect("the index fits");
        for at in 0..bytes.len() {
            bytes[at] ^= 0x20;
            assert_eq!(decode(&bytes, LANE, TARGET), None, "byte {at}");
            bytes[at] ^= 0x20;
        }
    }

    #[test]
    fn the_index_of_another_segment_is_rejected() {
        let bytes = encoded(&items(&[(1, 0, 64)])).expect("the index fits");
        assert!(decode(&bytes, LANE, TARGET).is_some());
        assert_eq!(decode(&bytes, LANE, SegmentId(91)), None);
        assert_eq!(decode(&bytes, LaneId { key: LaneKey(8), ..LANE }, TARGET), None);
        assert_eq!(decode(&bytes, LaneId { index: 2, ..LANE }, TARGET), None);
    }

    #[test]
    fn an_oversized_index_is_omitted() {
        let apart: Vec<_> = (0..4000).map(|nth| (nth, 0, 1)).collect();
        assert_eq!(encoded(&items(&apart)), None);
        let many: Vec<_> = (0..=ITEMS_INDEXED_MAX as u32 + 1).map(|nth| (1, nth, 64)).collect();
        assert_eq!(encoded(&items(&many)), None);
    }
}
