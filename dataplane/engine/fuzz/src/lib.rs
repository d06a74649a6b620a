//! The engine's fuzz targets as functions, so that tests and examples can call them too.
//!
//! `examples/engine_seeds.rs` writes the seed corpora.

mod format;
mod open;
mod segment;

pub use format::store_format;
pub use open::{Patch, store_open};
pub use segment::{ALIGN, KEY, LANE, SECRET, SEGMENT, segment_format};

/// The byte range of the checksum in every store structure.
const CRC_AT: std::ops::Range<usize> = 8..12;

/// Recomputes the checksum of a store structure, so that the fuzzer reaches the code after the checksum test.
fn reseal(bytes: &mut [u8]) {
    let crc = ashlar_codec::crc32c_append(ashlar_codec::crc32c(&bytes[..8]), &bytes[CRC_AT.end..]);
    bytes[CRC_AT].copy_from_slice(&crc.to_le_bytes());
}
