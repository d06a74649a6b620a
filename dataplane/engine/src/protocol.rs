//! The chunk protocol: what a lane asks of a pool on another reactor or on another node.
//!
//! An [`IoRequest`] goes to the reactor that drives the chunk's device, and a [`PoolRequest`] to the reactor that has
//! the pool. A [`Transport`] carries both: the [`Driver`](crate::store::Driver) of a reactor passes them by reference,
//! and `ashlar-chunk-service` encodes them. A [`PullRequest`] or a [`GatherRequest`] only goes to another node, and runs on
//! the reactor that receives it. `docs/design/chunk-service.md` describes the guarantees.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::DiskError;
use ashlar_env::sync::{Call, CallId, CallTable};
use smallvec::SmallVec;

pub use crate::chunks::Place;
use crate::chunks::{
    ChunkAddress, ChunkStat, CopyError, Gather, GcResponse, Inventory, Pull, RepairRank, Reserve, Seal,
    StoreError, StoreNumbers,
};
use crate::ids::{ChunkId, DeviceClass, Epoch, LaneId, LaneKey, REPLICAS_MAX, SegmentSecret};

/// The error of a store that is unreachable, or that cannot tell.
pub const GONE: StoreError = StoreError::Disk(DiskError::Gone);

/// The maximum number of chunks in one page of a listing.
pub const PAGE_CHUNKS_MAX: usize = 1024;

/// The maximum number of classes in one reply: those of a pool's devices, their former ones, and [`DeviceClass::FLASH`].
pub const REPLY_CLASSES_MAX: usize = 33;

/// The future of a request that is off the I/O path.
pub type BoxedFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// An append or a read.
#[derive(Debug)]
pub struct IoRequest {
    /// The chunk.
    pub id: ChunkId,
    /// Its last known place.
    pub place: Place,
    /// The offset in the chunk, in bytes.
    pub offset: u32,
    /// What to do there.
    pub operation: IoOperation,
}

/// The operation of an [`IoRequest`].
#[derive(Debug)]
pub enum IoOperation {
    /// Appends the buffers as the writer of the epoch.
    Append(Epoch, SmallVec<Buf, 2>),
    /// Fills the buffer.
    Read(BufMut),
}

/// The reply to an [`IoRequest`].
#[derive(Debug)]
pub struct IoReply {
    /// The result, with the buffer of a read.
    pub result: Result<Option<BufMut>, StoreError>,
    /// True if the request failed, and the device rejects writes.
    pub is_failing: bool,
    /// True if the chunk was found at another place than the requested one.
    pub has_moved: bool,
}

impl IoReply {
    /// Returns the reply to a request that reached no chunk.
    #[must_use]
    pub const fn error(error: StoreError) -> Self {
        Self { result: Err(error), is_failing: false, has_moved: false }
    }
}

/// Asks a node to fill one of its chunks from a chunk that it reads itself. See [`Chunk::pull`](crate::chunks::Chunk::pull).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PullRequest {
    /// The empty chunk.
    pub target: ChunkAddress,
    /// The epoch of the writer that has created that chunk.
    pub epoch: Epoch,
    /// What to copy.
    pub pull: Pull,
}

/// Asks a node to assemble an append from one of its own chunks. See [`Chunk::gather`](crate::chunks::Chunk::gather).
#[derive(Clone, Debug)]
pub struct GatherRequest {
    /// The chunk to append to.
    pub target: ChunkAddress,
    /// The epoch of its writer.
    pub epoch: Epoch,
    /// The offset of the append in that chunk, in bytes.
    pub offset: u32,
    /// The chunk to read, which is on the same node.
    pub source: ChunkAddress,
    /// The bytes to append.
    pub gather: Gather,
}

