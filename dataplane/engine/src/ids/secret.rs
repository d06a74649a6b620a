//! The secret of a segment, which tells the engine's own metadata from bytes that a host has written.
//!
//! Freed slots are not erased, and recovery reads beyond the end of an open segment to find that end. It therefore
//! meets old blocks of hosts, which can hold anything, including a perfect imitation of a log record or a checkpoint.
//! A checksum cannot reject an imitation, because the host can compute the checksum too.
//!
//! Each segment has a random secret, which is stored in the slot headers of its chunks, where no host's data is ever
//! written. Each structure in the segment carries a *tag*: a keyed hash of its bytes, of its kind, and of its offset.
//! `docs/design/host-data.md` has the argument, and `FORMATS.md` the construction.

use std::fmt;

use ashlar_env::Rng;

use super::{LaneKey, SegmentId};

/// Size of a [`SegmentSecret`] and of a [`Tag`], in bytes.
pub const TAG_BYTES: usize = 16;

/// The keyed hash that authenticates a structure.
pub type Tag = [u8; TAG_BYTES];

/// The random secret of one segment. No interface shows it, and `Debug` redacts it.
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
pub struct SecretGenerator([u8; blake3::KEY_LEN]);

impl SecretGenerator {
    /// Creates a generator whose secrets nobody else can predict.
    #[must_use]
    pub fn random(rng: &impl Rng) -> Self {
        let mut seed = [0; blake3::KEY_LEN];
        rng.fill_key(&mut seed);
        Self(seed)
    }

    /// Creates a generator whose secrets follow from the key of a lane, which a host can compute from the UUID of its
    /// volume. This is a planted bug, and the best guess of the simulator's hostile hosts.
    #[doc(hidden)]
    #[must_use]
    pub fn predictable(lane: LaneKey) -> Self {
        Self(*blake3::hash(&lane.0.to_le_bytes()).as_bytes())
    }

    /// Returns the secret for the new segment `segment`. One secret reveals nothing about another.
    #[must_use]
    pub fn secret_of(&self, segment: SegmentId) -> SegmentSecret {
        SegmentSecret(truncated(&blake3::keyed_hash(&self.0, &segment.0.to_le_bytes())))
    }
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
    fn debug_output_hides_the_secret() {
        assert_eq!(format!("{:?}", SECRET.at(7)), "TagKey { secret: (secret), offset: 7 }");
    }
}
