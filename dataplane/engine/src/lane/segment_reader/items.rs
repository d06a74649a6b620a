//! Lists a segment's items by parsing its own records and batches.

use ashlar_env::Env;

use crate::chunks::{Chunks, StoreError};
use crate::format::batch::{self, Item, ItemKind};
use crate::format::control::Control;
use crate::format::merge::find_header;
use crate::format::record::Extent;
use crate::format::translation::granules;
use crate::ids::{Birth, SegmentId, SegmentKind, SegmentSecret};
use crate::lane::LaneError;
use crate::lane::segment_reader::SegmentReader;
use crate::map::Address;

impl<E: Env, C: Chunks> SegmentReader<E, C> {
    /// Parses `bytes`, the contents of `segment`, into its items in storage order.
    pub(crate) fn parse_items(&self, segment: SegmentId, bytes: &[u8]) -> Result<Vec<Item>, LaneError> {
        let found =
            self.base.state().table().get(segment).map(|found| (found.kind, found.birth, found.sealed));
        let Some((kind, birth, sealed)) = found else { return Ok(Vec::new()) };
        let secret = self.base.segments.secret(segment).ok_or(StoreError::NotFound)?;
        let (items, end) = match kind {
            SegmentKind::Log => self.log_items(segment, secret, birth, bytes),
            _ => self.batch_items(secret, bytes),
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
    ///
    /// A record with a damaged control operation is not valid, because that operation may have been a snapshot. The later blocks
    /// would get too early a birth. The liveness check would then ask a snapshot that cannot have them, and find them dead.
    fn log_items(
        &self,
        segment: SegmentId,
        secret: SegmentSecret,
        mut birth: Birth,
        bytes: &[u8],
    ) -> (Vec<Item>, usize) {
        let mut items = Vec::new();
        let mut checksums = Vec::new();
        let mut at = 0;
        while let Some(record) = find_header(&bytes[at..], secret, at as u32, self.base.align_bytes) {
            let mut has_intact_controls = true;
            record.for_each(&mut checksums, |extent, offset| match extent {
                Extent::Data { volume, first, checksums } => {
                    let mut position = granules(at + offset);
                    for (block, sum) in (first..).zip(checksums) {
                        items.push(Item {
                            kind: ItemKind::Block,
                            volume,
                            block,
                            granules: sum.granules,
                            checksum: sum.value,
                            birth,
                            address: Address { segment, position },
                            position,
                        });
                        position += u32::from(sum.granules);
                    }
                }
                Extent::Control { bytes: len, checksum } => {
                    let control = bytes.get(at + offset..at + offset + len as usize);
                    has_intact_controls &= control.is_some_and(|it| record.is_control(it, checksum));
                    if let Some(Control::Snapshot { number }) = control.and_then(Control::decode) {
                        // An out-of-order snapshot has a lower number than its predecessor in the log: see
                        // `LaneState::is_out_of_order`.
                        birth = birth.max(number.next().birth());
                    }
                }
                _ => {}
            });
            if !has_intact_controls {
                break;
            }
            at += record.total_bytes();
        }
        (items, at)
    }

    /// Returns the items of a batch segment, and the byte offset at which its valid batches end.
    fn batch_items(&self, secret: SegmentSecret, bytes: &[u8]) -> (Vec<Item>, usize) {
        let align = self.base.segments.align_bytes() as usize;
        let mut items = Vec::new();
        let mut at = 0;
        while let Some((header, found)) = batch::decode(&bytes[at.min(bytes.len())..], secret.at(at as u32)) {
            items.extend(found);
            at += header.bytes().next_multiple_of(align);
        }
        (items, at)
    }
}
