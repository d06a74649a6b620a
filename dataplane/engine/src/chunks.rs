//! The interface between a chunk store, local or remote, and its writers.
//!
//! The layers above access chunks only through these traits. The stores of local devices and of other
//! nodes implement them. Futures may be dropped at any await; an operation that has started
//! continues. `docs/design/chunk-service.md` lists what a store on another node must guarantee.

use std::future::{Future, pending, ready};
use std::hash::{Hash, Hasher};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use ashlar_env::BufPool;
use ashlar_env::buf::{Buf, BufMut, MAX_BYTES, PoolPlan};
use ashlar_env::disk::DiskError;
use ashlar_env::mesh::ReactorId;
use rustc_hash::FxHasher;

use crate::ids::{
    ChecksumSeed, ChunkId, DeviceClass, Epoch, LaneId, LaneKey, REPLICAS_MAX, SegmentId, SegmentKind,
    SegmentSecret,
};
use crate::slices::walk;

/// A range of segment or stripe numbers.
pub type Numbers = RangeInclusive<u64>;

/// Every segment and stripe number.
pub const ALL_NUMBERS: Numbers = 0..=u64::MAX;

/// The time for which [`Chunks::announce_repair`] holds back the less urgent repairs of other lanes.
pub const ANNOUNCEMENT_LIFETIME: Duration = Duration::from_millis(1500);

/// An error from a chunk store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store has no such chunk.
    #[error("no such chunk")]
    NotFound,
    /// The chunk already exists.
    #[error("the chunk already exists")]
    Exists,
    /// A newer writer has fenced this one.
    #[error("fenced by a writer with epoch {fence}")]
    Fenced {
        /// The epoch below which the store rejects writers.
        fence: u64,
    },
    /// An append does not start at the chunk's end, or differs from the existing data.
    #[error("the chunk ends at byte {end}, not at {offset}")]
    NotAtEnd {
        /// The chunk's end, in bytes.
        end: u32,
        /// The requested offset, in bytes.
        offset: u32,
    },
    /// The chunk is sealed.
    #[error("the chunk is sealed")]
    Sealed,
    /// The range is misaligned or outside the chunk.
    #[error("the range is misaligned or outside the chunk")]
    OutOfRange,
    /// No slot is free.
    #[error("no space is left in the store")]
    Full,
    /// Every working device already has a replica of the segment.
    #[error("no device is available for another replica")]
    NoDevice,
    /// The coordinator did not reserve a number for a new segment.
    #[error("the control state did not reserve segment numbers")]
    NoSegmentNumber,
    /// A device still has chunks of a discarded lane, or has not answered in time.
    #[error("a device has not finished deleting the lane")]
    DeletionPending,
    /// The device failed, or the store is unreachable ([`DiskError::Gone`]).
    #[error(transparent)]
    Disk(#[from] DiskError),
}

impl StoreError {
    /// Returns true if the error is specific to the device, so that another device might succeed.
    #[must_use]
    pub fn is_device_error(&self) -> bool {
        matches!(self, Self::Disk(_) | Self::NoDevice)
    }
}

/// The part of a store's reserve that a new chunk may use. `None`, `Gc` and `Log` are ordered from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reserve {
    /// No part. For host writes and rebuilds.
    None,
    /// The share of the chunk's kind. For checkpoints, compaction and operations that free space.
    Gc,
    /// For the segment of a switch after which the lane needs a checkpoint to free any slot.
    Switch,
    /// Like `Gc`, and also the slots that are kept for a *freeing* lane: one that deletes a volume or a snapshot, or that has
    /// more garbage than its new segments take.
    FreeingGc,
    /// Like `Switch`, for a freeing lane.
    FreeingSwitch,
    /// Also the last slots. For a log segment that lets the lane free slots at once: that of a checkpoint's marker, or that of
    /// a switch after which the lane deletes garbage.
    Log,
}

