//! The 16-byte map entry: the address and checksum of a block or map page. `FORMATS.md` specifies the fields.
//!
//! The segment and position are *virtual*: compaction relocates the data without changing them.

use crate::ids::{BLOCK_GRANULES, Birth, CHUNK_GRANULES_MAX, SegmentId};

/// Size of an entry, in bytes.
pub const ENTRY_BYTES: usize = 16;

const POSITION_BITS: u32 = 18;
const FORM_BITS: u32 = 8;

/// A segment number is spread over three words: 32 bits in `segment`, 6 in `location`, and 1 in `birth`.
const LOCATION_SEGMENT_SHIFT: u32 = POSITION_BITS + FORM_BITS;
const BIRTH_BITS: u32 = 31;

// The *form* of an entry says what the entry refers to, and how many granules that takes.
/// A hole that reads as zeros.
const ZERO: u8 = 0;
/// A hole that shows the volume's parent.
const INHERITED: u8 = 1;
/// A block of the dedup domain's block store.
const DEDUPLICATED: u8 = 2;
/// Plus the size in granules: a block that shares another block's data (a reflink copy). The size is never 0.
const REFLINK: u8 = 3;
/// Plus the size in granules: a block or a page with its own data. The size is never 0.
const OWN: u8 = REFLINK + BLOCK_GRANULES;

/// The largest stored size that an entry can describe, in granules. The largest map page has 129.
pub const GRANULES_MAX: u8 = u8::MAX - OWN;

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
    pub const LAST: Self = Self { segment: SegmentId::MAX, position: u32::MAX };
}

/// The address of a stored block or page, or a hole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    segment: u32,
    location: u32,
    checksum: u32,
    birth: u32,
}

impl Entry {
    /// A block that was never written or is unmapped. Reads as zeros.
    pub const EMPTY: Self = Self::hole(Birth::NONE);

    /// A block, or a subtree, that has the contents of the volume's parent in another lane. It is a kind of
    /// hole, because it takes no space in this lane.
    pub const INHERITED: Self = Self::pack(INHERITED, 0, 0, 0, Birth::NONE);

    /// Marks a node that needs no page. Never stored.
    pub(crate) const VACANT: Self = Self::pack(REFLINK, SegmentId::MAX.0, 0, 0, Birth::NONE);

    #[inline]
    const fn pack(form: u8, segment: u64, position: u32, checksum: u32, birth: Birth) -> Self {
        assert!(birth.0 <= Birth::MAX.0, "the birth does not fit into a map entry");
        let middle_bits = ((segment >> 32) as u32) << LOCATION_SEGMENT_SHIFT;
        let highest_bit = ((segment >> 38) as u32) << BIRTH_BITS;
        Self {
            segment: segment as u32,
            location: position | (form as u32) << POSITION_BITS | middle_bits,
            checksum,
            birth: birth.0 | highest_bit,
        }
    }

    #[inline]
    const fn form(self) -> u8 {
        (self.location >> POSITION_BITS) as u8
    }

    #[inline]
    const fn segment_number(self) -> u64 {
        let middle_bits = (self.location >> LOCATION_SEGMENT_SHIFT) as u64;
        let highest_bit = (self.birth >> BIRTH_BITS) as u64;
        self.segment as u64 | middle_bits << 32 | highest_bit << 38
    }

    #[inline]
    const fn position(self) -> u32 {
        self.location & (CHUNK_GRANULES_MAX - 1)
    }

    /// Returns a hole created at `birth`, which an unmap leaves until the leaf is merged. Stored as
    /// [`Self::EMPTY`].
    #[inline]
    #[must_use]
    pub const fn hole(birth: Birth) -> Self {
        Self::pack(ZERO, 0, 0, 0, birth)
    }

    /// Creates an entry for `granules` granules at `address`.
    ///
    /// # Panics
    /// If the segment or `granules` is 0, or a value is out of range.
    #[inline]
    #[must_use]
    pub fn new(address: Address, granules: u8, checksum: u32, birth: Birth) -> Self {
        assert!(address.segment.0 != 0 && granules != 0, "an entry must refer to data");
        assert!(address.segment <= SegmentId::MAX && granules <= GRANULES_MAX, "the entry cannot hold this");
        assert!(address.position < CHUNK_GRANULES_MAX, "the position is outside the chunk");
        Self::pack(OWN + granules, address.segment.0, address.position, checksum, birth)
    }

    /// Creates an entry for block `store_block` of the dedup domain's block store. `checksum` is that of the
    /// uncompressed block. Such an entry occupies no granules in its own lane.
    ///
    /// # Panics
    /// If `store_block` is not below [`STORE_BLOCK_END`].
    #[inline]
    #[must_use]
    pub const fn deduplicated(store_block: u64, checksum: u32, birth: Birth) -> Self {
        assert!(store_block < STORE_BLOCK_END, "the block is outside the block store");
        let position = store_block as u32 & (CHUNK_GRANULES_MAX - 1);
        Self::pack(DEDUPLICATED, store_block >> POSITION_BITS, position, checksum, birth)
    }

    /// Returns the block of the block store to which a deduplicated entry refers.
    #[inline]
    #[must_use]
    pub const fn store_block(self) -> Option<u64> {
        if self.form() != DEDUPLICATED {
            return None;
        }
        Some(self.segment_number() << POSITION_BITS | self.position() as u64)
    }

    /// Returns true if the entry refers to data in the lane's own segments.
    #[inline]
    #[must_use]
    pub const fn is_local(self) -> bool {
        self.form() >= REFLINK
    }

