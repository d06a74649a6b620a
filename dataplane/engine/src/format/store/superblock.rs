//! The superblock: the identity and layout of a device.
//!
//! The first and last bytes of the magic number detect an image that was mangled by a text-mode transfer.
//! Each format operation generates a new device UUID, which every slot header and fence page repeats, so
//! leftovers of an earlier format are never accepted. It also generates a new [`DeviceSecret`].

use std::fmt;

use ashlar_env::Rng;
use uuid::Uuid;

use super::bytes::{check, put, reserved, seal, u16_at, u32_at, u64_at, uuid_at, valid};
use super::{COMPATIBLE_KNOWN, DecodeError, INCOMPATIBLE_KNOWN, PAGE_BYTES, SLOT_HEADERS_BYTES, VERSION};
use crate::ids::{CHUNK_GRANULES_MAX, GRANULE_BYTES};

/// The encoded length, in bytes: one sector of any device.
pub const SUPERBLOCK_BYTES: usize = 512;

const MAGIC: [u8; 8] = *b"\x89ASHLR\x1A\n";

/// The smallest slot, in bytes.
const SLOT_BYTES_MIN: u32 = 16 << 10;
/// The largest slot, in bytes.
const SLOT_BYTES_MAX: u32 = CHUNK_GRANULES_MAX * GRANULE_BYTES as u32;

/// The largest half of a state area, in bytes.
pub const STATE_BYTES_MAX: u32 = 256 << 20;

const _: () = assert!(SLOT_BYTES_MIN > SLOT_HEADERS_BYTES);
const _: () = assert!(SLOT_BYTES_MAX - SLOT_HEADERS_BYTES <= CHUNK_GRANULES_MAX * GRANULE_BYTES as u32);

/// The layout of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// The device's size when it was formatted or last grown, in bytes, rounded down to pages.
    pub size_bytes: u64,
    /// Slot size including headers, in bytes: a power of two, 16 KiB to 16 MiB.
    pub slot_bytes: u32,
    /// Number of slots.
    pub slots: u32,
    /// Alignment of appends and reads, in bytes: a power of two, 512 to 4096.
    pub align_bytes: u32,
    /// Device offset of the first fence page, in bytes.
    pub fence_start: u64,
    /// Number of fence pages. Each is stored twice.
    pub fence_pages: u32,
    /// The size of each half of the state area, which follows the fence pages, in bytes. It may be 0.
    pub state_bytes: u32,
    /// Device offset of the first slot, in bytes.
    pub slots_start: u64,
}

impl Geometry {
    /// Lays out a device of `size_bytes`. Returns `None` if no slot fits or a size is out of range.
    #[must_use]
    pub fn plan(
        size_bytes: u64,
        slot_bytes: u32,
        align_bytes: u32,
        fence_pages: u32,
        state_bytes: u32,
    ) -> Option<Self> {
        let page = u64::from(PAGE_BYTES);
        let size_bytes = size_bytes / page * page;
        let fence_start = page;
        let directory_end = fence_start + 2 * (u64::from(fence_pages) * page + u64::from(state_bytes) + page);
        // Align the slots to a likely flash erase block size, but to no more than the slot size.
        let slots_start =
            directory_end.checked_next_multiple_of(u64::from(slot_bytes.clamp(PAGE_BYTES, 1 << 20)))?;
        let slots_bytes = size_bytes.checked_sub(slots_start + page)?;
        let slots = u32::try_from(slots_bytes / u64::from(slot_bytes.max(1))).ok()?;
        let geometry = Self {
            size_bytes,
            slot_bytes,
            slots,
            align_bytes,
            fence_start,
            fence_pages,
            state_bytes,
            slots_start,
        };
        geometry.check().ok().map(|()| geometry)
    }

    /// Returns this layout extended to a device of `size_bytes`; `None` unless it has grown by a page.
    /// Existing slots and fence pages keep their places.
    #[must_use]
    pub fn grown_to(&self, size_bytes: u64) -> Option<Self> {
        let page = u64::from(PAGE_BYTES);
        let size_bytes = Some(size_bytes / page * page).filter(|&bytes| bytes > self.size_bytes)?;
        let slots =
            u32::try_from((size_bytes - page - self.slots_start) / u64::from(self.slot_bytes)).ok()?;
        Some(Self { size_bytes, slots, ..*self })
    }

