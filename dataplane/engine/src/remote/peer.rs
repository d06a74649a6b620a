//! The interface to the pools of other nodes, which `ashlar-chunk-service` implements.
//!
//! These traits mirror [`Chunks`](crate::chunks::Chunks) and [`Chunk`](crate::chunks::Chunk), which document
//! the methods. They are dyn compatible, so that all stores of a lane are one type. Appends and reads
//! return a [`Call`], which needs no allocation.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::sync::Call;
use uuid::Uuid;

use crate::chunks::{ChunkStat, Indexes, Inventory, Seal, StoreError, StoreInfo};
use crate::ids::{ChunkId, Epoch, LaneId};

/// The future of a request that is off the I/O path. The request continues if it is dropped.
pub type PeerFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// Asks a lane to replace the chunks that a drain cannot move.
pub type UnblockDrain = Rc<dyn Fn(&[ChunkStat])>;

/// A reactor's access to the pools of the cluster.
pub trait PeerPools {
    /// Returns the chunk size of every lane, in bytes.
    fn chunk_bytes(&self) -> u32;

    /// Returns a new store for one replica index of `lane` on `node`, or `None` if that is the local node.
    /// `indexes` are all those of `lane` on that node.
    ///
    /// The store calls `unblock` when the node drains a device that has open or unreadable chunks of the lane.
    fn store(
        &self,
        node: u64,
        lane: LaneId,
        replica_index: u8,
        indexes: Indexes,
        unblock: UnblockDrain,
    ) -> Option<Rc<dyn PeerStore>>;
}

/// One replica index of one lane in the pool of another node.
pub trait PeerStore {
    /// Returns the lane's geometry and the pool's last known state.
    fn info(&self) -> StoreInfo;

    /// Returns true if the node is reachable and has a device for a replica besides those in the bit mask `existing`.
    fn can_hold(&self, existing: u32) -> bool;

    /// Replaces the lane's space reservation in the pool.
    fn reserve_space(&self, segments: u32, force: bool) -> PeerFuture<Result<(), u32>>;

    /// Asks the lanes that are open on the node to reclaim space.
    fn request_gc(&self) -> PeerFuture<bool>;

    /// Durably creates a chunk.
    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        from_reserve: bool,
    ) -> PeerFuture<Result<Rc<dyn PeerChunk>, StoreError>>;

    /// Returns a handle to a listed chunk.
    fn open(&self, id: ChunkId) -> Option<Rc<dyn PeerChunk>>;

    /// Returns the metadata of a listed chunk.
    fn stat(&self, id: ChunkId) -> Option<ChunkStat>;

    /// Returns the cached listing, ordered by ID.
    fn list(&self) -> Vec<ChunkStat>;

    /// Durably deletes a chunk.
    fn delete(&self, id: ChunkId, epoch: Epoch) -> PeerFuture<Result<(), StoreError>>;

    /// Durably fences the lane.
    fn fence(&self, epoch: Epoch) -> PeerFuture<Result<(), StoreError>>;

    /// Reloads the cached listing.
    fn refresh_listing(&self) -> PeerFuture<Result<Inventory, StoreError>>;
}

/// A handle to a chunk on another node. It outlives connections.
pub trait PeerChunk {
    /// Appends `data` durably at byte `offset`.
    fn append(&self, epoch: Epoch, offset: u32, data: &[Buf]) -> Call<Result<(), StoreError>>;

    /// Fills `buf` from byte `offset`.
    fn read(&self, offset: u32, buf: BufMut) -> Call<Result<BufMut, StoreError>>;

    /// Returns true if the node is unreachable, or the chunk's device has failed or is missing.
    fn is_failing(&self) -> bool;

    /// Returns the chunk's last known device.
    fn device(&self) -> Uuid;

    /// Returns the chunk's device and slot number, if it is reachable.
    fn device_slot(&self) -> PeerFuture<Option<(Uuid, u32)>>;

    /// Durably seals the chunk.
    fn seal(&self, epoch: Epoch, seal: Seal) -> PeerFuture<Result<(), StoreError>>;
}
