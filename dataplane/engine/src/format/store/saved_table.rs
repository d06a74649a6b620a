//! The saved slot table: what the slot headers said when the store was closed, in 1/128 of their size.
//!
//! The pages of the table are in the data of free slots. The directory has a fixed place, and lists those slots.

use uuid::Uuid;

use super::bytes::{check, put, reserved, seal, u8_at, u32_at, u64_at, uuid_at, valid};
use super::slot::{FREE, LabelLayout, SEALED, seal_at};
use super::{Content, DecodeError, Geometry, PAGE_BYTES};

const DIRECTORY_MAGIC: [u8; 8] = *b"ASHLTDIR";
const PAGE_MAGIC: [u8; 8] = *b"ASHLTABL";

const PAGE: usize = PAGE_BYTES as usize;

/// The offset of the list in a directory or a page, in bytes.
const LIST_AT: usize = 64;
const ENTRY_BYTES: usize = 64;

/// The number of slots that one page describes.
pub const TABLE_PAGE_ENTRIES: usize = (PAGE - LIST_AT) / ENTRY_BYTES;

/// The number of slots that a directory can list.
pub const TABLE_SLOTS_MAX: usize = (PAGE - LIST_AT) / size_of::<u32>();

const NOT_SAVED: u8 = 0;
const LABEL: LabelLayout = LabelLayout {
    kind: 1,
    store_number: 2,
    lane_index: 4,
    key: 8,
    segment: 16,
    epoch: 24,
    creation: 32,
    secret: 40,
};
const LENGTH_AT: usize = 56;

/// The directory of a device's saved slot table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableDirectory {
    /// The device.
    pub device: Uuid,
    /// A random number that the pages of this table repeat. The slots of the pages may have held an older table, or
    /// data of a host, and neither can have this number.
    pub nonce: [u8; 16],
    /// No slot header had a greater sequence number when the table was saved.
    pub sequence: u64,
    /// The slots whose data are the pages, in order; at most [`TABLE_SLOTS_MAX`].
    pub slots: Vec<u32>,
}

impl TableDirectory {
    /// Returns the directory of a `device` that has no saved table.
    #[must_use]
    pub const fn empty(device: Uuid) -> Self {
        Self { device, nonce: [0; 16], sequence: 0, slots: Vec::new() }
    }

    /// Returns the device offset of page `number`, or `None` if the listed slots end before that page.
    #[must_use]
    pub fn page_start(&self, geometry: &Geometry, number: u32) -> Option<u64> {
        let pages_per_slot = geometry.chunk_bytes() / PAGE_BYTES;
        let slot = *self.slots.get((number / pages_per_slot) as usize).filter(|it| **it < geometry.slots)?;
        Some(geometry.data_start(slot) + u64::from(number % pages_per_slot * PAGE_BYTES))
    }

    /// Encodes the directory in its on-disk format.
    ///
    /// # Panics
    /// If it lists more than [`TABLE_SLOTS_MAX`] slots.
    pub fn encode(&self, bytes: &mut [u8; PAGE]) {
        bytes.fill(0);
        put(bytes, 0, DIRECTORY_MAGIC);
        put(bytes, 12, (self.slots.len() as u32).to_le_bytes());
        put(bytes, 16, self.device.into_bytes());
        put(bytes, 32, self.nonce);
        put(bytes, 48, self.sequence.to_le_bytes());
        for (index, slot) in self.slots.iter().enumerate() {
            put(bytes, LIST_AT + index * size_of::<u32>(), slot.to_le_bytes());
        }
        seal(bytes);
    }

    /// Decodes a directory from its on-disk format.
    ///
    /// # Errors
    /// The first defect found in `bytes`.
    pub fn decode(bytes: &[u8; PAGE]) -> Result<Self, DecodeError> {
        check(bytes, DIRECTORY_MAGIC)?;
        reserved(&bytes[56..LIST_AT])?;
        let count = u32_at(bytes, 12) as usize;
        valid(count <= TABLE_SLOTS_MAX, "number of slots")?;
        let (list, padding) = bytes[LIST_AT..].split_at(count * size_of::<u32>());
        reserved(padding)?;
        let slots = list.chunks(size_of::<u32>()).map(|slot| u32_at(slot, 0)).collect();
        Ok(Self { device: uuid_at(bytes, 16), nonce: nonce_of(bytes), sequence: u64_at(bytes, 48), slots })
    }
}

/// One page of a saved slot table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TablePage {
    /// The number of this page. It describes the slots from `number` x [`TABLE_PAGE_ENTRIES`] on.
    pub number: u32,
    /// The nonce of the table's directory.
    pub nonce: [u8; 16],
    /// The contents of each slot, or `None` if its header must be read. An open chunk is encoded as `None`.
    pub entries: [Option<Content>; TABLE_PAGE_ENTRIES],
}

