//! The volume interface that the targets serve.
//!
//! One method takes every operation as a typed value. A volume on another reactor is therefore just a queue
//! of those values, and a connection stores operations of all kinds as one future type in preallocated slots,
//! with no allocation per I/O.

use std::future::Future;
use std::sync::Arc;

use crate::buf::{Buf, BufOwner};
use crate::disk::{DiskError, Durability};
use crate::reservation::{Access, HostId, NexusAction, Notice, ReservationAction, ReservationReport};
use crate::units::{BlockRange, BlockSize, Lba, VolumeId};
use crate::vote::CommitVote;

/// The origin of an operation. Reservations are checked against its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Issuer {
    /// The host's identity for reservations.
    pub host: HostId,
    /// The session (NVMe: controller) that carried the command. Unique until the node restarts.
    pub session: u64,
    /// The session's queue that carried the command, or the command itself if commands can be aborted
    /// individually. [`Volume::abort_queued`] selects operations by this field.
    pub queue: u16,
    /// The host's identity for rate limits.
    pub initiator: InitiatorKey,
    /// The host's identity for buffer quotas.
    pub owner: BufOwner,
    /// Selects the buffers and windows for which the operation may wait.
    pub rank: Rank,
}

/// The class of an operation in the order that rules out cyclic waits. Each rank has its own buffers and windows.
/// An operation that holds some of them waits only for operations of higher ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rank(u8);

impl Rank {
    /// The number of ranks.
    pub const COUNT: usize = 18;

    /// A command on the node to which its host is connected.
    pub const HOST: Self = Self(0);

    /// An operation on behalf of a command: on the volume's owner, or as a step of a copy.
    pub const FORWARDED: Self = Self(1);

    /// Returns the rank of a clone's read of a base that itself has `ancestors`, or `None` if those are too many.
    #[must_use]
    pub const fn of_base(ancestors: usize) -> Option<Self> {
        if ancestors < Self::COUNT - 2 { Some(Self((Self::COUNT - 1 - ancestors) as u8)) } else { None }
    }

    /// Returns the rank for a result of [`Self::index`].
    #[must_use]
    pub const fn from_index(index: usize) -> Option<Self> {
        if index < Self::COUNT { Some(Self(index as u8)) } else { None }
    }

    /// Returns the position in the order, which is below [`Self::COUNT`].
    #[must_use]
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// Returns true for the read of a base.
    #[must_use]
    pub const fn is_base(self) -> bool {
        self.0 > Self::FORWARDED.0
    }
}

impl Issuer {
    /// Matches all queues of a session in [`Volume::abort_queued`].
    pub const ANY_QUEUE: u16 = u16::MAX;

    /// The queue of work that continues after its command has completed. Aborting commands does not abort it.
    pub const BACKGROUND_QUEUE: u16 = u16::MAX - 1;

    /// Set in the session of a host that is known to run on the machine of its gateway.
    pub const ON_GATEWAY_SESSION_BIT: u64 = 1 << 63;

    /// Returns true if pausing this issuer also pauses the operations of `other`, including background work.
    #[must_use]
    pub fn pauses(self, other: Self) -> bool {
        self.session == other.session && (self.queue == other.queue || self.queue == Self::ANY_QUEUE)
    }

    /// Returns true if aborting this issuer also aborts the operations of `other`.
    #[must_use]
    pub fn aborts(self, other: Self) -> bool {
        let is_queue = self.queue == other.queue
            || self.queue == Self::ANY_QUEUE && other.queue != Self::BACKGROUND_QUEUE;
        self.session == other.session && is_queue
    }

    /// Creates an issuer that has no host rate limit and whose buffers are charged to the node.
    #[must_use]
    pub const fn new(host: HostId, session: u64) -> Self {
        Self {
            host,
            session,
            queue: 0,
            initiator: InitiatorKey::NODE,
            owner: BufOwner::NODE,
            rank: Rank::HOST,
        }
    }

    /// Returns the issuer of an operation on behalf of one of this issuer, which may hold buffers for hosts.
    #[must_use]
    pub fn forwarded(self) -> Self {
        Self { rank: self.rank.max(Rank::FORWARDED), ..self }
    }
}

/// A host's key for rate limits, the same on all its connections. It is derived from the NQN or iSCSI name,
/// so limits also apply to hosts that connected before they were set, and no per-connection state is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InitiatorKey([u8; 12]);

