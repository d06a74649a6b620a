//! Batches: the unit in which map segments and relocation targets are written. A batch describes each of its
//! items, so that compaction can determine an item's liveness and original address. `FORMATS.md` specifies
//! the fields.
//!
//! The item descriptors follow the payload, so an item's position is known before the batch is complete.

use ashlar_codec::{crc32c, crc32c_append};

use super::map_entry::Address;
use super::wire::{Reader, Writer};
use crate::ids::{Birth, GRANULE_BYTES, LaneId, LaneKey, SegmentId};

/// Size of the batch header, in bytes.
pub const HEADER_BYTES: usize = 64;
/// Size of an item descriptor, in bytes.
pub const ITEM_BYTES: usize = 40;
/// Maximum number of items in a batch.
pub const ITEMS_MAX: usize = 8192;

const MAGIC: [u8; 8] = *b"ASHLbat\n";
const VERSION: u8 = 1;
const CRC_AT: usize = 40;

/// The type of an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ItemKind {
    /// A block of a volume.
    Block,
    /// The map page of a node at the given level.
    Page(u8),
}

/// The descriptor of a block or map page in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Item {
    /// The item's type.
    pub kind: ItemKind,
    /// The volume's number in the lane.
    pub volume: u32,
    /// The block number, or the first block that the page covers.
    pub block: u64,
    /// The stored size, in granules.
    pub granules: u8,
    /// The CRC32C of the stored bytes.
    pub crc: u32,
    /// The birth of the block or page.
    pub birth: Birth,
    /// The logical address by which the map refers to the item.
    pub address: Address,
    /// The physical position in this segment, in granules.
    pub position: u32,
}

/// The header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The lane that wrote the batch.
    pub lane: LaneId,
    /// The segment the batch was written to.
    pub segment: SegmentId,
    /// The number of items.
    pub items: u32,
    /// The offset of the payload within the batch, in bytes.
    pub lead_bytes: u32,
    /// The length of the payload, in bytes.
    pub payload_bytes: u32,
}

impl Header {
    /// Returns false if `items`, those of this batch, show that it was not written for byte `at` of its segment.
    #[must_use]
    pub fn belongs_at(&self, at: usize, items: &[Item]) -> bool {
        items
            .first()
            .is_none_or(|item| item.position as usize * GRANULE_BYTES == at + self.lead_bytes as usize)
    }

    /// Returns the offset of the item descriptors within the batch, in bytes.
    #[must_use]
    pub const fn items_at(&self) -> usize {
        self.lead_bytes as usize + self.payload_bytes as usize
    }

    /// Returns the length of the batch without padding, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.items_at() + self.items as usize * ITEM_BYTES
    }
}

