//! A single-reactor environment that does no background work and does not allocate, for tests that count the
//! allocations of the code under test. Tasks are polled round-robin, and the clock never advances.

mod disk;
mod net;

use std::cell::{Cell, RefCell};
use std::future::{Future, pending, ready};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::net::NetError;
use ashlar_env::{Clock, Env, Instant, Net, Rng, Spawn};

pub use disk::NoAllocDisk;
pub use net::{ADDRESS, NoAllocListener, Pipe, PipeEnd, SingleReactorMesh};

type Task = Pin<Box<dyn Future<Output = ()>>>;

struct World {
    pool: BufPool,
    tasks: RefCell<Vec<Task>>,
    spawned: RefCell<Vec<Task>>,
    pipes: RefCell<Vec<Rc<Pipe>>>,
    accepted: Cell<usize>,
}

/// The allocation-free environment. Clones share it.
#[derive(Clone)]
pub struct NoAllocEnv(Rc<World>);

impl NoAllocEnv {
    /// Creates an environment without tasks, with buffers for a few hundred concurrent operations.
    #[must_use]
    pub fn new() -> Self {
        Self(Rc::new(World {
            pool: BufPool::on_heap(PoolPlan { limits: [256, 64, 64, 64, 8] }),
            tasks: RefCell::default(),
            spawned: RefCell::default(),
            pipes: RefCell::default(),
            accepted: Cell::new(0),
        }))
    }

    /// Opens a connection and returns the host's end.
    #[must_use]
    pub fn open_pipe(&self) -> Rc<Pipe> {
        let pipe = Rc::new(Pipe::new());
        self.0.pipes.borrow_mut().push(Rc::clone(&pipe));
        pipe
    }

    /// Accepts the next pending connection and returns its index.
    fn accept(&self) -> Option<usize> {
        let next = self.0.accepted.get();
        if next == self.0.pipes.borrow().len() {
            return None;
        }
        self.0.accepted.set(next + 1);
        Some(next)
    }

    /// Polls every task once.
    pub fn poll_tasks(&self) {
        let mut tasks = self.0.tasks.borrow_mut();
        tasks.append(&mut self.0.spawned.borrow_mut());
        let mut cx = Context::from_waker(Waker::noop());
        tasks.retain_mut(|task| task.as_mut().poll(&mut cx).is_pending());
    }

    /// Polls `future` and all tasks until `future` completes.
    pub fn run<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        let mut cx = Context::from_waker(Waker::noop());
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
                return output;
            }
            self.poll_tasks();
        }
    }
}

impl Default for NoAllocEnv {
    fn default() -> Self {
        Self::new()
    }
}

impl Spawn for NoAllocEnv {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.0.spawned.borrow_mut().push(Box::pin(task));
    }
}

impl Clock for NoAllocEnv {
    fn now(&self) -> Instant {
        Instant(0)
    }

    fn wall_ms(&self) -> u64 {
        0
    }

    fn sleep_until(&self, _: Instant) -> impl Future<Output = ()> + Unpin + 'static {
        pending()
    }
}

impl Rng for NoAllocEnv {
    fn random_u64(&self) -> u64 {
        4
    }
}

impl Net for NoAllocEnv {
    type Stream = PipeEnd;
    type Listener = NoAllocListener;
    /// The index of the connection.
    type Accepted = usize;

    fn listen(&self, _: SocketAddr) -> Result<NoAllocListener, NetError> {
        Ok(NoAllocListener(self.clone()))
    }

    fn adopt(&self, accepted: usize) -> Result<PipeEnd, NetError> {
        Ok(PipeEnd(Rc::clone(&self.0.pipes.borrow()[accepted])))
    }

    fn connect(&self, _: SocketAddr) -> impl Future<Output = Result<PipeEnd, NetError>> {
        ready(Err(NetError::Reset))
    }
}

impl Env for NoAllocEnv {
    fn buffers(&self) -> &BufPool {
        &self.0.pool
    }
}
