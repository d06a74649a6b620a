//! The decoders of superblock, slot header, fence page, state frame and saved slot table.

use ashlar_engine::format::store::{
    COMPATIBLE_KNOWN, FencePage, HEADER_BYTES, PAGE_BYTES, STATE_HEADER_BYTES, SUPERBLOCK_BYTES, SlotHeader,
    StateFrame, Superblock, TableDirectory, TablePage,
};

use crate::reseal;

/// Fuzzes the store's decoders. The first byte, modulo 3, selects the structure in the remaining bytes:
/// superblock, slot header, or any of the other structures. The checksum is recomputed unless that byte's highest bit is set.
/// Asserts that a decoded structure re-encodes to the same bytes.
pub fn store_format(data: &[u8]) {
    let Some((&which, rest)) = data.split_first() else { return };
    let resealed = |bytes: &mut [u8]| {
        let len = rest.len().min(bytes.len());
        bytes[..len].copy_from_slice(&rest[..len]);
        if which & 0x80 == 0 {
            reseal(bytes);
        }
    };
    match which % 3 {
        0 => {
            let mut bytes = [0; SUPERBLOCK_BYTES];
            resealed(&mut bytes);
            if let Ok(decoded) = Superblock::decode(&bytes) {
                let geometry = decoded.geometry;
                assert!(
                    geometry.slot_start(geometry.slots) < geometry.size_bytes,
                    "the slots are on the device"
                );
                assert!(decoded.compatible & !COMPATIBLE_KNOWN != 0 || decoded.encode() == bytes);
            }
        }
        1 => {
            let mut bytes = [0; HEADER_BYTES];
            resealed(&mut bytes);
            if let Ok(decoded) = SlotHeader::decode(&bytes) {
                assert_eq!(decoded.encode(), bytes);
            }
        }
        _ => {
            let mut bytes = [0; PAGE_BYTES as usize];
            resealed(&mut bytes);
            let mut again = [0xFF; PAGE_BYTES as usize];
            if let Ok(decoded) = FencePage::decode(&bytes) {
                decoded.encode(&mut again);
                assert_eq!(again, bytes);
            }
            if let Ok(decoded) = TableDirectory::decode(&bytes) {
                decoded.encode(&mut again);
                assert_eq!(again, bytes);
            }
            if let Ok(decoded) = TablePage::decode(&bytes) {
                decoded.encode(&mut again);
                assert_eq!(again, bytes);
            }
            let mut bytes = [0; STATE_HEADER_BYTES];
            resealed(&mut bytes);
            if let Ok(decoded) = StateFrame::decode(&bytes) {
                assert_eq!(decoded.encode(), bytes);
            }
        }
    }
}
