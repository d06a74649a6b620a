//! The server side: executes requests from lanes on other reactors against the local pool.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::hash::{Hash, Hasher};
use std::rc::{Rc, Weak};

use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::sync::CallId;
use ashlar_env::{Disk, DiskError, Env};
use rustc_hash::{FxHashMap, FxHasher};
use uuid::Uuid;

use super::queue::RequestQueue;
use super::sender::{Sender, spawn_sender};
use super::{
    ChunkChange, ChunkState, Message, PoolState, Request, Response, StoreMessage, UPDATE_INTERVAL, Update,
};
use crate::chunks::{Chunk, Chunks, Indexes, StoreError};
use crate::ids::{ChunkId, Epoch, LaneId};
use crate::store::pool::{Pool, PoolChunk, ReplicaStore};

/// Maximum number of requests executing concurrently. Further requests are queued.
const IN_FLIGHT_MAX: usize = 8192;

/// Serves a pool to the lanes of other reactors. Clones refer to the same server.
pub struct PoolServer<E, D>(Rc<Inner<E, D>>);

impl<E, D> Clone for PoolServer<E, D> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

struct Inner<E, D> {
    pool: Pool<E, D>,
    /// The senders to the reactors, by reactor number.
    senders: Vec<Rc<dyn Sender<StoreMessage>>>,
    lanes: RefCell<BTreeMap<LaneId, RemoteLane<E, D>>>,
    /// Cached handles of the chunks that requests have used.
    chunks: RefCell<FxHashMap<ChunkId, PoolChunk<E, D>>>,
    queue: RequestQueue<QueuedRequest>,
    /// The pool state last reported to each reactor, by reactor number.
    reported: RefCell<Vec<Option<PoolState>>>,
    /// Each device and whether it had failed, as of the last check for changes to report.
    health: RefCell<Vec<(Uuid, bool)>>,
    env: E,
    /// True while the periodic update task runs.
    is_publishing: Cell<bool>,
}

/// A lane on another reactor.
struct RemoteLane<E, D> {
    reactor: ReactorId,
    /// Executes the requests of all its indexes.
    store: ReplicaStore<E, D>,
    /// Hash of the chunk locations last reported to the lane's reactor; see [`hash_locations`].
    reported: u64,
}

struct QueuedRequest {
    from: ReactorId,
    call: CallId,
    request: Request,
}

impl<E: Env, D: Disk> PoolServer<E, D> {
    /// Starts serving the local `pool` for the lifetime of this reactor.
    #[must_use]
    pub fn start<X, M>(env: &E, mesh: &X, pool: Pool<E, D>) -> Self
    where
        X: Mesh<M>,
        M: From<StoreMessage> + Send + 'static,
    {
        let reactors = mesh.reactors();
        let inner = Rc::new(Inner {
            pool,
            senders: (0..reactors).map(|to| spawn_sender(env, mesh, ReactorId(to))).collect(),
            lanes: RefCell::default(),
            chunks: RefCell::default(),
            queue: RequestQueue::default(),
            reported: RefCell::new(vec![None; usize::from(reactors)]),
            health: RefCell::default(),
            env: env.clone(),
            is_publishing: Cell::new(false),
        });
        env.spawn(serve(Rc::clone(&inner)));
        Self(inner)
    }

    /// Handles a message from reactor `from`.
    pub fn handle_message(&self, from: ReactorId, message: StoreMessage) {
        let Message::Request(call, request) = message.0 else {
            unreachable!("the pool receives only requests")
        };
        let request = match request {
            Request::ReclaimSpace { lane } => {
                return self.respond_when_ready(from, call, self.0.pool.request_gc(lane));
            }
            Request::ListenForGc { lane, gc_response } => {
                let request = self.0.pool.next_gc_request(lane, gc_response);
                return self.respond_when_ready(from, call, async move {
                    request.await;
                    true
                });
            }
            request => request,
        };
        self.0.queue.push(QueuedRequest { from, call, request });
    }

    /// Responds when `outcome` completes. Bypasses the request queue, because `outcome` waits for lanes that
    /// use it.
    fn respond_when_ready(
        &self,
        from: ReactorId,
        call: CallId,
        outcome: impl Future<Output = bool> + 'static,
    ) {
        let sender = Rc::clone(&self.0.senders[usize::from(from.0)]);
        self.0.env.spawn(async move {
            let response = Response::Gc(outcome.await);
            sender.send(StoreMessage(Message::Response(call, response)));
        });
    }
}

