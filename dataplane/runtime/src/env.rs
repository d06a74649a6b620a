//! The environment of one reactor, as the traits of `ashlar-env`.

use std::future::Future;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context;
use std::time::SystemTime;

use ashlar_env::buf::PoolPlan;
use ashlar_env::rdma::Rdma;
use ashlar_env::{BufPool, Clock, Env, Instant, ReactorId, Rng, Spawn};

use crate::disk::Device;
use crate::disk::open::OpenDevice;
use crate::disk::queues::{DiskQueues, RingConfig};
use crate::reactor::Reactor;
use crate::reactor::task;
use crate::reactor::timers::sleep_until;
use crate::stats::ReactorStats;

/// The environment handed to a reactor's tasks. Cloning increments a reference count.
#[derive(Clone)]
pub struct ReactorEnv {
    inner: Rc<Inner>,
}

struct Inner {
    id: ReactorId,
    reactor: Rc<Reactor>,
    disks: DiskQueues,
    buffers: BufPool,
    /// Supplies the memory of the node's internal pools.
    internal_buffers: BufPool,
    socket_buffer_bytes: Option<u32>,
}

impl ReactorEnv {
    pub(crate) fn new(
        id: ReactorId,
        reactor: Rc<Reactor>,
        ring_config: RingConfig,
        buffers: BufPool,
        internal_buffers: BufPool,
        socket_buffer_bytes: Option<u32>,
    ) -> Self {
        let disks = DiskQueues::new(Rc::clone(&reactor), ring_config);
        Self { inner: Rc::new(Inner { id, reactor, disks, buffers, internal_buffers, socket_buffer_bytes }) }
    }

    pub(crate) fn socket_buffer_bytes(&self) -> Option<u32> {
        self.inner.socket_buffer_bytes
    }

    /// Returns this reactor's id.
    #[must_use]
    pub fn id(&self) -> ReactorId {
        self.inner.id
    }

    /// Returns this reactor's statistics.
    #[must_use]
    pub fn stats(&self) -> &Arc<ReactorStats> {
        &self.inner.reactor.stats
    }

    /// Spawns `task`, whose stalls are reported under a short form of the type name `name`.
    pub(crate) fn spawn_as(&self, name: &'static str, task: std::pin::Pin<Box<dyn Future<Output = ()>>>) {
        task::spawn_boxed(&self.inner.reactor, name, task);
    }

    pub(crate) fn disks(&self) -> &DiskQueues {
        &self.inner.disks
    }

    pub(crate) fn reactor(&self) -> &Rc<Reactor> {
        &self.inner.reactor
    }
}

impl Env for ReactorEnv {
    fn buffers(&self) -> &BufPool {
        &self.inner.buffers
    }

    fn pool(&self, plan: PoolPlan) -> BufPool {
        BufPool::borrowing(plan, &self.inner.internal_buffers)
    }

    fn rdma(&self) -> Option<&dyn Rdma> {
        Some(self)
    }
}

impl Rng for ReactorEnv {
    fn random_u64(&self) -> u64 {
        self.inner.reactor.random_u64()
    }
}

impl Spawn for ReactorEnv {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        task::spawn(&self.inner.reactor, task);
    }

    fn yield_task(&self, cx: &mut Context<'_>) {
        self.inner.reactor.yield_queue.push(cx.waker());
    }
}

impl Clock for ReactorEnv {
    fn now(&self) -> Instant {
        Instant(self.inner.reactor.now_ns())
    }

    fn now_uncached(&self) -> Instant {
        Instant(self.inner.reactor.read_clock())
    }

    fn wall_ms(&self) -> u64 {
        SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + Unpin + 'static {
        sleep_until(&self.inner.reactor, deadline.0)
    }
}

impl OpenDevice {
    /// Attaches the device to the reactor of `env`. A clone may be attached to another reactor; the callers
    /// are then responsible for ordering their I/O.
    ///
    /// # Errors
    /// The kernel refuses to create the reactor's ring, or another reactor owns the controller.
    pub fn attach(self, env: &ReactorEnv) -> io::Result<Device> {
        self.attach_as(env.disks(), true)
    }

    /// Attaches the device to the reactor of `env` for reads, while another reactor owns it.
    ///
    /// # Errors
    /// The kernel refuses to create the reactor's ring, or the controller has no free I/O queue.
    pub fn attach_read_only(self, env: &ReactorEnv) -> io::Result<Device> {
        self.attach_as(env.disks(), false)
    }
}
