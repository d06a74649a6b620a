//! Pool, store and chunk handles that are local, on another reactor, or on another node.

use std::future::{Future, pending};
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::{PeerChunk, PeerFuture, PeerStore, ReadHandles, RemoteChunk, RemotePool, RemoteStore};
use crate::chunks::{
    Chunk, ChunkStat, Chunks, GcResponse, Indexes, Inventory, Reservation, Seal, StoreError, StoreInfo,
};
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey, REPLICAS_MAX};
use crate::span::SpanStore;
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
    /// On another node.
    Peer(Rc<dyn PeerStore>),
    /// On several nodes.
    Span(SpanStore<Self>),
}

/// A handle to a chunk in a local or remote pool.
pub enum AnyChunk<E, D> {
    /// On this reactor.
    Local(PoolChunk<E, D>),
    /// On another reactor.
    Remote(RemoteChunk, ReadHandles<D>),
    /// On another node.
    Peer(Rc<dyn PeerChunk>),
}

/// One of three futures with the same output.
enum Either<A, B, C> {
    Local(A),
    Remote(B),
    Peer(C),
}

impl<A: Future, B: Future<Output = A::Output>, C: Future<Output = A::Output>> Either<A, B, C> {
    async fn resolve(self) -> A::Output {
        match self {
            Self::Local(future) => future.await,
            Self::Remote(future) => future.await,
            Self::Peer(future) => future.await,
        }
    }
}

macro_rules! clones {
    ($($kind:ident $(+ $peer:ident)*),*) => { $(
        impl<E, D> Clone for $kind<E, D> {
            fn clone(&self) -> Self {
                match self {
                    Self::Local(remote) => Self::Local(remote.clone()),
                    Self::Remote(remote, read_handles) => Self::Remote(remote.clone(), read_handles.clone()),
                    $(Self::$peer(peer) => Self::$peer(Clone::clone(peer)),)*
                }
            }
        }
    )* };
}

clones!(AnyPool, AnyStore + Peer + Span, AnyChunk + Peer);

/// Starts an operation on any variant and returns its future. A store has a second expression for another node.
macro_rules! begin {
    ($self:expr, $remote:ident => $operation:expr) => {
        match $self {
            Self::Local($remote) => Either::Local($operation),
            Self::Remote($remote, _) => Either::Remote($operation),
            Self::Peer($remote) => Either::Peer($operation),
        }
        .resolve()
    };
    ($self:expr, $remote:ident => $operation:expr, $on_peer:expr) => {
        match $self {
            Self::Local($remote) => Either::Local($operation),
            Self::Remote($remote, _) => Either::Remote($operation),
            Self::Peer($remote) => Either::Peer($on_peer),
            Self::Span($remote) => Either::Peer(Box::pin($operation) as PeerFuture<_>),
        }
        .resolve()
    };
}