impl Reserve {
    /// Returns the part for an ordinary segment of `kind`. All kinds but the log serve to free space.
    pub(crate) const fn of(kind: SegmentKind) -> Self {
        if matches!(kind, SegmentKind::Log) { Self::None } else { Self::Gc }
    }

    /// Returns the part that a freeing lane gets instead of this one.
    pub(crate) const fn for_freeing_lane(self) -> Self {
        match self {
            Self::Gc => Self::FreeingGc,
            Self::Switch => Self::FreeingSwitch,
            other => other,
        }
    }
}

/// Whether the stores list every chunk that still exists. Ordered from most to least complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Inventory {
    /// Every device is present or was declared lost by an operator. An absent chunk is lost.
    #[default]
    Complete,
    /// Every device is present, but some slot headers cannot be read. Lanes open and serve what they can
    /// read. An absent chunk may reappear, so nothing that refers to it is dropped.
    UnidentifiedSlots,
    /// Devices are missing. A lane opens only if it can read all of its data.
    Partial,
}

/// The geometry and state of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreInfo {
    /// The device's UUID.
    pub device: uuid::Uuid,
    /// The capacity of a chunk, in bytes; a multiple of `align_bytes`.
    pub chunk_bytes: u32,
    /// The alignment of appends and reads, in bytes: 512 or 4096 (or the device's block size). Durable and
    /// non-durable data never share an alignment unit.
    pub align_bytes: u32,
    /// The total number of slots.
    pub slots: u32,
    /// The number of chunks that can be created now.
    pub free: u32,
    /// True if the device has failed a write or a flush and rejects further writes.
    pub failed: bool,
}

/// The alignment of every lane of a node, in bytes. It suits devices with blocks of 512 and of 4096 bytes.
pub const LANE_ALIGN_BYTES: u32 = 4096;

impl StoreInfo {
    /// Returns true if this store can hold a lane with chunks of `chunk_bytes`.
    #[must_use]
    pub fn suits(&self, chunk_bytes: u32) -> bool {
        self.chunk_bytes == chunk_bytes && LANE_ALIGN_BYTES.is_multiple_of(self.align_bytes)
    }

    /// Returns this info as a lane with chunks of `chunk_bytes` sees it. The lane's geometry does not depend on the
    /// devices, because it must be known while a store is unreachable. A store that does not suit it counts as failed.
    #[must_use]
    pub fn for_lane(self, chunk_bytes: u32) -> Self {
        let failed = self.failed || !self.suits(chunk_bytes);
        Self { chunk_bytes, align_bytes: LANE_ALIGN_BYTES, failed, ..self }
    }
}

/// The [store numbers](ChunkId::store_number) of the chunks of a lane that one pool holds. Both fields are bit masks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreNumbers {
    /// The store numbers of which the pool takes new chunks. It puts those of one segment on distinct devices.
    pub active: u64,
    /// The store numbers whose chunks it retains until they have been rebuilt elsewhere.
    pub retained: u64,
}

impl StoreNumbers {
    /// Returns the active store numbers `0..count`.
    #[must_use]
    pub const fn first(count: usize) -> Self {
        Self { active: (1 << count) - 1, retained: 0 }
    }

    /// Returns the bit mask of all store numbers.
    #[must_use]
    pub const fn held(self) -> u64 {
        self.active | self.retained
    }

    /// Returns the number of slots that a new segment takes in the pool, from 1 to [`REPLICAS_MAX`].
    #[must_use]
    pub fn replicas(self) -> usize {
        (self.active.count_ones() as usize).clamp(1, REPLICAS_MAX)
    }

    /// Implements [`Chunks::can_hold`] for a pool in which `writable_devices` accept chunks.
    #[must_use]
    pub const fn has_device(self, writable_devices: usize, existing: u64) -> bool {
        writable_devices > (existing & self.active).count_ones() as usize
    }
}

