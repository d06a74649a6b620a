//! The environment of one reactor, as the traits of `ashlar-env`.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;

use ashlar_env::buf::PoolPlan;
use ashlar_env::{BufPool, Clock, Env, Instant, ReactorId, Rng, Spawn};

use crate::reactor::Reactor;
use crate::reactor::task;
use crate::stats::ReactorStats;

/// The environment handed to a reactor's tasks. Cloning increments a reference count.
#[derive(Clone)]
pub struct ReactorEnv {
    inner: Rc<Inner>,
}

struct Inner {
    id: ReactorId,
    reactor: Rc<Reactor>,
    buffers: BufPool,
    /// Supplies the memory of the node's internal pools.
    internal_buffers: BufPool,
    socket_buffer_bytes: Option<u32>,
}

impl ReactorEnv {
    pub(crate) fn new(
        id: ReactorId,
        reactor: Rc<Reactor>,
        buffers: BufPool,
        internal_buffers: BufPool,
        socket_buffer_bytes: Option<u32>,
    ) -> Self {
        Self { inner: Rc::new(Inner { id, reactor, buffers, internal_buffers, socket_buffer_bytes }) }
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

/// Sleeps until `deadline_ns` on the monotonic clock.
pub(crate) fn sleep_until(
    reactor: &Rc<Reactor>,
    deadline_ns: u64,
) -> impl Future<Output = ()> + Unpin + use<> {
    Sleep { reactor: Rc::clone(reactor), deadline_ns, timer_id: None }
}

struct Sleep {
    reactor: Rc<Reactor>,
    deadline_ns: u64,
    /// The timer's id, once it is registered.
    timer_id: Option<u64>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = self.deadline_ns;
        if self.reactor.now_ns() >= deadline {
            return Poll::Ready(());
        }
        let updated =
            self.timer_id.is_some_and(|timer_id| self.reactor.update_timer(deadline, timer_id, cx.waker()));
        if !updated {
            self.timer_id = Some(self.reactor.add_timer(deadline, cx.waker().clone()));
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer_id) = self.timer_id {
            self.reactor.remove_timer(self.deadline_ns, timer_id);
        }
    }
}
