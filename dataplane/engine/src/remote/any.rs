//! Pool, store and chunk handles that are either local or on another reactor.

use std::future::Future;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::{ReadHandles, RemoteChunk, RemotePool, RemoteStore};
use crate::chunks::{
    Chunk, ChunkStat, Chunks, GcResponse, Inventory, Reservation, Seal, StoreError, StoreInfo,
};
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey};
use crate::store::pool::{Pool, PoolChunk, ReplicaStore};

/// A local or remote pool. Clones refer to the same pool.
pub enum AnyPool<E, D> {
    /// On this reactor.
    Local(Pool<E, D>),
    /// On another reactor. Some of its devices can be read directly from this one.
    Remote(RemotePool, ReadHandles<D>),
}

/// The store of one replica index in a local or remote pool.
pub enum AnyStore<E, D> {
    /// On this reactor.
    Local(ReplicaStore<E, D>),
    /// On another reactor.
    Remote(RemoteStore, ReadHandles<D>),
}

/// A handle to a chunk in a local or remote pool.
pub enum AnyChunk<E, D> {
    /// On this reactor.
    Local(PoolChunk<E, D>),
    /// On another reactor.
    Remote(RemoteChunk, ReadHandles<D>),
}

/// One of two futures with the same output.
enum Either<A, B> {
    Local(A),
    Remote(B),
}

impl<A: Future, B: Future<Output = A::Output>> Either<A, B> {
    async fn resolve(self) -> A::Output {
        match self {
            Self::Local(future) => future.await,
            Self::Remote(future) => future.await,
        }
    }
}

macro_rules! clones {
    ($($kind:ident)*) => { $(
        impl<E, D> Clone for $kind<E, D> {
            fn clone(&self) -> Self {
                match self {
                    Self::Local(remote) => Self::Local(remote.clone()),
                    Self::Remote(remote, read_handles) => Self::Remote(remote.clone(), read_handles.clone()),
                }
            }
        }
    )* };
}

clones!(AnyPool AnyStore AnyChunk);

/// Starts an operation on the local or remote variant and returns its future.
macro_rules! begin {
    ($self:expr, $remote:ident => $operation:expr) => {
        match $self {
            Self::Local($remote) => Either::Local($operation),
            Self::Remote($remote, _) => Either::Remote($operation),
        }
        .resolve()
    };
}

/// Starts creating a chunk in the local or remote store and returns its future.
macro_rules! make {
    ($self:expr, $remote:ident => $operation:expr) => {
        match $self {
            Self::Local($remote) => {
                let created = $operation;
                Either::Local(async move { created.await.map(AnyChunk::Local) })
            }
            Self::Remote($remote, read_handles) => {
                let (created, read_handles) = ($operation, read_handles.clone());
                Either::Remote(
                    async move { created.await.map(|chunk| AnyChunk::Remote(chunk, read_handles)) },
                )
            }
        }
        .resolve()
    };
}

impl<E: Env, D: Disk> AnyPool<E, D> {
    /// Returns one store per replica for a lane that is about to be created or opened. If `replicas` is
    /// `None`, the replica count is inferred from the lane's chunks.
    pub async fn register_lane(&self, lane: LaneId, replicas: Option<usize>) -> Vec<AnyStore<E, D>> {
        match self {
            Self::Local(pool) => {
                let replicas = replicas.unwrap_or_else(|| pool.replica_count(lane));
                ReplicaStore::all(pool, replicas).into_iter().map(AnyStore::Local).collect()
            }
            Self::Remote(pool, read_handles) => {
                let stores = pool.register_lane(lane, replicas).await.into_iter();
                stores.map(|store| AnyStore::Remote(store, read_handles.clone())).collect()
            }
        }
    }

    /// Deletes the chunks of lane `key` that are shadowed by sealed chunks on other stores. The lane must
    /// have been opened with those sealed chunks.
    pub async fn delete_shadowed(&self, key: LaneKey) {
        match self {
            Self::Local(pool) => pool.delete_shadowed(key).await,
            Self::Remote(pool, _) => pool.delete_shadowed(key).await,
        }
    }

