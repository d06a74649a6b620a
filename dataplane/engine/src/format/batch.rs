//! Batches: the unit in which map segments and relocation targets are written. A batch describes each of its
//! items, so that compaction can determine an item's liveness and original address. `FORMATS.md` specifies
//! the fields.
//!
//! The item descriptors follow the payload, so an item's position is known before the batch is complete.
//!
//! The header has a [tag](TagKey) of its own, and holds the tag of the batch's *contents*: the item descriptors or, in
//! a batch without items, the payload. Both tags bind the batch to its segment and offset.

use super::map_entry::Address;
use super::wire::{Reader, Writer};
use crate::ids::{Birth, SegmentId, TAG_BYTES, Tag, TagKey, TagPurpose};

/// Size of the batch header, in bytes.
pub const HEADER_BYTES: usize = 64;
/// Size of an item descriptor, in bytes.
pub const ITEM_BYTES: usize = 40;
/// Maximum number of items in a batch.
pub const ITEMS_MAX: usize = 8192;

const MAGIC: [u8; 8] = *b"ASHLbat\n";
const VERSION: u8 = 100;
const TAG_AT: usize = 8;

/// The tag covers all bytes of the header from here on.
const TAG_END: usize = TAG_AT + TAG_BYTES;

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
    /// The [checksum](crate::ids::ChecksumSeed::checksum) of the stored bytes.
    pub checksum: u32,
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
    /// The number of items.
    pub items: u32,
    /// The offset of the payload within the batch, in bytes.
    pub lead_bytes: u32,
    /// The length of the payload, in bytes.
    pub payload_bytes: u32,
}

impl Header {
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

/// A header whose tag has been verified.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    /// The fields of the header.
    pub header: Header,
    contents_tag: Tag,
    key: TagKey,
}

impl Batch {
    /// Decodes the items from `descriptors`, the bytes from [`Header::items_at`] on. Returns `None` if they are
    /// incomplete or corrupt.
    #[must_use]
    pub fn items(&self, descriptors: &[u8]) -> Option<Vec<Item>> {
        let descriptors = descriptors.get(..self.header.items as usize * ITEM_BYTES)?;
        if !descriptors.is_empty() && !self.has_contents(descriptors) {
            return None;
        }
        let mut fields = Reader(descriptors);
        (0..self.header.items).map(|_| item(&mut fields)).collect()
    }

    /// Returns true if the batch was written with these `contents`.
    pub(super) fn has_contents(&self, contents: &[u8]) -> bool {
        self.key.tag(TagPurpose::BatchContents, contents) == self.contents_tag
    }
}

/// Encodes the header, and the item descriptors that follow the payload, for the place of `key`.
#[must_use]
pub fn encode(header: &Header, items: &[Item], key: TagKey) -> ([u8; HEADER_BYTES], Vec<u8>) {
    let mut out = Writer(Vec::with_capacity(items.len() * ITEM_BYTES));
    for item in items {
        let (kind, level) = match item.kind {
            ItemKind::Block => (1, 0),
            ItemKind::Page(level) => (2, level),
        };
        out.u8(kind).u8(level).u8(item.granules).u8(0).u32(item.volume).u64(item.block).u32(item.checksum);
        out.u32(item.birth.0).u64(item.address.segment.0).u32(item.address.position).u32(item.position);
    }
    (encode_header(header, &out.0, key), out.0)
}

/// Encodes the header of a batch with these `contents`, for the place of `key`.
#[must_use]
pub fn encode_header(header: &Header, contents: &[u8], key: TagKey) -> [u8; HEADER_BYTES] {
    let mut out = Writer(Vec::with_capacity(HEADER_BYTES));
    out.bytes(&MAGIC).bytes(&[0; TAG_BYTES]).bytes(&[VERSION, 0, 0, 0]);
    out.u32(header.items).u32(header.lead_bytes).u32(header.payload_bytes).u64(0);
    out.bytes(&key.tag(TagPurpose::BatchContents, contents));
    let mut fixed: [u8; HEADER_BYTES] = out.0.try_into().expect("the header fields fill HEADER_BYTES");
    let tag = key.tag(TagPurpose::BatchHeader, &fixed[TAG_END..]);
    fixed[TAG_AT..TAG_END].copy_from_slice(&tag);
    fixed
}