    /// Returns true if the entry refers to no data.
    #[inline]
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.form() <= INHERITED
    }

    /// Returns true for [`Self::INHERITED`].
    #[inline]
    #[must_use]
    pub const fn is_inherited(self) -> bool {
        self.form() == INHERITED
    }

    /// Returns true if the entry is a hole that reads as zeros.
    #[inline]
    #[must_use]
    pub const fn is_zero(self) -> bool {
        self.form() == ZERO
    }

    /// Returns the virtual address of the stored bytes. Its segment is 0 unless the entry [`Self::is_local`].
    #[inline]
    #[must_use]
    pub const fn address(self) -> Address {
        let segment = SegmentId(if self.is_local() { self.segment_number() } else { 0 });
        Address { segment, position: self.position() }
    }

    /// Returns the stored size, in granules.
    #[inline]
    #[must_use]
    pub const fn granules(self) -> u8 {
        if self.form() > OWN { self.form() - OWN } else { self.form().saturating_sub(REFLINK) }
    }

    /// Returns true if the block is stored compressed.
    #[inline]
    #[must_use]
    pub const fn is_compressed(self) -> bool {
        self.granules() < BLOCK_GRANULES
    }

    /// Returns the entry for a reflink copy of this block made at `birth`, which shares the stored bytes. The
    /// copy of a hole is a hole. The entry must not be a deduplicated one, whose copies need a grant.
    #[inline]
    #[must_use]
    pub const fn reflinked(self, birth: Birth) -> Self {
        if self.is_empty() {
            return Self::hole(birth);
        }
        // Only a corrupt map has a larger block. The copy then fails its checksum, as the original does.
        let granules = if self.granules() < BLOCK_GRANULES { self.granules() } else { BLOCK_GRANULES };
        Self::pack(REFLINK + granules, self.segment_number(), self.position(), self.checksum, birth)
    }

    /// Returns true if the entry shares data that was written for another block.
    #[inline]
    #[must_use]
    pub const fn is_reflink(self) -> bool {
        REFLINK < self.form() && self.form() <= OWN
    }

    /// Returns the [checksum](crate::ids::ChecksumSeed::checksum) of the stored bytes.
    #[inline]
    #[must_use]
    pub const fn checksum(self) -> u32 {
        self.checksum
    }

    /// Returns the birth of the entry.
    #[inline]
    #[must_use]
    pub const fn birth(self) -> Birth {
        Birth(self.birth & Birth::MAX.0)
    }

    /// Encodes the entry in its on-disk format.
    #[must_use]
    #[inline]
    pub const fn encode(self) -> [u8; ENTRY_BYTES] {
        if self.is_zero() {
            return [0; ENTRY_BYTES];
        }
        let low = self.segment as u64 | (self.location as u64) << 32;
        let high = self.checksum as u64 | (self.birth as u64) << 32;
        (low as u128 | (high as u128) << 64).to_le_bytes()
    }

    /// Decodes an entry. Returns `None` if the bytes are not a valid entry.
    #[must_use]
    #[inline]
    pub fn decode(bytes: &[u8; ENTRY_BYTES]) -> Option<Self> {
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let entry = Self { segment: word(0), location: word(4), checksum: word(8), birth: word(12) };
        let is_valid = match entry.form() {
            ZERO => entry == Self::EMPTY,
            INHERITED => entry == Self::INHERITED,
            DEDUPLICATED => entry.store_block() < Some(STORE_BLOCK_END),
            _ => entry.segment_number() != 0 && entry.granules() != 0,
        };
        is_valid.then_some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn encoding_round_trips(
            segment in 1..=SegmentId::MAX.0,
            position in 0..CHUNK_GRANULES_MAX,
            granules in 1..=GRANULES_MAX,
            checksum: u32,
            birth in 0..=Birth::MAX.0,
        ) {
            let (birth, other) = (Birth(birth), Birth(birth ^ 1));
            let entry = Entry::new(Address { segment: SegmentId(segment), position }, granules, checksum, birth);
            prop_assert_eq!(Entry::decode(&entry.encode()), Some(entry));
            prop_assert_eq!(entry.address(), Address { segment: SegmentId(segment), position });
            prop_assert_eq!((entry.granules(), entry.checksum(), entry.birth()), (granules, checksum, birth));
            let granules = granules.min(BLOCK_GRANULES);
            let copy = entry.reflinked(other);
            prop_assert_eq!(Entry::decode(&copy.encode()), Some(copy));
            prop_assert_eq!((copy.address(), copy.granules(), copy.checksum()), (entry.address(), granules, checksum));
            prop_assert_eq!((copy.is_reflink(), entry.is_reflink(), copy.birth()), (true, false, other));
        }

        #[test]
        fn a_deduplicated_entry_has_no_local_data(block in 0..STORE_BLOCK_END, checksum: u32, birth in 0..=Birth::MAX.0) {
            let entry = Entry::deduplicated(block, checksum, Birth(birth));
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
    fn segment_numbers_last_for_centuries_at_1_gib_per_second() {
        let gib = SegmentId::MAX.0 / ((1 << 30) / (u64::from(CHUNK_GRANULES_MAX) * 64));
        assert_eq!(gib / (36525 * 24 * 36), 272, "years");
        let address = Address { segment: SegmentId::MAX, position: CHUNK_GRANULES_MAX - 1 };
        let entry = Entry::new(address, GRANULES_MAX, 0, Birth::NONE);
        assert_eq!((entry.address(), entry.granules(), entry.birth()), (address, GRANULES_MAX, Birth::NONE));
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