impl InitiatorKey {
    /// No host at all: the node itself.
    pub const NODE: Self = Self([0; _]);

    /// Returns the key as bytes, for transmission to another node.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 12] {
        self.0
    }

    /// Returns the key for a result of [`Self::to_bytes`].
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 12]) -> Self {
        Self(bytes)
    }

    /// Returns the key for an NQN or a lower-case iSCSI name: the first 96 bits of its BLAKE3 hash.
    ///
    /// A tenant chooses the names of its hosts, and its limits would apply to any other host with the same key. Finding
    /// a name with a given key takes 2^96 attempts. A longer key would enlarge the [`Issuer`] of every operation.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        Self(*blake3::hash(name.as_bytes()).as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }
}

/// The host-visible properties of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeInfo {
    /// The volume's identity.
    pub id: VolumeId,
    /// The unit of addressing and of atomicity.
    pub block_size: BlockSize,
    /// The number of blocks.
    pub blocks: u64,
    /// Whether writes are rejected.
    pub read_only: bool,
    /// Whether completed writes may be lost on power failure until a flush.
    pub volatile_cache: bool,
    /// Whether unmapping reclaims space.
    pub thin: bool,
    /// The unmap granularity in blocks; 0 if unmap reclaims nothing.
    pub unmap_granularity_blocks: u32,
    /// The write granularity that avoids a read-modify-write in the backend, in blocks.
    pub preferred_write_blocks: u32,
    /// The largest write that is atomic with respect to both concurrent commands and power failure, in
    /// blocks; at least 1.
    pub atomic_write_blocks: u32,
    /// Writes that cross a multiple of this many blocks are not atomic, however small; 0 if there is no
    /// boundary.
    pub atomic_boundary_blocks: u32,
}

/// An operation on a volume. Data lengths must match the range, and no range may be empty.
#[derive(Clone, Debug)]
pub enum Operation {
    /// Read; answered by [`Outcome::Data`].
    Read {
        /// the range to read, at most [`crate::buf::MAX_BYTES`]
        range: BlockRange,
    },
    /// Write.
    Write {
        /// the range to write
        range: BlockRange,
        /// the data to write
        data: Buf,
        /// durable before completion or by the next flush
        durability: Durability,
    },
    /// Execute several writes of one issuer, which pass every check, lock and log together, and have one result. Any
    /// error but [`VolumeError::NotServed`] and [`VolumeError::WriteFault`] means that none of them has taken effect.
    /// See [`Volume::prefers_batches`].
    WriteBatch {
        /// the range of each write: at most [`BATCH_WRITES_MAX`], of which no two overlap
        ranges: Arc<[BlockRange]>,
        /// the data of the writes, concatenated in the order of `ranges`
        data: Buf,
        /// durable before completion or by the next flush
        durability: Durability,
    },
    /// Make every write that completed before this durable.
    Flush,
    /// Make the range read as zeros.
    WriteZeroes {
        /// the range to zero
        range: BlockRange,
        /// also free the space
        free: bool,
        /// durable before completion or by the next flush
        durability: Durability,
    },
    /// Free the ranges; they read as zeros afterwards.
    Unmap {
        /// the ranges to unmap
        ranges: Box<[BlockRange]>,
    },
    /// Compare with the data; [`VolumeError::Miscompare`] where they differ.
    Compare {
        /// the range to compare
        range: BlockRange,
        /// the expected contents
        expected: Buf,
    },
    /// Compare, and write only where equal; atomic against every other operation on the range.
    CompareAndWrite {
        /// the range to compare and write
        range: BlockRange,
        /// the expected contents
        expected: Buf,
        /// the data to write
        data: Buf,
        /// durable before completion or by the next flush
        durability: Durability,
    },
    /// Compare, vote, and write only if the coordinator decides so. Fails with [`VolumeError::Aborted`] if this
    /// range matches and the decision is no. Internal to striped volumes: hosts issue [`Self::CompareAndWrite`].
    CompareAndWritePart {
        /// the range to compare and write
        range: BlockRange,
        /// the expected contents
        expected: Buf,
        /// the data to write
        data: Buf,
        /// durable before completion or by the next flush
        durability: Durability,
        /// this part's handle in the commit vote
        vote: CommitVote,
    },
    /// Read without transferring data, to detect medium errors.
    Verify {
        /// the range to verify
        range: BlockRange,
    },
    /// Copy the concatenated sources to the destination, as if all were read first.
    Copy {
        /// the source ranges
        sources: Box<[BlockRange]>,
        /// the first destination block
        to: Lba,
        /// durable before completion or by the next flush
        durability: Durability,
    },
    /// Reflink blocks from another volume that has the same block size and shares this one's storage. Durable
    /// on completion. On [`VolumeError::Unsupported`] nothing was copied, and the caller must read and write
    /// the data.
    CopyFrom {
        /// the source volume
        volume: VolumeId,
        /// the source range
        source: BlockRange,
        /// the first destination block
        to: Lba,
    },
    /// Report which blocks are allocated; answered by [`Outcome::Extents`].
    Allocation {
        /// the range to query, of any length
        range: BlockRange,
    },
    /// Count the allocated blocks of the whole volume; answered by [`Outcome::Usage`]. The work is bounded
    /// whatever the volume's size, and reservations do not restrict it.
    Usage,
    /// Change or report the reservation state; answered by [`Outcome::Reservation`].
    Reserve(ReservationAction),
    /// Apply a SCSI-only reservation action; answered by [`Outcome::Reservation`].
    ReserveNexus(Box<NexusAction>),
    /// Only check reservations: fail if they deny the issuer this type of access.
    CheckAccess(Access),
    /// A barrier: complete once all operations that were in flight before it have completed.
    Barrier,
}