/// A space reservation: the total number of segments guaranteed to a lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reservation {
    /// Number of segments, including those the lane already has.
    pub segments: u32,
    /// Number of replicas per segment. A store replaces it with the number in its pool.
    pub replicas: u8,
}

/// A lane's response to a cross-lane GC request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GcResponse {
    /// The lane reclaimed space.
    Reclaimed,
    /// The lane could not reclaim space, or has not received a request yet.
    NoProgress,
    /// The lane is closed and accepts no more requests.
    Closed,
}

/// The metadata of a chunk, available without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkStat {
    /// The chunk's ID.
    pub id: ChunkId,
    /// The epoch of the writer that created the chunk.
    pub epoch: Epoch,
    /// The secret of the chunk's segment.
    pub secret: SegmentSecret,
    /// The chunk's length, once sealed. The length of an open chunk is not stored; recovery
    /// finds it by reading.
    pub sealed: Option<Seal>,
}

/// The final length of a sealed chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seal {
    /// Its length in bytes.
    pub length: u32,
}

/// Where a chunk is stored. An outdated place does no harm: a slot serves only the chunk that it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The device.
    pub device: uuid::Uuid,
    /// The reactor that drives the device.
    pub driver: ReactorId,
    /// The slot's number on the device.
    pub slot: u32,
}

/// All that any node needs to ask the chunk's node for an append or a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkAddress {
    /// The chunk.
    pub id: ChunkId,
    /// Its last known place.
    pub place: Place,
}

/// The urgency of a copy: the number of failures that would destroy its data if the copy was not made. Lower is more urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RepairRank(u8);

impl RepairRank {
    /// The rank of a copy that adds no redundancy. It is the least urgent.
    pub const MOVE: Self = Self(REPLICAS_MAX as u8);

    /// Returns the rank of a copy of data that `failures` would destroy.
    #[must_use]
    pub fn of(failures: usize) -> Self {
        Self(failures.min(REPLICAS_MAX) as u8)
    }

    /// Returns the number of failures, which is at most [`REPLICAS_MAX`].
    #[must_use]
    pub const fn get(self) -> u8 {
        self.0
    }
}

/// How a node without the lane's key tells that the stored bytes of a chunk are intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    /// They are the records or batches of an unencrypted segment, which carry their own tags and checksums.
    Structures {
        /// The secret of the segment.
        secret: SegmentSecret,
    },
    /// They are a shard, or the ciphertext of a segment.
    Checksum {
        /// The recorded [`DataChecksum`](ashlar_codec::DataChecksum) of all those bytes.
        value: u32,
    },
}

/// The copy of a complete chunk into an empty one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopySpec {
    /// The length in bytes.
    pub length: u32,
    /// What the bytes must satisfy.
    pub verification: Verification,
    /// True if the copy is also read back, and compared with what was written.
    pub reads_back: bool,
    /// Decides which copy goes first on a node that has too many.
    pub rank: RepairRank,
}

/// A copy that the node of the new chunk makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pull {
    /// The node that has `source`. It may be the node of the new chunk.
    pub source_node: u64,
    /// The chunk to read.
    pub source: ChunkAddress,
    /// What to copy.
    pub spec: CopySpec,
}

/// Describes the bytes of an append to a node that has most of them already, in a chunk that is called the *source*.
///
/// ```text
/// | head | zeros | range 0 | range 1 | ... | tail | zeros |
/// 0              ranges_at                                length
/// ```
#[derive(Clone, Debug)]
pub struct Gather {
    /// The length of the append, in bytes. At most [`MAX_BYTES`].
    pub length: u32,
    /// Its first bytes.
    pub head: Buf,
    /// The offset of the first range in the append, in bytes.
    pub ranges_at: u32,
    /// Byte ranges of the source. They ascend, are not empty, and do not overlap.
    pub ranges: Vec<Range<u32>>,
    /// The bytes that follow the last range.
    pub tail: Buf,
    /// The seed of the lane's checksums. Without it, a host could prepare stale bytes that have the right checksum.
    pub seed: ChecksumSeed,
    /// The checksum of all `length` bytes.
    pub checksum: u32,
}