    /// Returns the data capacity of a slot, in bytes.
    #[must_use]
    pub const fn chunk_bytes(&self) -> u32 {
        self.slot_bytes - SLOT_HEADERS_BYTES
    }

    /// Returns the device offset of the first header copy of `slot`. The second copy is in the next page.
    #[must_use]
    pub fn slot_start(&self, slot: u32) -> u64 {
        self.slots_start + u64::from(slot) * u64::from(self.slot_bytes)
    }

    /// Returns the device offset of the data of `slot`.
    #[must_use]
    pub fn data_start(&self, slot: u32) -> u64 {
        self.slot_start(slot) + u64::from(SLOT_HEADERS_BYTES)
    }

    /// Returns the device offset of the first copy of fence page `page`. The second copy is in the next page.
    #[must_use]
    pub fn fence_page_start(&self, page: u32) -> u64 {
        self.fence_start + u64::from(page) * 2 * u64::from(PAGE_BYTES)
    }

    /// Returns the device offset of half 0 or 1 of the state area.
    #[must_use]
    pub fn state_start(&self, half: usize) -> u64 {
        self.fence_page_start(self.fence_pages) + half as u64 * u64::from(self.state_bytes)
    }

    /// Returns the device offset of the first copy of the [`TableDirectory`](super::TableDirectory). The second copy is in
    /// the next page.
    #[must_use]
    pub fn directory_start(&self) -> u64 {
        self.state_start(1) + u64::from(self.state_bytes)
    }

    /// Returns the offset of the second superblock on a device of `size_bytes`, or `None` if it is too small.
    #[must_use]
    pub fn second_superblock(size_bytes: u64) -> Option<u64> {
        let page = u64::from(PAGE_BYTES);
        (size_bytes / page).checked_sub(1).filter(|&at| at > 0).map(|at| at * page)
    }

    /// Validates the geometry. Values read from a device must not be used in arithmetic before this check.
    fn check(&self) -> Result<(), DecodeError> {
        let page = u64::from(PAGE_BYTES);
        let slot = self.slot_bytes;
        valid(slot.is_power_of_two() && (SLOT_BYTES_MIN..=SLOT_BYTES_MAX).contains(&slot), "slot size")?;
        let align = self.align_bytes;
        valid(align.is_power_of_two() && (512..=PAGE_BYTES).contains(&align), "alignment")?;
        valid(self.size_bytes.is_multiple_of(page), "size")?;
        valid(self.fence_start >= page && self.fence_start.is_multiple_of(page), "fence offset")?;
        let fence_end = self.fence_start.checked_add(u64::from(self.fence_pages) * 2 * page);
        let after_fences = fence_end.is_some_and(|end| end <= self.slots_start);
        valid(self.fence_pages > 0 && after_fences, "number of fence pages")?;
        let fits_state = self.slots_start - self.state_start(0) >= 2 * (u64::from(self.state_bytes) + page);
        let is_state_valid =
            self.state_bytes.is_multiple_of(PAGE_BYTES) && self.state_bytes <= STATE_BYTES_MAX;
        valid(fits_state && is_state_valid, "size of the state area")?;
        valid(self.slots_start.is_multiple_of(page), "slot offset")?;
        let slots_end = self.slots_start.checked_add(u64::from(self.slots) * u64::from(slot));
        let fits = slots_end.and_then(|end| end.checked_add(page)).is_some_and(|end| end <= self.size_bytes);
        valid(self.slots > 0 && fits, "number of slots")
    }
}

/// The random secret of a device, which proves that a disk was formatted as that device. A host can learn everything else
/// in a superblock. No interface shows it, and `Debug` redacts it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DeviceSecret(pub [u8; 16]);

impl DeviceSecret {
    /// Generates the secret of a new device.
    #[must_use]
    pub fn random(rng: &impl Rng) -> Self {
        let mut secret = [0; 16];
        rng.fill_key(&mut secret);
        Self(secret)
    }
}