impl Operation {
    /// Returns true if the operation may modify blocks.
    #[must_use]
    pub const fn is_write(&self) -> bool {
        matches!(
            self,
            Self::Write { .. }
                | Self::WriteBatch { .. }
                | Self::WriteZeroes { .. }
                | Self::Unmap { .. }
                | Self::CompareAndWrite { .. }
                | Self::CompareAndWritePart { .. }
                | Self::Copy { .. }
                | Self::CopyFrom { .. }
        )
    }

    /// Returns the number of a host's commands for which the operation stands.
    #[must_use]
    pub fn commands(&self) -> u64 {
        if let Self::WriteBatch { ranges, .. } = self { ranges.len() as u64 } else { 1 }
    }
}

/// Maximum number of writes in one [`Operation::WriteBatch`].
pub const BATCH_WRITES_MAX: usize = 16;

/// Maximum number of extents in the result of one [`Operation::Allocation`].
pub const EXTENTS_MAX: usize = 256;

/// A block range that is either allocated or unallocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The range; never empty.
    pub range: BlockRange,
    /// True if the range is allocated or its status is unknown. Unallocated ranges read as zeros.
    pub allocated: bool,
}

/// The result of a successful operation.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// done
    Done,
    /// the data read
    Data(Buf),
    /// the allocation status as consecutive extents from the first requested block: at least 1, at most
    /// [`EXTENTS_MAX`]. They may end early if a full scan would take too long.
    Extents(Box<[Extent]>),
    /// the space that the volume uses
    Usage {
        /// allocated logical blocks, at most the volume's size; blocks of unknown state count as allocated
        allocated_blocks: u64,
    },
    /// the result of a reservation action
    Reservation {
        /// the state, if a report was requested
        report: Option<Box<ReservationReport>>,
        /// the notifications to send to hosts
        notices: Box<[Notice]>,
    },
}

/// Why an operation failed. Each target maps these to its protocol's status in one place.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VolumeError {
    /// the range reaches beyond the end
    #[error("the range extends beyond the end of the volume")]
    OutOfRange,
    /// the volume cannot be written
    #[error("the volume is read-only")]
    ReadOnly,
    /// the backing storage is full
    #[error("no space is left for this volume")]
    NoSpace,
    /// the data differ
    #[error("miscompare at byte {at_bytes}")]
    Miscompare {
        /// the first byte that differs
        at_bytes: u64,
    },
    /// another host's reservation forbids it
    #[error("reservation conflict")]
    ReservationConflict,
    /// the operation's parameters are not allowed here
    #[error("invalid operation")]
    Invalid,
    /// the registrants' table is full
    #[error("too many registrants")]
    TooManyRegistrants,
    /// the volume does not support the operation
    #[error("not supported by this volume")]
    Unsupported,
    /// the operation was aborted before it took effect
    #[error("aborted")]
    Aborted,
    /// the volume is not (or no longer) served here; another path may have it
    #[error("the volume is not available on this path")]
    NotServed,
    /// the medium failed to read the data
    #[error("unrecovered read error")]
    ReadFault,
    /// the medium failed to write the data
    #[error("write fault")]
    WriteFault,
}