/// A request to a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are the arguments of the methods of `Chunks`")]
pub enum PoolRequest {
    /// Asks only for the [`PoolStatus`].
    Status,
    /// Creates a chunk of a lane that has `store_numbers` in the pool, on a device of `class`.
    Create {
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
        store_numbers: StoreNumbers,
        class: DeviceClass,
    },
    /// Seals a chunk.
    Seal { id: ChunkId, epoch: Epoch, seal: Seal },
    /// Deletes a chunk.
    Delete { id: ChunkId, epoch: Epoch },
    /// Asks for the state of a chunk.
    Locate { id: ChunkId },
    /// Fences a lane.
    Fence { key: LaneKey, epoch: Epoch, store_numbers: StoreNumbers },
    /// Asks for the page of the lane's chunks that follows `after`.
    List { lane: LaneId, after: Option<ChunkId> },
    /// Replaces the lane's space reservation.
    Reserve {
        lane: LaneId,
        epoch: Epoch,
        segments: u32,
        force: bool,
        store_numbers: StoreNumbers,
        class: DeviceClass,
    },
    /// Asks the other lanes to reclaim space on the devices of `class`.
    Gc { lane: LaneId, class: DeviceClass },
    /// Waits for the next GC request to a lane on the pool's own node.
    ListenForGc { lane: LaneId, response: GcResponse },
    /// Announces that the lane copies chunks from or to this node.
    AnnounceRepair { lane: LaneId, rank: RepairRank },
}

impl PoolRequest {
    /// Returns the chunk that the request creates, seals or deletes.
    #[must_use]
    pub fn changed_chunk(&self) -> Option<ChunkId> {
        self.change().map(|(id, _)| id)
    }

    /// Returns that chunk with the epoch of its writer.
    pub(crate) const fn change(&self) -> Option<(ChunkId, Epoch)> {
        match *self {
            Self::Create { id, epoch, .. } | Self::Seal { id, epoch, .. } | Self::Delete { id, epoch } => {
                Some((id, epoch))
            }
            _ => None,
        }
    }
}

/// The reply to a [`PoolRequest`]. It shows the state after the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolReply {
    /// The error, if the request failed.
    pub error: Option<StoreError>,
    /// `None` if the node has not opened its devices yet, or has not executed the request.
    pub status: Option<PoolStatus>,
    /// The space of each class that has some of the pool's devices, but not all.
    pub classes: Vec<ClassSpace>,
    /// The part that depends on the request.
    pub detail: Detail,
    /// The page of a listing, or else the chunk that the request names, if it exists.
    pub chunks: Vec<ChunkState>,
}

impl PoolReply {
    /// The reply to a request that was not executed.
    pub const REFUSED: Self = Self {
        error: Some(GONE),
        status: None,
        classes: Vec::new(),
        detail: Detail::None,
        chunks: Vec::new(),
    };
}

/// The state of a pool when it replied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolStatus {
    /// Increases with every reply, which orders the updates of a cached listing.
    pub sequence: u64,
    /// Changes when the node restarts, and when chunks change other than by a request.
    pub generation: u64,
    /// The capacity of a chunk, in bytes.
    pub chunk_bytes: u32,
    /// The alignment of appends and reads, in bytes.
    pub align_bytes: u32,
    /// The space of all devices, under the narrowest class that includes them.
    pub space: ClassSpace,
    /// Whether the pool has all the node's devices.
    pub inventory: Inventory,
}

/// The space on the devices of one class of a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClassSpace {
    /// The class.
    pub class: DeviceClass,
    /// The slots, counted in segments with 1 to [`REPLICAS_MAX`] replicas in this pool.
    pub slots: [u32; REPLICAS_MAX],
    /// The free slots, counted like `slots`.
    pub free: [u32; REPLICAS_MAX],
    /// The number of devices that accept new chunks.
    pub writable_devices: u8,
    /// True if all devices have failed.
    pub has_failed: bool,
}

/// The part of a [`PoolReply`] that depends on the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// The request has none.
    None,
    /// The reply has a page of a listing.
    Page {
        /// The lane's fence.
        fence: Epoch,
        /// The end of the page, unless it has all remaining chunks.
        last: Option<ChunkId>,
        /// That of the lane, to which a device may be invisible.
        inventory: Inventory,
    },
    /// A reservation was refused.
    Refused {
        /// The most that would fit.
        segments: u32,
    },
    /// Another lane has reclaimed space.
    Reclaimed,
    /// Another lane has announced a more urgent repair.
    Outranked,
}

