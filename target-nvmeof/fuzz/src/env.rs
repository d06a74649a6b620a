//! A single-reactor, single-threaded environment. It injects no faults itself; the script controls all events
//! and their timing. Only woken tasks are polled, which exposes lost wake-ups.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn, ready};
use std::io::{IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::net::NetError;
use ashlar_env::rdma::Rdma;
use ashlar_env::{Clock, Env, Instant, Listener, Mesh, Net, ReactorId, Rng, Spawn, Stream};

/// The server's listening address, and the source address of all hosts.
pub const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4420);
/// Maximum number of polls per event. More indicates a spinning task.
const POLLS_MAX: usize = 50_000;

struct Task {
    future: Pin<Box<dyn Future<Output = ()>>>,
    woken: Arc<Woken>,
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct Inner {
    now: Cell<Instant>,
    pool: BufPool,
    tasks: RefCell<Vec<Task>>,
    spawned: RefCell<Vec<Task>>,
    timers: RefCell<BTreeMap<(Instant, u64), Waker>>,
    next_timer: Cell<u64>,
    pipes: RefCell<Vec<Rc<Pipe>>>,
    accepted: Cell<usize>,
    listener: RefCell<Option<Waker>>,
    device: OnceCell<Box<dyn Rdma>>,
}

/// The environment. Clones share the same state.
#[derive(Clone)]
pub struct ScriptEnv(Rc<Inner>);

impl ScriptEnv {
    /// Creates an empty environment with buffers for a few concurrent commands.
    #[must_use]
    pub fn new() -> Self {
        Self(Rc::new(Inner {
            now: Cell::new(Instant(1_000_000_000)),
            pool: BufPool::on_heap(PoolPlan { limits: [32, 8, 8, 4, 2] }),
            tasks: RefCell::default(),
            spawned: RefCell::default(),
            timers: RefCell::default(),
            next_timer: Cell::new(0),
            pipes: RefCell::default(),
            accepted: Cell::new(0),
            listener: RefCell::default(),
            device: OnceCell::new(),
        }))
    }

    /// Opens a connection and returns the host's end.
    #[must_use]
    pub fn open_connection(&self) -> Rc<Pipe> {
        let pipe = Rc::new(Pipe::default());
        pipe.window.set(usize::MAX);
        self.0.pipes.borrow_mut().push(Rc::clone(&pipe));
        wake(&self.0.listener);
        pipe
    }

    /// Gives the machine an RDMA device.
    ///
    /// # Panics
    /// It has one already.
    pub fn add_device(&self, device: impl Rdma + 'static) {
        assert!(self.0.device.set(Box::new(device)).is_ok());
    }

    /// Polls tasks until none is woken.
    ///
    /// # Panics
    /// If a task spins.
    pub fn settle(&self) {
        let mut polls = 0;
        let mut tasks = self.0.tasks.borrow_mut();
        loop {
            tasks.append(&mut self.0.spawned.borrow_mut());
            let before = polls;
            tasks.retain_mut(|task| {
                if !task.woken.0.swap(false, Ordering::Relaxed) {
                    return true;
                }
                polls += 1;
                let waker = Waker::from(Arc::clone(&task.woken));
                task.future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending()
            });
            assert!(polls < POLLS_MAX, "a task spins");
            if polls == before && self.0.spawned.borrow().is_empty() {
                return;
            }
        }
    }

    /// Advances the clock to `until`, firing timers in order.
    pub fn advance(&self, until: Instant) {
        loop {
            let due = self.0.timers.borrow().keys().next().copied().filter(|(at, _)| *at <= until);
            let Some((at, number)) = due else { break };
            self.0.now.set(at.max(self.0.now.get()));
            let waker = self.0.timers.borrow_mut().remove(&(at, number));
            waker.into_iter().for_each(Waker::wake);
            self.settle();
        }
        self.0.now.set(until);
        self.settle();
    }

    /// Drops all tasks, to break their reference cycle with the environment.
    pub fn close(&self) {
        let tasks = std::mem::take(&mut *self.0.tasks.borrow_mut());
        drop(tasks);
        self.0.spawned.borrow_mut().clear();
    }

