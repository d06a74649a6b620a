//! Ids and units as types, so that no bare `u64` crosses a boundary.

use std::fmt;

/// A number of logical blocks, or the address of one (LBA), in the units the host sees (512 or 4096 bytes).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lba(pub u64);

/// The size of a logical block: 2^9 or 2^12 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BlockSize {
    shift: u8,
}

impl BlockSize {
    /// 512 bytes.
    pub const B512: Self = Self { shift: 9 };
    /// 4096 bytes.
    pub const B4096: Self = Self { shift: 12 };

    /// Returns the block size of `bytes` bytes, or `None` unless that is 512 or 4096.
    #[must_use]
    pub const fn new(bytes: u32) -> Option<Self> {
        match bytes {
            512 => Some(Self::B512),
            4096 => Some(Self::B4096),
            _ => None,
        }
    }

    /// The size in bytes.
    #[must_use]
    pub const fn bytes(self) -> u32 {
        1 << self.shift
    }

    /// The binary logarithm of the size in bytes: what NVMe calls LBADS.
    #[must_use]
    pub const fn shift(self) -> u8 {
        self.shift
    }
}

/// A run of logical blocks that lies within 64 bits: `first + blocks` does not overflow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BlockRange {
    first: u64,
    blocks: u64,
}

impl BlockRange {
    /// `blocks` blocks from `first`, or `None` if the end overflows.
    #[must_use]
    pub const fn new(first: Lba, blocks: u64) -> Option<Self> {
        if first.0.checked_add(blocks).is_none() {
            return None;
        }
        Some(Self { first: first.0, blocks })
    }

    /// The first block.
    #[must_use]
    pub const fn first(self) -> Lba {
        Lba(self.first)
    }

    /// The block after the last.
    #[must_use]
    pub const fn end(self) -> Lba {
        Lba(self.first + self.blocks)
    }

    /// The number of blocks.
    #[must_use]
    pub const fn blocks(self) -> u64 {
        self.blocks
    }

    /// Returns true if the two share a block.
    #[must_use]
    pub const fn overlaps(self, other: Self) -> bool {
        self.first < other.first + other.blocks && other.first < self.first + self.blocks
    }

    /// Splits the range at multiples of `step` blocks.
    pub fn pieces(self, step: u64) -> impl Iterator<Item = Self> {
        let mut first = self.first;
        let end = self.first + self.blocks;
        std::iter::from_fn(move || {
            let next = (first - first % step).saturating_add(step).min(end);
            let piece = Self { first, blocks: next - first };
            first = next;
            (piece.blocks > 0).then_some(piece)
        })
    }

    /// Converts to a byte range. Returns `None` if it overflows 64 bits.
    #[must_use]
    pub const fn bytes(self, size: BlockSize) -> Option<ByteRange> {
        let end = self.first + self.blocks;
        if end > u64::MAX >> size.shift {
            return None;
        }
        Some(ByteRange { start: self.first << size.shift, len: self.blocks << size.shift })
    }
}

/// A run of bytes of a device; `start + len` does not overflow when made from a [`BlockRange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ByteRange {
    /// The offset of the first byte.
    pub start: u64,
    /// The length in bytes.
    pub len: u64,
}

impl ByteRange {
    /// The byte after the last, saturating.
    #[must_use]
    pub const fn end(self) -> u64 {
        self.start.saturating_add(self.len)
    }
}

/// A volume's permanent identity: a UUID that is the same on every node and never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VolumeId(pub uuid::Uuid);

impl fmt::Debug for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "volume {}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_a_range_and_end_at_multiples() {
        for (first, blocks, expected) in [
            (0, 8, &[(0, 8)][..]),
            (5, 3, &[(5, 8)]),
            (5, 20, &[(5, 8), (8, 16), (16, 24), (24, 25)]),
            (8, 16, &[(8, 16), (16, 24)]),
            (0, 0, &[]),
        ] {
            let range = BlockRange::new(Lba(first), blocks).unwrap();
            let pieces: Vec<_> = range.pieces(8).map(|piece| (piece.first().0, piece.end().0)).collect();
            assert_eq!(pieces, expected, "{range:?}");
        }
    }

    #[test]
    fn a_range_never_wraps() {
        assert!(BlockRange::new(Lba(u64::MAX), 1).is_none());
        let last = BlockRange::new(Lba(u64::MAX - 1), 1).unwrap();
        assert_eq!(last.end(), Lba(u64::MAX));
        assert!(last.bytes(BlockSize::B512).is_none());
    }

    #[test]
    fn empty_ranges_overlap_nothing() {
        let r = |first, blocks| BlockRange::new(Lba(first), blocks).unwrap();
        assert!(!r(5, 0).overlaps(r(0, 5)));
        assert!(r(0, 6).overlaps(r(5, 1)));
        assert!(!r(0, 5).overlaps(r(5, 5)));
    }
}
