//! The secret of a segment, which tells the engine's own metadata from bytes that a host has written.
//!
//! Freed slots are not erased, and recovery reads beyond the end of an open segment to find that end. It therefore
//! meets old blocks of hosts, which can hold anything, including a perfect imitation of a log record or a checkpoint.
//! A checksum cannot reject an imitation, because the host can compute the checksum too.
//!
//! Each segment has a random secret, which is stored in the slot headers of its chunks, where no host's data is ever
//! written. Each structure in the segment carries a *tag*: a keyed hash of its bytes, of its kind, and of its offset.
//!
//! A host could also prepare a block that has the checksum of another host's future block. The checksums of a lane therefore
//! have a random seed, which is part of the secret of each of its segments.
//!
//! `docs/design/host-data.md` has the argument, and `FORMATS.md` the construction.

use std::fmt;

use ashlar_codec::data_checksum;
use ashlar_env::Rng;

use super::{LaneKey, SegmentId};

/// Size of a [`SegmentSecret`] and of a [`Tag`], in bytes.
pub const TAG_BYTES: usize = 16;

/// The keyed hash that authenticates a structure.
pub type Tag = [u8; TAG_BYTES];

/// The random seed of the checksums of a lane's blocks and map pages. It never changes, because a block keeps its checksum
/// when it moves to another segment. No interface shows it, and `Debug` redacts it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ChecksumSeed(pub u64);

impl ChecksumSeed {
    /// Returns the checksum of a block or map page that is stored as `bytes`.
    #[must_use]
    pub fn checksum(self, bytes: &[u8]) -> u32 {
        data_checksum(self.0, bytes)
    }
}

impl fmt::Debug for ChecksumSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// The random secret of one segment. No interface shows it, and `Debug` redacts it.
///
/// The XOR of its halves is the [`ChecksumSeed`] of the lane, so whatever can read a segment can also verify its blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SegmentSecret(pub [u8; TAG_BYTES]);

impl SegmentSecret {
    /// The value in the slot header of a shard. The segments in a stripe keep their own secrets, in the segment table.
    pub const NONE: Self = Self([0; TAG_BYTES]);

    /// Returns the key for the structure at byte `offset` of the segment.
    #[must_use]
    pub const fn at(self, offset: u32) -> TagKey {
        TagKey { secret: self, offset }
    }

    /// Returns the seed of the checksums in the segment.
    #[must_use]
    pub const fn checksum_seed(self) -> ChecksumSeed {
        let halves = u128::from_le_bytes(self.0);
        ChecksumSeed(halves as u64 ^ (halves >> 64) as u64)
    }
}

impl fmt::Debug for SegmentSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// What a tag authenticates. The tag of one kind of structure is never valid for another kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum TagPurpose {
    /// The header of a log record, with its extents.
    RecordHeader = 1,
    /// A control operation in the payload of a log record.
    Control = 2,
    /// The header of a batch.
    BatchHeader = 3,
    /// The item descriptors of a batch, or the payload of a relocation index.
    BatchContents = 4,
    /// A whole checkpoint.
    Checkpoint = 5,
    /// No bytes: marks the first sector of a checkpoint, so that a torn checkpoint can be recognized.
    CheckpointMark = 6,
}

/// Computes the tags of the structure at one offset of one segment. A structure that a device has written to another
/// place fails verification there.
#[derive(Clone, Copy, Debug)]
pub struct TagKey {
    secret: SegmentSecret,
    offset: u32,
}

impl TagKey {
    /// Returns the tag of `bytes`.
    #[must_use]
    pub fn tag(self, purpose: TagPurpose, bytes: &[u8]) -> Tag {
        truncated(&blake3::keyed_hash(&self.hash_key(purpose), bytes))
    }

    /// Returns the tag of the concatenation of `parts`.
    #[must_use]
    pub fn tag_of_parts(self, purpose: TagPurpose, parts: &[&[u8]]) -> Tag {
        let mut hasher = blake3::Hasher::new_keyed(&self.hash_key(purpose));
        for part in parts {
            hasher.update(part);
        }
        truncated(&hasher.finalize())
    }

    /// Returns the offset of the structure in its segment, in bytes.
    #[must_use]
    pub const fn offset(self) -> u32 {
        self.offset
    }

    /// Returns the seed of the checksums in the segment.
    #[must_use]
    pub const fn checksum_seed(self) -> ChecksumSeed {
        self.secret.checksum_seed()
    }