    /// Returns the number of unfinished tasks.
    #[must_use]
    pub fn task_count(&self) -> usize {
        self.0.tasks.borrow().len()
    }
}

impl Default for ScriptEnv {
    fn default() -> Self {
        Self::new()
    }
}

fn wake(waker: &RefCell<Option<Waker>>) {
    if let Some(waker) = waker.borrow_mut().take() {
        waker.wake();
    }
}

impl Spawn for ScriptEnv {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let woken = Arc::new(Woken(AtomicBool::new(true)));
        self.0.spawned.borrow_mut().push(Task { future: Box::pin(task), woken });
    }
}

/// A timer that deregisters itself when dropped.
struct Sleep {
    env: ScriptEnv,
    key: (Instant, u64),
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.env.now() >= self.key.0 {
            return Poll::Ready(());
        }
        self.env.0.timers.borrow_mut().insert(self.key, cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.env.0.timers.borrow_mut().remove(&self.key);
    }
}

impl Clock for ScriptEnv {
    fn now(&self) -> Instant {
        self.0.now.get()
    }

    fn wall_ms(&self) -> u64 {
        self.0.now.get().0 / 1_000_000
    }

    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + Unpin + 'static {
        let number = self.0.next_timer.get();
        self.0.next_timer.set(number + 1);
        Sleep { env: self.clone(), key: (deadline, number) }
    }
}

impl Rng for ScriptEnv {
    fn random_u64(&self) -> u64 {
        4
    }
}

impl Net for ScriptEnv {
    type Stream = PipeEnd;
    type Listener = ScriptListener;
    /// The number of the connection.
    type Accepted = usize;

    fn listen(&self, _: SocketAddr) -> Result<ScriptListener, NetError> {
        Ok(ScriptListener(self.clone()))
    }

    fn adopt(&self, accepted: usize) -> Result<PipeEnd, NetError> {
        Ok(PipeEnd(Rc::clone(&self.0.pipes.borrow()[accepted])))
    }

    fn connect(&self, _: SocketAddr) -> impl Future<Output = Result<PipeEnd, NetError>> {
        ready(Err(NetError::Reset))
    }
}

impl Env for ScriptEnv {
    fn buffers(&self) -> &BufPool {
        &self.0.pool
    }

    fn rdma(&self) -> Option<&dyn Rdma> {
        self.0.device.get().map(Box::as_ref)
    }
}

/// The listener.
pub struct ScriptListener(ScriptEnv);

impl Listener for ScriptListener {
    type Accepted = usize;

    fn local_addr(&self) -> SocketAddr {
        ADDRESS
    }

    fn accept(&self) -> impl Future<Output = Result<(usize, SocketAddr), NetError>> {
        poll_fn(|cx| {
            let Inner { pipes, accepted, listener, .. } = &*self.0.0;
            if accepted.get() == pipes.borrow().len() {
                *listener.borrow_mut() = Some(cx.waker().clone());
                return Poll::Pending;
            }
            accepted.set(accepted.get() + 1);
            Poll::Ready(Ok((accepted.get() - 1, ADDRESS)))
        })
    }
}

/// The host's end of a connection.
#[derive(Default)]
pub struct Pipe {
    to_server: RefCell<VecDeque<u8>>,
    to_host: RefCell<Vec<u8>>,
    /// Maximum number of bytes per receive call of the server; 0 for no limit.
    pub piece: Cell<usize>,
    /// Bytes the server may still send.
    pub window: Cell<usize>,
    finished: Cell<bool>,
    broken: Cell<bool>,
    closed: Cell<bool>,
    receiver: RefCell<Option<Waker>>,
    sender: RefCell<Option<Waker>>,
    /// The largest buffer space, in bytes, that the server has passed to one receive call.
    pub recv_capacity_max: Cell<usize>,
}

impl Pipe {
    /// Sends bytes to the server.
    pub fn send(&self, bytes: &[u8]) {
        if !self.finished.get() {
            self.to_server.borrow_mut().extend(bytes);
            wake(&self.receiver);
        }
    }

