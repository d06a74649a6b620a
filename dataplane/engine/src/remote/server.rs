//! The server side: executes requests from lanes on other reactors against the local pool.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::hash::{Hash, Hasher};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::slots::Slots;
use ashlar_env::sync::CallId;
use ashlar_env::{Disk, Env};
use rustc_hash::{FxHashMap, FxHasher};
use uuid::Uuid;

use super::sender::{Post, way};
use super::{Answer, Changed, Facts, LOOK, Message, Notice, Request, Shown, StoreMessage};
use crate::chunks::{Chunk, Chunks, StoreError};
use crate::ids::{ChunkId, Epoch, LaneId};
use crate::segment::REPLICAS_MAX;
use crate::store::pool::{Pool, PoolChunk, ReplicaStore};

/// Maximum number of requests executing concurrently. Further requests are queued.
const SERVING_MAX: usize = 8192;

/// Maximum number of requests started before yielding to other tasks.
const TURN_MAX: usize = 128;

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
    posts: Vec<Rc<dyn Post>>,
    lanes: RefCell<BTreeMap<LaneId, Served<E, D>>>,
    /// Cached handles of the chunks that requests have used.
    chunks: RefCell<FxHashMap<ChunkId, PoolChunk<E, D>>>,
    /// Queued requests that have not been started.
    line: RefCell<VecDeque<Asked>>,
    /// Wakes the serving task.
    waker: Cell<Option<Waker>>,
    /// The pool state last reported to each reactor, by reactor number.
    told: RefCell<Vec<Option<Facts>>>,
    /// Each device and whether it had failed, as of the last check for changes to report.
    health: RefCell<Vec<(Uuid, bool)>>,
    env: E,
    /// True while the periodic update task runs.
    tells: Cell<bool>,
}

/// A lane on another reactor.
struct Served<E, D> {
    at: ReactorId,
    copies: Vec<ReplicaStore<E, D>>,
    /// Hash of the chunk locations last reported to the lane's reactor; see [`places`].
    told: u64,
}

struct Asked {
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
            posts: (0..reactors).map(|to| way(env, mesh, ReactorId(to))).collect(),
            lanes: RefCell::default(),
            chunks: RefCell::default(),
            line: RefCell::default(),
            waker: Cell::default(),
            told: RefCell::new(vec![None; usize::from(reactors)]),
            health: RefCell::default(),
            env: env.clone(),
            tells: Cell::new(false),
        });
        env.spawn(serve(Rc::clone(&inner)));
        Self(inner)
    }

    /// Handles a message from reactor `from`.
    pub fn handle_message(&self, from: ReactorId, message: StoreMessage) {
        let Message::Ask(call, request) = message.0 else { unreachable!("nobody was asked anything") };
        let request = match request {
            Request::AskOthers { lane } => return self.wait(from, call, self.0.pool.request_gc(lane)),
            Request::Asked { lane, help } => {
                let asked = self.0.pool.next_gc_request(lane, help);
                return self.wait(from, call, async move {
                    asked.await;
                    true
                });
            }
            request => request,
        };
        self.0.line.borrow_mut().push_back(Asked { from, call, request });
        if let Some(waker) = self.0.waker.take() {
            waker.wake();
        }
    }

    /// Responds when `helped` completes. Bypasses the request queue, because `helped` waits for lanes that
    /// use it.
    fn wait(&self, from: ReactorId, call: CallId, helped: impl Future<Output = bool> + 'static) {
        let post = Rc::clone(&self.0.posts[usize::from(from.0)]);
        self.0.env.spawn(async move {
            let answer = Answer::Helped(helped.await);
            post.post(StoreMessage(Message::Answer(call, answer)));
        });
    }
}

/// Executes requests, starting them in arrival order.
async fn serve<E: Env, D: Disk>(server: Rc<Inner<E, D>>) {
    let mut serving = Slots::new(SERVING_MAX);
    let start = |asked: Asked| {
        let server = Rc::clone(&server);
        async move {
            let answer = server.execute(asked.from, asked.request).await;
            if !server.lanes.borrow().is_empty() && !server.tells.replace(true) {
                server.env.spawn(tell(server.env.clone(), Rc::downgrade(&server)));
            }
            (asked.from, asked.call, answer)
        }
    };
    poll_fn(|cx| server.turn(cx, &mut serving, start)).await
}

