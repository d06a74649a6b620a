//! A remote chunk store as a lane sees it: an unreliable connection and a cache of the last known state.
//!
//! The simulated network carries only message ids. The messages are in a shared table, so no wire format is
//! invented here. The network still governs delivery: requests start when their ids arrive, in send order,
//! and a result is delivered when the id returns. A client that times out closes the connection, which fails
//! all requests in flight on it, whether or not they were executed.
//!
//! A new connection from a node replaces its previous one. The server closes the old connection and drains
//! its requests before it sends the chunk list. The lane's previous owner may still be alive on another node
//! or have requests in flight, so fencing also returns the current chunk list. Without this, a log was
//! misreported as corrupt, or a sealed replica was rebuilt (seeds 66, 99 and 1068).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::io::{IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_engine::chunks::{Chunk, ChunkStat, Chunks, Seal, StoreError, StoreInfo};
use ashlar_engine::ids::{ChunkId, Epoch, LaneKey};
use ashlar_engine::lane_set::reserve_slots;
use ashlar_engine::store::ChunkStore;
use ashlar_env::disk::DiskError;
use ashlar_env::{Buf, BufMut, Clock, Listener, Net, Spawn, Stream};
use ashlar_sim::{DiskId, NodeId, SimDisk, SimEnv, SimStream};

pub type Store = ChunkStore<SimEnv, SimDisk>;

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

/// Starts a request on the store. The future resolves when the request completes.
type Begin = Box<dyn FnOnce(&Store) -> Boxed<()>>;

const PORT: u16 = 4421;

/// Request timeout.
const PATIENCE: Duration = Duration::from_secs(2);

/// Delay before reconnecting.
const PAUSE: Duration = Duration::from_millis(5);

/// The messages in flight, by id.
#[derive(Default)]
pub struct Wire {
    next: Cell<u64>,
    asked: RefCell<BTreeMap<u64, Begin>>,
    /// The store information and chunk list that a node sends on each new connection.
    greetings: RefCell<BTreeMap<u64, (StoreInfo, Vec<ChunkStat>)>>,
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
    is_over: Cell<bool>,
}

impl Outbox {
    fn send(&self, number: u64) {
        self.numbers.borrow_mut().push_back(number);
        self.wake();
    }