impl VolumeError {
    /// Maps a disk's write or flush error to a volume error.
    #[must_use]
    pub fn from_write(error: &DiskError) -> Self {
        match error {
            DiskError::OutOfRange => Self::OutOfRange,
            DiskError::NoSpace => Self::NoSpace,
            DiskError::ReadOnly => Self::ReadOnly,
            DiskError::Gone => Self::NotServed,
            DiskError::Unsupported => Self::Unsupported,
            DiskError::Medium(_) | DiskError::Latched(_) => Self::WriteFault,
        }
    }

    /// Maps a disk's read error to a volume error.
    #[must_use]
    pub fn from_read(error: &DiskError) -> Self {
        match error {
            DiskError::Medium(_) | DiskError::Latched(_) => Self::ReadFault,
            other => Self::from_write(other),
        }
    }
}

/// One reactor's handle to a virtual disk. Clones are cheap and refer to the same volume.
pub trait Volume: Clone + 'static {
    /// Returns the current properties. They change on resize.
    fn info(&self) -> VolumeInfo;

    /// Executes `operation` for `issuer`, checking reservations and ranges first.
    ///
    /// Each block is a linearizable register across all paths. A flush covers every write, on any path, that
    /// completed before the flush was issued. The operation continues if the future is dropped.
    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static;

    /// Synchronous fast path: returns the result of [`Self::execute`] if the operation succeeds immediately
    /// without changing anything, such as a read from memory. Otherwise does nothing and returns `None`; the
    /// caller must then call [`Self::execute`].
    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        let _ = (issuer, operation);
        None
    }

    /// Returns true if a target should combine the small writes that it receives together into an
    /// [`Operation::WriteBatch`]. A volume that returns false may fail a batch with [`VolumeError::Unsupported`], unless
    /// it has returned true before.
    fn prefers_batches(&self) -> bool {
        false
    }

    /// Fails the throttled, not yet started operations of the issuer's session and queue (or
    /// [`Issuer::ANY_QUEUE`]) with [`VolumeError::Aborted`]. Operations already started continue.
    fn abort_queued(&self, _issuer: Issuer) {}

    /// Pauses, aborts or resumes the not yet started writes of the issuer's session and queue (or
    /// [`Issuer::ANY_QUEUE`]), such as throttled writes and later steps of a long command. Applies to all
    /// volumes of the reactor. Used when a host is unresponsive: it may have retried those writes on another
    /// path and overwritten the blocks since.
    fn set_write_policy(&self, _issuer: Issuer, _policy: WritePolicy) {}
}

/// How to treat writes that have not started; see [`Volume::set_write_policy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePolicy {
    /// They start normally.
    Run,
    /// They are paused until the next call of [`Volume::set_write_policy`].
    Pause,
    /// They fail with [`VolumeError::Aborted`].
    Abort,
}

/// A guard that pauses an issuer's writes ([`Volume::set_write_policy`]) until it is dropped.
pub struct WritePause(Box<dyn Fn(WritePolicy)>);

impl WritePause {
    /// Pauses the writes of `issuer` on `volume` and all other volumes of the reactor.
    #[must_use]
    pub fn new(volume: impl Volume, issuer: Issuer) -> Self {
        volume.set_write_policy(issuer, WritePolicy::Pause);
        Self(Box::new(move |policy| volume.set_write_policy(issuer, policy)))
    }

    /// Aborts the paused writes. Call it once the host is known to be gone.
    pub fn abort(&self) {
        (self.0)(WritePolicy::Abort);
    }
}

impl Drop for WritePause {
    fn drop(&mut self) {
        (self.0)(WritePolicy::Run);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_collide_under_a_weak_hash_have_different_keys() {
        let fnv = |name: &str| {
            let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
            name.bytes().fold(0xcbf2_9ce4_8422_2325, step)
        };
        let victim = "nqn.2014-08.org.nvmexpress:uuid:11111111-2222-3333-4444-555555555555";
        let twin = "nqn.2000-01.com.example:20044g=sh&v8sm\"";
        assert_eq!(fnv(victim), fnv(twin));
        assert_ne!(InitiatorKey::from_name(victim), InitiatorKey::from_name(twin));
    }
}
