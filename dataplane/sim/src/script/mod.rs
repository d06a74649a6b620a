//! A single-reactor environment that a test steps by hand, from synchronous code.
//!
//! [`crate::Sim`] owns the schedule, injects faults and allocates for its events. Here, nothing happens unless the test
//! asks for it, so a fuzzer's input can decide every event, and allocations can be attributed to the code under test.

mod disk;
mod net;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn, ready};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::net::NetError;
use ashlar_env::rdma::Rdma;
use ashlar_env::{Clock, Env, Instant, Listener, Net, Rng, Spawn};

use crate::rng::Prng;
pub use disk::NoAllocDisk;
use net::wake;
pub use net::{ADDRESS, Pipe, PipeEnd, SingleReactorMesh};

/// The room that [`ScriptEnv::no_alloc`] reserves for each direction of a connection.
const DIRECTION_BYTES: usize = 16 << 20;
/// Maximum number of polls per event. More indicates a spinning task.
const POLLS_MAX: usize = 50_000;

struct Task {
    future: Pin<Box<dyn Future<Output = ()>>>,
    wakeup: Wakeup,
}

/// Whether a future is due to be polled. It is allocated on first use, so that a spawn costs one allocation.
#[derive(Default)]
struct Wakeup(OnceCell<Arc<Woken>>);

impl Wakeup {
    fn is_due(&self) -> bool {
        self.0.get().is_none_or(|woken| woken.0.load(Ordering::Relaxed))
    }

