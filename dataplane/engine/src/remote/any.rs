//! Pool, store and chunk handles that are on this reactor, on another reactor, or on another node.

use std::future::Future;
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::{Link, RemoteChunk, RemoteStore, UnionStore};
use crate::chunks::{
    Chunk, ChunkAddress, ChunkStat, Chunks, CopyError, Gather, GcResponse, Inventory, Numbers, Pull,
    RepairRank, Reservation, Reserve, Seal, StoreError, StoreInfo, StoreNumbers,
};
use crate::ids::{ChunkId, DeviceClass, Epoch, LaneId, LaneKey, SegmentId, SegmentSecret};
use crate::protocol::{BoxedFuture, ChunkState};

use crate::store::pool::{Pool, PoolChunk, ReplicaStore};
use crate::store::{Driver, LocalChunk};

/// The pool of this node. Clones refer to the same pool.
pub enum AnyPool<E, D> {
    /// On this reactor.
    Local(Pool<E, D>),
    /// On another reactor: the link to it, and the driver of this one.
    Remote(Rc<Link>, Rc<Driver<E, D>>),
}

/// Any store of a lane.
pub enum AnyStore<E, D> {
    /// In the pool of this reactor.
    Local(ReplicaStore<E, D>),
    /// In the pool of another node, or else of another reactor. Then this reactor's driver may have some of its chunks.
    Remote(RemoteStore, Option<Rc<Driver<E, D>>>),
    /// On several nodes, or on none.
    Union(UnionStore<Self>),
}

/// A handle to a chunk of an [`AnyStore`].
pub enum AnyChunk<E, D> {
    /// In the pool of this reactor.
    Local(PoolChunk<E, D>),
    /// In the pool of another reactor or node.
    Remote(RemoteChunk, Option<Rc<Driver<E, D>>>),
}

/// One of three futures with the same output.
enum Either<A, B, C> {
    Local(A),
    Remote(B),
    Other(C),
}

impl<A: Future, B: Future<Output = A::Output>, C: Future<Output = A::Output>> Either<A, B, C> {
    async fn resolve(self) -> A::Output {
        match self {
            Self::Local(future) => future.await,
            Self::Remote(future) => future.await,
            Self::Other(future) => future.await,
        }
    }
}

macro_rules! clones {
    ($($kind:ident $(+ $union:ident)?),*) => { $(
        impl<E, D> Clone for $kind<E, D> {
            fn clone(&self) -> Self {
                match self {
                    Self::Local(local) => Self::Local(local.clone()),
                    Self::Remote(remote, driver) => Self::Remote(Clone::clone(remote), Clone::clone(driver)),
                    $(Self::$union(union) => Self::$union(union.clone()),)?
                }
            }
        }
    )* };
}

clones!(AnyPool, AnyStore + Union, AnyChunk);

/// Evaluates an expression for any variant of a store.
macro_rules! query {
    ($self:expr, $store:ident => $expression:expr) => {
        match $self {
            Self::Local($store) => $expression,
            Self::Remote($store, _) => $expression,
            Self::Union($store) => $expression,
        }
    };
}

/// Starts an operation that is off the I/O path on any variant of a store, and returns its future.
macro_rules! begin {
    ($self:expr, $store:ident => $operation:expr) => {
        query!($self, $store => Box::pin($operation) as BoxedFuture<_>)
    };
}

/// Starts creating a chunk in any variant of a store, and returns its future.
macro_rules! make {
    ($self:expr, $store:ident => $operation:expr) => {
        match $self {
            Self::Local($store) => {
                let created = $operation;
                Box::pin(async move { created.await.map(AnyChunk::Local) }) as BoxedFuture<_>
            }
            Self::Remote($store, driver) => {
                let created = $operation;
                let driver = driver.clone();
                Box::pin(async move { created.await.map(|chunk| AnyChunk::Remote(chunk, driver)) })
            }
            Self::Union($store) => Box::pin($operation),
        }
    };
}

impl<E: Env, D: Disk> AnyPool<E, D> {
    /// Returns the pool as the reactor of `driver` reaches it, which must not be the pool's own.
    #[must_use]
    pub fn remote(env: &E, driver: &Rc<Driver<E, D>>) -> Self {
        Self::Remote(Link::start(env, Rc::<Driver<E, D>>::clone(driver)), Rc::clone(driver))
    }