impl fmt::Debug for DeviceSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// The identity and layout of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// The device's UUID, generated when it was formatted.
    pub device: Uuid,
    /// The device's secret, generated when it was formatted.
    pub secret: DeviceSecret,
    /// The cluster it belongs to.
    pub cluster: Uuid,
    /// Compatible features in use.
    pub compatible: u64,
    /// The layout of the device.
    pub geometry: Geometry,
}

impl Superblock {
    /// Encodes the superblock in its on-disk format.
    #[must_use]
    pub fn encode(&self) -> [u8; SUPERBLOCK_BYTES] {
        let geometry = &self.geometry;
        let mut bytes = [0; SUPERBLOCK_BYTES];
        put(&mut bytes, 0, MAGIC);
        put(&mut bytes, 12, VERSION.to_le_bytes());
        put(&mut bytes, 16, INCOMPATIBLE_KNOWN.to_le_bytes());
        put(&mut bytes, 24, self.compatible.to_le_bytes());
        put(&mut bytes, 32, self.device.into_bytes());
        put(&mut bytes, 48, self.cluster.into_bytes());
        put(&mut bytes, 64, geometry.size_bytes.to_le_bytes());
        put(&mut bytes, 72, geometry.slot_bytes.to_le_bytes());
        put(&mut bytes, 76, geometry.slots.to_le_bytes());
        put(&mut bytes, 80, geometry.align_bytes.to_le_bytes());
        put(&mut bytes, 84, geometry.fence_pages.to_le_bytes());
        put(&mut bytes, 88, geometry.fence_start.to_le_bytes());
        put(&mut bytes, 96, geometry.slots_start.to_le_bytes());
        put(&mut bytes, 104, geometry.state_bytes.to_le_bytes());
        put(&mut bytes, 108, self.secret.0);
        seal(&mut bytes);
        bytes
    }

