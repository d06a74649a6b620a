//! A reactor's event sources: its epoll set and timers. One instance is shared by all its tasks.

pub(crate) mod polled;
mod random;
pub(crate) mod readiness;
mod stalls;
pub(crate) mod task;
pub(crate) mod timers;
mod yield_queue;

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use readiness::{Readiness, Registry};
use rustix::event::epoll::{Event, EventFlags};

use crate::messaging::doorbell::Doorbell;
use crate::reactor::polled::PolledSources;
use crate::reactor::random::Random;
use crate::reactor::task::{RemoteWakeups, Tasks};
use crate::reactor::timers::Timers;
use crate::reactor::yield_queue::YieldQueue;
use crate::stats::ReactorStats;
use crate::sys;
use crate::sys::epoll::{self, Epoll};

/// The epoll token of the reactor's internal descriptors. Socket tokens are smaller.
const INTERNAL_TOKEN: u64 = u64::MAX;

/// Maximum number of epoll events per loop iteration.
const EVENTS_PER_POLL: usize = 256;

/// The epoll events of an eventfd. Edge-triggered, so it need not be read: every write is a new edge.
const EVENTFD_EVENTS: EventFlags = EventFlags::IN.union(EventFlags::ET);

/// The event sources and task state of one reactor.
pub(crate) struct Reactor {
    epoll: Epoll,
    registry: RefCell<Registry>,
    events: RefCell<Vec<Event>>,
    timers: RefCell<Timers>,
    /// The earliest deadline; `u64::MAX` if there is none.
    next_timer_ns: Cell<u64>,
    now_ns: Cell<u64>,
    random: RefCell<Random>,
    pub(crate) polled: PolledSources,
    pub(crate) tasks: Tasks,
    pub(crate) yield_queue: YieldQueue,
    pub(crate) remote_wakeups: Arc<RemoteWakeups>,
    pub(crate) doorbell: Arc<Doorbell>,
    pub(crate) stats: Arc<ReactorStats>,
}

impl Reactor {
    pub(crate) fn new(doorbell: Arc<Doorbell>, stats: Arc<ReactorStats>) -> io::Result<Self> {
        let epoll = Epoll::new()?;
        epoll.add(doorbell.event(), EVENTFD_EVENTS, INTERNAL_TOKEN)?;
        Ok(Self {
            epoll,
            registry: RefCell::default(),
            events: RefCell::new(epoll::event_buffer(EVENTS_PER_POLL)),
            timers: RefCell::default(),
            next_timer_ns: Cell::new(u64::MAX),
            now_ns: Cell::new(sys::monotonic_ns()),
            random: RefCell::new(Random::new()),
            polled: PolledSources::default(),
            tasks: Tasks::default(),
            yield_queue: YieldQueue::default(),
            remote_wakeups: Arc::new(RemoteWakeups::new(Arc::clone(&doorbell))),
            doorbell,
            stats,
        })
    }

    /// Returns the cached time of this loop iteration, in nanoseconds.
    pub(crate) fn now_ns(&self) -> u64 {
        self.now_ns.get()
    }

    /// Reads the clock and updates the cached time.
    pub(crate) fn read_clock(&self) -> u64 {
        let now = sys::monotonic_ns();
        self.now_ns.set(now);
        now
    }

    pub(crate) fn random_u64(&self) -> u64 {
        self.random.borrow_mut().next_u64()
    }

    /// Makes each signal of the eventfd `event` end a sleep.
    pub(crate) fn wake_on(&self, event: impl AsFd) -> io::Result<()> {
        self.epoll.add(event, EVENTFD_EVENTS, INTERNAL_TOKEN)
    }

    // --- Sockets ---

    /// Adds a socket to the epoll set for all events, and returns its token.
    pub(crate) fn watch(&self, fd: BorrowedFd<'_>, state: Rc<Readiness>) -> io::Result<u64> {
        let token = self.registry.borrow_mut().add(state);
        let events = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        if let Err(error) = self.epoll.add(fd, events, token) {
            self.registry.borrow_mut().remove(token);
            return Err(error);
        }
        self.stats.sockets.add(1);
        Ok(token)
    }

    /// Unregisters a socket that is about to be closed.
    pub(crate) fn unwatch(&self, token: u64) {
        self.registry.borrow_mut().remove(token);
        self.stats.sockets.sub_one();
    }