/// Executes requests, starting them in arrival order.
async fn serve<E: Env, D: Disk>(server: Rc<Inner<E, D>>) {
    let start = |queued: QueuedRequest| {
        let server = Rc::clone(&server);
        async move {
            let response = server.execute(queued.from, queued.request).await;
            if !server.lanes.borrow().is_empty() && !server.is_publishing.replace(true) {
                server.env.spawn(publish_periodically(server.env.clone(), Rc::downgrade(&server)));
            }
            server.respond(queued.from, queued.call, response);
        }
    };
    server.queue.run(IN_FLIGHT_MAX, start).await;
}

/// Periodically reports pool changes to the remote lanes. Exits when there are none.
async fn publish_periodically<E: Env, D: Disk>(env: E, server: Weak<Inner<E, D>>) {
    loop {
        env.sleep_until(env.now().plus(UPDATE_INTERVAL)).await;
        let Some(server) = server.upgrade() else { return };
        if server.lanes.borrow().is_empty() {
            return server.is_publishing.set(false);
        }
        server.publish_changes(true);
    }
}

impl<E: Env, D: Disk> Inner<E, D> {
    fn respond(&self, to: ReactorId, call: CallId, response: Response) {
        let may_have_changed = match &response {
            Response::Changed(_) | Response::Registered(_) => true,
            Response::Done(result) => result.is_err(),
            Response::Read(result) => result.is_err(),
            Response::Reserved(_) | Response::Listed(_) | Response::Slot(_) | Response::Gc(_) => false,
        };
        if may_have_changed {
            self.publish_changes(false);
        }
        self.senders[usize::from(to.0)].send(StoreMessage(Message::Response(call, response)));
    }

    async fn execute(&self, from: ReactorId, request: Request) -> Response {
        match request {
            Request::Append { id, epoch, offset, data } => Response::Done(match self.chunk(id) {
                Some(chunk) => chunk.append(epoch, offset, &data).await,
                None => Err(StoreError::NotFound),
            }),
            Request::Read { id, offset, buf } => Response::Read(match self.chunk(id) {
                Some(chunk) => chunk.read(offset, buf).await,
                None => Err(StoreError::NotFound),
            }),
            Request::Slot { id } => Response::Slot(match self.chunk(id) {
                Some(chunk) => chunk.device_slot().await,
                None => None,
            }),
            Request::Create { .. } | Request::Seal { .. } | Request::Delete { .. } => {
                Box::pin(self.modify_chunk(request)).await
            }
            Request::Fence { lane, key, epoch } => Response::Done(match self.store(lane) {
                Ok(store) => store.fence(key, epoch).await,
                Err(error) => Err(error),
            }),
            Request::ReserveSpace { lane, reservation, force } => {
                Response::Reserved(match self.store(lane) {
                    Ok(store) => store.reserve_space(lane, reservation, force).await,
                    Err(_) => Err(0),
                })
            }
            Request::ReclaimSpace { .. } | Request::ListenForGc { .. } => {
                unreachable!("GC requests bypass the queue")
            }
            Request::Register { lane, indexes, chunk_bytes } => {
                self.register_lane(from, lane, indexes, chunk_bytes)
            }
            Request::List { lane } => {
                let lanes = vec![(lane, self.chunk_states(lane))];
                let update = Box::new(Update { pool_state: self.pool_state(), lanes });
                self.senders[usize::from(from.0)].send(StoreMessage(Message::Update(update)));
                Response::Listed(self.store(lane).and_then(|store| store.inventory(lane.key)))
            }
            Request::Refresh => {
                self.publish_changes(true);
                Response::Done(Ok(()))
            }
            Request::Unregister { key } => {
                // The lane may have moved to another reactor.
                self.lanes.borrow_mut().retain(|lane, it| lane.key != key || it.reactor != from);
                self.chunks.borrow_mut().retain(|id, _| id.lane.key != key);
                Response::Done(Ok(()))
            }
        }
    }

    /// Returns the store of a registered lane.
    fn store(&self, lane: LaneId) -> Result<ReplicaStore<E, D>, StoreError> {
        self.lanes.borrow().get(&lane).map(|lane| lane.store.clone()).ok_or(DiskError::Gone.into())
    }

    /// Creates, seals or deletes a chunk.
    async fn modify_chunk(&self, request: Request) -> Response {
        let (id, result) = match request {
            Request::Create { id, epoch, from_reserve } => (id, self.create(id, epoch, from_reserve).await),
            Request::Seal { id, epoch, seal } => {
                let sealed = match self.chunk(id) {
                    Some(chunk) => chunk.seal(epoch, seal).await,
                    None => Err(StoreError::NotFound),
                };
                (id, sealed)
            }
            Request::Delete { id, epoch } => {
                let deleted = self.pool.delete(id, epoch).await;
                if self.pool.stat(id).is_none() {
                    self.chunks.borrow_mut().remove(&id);
                }
                (id, deleted)
            }
            other => unreachable!("not a create, seal or delete: {other:?}"),
        };
        Response::Changed(Box::new(ChunkChange { result, id, state: self.chunk_state(id) }))
    }

