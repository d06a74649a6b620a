//! The 16-byte map entry: the address and checksum of a block or map page. `FORMATS.md` specifies the fields.
//!
//! The segment and position are *virtual*: compaction relocates the data without changing them.

use crate::ids::{BLOCK_GRANULES, Birth, CHUNK_GRANULES_MAX, SegmentId};

/// Size of an entry, in bytes.
pub const ENTRY_BYTES: usize = 16;

const POSITION_BITS: u32 = 18;
const GRANULE_BITS: u32 = 8;
/// Flag for an entry that shares another block's data (a reflink copy).
const REFLINK: u32 = 1 << (POSITION_BITS + GRANULE_BITS);
/// Flag for a hole that shows the volume's parent.
const INHERITED: u32 = REFLINK << 1;
/// Flag for an entry that refers to a block of the dedup domain's block store.
const DEDUPLICATED: u32 = REFLINK << 2;

/// Exclusive upper bound on the numbers of the blocks in a block store.
pub const STORE_BLOCK_END: u64 = 1 << 48;

/// A virtual address: a segment, and a position in it in granules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct Address {
    /// The segment to which the data was first written.
    pub segment: SegmentId,
    /// The offset in that segment, in granules.
    pub position: u32,
}

impl Address {
    /// An address that sorts after all others.
    pub const LAST: Self = Self { segment: SegmentId(u32::MAX), position: u32::MAX };
}

/// The address of a stored block or page, or a hole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    segment: u32,
    location: u32,
    crc: u32,
    birth: Birth,
}

impl Entry {
    /// A block that was never written or is unmapped. Reads as zeros.
    pub const EMPTY: Self = Self { segment: 0, location: 0, crc: 0, birth: Birth::NONE };

    /// A block, or a subtree, that has the contents of the volume's parent in another lane. It is a kind of
    /// hole, because it takes no space in this lane.
    pub const INHERITED: Self = Self { segment: 0, location: INHERITED, crc: 0, birth: Birth::NONE };

    /// Marks a node that needs no page. Never stored.
    pub(crate) const VACANT: Self = Self { segment: u32::MAX, location: 0, crc: 0, birth: Birth::NONE };

    /// Returns a hole created at `birth`, which an unmap leaves until the leaf is merged. Stored as
    /// [`Self::EMPTY`].
    #[inline]
    #[must_use]
    pub const fn hole(birth: Birth) -> Self {
        Self { segment: 0, location: 0, crc: 0, birth }
    }

    /// Creates an entry for `granules` granules at `address`.
    ///
    /// # Panics
    /// If the segment or `granules` is 0, or the position is out of range.
    #[inline]
    #[must_use]
    pub fn new(address: Address, granules: u8, crc: u32, birth: Birth) -> Self {
        assert!(address.segment.0 != 0 && granules != 0, "an entry must refer to data");
        assert!(address.position < CHUNK_GRANULES_MAX, "the position is outside the chunk");
        let location = address.position | u32::from(granules) << POSITION_BITS;
        Self { segment: address.segment.0, location, crc, birth }
    }

    /// Creates an entry for block `store_block` of the dedup domain's block store. `crc` is the checksum of the
    /// uncompressed block. Such an entry occupies no granules in its own lane.
    ///
    /// # Panics
    /// If `store_block` is not below [`STORE_BLOCK_END`].
    #[inline]
    #[must_use]
    pub const fn deduplicated(store_block: u64, crc: u32, birth: Birth) -> Self {
        assert!(store_block < STORE_BLOCK_END, "the block is outside the block store");
        let (high, low) = (store_block >> POSITION_BITS, store_block as u32 & (CHUNK_GRANULES_MAX - 1));
        Self { segment: high as u32 + 1, location: low | DEDUPLICATED, crc, birth }
    }

    /// Returns the block of the block store to which a deduplicated entry refers.
    #[inline]
    #[must_use]
    pub const fn store_block(self) -> Option<u64> {
        if self.location & DEDUPLICATED == 0 || self.segment == 0 {
            return None;
        }
        Some((self.segment as u64 - 1) << POSITION_BITS | (self.location & (CHUNK_GRANULES_MAX - 1)) as u64)
    }

    /// Returns true if the entry refers to data in the lane's own segments.
    #[inline]
    #[must_use]
    pub const fn is_local(self) -> bool {
        !self.is_empty() && self.store_block().is_none()
    }