impl Gather {
    /// Returns the offset of [`Self::tail`] in the append, in bytes. Returns `None` if a field violates its rules.
    #[must_use]
    pub fn tail_at(&self) -> Option<usize> {
        let is_ascending = self.ranges.array_windows().all(|[a, b]| a.end <= b.start);
        let is_valid = |range: &Range<u32>| !range.is_empty() && range.end <= u32::MAX - LANE_ALIGN_BYTES;
        let at = self.ranges_at as usize + self.ranges.iter().map(Range::len).sum::<usize>();
        let fits = self.head.len() <= self.ranges_at as usize
            && at + self.tail.len() <= self.length as usize
            && (1..=MAX_BYTES).contains(&(self.length as usize));
        (fits && is_ascending && self.ranges.iter().all(is_valid)).then_some(at)
    }
}

/// Why a copy has failed. Its chunk may have any contents then, and must not be sealed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CopyError {
    /// The node of the new chunk got no answer from the source. Another node may get one.
    #[error("the source of the copy is unreachable")]
    SourceUnreachable,
    /// The source is unreadable or corrupt, or the new chunk does not read back as it was written.
    #[error("the copy is not intact")]
    NotIntact,
    /// The store of the new chunk has failed, or is unreachable.
    #[error(transparent)]
    Target(#[from] StoreError),
}

/// An open handle to a chunk. Operations through it need no lookup.
pub trait Chunk: Clone + 'static {
    /// Appends the buffers in `data` at byte `offset`, which must be the end of all previous appends,
    /// including those in flight. Each buffer must be a multiple of [`StoreInfo::align_bytes`]. Completes
    /// when the data is durable; concurrent appends may complete in any order.
    ///
    /// A later writer than the chunk's creator may append only nothing. That fails with [`StoreError::NotAtEnd`] if the
    /// store remembers that it has written beyond `offset`.
    ///
    /// # Errors
    /// [`StoreError`]. After a failed write the contents of the range are unknown, and the store has failed
    /// unless it only ran out of space.
    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static;

    /// Fills `buf` from byte `offset`. Bytes past the end of an open chunk, but within its capacity, are
    /// undefined.
    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static;

    /// Starts filling `buf` from byte `offset` at the chunk's last known location, bypassing its store. The
    /// slot may have been reused, so the caller must verify the data against a checksum.
    ///
    /// # Errors
    /// Returns the buffer if a direct read is not possible.
    fn read_direct(
        &self,
        offset: u32,
        buf: BufMut,
    ) -> Result<impl Future<Output = Result<BufMut, StoreError>> + 'static, BufMut> {
        let _ = offset;
        Err::<std::future::Ready<_>, _>(buf)
    }

    /// Synchronously fills `out` from byte `offset`. Returns false unless the store has the bytes in memory;
    /// see [`ashlar_env::Disk::read_now`].
    fn read_now(&self, offset: u32, out: &mut [u8]) -> bool {
        let _ = (offset, out);
        false
    }

    /// Returns true if the chunk's device rejects writes. Such a replica is read last and should be rebuilt
    /// elsewhere.
    fn is_failing(&self) -> bool {
        false
    }

    /// Returns true if the chunk's device is being drained, or is not of the [class](Chunks::set_class) of the store. The chunk
    /// stays valid, and the rebuild replaces it by a copy.
    fn is_leaving(&self) -> bool {
        false
    }

    /// Returns false if the chunk is on another node. Reads prefer local chunks.
    fn is_local(&self) -> bool {
        true
    }

    /// Returns the secret of the chunk's segment, which verifies the structures in the chunk.
    fn secret(&self) -> SegmentSecret;

    /// Returns the chunk's last known device.
    fn device(&self) -> Option<uuid::Uuid>;

    /// Returns the chunk's device and slot number, if it has them.
    fn device_slot(&self) -> impl Future<Output = Option<(uuid::Uuid, u32)>> + 'static {
        ready(None)
    }

    /// Returns the address under which other nodes can read the chunk, if it is in a pool.
    fn address(&self) -> Option<ChunkAddress> {
        None
    }

    /// Has the chunk's node fill this empty chunk from another chunk, as the writer of `epoch`. Completes when all bytes are
    /// verified and durable. The chunk stays open. Dropping the future cancels the pull.
    ///
    /// # Errors
    /// [`CopyError`]. It is [`CopyError::SourceUnreachable`] for a chunk [of this node](Self::is_local).
    fn pull(&self, epoch: Epoch, pull: Pull) -> impl Future<Output = Result<(), CopyError>> + 'static {
        let _ = (epoch, pull);
        ready(Err(CopyError::SourceUnreachable))
    }

    /// Has the chunk's node assemble the bytes of an [append](Self::append) as `gather` describes them, from its own chunk
    /// `source`. The node appends those bytes only if they have the checksum in `gather`. No other append to this chunk may be in
    /// flight.
    ///
    /// After an error, or if the future is dropped, the append may or may not take effect. The caller may then append the same
    /// bytes itself, because a store takes the repetition of its last append for a retry.
    ///
    /// # Errors
    /// [`CopyError`]. It is [`CopyError::SourceUnreachable`] for a chunk [of this node](Self::is_local).
    fn gather(
        &self,
        epoch: Epoch,
        offset: u32,
        source: ChunkAddress,
        gather: Gather,
    ) -> impl Future<Output = Result<(), CopyError>> + 'static {
        let _ = (epoch, offset, source, gather);
        ready(Err(CopyError::SourceUnreachable))
    }

    /// Durably seals the chunk at `seal.length`. Repeating the same seal succeeds, and rewrites the slot's header if
    /// that is damaged.
    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static;
}