    async fn create(&self, id: ChunkId, epoch: Epoch, from_reserve: bool) -> Result<(), StoreError> {
        let store = self.store(id.lane)?;
        let chunk = match from_reserve {
            true => store.create_reserved(id, epoch).await?,
            false => store.create(id, epoch).await?,
        };
        if self.lanes.borrow().contains_key(&id.lane) {
            self.chunks.borrow_mut().insert(id, chunk);
        }
        Ok(())
    }

    /// Returns a handle to chunk `id`, from the cache if possible.
    fn chunk(&self, id: ChunkId) -> Option<PoolChunk<E, D>> {
        // A handle does not survive the removal of its device, which may have returned since.
        if let Some(chunk) = self.chunks.borrow().get(&id).filter(|chunk| chunk.device_offset().is_some()) {
            return Some(chunk.clone());
        }
        let chunk = self.pool.open(id)?;
        self.chunks.borrow_mut().insert(id, chunk.clone());
        Some(chunk)
    }

    fn chunk_state(&self, id: ChunkId) -> Option<ChunkState> {
        let (stat, chunk) = (self.pool.stat(id)?, self.pool.open(id)?);
        Some(ChunkState { stat, is_failing: chunk.is_failing(), device_offset: chunk.device_offset() })
    }

    /// Returns all chunks of `lane`, ordered by ID.
    fn chunk_states(&self, lane: LaneId) -> Vec<ChunkState> {
        let chunks = self.pool.list(Some(lane.key)).into_iter().filter(|stat| stat.id.lane == lane);
        chunks.filter_map(|stat| self.chunk_state(stat.id)).collect()
    }

    fn register_lane(
        &self,
        reactor: ReactorId,
        lane: LaneId,
        indexes: Indexes,
        chunk_bytes: Option<u32>,
    ) -> Response {
        self.chunks.borrow_mut().retain(|id, _| id.lane != lane);
        let (store, chunks) =
            (ReplicaStore::new(&self.pool, 0, indexes, chunk_bytes), self.chunk_states(lane));
        self.lanes
            .borrow_mut()
            .insert(lane, RemoteLane { reactor, store, reported: hash_locations(&chunks) });
        Response::Registered(chunks)
    }

    fn pool_state(&self) -> PoolState {
        let infos = std::array::from_fn(|index| self.pool.info_for(index + 1));
        PoolState { infos, writable_devices: self.pool.writable_devices() }
    }

    /// Reports pool changes to the reactors that have lanes. With `check_chunks`, checks the chunk lists
    /// even if no device has changed state, because chunks may have moved off a failed device.
    fn publish_changes(&self, check_chunks: bool) {
        if self.lanes.borrow().is_empty() {
            return;
        }
        let pool_state = self.pool_state();
        let health: Vec<_> =
            self.pool.stores().iter().map(|store| (store.device(), store.info().failed)).collect();
        // Chunks move off devices that have failed or are being removed.
        let has_unwritable_device = pool_state.writable_devices < health.len();
        let health_changed = *self.health.borrow() != health;
        *self.health.borrow_mut() = health;
        let mut updates: BTreeMap<ReactorId, Vec<(LaneId, Vec<ChunkState>)>> = BTreeMap::new();
        for (lane, remote_lane) in self.lanes.borrow_mut().iter_mut() {
            let updates = updates.entry(remote_lane.reactor).or_default();
            let may_differ = health_changed || (check_chunks && has_unwritable_device);
            if !may_differ {
                continue;
            }
            let chunks = self.chunk_states(*lane);
            let reported = hash_locations(&chunks);
            if health_changed || reported != remote_lane.reported {
                remote_lane.reported = reported;
                updates.push((*lane, chunks));
            }
        }
        for (reactor, lanes) in updates {
            let before = self.reported.borrow_mut()[usize::from(reactor.0)].replace(pool_state);
            if before != Some(pool_state) || !lanes.is_empty() {
                let update = Box::new(Update { pool_state, lanes });
                self.senders[usize::from(reactor.0)].send(StoreMessage(Message::Update(update)));
            }
        }
    }
}

/// Returns a hash of the locations and device health of `chunks`, for change detection.
fn hash_locations(chunks: &[ChunkState]) -> u64 {
    let mut hasher = FxHasher::default();
    chunks.iter().for_each(|chunk| (chunk.stat.id, chunk.is_failing, chunk.device_offset).hash(&mut hasher));
    hasher.finish()
}
