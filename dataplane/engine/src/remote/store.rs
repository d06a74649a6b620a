//! A lane's stores and chunks in a pool on another reactor.

use std::future::{Future, pending};
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use uuid::Uuid;

use super::client::{CachedChunk, ChunkCache, Client, into_status};
use super::{Request, Response};
use crate::chunks::{
    Chunk, ChunkStat, Chunks, GcResponse, Indexes, Inventory, Reservation, Seal, StoreError, StoreInfo,
};
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey};

/// The store of one replica index of a lane. Clones refer to the same store.
#[derive(Clone)]
pub struct RemoteStore {
    client: Rc<Client>,
    cache: Rc<ChunkCache>,
    lane: LaneId,
    replica_index: u8,
    indexes: Indexes,
    /// See [`ReplicaStore::new`](crate::store::pool::ReplicaStore::new).
    chunk_bytes: Option<u32>,
}

/// A handle to a chunk in a remote pool.
#[derive(Clone)]
pub struct RemoteChunk {
    client: Rc<Client>,
    cached: Rc<CachedChunk>,
}

impl RemoteStore {
    pub(super) fn new(
        client: &Rc<Client>,
        cache: &Rc<ChunkCache>,
        lane: LaneId,
        indexes: Indexes,
        chunk_bytes: Option<u32>,
    ) -> Self {
        Self {
            client: Rc::clone(client),
            cache: Rc::clone(cache),
            lane,
            replica_index: 0,
            indexes,
            chunk_bytes,
        }
    }

    /// Returns the store of another replica index of the same lane.
    pub(super) fn with_index(&self, replica_index: u8) -> Self {
        Self { replica_index, ..self.clone() }
    }

    fn begin_create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        from_reserve: bool,
    ) -> impl Future<Output = Result<RemoteChunk, StoreError>> + 'static {
        let call = self.client.request(Request::Create { id, epoch, from_reserve });
        let store = self.clone();
        async move {
            into_status(call.await)?;
            store.open(id).ok_or(StoreError::NotFound)
        }
    }
}

impl Chunks for RemoteStore {
    type Chunk = RemoteChunk;

    fn info(&self) -> StoreInfo {
        let info = self.client.pool_state().infos[self.indexes.replicas() - 1];
        self.chunk_bytes.map_or(info, |bytes| info.for_lane(bytes))
    }

    fn can_hold(&self, existing: u32) -> bool {
        self.indexes.has_device(self.client.pool_state().writable_devices, existing) && !self.info().failed
    }

    fn reserve_space(
        &self,
        lane: LaneId,
        reservation: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        let call = self.client.request(Request::ReserveSpace { lane, reservation, force });
        async move {
            match call.await {
                Response::Reserved(reserved) => reserved,
                _ => Err(0),
            }
        }
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        let call = self.client.request(Request::ReclaimSpace { lane });
        async move { matches!(call.await, Response::Gc(true)) }
    }

    fn next_gc_request(&self, lane: LaneId, gc_response: GcResponse) -> impl Future<Output = ()> + 'static {
        let receives = self.indexes.receives_gc_requests(self.replica_index);
        let call = receives.then(|| self.client.request(Request::ListenForGc { lane, gc_response }));
        async move {
            match call {
                Some(call) => drop(call.await),
                None if gc_response == GcResponse::Closed => {}
                None => pending().await,
            }
        }
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<RemoteChunk, StoreError>> + 'static {
        self.begin_create(id, epoch, false)
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<RemoteChunk, StoreError>> + 'static {
        self.begin_create(id, epoch, true)
    }

    fn open(&self, id: ChunkId) -> Option<RemoteChunk> {
        let cached = self.cache.find(id)?;
        Some(RemoteChunk { client: Rc::clone(&self.client), cached })
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.cache.stat(id)
    }

    /// Lists only the lane's own chunks, because no others are cached.
    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        if key.is_some_and(|key| key != self.lane.key) {
            return Vec::new();
        }
        let mut all = self.cache.list();
        all.retain(|stat| stat.id.store_index() == self.replica_index);
        all
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.cache.hide(id);
        let call = self.client.request(Request::Delete { id, epoch });
        async move { into_status(call.await) }
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let call = self.client.request(Request::Fence { lane: self.lane, key, epoch });
        async move { into_status(call.await) }
    }

    fn refresh_listing(
        &self,
        _key: LaneKey,
    ) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        let call = self.client.request(Request::List { lane: self.lane });
        async move {
            match call.await {
                Response::Listed(inventory) => inventory,
                other => unreachable!("unexpected response: {other:?}"),
            }
        }
    }
}

impl RemoteChunk {
    /// Returns the chunk's last known device and the device offset of its data, in bytes.
    pub(super) fn device_offset(&self) -> Option<(Uuid, u64)> {
        self.cached.device_offset()
    }
}

impl Chunk for RemoteChunk {
    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let data = data.iter().cloned().collect();
        let call = self.client.request(Request::Append { id: self.cached.id(), epoch, offset, data });
        async move { into_status(call.await) }
    }

    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        let call = self.client.request(Request::Read { id: self.cached.id(), offset, buf });
        async move {
            match call.await {
                Response::Read(result) => result,
                other => unreachable!("unexpected response: {other:?}"),
            }
        }
    }

    fn is_failing(&self) -> bool {
        self.cached.is_failing()
    }

    fn device(&self) -> Option<Uuid> {
        self.device_offset().map(|(device, _)| device)
    }

    fn device_slot(&self) -> impl Future<Output = Option<(Uuid, u32)>> + 'static {
        let call = self.client.request(Request::Slot { id: self.cached.id() });
        async move {
            match call.await {
                Response::Slot(place) => place,
                other => unreachable!("unexpected response: {other:?}"),
            }
        }
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let call = self.client.request(Request::Seal { id: self.cached.id(), epoch, seal });
        async move { into_status(call.await) }
    }
}