/// A chunk store. Clones are cheap and refer to the same store.
pub trait Chunks: Clone + 'static {
    /// A handle to one of the store's chunks.
    type Chunk: Chunk;

    /// Returns the store's geometry and current state.
    fn info(&self) -> StoreInfo;

    /// Restricts the store to the devices of `class`. New chunks, reservations, [`Self::info`] and [`Self::can_hold`] then concern
    /// only those devices, and the chunks on other devices are [leaving](Chunk::is_leaving). A new store uses all devices.
    fn set_class(&self, class: DeviceClass) {
        let _ = class;
    }

    /// Returns false if the store is on another node.
    fn is_local(&self) -> bool {
        true
    }

    /// Returns true if a device is available for a new replica of a segment that already has replicas
    /// with the store numbers in the bit mask `existing`. Ignores free space. Likewise for the shards of a stripe.
    fn can_hold(&self, existing: u64) -> bool {
        let _ = existing;
        !self.info().failed
    }

    /// Tells the store that its lane now has other stores in the same pool. `store_numbers` has one element for each node of the
    /// store, as [`Layout::store_numbers_of`](crate::layout::Layout::store_numbers_of) returns them.
    fn set_store_numbers(&self, store_numbers: &[StoreNumbers]) {
        let _ = store_numbers;
    }

    /// Returns the number of devices that accept new chunks.
    fn device_count(&self) -> usize {
        1
    }

    /// Announces that `lane` copies chunks of `rank` from or to the store's node, during the next [`ANNOUNCEMENT_LIFETIME`].
    /// Returns false if another lane has announced a lower rank there. The lane must then start no copy on that node.
    fn announce_repair(&self, lane: LaneId, rank: RepairRank) -> impl Future<Output = bool> + 'static {
        let _ = (lane, rank);
        ready(true)
    }

    /// Reserves space so that `lane` can have the segments in `reservation` in total, including its existing
    /// ones. Creating another lane's chunk in that space fails with [`StoreError::Full`]. Replaces the lane's
    /// previous reservation. With `force`, succeeds even if the space is not available now.
    ///
    /// # Errors
    /// The largest number of segments that could have been reserved. The previous reservation remains.
    fn reserve_space(
        &self,
        lane: LaneId,
        reservation: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        let _ = (lane, force);
        ready(if reservation.segments == 0 { Ok(()) } else { Err(0) })
    }

    /// Asks the other lanes in this store to reclaim space, since only a lane knows its own garbage. Returns
    /// true as soon as one has reclaimed some, or false if none can.
    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        let _ = lane;
        ready(false)
    }

    /// Reports the result of the last GC request to `lane` and waits for the next. After its first call, a
    /// lane must keep calling until it reports [`GcResponse::Closed`], because other lanes wait for its
    /// responses.
    fn next_gc_request(&self, lane: LaneId, response: GcResponse) -> impl Future<Output = ()> + 'static {
        let _ = lane;
        async move {
            if response != GcResponse::Closed {
                pending::<()>().await;
            }
        }
    }

    /// Durably creates a chunk in a free slot, which may still hold the bytes of any earlier chunk. All chunks of a
    /// segment must get the same `secret`.
    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static;

    /// Durably creates a chunk, using the part `reserve` of the store's reserve if necessary.
    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        let _ = reserve;
        self.create(id, epoch, secret)
    }

    /// Returns a handle to the chunk, if it exists.
    fn open(&self, id: ChunkId) -> Option<Self::Chunk>;

    /// Returns the chunk's metadata, if it exists.
    fn stat(&self, id: ChunkId) -> Option<ChunkStat>;

    /// Returns the chunks of lane `key`, or of all lanes, ordered by ID.
    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat>;

    /// Returns `count` chunks of `lane` that follow `after`, ordered by ID, or fewer at the end. A store that can be
    /// large must implement this.
    fn list_after(&self, lane: LaneId, after: Option<ChunkId>, count: usize) -> Vec<ChunkStat> {
        let all = self.list(Some(lane.key)).into_iter();
        all.filter(|stat| stat.id.lane == lane && Some(stat.id) > after).take(count).collect()
    }

    /// Returns the chunks of one segment or stripe of `lane`, ordered by ID.
    fn chunks_of(&self, lane: LaneId, segment: SegmentId) -> Vec<ChunkStat> {
        let mut chunks: Vec<ChunkStat> = Vec::new();
        loop {
            let after = chunks.last().map(|last| last.id).or(ChunkId::before(lane, segment.0));
            match self.list_after(lane, after, 1).pop() {
                Some(next) if next.id.segment == segment => chunks.push(next),
                _ => return chunks,
            }
        }
    }

    /// Returns true if the store may have chunks of lane `key` that it does not show now: it is unreachable, a device is
    /// missing, or its cached listing is outdated. A chunk that any other store does not show is lost.
    fn may_hide_chunks(&self, key: LaneKey) -> bool {
        let _ = key;
        false
    }

    /// Returns the number of chunks of `lane`, which may include those that are being created or deleted. A store that
    /// can be large must implement this.
    fn chunk_count(&self, lane: LaneId) -> usize {
        self.list_after(lane, None, usize::MAX).len()
    }

    /// Returns true if a chunk of `lane` is [leaving](Chunk::is_leaving), whether or not the lane needs it.
    fn has_leaving_chunks(&self, lane: LaneId) -> bool {
        let _ = lane;
        false
    }

    /// Returns a number that changes whenever chunks of lane `key` may have failed, left, returned or become leaving
    /// without a request of its owner.
    fn revision(&self, key: LaneKey) -> u64 {
        let _ = key;
        self.info().failed.into()
    }

    /// Deletes a chunk. Completes when the deletion is durable; only then can its slot be reused.
    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static;

    /// Durably fences lane `key`, rejecting its writers with an epoch below `epoch`. Lowering the fence fails
    /// with [`StoreError::Fenced`].
    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static;

    /// Makes [`Self::list`], [`Self::stat`] and [`Self::open`] reflect the chunks of lane `key` with these `numbers` as
    /// of some time after this call. Returns whether they show every such chunk of the store. A store that answers them
    /// from a cache which another writer can outdate must implement this.
    ///
    /// # Errors
    /// [`DiskError::Gone`] if the store is unreachable. Its chunks are then unknown, not absent.
    fn refresh_range(
        &self,
        key: LaneKey,
        numbers: Numbers,
    ) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        let _ = (key, numbers);
        ready(Ok(Inventory::Complete))
    }

    /// Calls [`Self::refresh_range`] for all chunks of lane `key`.
    fn refresh_listing(&self, key: LaneKey) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        self.refresh_range(key, ALL_NUMBERS)
    }
}