    /// Takes the bytes that the server has sent.
    pub fn take(&self) -> Vec<u8> {
        std::mem::take(&mut self.to_host.borrow_mut())
    }

    /// Opens the host's receive window by `bytes`.
    pub fn open(&self, bytes: usize) {
        self.window.set(self.window.get().saturating_add(bytes));
        wake(&self.sender);
    }

    /// Closes the host's sending direction (FIN).
    pub fn finish(&self) {
        self.finished.set(true);
        wake(&self.receiver);
    }

    /// Resets the connection (RST).
    pub fn reset(&self) {
        self.broken.set(true);
        wake(&self.receiver);
        wake(&self.sender);
    }

    /// Returns true if the server has closed or dropped the connection.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.closed.get()
    }
}

/// The server's end of a connection.
pub struct PipeEnd(Rc<Pipe>);

impl Drop for PipeEnd {
    fn drop(&mut self) {
        self.0.closed.set(true);
    }
}

impl Stream for PipeEnd {
    fn peer_addr(&self) -> SocketAddr {
        ADDRESS
    }

    fn local_addr(&self) -> SocketAddr {
        ADDRESS
    }

    fn poll_recv(&self, cx: &mut Context<'_>, bufs: &mut [IoSliceMut<'_>]) -> Poll<Result<usize, NetError>> {
        let pipe = &*self.0;
        if pipe.broken.get() || pipe.closed.get() {
            return Poll::Ready(Err(NetError::Reset));
        }
        let capacity: usize = bufs.iter().map(|buf| buf.len()).sum();
        pipe.recv_capacity_max.set(pipe.recv_capacity_max.get().max(capacity));
        let mut bytes = pipe.to_server.borrow_mut();
        if bytes.is_empty() && !pipe.finished.get() && capacity > 0 {
            *pipe.receiver.borrow_mut() = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let limit = if pipe.piece.get() == 0 { usize::MAX } else { pipe.piece.get() };
        let mut taken = 0;
        for buf in bufs {
            let len = buf.len().min(bytes.len()).min(limit - taken);
            for (to, from) in buf.iter_mut().zip(bytes.drain(..len)) {
                *to = from;
            }
            taken += len;
        }
        Poll::Ready(Ok(taken))
    }

    fn poll_send(&self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<Result<usize, NetError>> {
        let pipe = &*self.0;
        if pipe.broken.get() || pipe.closed.get() {
            return Poll::Ready(Err(NetError::Reset));
        }
        let mut sent = 0;
        let mut bytes = pipe.to_host.borrow_mut();
        // Do not count the host's buffer as server memory.
        allocation_counter::opt_out(|| {
            for buf in bufs {
                let len = buf.len().min(pipe.window.get() - sent);
                bytes.extend_from_slice(&buf[..len]);
                sent += len;
            }
        });
        if sent == 0 && bufs.iter().any(|buf| !buf.is_empty()) {
            *pipe.sender.borrow_mut() = Some(cx.waker().clone());
            return Poll::Pending;
        }
        if pipe.window.get() != usize::MAX {
            pipe.window.set(pipe.window.get() - sent);
        }
        Poll::Ready(Ok(sent))
    }

    fn shutdown(&self) {
        self.0.closed.set(true);
    }
}

/// The mesh of a single-reactor node. It is never used to send.
#[derive(Clone)]
pub struct SingleReactorMesh;

impl SingleReactorMesh {
    /// The only reactor.
    pub const REACTOR: ReactorId = ReactorId(0);
}

impl<M: Send + 'static> Mesh<M> for SingleReactorMesh {
    fn local_id(&self) -> ReactorId {
        Self::REACTOR
    }

    fn reactors(&self) -> u16 {
        1
    }

    fn try_send(&self, _: ReactorId, message: M) -> Result<(), M> {
        Err(message)
    }

    fn poll_capacity(&self, _: &mut Context<'_>, _: ReactorId) -> Poll<()> {
        Poll::Pending
    }

    fn poll_recv(&self, _: &mut Context<'_>) -> Poll<(ReactorId, M)> {
        Poll::Pending
    }
}
