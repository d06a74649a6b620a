//! A fence page: for each lane, the epoch below which writers are rejected.
//!
//! A lane's entry never moves while it has a fence, so an update changes only one page.

use uuid::Uuid;

use super::bytes::{check, put, reserved, seal, u32_at, u64_at, uuid_at, valid};
use super::{DecodeError, PAGE_BYTES};
use crate::ids::{Epoch, LaneKey};

const MAGIC: [u8; 8] = *b"ASHLFENC";
const PAGE: usize = PAGE_BYTES as usize;
const ENTRIES_AT: usize = 64;
const ENTRY_BYTES: usize = 16;

/// Number of entries per page.
pub const FENCE_PAGE_ENTRIES: usize = (PAGE - ENTRIES_AT) / ENTRY_BYTES;

const _: () = assert!(ENTRIES_AT + FENCE_PAGE_ENTRIES * ENTRY_BYTES == PAGE);

/// A lane and its fence epoch, which is greater than 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceEntry {
    /// The lane.
    pub key: LaneKey,
    /// Writers with a lower epoch are rejected.
    pub epoch: Epoch,
}

/// A page of fences.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FencePage {
    /// The device.
    pub device: Uuid,
    /// The page's number.
    pub page: u32,
    /// Incremented with each update of the page.
    pub sequence: u64,
    /// [`FENCE_PAGE_ENTRIES`] entries.
    pub entries: Vec<Option<FenceEntry>>,
}

impl FencePage {
    /// Encodes the page in its on-disk format.
    ///
    /// # Panics
    /// If the page does not have exactly [`FENCE_PAGE_ENTRIES`] entries, or if an entry has epoch 0.
    pub fn encode(&self, bytes: &mut [u8; PAGE]) {
        assert_eq!(self.entries.len(), FENCE_PAGE_ENTRIES, "wrong number of fence entries");
        bytes.fill(0);
        put(bytes, 0, MAGIC);
        put(bytes, 12, self.page.to_le_bytes());
        put(bytes, 16, self.device.into_bytes());
        put(bytes, 32, self.sequence.to_le_bytes());
        for (index, entry) in self.entries.iter().enumerate() {
            let Some(FenceEntry { key, epoch }) = entry else { continue };
            assert!(epoch.0 > 0, "epoch 0 marks an unused entry");
            put(bytes, ENTRIES_AT + index * ENTRY_BYTES, key.0.to_le_bytes());
            put(bytes, ENTRIES_AT + index * ENTRY_BYTES + 8, epoch.0.to_le_bytes());
        }
        seal(bytes);
    }

    /// Decodes a page from its on-disk format.
    ///
    /// # Errors
    /// The first defect found in `bytes`.
    pub fn decode(bytes: &[u8; PAGE]) -> Result<Self, DecodeError> {
        check(bytes, MAGIC)?;
        reserved(&bytes[40..ENTRIES_AT])?;
        let mut entries = Vec::with_capacity(FENCE_PAGE_ENTRIES);
        for at in (ENTRIES_AT..PAGE).step_by(ENTRY_BYTES) {
            let key = u64_at(bytes, at);
            let epoch = u64_at(bytes, at + 8);
            valid(epoch > 0 || key == 0, "entry")?;
            let entry = FenceEntry { key: LaneKey(key), epoch: Epoch(epoch) };
            entries.push((epoch > 0).then_some(entry));
        }
        let device = uuid_at(bytes, 16);
        let page = u32_at(bytes, 12);
        let sequence = u64_at(bytes, 32);
        Ok(Self { device, page, sequence, entries })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pages() -> impl Strategy<Value = FencePage> {
        let entry = proptest::option::of(
            (any::<u64>(), 1_u64..)
                .prop_map(|(key, epoch)| FenceEntry { key: LaneKey(key), epoch: Epoch(epoch) }),
        );
        let entries = proptest::collection::vec(entry, FENCE_PAGE_ENTRIES);
        (any::<(u128, u32, u64)>(), entries).prop_map(|((device, page, sequence), entries)| FencePage {
            device: Uuid::from_u128(device),
            page,
            sequence,
            entries,
        })
    }

    fn encode(page: &FencePage) -> [u8; PAGE] {
        let mut bytes = [0xEE; PAGE];
        page.encode(&mut bytes);
        bytes
    }

    #[test]
    fn every_corrupt_byte_is_detected() {
        let mut entries = vec![None; FENCE_PAGE_ENTRIES];
        entries[3] = Some(FenceEntry { key: LaneKey(5), epoch: Epoch(6) });
        let bytes = encode(&FencePage { device: Uuid::from_u128(1), page: 2, sequence: 3, entries });
        for at in 0..PAGE {
            let mut changed = bytes;
            changed[at] ^= 0x10;
            assert!(FencePage::decode(&changed).is_err(), "byte {at}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn encoding_round_trips(page in pages()) {
            prop_assert_eq!(FencePage::decode(&encode(&page)), Ok(page));
        }

        #[test]
        fn encoding_is_canonical(page in pages(), at in 12..PAGE, value: u8) {
            let mut bytes = encode(&page);
            bytes[at] = value;
            seal(&mut bytes);
            if let Ok(read) = FencePage::decode(&bytes) {
                prop_assert_eq!(encode(&read), bytes);
            }
        }
    }
}
