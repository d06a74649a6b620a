//! The operations that the log accepts, and the notifications and errors that it returns.

use std::ops::Range;
use std::sync::Arc;

use ashlar_env::Buf;
use smallvec::SmallVec;

use crate::chunks::StoreError;
use crate::ids::{GRANULE_BYTES, SegmentId};
use crate::segment::ReplicaError;

use crate::format::applied::AppliedOp;
use crate::format::record::{
    BlockChecksum, CHECKSUM_BYTES, DATA_BLOCKS_MAX, EXTENT_BYTES, PAYLOAD_BYTES_MAX, is_range, stored_bytes,
};

/// The blocks of a volume that the blocks of a write go to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockNumbers {
    /// Consecutive blocks, from this one on.
    From(u64),
    /// The number of each block. No number occurs twice.
    Each(Arc<[u64]>),
}

impl BlockNumbers {
    /// Returns the number of the write's block `nth`, which counts from 0.
    ///
    /// # Panics
    /// If the write has no such block.
    #[inline]
    #[must_use]
    pub fn get(&self, nth: usize) -> u64 {
        match self {
            Self::From(first) => first + nth as u64,
            Self::Each(numbers) => numbers[nth],
        }
    }

    /// Returns the runs of consecutive blocks of a write of `count` blocks, in the order of its data.
    #[inline]
    pub fn runs(&self, count: usize) -> impl Iterator<Item = Range<u64>> + Clone {
        let mut nth = 0;
        std::iter::from_fn(move || {
            let (first, blocks) = (nth < count).then(|| self.run_at(nth, count))?;
            nth += blocks;
            Some(first..first + blocks as u64)
        })
    }

    /// Returns the number of block `nth` of a write of `count` blocks, and how many blocks are consecutive from it on.
    #[inline]
    fn run_at(&self, nth: usize, count: usize) -> (u64, usize) {
        let first = self.get(nth);
        let Self::Each(numbers) = self else { return (first, count - nth) };
        (first, (first..).zip(&numbers[nth..count]).take_while(|(next, number)| next == *number).count())
    }

    fn is_valid(&self, count: usize) -> bool {
        match self {
            Self::From(first) => is_range(*first, count as u64),
            Self::Each(numbers) => {
                count > 0 && numbers.len() == count && numbers.iter().all(|number| is_range(*number, 1))
            }
        }
    }
}

/// An operation to be logged.
#[derive(Clone, Debug)]
pub enum Op {
    /// Blocks with data. They are in one record, and therefore atomic, also if they are not consecutive.
    Data {
        /// the volume's number in the lane
        volume: u32,
        /// the blocks, one for each checksum
        blocks: BlockNumbers,
        /// the stored blocks, concatenated at granule boundaries
        payload: Buf,
        /// one checksum per block; a hole ([`BlockChecksum::HOLE`]) has no bytes in the payload
        checksums: SmallVec<BlockChecksum, 4>,
        /// a control operation that follows in the same record, and is therefore atomic with the blocks
        control: Option<Arc<[u8]>>,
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
    /// Opaque bytes for the layer above, at most [`PAYLOAD_BYTES_MAX`].
    Control(Buf),
}

impl Op {
    /// Returns true if the operation's lengths are consistent and within limits.
    pub(super) fn is_valid(&self) -> bool {
        match self {
            Self::Data { blocks, payload, checksums, .. } => {
                blocks.is_valid(checksums.len())
                    && checksums.len() <= DATA_BLOCKS_MAX
                    && checksums.iter().all(|checksum| checksum.granules <= 64)
                    && payload.len() + self.control_bytes() <= PAYLOAD_BYTES_MAX
                    && payload.len() == stored_bytes(checksums)
            }
            Self::Zero { first, count, .. } | Self::Unmap { first, count, .. } => {
                is_range(*first, u64::from(*count))
            }
            Self::Control(bytes) => bytes.len() <= PAYLOAD_BYTES_MAX,
        }
    }

    /// Returns the control operation that this is, or that follows its data.
    pub(super) fn control(&self) -> Option<&[u8]> {
        match self {
            Self::Data { control, .. } => control.as_deref(),
            Self::Control(bytes) => Some(bytes),
            Self::Zero { .. } | Self::Unmap { .. } => None,
        }
    }

    /// Returns the bytes that [`Self::control`] takes in a record's payload.
    pub(super) fn control_bytes(&self) -> usize {
        self.control().map_or(0, |bytes| bytes.len().next_multiple_of(GRANULE_BYTES))
    }