    fn hash_key(self, purpose: TagPurpose) -> [u8; blake3::KEY_LEN] {
        let mut key = [0; blake3::KEY_LEN];
        key[..TAG_BYTES].copy_from_slice(&self.secret.0);
        key[TAG_BYTES..TAG_BYTES + 4].copy_from_slice(&self.offset.to_le_bytes());
        key[TAG_BYTES + 4] = purpose as u8;
        key
    }
}

fn truncated(hash: &blake3::Hash) -> Tag {
    *hash.as_bytes().first_chunk().expect("a hash is longer than a tag")
}

/// Generates the secrets of the segments that one writer of a lane creates. It is never stored.
#[derive(Clone, Copy)]
pub struct SecretGenerator {
    key: [u8; blake3::KEY_LEN],
    checksum_seed: ChecksumSeed,
}

impl SecretGenerator {
    fn from_key(key: [u8; blake3::KEY_LEN]) -> Self {
        Self { key, checksum_seed: ChecksumSeed(derive(&key, b"checksum seed")) }
    }

    /// Creates a generator whose secrets nobody else can predict, with the checksum seed for a new lane.
    #[must_use]
    pub fn random(rng: &impl Rng) -> Self {
        let mut key = [0; blake3::KEY_LEN];
        rng.fill_key(&mut key);
        Self::from_key(key)
    }

    /// Creates a generator whose secrets follow from the key of a lane, which a host can compute from the UUID of its
    /// volume. This is a planted bug, and the best guess of the simulator's hostile hosts.
    #[doc(hidden)]
    #[must_use]
    pub fn predictable(lane: LaneKey) -> Self {
        Self::from_key(*blake3::hash(&lane.0.to_le_bytes()).as_bytes())
    }

    /// Returns the generator for a lane that already has `checksum_seed`.
    #[must_use]
    pub const fn with_checksum_seed(self, checksum_seed: ChecksumSeed) -> Self {
        Self { checksum_seed, ..self }
    }

    /// Returns the seed that is part of all secrets from this generator.
    #[must_use]
    pub const fn checksum_seed(&self) -> ChecksumSeed {
        self.checksum_seed
    }

    /// Returns the secret for the new segment `segment`. Other secrets reveal nothing about its first 64 bits.
    #[must_use]
    pub fn secret_of(&self, segment: SegmentId) -> SegmentSecret {
        let own = derive(&self.key, &segment.0.to_le_bytes());
        SegmentSecret((u128::from(own ^ self.checksum_seed.0) << 64 | u128::from(own)).to_le_bytes())
    }
}

/// Returns the random number called `name` that follows from `key`.
fn derive(key: &[u8; blake3::KEY_LEN], name: &[u8]) -> u64 {
    u128::from_le_bytes(truncated(&blake3::keyed_hash(key, name))) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: SegmentSecret = SegmentSecret([0xA5; TAG_BYTES]);

    #[test]
    fn a_tag_depends_on_secret_offset_purpose_and_bytes() {
        let tag = SECRET.at(512).tag(TagPurpose::Checkpoint, b"abc");
        assert_eq!(SECRET.at(512).tag_of_parts(TagPurpose::Checkpoint, &[b"a", b"bc"]), tag);
        assert_ne!(SegmentSecret::NONE.at(512).tag(TagPurpose::Checkpoint, b"abc"), tag);
        assert_ne!(SECRET.at(1024).tag(TagPurpose::Checkpoint, b"abc"), tag);
        assert_ne!(SECRET.at(512).tag(TagPurpose::RecordHeader, b"abc"), tag);
        assert_ne!(SECRET.at(512).tag(TagPurpose::Checkpoint, b"abd"), tag);
    }

    #[test]
    fn the_secrets_of_a_lane_differ_and_have_its_checksum_seed() {
        let [creator, other] = [1, 2].map(|byte| SecretGenerator::from_key([byte; blake3::KEY_LEN]));
        assert_ne!(creator.checksum_seed(), other.checksum_seed());
        let successor = other.with_checksum_seed(creator.checksum_seed());
        let first = creator.secret_of(SegmentId(1));
        for secret in [creator.secret_of(SegmentId(2)), successor.secret_of(SegmentId(1))] {
            assert_ne!(secret, first);
            assert_eq!(secret.checksum_seed(), creator.checksum_seed());
        }
    }

    #[test]
    fn debug_output_hides_the_secret() {
        assert_eq!(format!("{:?}", ChecksumSeed(7)), "(secret)");
        assert_eq!(format!("{:?}", SECRET.at(7)), "TagKey { secret: (secret), offset: 7 }");
    }
}