    /// Returns true if the entry refers to no data.
    #[inline]
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.segment == 0
    }

    /// Returns true for [`Self::INHERITED`].
    #[inline]
    #[must_use]
    pub const fn is_inherited(self) -> bool {
        self.segment == 0 && self.location == INHERITED
    }

    /// Returns true if the entry is a hole that reads as zeros.
    #[inline]
    #[must_use]
    pub const fn is_zero(self) -> bool {
        self.is_empty() && !self.is_inherited()
    }

    /// Returns the virtual address of the stored bytes. Its segment is 0 unless the entry [`Self::is_local`].
    #[inline]
    #[must_use]
    pub const fn address(self) -> Address {
        let segment = SegmentId(if self.is_local() { self.segment } else { 0 });
        Address { segment, position: self.location & (CHUNK_GRANULES_MAX - 1) }
    }

    /// Returns the stored size, in granules.
    #[inline]
    #[must_use]
    pub const fn granules(self) -> u8 {
        (self.location >> POSITION_BITS) as u8
    }

    /// Returns true if the block is stored compressed.
    #[inline]
    #[must_use]
    pub const fn is_compressed(self) -> bool {
        self.granules() < BLOCK_GRANULES
    }

    /// Returns the entry for a reflink copy of this block made at `birth`, which shares the stored bytes. The
    /// copy of a hole is a hole.
    #[inline]
    #[must_use]
    pub const fn reflinked(self, birth: Birth) -> Self {
        if self.is_empty() {
            Self::hole(birth)
        } else {
            Self { location: self.location | REFLINK, birth, ..self }
        }
    }

    /// Returns true if the entry shares data that was written for another block.
    #[inline]
    #[must_use]
    pub const fn is_reflink(self) -> bool {
        self.location & REFLINK != 0
    }

    /// Returns the CRC32C of the stored bytes.
    #[inline]
    #[must_use]
    pub const fn crc(self) -> u32 {
        self.crc
    }

    /// Returns the birth of the entry.
    #[inline]
    #[must_use]
    pub const fn birth(self) -> Birth {
        self.birth
    }

    /// Encodes the entry in its on-disk format.
    #[must_use]
    #[inline]
    pub const fn encode(self) -> [u8; ENTRY_BYTES] {
        if self.is_zero() {
            return [0; ENTRY_BYTES];
        }
        let (low, high) = (
            self.segment as u64 | (self.location as u64) << 32,
            self.crc as u64 | (self.birth.0 as u64) << 32,
        );
        (low as u128 | (high as u128) << 64).to_le_bytes()
    }

    /// Decodes an entry. Returns `None` if the bytes are not a valid entry.
    #[must_use]
    #[inline]
    pub fn decode(bytes: &[u8; ENTRY_BYTES]) -> Option<Self> {
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let entry = Self { segment: word(0), location: word(4), crc: word(8), birth: Birth(word(12)) };
        if entry.segment == 0 {
            return (entry == Self::EMPTY || entry == Self::INHERITED).then_some(entry);
        }
        if let Some(block) = entry.store_block() {
            return (block < STORE_BLOCK_END && entry == Self::deduplicated(block, entry.crc, entry.birth))
                .then_some(entry);
        }
        let flags = entry.location >> (POSITION_BITS + GRANULE_BITS);
        (flags <= 1 && entry.granules() != 0).then_some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn encoding_round_trips(
            segment in 1u32..,
            position in 0..CHUNK_GRANULES_MAX,
            granules in 1u8..=128,
            crc: u32,
            birth: u32,
        ) {
            let (birth, other) = (Birth(birth), Birth(birth ^ 1));
            let entry = Entry::new(Address { segment: SegmentId(segment), position }, granules, crc, birth);
            prop_assert_eq!(Entry::decode(&entry.encode()), Some(entry));
            prop_assert_eq!(entry.address(), Address { segment: SegmentId(segment), position });
            prop_assert_eq!((entry.granules(), entry.crc(), entry.birth()), (granules, crc, birth));
            let copy = entry.reflinked(other);
            prop_assert_eq!(Entry::decode(&copy.encode()), Some(copy));
            prop_assert_eq!((copy.address(), copy.granules(), copy.crc()), (entry.address(), granules, crc));
            prop_assert_eq!((copy.is_reflink(), entry.is_reflink(), copy.birth()), (true, false, other));
        }

        #[test]
        fn a_deduplicated_entry_has_no_local_data(block in 0..STORE_BLOCK_END, crc: u32, birth: u32) {
            let entry = Entry::deduplicated(block, crc, Birth(birth));
            prop_assert_eq!(Entry::decode(&entry.encode()), Some(entry));
            prop_assert_eq!((entry.store_block(), entry.is_empty(), entry.is_local()), (Some(block), false, false));
            prop_assert_eq!((entry.address().segment, entry.granules()), (SegmentId(0), 0));
        }

        #[test]
        fn decoded_entries_encode_to_the_same_bytes(bytes: [u8; ENTRY_BYTES]) {
            if let Some(entry) = Entry::decode(&bytes) {
                prop_assert_eq!(entry.encode(), bytes);
            }
        }
    }

    #[test]
    fn an_empty_entry_is_all_zeros() {
        assert_eq!(Entry::EMPTY.encode(), [0; ENTRY_BYTES]);
        assert_eq!(Entry::decode(&[0; ENTRY_BYTES]), Some(Entry::EMPTY));
        let mut bytes = [0; ENTRY_BYTES];
        bytes[15] = 1;
        assert_eq!(Entry::decode(&bytes), None);
    }
}
