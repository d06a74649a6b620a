//! Address mapping for a volume that is striped across several reactors.

use std::ops::RangeInclusive;

use uuid::Uuid;

use crate::units::{BlockRange, BlockSize, Lba, VolumeId};

/// The stripe size in bytes: the range that one leaf of the engine's maps covers.
pub const STRIPE_BYTES: u64 = 2 << 20;

/// Maximum number of parts of a volume.
pub const PARTS_MAX: usize = 16;

/// A round-robin stripe layout. Each part stores its stripes contiguously, so a contiguous range of the
/// volume maps to one contiguous range per part. Any unit of length works, as long as all arguments use the
/// same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stripes {
    parts: u64,
    /// The binary logarithm of a stripe's length.
    shift: u32,
}

impl Stripes {
    /// Creates a layout of `parts` parts with stripes of 2^`shift` units.
    ///
    /// # Panics
    /// If there are no parts, or more than [`PARTS_MAX`].
    #[must_use]
    pub const fn new(parts: usize, shift: u32) -> Self {
        assert!(parts > 0 && parts <= PARTS_MAX && shift < 60);
        Self { parts: parts as u64, shift }
    }

    /// Creates the standard layout of `parts` parts, measured in bytes.
    ///
    /// # Panics
    /// As [`Self::new`].
    #[must_use]
    pub const fn of_bytes(parts: usize) -> Self {
        Self::new(parts, STRIPE_BYTES.trailing_zeros())
    }

    /// Creates the standard layout of `parts` parts, measured in blocks of `size`.
    ///
    /// # Panics
    /// As [`Self::new`].
    #[must_use]
    pub const fn of_blocks(parts: usize, size: BlockSize) -> Self {
        Self::new(parts, STRIPE_BYTES.trailing_zeros() - size.shift() as u32)
    }

    /// Returns the number of parts.
    #[must_use]
    pub const fn parts(self) -> usize {
        self.parts as usize
    }

    /// The length of a stripe.
    #[must_use]
    pub const fn stripe_len(self) -> u64 {
        1 << self.shift
    }

    /// Maps the volume offset `at` to its part and the offset within that part.
    #[must_use]
    pub const fn locate(self, at: u64) -> (usize, u64) {
        let stripe = at >> self.shift;
        let within = at & (self.stripe_len() - 1);
        ((stripe % self.parts) as usize, ((stripe / self.parts) << self.shift) + within)
    }

    /// Maps the offset `at` within `part` to a volume offset. The inverse of [`Self::locate`].
    #[must_use]
    pub const fn volume_offset(self, part: usize, at: u64) -> u64 {
        let stripe = at >> self.shift;
        let within = at & (self.stripe_len() - 1);
        ((stripe * self.parts + part as u64) << self.shift) + within
    }

    /// Returns how much of the volume range `0..at` is stored in `part`. For the volume's size, this is the
    /// part's size.
    #[must_use]
    pub fn len_in_part(self, part: usize, at: u64) -> u64 {
        let stripe = at >> self.shift;
        let within = at & (self.stripe_len() - 1);
        let round = stripe / self.parts;
        let current_part = (stripe % self.parts) as usize;
        let partial = match part.cmp(&current_part) {
            std::cmp::Ordering::Less => self.stripe_len(),
            std::cmp::Ordering::Equal => within,
            std::cmp::Ordering::Greater => 0,
        };
        (round << self.shift) + partial
    }

    /// Returns the portion of `range` stored in `part`, in that part's addresses, or `None` if it is empty.
    #[must_use]
    pub fn range_in_part(self, part: usize, range: BlockRange) -> Option<BlockRange> {
        let first = self.len_in_part(part, range.first().0);
        let end = self.len_in_part(part, range.end().0);
        BlockRange::new(Lba(first), end - first).filter(|range| range.blocks() > 0)
    }