/// Returns the error for a store that has timed out.
pub(crate) fn timeout_error() -> StoreError {
    StoreError::Disk(DiskError::Medium("the device timed out".into()))
}

/// Returns the chunks of `lane` in `store` that satisfy `condition`. Visits them in slices of `slice_items`.
pub(crate) async fn select_chunks(
    store: &impl Chunks,
    lane: LaneId,
    slice_items: usize,
    mut condition: impl FnMut(&ChunkStat) -> bool,
) -> Vec<ChunkStat> {
    select_chunks_from(store, lane, 0, slice_items, &mut condition).await
}

/// Returns the result of [`select_chunks`] for the segments from number `first` on, without visiting the others.
pub(crate) async fn select_chunks_from(
    store: &impl Chunks,
    lane: LaneId,
    first: u64,
    slice_items: usize,
    condition: &mut dyn FnMut(&ChunkStat) -> bool,
) -> Vec<ChunkStat> {
    let following = |last: Option<&ChunkStat>, count| {
        store.list_after(lane, last.map(|it| it.id).or(ChunkId::before(lane, first)), count)
    };
    walk(slice_items, &following, &mut |stat| condition(stat).then_some(*stat)).await
}

/// Combines `values` into one [revision](Chunks::revision).
pub(crate) fn revision_of<T: Hash>(values: impl IntoIterator<Item = T>) -> u64 {
    let mut hasher = FxHasher::default();
    values.into_iter().for_each(|value| (true, value).hash(&mut hasher));
    hasher.finish()
}
/// Allocates a read buffer outside the shared pools, whose buffers may all be held by tasks waiting for a
/// device.
pub(crate) async fn heap_buffer(len: usize) -> BufMut {
    BufPool::on_heap(PoolPlan { limits: [1; 5] }).alloc(len).await
}

