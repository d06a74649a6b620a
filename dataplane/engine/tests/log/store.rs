//! One type for the stores of all log tests, so that they share one instance of the log.
//!
//! It forwards the methods that either store implements. Both use the defaults of the others.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use ashlar_engine::chunks::{Chunk, ChunkStat, Chunks, Reserve, Seal, StoreError, StoreInfo};
use ashlar_engine::ids::{ChunkId, Epoch, LaneKey, SegmentId, SegmentSecret};
use ashlar_engine::protocol::BoxedFuture;
use ashlar_engine::store::{ChunkStore, LocalChunk};
use ashlar_engine::testing::{Medium, MemoryChunk, MemoryStore};
use ashlar_env::{Buf, BufMut, DiskError};
use ashlar_sim::SimEnv;
use uuid::Uuid;

use crate::harness::faulty_disk::TestDisk;

#[derive(Clone)]
pub enum Store {
    Memory(MemoryStore<SimEnv>, ReadFaults),
    Disk(ChunkStore<SimEnv, TestDisk>),
}

#[derive(Clone)]
pub enum StoreChunk {
    Memory(MemoryChunk<SimEnv>, SegmentId, ReadFaults),
    Disk(LocalChunk<SimEnv, TestDisk>),
}

/// What happens to the reads that overlap certain bytes.
#[derive(Clone, Debug)]
pub enum ReadFault {
    /// Every such read fails.
    Fails(DiskError),
    /// This many such reads succeed, and all further ones fail.
    FailsAfter(u32, DiskError),
    /// The next such read returns a wrong value of one of those bytes.
    WrongOnce,
}

/// A fault with its segment and its bytes.
type PlacedFault = (SegmentId, Range<u32>, ReadFault);

/// The faults of one store's reads.
#[derive(Clone, Default)]
pub struct ReadFaults(Rc<RefCell<Vec<PlacedFault>>>);

impl ReadFaults {
    pub fn add(&self, segment: SegmentId, bytes: Range<u32>, fault: ReadFault) {
        self.0.borrow_mut().push((segment, bytes, fault));
    }

    pub fn clear(&self) {
        self.0.borrow_mut().clear();
    }

    /// Applies the faults to `read`, which has the bytes of `segment` from `offset` on.
    fn apply(&self, segment: SegmentId, offset: u32, mut read: BufMut) -> Result<BufMut, StoreError> {
        let (mut faults, end) = (self.0.borrow_mut(), offset + read.len() as u32);
        let overlaps =
            |(of, bytes, _): &PlacedFault| *of == segment && bytes.start < end && offset < bytes.end;
        let Some(nth) = faults.iter().position(overlaps) else { return Ok(read) };
        match faults[nth].clone() {
            (_, _, ReadFault::Fails(error)) => Err(error.into()),
            (_, _, ReadFault::FailsAfter(count, error)) => {
                faults[nth].2 = ReadFault::FailsAfter(count.checked_sub(1).ok_or(error.clone())?, error);
                Ok(read)
            }
            (_, bytes, ReadFault::WrongOnce) => {
                faults.remove(nth);
                read[bytes.start.saturating_sub(offset) as usize] ^= 1;
                Ok(read)
            }
        }
    }
}

/// Evaluates an expression for either variant.
macro_rules! either {
    ($self:expr, $inner:ident => $expression:expr) => {
        match $self {
            Self::Memory($inner, ..) => $expression,
            Self::Disk($inner) => $expression,
        }
    };
}

fn boxed<T>(future: impl Future<Output = T> + 'static) -> BoxedFuture<T> {
    Box::pin(future)
}

fn wrap<K: 'static>(
    created: impl Future<Output = Result<K, StoreError>> + 'static,
    variant: impl FnOnce(K) -> StoreChunk + 'static,
) -> BoxedFuture<Result<StoreChunk, StoreError>> {
    Box::pin(async move { created.await.map(variant) })
}

fn memory_chunk(
    id: ChunkId,
    faults: &ReadFaults,
) -> impl FnOnce(MemoryChunk<SimEnv>) -> StoreChunk + 'static {
    let faults = faults.clone();
    move |chunk| StoreChunk::Memory(chunk, id.segment, faults)
}

impl Store {
    /// Returns a store on each of `media`.
    pub fn in_memory(env: &SimEnv, media: &[Medium]) -> Vec<Self> {
        media
            .iter()
            .map(|medium| Self::Memory(MemoryStore::new(env.clone(), medium.clone()), ReadFaults::default()))
            .collect()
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
            Self::Memory(store, faults) => wrap(store.create(id, epoch, secret), memory_chunk(id, faults)),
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
            Self::Memory(store, faults) => {
                wrap(store.create_reserved(id, epoch, secret, reserve), memory_chunk(id, faults))
            }
            Self::Disk(store) => wrap(store.create_reserved(id, epoch, secret, reserve), StoreChunk::Disk),
        }
    }

    fn open(&self, id: ChunkId) -> Option<StoreChunk> {
        match self {
            Self::Memory(store, faults) => store.open(id).map(memory_chunk(id, faults)),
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
        match self {
            Self::Memory(chunk, segment, faults) => {
                let (read, segment, faults) = (chunk.read(offset, buf), *segment, faults.clone());
                boxed(async move { faults.apply(segment, offset, read.await?) })
            }
            Self::Disk(chunk) => boxed(chunk.read(offset, buf)),
        }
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
