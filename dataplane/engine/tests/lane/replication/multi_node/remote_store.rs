//! A remote chunk store as a lane sees it: an unreliable connection and a cache of the last known state.
//!
//! The simulated network carries only message ids. The messages are in a shared table, so no wire format is
//! invented here. The network still governs delivery: requests start when their ids arrive, in send order,
//! and a result is delivered when the id returns. A client that times out closes the connection, which fails
//! all requests in flight on it, whether or not they were executed.
//!
//! A new connection from a node replaces its previous one. The server closes the old connection and drains
//! its requests before it sends the chunk list. The lane's previous owner may still be alive on another node
//! or have requests in flight, so that list is outdated until the lane has fenced the store and refreshed it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{Future, pending, poll_fn};
use std::io::{IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_engine::chunks::{Chunk, ChunkStat, Chunks, Inventory, Reservation, Seal, StoreError, StoreInfo};
use ashlar_engine::ids::{ChunkId, Epoch, LaneId, LaneKey, SegmentId};
use ashlar_engine::store::ChunkStore;
use ashlar_engine::store::reserve_slots;
use ashlar_env::disk::DiskError;
use ashlar_env::sync::WaitList;
use ashlar_env::{Buf, BufMut, Clock, Instant, Listener, Net, Rng, Spawn, Stream};
use ashlar_sim::{DiskId, NodeId, SimDisk, SimEnv, SimStream};

pub type Store = ChunkStore<SimEnv, SimDisk>;

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

/// Starts a request on the store. The future resolves when the request completes.
type Begin = Box<dyn FnOnce(&Store) -> Boxed<()>>;

const PORT: u16 = 4421;

/// Request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay before reconnecting.
const RECONNECT_DELAY: Duration = Duration::from_millis(5);

/// The messages in flight, by id.
#[derive(Default)]
pub struct Wire {
    next: Cell<u64>,
    requests: RefCell<BTreeMap<u64, Begin>>,
    /// The store information and chunk list that a node sends on each new connection.
    handshakes: RefCell<BTreeMap<u64, (StoreInfo, Vec<ChunkStat>)>>,
    /// The epoch that first tried to create each segment.
    pub creators: RefCell<BTreeMap<SegmentId, Epoch>>,
    /// The longest delay of a fence request.
    pub fence_delay_max: Cell<Duration>,
    /// While set, fence requests are held back. It counts them.
    pub held_fences: Cell<Option<u32>>,
    /// The number of reads so far, and the reads, by that count, that find their store unreachable.
    pub reads: Cell<u32>,
    pub lost_reads: RefCell<Range<u32>>,
    /// The number of reads from another node's store so far.
    pub remote_reads: Cell<u32>,
    /// The bytes that were sent to each node in appends.
    pub appended: RefCell<BTreeMap<NodeId, u64>>,
    /// The nodes that fence and list, but on which no operation on a chunk ever completes.
    pub hung: RefCell<BTreeSet<NodeId>>,
    /// The chunks that can be neither sealed nor deleted, as if one of their node's devices had failed.
    pub read_only: RefCell<BTreeSet<ChunkId>>,
    /// The segments reserved on each node, and the most that a node grants unless it is forced to.
    pub reserved: RefCell<BTreeMap<NodeId, u32>>,
    pub reservable: RefCell<BTreeMap<NodeId, u32>>,
}

impl Wire {
    fn number(&self) -> u64 {
        self.next.set(self.next.get() + 1);
        self.next.get()
    }
}

/// The message ids queued on a connection, and the waker of the sending task.
#[derive(Default)]
struct Outbox {
    numbers: RefCell<VecDeque<u64>>,
    waker: RefCell<Option<Waker>>,
    is_closed: Cell<bool>,
}

impl Outbox {
    fn send(&self, number: u64) {
        self.numbers.borrow_mut().push_back(number);
        self.wake();
    }

    fn end(&self) {
        self.is_closed.set(true);
        self.wake();
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Sends and receives message ids until the connection breaks.
async fn run_connection(stream: &SimStream, outbox: &Outbox, mut on_message: impl FnMut(u64)) {
    let (mut unsent, mut received) = (Vec::new(), Vec::new());
    poll_fn(|cx| {
        *outbox.waker.borrow_mut() = Some(cx.waker().clone());
        if outbox.is_closed.get() {
            return Poll::Ready(());
        }
        loop {
            unsent.extend(outbox.numbers.borrow_mut().drain(..).flat_map(u64::to_le_bytes));
            if unsent.is_empty() {
                break;
            }
            match stream.poll_send(cx, &[IoSlice::new(&unsent)]) {
                Poll::Ready(Ok(sent)) => drop(unsent.drain(..sent)),
                Poll::Ready(Err(_)) => return Poll::Ready(()),
                Poll::Pending => break,
            }
        }
        receive(stream, cx, &mut received, &mut on_message)
    })
    .await;
    stream.shutdown();
}

/// Passes received message ids to `on_message`. Returns `Ready` when the connection breaks.
fn receive(
    stream: &SimStream,
    cx: &mut Context<'_>,
    received: &mut Vec<u8>,
    on_message: &mut impl FnMut(u64),
) -> Poll<()> {
    loop {
        let mut bytes = [0; 64];
        match stream.poll_recv(cx, &mut [IoSliceMut::new(&mut bytes)]) {
            Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(()),
            Poll::Ready(Ok(len)) => received.extend_from_slice(&bytes[..len]),
            Poll::Pending => return Poll::Pending,
        }
        let whole = received.len() / 8 * 8;
        for number in received.drain(..whole).as_slice().as_chunks().0 {
            on_message(u64::from_le_bytes(*number));
        }
    }
}

/// Serves the store on `disk` until the node crashes.
pub async fn serve(env: SimEnv, wire: Rc<Wire>, disk: DiskId) {
    let store = ChunkStore::open(env.clone(), env.open_disk(disk)).await.expect("it was formatted");
    store.set_reserve(reserve_slots(store.info().slots));
    let listener = env.listen(([0, 0, 0, 0], PORT).into()).expect("a fresh node has its ports free");
    // The latest connection from each node, and its number of requests in flight.
    let mut last: BTreeMap<IpAddr, (Rc<Outbox>, Rc<Cell<u32>>)> = BTreeMap::new();
    loop {
        let accepted = listener.accept().await;
        let adopted = accepted.ok().and_then(|(accepted, from)| Some((env.adopt(accepted).ok()?, from.ip())));
        let Some((stream, from)) = adopted else {
            env.sleep_until(env.now().plus(RECONNECT_DELAY)).await;
            continue;
        };
        let (last, in_flight) = last.entry(from).or_default();
        std::mem::take(last).end();
        while in_flight.get() > 0 {
            env.sleep_until(env.now().plus(Duration::from_micros(100))).await;
        }
        let (own, store, wire) = (env.clone(), store.clone(), Rc::clone(&wire));
        let (outbox, in_flight) = (Rc::clone(last), Rc::clone(in_flight));
        env.spawn(async move {
            let handshake = wire.number();
            wire.handshakes.borrow_mut().insert(handshake, (store.info(), store.list(None)));
            outbox.send(handshake);
            let on_message = |number| {
                let Some(begin) = wire.requests.borrow_mut().remove(&number) else { return };
                let (started, outbox, in_flight) = (begin(&store), Rc::clone(&outbox), Rc::clone(&in_flight));
                in_flight.set(in_flight.get() + 1);
                own.spawn(async move {
                    started.await;
                    in_flight.set(in_flight.get() - 1);
                    outbox.send(number);
                });
            };
            run_connection(&stream, &outbox, on_message).await;
        });
    }
}

/// A request in flight.
struct Call {
    deadline: Instant,
    /// Called with true when the response arrives, and with false when the connection breaks.
    complete: Box<dyn FnOnce(bool)>,
}

/// A client for a remote store. Clones share the same state.
#[derive(Clone)]
pub struct RemoteStore(Rc<Inner>);

struct Inner {
    env: SimEnv,
    wire: Rc<Wire>,
    /// The store's node, and whether the client is on it too.
    node: NodeId,
    is_local: bool,
    info: Cell<StoreInfo>,
    chunks: RefCell<BTreeMap<ChunkId, ChunkStat>>,
    /// The current connection. `session` is its id.
    outbox: RefCell<Option<Rc<Outbox>>>,
    session: Cell<u64>,
    /// The requests sent on the current connection.
    calls: RefCell<BTreeMap<u64, Call>>,
    /// Notified when a request is sent.
    sent: WaitList,
}

/// A handle to a remote chunk, tied to the connection on which it was opened.
#[derive(Clone)]
pub struct RemoteChunk {
    client: RemoteStore,
    id: ChunkId,
    session: u64,
}

fn unreachable_error() -> StoreError {
    StoreError::Disk(DiskError::Gone)
}

impl RemoteStore {
    /// Creates a client for the store on node `to`. `info` is assumed until the node reports its own.
    pub fn new(env: &SimEnv, wire: &Rc<Wire>, to: NodeId, is_local: bool, info: StoreInfo) -> Self {
        let inner = Inner {
            env: env.clone(),
            wire: Rc::clone(wire),
            node: to,
            is_local,
            info: Cell::new(info),
            chunks: RefCell::default(),
            outbox: RefCell::default(),
            session: Cell::default(),
            calls: RefCell::default(),
            sent: WaitList::default(),
        };
        let client = Self(Rc::new(inner));
        env.spawn(client.clone().keep_connected(SocketAddr::new(to.ip(0), PORT)));
        env.spawn(client.clone().enforce_timeouts());
        client
    }

    async fn keep_connected(self, to: SocketAddr) {
        let env = &self.0.env;
        loop {
            if let Some(Ok(stream)) = with_timeout(env, env.connect(to)).await {
                let outbox = Rc::new(Outbox::default());
                run_connection(&stream, &outbox, |number| self.on_message(number, &outbox)).await;
                self.0.outbox.take();
                let calls = std::mem::take(&mut *self.0.calls.borrow_mut());
                for (number, call) in calls {
                    // An undelivered request will never arrive. Drop it, because it may hold buffers.
                    drop(self.0.wire.requests.borrow_mut().remove(&number));
                    (call.complete)(false);
                }
            }
            env.sleep_until(env.now().plus(RECONNECT_DELAY)).await;
        }
    }

    fn on_message(&self, number: u64, outbox: &Rc<Outbox>) {
        let handshake = self.0.wire.handshakes.borrow_mut().remove(&number);
        if let Some((info, chunks)) = handshake {
            self.update_cache(info, chunks);
            self.0.session.set(number);
            *self.0.outbox.borrow_mut() = Some(Rc::clone(outbox));
            return;
        }
        let call = self.0.calls.borrow_mut().remove(&number);
        if let Some(call) = call {
            (call.complete)(true);
        }
    }

    /// Closes the connection whenever its oldest request times out.
    async fn enforce_timeouts(self) {
        let inner = &self.0;
        loop {
            inner.sent.wait_until(|| !inner.calls.borrow().is_empty()).await;
            let oldest =
                inner.calls.borrow().first_key_value().map(|(number, call)| (*number, call.deadline));
            let (number, deadline) = oldest.expect("a request is in flight");
            inner.env.sleep_until(deadline).await;
            if inner.calls.borrow().contains_key(&number) {
                inner.outbox.borrow().iter().for_each(|outbox| outbox.end());
                inner.env.sleep_until(inner.env.now().plus(RECONNECT_DELAY)).await;
            }
        }
    }

    fn update_cache(&self, info: StoreInfo, chunks: Vec<ChunkStat>) {
        self.0.info.set(info);
        *self.0.chunks.borrow_mut() = chunks.into_iter().map(|stat| (stat.id, stat)).collect();
    }

    pub fn is_up(&self) -> bool {
        self.0.outbox.borrow().is_some()
    }

    /// Returns the future from `start`, or one that never completes if the node's device hangs.
    fn unless_hung<F: Future + 'static, S: FnOnce() -> F>(&self, start: S) -> Boxed<F::Output> {
        if self.0.wire.hung.borrow().contains(&self.0.node) { Box::pin(pending()) } else { Box::pin(start()) }
    }

    /// Runs a request on the remote node. Resolves to `None` if no response arrives.
    fn send_request<T: 'static>(
        &self,
        begin: impl FnOnce(&Store) -> Boxed<T> + 'static,
    ) -> impl Future<Output = Option<T>> + 'static {
        self.send_request_and_apply(begin, |_, response| response)
    }

    /// Runs a request like [`Self::send_request`]. Calls `apply` as soon as the response arrives, even if the
    /// future has been dropped.
    fn send_request_and_apply<T: 'static, R: 'static>(
        &self,
        begin: impl FnOnce(&Store) -> Boxed<T> + 'static,
        apply: impl FnOnce(&Self, T) -> R + 'static,
    ) -> impl Future<Output = Option<R>> + 'static {
        let inner = &self.0;
        let outcome = Rc::new((RefCell::new(None), WaitList::default()));
        if let Some(outbox) = &*inner.outbox.borrow() {
            let (number, response) = (inner.wire.number(), Rc::new(RefCell::new(None)));
            let (client, received, outcome) = (self.clone(), Rc::clone(&response), Rc::clone(&outcome));
            let begin = |store: &Store| -> Boxed<()> {
                let started = begin(store);
                Box::pin(async move {
                    let result = started.await;
                    response.replace(Some(result));
                })
            };
            let complete = Box::new(move |has_arrived: bool| {
                let response = received.take().filter(|_| has_arrived);
                outcome.0.replace(Some(response.map(|response| apply(&client, response))));
                outcome.1.notify();
            });
            let deadline = inner.env.now().plus(REQUEST_TIMEOUT);
            inner.wire.requests.borrow_mut().insert(number, Box::new(begin));
            inner.calls.borrow_mut().insert(number, Call { deadline, complete });
            inner.sent.notify();
            outbox.send(number);
        } else {
            outcome.0.replace(Some(None));
        }
        async move {
            outcome.1.wait_until(|| outcome.0.borrow().is_some()).await;
            outcome.0.take().flatten()
        }
    }

    /// Creates, seals or deletes a remote chunk, and updates its cached state.
    fn change(
        &self,
        id: ChunkId,
        begin: impl FnOnce(&Store) -> Boxed<Result<(), StoreError>> + 'static,
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let is_read_only = self.0.wire.read_only.borrow().contains(&id);
        let request = self.unless_hung(|| {
            self.send_request_and_apply(
                move |store| {
                    let failure = std::future::ready(Err(DiskError::Medium("injected".into()).into()));
                    let started: Boxed<_> = if is_read_only { Box::pin(failure) } else { begin(store) };
                    let store = store.clone();
                    Box::pin(async move { (started.await, store.stat(id), store.info()) })
                },
                move |client, (done, stat, info)| {
                    client.0.info.set(info);
                    match stat {
                        Some(stat) => drop(client.0.chunks.borrow_mut().insert(id, stat)),
                        None => drop(client.0.chunks.borrow_mut().remove(&id)),
                    }
                    done
                },
            )
        });
        async move { request.await.ok_or_else(unreachable_error)? }
    }

    fn make(
        &self,
        id: ChunkId,
        epoch: Epoch,
        reserved: bool,
    ) -> impl Future<Output = Result<RemoteChunk, StoreError>> + 'static {
        let client = self.clone();
        self.0.wire.creators.borrow_mut().entry(id.segment).or_insert(epoch);
        let created = self.change(id, move |store| match reserved {
            true => Box::pin(created(store.create_reserved(id, epoch))),
            false => Box::pin(created(store.create(id, epoch))),
        });
        async move {
            created.await?;
            client.open(id).ok_or(StoreError::NotFound)
        }
    }
}

