//! Checksums.
//!
//! CRC32C (Castagnoli: RFC 3720, section 12.1) is the digest of NVMe/TCP and iSCSI, and protects the fixed structures
//! of a device. Its values are finalised CRCs: initial value all ones, reflected, final inversion.
//!
//! [`data_checksum`] protects stored data.

use std::hash::Hasher;
use std::sync::OnceLock;

use crc_fast::{CrcAlgorithm, Digest, checksum_combine, crc32_iscsi};
use twox_hash::XxHash3_64;

/// Returns the checksum of stored data: the low 32 bits of the 64-bit XXH3 hash, with the default secret and `seed`.
///
/// A CRC would not do, because it is linear. All blocks that end in their own CRC32C, as the pages of some databases
/// do, have the same CRC32C, so one such block could be returned in place of another. Whoever knows `seed` can find
/// other data with the same checksum.
#[must_use]
pub fn data_checksum(seed: u64, data: &[u8]) -> u32 {
    XxHash3_64::oneshot_with_seed(seed, data) as u32
}

/// Computes the [`data_checksum`], with the seed 0, of data that arrives in pieces.
#[derive(Clone, Default)]
pub struct DataChecksum(Box<XxHash3_64>);

impl DataChecksum {
    /// Adds the next piece. The result does not depend on where the data is split.
    pub fn update(&mut self, piece: &[u8]) {
        self.0.write(piece);
    }

    /// Returns the checksum of all pieces so far.
    #[must_use]
    pub fn value(&self) -> u32 {
        self.0.finish() as u32
    }
}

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

    #[test]
    fn data_checksum_is_xxh3() {
        // The reference implementation gives 2D06800538D394C2h for the empty input.
        assert_eq!(data_checksum(0, b""), 0x38D3_94C2);
        assert_ne!(data_checksum(1, b""), 0x38D3_94C2);
    }

    #[test]
    fn data_checksum_tells_apart_blocks_that_end_in_their_own_crc() {
        let [first, second] = [1, 2].map(|byte| {
            let body = [byte; CRC_BLOCK_BYTES - 4];
            [&body[..], &crc32c(&body).to_le_bytes()].concat()
        });
        assert_eq!(crc32c(&first), crc32c(&second));
        assert_ne!(data_checksum(0, &first), data_checksum(0, &second));
    }

    proptest! {
        #[test]
        fn data_checksum_does_not_depend_on_the_pieces(
            data in proptest::collection::vec(any::<u8>(), 0..3000),
            piece_bytes in 1_usize..1500,
        ) {
            let mut checksum = DataChecksum::default();
            data.chunks(piece_bytes).for_each(|piece| checksum.update(piece));
            prop_assert_eq!(checksum.value(), data_checksum(0, &data));
        }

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
