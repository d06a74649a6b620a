//! The applied operations and positions of a log, as checkpoints record them.

use super::record::BlockChecksum;
use crate::ids::SegmentId;

/// The location of a stored block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockLocation {
    /// The segment.
    pub segment: SegmentId,
    /// The offset in the segment, in granules of 64 bytes.
    pub granule: u32,
}

/// The contents of an applied operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied<'a> {
    /// Blocks with data.
    Data {
        /// the volume's number in the lane
        volume: u32,
        /// the first block
        first: u64,
        /// one checksum per block
        checksums: &'a [BlockChecksum],
        /// the location of the first block; the others follow contiguously
        place: BlockLocation,
    },
    /// Blocks of zeros.
    Zero {
        /// the volume's number in the lane
        volume: u32,
        /// the first block
        first: u64,
        /// the number of blocks
        count: u32,
    },
    /// Unmapped blocks.
    Unmap {
        /// the volume's number in the lane
        volume: u32,
        /// the first block
        first: u64,
        /// the number of blocks
        count: u32,
    },
    /// Opaque bytes for the layer above.
    Control(&'a [u8]),
}

/// A durable operation and its position in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppliedOp<'a> {
    /// The record's sequence number. The operations of one record are atomic: a crash preserves all or none
    /// of them.
    pub sequence: u64,
    /// The operation.
    pub op: Applied<'a>,
}

/// A position in the log, between two records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The segment.
    pub segment: SegmentId,
    /// The byte offset of the next record in the segment.
    pub offset: u32,
    /// The next record's sequence number.
    pub sequence: u64,
    /// The link of the preceding record.
    pub previous: u32,
}

impl Position {
    /// Returns the start of a log whose first segment is `segment`.
    #[must_use]
    pub const fn origin(segment: SegmentId) -> Self {
        Self { segment, offset: 0, sequence: 1, previous: 0 }
    }
}

/// An event that recovery reports to its caller, in log order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event<'a> {
    /// Subsequent operations are in this segment. The first event names the segment in which recovery starts.
    Opened(SegmentId),
    /// An operation.
    Applied(AppliedOp<'a>),
    /// The segment is sealed at the given length in bytes. Reported after all operations.
    Sealed(SegmentId, u32),
}