async fn created<K>(created: impl Future<Output = Result<K, StoreError>>) -> Result<(), StoreError> {
    created.await.map(drop)
}

/// Returns the output of `future`, or `None` after `REQUEST_TIMEOUT`.
async fn with_timeout<T>(env: &SimEnv, future: impl Future<Output = T>) -> Option<T> {
    let mut deadline = env.sleep_until(env.now().plus(REQUEST_TIMEOUT));
    let mut future = std::pin::pin!(future);
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(done) => Poll::Ready(Some(done)),
        Poll::Pending => Pin::new(&mut deadline).poll(cx).map(|()| None),
    })
    .await
}

impl Chunks for RemoteStore {
    type Chunk = RemoteChunk;

    fn info(&self) -> StoreInfo {
        let info = self.0.info.get();
        StoreInfo { failed: info.failed || !self.is_up(), ..info }
    }

    fn is_local(&self) -> bool {
        self.0.is_local
    }

    fn reserve_space(
        &self,
        _: LaneId,
        Reservation { segments, .. }: Reservation,
        force: bool,
    ) -> impl Future<Output = Result<(), u32>> + 'static {
        let (wire, node) = (Rc::clone(&self.0.wire), self.0.node);
        let request = self.send_request(move |_| {
            let limit =
                wire.reservable.borrow().get(&node).copied().filter(|limit| !force && segments > *limit);
            if limit.is_none() {
                wire.reserved.borrow_mut().insert(node, segments);
            }
            Box::pin(std::future::ready(limit.map_or(Ok(()), Err)))
        });
        async move { request.await.unwrap_or(Err(0)) }
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<RemoteChunk, StoreError>> + 'static {
        self.make(id, epoch, false)
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<RemoteChunk, StoreError>> + 'static {
        self.make(id, epoch, true)
    }

    fn open(&self, id: ChunkId) -> Option<RemoteChunk> {
        self.stat(id).map(|_| RemoteChunk { client: self.clone(), id, session: self.0.session.get() })
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.0.chunks.borrow().get(&id).copied()
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        let chunks = self.0.chunks.borrow();
        let is_selected = |stat: &&ChunkStat| key.is_none_or(|key| stat.id.lane.key == key);
        chunks.values().filter(is_selected).copied().collect()
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.change(id, move |store| Box::pin(store.delete(id, epoch)))
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let client = self.clone();
        async move {
            let (env, delay_max) = (&client.0.env, client.0.wire.fence_delay_max.get());
            let delay = Duration::from_nanos(env.random_below(delay_max.as_nanos() as u64 + 1));
            env.sleep_until(env.now().plus(delay)).await;
            let held = &client.0.wire.held_fences;
            held.set(held.get().map(|count| count + 1));
            while held.get().is_some() {
                env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
            }
            let request = client.send_request(move |store| Box::pin(store.fence(key, epoch)));
            request.await.ok_or_else(unreachable_error)?
        }
    }

    fn refresh_listing(&self, _: LaneKey) -> impl Future<Output = Result<Inventory, StoreError>> + 'static {
        let request = self.send_request_and_apply(
            |store| Box::pin(std::future::ready((store.info(), store.list(None)))),
            |client, (info, chunks)| client.update_cache(info, chunks),
        );
        async move { request.await.map(|()| Inventory::Complete).ok_or_else(unreachable_error) }
    }
}