/// Encodes the header, and the item descriptors that follow the payload.
#[must_use]
pub fn encode(header: &Header, items: &[Item]) -> ([u8; HEADER_BYTES], Vec<u8>) {
    let mut out = Writer(Vec::with_capacity(HEADER_BYTES));
    out.bytes(&MAGIC).u8(VERSION).u8(0).u8(0).u8(0).u32(header.items).u64(header.lane.key.0);
    out.bytes(&header.lane.index.to_le_bytes()).u8(0).u8(0).u32(header.segment.0);
    out.u32(header.lead_bytes).u32(header.payload_bytes).u32(0).bytes(&[0; HEADER_BYTES - CRC_AT - 4]);
    let mut fixed: [u8; HEADER_BYTES] = out.0.try_into().expect("the header fields fill HEADER_BYTES");
    let mut out = Writer(Vec::with_capacity(items.len() * ITEM_BYTES));
    for item in items {
        let (kind, level) = match item.kind {
            ItemKind::Block => (1, 0),
            ItemKind::Page(level) => (2, level),
        };
        out.u8(kind).u8(level).u8(item.granules).u8(0).u32(item.volume).u64(item.block).u32(item.crc);
        out.u32(item.birth.0)
            .u32(item.address.segment.0)
            .u32(item.address.position)
            .u32(item.position)
            .u32(0);
    }
    let crc = crc32c_append(crc32c(&fixed), &out.0);
    fixed[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
    (fixed, out.0)
}

/// Parses the header in the first [`HEADER_BYTES`] of `bytes`, checking bounds but not the checksum. Returns
/// `None` if it is not a batch header.
#[must_use]
pub fn peek(bytes: &[u8]) -> Option<Header> {
    let mut fields = Reader(bytes.get(..HEADER_BYTES)?);
    if fields.array()? != MAGIC || fields.array()? != [VERSION, 0, 0, 0] {
        return None;
    }
    let items = fields.u32()?;
    let key = LaneKey(fields.u64()?);
    let lane = u16::from_le_bytes(fields.array()?);
    let _: [u8; 2] = fields.array()?;
    let segment = SegmentId(fields.u32()?);
    let (lead_bytes, payload_bytes) = (fields.u32()?, fields.u32()?);
    let leads = (HEADER_BYTES..=1 << 16).contains(&(lead_bytes as usize));
    let fits = leads && items as usize <= ITEMS_MAX && payload_bytes <= 1 << 24;
    fits.then_some(Header { lane: LaneId { key, index: lane }, segment, items, lead_bytes, payload_bytes })
}

/// Decodes the items of a batch from its header `fixed` and its descriptors `bytes`. Returns `None` if the
/// checksum or a field is invalid.
#[must_use]
pub fn decode(fixed: &[u8], bytes: &[u8]) -> Option<Vec<Item>> {
    let header = peek(fixed)?;
    let mut fixed: [u8; HEADER_BYTES] = *fixed.first_chunk()?;
    let stored = u32::from_le_bytes(fixed[CRC_AT..CRC_AT + 4].try_into().ok()?);
    fixed[CRC_AT..CRC_AT + 4].fill(0);
    let bytes = bytes.get(..header.items as usize * ITEM_BYTES)?;
    if crc32c_append(crc32c(&fixed), bytes) != stored {
        return None;
    }
    let mut fields = Reader(bytes);
    (0..header.items).map(|_| item(&mut fields)).collect()
}

fn item(fields: &mut Reader<'_>) -> Option<Item> {
    let [kind, level, granules, _] = fields.array()?;
    let kind = match kind {
        1 => ItemKind::Block,
        2 => ItemKind::Page(level),
        _ => return None,
    };
    let (volume, block, crc, birth) = (fields.u32()?, fields.u64()?, fields.u32()?, Birth(fields.u32()?));
    let address = Address { segment: SegmentId(fields.u32()?), position: fields.u32()? };
    let (position, _) = (fields.u32()?, fields.u32()?);
    Some(Item { kind, volume, block, granules, crc, birth, address, position })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_batch_belongs_at_one_offset() {
        let (header, items) = sample();
        assert_eq!([3072, 3584, 4096].map(|at| header.belongs_at(at, &items[1..])), [false, true, false]);
    }

    fn sample() -> (Header, Vec<Item>) {
        let lane = LaneId { key: LaneKey(7), index: 1 };
        let item = |at: u32| Item {
            kind: if at == 1 { ItemKind::Page(2) } else { ItemKind::Block },
            volume: 3,
            block: u64::from(at) << 33,
            granules: 64,
            crc: 0x1234_5678,
            birth: Birth(at),
            address: Address { segment: SegmentId(9), position: 8 * at },
            position: 64 * at,
        };
        let header = Header { lane, segment: SegmentId(4), items: 3, lead_bytes: 512, payload_bytes: 12288 };
        (header, (0..3).map(item).collect())
    }

    #[test]
    fn encoding_round_trips_and_detects_every_changed_byte() {
        let (header, items) = sample();
        let (mut fixed, mut bytes) = encode(&header, &items);
        assert_eq!(peek(&fixed), Some(header));
        assert_eq!(decode(&fixed, &bytes), Some(items));
        for at in 0..fixed.len() {
            fixed[at] ^= 0x20;
            assert_eq!(decode(&fixed, &bytes), None, "byte {at}");
            fixed[at] ^= 0x20;
        }
        for at in 0..bytes.len() {
            bytes[at] ^= 0x20;
            assert_eq!(decode(&fixed, &bytes), None, "byte {at}");
            bytes[at] ^= 0x20;
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(fixed in proptest::collection::vec(any::<u8>(), 0..70), bytes: Vec<u8>) {
            let _ = decode(&fixed, &bytes);
        }
    }
}
