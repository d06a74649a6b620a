//! The reactor's event loop.
//!
//! While there is work, the poller alternates with the other runnable tasks. After an idle period with no
//! runnable task, it blocks the thread in epoll. Every event source is in the epoll set (sockets, the ring's
//! eventfd, the doorbell) or sets its timeout, so any event wakes it. While kernel worker threads run its
//! I/O, it blocks immediately: they may need its core, and would otherwise wait for the next scheduler tick.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::config::Spin;
use crate::env::ReactorEnv;
use crate::inbox::Inbox;
use crate::messaging::mesh::MeshEnd;

/// Spin times below this are rounded down to 0.
const SPIN_MIN_NS: u64 = 1_000;

/// The longest time between two polls of the sockets while a spinning reactor has work, but no runnable task.
const SOCKET_INTERVAL_NS: u64 = 10_000;

/// The longest time between two polls of the sockets while a task is runnable, or the reactor is about to sleep. A
/// replicated write passes through 4 tasks between two events, and a system call after each would take as long as they do.
const BUSY_SOCKET_INTERVAL_NS: u64 = 50_000;

/// How long a stopping reactor waits for its disk operations.
const DRAIN_MAX_NS: u64 = 5_000_000_000;

/// How long to spin before sleeping, adapted to the length of recent idle periods.
#[derive(Debug)]
struct SpinPolicy {
    max_ns: u64,
    now_ns: u64,
    always: bool,
}

impl SpinPolicy {
    fn new(spin: Spin) -> Self {
        match spin {
            Spin::Always => Self { max_ns: 0, now_ns: 0, always: true },
            Spin::Adaptive(max) => {
                let max_ns = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
                Self { max_ns, now_ns: max_ns, always: false }
            }
        }
    }

    fn sleeps_after(&self, idle_ns: u64) -> bool {
        !self.always && idle_ns >= self.now_ns
    }

    /// Records a sleep after which work arrived, `idle_ns` after the last work. If the maximum spin would
    /// have caught it, restores the maximum. Otherwise the spin was wasted, and is halved.
    fn slept(&mut self, idle_ns: u64) {
        if idle_ns <= self.max_ns {
            self.now_ns = self.max_ns;
        } else {
            self.now_ns /= 2;
            if self.now_ns < SPIN_MIN_NS {
                self.now_ns = 0;
            }
        }
    }
}

/// The poller of one reactor; ends when the runtime stops.
pub(crate) struct Poller<M: Send + 'static> {
    env: ReactorEnv,
    mesh: MeshEnd<M>,
    inbox: Arc<Inbox<M>>,
    spin: SpinPolicy,
    /// The start time of the last iteration.
    iteration_ns: u64,
    /// When the last work was seen.
    last_work_ns: u64,
    /// When the sockets were last polled.
    sockets_polled_ns: u64,
    /// True if the reactor has slept since `last_work_ns`.
    slept: bool,
    /// The task poll count at the last iteration.
    seen_polls: u64,
    /// The time at which the stop was requested.
    stopping_ns: Option<u64>,
}

