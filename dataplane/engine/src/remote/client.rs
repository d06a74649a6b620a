//! The client side: a reactor's cached view of a remote pool.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_env::Spawn;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::sync::{Call, CallTable};
use uuid::Uuid;

use super::sender::{Sender, spawn_sender};
use super::store::RemoteStore;
use super::{ChunkState, Message, PoolState, Request, Response, StoreMessage};
use crate::chunks::{ChunkStat, Indexes, StoreError, StoreInfo};
use crate::ids::{ChunkId, LaneId, LaneKey, REPLICAS_MAX};

/// A pool on another reactor. Clones refer to the same pool.
#[derive(Clone)]
pub struct RemotePool(Rc<Client>);

pub(super) struct Client {
    sender: Rc<dyn Sender<StoreMessage>>,
    calls: Rc<CallTable<Response>>,
    pool_state: Cell<PoolState>,
    lanes: RefCell<BTreeMap<LaneId, Rc<ChunkCache>>>,
}

/// The cached state of a lane's chunks.
#[derive(Default)]
pub(super) struct ChunkCache(RefCell<BTreeMap<ChunkId, Rc<CachedChunk>>>);

/// The cached state of a chunk.
pub(super) struct CachedChunk {
    state: Cell<ChunkState>,
    /// True if the chunk is being deleted or no longer exists.
    is_deleted: Cell<bool>,
}

impl CachedChunk {
    pub fn id(&self) -> ChunkId {
        self.state.get().stat.id
    }

    /// Returns the chunk's last known device and the device offset of its data, in bytes.
    pub fn device_offset(&self) -> Option<(Uuid, u64)> {
        self.state.get().device_offset
    }

    pub fn is_failing(&self) -> bool {
        self.is_deleted.get() || self.state.get().is_failing
    }
}

impl ChunkCache {
    /// Returns the chunk unless it is unknown or being deleted.
    pub fn find(&self, id: ChunkId) -> Option<Rc<CachedChunk>> {
        self.0.borrow().get(&id).filter(|cached| !cached.is_deleted.get()).cloned()
    }

    pub fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.find(id).map(|cached| cached.state.get().stat)
    }

    pub fn list(&self) -> Vec<ChunkStat> {
        let all = self.0.borrow();
        all.values().filter(|cached| !cached.is_deleted.get()).map(|cached| cached.state.get().stat).collect()
    }

    /// Hides a chunk whose deletion is in flight.
    pub fn hide(&self, id: ChunkId) {
        if let Some(cached) = self.0.borrow().get(&id) {
            cached.is_deleted.set(true);
        }
    }

    /// Updates the cached state of a chunk; `None` removes it.
    fn update(&self, id: ChunkId, new_state: Option<ChunkState>) {
        let mut all = self.0.borrow_mut();
        match (new_state, all.get(&id)) {
            (Some(state), Some(cached)) => {
                cached.state.set(state);
                cached.is_deleted.set(false);
            }
            (Some(state), None) => {
                let is_deleted = Cell::new(false);
                all.insert(id, Rc::new(CachedChunk { state: Cell::new(state), is_deleted }));
            }
            (None, _) => {
                if let Some(cached) = all.remove(&id) {
                    cached.is_deleted.set(true);
                }
            }
        }
    }

    /// Replaces the cache with `chunks`, the lane's complete chunk list sorted by ID.
    fn replace_all(&self, chunks: Vec<ChunkState>) {
        let is_listed = |id: &ChunkId| chunks.binary_search_by_key(id, |state| state.stat.id).is_ok();
        let lost: Vec<_> = self.0.borrow().keys().filter(|id| !is_listed(id)).copied().collect();
        lost.into_iter().for_each(|id| self.update(id, None));
        for state in chunks {
            // The list may predate a delete that is in flight.
            let is_deleting =
                self.0.borrow().get(&state.stat.id).is_some_and(|cached| cached.is_deleted.get());
            if !is_deleting {
                self.update(state.stat.id, Some(state));
            }
        }
    }
}

impl Client {
    /// Sends `request` immediately and returns the future of its response.
    pub fn request(&self, request: Request) -> Call<Response> {
        let call = self.calls.call();
        self.sender.send(StoreMessage(Message::Request(call.id(), request)));
        call
    }

    pub fn pool_state(&self) -> PoolState {
        self.pool_state.get()
    }

    /// Sends a request whose response is only success or an error.
    pub async fn request_status(&self, request: Request) -> Result<(), StoreError> {
        into_status(self.request(request).await)
    }
}

/// Extracts the success or error status from `response`.
pub(super) fn into_status(response: Response) -> Result<(), StoreError> {
    match response {
        Response::Done(result) => result,
        Response::Changed(changed) => changed.result,
        other => unreachable!("unexpected response: {other:?}"),
    }
}

impl RemotePool {
    /// Creates a client for the pool on reactor `at`, which must run a [`PoolServer`](super::PoolServer).
    #[must_use]
    pub fn new<X, M>(spawn: &impl Spawn, mesh: &X, at: ReactorId) -> Self
    where
        X: Mesh<M>,
        M: From<StoreMessage> + Send + 'static,
    {
        let info = StoreInfo {
            device: Uuid::nil(),
            chunk_bytes: 0,
            align_bytes: 0,
            slots: 0,
            free: 0,
            failed: false,
        };
        Self(Rc::new(Client {
            sender: spawn_sender(spawn, mesh, at),
            calls: Rc::default(),
            pool_state: Cell::new(PoolState { infos: [info; REPLICAS_MAX], writable_devices: 0 }),
            lanes: RefCell::default(),
        }))
    }

    /// Handles a message from the pool's reactor.
    pub fn handle_message(&self, message: StoreMessage) {
        match message.0 {
            Message::Response(call, response) => {
                if let Response::Changed(changed) = &response
                    && let Some(cache) = self.0.lanes.borrow().get(&changed.id.lane)
                {
                    cache.update(changed.id, changed.state);
                }
                let is_first = self.0.calls.complete(call, response);
                assert!(is_first, "{call:?} received two responses");
            }
            Message::Update(update) => {
                self.0.pool_state.set(update.pool_state);
                let lanes = self.0.lanes.borrow();
                for (lane, chunks) in update.lanes {
                    if let Some(cache) = lanes.get(&lane) {
                        cache.replace_all(chunks);
                    }
                }
            }
            Message::Request(..) => unreachable!("the pool sends no requests"),
        }
    }

    /// Returns the store of replica index 0 of a lane that is about to be created or opened.
    pub(super) async fn register_lane(
        &self,
        lane: LaneId,
        indexes: Indexes,
        chunk_bytes: Option<u32>,
    ) -> RemoteStore {
        let cache = Rc::<ChunkCache>::default();
        // This supersedes any earlier instance of the lane, whose cache gets no more updates.
        self.0.lanes.borrow_mut().insert(lane, Rc::clone(&cache));
        let Response::Registered(chunks) =
            self.0.request(Request::Register { lane, indexes, chunk_bytes }).await
        else {
            unreachable!("unexpected response")
        };
        cache.replace_all(chunks);
        RemoteStore::new(&self.0, &cache, lane, indexes, chunk_bytes)
    }

    pub(super) fn unregister_lane(&self, key: LaneKey) {
        self.0.lanes.borrow_mut().retain(|lane, _| lane.key != key);
        drop(self.0.request(Request::Unregister { key }));
    }

    pub(super) async fn refresh(&self) {
        let _ = self.0.request_status(Request::Refresh).await;
    }
}