    /// Returns the store `store_number` of a lane that has `store_numbers` in this pool. See
    /// [`ReplicaStore::new`] for `chunk_bytes`.
    pub async fn store(
        &self,
        lane: LaneId,
        store_number: u8,
        store_numbers: StoreNumbers,
        chunk_bytes: Option<u32>,
    ) -> AnyStore<E, D> {
        match self {
            Self::Local(pool) => {
                AnyStore::Local(ReplicaStore::new(pool, store_number, store_numbers, chunk_bytes))
            }
            Self::Remote(link, driver) => {
                let store = RemoteStore::new(link, lane, store_number, store_numbers, chunk_bytes);
                // One page brings the pool's status. After an error the link's task repeats it.
                let _ = store.refresh_range(lane.key, 0..=0).await;
                AnyStore::Remote(store, Some(Rc::clone(driver)))
            }
        }
    }

    /// Refreshes the cached state of a remote pool.
    pub async fn refresh(&self) {
        if let Self::Remote(link, _) = self {
            link.refresh().await;
        }
    }
}

impl<E, D> From<RemoteStore> for AnyStore<E, D> {
    /// Wraps a store on another node.
    fn from(store: RemoteStore) -> Self {
        Self::Remote(store, None)
    }
}

impl<E: Env, D: Disk> Chunks for AnyStore<E, D> {
    type Chunk = AnyChunk<E, D>;

    fn info(&self) -> StoreInfo {
        query!(self, store => store.info())
    }

    fn set_class(&self, class: DeviceClass) {
        query!(self, store => store.set_class(class));
    }

    fn is_local(&self) -> bool {
        query!(self, store => store.is_local())
    }

    fn can_hold(&self, existing: u64) -> bool {
        query!(self, store => store.can_hold(existing))
    }

    fn set_store_numbers(&self, store_numbers: &[StoreNumbers]) {
        query!(self, store => store.set_store_numbers(store_numbers));
    }

    fn device_count(&self) -> usize {
        query!(self, store => store.device_count())
    }

    fn announce_repair(&self, lane: LaneId, rank: RepairRank) -> impl Future<Output = bool> + 'static {
        begin!(self, store => store.announce_repair(lane, rank))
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

    fn next_gc_request(&self, lane: LaneId, response: GcResponse) -> impl Future<Output = ()> + 'static {
        begin!(self, store => store.next_gc_request(lane, response))
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        make!(self, store => store.create(id, epoch, secret))
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        make!(self, store => store.create_reserved(id, epoch, secret, reserve))
    }

    fn open(&self, id: ChunkId) -> Option<Self::Chunk> {
        match self {
            Self::Local(store) => store.open(id).map(AnyChunk::Local),
            Self::Remote(store, driver) => {
                store.open(id).map(|chunk| AnyChunk::Remote(chunk, driver.clone()))
            }
            Self::Union(store) => store.open(id),
        }
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        query!(self, store => store.stat(id))
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        query!(self, store => store.list(key))
    }

    fn list_after(&self, lane: LaneId, after: Option<ChunkId>, count: usize) -> Vec<ChunkStat> {
        query!(self, store => store.list_after(lane, after, count))
    }

    fn chunks_of(&self, lane: LaneId, segment: SegmentId) -> Vec<ChunkStat> {
        query!(self, store => store.chunks_of(lane, segment))
    }

    fn may_hide_chunks(&self, key: LaneKey) -> bool {
        query!(self, store => store.may_hide_chunks(key))
    }

    fn chunk_count(&self, lane: LaneId) -> usize {
        query!(self, store => store.chunk_count(lane))
    }

    fn has_leaving_chunks(&self, lane: LaneId) -> bool {
        query!(self, store => store.has_leaving_chunks(lane))
    }

    fn revision(&self, key: LaneKey) -> u64 {
        query!(self, store => store.revision(key))
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, store => store.delete(id, epoch))
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        begin!(self, store => store.fence(key, epoch))
    }

    fn refresh_range(
        &self,
        key: LaneKey,
        numbers: Numbers,
    ) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        begin!(self, store => store.refresh_range(key, numbers))
    }
}

/// Returns the chunk behind `chunk`, if this reactor drives its device.
fn driven<E: Env, D: Disk>(chunk: &RemoteChunk, driver: Option<&Driver<E, D>>) -> Option<LocalChunk<E, D>> {
    let ChunkState { stat, place, .. } = chunk.state();
    driver?.chunk(stat.id, place)
}

