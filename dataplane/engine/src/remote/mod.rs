//! Access to a pool on another reactor.
//!
//! The pool belongs to one reactor, but lanes may run on any. The reactor that owns the
//! [`Pool`](crate::store::pool::Pool) runs a [`PoolServer`]. Each other reactor has a [`RemotePool`], whose
//! stores lanes use like local ones ([`AnyPool`] is either). Requests are sent by value and buffers by
//! reference, and each response is delivered to a waiting call slot. A lane may also have stores on other
//! nodes ([`PeerPools`]).
//!
//! * **Ordering.** Links are FIFO, messages that do not fit are queued, and the server starts requests in
//!   arrival order. The appends, seals and deletes of a chunk therefore take effect in the order of
//!   submission.
//! * **Synchronous queries** (chunk lists, seals, free space) are answered from a local cache. The server
//!   sends cache updates before any response that may have changed the state. Only a lane itself creates,
//!   seals and deletes its chunks, so the cache is current for those. Other changes to the pool arrive with
//!   the lane's next change, or after [`UPDATE_INTERVAL`].
//! * **Reads.** A reactor with a shared read handle to a device ([`ReadHandles`]) reads checksummed data
//!   directly from the chunk's last known location. If the data there has changed, it sends a request
//!   instead.
//! * **Bounds.** A pending request either holds a buffer from a bounded pool or is one of the few that a lane
//!   issues at a time. Reactors never stop receiving, and requests that wait for other lanes do not occupy
//!   the slots that those lanes need, so there is no deadlock.

mod any;
mod client;
mod peer;
mod queue;
mod read_handles;
mod sender;
mod server;
mod store;

use std::time::Duration;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::sync::CallId;
use smallvec::SmallVec;
use uuid::Uuid;

use crate::chunks::{ChunkStat, GcResponse, Indexes, Inventory, Reservation, Seal, StoreError, StoreInfo};
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey, REPLICAS_MAX};

pub use any::{AnyChunk, AnyPool, AnyStore};
pub use client::RemotePool;
pub use peer::{PeerChunk, PeerFuture, PeerPools, PeerStore, UnblockDrain};
pub use queue::RequestQueue;
pub use read_handles::ReadHandles;
pub use sender::{Sender, spawn_sender};
pub use server::PoolServer;
pub use store::{RemoteChunk, RemoteStore};

/// Interval at which the server checks the pool for changes to report.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// A message between a pool and lanes on other reactors. A node's message type wraps it as one variant.
#[derive(Debug)]
pub struct StoreMessage(Message);

#[derive(Debug)]
enum Message {
    /// A request and its call ID.
    Request(CallId, Request),
    /// The response to the call with this ID.
    Response(CallId, Response),
    /// An unsolicited update of the pool's state.
    Update(Box<Update>),
}

/// A request from a lane to a pool.
#[derive(Debug)]
enum Request {
    Append {
        id: ChunkId,
        epoch: Epoch,
        offset: u32,
        data: SmallVec<[Buf; 2]>,
    },
    Read {
        id: ChunkId,
        offset: u32,
        buf: BufMut,
    },
    /// Queries the device and slot of a chunk.
    Slot {
        id: ChunkId,
    },
    Create {
        id: ChunkId,
        epoch: Epoch,
        from_reserve: bool,
    },
    Seal {
        id: ChunkId,
        epoch: Epoch,
        seal: Seal,
    },
    Delete {
        id: ChunkId,
        epoch: Epoch,
    },
    Fence {
        lane: LaneId,
        key: LaneKey,
        epoch: Epoch,
    },
    ReserveSpace {
        lane: LaneId,
        reservation: Reservation,
        force: bool,
    },
    /// See [`Chunks::request_gc`](crate::chunks::Chunks::request_gc).
    ReclaimSpace {
        lane: LaneId,
    },
    /// See [`Chunks::next_gc_request`](crate::chunks::Chunks::next_gc_request).
    ListenForGc {
        lane: LaneId,
        gc_response: GcResponse,
    },
    /// Registers a lane that is about to be created or opened.
    Register {
        lane: LaneId,
        indexes: Indexes,
        chunk_bytes: Option<u32>,
    },
    /// Requests an immediate update of the lane's chunk list.
    List {
        lane: LaneId,
    },
    /// Requests an immediate update of the pool's state.
    Refresh,
    /// See [`AnyPool::unregister_lane`].
    Unregister {
        key: LaneKey,
    },
}

#[derive(Debug)]
enum Response {
    Done(Result<(), StoreError>),
    Read(Result<BufMut, StoreError>),
    Slot(Option<(Uuid, u32)>),
    Changed(Box<ChunkChange>),
    Reserved(Result<(), u32>),
    Listed(Result<Inventory, StoreError>),
    /// True if other lanes have reclaimed space, or if this lane has received a GC request.
    Gc(bool),
    Registered(Vec<ChunkState>),
}

/// The result of creating, sealing or deleting a chunk.
#[derive(Debug)]
struct ChunkChange {
    result: Result<(), StoreError>,
    id: ChunkId,
    /// The chunk's new state, if it exists.
    state: Option<ChunkState>,
}

/// The state of a chunk as reported to its lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ChunkState {
    stat: ChunkStat,
    is_failing: bool,
    /// The device and the device offset of the chunk's data in bytes, at the time of the report.
    device_offset: Option<(Uuid, u64)>,
}

/// The state of the pool as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PoolState {
    /// The pool's info for each replica count, starting at 1.
    infos: [StoreInfo; REPLICAS_MAX],
    /// Number of devices that accept new chunks.
    writable_devices: usize,
}

/// An update of the pool's state.
#[derive(Debug)]
struct Update {
    pool_state: PoolState,
    /// The complete chunk lists of lanes that are affected by a failed or removed device.
    lanes: Vec<(LaneId, Vec<ChunkState>)>,
}

/// Links carry messages by value, so these must be no larger than volume messages.
const _: () = assert!(size_of::<StoreMessage>() <= 176);
