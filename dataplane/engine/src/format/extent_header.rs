//! The layout of a dedup domain's block store: a volume that is divided into *extents*, each of which starts
//! with a header that lists the fingerprints of its other blocks.

use crate::ids::{BLOCK_BYTES, LaneKey};

/// Size of a fingerprint, in bytes.
pub const FINGERPRINT_BYTES: usize = 32;

/// Blocks per extent, including the header.
pub const EXTENT_BLOCKS: u64 = (BLOCK_BYTES / FINGERPRINT_BYTES) as u64;

/// Takes the place of the header's own fingerprint.
const MAGIC: [u8; FINGERPRINT_BYTES] = *b"Ashlar dedup extent, version 1\r\n";

/// The keyed BLAKE3 hash of a block. Blocks with the same fingerprint are taken to be identical.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct Fingerprint(pub [u8; FINGERPRINT_BYTES]);

impl Fingerprint {
    /// Marks an unused place in a header.
    const NONE: Self = Self([0; FINGERPRINT_BYTES]);

    /// Computes the fingerprint of `block` in the domain whose block store is lane `store`. Hosts do not know
    /// that key, so they cannot aim at one bucket of the index.
    #[must_use]
    pub fn of(store: LaneKey, block: &[u8]) -> Self {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&store.0.to_le_bytes());
        Self(blake3::keyed_hash(&key, block).into())
    }

    /// Returns the `nth` of the 4 words of the fingerprint, which are independent hashes.
    #[must_use]
    pub fn word(&self, nth: usize) -> u64 {
        u64::from_le_bytes(self.0.as_chunks().0[nth])
    }
}

/// The fingerprints of the blocks of one extent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtentHeader {
    first: u64,
    fingerprints: Vec<Fingerprint>,
}

impl ExtentHeader {
    /// Returns the header of `extent` with no fingerprints.
    #[must_use]
    pub fn empty(extent: u64) -> Self {
        Self { first: extent * EXTENT_BLOCKS, fingerprints: vec![Fingerprint::NONE; EXTENT_BLOCKS as usize] }
    }

    /// Decodes the header of `extent`. Anything else counts as empty, which only forgoes deduplication.
    #[must_use]
    pub fn decode(extent: u64, bytes: &[u8]) -> Self {
        let mut header = Self::empty(extent);
        if let Some(listed) = bytes.strip_prefix(&MAGIC) {
            for (place, bytes) in header.fingerprints[1..].iter_mut().zip(listed.as_chunks().0) {
                *place = Fingerprint(*bytes);
            }
        }
        header
    }

    /// Encodes the header. An empty one is all zeros, and therefore takes no space.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes: Vec<u8> = self.fingerprints.iter().flat_map(|fingerprint| fingerprint.0).collect();
        if self.blocks().next().is_some() {
            bytes[..FINGERPRINT_BYTES].copy_from_slice(&MAGIC);
        }
        bytes
    }

    /// Returns the number of the extent.
    #[must_use]
    pub const fn extent(&self) -> u64 {
        self.first / EXTENT_BLOCKS
    }

    /// Returns each listed block with its fingerprint.
    pub fn blocks(&self) -> impl Iterator<Item = (u64, &Fingerprint)> {
        (self.first..).zip(&self.fingerprints).filter(|(_, fingerprint)| **fingerprint != Fingerprint::NONE)
    }

    /// Returns true if `block`, which must be in the extent, has `fingerprint`.
    #[must_use]
    pub fn lists(&self, block: u64, fingerprint: &Fingerprint) -> bool {
        self.fingerprints[(block - self.first) as usize] == *fingerprint
    }

    /// Lists `block`, which must be a data block of the extent.
    pub fn insert(&mut self, block: u64, fingerprint: Fingerprint) {
        assert!(block > self.first, "block {block} is not a data block of the extent");
        self.fingerprints[(block - self.first) as usize] = fingerprint;
    }

    /// Removes `block`, which must be in the extent, and returns its fingerprint if it was listed.
    pub fn remove(&mut self, block: u64) -> Option<Fingerprint> {
        let place = &mut self.fingerprints[(block - self.first) as usize];
        Some(std::mem::replace(place, Fingerprint::NONE)).filter(|removed| *removed != Fingerprint::NONE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_round_trips_and_is_zeros_when_empty() {
        let mut header = ExtentHeader::empty(3);
        let fingerprint = Fingerprint::of(LaneKey(1), &[7; BLOCK_BYTES]);
        header.insert(4 * EXTENT_BLOCKS - 1, fingerprint);
        let bytes = header.encode();
        assert_eq!(bytes[BLOCK_BYTES - FINGERPRINT_BYTES..], fingerprint.0);
        assert_eq!(ExtentHeader::decode(3, &bytes), header);
        assert_eq!(ExtentHeader::decode(3, &bytes[1..]), ExtentHeader::empty(3));
        assert_eq!(header.remove(4 * EXTENT_BLOCKS - 1), Some(fingerprint));
        assert_eq!(header.encode(), [0; BLOCK_BYTES]);
    }

    #[test]
    fn fingerprints_differ_between_domains() {
        assert_ne!(Fingerprint::of(LaneKey(1), &[7; 64]), Fingerprint::of(LaneKey(2), &[7; 64]));
    }
}