impl Chunk for RemoteChunk {
    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let (id, data) = (self.id, data.to_vec());
        let bytes: usize = data.iter().map(|buf| buf.len()).sum();
        *self.client.0.wire.appended.borrow_mut().entry(self.client.0.node).or_default() += bytes as u64;
        // After a reconnect it is unknown which earlier appends were applied.
        let is_known = self.session == self.client.0.session.get();
        let request = is_known.then(|| {
            self.client.unless_hung(|| {
                self.client.send_request(move |store| match store.open(id) {
                    Some(chunk) => Box::pin(chunk.append(epoch, offset, &data)) as Boxed<_>,
                    None => Box::pin(std::future::ready(Err(StoreError::NotFound))),
                })
            })
        });
        async move {
            match request {
                Some(request) => request.await.unwrap_or_else(|| Err(unreachable_error())),
                None => Err(unreachable_error()),
            }
        }
    }

    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        let id = self.id;
        let wire = &self.client.0.wire;
        let is_lost = wire.lost_reads.borrow().contains(&wire.reads.replace(wire.reads.get() + 1));
        wire.remote_reads.set(wire.remote_reads.get() + u32::from(!self.client.0.is_local));
        let request = self.client.unless_hung(|| {
            self.client.send_request(move |store| match store.open(id) {
                _ if is_lost => Box::pin(std::future::ready(Err(unreachable_error()))) as Boxed<_>,
                Some(chunk) => Box::pin(chunk.read(offset, buf)),
                None => Box::pin(std::future::ready(Err(StoreError::NotFound))),
            })
        });
        async move { request.await.unwrap_or_else(|| Err(unreachable_error())) }
    }

    fn is_failing(&self) -> bool {
        !self.client.is_up()
    }

    fn is_local(&self) -> bool {
        self.client.0.is_local
    }

    fn device(&self) -> Option<uuid::Uuid> {
        Some(self.client.0.info.get().device)
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let id = self.id;
        self.client.change(id, move |store| match store.open(id) {
            Some(chunk) => Box::pin(chunk.seal(epoch, seal)) as Boxed<_>,
            None => Box::pin(std::future::ready(Err(StoreError::NotFound))),
        })
    }
}
