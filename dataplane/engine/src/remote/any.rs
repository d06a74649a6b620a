//! Pool, store and chunk handles that are either local or on another reactor.

use std::future::Future;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::{Near, RemoteChunk, RemotePool, RemoteStore};
use crate::chunks::{Chunk, ChunkStat, Chunks, Help, Promise, Seal, StoreError, StoreInfo};
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey};
use crate::store::pool::{CopyStore, Pool, PoolChunk};

/// A local or remote pool. Clones refer to the same pool.
pub enum AnyPool<E, D> {
    /// On this reactor.
    Here(Pool<E, D>),
    /// On another reactor. Some of its devices can be read directly from this one.
    There(RemotePool, Near<D>),
}

/// The store of one replica index in a local or remote pool.
pub enum AnyStore<E, D> {
    /// On this reactor.
    Here(CopyStore<E, D>),
    /// On another reactor.
    There(RemoteStore, Near<D>),
}

/// A handle to a chunk in a local or remote pool.
pub enum AnyChunk<E, D> {
    /// On this reactor.
    Here(PoolChunk<E, D>),
    /// On another reactor.
    There(RemoteChunk, Near<D>),
}

/// One of two futures with the same output.
enum Either<A, B> {
    Here(A),
    There(B),
}

impl<A: Future, B: Future<Output = A::Output>> Either<A, B> {
    async fn end(self) -> A::Output {
        match self {
            Self::Here(future) => future.await,
            Self::There(future) => future.await,
        }
    }
}

macro_rules! clones {
    ($($kind:ident)*) => { $(
        impl<E, D> Clone for $kind<E, D> {
            fn clone(&self) -> Self {
                match self {
                    Self::Here(it) => Self::Here(it.clone()),
                    Self::There(it, near) => Self::There(it.clone(), near.clone()),
                }
            }
        }
    )* };
}

clones!(AnyPool AnyStore AnyChunk);

/// Starts an operation on the local or remote variant and returns its future.
macro_rules! begin {
    ($self:expr, $it:ident => $operation:expr) => {
        match $self {
            Self::Here($it) => Either::Here($operation),
            Self::There($it, _) => Either::There($operation),
        }
        .end()
    };
}

/// Starts creating a chunk in the local or remote store and returns its future.
macro_rules! make {
    ($self:expr, $it:ident => $operation:expr) => {
        match $self {
            Self::Here($it) => {
                let made = $operation;
                Either::Here(async move { made.await.map(AnyChunk::Here) })
            }
            Self::There($it, near) => {
                let (made, near) = ($operation, near.clone());
                Either::There(async move { made.await.map(|chunk| AnyChunk::There(chunk, near)) })
            }
        }
        .end()
    };
}

impl<E: Env, D: Disk> AnyPool<E, D> {
    /// Returns one store per replica for a lane that is about to be created or opened. If `copies` is `None`,
    /// the replica count is inferred from the lane's chunks.
    pub async fn enter(&self, lane: LaneId, copies: Option<usize>) -> Vec<AnyStore<E, D>> {
        match self {
            Self::Here(pool) => {
                let copies = copies.unwrap_or_else(|| pool.copies_of(lane));
                CopyStore::all(pool, copies).into_iter().map(AnyStore::Here).collect()
            }
            Self::There(pool, near) => {
                let stores = pool.enter(lane, copies).await.into_iter();
                stores.map(|store| AnyStore::There(store, near.clone())).collect()
            }
        }
    }

    /// Deletes the chunks of `key` that are shadowed by sealed chunks on other stores. The group must have
    /// been opened with those sealed chunks.
    pub async fn delete_shadowed(&self, key: LaneKey) {
        match self {
            Self::Here(pool) => pool.delete_shadowed(key).await,
            Self::There(pool, _) => pool.delete_shadowed(key).await,
        }
    }

    /// Deletes all remaining chunks of a closed lane, which must be the only lane of its group. Also removes
    /// the group's fences, because group IDs are never reused.
    ///
    /// # Errors
    /// The first error from a store. The next call deletes the remainder.
    pub async fn discard(&self, lane: LaneId) -> Result<(), StoreError> {
        match self {
            Self::Here(pool) => pool.discard(lane).await,
            Self::There(pool, _) => pool.discard(lane).await,
        }
    }

    /// Refreshes the cached state of a remote pool.
    pub async fn look(&self) {
        if let Self::There(pool, _) = self {
            pool.look().await;
        }
    }
}

impl<E: Env, D: Disk> Chunks for AnyStore<E, D> {
    type Chunk = AnyChunk<E, D>;

    fn info(&self) -> StoreInfo {
        match self {
            Self::Here(store) => store.info(),
            Self::There(store, _) => store.info(),
        }
    }

    fn can_hold(&self, beside: usize) -> bool {
        match self {
            Self::Here(store) => store.can_hold(beside),
            Self::There(store, _) => store.can_hold(beside),
        }
    }

    fn promise(
        &self,
        lane: LaneId,
        promise: Promise,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        begin!(self, store => store.promise(lane, promise, force))
    }

    fn ask_others(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        begin!(self, store => store.ask_others(lane))
    }

    fn asked(&self, lane: LaneId, help: Help) -> impl Future<Output = ()> + 'static {
        begin!(self, store => store.asked(lane, help))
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
            Self::Here(store) => store.open(id).map(AnyChunk::Here),
            Self::There(store, near) => store.open(id).map(|chunk| AnyChunk::There(chunk, near.clone())),
        }
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        match self {
            Self::Here(store) => store.stat(id),
            Self::There(store, _) => store.stat(id),
        }
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        match self {
            Self::Here(store) => store.list(key),
            Self::There(store, _) => store.list(key),
        }
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, store => store.delete(id, epoch))
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, store => store.fence(key, epoch))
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
                Self::Here(chunk) => chunk.local()?.read(offset, buf).await,
                Self::There(chunk, _) => chunk.read(offset, buf).await,
            }
        }
    }

    fn read_near(
        &self,
        offset: u32,
        buf: BufMut,
    ) -> Result<impl Future<Output = Result<BufMut, StoreError>> + 'static, BufMut> {
        let Self::There(chunk, near) = self else { return Err(buf) };
        let Some((device, start)) = chunk.at() else { return Err(buf) };
        near.read(device, start + u64::from(offset), buf)
    }

    fn read_now(&self, offset: u32, out: &mut [u8]) -> bool {
        match self {
            Self::Here(chunk) => chunk.read_now(offset, out),
            Self::There(..) => false,
        }
    }

    fn is_failing(&self) -> bool {
        match self {
            Self::Here(chunk) => chunk.is_failing(),
            Self::There(chunk, _) => chunk.is_failing(),
        }
    }

    fn device(&self) -> Option<Uuid> {
        match self {
            Self::Here(chunk) => Some(chunk.device()),
            Self::There(chunk, _) => chunk.device(),
        }
    }

    fn place(&self) -> impl Future<Output = Option<(Uuid, u32)>> + 'static {
        begin!(self, chunk => chunk.place())
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, chunk => chunk.seal(epoch, seal))
    }
}
