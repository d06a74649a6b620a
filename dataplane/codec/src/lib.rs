//! Checksums. CRC32C (Castagnoli: RFC 3720, section 12.1) is the NVMe/TCP digest and the engine's block
//! checksum.
//!
//! The values are finalised CRCs: initial value all ones, reflected, final inversion.

use std::sync::OnceLock;

use crc_fast::{CrcAlgorithm, Digest, checksum_combine, crc32_iscsi};

/// Block size, in bytes, of the implementation installed by [`use_for_blocks`].
pub const CRC_BLOCK_BYTES: usize = 4096;

/// A function that extends a finalised CRC32C over a slice of blocks and returns the new CRC.
pub type BlocksCrc = fn(u32, &[[u8; CRC_BLOCK_BYTES]]) -> u32;

static FOR_BLOCKS: OnceLock<BlocksCrc> = OnceLock::new();

/// Installs `implementation` for the whole blocks passed to [`crc32c`] and [`crc32c_append`].
///
/// This lets a crate that may use `unsafe` supply CPU instructions that this crate cannot use. The
/// implementation must produce identical results. Only the first call has an effect.
pub fn use_for_blocks(implementation: BlocksCrc) {
    FOR_BLOCKS.get_or_init(|| implementation);
}

/// Returns the CRC32C of `data`.
#[must_use]
pub fn crc32c(data: &[u8]) -> u32 {
    if data.len() < CRC_BLOCK_BYTES || FOR_BLOCKS.get().is_none() {
        return crc32_iscsi(data);
    }
    crc32c_append(0, data)
}

/// Extends `crc` over `data` and returns the new CRC32C. Pass 0 to start a new checksum.
#[must_use]
pub fn crc32c_append(mut crc: u32, mut data: &[u8]) -> u32 {
    if data.len() >= CRC_BLOCK_BYTES
        && let Some(implementation) = FOR_BLOCKS.get()
    {
        let (blocks, rest) = data.as_chunks();
        crc = implementation(crc, blocks);
        if rest.is_empty() {
            return crc;
        }
        data = rest;
    }
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(data);
    digest.finalize() as u32
}

/// Returns the CRC32C of two concatenated buffers, given only their CRCs. `second_len` is in bytes.
#[must_use]
pub fn crc32c_combine(first: u32, second: u32, second_len: u64) -> u32 {
    checksum_combine(CrcAlgorithm::Crc32Iscsi, u64::from(first), u64::from(second), second_len) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Computes the CRC bit by bit from the polynomial (reflected 82F63B78h).
    fn reference(data: &[u8]) -> u32 {
        let mut crc = u32::MAX;
        for &byte in data {
            crc ^= u32::from(byte);
            for _ in 0..8 {
                crc = (crc >> 1) ^ if crc & 1 == 1 { 0x82F6_3B78 } else { 0 };
            }
        }
        !crc
    }

    #[test]
    fn known_values() {
        // RFC 3720, appendix B.4.
        assert_eq!(crc32c(&[0; 32]), 0x8A91_36AA);
        assert_eq!(crc32c(&[0xFF; 32]), 0x62A8_AB43);
        assert_eq!(crc32c(b""), 0);
    }

    proptest! {
        #[test]
        fn all_functions_match_the_bitwise_reference(
            a in proptest::collection::vec(any::<u8>(), 0..600),
            b in proptest::collection::vec(any::<u8>(), 0..600),
        ) {
            let both: Vec<u8> = a.iter().chain(&b).copied().collect();
            prop_assert_eq!(crc32c(&both), reference(&both));
            prop_assert_eq!(crc32c_append(crc32c(&a), &b), reference(&both));
            prop_assert_eq!(crc32c_combine(crc32c(&a), crc32c(&b), b.len() as u64), reference(&both));
        }
    }
}