/// Starts creating a chunk in any variant and returns its future. The last expression is for another node.
macro_rules! make {
    ($self:expr, $remote:ident => $operation:expr, $on_peer:expr) => {
        match $self {
            Self::Peer($remote) => {
                let created = $on_peer;
                Either::Peer(Box::pin(async move { created.await.map(AnyChunk::Peer) }) as PeerFuture<_>)
            }
            Self::Span($remote) => Either::Peer(Box::pin($operation) as PeerFuture<_>),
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
    /// Returns the stores of a lane that is about to be created or opened, by replica index, up to the highest of its
    /// `indexes` in this pool. Shards use the first store. See [`ReplicaStore::new`] for `chunk_bytes`.
    pub async fn register_lane(
        &self,
        lane: LaneId,
        indexes: Indexes,
        chunk_bytes: Option<u32>,
    ) -> Vec<AnyStore<E, D>> {
        let all = 0..(u32::BITS - indexes.held().leading_zeros()).min(REPLICAS_MAX as u32) as u8;
        match self {
            Self::Local(pool) => all
                .map(|index| AnyStore::Local(ReplicaStore::new(pool, index, indexes, chunk_bytes)))
                .collect(),
            Self::Remote(pool, read_handles) => {
                let store = pool.register_lane(lane, indexes, chunk_bytes).await;
                all.map(|index| AnyStore::Remote(store.with_index(index), read_handles.clone())).collect()
            }
        }
    }

    /// Ends the updates of the cached listings of a closed lane.
    pub fn unregister_lane(&self, key: LaneKey) {
        if let Self::Remote(pool, _) = self {
            pool.unregister_lane(key);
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
            Self::Peer(store) => store.info(),
            Self::Span(store) => store.info(),
        }
    }

    fn is_local(&self) -> bool {
        match self {
            Self::Local(_) | Self::Remote(..) => true,
            Self::Peer(_) => false,
            Self::Span(store) => store.is_local(),
        }
    }

    fn can_hold(&self, existing: u32) -> bool {
        match self {
            Self::Local(store) => store.can_hold(existing),
            Self::Remote(store, _) => store.can_hold(existing),
            Self::Peer(store) => store.can_hold(existing),
            Self::Span(store) => store.can_hold(existing),
        }
    }

    fn reserve_space(
        &self,
        lane: LaneId,
        reservation: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        begin!(self, store => store.reserve_space(lane, reservation, force), store.reserve_space(reservation.segments, force))
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        begin!(self, store => store.request_gc(lane), store.request_gc())
    }

    fn next_gc_request(&self, lane: LaneId, gc_response: GcResponse) -> impl Future<Output = ()> + 'static {
        // A lane receives requests through the pool of its own node.
        let never = async move {
            if gc_response != GcResponse::Closed {
                pending::<()>().await;
            }
        };
        match self {
            Self::Local(store) => Either::Local(store.next_gc_request(lane, gc_response)),
            Self::Remote(store, _) => Either::Remote(store.next_gc_request(lane, gc_response)),
            Self::Peer(_) => Either::Peer(Box::pin(never) as PeerFuture<_>),
            Self::Span(store) => {
                Either::Peer(Box::pin(store.next_gc_request(lane, gc_response)) as PeerFuture<_>)
            }
        }
        .resolve()
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        make!(self, store => store.create(id, epoch), store.create(id, epoch, false))
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        make!(self, store => store.create_reserved(id, epoch), store.create(id, epoch, true))
    }

    fn create_colocated(
        &self,
        id: ChunkId,
        old: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        make!(self, store => store.create_colocated(id, old, epoch), store.create(id, epoch, true))
    }

    fn open(&self, id: ChunkId) -> Option<Self::Chunk> {
        match self {
            Self::Span(store) => store.open(id),
            Self::Local(store) => store.open(id).map(AnyChunk::Local),
            Self::Peer(store) => store.open(id).map(AnyChunk::Peer),
            Self::Remote(store, read_handles) => {
                store.open(id).map(|chunk| AnyChunk::Remote(chunk, read_handles.clone()))
            }
        }
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        match self {
            Self::Local(store) => store.stat(id),
            Self::Remote(store, _) => store.stat(id),
            Self::Peer(store) => store.stat(id),
            Self::Span(store) => store.stat(id),
        }
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        match self {
            Self::Local(store) => store.list(key),
            Self::Remote(store, _) => store.list(key),
            Self::Span(store) => store.list(key),
            Self::Peer(store) => {
                let mut all = store.list();
                all.retain(|stat| key.is_none_or(|key| stat.id.lane.key == key));
                all
            }
        }
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, store => store.delete(id, epoch), store.delete(id, epoch))
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, store => store.fence(key, epoch), store.fence(epoch))
    }

    fn refresh_listing(&self, key: LaneKey) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        begin!(self, store => store.refresh_listing(key), store.refresh_listing())
    }

    fn has_draining_members(&self) -> bool {
        matches!(self, Self::Span(store) if store.has_draining_members())
    }

    fn has_unlisted_members(&self) -> bool {
        matches!(self, Self::Span(store) if store.has_unlisted_members())
    }

    fn is_draining(&self, id: ChunkId) -> bool {
        matches!(self, Self::Span(store) if store.is_draining(id))
    }

    fn list_draining(&self, key: LaneKey) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        begin!(self, store => store.list_draining(key), {
            let _ = store;
            Box::pin(std::future::ready(Ok(Inventory::Complete))) as PeerFuture<_>
        })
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
                Self::Peer(chunk) => chunk.read(offset, buf).await,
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
            Self::Remote(..) | Self::Peer(_) => false,
        }
    }

    fn is_failing(&self) -> bool {
        match self {
            Self::Local(chunk) => chunk.is_failing(),
            Self::Remote(chunk, _) => chunk.is_failing(),
            Self::Peer(chunk) => chunk.is_failing(),
        }
    }

    fn is_local(&self) -> bool {
        !matches!(self, Self::Peer(_))
    }

    fn device(&self) -> Option<Uuid> {
        match self {
            Self::Local(chunk) => Some(chunk.device()),
            Self::Remote(chunk, _) => chunk.device(),
            Self::Peer(chunk) => Some(chunk.device()),
        }
    }

    fn device_slot(&self) -> impl Future<Output = Option<(Uuid, u32)>> + 'static {
        begin!(self, chunk => chunk.device_slot())
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, chunk => chunk.seal(epoch, seal))
    }
}