impl<E: Env, D: Disk> Chunk for AnyChunk<E, D> {
    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        match self {
            Self::Local(chunk) => Either::Local(chunk.append(epoch, offset, data)),
            Self::Remote(chunk, driver) => {
                let ChunkState { stat, place, .. } = chunk.state();
                match driver.as_ref().and_then(|driver| driver.chunk_for_append(stat.id, epoch, place)) {
                    None => Either::Remote(chunk.append(epoch, offset, data)),
                    Some(local) => {
                        let started = local.append_now(epoch, offset, data);
                        let chunk = chunk.clone();
                        Either::Other(async move {
                            started.await.inspect_err(|_| chunk.note_error(local.is_failing()))
                        })
                    }
                }
            }
        }
        .resolve()
    }

    /// Has one path for all chunks that this reactor drives, which keeps the future small.
    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        let this = self.clone();
        async move {
            let local = match &this {
                Self::Local(chunk) => match chunk.local() {
                    Some(local) => local,
                    None => return chunk.read_elsewhere(offset, buf).await,
                },
                Self::Remote(chunk, driver) => match driven(chunk, driver.as_deref()) {
                    Some(local) => local,
                    None => return chunk.read(offset, buf).await,
                },
            };
            let read = local.read(offset, buf).await;
            if let (Err(_), Self::Remote(chunk, _)) = (&read, &this) {
                chunk.note_error(local.is_failing());
            }
            read
        }
    }

    fn read_direct(
        &self,
        offset: u32,
        buf: BufMut,
    ) -> Result<impl Future<Output = Result<BufMut, StoreError>> + 'static, BufMut> {
        match self {
            Self::Local(chunk) => match chunk.remote_offset() {
                Some((device, start)) => {
                    device.driver().read_direct(device.device(), start + u64::from(offset), buf)
                }
                None => Err(buf),
            },
            Self::Remote(chunk, Some(driver)) => {
                let ChunkState { place, device_offset, .. } = chunk.state();
                driver.read_direct(place.device, device_offset + u64::from(offset), buf)
            }
            Self::Remote(_, None) => Err(buf),
        }
    }

    fn read_now(&self, offset: u32, out: &mut [u8]) -> bool {
        match self {
            Self::Local(chunk) => chunk.read_now(offset, out),
            Self::Remote(chunk, driver) => {
                driven(chunk, driver.as_deref()).is_some_and(|it| it.read_now(offset, out))
            }
        }
    }

    fn is_failing(&self) -> bool {
        match self {
            Self::Local(chunk) => chunk.is_failing(),
            Self::Remote(chunk, _) => chunk.is_failing(),
        }
    }

    fn is_local(&self) -> bool {
        match self {
            Self::Local(_) | Self::Remote(_, Some(_)) => true,
            Self::Remote(chunk, None) => chunk.is_local(),
        }
    }

    fn is_leaving(&self) -> bool {
        match self {
            Self::Local(chunk) => chunk.is_leaving(),
            Self::Remote(chunk, _) => chunk.is_leaving(),
        }
    }

    fn secret(&self) -> SegmentSecret {
        match self {
            Self::Local(chunk) => chunk.secret(),
            Self::Remote(chunk, _) => chunk.secret(),
        }
    }

    fn device(&self) -> Option<Uuid> {
        match self {
            Self::Local(chunk) => Some(chunk.device()),
            Self::Remote(chunk, _) => chunk.device(),
        }
    }

    fn address(&self) -> Option<ChunkAddress> {
        match self {
            Self::Local(chunk) => chunk.address(),
            Self::Remote(chunk, _) => chunk.address(),
        }
    }

    fn pull(&self, epoch: Epoch, pull: Pull) -> impl Future<Output = Result<(), CopyError>> + 'static {
        match self {
            Self::Local(chunk) => Box::pin(chunk.pull(epoch, pull)) as BoxedFuture<_>,
            Self::Remote(chunk, _) => Box::pin(chunk.pull(epoch, pull)),
        }
    }

    fn gather(
        &self,
        epoch: Epoch,
        offset: u32,
        source: ChunkAddress,
        gather: Gather,
    ) -> impl Future<Output = Result<(), CopyError>> + 'static {
        match self {
            Self::Local(chunk) => Box::pin(chunk.gather(epoch, offset, source, gather)) as BoxedFuture<_>,
            Self::Remote(chunk, _) => Box::pin(chunk.gather(epoch, offset, source, gather)),
        }
    }

    fn device_slot(&self) -> impl Future<Output = Option<(Uuid, u32)>> + 'static {
        match self {
            Self::Local(chunk) => Box::pin(chunk.device_slot()) as BoxedFuture<_>,
            Self::Remote(chunk, _) => Box::pin(chunk.device_slot()),
        }
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        match self {
            Self::Local(chunk) => Box::pin(chunk.seal(epoch, seal)) as BoxedFuture<_>,
            Self::Remote(chunk, _) => Box::pin(chunk.seal(epoch, seal)),
        }
    }
}