    /// Removes a socket from the epoll set although it stays open. [`Self::unwatch`] must follow.
    pub(crate) fn ignore(&self, fd: BorrowedFd<'_>) -> io::Result<()> {
        self.epoll.delete(fd)
    }

    /// Polls for socket events without blocking. Returns true if there were any.
    pub(crate) fn poll_sockets(&self) -> bool {
        let mut events = self.events.borrow_mut();
        let count = self.epoll.poll(&mut events);
        self.dispatch(&events, count)
    }

    /// Sleeps in the kernel until a socket, ring or doorbell event arrives or a timer or `deadline_ns` is due.
    ///
    /// The reactor must have no runnable task, must have announced its sleep, and must have found all queues
    /// empty since then.
    pub(crate) fn sleep(&self, deadline_ns: u64) {
        let next = self.next_timer_ns.get().min(deadline_ns);
        let timeout = if next == u64::MAX { None } else { Some(next.saturating_sub(sys::monotonic_ns())) };
        self.stats.parks.add(1);
        let mut events = self.events.borrow_mut();
        // The cached time is from the start of this iteration, which did no work.
        let since = self.now_ns();
        #[cfg(feature = "loom")]
        let timeout = timeout.or_else(|| {
            self.doorbell.signal.wait();
            Some(0)
        });
        let count = self.epoll.wait(&mut events, timeout);
        // The woken tasks run before the next iteration reads the clock.
        self.read_clock();
        self.stats.asleep_ns.add(self.now_ns().saturating_sub(since));
        self.dispatch(&events, count);
    }

    /// Dispatches epoll events to their sockets. Returns true if there were any. Internal events count too:
    /// consuming one removes the edge that would end a sleep, so a controller that completed a command since
    /// its last poll must be polled again first.
    fn dispatch(&self, events: &[Event], count: io::Result<usize>) -> bool {
        let events = match count {
            Ok(0) => return false,
            Ok(count) => &events[..count],
            Err(error) => panic!("epoll failed on a reactor: {error}"),
        };
        self.stats.socket_events.add(events.len() as u64);
        let registry = self.registry.borrow();
        let mut did_work = false;
        for &Event { flags, data } in events {
            let token = data.u64();
            if let Some(state) = registry.get(token) {
                state.on_events(flags);
                did_work = true;
            }
            did_work |= token == INTERNAL_TOKEN;
        }
        did_work
    }

    // --- Timers ---

    pub(crate) fn add_timer(&self, deadline_ns: u64, waker: Waker) -> u64 {
        self.next_timer_ns.set(self.next_timer_ns.get().min(deadline_ns));
        self.timers.borrow_mut().add(deadline_ns, waker)
    }

    /// Cancels a timer. If it was the earliest, its deadline still causes one spurious wakeup.
    pub(crate) fn remove_timer(&self, deadline_ns: u64, timer_id: u64) {
        let waker = self.timers.borrow_mut().remove(deadline_ns, timer_id);
        // Dropping a waker may drop a task, which may re-enter this function.
        drop(waker);
    }

    /// Wakes the tasks whose deadline has passed. Returns true if there were any.
    pub(crate) fn fire_timers(&self) -> bool {
        let now = self.now_ns.get();
        if self.next_timer_ns.get() > now {
            return false;
        }
        let mut did_work = false;
        loop {
            let Some(waker) = self.timers.borrow_mut().pop_due(now) else { break };
            waker.wake();
            did_work = true;
        }
        self.next_timer_ns.set(self.timers.borrow().next_ns().unwrap_or(u64::MAX));
        did_work
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumed_internal_event_counts_as_work() {
        let (doorbell, stats) = (Arc::new(Doorbell::new().unwrap()), Arc::default());
        let reactor = Reactor::new(doorbell, stats).unwrap();
        assert!(!reactor.poll_sockets());
        // A controller completes a command just after it was polled.
        let interrupt = sys::eventfd().unwrap();
        reactor.epoll.add(&interrupt, EVENTFD_EVENTS, INTERNAL_TOKEN).unwrap();
        sys::signal_eventfd(interrupt.as_fd());
        assert!(reactor.poll_sockets(), "the interrupt counts as work");
        assert!(!reactor.poll_sockets());
    }
}
