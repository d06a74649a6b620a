//! One type for the stores of all log tests, so that they share one instance of the log.
//!
//! It forwards the methods that either store implements. Both use the defaults of the others.

use ashlar_engine::chunks::{Chunk, ChunkStat, Chunks, Reserve, Seal, StoreError, StoreInfo};
use ashlar_engine::ids::{ChunkId, Epoch, LaneKey, SegmentSecret};
use ashlar_engine::protocol::BoxedFuture;
use ashlar_engine::store::{ChunkStore, LocalChunk};
use ashlar_engine::testing::{Medium, MemoryChunk, MemoryStore};
use ashlar_env::{Buf, BufMut};
use ashlar_sim::SimEnv;
use uuid::Uuid;

use crate::harness::faulty_disk::TestDisk;

#[derive(Clone)]
pub enum Store {
    Memory(MemoryStore<SimEnv>),
    Disk(ChunkStore<SimEnv, TestDisk>),
}

#[derive(Clone)]
pub enum StoreChunk {
    Memory(MemoryChunk<SimEnv>),
    Disk(LocalChunk<SimEnv, TestDisk>),
}

/// Evaluates an expression for either variant.
macro_rules! either {
    ($self:expr, $inner:ident => $expression:expr) => {
        match $self {
            Self::Memory($inner) => $expression,
            Self::Disk($inner) => $expression,
        }
    };
}

fn boxed<T>(future: impl Future<Output = T> + 'static) -> BoxedFuture<T> {
    Box::pin(future)
}

fn wrap<K: 'static>(
    created: impl Future<Output = Result<K, StoreError>> + 'static,
    variant: fn(K) -> StoreChunk,
) -> BoxedFuture<Result<StoreChunk, StoreError>> {
    Box::pin(async move { created.await.map(variant) })
}

impl Store {
    /// Returns a store on each of `media`.
    pub fn in_memory(env: &SimEnv, media: &[Medium]) -> Vec<Self> {
        media.iter().map(|medium| Self::Memory(MemoryStore::new(env.clone(), medium.clone()))).collect()
    }
}

impl Chunks for Store {
    type Chunk = StoreChunk;

    fn info(&self) -> StoreInfo {
        either!(self, store => store.info())
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
    ) -> impl Future<Output = Result<StoreChunk, StoreError>> + 'static {
        match self {
            Self::Memory(store) => wrap(store.create(id, epoch, secret), StoreChunk::Memory),
            Self::Disk(store) => wrap(store.create(id, epoch, secret), StoreChunk::Disk),
        }
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> impl Future<Output = Result<StoreChunk, StoreError>> + 'static {
        match self {
            Self::Memory(store) => {
                wrap(store.create_reserved(id, epoch, secret, reserve), StoreChunk::Memory)
            }
            Self::Disk(store) => wrap(store.create_reserved(id, epoch, secret, reserve), StoreChunk::Disk),
        }
    }

    fn open(&self, id: ChunkId) -> Option<StoreChunk> {
        match self {
            Self::Memory(store) => store.open(id).map(StoreChunk::Memory),
            Self::Disk(store) => store.open(id).map(StoreChunk::Disk),
        }
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        either!(self, store => store.stat(id))
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        either!(self, store => store.list(key))
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        either!(self, store => boxed(store.delete(id, epoch)))
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        either!(self, store => boxed(store.fence(key, epoch)))
    }
}

impl Chunk for StoreChunk {
    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        either!(self, chunk => boxed(chunk.append(epoch, offset, data)))
    }

    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        either!(self, chunk => boxed(chunk.read(offset, buf)))
    }

    fn read_now(&self, offset: u32, out: &mut [u8]) -> bool {
        either!(self, chunk => chunk.read_now(offset, out))
    }

    fn is_failing(&self) -> bool {
        either!(self, chunk => chunk.is_failing())
    }

    fn secret(&self) -> SegmentSecret {
        either!(self, chunk => chunk.secret())
    }

    fn device(&self) -> Option<Uuid> {
        either!(self, chunk => chunk.device())
    }

    fn device_slot(&self) -> impl Future<Output = Option<(Uuid, u32)>> + 'static {
        either!(self, chunk => boxed(chunk.device_slot()))
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        either!(self, chunk => boxed(chunk.seal(epoch, seal)))
    }
}