    fn end(&self) {
        self.is_over.set(true);
        self.wake();
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Sends and receives message ids until the connection breaks.
async fn talk(stream: &SimStream, outbox: &Outbox, mut hear: impl FnMut(u64)) {
    let (mut unsent, mut heard) = (Vec::new(), Vec::new());
    poll_fn(|cx| {
        *outbox.waker.borrow_mut() = Some(cx.waker().clone());
        if outbox.is_over.get() {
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
        receive(stream, cx, &mut heard, &mut hear)
    })
    .await;
    stream.shutdown();
}

/// Passes received message ids to `hear`. Returns `Ready` when the connection breaks.
fn receive(
    stream: &SimStream,
    cx: &mut Context<'_>,
    heard: &mut Vec<u8>,
    hear: &mut impl FnMut(u64),
) -> Poll<()> {
    loop {
        let mut bytes = [0; 64];
        match stream.poll_recv(cx, &mut [IoSliceMut::new(&mut bytes)]) {
            Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(()),
            Poll::Ready(Ok(len)) => heard.extend_from_slice(&bytes[..len]),
            Poll::Pending => return Poll::Pending,
        }
        let whole = heard.len() / 8 * 8;
        for number in heard.drain(..whole).as_slice().as_chunks().0 {
            hear(u64::from_le_bytes(*number));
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
            env.sleep_until(env.now().plus(PAUSE)).await;
            continue;
        };
        let (last, under_way) = last.entry(from).or_default();
        std::mem::take(last).end();
        while under_way.get() > 0 {
            env.sleep_until(env.now().plus(Duration::from_micros(100))).await;
        }
        let (own, store, wire) = (env.clone(), store.clone(), Rc::clone(&wire));
        let (outbox, under_way) = (Rc::clone(last), Rc::clone(under_way));
        env.spawn(async move {
            let greeting = wire.number();
            wire.greetings.borrow_mut().insert(greeting, (store.info(), store.list(None)));
            outbox.send(greeting);
            let hear = |number| {
                let Some(begin) = wire.asked.borrow_mut().remove(&number) else { return };
                let (begun, outbox, under_way) = (begin(&store), Rc::clone(&outbox), Rc::clone(&under_way));
                under_way.set(under_way.get() + 1);
                own.spawn(async move {
                    begun.await;
                    under_way.set(under_way.get() - 1);
                    outbox.send(number);
                });
            };
            talk(&stream, &outbox, hear).await;
        });
    }
}

/// The state of a request.
enum Call {
    Open(Option<Waker>),
    Answered,
}

/// A client for a remote store. Clones share the same state.
#[derive(Clone)]
pub struct Far(Rc<Inner>);

struct Inner {
    env: SimEnv,
    wire: Rc<Wire>,
    info: Cell<StoreInfo>,
    chunks: RefCell<BTreeMap<ChunkId, ChunkStat>>,
    /// The current connection. `session` is its id.
    outbox: RefCell<Option<Rc<Outbox>>>,
    session: Cell<u64>,
    /// The requests sent on the current connection.
    calls: RefCell<BTreeMap<u64, Call>>,
}

/// A handle to a remote chunk, tied to the connection on which it was opened.
#[derive(Clone)]
pub struct FarChunk {
    far: Far,
    id: ChunkId,
    session: u64,
}

fn no_answer() -> StoreError {
    StoreError::Disk(DiskError::Medium("another node does not answer".into()))
}

impl Far {
    /// Creates a client for the store on node `to`. `info` is assumed until the node reports its own.
    pub fn new(env: &SimEnv, wire: &Rc<Wire>, to: NodeId, info: StoreInfo) -> Self {
        let inner = Inner {
            env: env.clone(),
            wire: Rc::clone(wire),
            info: Cell::new(info),
            chunks: RefCell::default(),
            outbox: RefCell::default(),
            session: Cell::default(),
            calls: RefCell::default(),
        };
        let far = Self(Rc::new(inner));
        env.spawn(far.clone().keep_connected(SocketAddr::new(to.ip(0), PORT)));
        far
    }

    async fn keep_connected(self, to: SocketAddr) {
        let env = &self.0.env;
        loop {
            if let Some(Ok(stream)) = within(env, env.connect(to)).await {
                let outbox = Rc::new(Outbox::default());
                talk(&stream, &outbox, |number| self.hear(number, &outbox)).await;
                self.0.outbox.take();
                let calls = std::mem::take(&mut *self.0.calls.borrow_mut());
                for (number, call) in calls {
                    // An undelivered request will never arrive. Drop it, because it may hold buffers.
                    drop(self.0.wire.asked.borrow_mut().remove(&number));
                    if let Call::Open(Some(waker)) = call {
                        waker.wake();
                    }
                }
            }
            env.sleep_until(env.now().plus(PAUSE)).await;
        }
    }

    fn hear(&self, number: u64, outbox: &Rc<Outbox>) {
        let greeting = self.0.wire.greetings.borrow_mut().remove(&number);
        if let Some((info, chunks)) = greeting {
            self.know(info, chunks);
            self.0.session.set(number);
            *self.0.outbox.borrow_mut() = Some(Rc::clone(outbox));
            return;
        }
        let call =
            self.0.calls.borrow_mut().get_mut(&number).map(|call| std::mem::replace(call, Call::Answered));
        if let Some(Call::Open(Some(waker))) = call {
            waker.wake();
        }
    }

    fn know(&self, info: StoreInfo, chunks: Vec<ChunkStat>) {
        self.0.info.set(info);
        *self.0.chunks.borrow_mut() = chunks.into_iter().map(|stat| (stat.id, stat)).collect();
    }

    pub fn is_up(&self) -> bool {
        self.0.outbox.borrow().is_some()
    }

    /// Runs a request on the remote node. Resolves to `None` if no response arrives.
    fn ask<T: 'static>(
        &self,
        begin: impl FnOnce(&Store) -> Boxed<T> + 'static,
    ) -> impl Future<Output = Option<T>> + 'static {
        let inner = Rc::clone(&self.0);
        let answer = Rc::new(RefCell::new(None));
        let outbox = inner.outbox.borrow().clone();
        let call = outbox.map(|outbox| {
            let (number, told) = (inner.wire.number(), Rc::clone(&answer));
            let begin = |store: &Store| -> Boxed<()> {
                let begun = begin(store);
                Box::pin(async move { *told.borrow_mut() = Some(begun.await) })
            };
            inner.wire.asked.borrow_mut().insert(number, Box::new(begin));
            inner.calls.borrow_mut().insert(number, Call::Open(None));
            outbox.send(number);
            (number, outbox)
        });
        async move {
            let (number, outbox) = call?;
            let answered = poll_fn(|cx| {
                let mut calls = inner.calls.borrow_mut();
                match calls.get_mut(&number) {
                    Some(Call::Open(waker)) => {
                        *waker = Some(cx.waker().clone());
                        Poll::Pending
                    }
                    other => {
                        let is_answered = other.is_some();
                        calls.remove(&number);
                        Poll::Ready(is_answered)
                    }
                }
            });
            match within(&inner.env, answered).await {
                Some(true) => answer.take(),
                Some(false) => None,
                None => {
                    outbox.end();
                    None
                }
            }
        }
    }

    /// Creates, seals or deletes a remote chunk, and updates its cached state.
    fn change(
        &self,
        id: ChunkId,
        begin: impl FnOnce(&Store) -> Boxed<Result<(), StoreError>> + 'static,
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let far = self.clone();
        let asked = self.ask(move |store| {
            let (begun, store) = (begin(store), store.clone());
            Box::pin(async move { (begun.await, store.stat(id), store.info()) })
        });
        async move {
            let (done, stat, info) = asked.await.ok_or_else(no_answer)?;
            far.0.info.set(info);
            match stat {
                Some(stat) => drop(far.0.chunks.borrow_mut().insert(id, stat)),
                None => drop(far.0.chunks.borrow_mut().remove(&id)),
            }
            done
        }
    }

    fn make(
        &self,
        id: ChunkId,
        epoch: Epoch,
        reserved: bool,
    ) -> impl Future<Output = Result<FarChunk, StoreError>> + 'static {
        let far = self.clone();
        let made = self.change(id, move |store| match reserved {
            true => Box::pin(made(store.create_reserved(id, epoch))),
            false => Box::pin(made(store.create(id, epoch))),
        });
        async move {
            made.await?;
            far.open(id).ok_or(StoreError::NotFound)
        }
    }
}