/// A store is short of space once no more than one of this many slots is free. New segments then prefer a copyset without
/// that store, and leave the rest of its space to the lanes that have no other copyset.
const SHORT_OF_SPACE_DIVISOR: u32 = 8;

/// A store is low on space with less than one of this many slots free, which is the default low watermark of compaction. Garbage
/// keeps any aged store short of space, but only live data keeps a store low on space.
const LOW_ON_SPACE_DIVISOR: u32 = 32;

/// How much space some stores have for new chunks. More is greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Space {
    /// A store is low on space. The value is the number of free slots in the fullest store.
    Low(u32),
    /// A store is short of space. The value is as for `Low`.
    Short(u32),
    Ample,
}

impl Space {
    /// Returns the space of the stores with these `infos`.
    pub fn of(infos: impl Iterator<Item = StoreInfo>) -> Self {
        let mut is_low = false;
        let mut is_short = false;
        let mut free = u32::MAX;
        for info in infos {
            is_low |= info.free < info.slots / LOW_ON_SPACE_DIVISOR;
            is_short |= info.free <= info.slots / SHORT_OF_SPACE_DIVISOR;
            free = free.min(info.free);
        }
        match (is_low, is_short) {
            (true, _) => Self::Low(free),
            (false, true) => Self::Short(free),
            (false, false) => Self::Ample,
        }
    }
}
