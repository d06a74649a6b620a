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

use crate::format::batch::{self, HEADER_BYTES, Header, Item};
use crate::format::translation::{Run, Runs};
use crate::format::wire::{Reader, SEGMENT_ID_BYTES, Writer};
use crate::ids::{SegmentId, SegmentSecret, TagKey};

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

    /// Encodes the index as a batch for the place of `key`, padded to a multiple of `align_bytes`. Returns `None` if there are too
    /// many items or the batch would exceed `bytes_max` bytes.
    #[must_use]
    pub fn encode(self, key: TagKey, bytes_max: usize, align_bytes: usize) -> Option<Vec<u8>> {
        if self.0.len() > ITEMS_INDEXED_MAX {
            return None;
        }
        encode(&by_source(self.0), key, bytes_max, align_bytes)
    }
}

/// Encodes an index with the runs of each of `sources`, like [`RelocationIndex::encode`].
#[must_use]
pub fn encode(
    sources: &[(SegmentId, Runs)],
    key: TagKey,
    bytes_max: usize,
    align_bytes: usize,
) -> Option<Vec<u8>> {
    let mut out = Writer(vec![0; HEADER_BYTES]);
    out.u32(sources.len() as u32);
    for (source, runs) in sources {
        runs.put(out.segment(*source));
    }
    let len = (out.0.len() + END_BYTES).next_multiple_of(align_bytes);
    if len > bytes_max {
        return None;
    }
    out.0.resize(len - END_BYTES, 0);
    let payload_bytes = (len - HEADER_BYTES) as u32;
    out.u32(payload_bytes).u32(0).bytes(&MAGIC);
    let header = Header { items: 0, lead_bytes: HEADER_BYTES as u32, payload_bytes };
    let fixed = batch::encode_header(&header, &out.0[HEADER_BYTES..], key);
    out.0[..HEADER_BYTES].copy_from_slice(&fixed);
    Some(out.0)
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

/// Returns the payload of the index in `tail`, which ends at byte `end` of the segment with `secret`.
fn payload(tail: &[u8], secret: SegmentSecret, end: u32) -> Option<&[u8]> {
    // The trailer only says where to look for the header, whose tags cover the trailer too.
    let payload_bytes = Reader(tail.last_chunk::<END_BYTES>()?).u32()?;
    let bytes = payload_bytes.checked_add(HEADER_BYTES as u32)?;
    let index = &tail[tail.len().checked_sub(bytes as usize)?..];
    let batch = batch::decode_header(index, secret.at(end.checked_sub(bytes)?))?;
    let payload = &index[HEADER_BYTES..];
    let is_index = batch.header == Header { items: 0, lead_bytes: HEADER_BYTES as u32, payload_bytes };
    (is_index && batch.has_contents(payload)).then_some(payload.get(..payload.len().checked_sub(END_BYTES)?)?)
}

/// Decodes the index in `tail` into the runs of each source segment. `tail` ends at byte `end` of segment `target`, which
/// has `secret`. Returns `None` if the index is absent, corrupt, or was written for another place.
#[must_use]
pub fn decode(
    tail: &[u8],
    target: SegmentId,
    secret: SegmentSecret,
    end: u32,
) -> Option<Vec<(SegmentId, Runs)>> {
    let mut fields = Reader(payload(tail, secret, end)?);
    let sources = fields.count(SEGMENT_ID_BYTES)?;
    (0..sources).map(|_| Some((fields.segment()?, Runs::read(&mut fields, target)?))).collect()
}

/// Returns the source segments of the index that [`decode`] finds, with the granules relocated from each.
#[must_use]
pub fn sources(tail: &[u8], secret: SegmentSecret, end: u32) -> Option<Vec<(SegmentId, u32)>> {
    let granules = |runs: Runs| runs.targets().iter().map(|(_, granules)| granules).sum();
    // The number of the target only labels the runs, which are summed up here.
    let decoded = decode(tail, SegmentId(0), secret, end)?;
    Some(decoded.into_iter().map(|(source, runs)| (source, granules(runs))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::batch::ItemKind;
    use crate::ids::Birth;
    use crate::map::Address;
    use proptest::prelude::*;

    const SECRET: SegmentSecret = SegmentSecret([7; 16]);
    const TARGET: SegmentId = SegmentId(90);
    const OFFSET: u32 = 4096;

    /// Decodes the index of `index_bytes` at the end of `tail`, as if it had been read from [`OFFSET`].
    fn decode_at_offset(tail: &[u8], index_bytes: usize) -> Option<Vec<(SegmentId, Runs)>> {
        decode(tail, TARGET, SECRET, OFFSET + index_bytes as u32)
    }

    /// Builds items for `blocks` as if they had been relocated in sequence.
    fn items(blocks: &[(u32, u32, u8)]) -> Vec<Item> {
        let mut position = 8;
        let item = |&(segment, from, granules): &(u32, u32, u8)| {
            let address = Address { segment: SegmentId(u64::from(segment) << 26), position: from * 64 };
            let item = Item {
                kind: ItemKind::Block,
                volume: 1,
                block: 0,
                granules,
                checksum: 0,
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
        index.encode(SECRET.at(OFFSET), 8192, 512)
    }

    proptest! {
        #[test]
        fn the_index_matches_the_batches(
            blocks in proptest::collection::vec((1u32..6, 0u32..400, 1u8..=64), 0..300),
            before in 0usize..600,
        ) {
            let items = items(&blocks);
            let bytes = encoded(&items).expect("the index fits");
            prop_assert_eq!(batch::decode_header(&bytes, SECRET.at(OFFSET)).map(|it| it.header.bytes()), Some(bytes.len()));
            let mut tail = vec![0xA5; before];
            tail.extend(&bytes);
            let decoded = decode_at_offset(&tail, bytes.len()).expect("the index is valid");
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
            let _ = decode_at_offset(&bytes, bytes.len());
            // Add a valid header and trailer, so that the payload gets parsed.
            let payload_bytes = (bytes.len() + END_BYTES) as u32;
            bytes.extend(u64::from(payload_bytes).to_le_bytes());
            bytes.extend(MAGIC);
            let header = Header { items: 0, lead_bytes: HEADER_BYTES as u32, payload_bytes };
            let bytes = [&batch::encode_header(&header, &bytes, SECRET.at(OFFSET))[..], &bytes[..]].concat();
            prop_assert!(payload(&bytes, SECRET, OFFSET + bytes.len() as u32).is_some());
            for (_, runs) in decode_at_offset(&bytes, bytes.len()).into_iter().flatten() {
                let _ = (runs.translate(77), runs.targets());
            }
        }
    }

    #[test]
    fn decoding_detects_every_changed_byte() {
        let mut bytes = encoded(&items(&[(1, 0, 64), (1, 1, 64), (2, 5, 3)])).expect("the index fits");
        for at in 0..bytes.len() {
            bytes[at] ^= 0x20;
            assert_eq!(decode_at_offset(&bytes, bytes.len()), None, "byte {at}");
            bytes[at] ^= 0x20;
        }
    }

    #[test]
    fn the_index_of_another_segment_or_offset_is_rejected() {
        let bytes = encoded(&items(&[(1, 0, 64)])).expect("the index fits");
        let end = OFFSET + bytes.len() as u32;
        assert!(decode(&bytes, TARGET, SECRET, end).is_some());
        assert_eq!(decode(&bytes, TARGET, SECRET, end + 512), None);
        assert_eq!(decode(&bytes, TARGET, SegmentSecret([8; 16]), end), None);
    }

    #[test]
    fn an_oversized_index_is_omitted() {
        let apart: Vec<_> = (0..4000).map(|nth| (nth, 0, 1)).collect();
        assert_eq!(encoded(&items(&apart)), None);
        let many: Vec<_> = (0..=ITEMS_INDEXED_MAX as u32 + 1).map(|nth| (1, nth, 64)).collect();
        assert_eq!(encoded(&items(&many)), None);
    }
}
