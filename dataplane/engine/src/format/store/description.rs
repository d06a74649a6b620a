//! The description of a lane's group, which follows the slot header of a checkpoint chunk in the same page.
//!
//! The engine does not interpret the description. It has its own checksum, so that damage to it does not cost the chunk.

use super::bytes::{check, put, reserved, seal, u32_at, u64_at, valid};
use super::{DecodeError, HEADER_BYTES, PAGE_BYTES};
use crate::ids::LaneKey;

const MAGIC: [u8; 8] = *b"ASHLDESC";

/// The size of the whole structure, in bytes.
const AREA_BYTES: usize = PAGE_BYTES as usize - HEADER_BYTES;

/// The offset of the description in the structure, in bytes.
const TEXT_AT: usize = 24;

/// Maximum length of a description, in bytes.
pub const DESCRIPTION_BYTES_MAX: usize = AREA_BYTES - TEXT_AT;

/// Writes the `description` of lane `key` into the header `page` of a slot, which is zero after the header.
///
/// # Panics
/// If the description is longer than [`DESCRIPTION_BYTES_MAX`], or `page` is not one page long.
pub fn encode_description(page: &mut [u8], key: LaneKey, description: &[u8]) {
    let bytes = &mut page[HEADER_BYTES..];
    assert_eq!(bytes.len(), AREA_BYTES);
    put(bytes, 0, MAGIC);
    put(bytes, 12, (description.len() as u32).to_le_bytes());
    put(bytes, 16, key.0.to_le_bytes());
    bytes[TEXT_AT..][..description.len()].copy_from_slice(description);
    seal(bytes);
}

/// Returns the description of lane `key` in the header `page` of a slot.
///
/// # Errors
/// The first defect found.
pub fn decode_description(page: &[u8], key: LaneKey) -> Result<&[u8], DecodeError> {
    valid(page.len() == PAGE_BYTES as usize, "page")?;
    let bytes = &page[HEADER_BYTES..];
    check(bytes, MAGIC)?;
    valid(u64_at(bytes, 16) == key.0, "lane key")?;
    let parts = bytes[TEXT_AT..].split_at_checked(u32_at(bytes, 12) as usize);
    let (description, padding) = parts.ok_or(DecodeError::Field("length"))?;
    reserved(padding).map(|()| description)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_needs_its_lane_its_checksum_and_a_length_within_the_page() {
        let (mut page, longest) = ([0; PAGE_BYTES as usize], [7; DESCRIPTION_BYTES_MAX]);
        assert_eq!(decode_description(&page, LaneKey(1)), Err(DecodeError::Blank));
        encode_description(&mut page, LaneKey(1), &longest);
        assert_eq!(decode_description(&page, LaneKey(1)), Ok(&longest[..]));
        assert_eq!(decode_description(&page, LaneKey(2)), Err(DecodeError::Field("lane key")));
        put(&mut page, HEADER_BYTES + 12, u32::MAX.to_le_bytes());
        assert_eq!(decode_description(&page, LaneKey(1)), Err(DecodeError::Checksum));
        seal(&mut page[HEADER_BYTES..]);
        assert_eq!(decode_description(&page, LaneKey(1)), Err(DecodeError::Field("length")));
    }
}