impl TablePage {
    /// Encodes the page in its on-disk format.
    pub fn encode(&self, bytes: &mut [u8; PAGE]) {
        bytes.fill(0);
        put(bytes, 0, PAGE_MAGIC);
        put(bytes, 12, self.number.to_le_bytes());
        put(bytes, 32, self.nonce);
        for (entry, content) in bytes[LIST_AT..].chunks_mut(ENTRY_BYTES).zip(self.entries) {
            match content {
                None | Some(Content::Open(_)) => entry[0] = NOT_SAVED,
                Some(Content::Free) => entry[0] = FREE,
                Some(Content::Sealed(label, seal)) => {
                    entry[0] = SEALED;
                    LABEL.encode(entry, label);
                    put(entry, LENGTH_AT, seal.length.to_le_bytes());
                }
            }
        }
        seal(bytes);
    }

    /// Decodes a page from its on-disk format.
    ///
    /// # Errors
    /// The first defect found in `bytes`.
    pub fn decode(bytes: &[u8; PAGE]) -> Result<Self, DecodeError> {
        check(bytes, PAGE_MAGIC)?;
        reserved(&bytes[16..32])?;
        reserved(&bytes[48..LIST_AT])?;
        let mut entries = [None; TABLE_PAGE_ENTRIES];
        for (content, entry) in entries.iter_mut().zip(bytes[LIST_AT..].chunks(ENTRY_BYTES)) {
            *content = decode_entry(entry)?;
        }
        Ok(Self { number: u32_at(bytes, 12), nonce: nonce_of(bytes), entries })
    }
}

fn nonce_of(bytes: &[u8; PAGE]) -> [u8; 16] {
    *bytes[32..].first_chunk().expect("a page has room for its nonce")
}

fn decode_entry(entry: &[u8]) -> Result<Option<Content>, DecodeError> {
    match u8_at(entry, 0) {
        NOT_SAVED => reserved(&entry[1..]).map(|()| None),
        FREE => reserved(&entry[1..]).map(|()| Some(Content::Free)),
        SEALED => {
            [&entry[3..4], &entry[6..8], &entry[LENGTH_AT + 4..]].into_iter().try_for_each(reserved)?;
            Ok(Some(Content::Sealed(LABEL.decode(entry)?, seal_at(entry, LENGTH_AT)?)))
        }
        _ => Err(DecodeError::Field("state")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::format::store::slot::tests::contents;

    fn pages() -> impl Strategy<Value = TablePage> {
        let entry = contents().prop_map(|content| Some(content).filter(|it| !matches!(it, Content::Open(_))));
        let entries = proptest::collection::vec(entry, TABLE_PAGE_ENTRIES);
        (any::<(u32, [u8; 16])>(), entries).prop_map(|((number, nonce), entries)| TablePage {
            number,
            nonce,
            entries: entries.try_into().unwrap(),
        })
    }

    proptest! {
        #[test]
        fn a_page_round_trips_and_its_encoding_is_canonical(page in pages(), at in 12_usize..256, value: u8) {
            let (mut bytes, mut again) = ([1; PAGE], [2; PAGE]);
            page.encode(&mut bytes);
            prop_assert_eq!(TablePage::decode(&bytes), Ok(page));
            bytes[at] = value;
            seal(&mut bytes);
            if let Ok(read) = TablePage::decode(&bytes) {
                read.encode(&mut again);
                prop_assert_eq!(again, bytes);
            }
        }
    }

    #[test]
    fn a_directory_leads_to_no_page_outside_its_slots_or_the_device() {
        let geometry = Geometry::plan(1 << 20, 16 << 10, 512, 1, 0).unwrap();
        let directory =
            TableDirectory { slots: vec![5, geometry.slots], ..TableDirectory::empty(Uuid::max()) };
        let starts = [0, 1, 2, 4].map(|number| directory.page_start(&geometry, number));
        assert_eq!(starts, [Some(geometry.data_start(5)), Some(geometry.data_start(5) + 4096), None, None]);

        let mut bytes = [1; PAGE];
        directory.encode(&mut bytes);
        assert_eq!(TableDirectory::decode(&bytes), Ok(directory));
        put(&mut bytes, 12, (TABLE_SLOTS_MAX as u32 + 1).to_le_bytes());
        seal(&mut bytes);
        assert_eq!(TableDirectory::decode(&bytes), Err(DecodeError::Field("number of slots")));
    }
}