async fn made<K>(made: impl Future<Output = Result<K, StoreError>>) -> Result<(), StoreError> {
    made.await.map(drop)
}

/// Returns the output of `future`, or `None` after `PATIENCE`.
async fn within<T>(env: &SimEnv, future: impl Future<Output = T>) -> Option<T> {
    let mut late = env.sleep_until(env.now().plus(PATIENCE));
    let mut future = std::pin::pin!(future);
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(done) => Poll::Ready(Some(done)),
        Poll::Pending => Pin::new(&mut late).poll(cx).map(|()| None),
    })
    .await
}

impl Chunks for Far {
    type Chunk = FarChunk;

    fn info(&self) -> StoreInfo {
        let info = self.0.info.get();
        StoreInfo { failed: info.failed || !self.is_up(), ..info }
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<FarChunk, StoreError>> + 'static {
        self.make(id, epoch, false)
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<FarChunk, StoreError>> + 'static {
        self.make(id, epoch, true)
    }

    fn open(&self, id: ChunkId) -> Option<FarChunk> {
        self.stat(id).map(|_| FarChunk { far: self.clone(), id, session: self.0.session.get() })
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        self.0.chunks.borrow().get(&id).copied()
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        let chunks = self.0.chunks.borrow();
        let is_asked = |stat: &&ChunkStat| key.is_none_or(|key| stat.id.lane.key == key);
        chunks.values().filter(is_asked).copied().collect()
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.change(id, move |store| Box::pin(store.delete(id, epoch)))
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let far = self.clone();
        let asked = self.ask(move |store| {
            let (fenced, store) = (store.fence(key, epoch), store.clone());
            Box::pin(async move { (fenced.await, store.info(), store.list(None)) })
        });
        async move {
            let (fenced, info, chunks) = asked.await.ok_or_else(no_answer)?;
            far.know(info, chunks);
            fenced
        }
    }
}

impl Chunk for FarChunk {
    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let (id, data) = (self.id, data.to_vec());
        // After a reconnect it is unknown which earlier appends were applied.
        let is_known = self.session == self.far.0.session.get();
        let asked = is_known.then(|| {
            self.far.ask(move |store| match store.open(id) {
                Some(chunk) => Box::pin(chunk.append(epoch, offset, &data)) as Boxed<_>,
                None => Box::pin(std::future::ready(Err(StoreError::NotFound))),
            })
        });
        async move {
            match asked {
                Some(asked) => asked.await.unwrap_or_else(|| Err(no_answer())),
                None => Err(no_answer()),
            }
        }
    }

    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        let id = self.id;
        let asked = self.far.ask(move |store| match store.open(id) {
            Some(chunk) => Box::pin(chunk.read(offset, buf)) as Boxed<_>,
            None => Box::pin(std::future::ready(Err(StoreError::NotFound))),
        });
        async move { asked.await.unwrap_or_else(|| Err(no_answer())) }
    }

    fn is_failing(&self) -> bool {
        !self.far.is_up()
    }

    fn device(&self) -> Option<uuid::Uuid> {
        Some(self.far.0.info.get().device)
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let id = self.id;
        self.far.change(id, move |store| match store.open(id) {
            Some(chunk) => Box::pin(chunk.seal(epoch, seal)) as Boxed<_>,
            None => Box::pin(std::future::ready(Err(StoreError::NotFound))),
        })
    }
}
