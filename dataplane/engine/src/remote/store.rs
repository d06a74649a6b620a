//! A lane's stores and chunks in a pool on another reactor.

use std::future::Future;
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use uuid::Uuid;

use super::client::{Client, Known, Mirror, done};
use super::{Answer, Request};
use crate::chunks::{Chunk, ChunkStat, Chunks, GcResponse, Reservation, Seal, StoreError, StoreInfo};
use crate::ids::{ChunkId, Epoch, LaneId, LaneKey};
use crate::segment::REPLICAS_MAX;

/// The store of one replica index of a lane. Clones refer to the same store.
#[derive(Clone)]
pub struct RemoteStore {
    client: Rc<Client>,
    mirror: Rc<Mirror>,
    lane: LaneId,
    replica_index: u8,
    copies: usize,
}

/// A handle to a chunk in a remote pool.
#[derive(Clone)]
pub struct RemoteChunk {
    client: Rc<Client>,
    known: Rc<Known>,
}

impl RemoteStore {
    pub(super) fn new(
        client: &Rc<Client>,
        mirror: &Rc<Mirror>,
        lane: LaneId,
        replica_index: u8,
        copies: usize,
    ) -> Self {
        Self { client: Rc::clone(client), mirror: Rc::clone(mirror), lane, replica_index, copies }
    }

    fn begin_create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        from_reserve: bool,
    ) -> impl Future<Output = Result<RemoteChunk, StoreError>> + 'static {
        let call = self.client.ask(Request::Create { id, epoch, from_reserve });
        let store = self.clone();
        async move {
            done(call.await)?;
            store.open(id).ok_or(StoreError::NotFound)
        }
    }
}

impl Chunks for RemoteStore {
    type Chunk = RemoteChunk;

    fn info(&self) -> StoreInfo {
        self.client.facts().infos[self.copies - 1]
    }

    fn can_hold(&self, beside: usize) -> bool {
        self.client.facts().devices > beside
    }

    fn reserve_space(
        &self,
        lane: LaneId,
        promise: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        let call = self.client.ask(Request::Reservation { lane, promise, force });
        async move {
            match call.await {
                Answer::Promised(promised) => promised,
                _ => Err(0),
            }
        }
    }

    fn request_gc(&self, lane: LaneId) -> impl Future<Output = bool> + 'static {
        let call = self.client.ask(Request::AskOthers { lane });
        async move { matches!(call.await, Answer::Helped(true)) }
    }

    fn next_gc_request(&self, lane: LaneId, help: GcResponse) -> impl Future<Output = ()> + 'static {
        let call = self.client.ask(Request::Asked { lane, help });
        async move { drop(call.await) }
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
        let known = self.mirror.find(id)?;
        Some(RemoteChunk { client: Rc::clone(&self.client), known })
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.mirror.stat(id)
    }

    /// Lists only the lane's own chunks, because no others are cached.
    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        if key.is_some_and(|key| key != self.lane.key) {
            return Vec::new();
        }
        let mut all = self.mirror.list();
        all.retain(|stat| stat.id.replica_index % REPLICAS_MAX as u8 == self.replica_index);
        all
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.mirror.hide(id);
        let call = self.client.ask(Request::Delete { id, epoch });
        async move { done(call.await) }
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let call = self.client.ask(Request::Fence { key, epoch });
        async move { done(call.await) }
    }
}

impl RemoteChunk {
    /// Returns the chunk's last known device and the device offset of its data, in bytes.
    pub(super) fn at(&self) -> Option<(Uuid, u64)> {
        self.known.at()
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
        let call = self.client.ask(Request::Append { id: self.known.id(), epoch, offset, data });
        async move { done(call.await) }
    }

    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        let call = self.client.ask(Request::Read { id: self.known.id(), offset, buf });
        async move {
            match call.await {
                Answer::Read(result) => result,
                other => unreachable!("an answer of another kind: {other:?}"),
            }
        }
    }

    fn is_failing(&self) -> bool {
        self.known.is_failing()
    }

    fn device(&self) -> Option<Uuid> {
        self.at().map(|(device, _)| device)
    }

    fn device_slot(&self) -> impl Future<Output = Option<(Uuid, u32)>> + 'static {
        let call = self.client.ask(Request::Place { id: self.known.id() });
        async move {
            match call.await {
                Answer::Place(place) => place,
                other => unreachable!("an answer of another kind: {other:?}"),
            }
        }
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let call = self.client.ask(Request::Seal { id: self.known.id(), epoch, seal });
        async move { done(call.await) }
    }
}