/// Decodes the header in the first [`HEADER_BYTES`] of `bytes`, which were read from the place of `key`. Returns `None`
/// unless the engine has written a batch header there.
#[must_use]
pub fn decode_header(bytes: &[u8], key: TagKey) -> Option<Batch> {
    let mut fields = Reader(bytes.get(..HEADER_BYTES)?);
    let is_valid = fields.array()? == MAGIC
        && fields.array()? == key.tag(TagPurpose::BatchHeader, &bytes[TAG_END..HEADER_BYTES])
        && fields.array()? == [VERSION, 0, 0, 0];
    if !is_valid {
        return None;
    }
    let header = Header { items: fields.u32()?, lead_bytes: fields.u32()?, payload_bytes: fields.u32()? };
    let _reserved = fields.u64()?;
    let fits = (HEADER_BYTES..=1 << 16).contains(&(header.lead_bytes as usize))
        && header.items as usize <= ITEMS_MAX
        && header.payload_bytes <= 1 << 24;
    fits.then_some(Batch { header, contents_tag: fields.array()?, key })
}

/// Decodes the header and the items of the batch at the start of `bytes`, like [`decode_header`] and [`Batch::items`].
#[must_use]
pub fn decode(bytes: &[u8], key: TagKey) -> Option<(Header, Vec<Item>)> {
    let batch = decode_header(bytes, key)?;
    Some((batch.header, batch.items(bytes.get(batch.header.items_at()..)?)?))
}

fn item(fields: &mut Reader<'_>) -> Option<Item> {
    let [kind, level, granules, _] = fields.array()?;
    let kind = match kind {
        1 => ItemKind::Block,
        2 => ItemKind::Page(level),
        _ => return None,
    };
    Some(Item {
        kind,
        granules,
        volume: fields.u32()?,
        block: fields.u64()?,
        checksum: fields.u32()?,
        birth: fields.birth()?,
        address: Address { segment: SegmentId::checked(fields.u64()?)?, position: fields.u32()? },
        position: fields.u32()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::SegmentSecret;
    use proptest::prelude::*;

    const SECRET: SegmentSecret = SegmentSecret([7; TAG_BYTES]);
    const KEY: TagKey = SECRET.at(3584);

    #[test]
    fn a_batch_belongs_at_one_offset_of_one_segment() {
        let (header, items) = sample();
        let (fixed, _) = encode(&header, &items, KEY);
        let keys = [SECRET.at(3072), KEY, SECRET.at(4096), SegmentSecret([8; TAG_BYTES]).at(3584)];
        assert_eq!(keys.map(|key| decode_header(&fixed, key).is_some()), [false, true, false, false]);
    }

    fn decode_parts(fixed: &[u8], descriptors: &[u8]) -> Option<Vec<Item>> {
        decode_header(fixed, KEY)?.items(descriptors)
    }

    fn sample() -> (Header, Vec<Item>) {
        let item = |at: u32| Item {
            kind: if at == 1 { ItemKind::Page(2) } else { ItemKind::Block },
            volume: 3,
            block: u64::from(at) << 33,
            granules: 64,
            checksum: 0x1234_5678,
            birth: Birth(at),
            address: Address { segment: SegmentId::MAX, position: 8 * at },
            position: 64 * at,
        };
        let header = Header { items: 3, lead_bytes: 512, payload_bytes: 12288 };
        (header, (0..3).map(item).collect())
    }

    #[test]
    fn encoding_round_trips_and_detects_every_changed_byte() {
        let (header, items) = sample();
        let (mut fixed, mut bytes) = encode(&header, &items, KEY);
        assert_eq!(decode_header(&fixed, KEY).map(|batch| batch.header), Some(header));
        assert_eq!(decode_parts(&fixed, &bytes), Some(items));
        for at in 0..fixed.len() {
            fixed[at] ^= 0x20;
            assert_eq!(decode_parts(&fixed, &bytes), None, "byte {at}");
            fixed[at] ^= 0x20;
        }
        for at in 0..bytes.len() {
            bytes[at] ^= 0x20;
            assert_eq!(decode_parts(&fixed, &bytes), None, "byte {at}");
            bytes[at] ^= 0x20;
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(fixed in proptest::collection::vec(any::<u8>(), 0..70), bytes: Vec<u8>) {
            let _ = decode_parts(&fixed, &bytes);
        }
    }
}
