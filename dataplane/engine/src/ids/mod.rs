//! The identifiers and units of the engine.

mod class;
mod secret;
mod segment_map;
mod store_set;

use std::fmt;
use std::ops::RangeInclusive;

pub use class::DeviceClass;
pub use secret::{ChecksumSeed, SecretGenerator, SegmentSecret, TAG_BYTES, Tag, TagKey, TagPurpose};
pub(crate) use segment_map::SegmentMap;
pub use store_set::{REPLICAS_MAX, STORES_MAX, StoreSet};

/// The unit of mapping and checksum, in bytes.
pub const BLOCK_BYTES: usize = 4096;

/// The binary logarithm of [`BLOCK_BYTES`].
pub const BLOCK_SHIFT: u32 = 12;

/// The unit in which the map addresses stored data, in bytes. Compressed blocks are aligned to it.
pub const GRANULE_BYTES: usize = 64;

/// Size of an uncompressed block, in granules.
pub const BLOCK_GRANULES: u8 = (BLOCK_BYTES / GRANULE_BYTES) as u8;

/// Maximum size of a chunk, in granules (16 MiB). Positions take 18 bits of a map entry.
pub const CHUNK_GRANULES_MAX: u32 = 1 << 18;

/// The key under which a lane's chunks and fences are stored. Never reused.
///
/// The first lane of a volume group has the group's random ID as its key; further lanes have the following
/// numbers. The engine does not know which lanes form a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct LaneKey(pub u64);

impl fmt::Debug for LaneKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lane {:016x}", self.0)
    }
}

/// A lane's identity as recorded in on-disk structures. A lane is one reactor's share of a volume group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LaneId {
    /// The lane's key.
    pub key: LaneKey,
    /// Distinguishes lanes that share a key, and therefore a fence. In a node, where each lane has its own key,
    /// it is 0 except in [`Self::shards`].
    pub index: u16,
}

impl LaneId {
    /// Returns the ID under which the lane's shards are stored. It keeps them out of the listings and the space
    /// reservation of a replica in the same pool.
    #[must_use]
    pub const fn shards(self) -> Self {
        Self { key: self.key, index: self.index | 1 }
    }
}

/// A segment's number in its lane, from 1; never reused.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct SegmentId(pub u64);

impl SegmentId {
    /// The highest number, which has the 39 bits of a map entry. At 16 MiB per segment, a lane reaches it after 8 EiB of
    /// writes: 272 years at 1 GiB/s.
    pub const MAX: Self = Self((1 << 39) - 1);

    /// Returns the segment with a `number` from a device or a peer, or `None` if it exceeds [`Self::MAX`].
    #[must_use]
    pub const fn checked(number: u64) -> Option<Self> {
        if number <= Self::MAX.0 { Some(Self(number)) } else { None }
    }
}

/// A writer's epoch. A chunk store rejects appends with an epoch below the group's fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

/// A snapshot's number in its lane, from 1. Numbers ascend in creation order and are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotNumber(pub u32);

impl SnapshotNumber {
    /// A number below that of every snapshot.
    pub const NONE: Self = Self(0);
    /// A number above that of every snapshot.
    pub const MAX: Self = Self(Birth::MAX.0);
    /// The highest number that a snapshot can get. The writes after it still have a birth below [`Birth::MAX`].
    pub const LAST: Self = Self(Birth::MAX.0 - 2);

    /// Returns the next higher number.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Returns the birth of the last writes that the snapshot contains.
    #[must_use]
    pub const fn birth(self) -> Birth {
        Birth(self.0)
    }
}

impl From<SnapshotNumber> for u64 {
    fn from(number: SnapshotNumber) -> Self {
        number.0.into()
    }
}

impl fmt::Display for SnapshotNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The logical time at which a block or map page was written. It advances with each snapshot, so births tell
/// which snapshots can share a block. A map entry has 31 bits for it, which last 68 years at 1 snapshot/s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Birth(pub u32);

impl Birth {
    /// A birth before that of all data.
    pub const NONE: Self = Self(0);
    /// The birth of the data written before a lane's first snapshot.
    pub const FIRST: Self = Self(1);
    /// A birth after that of all data, and the highest that a map entry can hold.
    pub const MAX: Self = Self((1 << 31) - 1);

    /// Returns the lowest number of a snapshot that can contain data of this birth.
    #[must_use]
    pub const fn first_snapshot(self) -> SnapshotNumber {
        SnapshotNumber(self.0)
    }
}

impl fmt::Display for Birth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The interval between two barriers of a lane: checkpoints, snapshots, restores or deletions. It assigns a
/// map change to the right side of a barrier even if the change is merged later. Not persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation(u64);

impl Generation {
    /// The generation of everything that was loaded from a checkpoint.
    pub const LOADED: Self = Self(0);
    /// The generation in which a lane starts after creation or recovery.
    pub const FIRST: Self = Self(1);

