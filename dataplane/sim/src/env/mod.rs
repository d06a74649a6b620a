//! The environment that the tasks of a simulated reactor receive: handles to the [world](crate::world).

pub(crate) mod connect;
pub(crate) mod disk;
pub(crate) mod ipc;
pub(crate) mod listen;
pub(crate) mod mesh;
pub mod rdma;
pub(crate) mod stream;

use std::cell::RefCell;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::{BufPool, Clock, Env, Instant, Net, Rng, Spawn};
use disk::SimDisk;
use listen::{SimAccepted, SimListener};
use stream::SimStream;

use crate::event::Kind;
use crate::marks::Marks;
use crate::rng::Prng;
use crate::world::disk::DiskId;
use crate::world::node::{NodeId, Reactor};
use crate::world::{Due, DueKey, World};

/// The wall-clock time at which every simulation begins, in milliseconds since 1970: 2026-01-01 00:00 UTC.
const WALL_START_MS: u64 = 1_767_225_600_000;

/// The environment of one reactor in one incarnation of a node. Clones share it.
#[derive(Clone)]
pub struct SimEnv {
    inner: Rc<Reactor>,
}

impl SimEnv {
    /// Returns the shared environment of `reactor` in the current incarnation of `node`.
    pub(crate) fn for_reactor(world: &Rc<World>, node: NodeId, reactor: u16) -> Self {
        let mut nodes = world.nodes.borrow_mut();
        let node_state = nodes.get_mut(node);
        assert!(node_state.alive, "node {} is down", node_state.name);
        assert!(
            reactor < node_state.reactors,
            "node {} has {} reactors",
            node_state.name,
            node_state.reactors
        );
        if let Some(inner) = node_state.started.iter().find(|it| it.reactor == reactor) {
            return Self { inner: Rc::clone(inner) };
        }
        let number = u64::from(node.0) << 32 | u64::from(reactor);
        let label = format!("reactor {}", node_state.incarnation);
        let env = Self {
            inner: Rc::new(Reactor {
                world: Rc::clone(world),
                node,
                reactor,
                incarnation: node_state.incarnation,
                pool: BufPool::on_heap(world.profile.pool),
                rng: RefCell::new(Prng::split(world.seed, &label, number)),
                keys: RefCell::new(Prng::split(world.seed, &format!("keys of {label}"), number)),
            }),
        };
        node_state.started.push(Rc::clone(&env.inner));
        env
    }

    pub(crate) fn world(&self) -> &Rc<World> {
        &self.inner.world
    }

    /// Returns the node's ID.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.inner.node
    }

    /// Returns the reactor's index within the node.
    #[must_use]
    pub fn reactor(&self) -> u16 {
        self.inner.reactor
    }

    pub(crate) fn incarnation(&self) -> u32 {
        self.inner.incarnation
    }

    /// Returns true if the node has not crashed since this environment was created.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.inner.world.nodes.borrow().is_alive(self.inner.node, self.inner.incarnation)
    }

    /// Returns the run's coverage marks, for [`sometimes!`](crate::sometimes).
    #[must_use]
    pub fn marks(&self) -> &Marks {
        &self.inner.world.marks
    }

    /// Fails the run with `check`, unless it has already failed. The task continues until its next await.
    pub fn fail(&self, check: &str, message: impl Into<String>) {
        self.inner.world.fail(check, message.into());
    }

    /// Records three test-defined numbers in the event log.
    pub fn note(&self, a: u64, b: u64, c: u64) {
        self.inner.world.log(Kind::Note, a, b, c);
    }

    /// Returns the true virtual time, which is the same on all nodes regardless of their clocks. For checkers
    /// and test harnesses only, never for the code under test.
    #[must_use]
    pub fn true_time(&self) -> Instant {
        Instant(self.inner.world.now.get())
    }

    /// Opens a disk on this node. A failure latched by an earlier handle is cleared, unless the medium itself
    /// has failed.
    #[must_use]
    pub fn open_disk(&self, disk: DiskId) -> SimDisk {
        SimDisk::open(self, disk)
    }
}

impl Clock for SimEnv {
    fn now(&self) -> Instant {
        let world = &self.inner.world;
        Instant(world.nodes.borrow().get(self.inner.node).clock_at(world.now.get()))
    }

    fn wall_ms(&self) -> u64 {
        WALL_START_MS + self.inner.world.now.get() / 1_000_000
    }

    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + Unpin + 'static {
        Sleep { env: self.clone(), deadline, armed: None }
    }
}

impl Rng for SimEnv {
    fn random_u64(&self) -> u64 {
        self.inner.rng.borrow_mut().next_u64()
    }

    fn fill_key(&self, key: &mut [u8]) {
        let mut keys = self.inner.keys.borrow_mut();
        key.fill_with(|| keys.next_u64() as u8);
    }
}

impl Spawn for SimEnv {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        if self.is_alive() {
            self.inner.world.spawn(self.inner.node, self.inner.reactor, false, Box::pin(task));
        }
    }
}

impl Net for SimEnv {
    type Stream = SimStream;
    type Listener = SimListener;
    type Accepted = SimAccepted;

    fn listen(&self, address: SocketAddr) -> Result<SimListener, ashlar_env::net::NetError> {
        SimListener::bind(self, address)
    }

    fn adopt(&self, accepted: SimAccepted) -> Result<SimStream, ashlar_env::net::NetError> {
        accepted.adopt(self)
    }

    fn connect(
        &self,
        address: SocketAddr,
    ) -> impl Future<Output = Result<SimStream, ashlar_env::net::NetError>> {
        connect::connect(self.clone(), address)
    }
}

impl Env for SimEnv {
    fn buffers(&self) -> &BufPool {
        &self.inner.pool
    }

    fn rdma(&self) -> Option<&dyn ashlar_env::rdma::Rdma> {
        Some(self)
    }
}

struct Sleep {
    env: SimEnv,
    deadline: Instant,
    armed: Option<DueKey>,
}

impl Sleep {
    fn disarm(&mut self) {
        if let Some(key) = self.armed.take() {
            self.env.inner.world.cancel(key);
        }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.disarm();
        if self.env.now() >= self.deadline {
            return Poll::Ready(());
        }
        if self.deadline == Instant::FAR_FUTURE || !self.env.is_alive() {
            return Poll::Pending;
        }
        let world = Rc::clone(&self.env.inner.world);
        let at = world.nodes.borrow().get(self.env.inner.node).true_time_of(self.deadline.0);
        // Timers fire up to 60 us late, as measured on Linux.
        let jitter_ns = self.env.inner.rng.borrow_mut().below(60_000);
        self.armed = Some(world.at(at.saturating_add(jitter_ns), Due::Wake(cx.waker().clone())));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.disarm();
    }
}