impl<M: Send + 'static> Poller<M> {
    /// Creates the poller for the current executor.
    pub(crate) fn new(env: ReactorEnv, mesh: MeshEnd<M>, inbox: Arc<Inbox<M>>, spin: Spin) -> Self {
        let now = env.reactor().read_clock();
        Self {
            env,
            mesh,
            inbox,
            spin: SpinPolicy::new(spin),
            iteration_ns: now,
            last_work_ns: now,
            sockets_polled_ns: now,
            slept: false,
            seen_polls: 0,
            stopping_ns: None,
        }
    }

    /// Polls the event sources. Returns true if there was work, or a task ran or is runnable.
    fn poll_sources(&mut self) -> bool {
        let reactor = self.env.reactor();
        let polls = reactor.tasks.polls();
        let mut did_work = std::mem::replace(&mut self.seen_polls, polls) != polls;
        did_work |= reactor.fire_timers();
        did_work |= self.env.disks().poll_rings();
        did_work |= self.env.disks().poll_devices();
        did_work |= reactor.polled.poll(reactor.now_ns());
        did_work |= reactor.remote_wakeups.poll();
        did_work |= self.mesh.poll();
        did_work |= self.inbox.poll(&self.env, &self.mesh);
        did_work |= reactor.tasks.runnable() > 0;
        let now = reactor.now_ns();
        // A sleep polls the sockets too.
        let interval_ns = match reactor.tasks.runnable() > 0 || self.should_sleep(now) {
            true => BUSY_SOCKET_INTERVAL_NS,
            false if did_work => SOCKET_INTERVAL_NS,
            false => 0,
        };
        if now >= self.sockets_polled_ns + interval_ns || !reactor.yield_queue.is_empty() {
            self.sockets_polled_ns = now;
            did_work |= reactor.poll_sockets();
        }
        did_work |= reactor.yield_queue.poll(reactor.tasks.runnable() > 0);
        did_work || reactor.tasks.runnable() > 0
    }

    /// Returns true if the reactor should sleep, provided that it has no work.
    fn should_sleep(&self, now_ns: u64) -> bool {
        self.spin.sleeps_after(now_ns.saturating_sub(self.last_work_ns)) || self.env.disks().has_worker_ops()
    }

    /// Accounts the time since the last iteration as busy or idle.
    fn account(&mut self, did_work: bool) {
        let reactor = self.env.reactor();
        let now = reactor.now_ns();
        let elapsed_ns = now.saturating_sub(self.iteration_ns);
        self.iteration_ns = now;
        reactor.stats.iterations.add(1);
        if did_work {
            reactor.stats.busy_ns.add(elapsed_ns);
        } else {
            reactor.stats.idle_ns.add(elapsed_ns);
        }
    }

    /// Sleeps until the next event, unless work is already pending.
    fn sleep(&mut self) {
        let reactor = self.env.reactor();
        reactor.doorbell.announce_sleep();
        let has_work = !reactor.remote_wakeups.is_empty()
            || !self.mesh.prepare_sleep()
            || self.inbox.has_work()
            || reactor.polled.arm_all()
            || !self.env.disks().prepare_rings_for_sleep();
        if !has_work {
            reactor.sleep(self.env.disks().next_device_ns());
            self.sockets_polled_ns = reactor.now_ns();
            self.slept = true;
            self.env.disks().wake_rings();
        }
        reactor.doorbell.cancel_sleep();
    }

    /// Cancels all tasks. Returns true once they are gone and their disk operations have completed, or the
    /// drain has timed out.
    fn drain(&mut self, now_ns: u64) -> bool {
        let reactor = self.env.reactor();
        if self.stopping_ns.is_none() {
            self.stopping_ns = Some(now_ns);
            reactor.tasks.cancel_all();
        }
        let running = self.env.disks().ring_ops_in_flight();
        if reactor.stats.tasks.get() == 0 && running == 0 {
            return true;
        }
        let timed_out = self.stopping_ns.is_some_and(|since| now_ns - since >= DRAIN_MAX_NS);
        if timed_out {
            tracing::error!(running, "timed out draining disk operations; stopping the reactor anyway");
        }
        timed_out
    }
}

impl<M: Send + 'static> Future for Poller<M> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let now = this.env.reactor().read_clock();
        let did_work = this.poll_sources();
        if this.inbox.stopped() && this.drain(now) {
            this.env.disks().close_devices();
            return Poll::Ready(());
        }
        // Time asleep is idle time.
        this.account(did_work && !this.slept);
        let idle_ns = now.saturating_sub(this.last_work_ns);
        if did_work {
            this.last_work_ns = now;
            if std::mem::take(&mut this.slept) {
                this.spin.slept(idle_ns);
            }
        } else if this.should_sleep(now) {
            this.sleep();
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn spin_time_adapts_to_the_event_rate() {
        let mut spin = SpinPolicy::new(Spin::Adaptive(Duration::from_micros(50)));
        assert!(!spin.sleeps_after(49_999));
        assert!(spin.sleeps_after(50_000));
        for _ in 0..8 {
            spin.slept(1_000_000);
        }
        assert!(spin.sleeps_after(0), "no spinning at 1 event per millisecond");
        spin.slept(20_000);
        assert!(!spin.sleeps_after(49_999));
        assert!(!SpinPolicy::new(Spin::Always).sleeps_after(u64::MAX));
        assert!(SpinPolicy::new(Spin::NEVER).sleeps_after(0));
    }
}