/// Periodically reports pool changes to the remote lanes. Exits when there are none.
async fn tell<E: Env, D: Disk>(env: E, server: Weak<Inner<E, D>>) {
    loop {
        env.sleep_until(env.now().plus(LOOK)).await;
        let Some(server) = server.upgrade() else { return };
        if server.lanes.borrow().is_empty() {
            return server.tells.set(false);
        }
        server.look(true);
    }
}

impl<E: Env, D: Disk> Inner<E, D> {
    /// Starts queued requests and responds to completed ones. Always returns `Pending`.
    fn turn<F>(&self, cx: &mut Context<'_>, serving: &mut Slots<F>, start: impl Fn(Asked) -> F) -> Poll<()>
    where
        F: Future<Output = (ReactorId, CallId, Answer)>,
    {
        self.waker.set(Some(cx.waker().clone()));
        let mut begun = 0;
        loop {
            while !serving.is_full() {
                let Some(asked) = self.line.borrow_mut().pop_front() else { break };
                let id = serving.insert(start(asked)).unwrap_or_else(|_| unreachable!("there is room"));
                if let Poll::Ready(done) = serving.poll_one(id, cx) {
                    self.answer(done);
                }
                begun += 1;
                if begun == TURN_MAX {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
            }
            match serving.poll_next(cx) {
                Poll::Ready(Some((_, done))) => self.answer(done),
                _ => return Poll::Pending,
            }
        }
    }

    fn answer(&self, (to, call, answer): (ReactorId, CallId, Answer)) {
        let may_have_changed = match &answer {
            Answer::Changed(_) | Answer::Entered { .. } => true,
            Answer::Done(result) => result.is_err(),
            Answer::Read(result) => result.is_err(),
            Answer::Promised(_) | Answer::Place(_) | Answer::Helped(_) => false,
        };
        if may_have_changed {
            self.look(false);
        }
        self.posts[usize::from(to.0)].post(StoreMessage(Message::Answer(call, answer)));
    }

    async fn execute(&self, from: ReactorId, request: Request) -> Answer {
        match request {
            Request::Append { id, epoch, offset, data } => Answer::Done(match self.chunk(id) {
                Some(chunk) => chunk.append(epoch, offset, &data).await,
                None => Err(StoreError::NotFound),
            }),
            Request::Read { id, offset, buf } => Answer::Read(match self.chunk(id) {
                Some(chunk) => chunk.read(offset, buf).await,
                None => Err(StoreError::NotFound),
            }),
            Request::Place { id } => Answer::Place(match self.chunk(id) {
                Some(chunk) => chunk.device_slot().await,
                None => None,
            }),
            Request::Create { .. } | Request::Seal { .. } | Request::Delete { .. } => {
                Box::pin(self.change(request)).await
            }
            Request::Fence { key, epoch } => Answer::Done(self.pool.fence(key, epoch).await),
            Request::Reservation { lane, promise, force } => {
                Answer::Promised(self.pool.reserve_space(lane, promise, force).await)
            }
            Request::AskOthers { .. } | Request::Asked { .. } => unreachable!("it does not wait in the line"),
            Request::Enter { lane, copies } => self.enter(from, lane, copies),
            Request::Look => {
                self.look(true);
                Answer::Done(Ok(()))
            }
            Request::DeleteShadowed { key } => {
                Box::pin(self.pool.delete_shadowed(key)).await;
                Answer::Done(Ok(()))
            }
            Request::Discard { lane } => {
                self.forget(lane);
                Answer::Done(Box::pin(self.pool.discard(lane)).await)
            }
        }
    }

    /// Creates, seals or deletes a chunk.
    async fn change(&self, request: Request) -> Answer {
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
            other => unreachable!("no change of a chunk: {other:?}"),
        };
        Answer::Changed(Box::new(Changed { result, id, now: self.show(id) }))
    }

    async fn create(&self, id: ChunkId, epoch: Epoch, from_reserve: bool) -> Result<(), StoreError> {
        let store = {
            let lanes = self.lanes.borrow();
            let replica_index = usize::from(id.replica_index) % REPLICAS_MAX;
            lanes.get(&id.lane).and_then(|lane| lane.copies.get(replica_index)).cloned()
        };
        let store = store.ok_or(StoreError::NotFound)?;
        let chunk = match from_reserve {
            true => store.create_reserved(id, epoch).await?,
            false => store.create(id, epoch).await?,
        };
        if !self.lanes.borrow().contains_key(&id.lane) {
            // The lane was discarded during the creation, and the discard did not see this chunk.
            let _ = self.pool.discard(id.lane).await;
            return Err(StoreError::NotFound);
        }
        self.chunks.borrow_mut().insert(id, chunk);
        Ok(())
    }

    /// Returns a handle to chunk `id`, from the cache if possible.
    fn chunk(&self, id: ChunkId) -> Option<PoolChunk<E, D>> {
        if let Some(chunk) = self.chunks.borrow().get(&id) {
            return Some(chunk.clone());
        }
        let chunk = self.pool.open(id)?;
        self.chunks.borrow_mut().insert(id, chunk.clone());
        Some(chunk)
    }

    fn show(&self, id: ChunkId) -> Option<Shown> {
        let (stat, chunk) = (self.pool.stat(id)?, self.pool.open(id)?);
        Some(Shown { stat, is_failing: chunk.is_failing(), at: chunk.at() })
    }

    /// Returns all chunks of `lane`, ordered by ID.
    fn show_all(&self, lane: LaneId) -> Vec<Shown> {
        let chunks = self.pool.list(Some(lane.key)).into_iter().filter(|stat| stat.id.lane == lane);
        chunks.filter_map(|stat| self.show(stat.id)).collect()
    }

    fn enter(&self, at: ReactorId, lane: LaneId, copies: Option<usize>) -> Answer {
        self.forget(lane);
        let copies = copies.unwrap_or_else(|| self.pool.replica_count(lane));
        let chunks = self.show_all(lane);
        let served = Served { at, copies: ReplicaStore::all(&self.pool, copies), told: places(&chunks) };
        self.lanes.borrow_mut().insert(lane, served);
        Answer::Entered { copies, chunks }
    }

    fn forget(&self, lane: LaneId) {
        self.lanes.borrow_mut().remove(&lane);
        self.chunks.borrow_mut().retain(|id, _| id.lane != lane);
    }

    /// Reports pool changes to the reactors that have lanes. With `all`, also checks the chunk lists when no
    /// device has changed state, because chunks may have moved off a failed device.
    fn look(&self, all: bool) {
        if self.lanes.borrow().is_empty() {
            return;
        }
        let infos = std::array::from_fn(|at| self.pool.info_for(at + 1));
        let facts = Facts { infos, devices: self.pool.writable_devices() };
        let health: Vec<_> =
            self.pool.stores().iter().map(|store| (store.device(), store.info().failed)).collect();
        // Chunks move off devices that have failed or are being removed.
        let is_ill = facts.devices < health.len();
        let is_other = *self.health.borrow() != health;
        *self.health.borrow_mut() = health;
        let mut news: BTreeMap<ReactorId, Vec<(LaneId, Vec<Shown>)>> = BTreeMap::new();
        for (lane, served) in self.lanes.borrow_mut().iter_mut() {
            let news = news.entry(served.at).or_default();
            let may_differ = is_other || (all && is_ill);
            if !may_differ {
                continue;
            }
            let chunks = self.show_all(*lane);
            let told = places(&chunks);
            if is_other || told != served.told {
                served.told = told;
                news.push((*lane, chunks));
            }
        }
        for (at, lanes) in news {
            let before = self.told.borrow_mut()[usize::from(at.0)].replace(facts);
            if before != Some(facts) || !lanes.is_empty() {
                let notice = Box::new(Notice { facts, lanes });
                self.posts[usize::from(at.0)].post(StoreMessage(Message::Notice(notice)));
            }
        }
    }
}

/// Returns a hash of the locations and device health of `chunks`, for change detection.
fn places(chunks: &[Shown]) -> u64 {
    let mut hasher = FxHasher::default();
    chunks.iter().for_each(|chunk| (chunk.stat.id, chunk.is_failing, chunk.at).hash(&mut hasher));
    hasher.finish()
}