    /// Returns the following generation.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// The type of data that a segment holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum SegmentKind {
    /// Records of the lane's log, which recovery replays.
    Log = 1,
    /// Pages of the map.
    Map = 2,
    /// Blocks relocated by compaction.
    Relocated = 3,
    /// Checkpoints.
    Checkpoint = 4,
    /// A data or parity shard of a stripe. The segment table has no segment of this kind.
    Shard = 5,
}

impl SegmentKind {
    /// Returns the kind with the on-disk code `code`, if there is one.
    #[must_use]
    pub const fn from_code(code: u8) -> Option<Self> {
        match code {
            1 => Some(Self::Log),
            2 => Some(Self::Map),
            3 => Some(Self::Relocated),
            4 => Some(Self::Checkpoint),
            5 => Some(Self::Shard),
            _ => None,
        }
    }
}

/// Tells apart the chunks that one store has had of a segment or a stripe. No owner ever uses the number of a copy again for
/// the same segment or stripe, so a late request for one chunk cannot reach another.
///
/// A store may get any shard of a stripe. The creations of a stripe are therefore multiples of [`SHARD_INDEXES`], and the
/// [ID of a shard](ChunkId::shard) adds the shard's index.
///
/// It has 48 bits, most significant first, which fit into the padding of a [`ChunkId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CreationNumber([u16; 3]);

impl CreationNumber {
    /// The number of the chunks to which a segment or a stripe was first written.
    pub const ORIGINAL: Self = Self([0; 3]);
    /// The highest number.
    pub const MAX: Self = Self([u16::MAX; 3]);
    /// The bits that count the copies of one owner. The other 31 have its epoch.
    const COUNT_BITS: u32 = 17;

    /// Returns the number of the `nth` copy of a segment or a stripe that the owner with `epoch` begins, counted from 1.
    /// Later copies have higher numbers. Returns `None` if that owner has used up its numbers.
    #[must_use]
    pub const fn of_copy(epoch: Epoch, nth: u32) -> Option<Self> {
        if nth >> Self::COUNT_BITS == 0 {
            Self::checked(epoch.0 << Self::COUNT_BITS | nth as u64)
        } else {
            None
        }
    }

    /// Returns the creation with a `number` from a device or a peer, or `None` if it exceeds [`Self::MAX`].
    #[must_use]
    pub const fn checked(number: u64) -> Option<Self> {
        if number >> 48 == 0 {
            Some(Self([(number >> 32) as u16, (number >> 16) as u16, number as u16]))
        } else {
            None
        }
    }

    /// Returns the number.
    #[must_use]
    pub const fn get(self) -> u64 {
        (self.0[0] as u64) << 32 | (self.0[1] as u64) << 16 | self.0[2] as u64
    }
}

/// A chunk's ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkId {
    /// The lane.
    pub lane: LaneId,
    /// The segment.
    pub segment: SegmentId,
    /// The segment's kind.
    pub kind: SegmentKind,
    /// The number of its store.
    pub store_number: u8,
    /// Whether the chunk is the original, or which copy it is.
    pub creation: CreationNumber,
}

/// The number of shard indexes that a chunk ID can have.
pub const SHARD_INDEXES: u8 = 32;

impl ChunkId {
    /// Returns the ID of the original chunk of a replica.
    #[must_use]
    pub const fn original(lane: LaneId, segment: SegmentId, kind: SegmentKind, store_number: u8) -> Self {
        Self { lane, segment, kind, store_number, creation: CreationNumber::ORIGINAL }
    }

    /// Returns the ID of a chunk of shard `index` of a stripe, in the store `store_number`. `lane` is a [`LaneId::shards`].
    #[must_use]
    pub const fn shard(
        lane: LaneId,
        stripe: SegmentId,
        index: u8,
        store_number: u8,
        CreationNumber([high, middle, low]): CreationNumber,
    ) -> Self {
        let creation = CreationNumber([high, middle, low - low % SHARD_INDEXES as u16 + index as u16]);
        Self { lane, segment: stripe, kind: SegmentKind::Shard, store_number, creation }
    }

    /// Returns the index of a shard in its stripe.
    #[must_use]
    pub const fn shard_index(self) -> u8 {
        (self.creation.0[2] % SHARD_INDEXES as u16) as u8
    }

    /// Returns the IDs of all chunks of a segment or a stripe.
    pub(crate) const fn all_of(lane: LaneId, segment: SegmentId) -> RangeInclusive<Self> {
        let last = Self::shard(lane, segment, SHARD_INDEXES - 1, STORES_MAX as u8 - 1, CreationNumber::MAX);
        Self::original(lane, segment, SegmentKind::Log, 0)..=last
    }

    /// Returns the highest ID in `lane` that precedes all those of segment `number`.
    pub(crate) fn before(lane: LaneId, number: u64) -> Option<Self> {
        Some(*Self::all_of(lane, SegmentId(number.checked_sub(1)?)).end())
    }

    /// Returns true if a store can have the number [`Self::store_number`].
    #[must_use]
    pub const fn is_valid(self) -> bool {
        (self.store_number as usize) < STORES_MAX
    }
}