    /// Decodes a superblock from its on-disk format.
    ///
    /// # Errors
    /// The first defect found in `bytes`. The version is checked before the features, and the features before
    /// the remaining fields.
    pub fn decode(bytes: &[u8; SUPERBLOCK_BYTES]) -> Result<Self, DecodeError> {
        check(bytes, MAGIC)?;
        let version = u16_at(bytes, 12);
        if version > VERSION {
            return Err(DecodeError::Newer(version));
        }
        if version < VERSION {
            return Err(DecodeError::Older(version));
        }
        let unknown = u64_at(bytes, 16) & !INCOMPATIBLE_KNOWN;
        if unknown != 0 {
            return Err(DecodeError::Features(unknown));
        }
        let compatible = u64_at(bytes, 24);
        if compatible & !COMPATIBLE_KNOWN == 0 {
            reserved(&bytes[14..16])?;
            reserved(&bytes[124..])?;
        }
        let geometry = Geometry {
            size_bytes: u64_at(bytes, 64),
            slot_bytes: u32_at(bytes, 72),
            slots: u32_at(bytes, 76),
            align_bytes: u32_at(bytes, 80),
            fence_pages: u32_at(bytes, 84),
            fence_start: u64_at(bytes, 88),
            state_bytes: u32_at(bytes, 104),
            slots_start: u64_at(bytes, 96),
        };
        geometry.check()?;
        let secret = DeviceSecret(*bytes[108..].first_chunk().expect("a superblock has room for its secret"));
        Ok(Self { device: uuid_at(bytes, 32), secret, cluster: uuid_at(bytes, 48), compatible, geometry })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn example() -> Superblock {
        Superblock {
            device: Uuid::from_u128(7),
            secret: DeviceSecret([8; 16]),
            cluster: Uuid::from_u128(9),
            compatible: 0,
            geometry: Geometry::plan(10 << 20, 64 << 10, 512, 2, 0).unwrap(),
        }
    }

    /// Decodes the example after applying `change` and recomputing the checksum.
    fn with(change: impl FnOnce(&mut [u8; SUPERBLOCK_BYTES])) -> Result<Superblock, DecodeError> {
        let mut bytes = example().encode();
        change(&mut bytes);
        seal(&mut bytes);
        Superblock::decode(&bytes)
    }

    #[test]
    fn every_corrupt_byte_is_detected() {
        let bytes = example().encode();
        for at in 0..SUPERBLOCK_BYTES {
            for flip in [1, 0x80, 0xFF] {
                let mut changed = bytes;
                changed[at] ^= flip;
                assert!(Superblock::decode(&changed).is_err(), "byte {at} by {flip:#x}");
            }
        }
    }

    #[test]
    fn each_defect_has_its_own_error() {
        assert_eq!(with(|b| b[12] = 10), Err(DecodeError::Older(10)));
        assert_eq!(with(|b| b[12] = 101), Err(DecodeError::Newer(101)));
        assert_eq!(with(|b| b[107] = 1), Err(DecodeError::Field("size of the state area")));
        assert_eq!(with(|b| b[16] = 4), Err(DecodeError::Features(4)));
        assert_eq!(with(|b| b[200] = 1), Err(DecodeError::Field("reserved range")));
        assert_eq!(with(|b| b[14] = 1), Err(DecodeError::Field("reserved range")));
        assert_eq!(with(|b| b[75] = 1), Err(DecodeError::Field("slot size")));
        assert_eq!(with(|b| put(b, 76, [255; 4])), Err(DecodeError::Field("number of slots")));
        assert_eq!(with(|b| put(b, 96, [255; 8])), Err(DecodeError::Field("slot offset")));
        assert_eq!(Superblock::decode(&[0; SUPERBLOCK_BYTES]), Err(DecodeError::Blank));
        assert_eq!(Superblock::decode(&[1; SUPERBLOCK_BYTES]), Err(DecodeError::Magic));
    }

    #[test]
    fn debug_output_hides_the_secret() {
        assert!(format!("{:?}", example()).contains("secret: (secret),"));
    }

    #[test]
    fn compatible_features_may_use_reserved_fields() {
        let newer = with(|b| {
            b[24] = 1;
            b[200] = 1;
        });
        assert_eq!(newer.unwrap().compatible, 1);
    }

    #[test]
    fn plan_rejects_invalid_sizes() {
        let least = 64 << 10;
        assert!(Geometry::plan(2 * least, 64 << 10, 512, 1, 0).is_none());
        assert_eq!(Geometry::plan(2 * least + 4096, 64 << 10, 512, 1, 0).map(|g| g.slots), Some(1));
        for bytes in [0, 4096, 8191] {
            assert!(Geometry::plan(bytes, 64 << 10, 512, 1, 0).is_none());
        }
        assert!(Geometry::plan(1 << 40, 32 << 20, 512, 1, 0).is_none(), "a slot too large");
        assert!(Geometry::plan(1 << 40, 60_000, 512, 1, 0).is_none(), "not a power of two");
    }

    proptest! {
        #[test]
        fn encoding_round_trips(
            (device, cluster) in any::<(u128, u128)>(),
            secret in any::<[u8; 16]>().prop_map(DeviceSecret),
            size in 1_u64 << 20..1 << 50,
            slot_shift in 14_u32..=24,
            align_shift in 9_u32..=12,
            fence_pages in 1_u32..100,
        ) {
            let Some(geometry) = Geometry::plan(size, 1 << slot_shift, 1 << align_shift, fence_pages, 0) else {
                return Ok(());
            };
            prop_assert!(geometry.slot_start(geometry.slots) <= size - 4096);
            let (device, cluster) = (Uuid::from_u128(device), Uuid::from_u128(cluster));
            let superblock = Superblock { device, secret, cluster, compatible: 0, geometry };
            prop_assert_eq!(Superblock::decode(&superblock.encode()), Ok(superblock));
        }

        #[test]
        fn random_fields_with_a_valid_checksum_are_rejected_or_round_trip(
            mut bytes in proptest::collection::vec(any::<u8>(), 512),
        ) {
            bytes[..8].copy_from_slice(&MAGIC);
            bytes[12..32].fill(0);
            bytes[12..14].copy_from_slice(&VERSION.to_le_bytes());
            bytes[124..].fill(0);
            seal(&mut bytes);
            let bytes: [u8; 512] = bytes.try_into().unwrap();
            if let Ok(superblock) = Superblock::decode(&bytes) {
                prop_assert_eq!(superblock.encode(), bytes);
            }
        }
    }
}
