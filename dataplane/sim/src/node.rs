//! Nodes, their reactors, and the environment that each reactor's tasks receive.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::{BufPool, Clock, Env, Instant, Net, Rng, Spawn};

use crate::disk::{DiskId, SimDisk};
use crate::event::Kind;
use crate::marks::Marks;
use crate::net::{SimAccepted, SimListener, SimStream};
use crate::rng::Prng;
use crate::world::{Due, DueKey, TaskId, World};

/// The wall-clock time at which every simulation begins, in milliseconds since 1970: 2026-01-01 00:00 UTC.
const WALL_START_MS: u64 = 1_767_225_600_000;

/// The zero-based index of a simulated node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u16);

impl NodeId {
    /// Returns the node's address on network `path`. A node has one on each of 256 networks.
    #[must_use]
    pub fn ip(self, path: u8) -> IpAddr {
        let [high, low] = self.0.to_be_bytes();
        IpAddr::V4(Ipv4Addr::new(10, path, high, low))
    }

    /// Returns the node and network that `ip` belongs to. A loopback address belongs to `here`.
    pub(crate) fn from_ip(ip: IpAddr, here: Self) -> Option<(Self, u8)> {
        match ip {
            IpAddr::V4(v4) if v4.is_loopback() => Some((here, 0)),
            IpAddr::V4(v4) => match v4.octets() {
                [10, path, high, low] => Some((Self(u16::from_be_bytes([high, low])), path)),
                _ => None,
            },
            IpAddr::V6(v6) => v6.is_loopback().then_some((here, 0)),
        }
    }
}

pub(crate) struct Node {
    pub name: String,
    pub reactors: u16,
    pub alive: bool,
    /// Incremented by every crash, which invalidates everything from earlier incarnations.
    pub incarnation: u32,
    /// The end of the current pause, in nanoseconds.
    pub paused_until: u64,
    /// The reactors that run no task.
    pub hung_reactors: BTreeSet<u16>,
    /// Tasks that became runnable during the pause, or on a hung reactor.
    pub held: Vec<TaskId>,
    /// The node's clock at the start of the simulation, in nanoseconds. `clock_ppm` is its drift.
    clock_start: u64,
    clock_ppm: i64,
    /// The latest period in which the clock stands still, in nanoseconds of true time.
    frozen: Range<u64>,
    /// The total length of all earlier such periods.
    frozen_before_ns: u64,
    envs: Vec<SimEnv>,
}

#[derive(Default)]
pub(crate) struct Nodes {
    pub all: Vec<Node>,
}

impl Nodes {
    pub fn add(&mut self, name: &str, reactors: u16, world: &World) -> NodeId {
        let id = NodeId(u16::try_from(self.all.len()).expect("fewer than 65536 nodes"));
        let mut rng = Prng::split(world.seed, "node clock", u64::from(id.0));
        let drift = u64::from(world.profile.schedule.clock_drift_ppm_max);
        let clock_ppm = rng.below(2 * drift + 1) as i64 - drift as i64;
        self.all.push(Node {
            name: name.to_owned(),
            reactors,
            alive: true,
            incarnation: 0,
            paused_until: 0,
            hung_reactors: BTreeSet::new(),
            held: Vec::new(),
            clock_start: rng.below(1 << 40),
            clock_ppm,
            frozen: 0..0,
            frozen_before_ns: 0,
            envs: Vec::new(),
        });
        id
    }

    pub fn get(&self, id: NodeId) -> &Node {
        &self.all[usize::from(id.0)]
    }

    pub fn get_mut(&mut self, id: NodeId) -> &mut Node {
        &mut self.all[usize::from(id.0)]
    }

    pub fn is_alive(&self, id: NodeId, incarnation: u32) -> bool {
        self.all.get(usize::from(id.0)).is_some_and(|n| n.alive && n.incarnation == incarnation)
    }

    pub fn kill(&mut self, id: NodeId) -> u32 {
        let node = self.get_mut(id);
        node.alive = false;
        node.incarnation += 1;
        node.hung_reactors.clear();
        node.held.clear();
        node.envs.clear();
        node.incarnation
    }

    pub fn kill_all(&mut self) {
        for node in 0..self.all.len() {
            self.kill(NodeId(node as u16));
        }
    }
}

impl Node {
    /// Returns true if `reactor` runs no task at true time `ns`.
    pub fn is_suspended(&self, reactor: u16, ns: u64) -> bool {
        self.paused_until > ns || self.hung_reactors.contains(&reactor)
    }

    /// Advances the clock by `ns` nanoseconds.
    pub fn jump(&mut self, ns: u64) {
        self.clock_start = self.clock_start.saturating_add(ns);
    }

    /// Stops the clock for `period` of true time, which begins now.
    pub fn freeze(&mut self, period: Range<u64>) {
        self.frozen_before_ns = self.frozen_ns_at(period.start);
        self.frozen = period.start..period.end.max(self.frozen.end);
    }

    /// Returns for how long the clock has stood still at true time `ns`.
    fn frozen_ns_at(&self, ns: u64) -> u64 {
        self.frozen_before_ns + ns.min(self.frozen.end).saturating_sub(self.frozen.start)
    }

    /// Returns the node's clock reading at true time `ns`.
    fn clock_at(&self, ns: u64) -> u64 {
        let ns = ns - self.frozen_ns_at(ns);
        let gained = i128::from(ns) * i128::from(self.clock_ppm) / 1_000_000;
        self.clock_start.saturating_add((i128::from(ns) + gained) as u64)
    }

    /// Returns a true time at which the node's clock reads at least `clock`.
    fn true_time_of(&self, clock: u64) -> u64 {
        let passed = i128::from(clock.saturating_sub(self.clock_start));
        let running_ns = (passed * 1_000_000 / (1_000_000 + i128::from(self.clock_ppm)) + 2) as u64;
        running_ns.saturating_add(self.frozen_ns_at(u64::MAX))
    }
}

/// The environment of one reactor in one incarnation of a node. Clones share it.
#[derive(Clone)]
pub struct SimEnv {
    inner: Rc<EnvInner>,
}

struct EnvInner {
    world: Rc<World>,
    node: NodeId,
    reactor: u16,
    incarnation: u32,
    pool: BufPool,
    rng: RefCell<Prng>,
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
        if let Some(env) = node_state.envs.iter().find(|env| env.inner.reactor == reactor) {
            return env.clone();
        }
        let number = u64::from(node.0) << 32 | u64::from(reactor);
        let label = format!("reactor {}", node_state.incarnation);
        let env = Self {
            inner: Rc::new(EnvInner {
                world: Rc::clone(world),
                node,
                reactor,
                incarnation: node_state.incarnation,
                pool: BufPool::on_heap(world.profile.pool),
                rng: RefCell::new(Prng::split(world.seed, &label, number)),
            }),
        };
        node_state.envs.push(env.clone());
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

impl Rng for SimEnv {
    fn random_u64(&self) -> u64 {
        self.inner.rng.borrow_mut().next_u64()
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
        crate::net::connect(self.clone(), address)
    }
}

impl Env for SimEnv {
    fn buffers(&self) -> &BufPool {
        &self.inner.pool
    }
}
