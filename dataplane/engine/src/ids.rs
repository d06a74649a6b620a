//! The identifiers and units of the engine.

use std::fmt;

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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
    /// Distinguishes lanes that share a key, and therefore a fence. Always 0 in a node, where each lane has
    /// its own key.
    pub index: u16,
}

/// A segment's number in its lane, from 1; never reused. At 16 MiB each, 32 bits last for 64 PiB of writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId(pub u32);

/// A writer's epoch. A chunk store rejects appends with an epoch below the group's fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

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
}

impl SegmentKind {
    /// Returns the kind with the on-disk code `code`, if there is one.
    #[must_use]
    pub const fn of(code: u8) -> Option<Self> {
        match code {
            1 => Some(Self::Log),
            2 => Some(Self::Map),
            3 => Some(Self::Relocated),
            4 => Some(Self::Checkpoint),
            _ => None,
        }
    }
}

/// A chunk's ID: a segment and a replica index. The replicas of a segment have indexes 0, 1, ... and are on
/// different stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkId {
    /// The lane.
    pub lane: LaneId,
    /// The segment.
    pub segment: SegmentId,
    /// The segment's kind.
    pub kind: SegmentKind,
    /// The replica index.
    pub replica_index: u8,
}