/// An entry of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkState {
    /// The chunk's ID, epoch and seal.
    pub stat: ChunkStat,
    /// Where it is stored.
    pub place: Place,
    /// The offset of its data on the device, in bytes.
    pub device_offset: u64,
    /// True if its device rejects writes.
    pub is_failing: bool,
    /// True if its device is being drained.
    pub is_leaving: bool,
    /// The class of its device.
    pub class: DeviceClass,
}

/// Why a [`PoolRequest`] has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoReply {
    /// It has not taken effect, and never will.
    NotSent,
    /// It may have taken effect.
    OutcomeUnknown,
}

/// Receives the outcome of a [`PoolRequest`].
pub type PoolCompletion = Box<dyn FnOnce(Result<PoolReply, NoReply>)>;

/// The offset of a chunk's first append that failed or has an unknown outcome.
pub(crate) type FailedAt = Rc<Cell<Option<u32>>>;

/// Receives the reply to an [`IoRequest`], without an allocation.
pub struct IoCompletion {
    calls: Rc<CallTable<IoReply>>,
    call: CallId,
    /// For an append to another node: its offset, and the record of its chunk's failures.
    append: Option<(u32, FailedAt)>,
}

impl IoCompletion {
    /// Returns a completion, and the future of its reply.
    pub(crate) fn new(
        calls: &Rc<CallTable<IoReply>>,
        append: Option<(u32, FailedAt)>,
    ) -> (Self, Call<IoReply>) {
        let call = calls.call();
        (Self { calls: Rc::clone(calls), call: call.id(), append }, call)
    }

    /// Delivers `reply`. A failed append is recorded even if its caller has gone.
    pub fn complete(self, mut reply: IoReply) {
        if let Some((offset, failed_at)) = self.append {
            reply.result = match reply.result {
                Ok(_) if failed_at.get().is_some_and(|failed| failed <= offset) => Err(GONE),
                // The node has restarted, has lost the device, or has missed an earlier append. To the lane,
                // that is a failed replica and not a wrong request.
                Err(StoreError::Sealed | StoreError::NotFound | StoreError::NotAtEnd { .. }) => Err(GONE),
                result => result,
            };
            if reply.result.is_err() {
                failed_at.update(|failed| Some(failed.map_or(offset, |failed| failed.min(offset))));
            }
        }
        self.calls.complete(self.call, reply);
    }
}

/// Whether requests can reach a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    /// The pool is on this node. No request is ever lost.
    Local,
    /// The pool is on another node, and the connection is not known to be broken.
    Connected,
    /// The pool's node should be running, but there is no connection to it.
    Disconnected,
    /// The pool's node is known not to be running.
    Down,
}

/// One reactor's way to one pool.
///
/// Each request gets exactly one completion, possibly within the call that sends it. The appends, the creation, the
/// seal and the deletion of a chunk take effect in the order of those calls.
pub trait Transport {
    /// Returns whether requests can reach the pool now.
    fn reachability(&self) -> Reachability;

    /// Waits until the connection is established.
    fn connected(&self) -> BoxedFuture<()>;

    /// Sends an append or a read. It fails with [`GONE`] if there is no reply.
    fn send_io(&self, request: IoRequest, completion: IoCompletion);

    /// Sends a request to the pool. Completions run in the order in which the pool has replied.
    fn send(&self, request: PoolRequest, completion: PoolCompletion);

    /// Sends a pull to another node. Dropping the future cancels the pull. It fails with [`GONE`] if there is no reply.
    fn pull(&self, request: PullRequest) -> BoxedFuture<Result<(), CopyError>>;

    /// Sends a gathered append to another node. It has no order with other requests. It fails with [`GONE`] if there is no reply.
    fn gather(&self, request: GatherRequest) -> BoxedFuture<Result<(), CopyError>>;
}

/// Returns a function that delivers a value, and the future of that value.
pub fn one_shot<T: 'static>() -> (impl FnOnce(T) + 'static, Call<T>) {
    let results = Rc::<CallTable<T>>::default();
    let call = results.call();
    let id = call.id();
    (move |value| _ = results.complete(id, value), call)
}