    /// Returns true if the operation consumes space and must be rejected when the pool is full.
    pub(super) fn takes_space(&self) -> bool {
        matches!(self, Self::Data { payload, control, .. } if !payload.is_empty() || control.is_some())
    }
}

/// The bytes that an operation adds to a record.
#[derive(Clone, Copy, Default)]
pub(super) struct OpSize {
    pub header: usize,
    pub payload: usize,
}

impl OpSize {
    /// Returns the size of `op`, which must [be valid](Op::is_valid). This visits each of its blocks.
    pub fn of(op: &Op) -> Self {
        let (header, data_bytes) = match op {
            Op::Data { blocks, checksums, payload, control, .. } => {
                let data = checksums.iter().filter(|checksum| !checksum.is_hole()).count();
                let extents = runs(blocks, checksums).count() + usize::from(control.is_some());
                (extents * EXTENT_BYTES + data * CHECKSUM_BYTES, payload.len())
            }
            _ => (EXTENT_BYTES, 0),
        };
        Self { header, payload: data_bytes + op.control_bytes() }
    }
}

/// Splits the `checksums` of `blocks` into runs of consecutive data blocks and runs of consecutive holes. Yields the
/// first block and the checksums of each run.
#[inline]
pub(super) fn runs<'a>(
    blocks: &'a BlockNumbers,
    checksums: &'a [BlockChecksum],
) -> impl Iterator<Item = (u64, &'a [BlockChecksum])> {
    let mut nth = 0;
    std::iter::from_fn(move || {
        let is_hole = checksums.get(nth)?.is_hole();
        let (first, consecutive) = blocks.run_at(nth, checksums.len());
        let alike = checksums[nth..nth + consecutive].iter().take_while(|it| it.is_hole() == is_hole).count();
        nth += alike;
        Some((first, &checksums[nth - alike..nth]))
    })
}

/// Receives the log's events, from the writer as they happen and from recovery during replay.
///
/// Methods are called in log order. They must not block, and may call [`super::Log::append`].
pub trait Sink: 'static {
    /// Hints that `op` will soon be passed to [`Self::applied`], so that the sink can prefetch memory. Must
    /// have no other effect.
    fn prefetch(&self, op: &Op) {
        let _ = op;
    }

    /// Reports that `op` and all earlier operations are durable on every replica. Its caller is woken
    /// afterwards.
    fn applied(&self, op: &AppliedOp<'_>);

    /// Reports that subsequent operations are in `segment`.
    fn segment_opened(&self, segment: SegmentId);

    /// Reports that `segment` is sealed at `length` bytes on all valid replicas. Called some time after its
    /// last operation was applied.
    fn segment_sealed(&self, segment: SegmentId, length: u32);

    /// Reports that `op` is about to fail, although the next recovery may replay it. Whatever `op` would change must not
    /// be read until then. The log has failed.
    fn in_doubt(&self, op: &Op) {
        let _ = op;
    }

    /// Reports that the writer with epoch `fence` has taken over. The log has failed.
    fn fenced(&self, fence: u64) {
        let _ = fence;
    }

    /// Returns true if an operation has not reached the log, because it waits for a checkpoint. That checkpoint needs the
    /// log for its marker.
    fn is_checkpoint_awaited(&self) -> bool {
        false
    }
}

/// The reason an operation was not logged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The pool is full. The operation can be retried when there is free space.
    #[error("no space is left for new data; no stored data was lost. Delete or unmap data, or add a device")]
    Full,
    /// The operation's lengths are inconsistent, or it does not fit into a record or a segment.
    #[error("the operation cannot be logged: its lengths are inconsistent or too large")]
    Invalid,
    /// A newer writer has taken over the lane.
    #[error("another writer has taken over the lane at epoch {fence}; no acknowledged write was lost")]
    Fenced {
        /// The newer writer's epoch.
        fence: u64,
    },
    /// No writable replica is left.
    #[error(
        "the log no longer accepts writes: {0}; reads continue, but the blocks of the failed writes can answer \
         with a path error until the group has been reopened"
    )]
    Failed(ReplicaError),
    /// The coordinator did not commit a lane record.
    #[error(
        "the log no longer accepts writes: {0}; reads continue, but the blocks of the failed writes can answer \
         with a path error until the group has been reopened"
    )]
    Commit(String),
    /// Fewer than the minimum number of replicas were available for too long. The operation can be retried.
    #[error(
        "fewer replicas are available than the group's min_replicas; no acknowledged write was lost. \
         Restore the missing nodes or devices, or lower min_replicas"
    )]
    TooFewReplicas,
    /// The log was stopped.
    #[error("the group is closed")]
    Stopped,
}

impl From<ReplicaError> for LogError {
    fn from(failed: ReplicaError) -> Self {
        match failed.error {
            StoreError::Fenced { fence } => Self::Fenced { fence },
            _ => Self::Failed(failed),
        }
    }
}