    /// Deletes all remaining chunks of a closed lane, which must be the only lane with its key. Also removes
    /// the lane's fences, because lane keys are never reused.
    ///
    /// # Errors
    /// The first error from a store. The next call deletes the remainder.
    pub async fn discard(&self, lane: LaneId) -> Result<(), StoreError> {
        match self {
            Self::Local(pool) => pool.discard(lane).await,
            Self::Remote(pool, _) => pool.discard(lane).await,
        }
    }

    /// Refreshes the cached state of a remote pool.
    pub async fn refresh(&self) {
        if let Self::Remote(pool, _) = self {
            pool.refresh().await;
        }
    }
}

impl<E: Env, D: Disk> Chunks for AnyStore<E, D> {
    type Chunk = AnyChunk<E, D>;

    fn info(&self) -> StoreInfo {
        match self {
            Self::Local(store) => store.info(),
            Self::Remote(store, _) => store.info(),
        }
    }

    fn can_hold(&self, existing: usize) -> bool {
        match self {
            Self::Local(store) => store.can_hold(existing),
            Self::Remote(store, _) => store.can_hold(existing),
        }
    }

    fn reserve_space(
        &self,
        lane: LaneId,
        reservation: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        begin!(self, store => store.reserve_space(lane, reservation, force))
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        begin!(self, store => store.request_gc(lane))
    }

    fn next_gc_request(&self, lane: LaneId, gc_response: GcResponse) -> impl Future<Output = ()> + 'static {
        begin!(self, store => store.next_gc_request(lane, gc_response))
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        make!(self, store => store.create(id, epoch))
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        make!(self, store => store.create_reserved(id, epoch))
    }

    fn open(&self, id: ChunkId) -> Option<Self::Chunk> {
        match self {
            Self::Local(store) => store.open(id).map(AnyChunk::Local),
            Self::Remote(store, read_handles) => {
                store.open(id).map(|chunk| AnyChunk::Remote(chunk, read_handles.clone()))
            }
        }
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        match self {
            Self::Local(store) => store.stat(id),
            Self::Remote(store, _) => store.stat(id),
        }
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        match self {
            Self::Local(store) => store.list(key),
            Self::Remote(store, _) => store.list(key),
        }
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, store => store.delete(id, epoch))
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, store => store.fence(key, epoch))
    }

    fn refresh_listing(&self, key: LaneKey) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        begin!(self, store => store.refresh_listing(key))
    }
}

impl<E: Env, D: Disk> Chunk for AnyChunk<E, D> {
    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, chunk => chunk.append(epoch, offset, data))
    }

    /// Reads like a pool chunk, but inlines the local case to avoid a nested future.
    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        let chunk = self.clone();
        async move {
            match chunk {
                Self::Local(chunk) => chunk.local()?.read(offset, buf).await,
                Self::Remote(chunk, _) => chunk.read(offset, buf).await,
            }
        }
    }

    fn read_direct(
        &self,
        offset: u32,
        buf: BufMut,
    ) -> Result<impl Future<Output = Result<BufMut, StoreError>> + 'static, BufMut> {
        let Self::Remote(chunk, read_handles) = self else { return Err(buf) };
        let Some((device, start)) = chunk.device_offset() else { return Err(buf) };
        read_handles.read(device, start + u64::from(offset), buf)
    }

    fn read_now(&self, offset: u32, out: &mut [u8]) -> bool {
        match self {
            Self::Local(chunk) => chunk.read_now(offset, out),
            Self::Remote(..) => false,
        }
    }

    fn is_failing(&self) -> bool {
        match self {
            Self::Local(chunk) => chunk.is_failing(),
            Self::Remote(chunk, _) => chunk.is_failing(),
        }
    }

    fn device(&self) -> Option<Uuid> {
        match self {
            Self::Local(chunk) => Some(chunk.device()),
            Self::Remote(chunk, _) => chunk.device(),
        }
    }

    fn device_slot(&self) -> impl Future<Output = Option<(Uuid, u32)>> + 'static {
        begin!(self, chunk => chunk.device_slot())
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, chunk => chunk.seal(epoch, seal))
    }
}