    fn poll<F: Future + ?Sized>(&self, future: Pin<&mut F>) -> Poll<F::Output> {
        let woken = self.0.get_or_init(Arc::default);
        woken.0.store(false, Ordering::Relaxed);
        future.poll(&mut Context::from_waker(&Waker::from(Arc::clone(woken))))
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct Inner {
    is_no_alloc: bool,
    rng: Option<RefCell<Prng>>,
    system_calls: Rc<Cell<u64>>,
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
    /// Creates an environment whose random numbers are constant, so that a recorded input can answer a challenge.
    #[must_use]
    pub fn new(pool: BufPool) -> Self {
        Self::create(pool, None, false)
    }

    /// Creates an environment whose random numbers, and so the schedule of [`Self::run`], follow from `seed`.
    #[must_use]
    pub fn seeded(seed: u64, pool: BufPool) -> Self {
        Self::create(pool, Some(Prng::new(seed)), false)
    }

    /// Creates an environment for counting allocations, with buffers for a few hundred concurrent operations. Its timers
    /// never fire, its connections are preallocated, and [`Self::run`] needs no wakers.
    #[must_use]
    pub fn no_alloc() -> Self {
        Self::create(BufPool::on_heap(PoolPlan { limits: [256, 64, 64, 64, 8] }), None, true)
    }

    fn create(pool: BufPool, rng: Option<Prng>, is_no_alloc: bool) -> Self {
        Self(Rc::new(Inner {
            is_no_alloc,
            rng: rng.map(RefCell::new),
            system_calls: Rc::default(),
            now: Cell::default(),
            pool,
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

    fn new_pipe(&self) -> Rc<Pipe> {
        Pipe::new(&self.0.system_calls, if self.0.is_no_alloc { DIRECTION_BYTES } else { 0 })
    }

    /// Opens a connection and returns the host's end.
    #[must_use]
    pub fn open_connection(&self) -> Rc<Pipe> {
        let pipe = self.new_pipe();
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

    /// Polls every task once, woken or not.
    ///
    /// # Panics
    /// Unless the environment is from [`Self::no_alloc`], because the tasks lose their wakers.
    pub fn poll_tasks(&self) {
        assert!(self.0.is_no_alloc);
        let mut tasks = self.0.tasks.borrow_mut();
        tasks.append(&mut self.0.spawned.borrow_mut());
        let mut cx = Context::from_waker(Waker::noop());
        tasks.retain_mut(|task| task.future.as_mut().poll(&mut cx).is_pending());
    }

    /// Polls `main` and the tasks until `main` completes. Each step picks a woken one at random, and the clock jumps to
    /// the next timer if there is none. With [`Self::no_alloc`], all are polled in turn instead.
    ///
    /// # Panics
    /// On a deadlock.
    pub fn run<F: Future>(&self, main: F) -> F::Output {
        let (mut main, wakeup) = (pin!(main), Wakeup::default());
        loop {
            if self.0.is_no_alloc {
                match main.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(output) => return output,
                    Poll::Pending => self.poll_tasks(),
                }
            } else if !self.poll_random_task(wakeup.is_due()) {
                if !wakeup.is_due() {
                    assert!(
                        self.fire_timer(Instant::FAR_FUTURE),
                        "deadlock: no task is woken, and no timer is set"
                    );
                } else if let Poll::Ready(output) = wakeup.poll(main.as_mut()) {
                    return output;
                }
            }
        }
    }

    /// Polls one woken task. Returns false if there is none, or if the caller competes and has won the turn.
    fn poll_random_task(&self, caller_competes: bool) -> bool {
        let mut tasks = self.0.tasks.borrow_mut();
        tasks.append(&mut self.0.spawned.borrow_mut());
        let mut due = (0..tasks.len()).filter(|at| tasks[*at].wakeup.is_due());
        let pick = self.random_below(due.clone().count() as u64 + u64::from(caller_competes));
        let Some(at) = due.nth(pick as usize) else { return false };
        let Task { future, wakeup } = &mut tasks[at];
        if wakeup.poll(future.as_mut()).is_ready() {
            drop(tasks.swap_remove(at));
        }
        true
    }

    /// Polls tasks until none is woken. Only woken tasks are polled, which exposes lost wake-ups.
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
                if !task.wakeup.is_due() {
                    return true;
                }
                polls += 1;
                task.wakeup.poll(task.future.as_mut()).is_pending()
            });
            assert!(polls < POLLS_MAX, "a task spins");
            if polls == before && self.0.spawned.borrow().is_empty() {
                return;
            }
        }
    }

    /// Advances the clock to the next timer and fires it. Returns false if none is due by `until`.
    fn fire_timer(&self, until: Instant) -> bool {
        let mut timers = self.0.timers.borrow_mut();
        let Some(timer) = timers.first_entry().filter(|timer| timer.key().0 <= until) else { return false };
        self.0.now.set(timer.key().0.max(self.now()));
        timer.remove().wake();
        true
    }

    /// Advances the clock to `until`, firing timers in order.
    pub fn advance(&self, until: Instant) {
        while self.fire_timer(until) {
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

    /// Returns the number of timers created so far. Each would cost a reactor an allocation.
    #[must_use]
    pub fn timer_count(&self) -> u64 {
        self.0.next_timer.get()
    }

    /// Returns the number of sends, and of receives that returned data, on all connections so far.
    #[must_use]
    pub fn system_calls(&self) -> u64 {
        self.0.system_calls.get()
    }

    /// Returns the memory that holds the output which hosts have not taken yet.
    #[must_use]
    pub fn host_memory_bytes(&self) -> usize {
        self.0.pipes.borrow().iter().map(|pipe| pipe.to_host.borrow().capacity()).sum()
    }
}

impl Spawn for ScriptEnv {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.0.spawned.borrow_mut().push(Task { future: Box::pin(task), wakeup: Wakeup::default() });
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
        if self.env.0.is_no_alloc {
            return Poll::Pending;
        }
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
        self.0.rng.as_ref().map_or(4, |rng| rng.borrow_mut().next_u64())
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

    /// Connects to this environment's own listener. Only data passes between the two ends; a close does not.
    fn connect(&self, _: SocketAddr) -> impl Future<Output = Result<PipeEnd, NetError>> {
        let (near, far) = (self.new_pipe(), self.open_connection());
        near.peer.replace(Rc::downgrade(&far));
        far.peer.replace(Rc::downgrade(&near));
        ready(Ok(PipeEnd(near)))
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