    /// Maps `range` to its part and the range within that part. Returns `None` if it crosses a stripe
    /// boundary.
    #[must_use]
    pub const fn within_one_stripe(self, range: BlockRange) -> Option<(usize, BlockRange)> {
        let first = range.first().0;
        let last = range.end().0.saturating_sub(1);
        if range.blocks() > 0 && first >> self.shift != last >> self.shift {
            return None;
        }
        let (part, first) = self.locate(first);
        match BlockRange::new(Lba(first), range.blocks()) {
            Some(range) => Some((part, range)),
            None => None,
        }
    }
}

/// Identifies a volume as a whole, or one part of a striped volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartKey {
    /// The volume as hosts know it.
    pub volume: VolumeId,
    /// The index of the part, or `None` for the whole volume.
    pub index: Option<u8>,
}

impl PartKey {
    /// Returns the key of `volume` as a whole.
    #[must_use]
    pub const fn whole(volume: VolumeId) -> Self {
        Self { volume, index: None }
    }

    /// Returns the key of part `index` of `volume`.
    #[must_use]
    pub const fn part(volume: VolumeId, index: usize) -> Self {
        Self { volume, index: Some(index as u8) }
    }

    /// Returns the range of all keys of `volume`.
    #[must_use]
    pub const fn all(volume: VolumeId) -> RangeInclusive<Self> {
        Self::whole(volume)..=Self::part(volume, PARTS_MAX)
    }

    /// Returns the id under which the volume or part is open.
    #[must_use]
    pub fn id(self) -> VolumeId {
        self.index.map_or(self.volume, |index| part_id(self.volume, index.into()))
    }
}

/// Returns the id of a part of `volume`. It cannot collide with a volume id, because no generated or derived
/// UUID has its version.
#[must_use]
pub fn part_id(volume: VolumeId, part: usize) -> VolumeId {
    const VERSION: u128 = 0xF << 76;
    VolumeId(Uuid::from_u128((volume.0.as_u128() | VERSION) ^ part as u128))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_offset_maps_to_one_part(parts in 1..=PARTS_MAX, shift in 0_u32..13, at in 0_u64..1 << 40) {
            let stripes = Stripes::new(parts, shift);
            let (part, offset_in_part) = stripes.locate(at);
            prop_assert_eq!(stripes.volume_offset(part, offset_in_part), at);
            prop_assert_eq!(stripes.len_in_part(part, at), offset_in_part);
            let all: u64 = (0..parts).map(|part| stripes.len_in_part(part, at)).sum();
            prop_assert_eq!(all, at);
        }

        #[test]
        fn the_shares_of_a_range_cover_it_exactly(parts in 1..=PARTS_MAX, first in 0_u64..1 << 20, blocks in 1_u64..5000) {
            let stripes = Stripes::new(parts, 6);
            let range = BlockRange::new(Lba(first), blocks).unwrap();
            let shares: Vec<_> = (0..parts).filter_map(|part| Some((part, stripes.range_in_part(part, range)?))).collect();
            for at in first..first + blocks {
                let (part, offset_in_part) = stripes.locate(at);
                let has = |(of, share): &&(usize, BlockRange)| {
                    *of == part && (share.first().0..share.end().0).contains(&offset_in_part)
                };
                prop_assert_eq!(shares.iter().filter(has).count(), 1);
            }
            prop_assert_eq!(shares.iter().map(|(_, share)| share.blocks()).sum::<u64>(), blocks);
            match stripes.within_one_stripe(range) {
                Some(one) => prop_assert_eq!(&shares[..], &[one][..]),
                None => prop_assert!(first >> 6 != (first + blocks - 1) >> 6),
            }
        }
    }

    #[test]
    fn part_ids_are_unique() {
        let volume = VolumeId(Uuid::from_u128(0x1234_5678_9abc_4def_8123_4567_89ab_cdef));
        let mut names: Vec<_> = (0..PARTS_MAX).map(|part| part_id(volume, part)).collect();
        names.push(volume);
        names.sort();
        names.dedup();
        assert_eq!(names.len(), PARTS_MAX + 1);
    }
}
