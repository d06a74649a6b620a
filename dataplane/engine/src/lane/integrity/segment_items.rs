//! Lists a segment's items by parsing its own records and batches.

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::format::batch::{self, HEADER_BYTES, Item, ItemKind};
use crate::format::control::Control;
use crate::format::record::{Extent, decode_header};
use crate::format::translation::granules;
use crate::ids::{Birth, SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::integrity::segment_reader::SegmentReader;
use crate::map::Address;

impl<E: Env, C: Chunks> SegmentReader<E, C> {
    /// Parses `bytes`, the contents of `segment`, into its items in storage order.
    pub(crate) fn parse_items(&self, segment: SegmentId, bytes: &[u8]) -> Result<Vec<Item>, LaneError> {
        let found = self.base.state().table.get(segment).map(|found| (found.kind, found.birth, found.sealed));
        let Some((kind, birth, sealed)) = found else { return Ok(Vec::new()) };
        let (items, end) = match kind {
            SegmentKind::Log => self.log_items(segment, birth, bytes),
            _ => self.batch_items(segment, bytes),
        };
        match sealed {
            Some(len) if end < len as usize => Err(LaneError::Corrupt(format!(
                "invalid record or batch at byte {end} of {len} in segment {}",
                segment.0
            ))),
            _ => Ok(items),
        }
    }

    /// Returns the blocks of a log segment, and the byte offset at which its valid records end.
    fn log_items(&self, segment: SegmentId, mut birth: Birth, bytes: &[u8]) -> (Vec<Item>, usize) {
        let (mut items, mut checksums, mut at) = (Vec::new(), Vec::new(), 0);
        let mut previous = None;
        while let Ok(record) = decode_header(&bytes[at..]) {
            let (total, own) = (record.total_bytes(), record.header.segment == segment);
            if record.header.lane != self.base.id
                || !own
                || !record.follows(previous)
                || total > bytes.len() - at
            {
                break;
            }
            record.for_each(&mut checksums, |extent, offset| match extent {
                Extent::Data { volume, first, checksums } => {
                    let mut position = granules(at + offset);
                    for (block, sum) in (first..).zip(checksums) {
                        items.push(Item {
                            kind: ItemKind::Block,
                            volume,
                            block,
                            granules: sum.granules,
                            crc: sum.crc,
                            birth,
                            address: Address { segment, position },
                            position,
                        });
                        position += u32::from(sum.granules);
                    }
                }
                Extent::Control { bytes: len, .. } => {
                    let control = bytes.get(at + offset..at + offset + len as usize);
                    if let Some(Control::Snapshot { number }) = control.and_then(Control::decode) {
                        // An out-of-order snapshot has a lower number than its predecessor in the log: see
                        // `LaneState::is_out_of_order`.
                        birth = birth.max(number.next().birth());
                    }
                }
                _ => {}
            });
            at += total;
            previous = Some(record.crc);
        }
        (items, at)
    }

    /// Returns the items of a batch segment, and the byte offset at which its valid batches end.
    fn batch_items(&self, segment: SegmentId, bytes: &[u8]) -> (Vec<Item>, usize) {
        let align = self.base.segments.align_bytes() as usize;
        let (mut items, mut at) = (Vec::new(), 0);
        while let Some(header) = batch::peek(&bytes[at.min(bytes.len())..]) {
            let own = header.lane == self.base.id && header.segment == segment;
            let descriptions = bytes.get(at + header.items_at()..);
            let found = descriptions
                .and_then(|descriptions| batch::decode(&bytes[at..at + HEADER_BYTES], descriptions));
            let Some(found) = found.filter(|found| own && header.belongs_at(at, found)) else { break };
            items.extend(found);
            at += header.bytes().next_multiple_of(align);
        }
        (items, at)
    }
}
