//! Deadlines of a reactor's tasks.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::Reactor;

/// The deadlines that tasks wait for, soonest first.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    /// Ordered by deadline in nanoseconds, then by creation.
    waiting: BTreeMap<(u64, u64), Waker>,
    last_id: u64,
}

impl Timers {
    /// Adds a timer and returns its id.
    pub(crate) fn add(&mut self, deadline_ns: u64, waker: Waker) -> u64 {
        self.last_id += 1;
        self.waiting.insert((deadline_ns, self.last_id), waker);
        self.last_id
    }

    /// Cancels a timer.
    pub(crate) fn remove(&mut self, deadline_ns: u64, timer_id: u64) -> Option<Waker> {
        self.waiting.remove(&(deadline_ns, timer_id))
    }

    /// Returns the earliest deadline.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.waiting.first_key_value().map(|((deadline, _), _)| *deadline)
    }

    /// Removes the earliest timer and returns its waker, if it is due.
    pub(crate) fn pop_due(&mut self, now_ns: u64) -> Option<Waker> {
        let entry = self.waiting.first_entry()?;
        if entry.key().0 > now_ns { None } else { Some(entry.remove()) }
    }
}

/// Sleeps until `deadline_ns` on the monotonic clock.
pub(crate) fn sleep_until(
    reactor: &Rc<Reactor>,
    deadline_ns: u64,
) -> impl Future<Output = ()> + Unpin + use<> {
    Sleep { reactor: Rc::clone(reactor), deadline_ns, timer: None }
}

struct Sleep {
    reactor: Rc<Reactor>,
    deadline_ns: u64,
    /// The timer's id and its waker, once it is registered.
    timer: Option<(u64, Waker)>,
}

impl Sleep {
    fn cancel(&mut self) {
        if let Some((timer_id, _)) = self.timer.take() {
            self.reactor.remove_timer(self.deadline_ns, timer_id);
        }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = self.deadline_ns;
        if self.reactor.now_ns() >= deadline {
            return Poll::Ready(());
        }
        // A connection polls its timers with every message, and they cannot have fired before their deadline.
        if !self.timer.as_ref().is_some_and(|(_, waker)| waker.will_wake(cx.waker())) {
            self.cancel();
            self.timer = Some((self.reactor.add_timer(deadline, cx.waker().clone()), cx.waker().clone()));
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.cancel();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use super::*;
    use crate::messaging::doorbell::Doorbell;

    #[test]
    fn only_expired_timers_fire_in_deadline_order() {
        let mut timers = Timers::default();
        let late = timers.add(30, Waker::noop().clone());
        timers.add(10, Waker::noop().clone());
        timers.add(10, Waker::noop().clone());
        assert_eq!(timers.next_ns(), Some(10));
        assert!(timers.pop_due(9).is_none());
        assert!(timers.pop_due(10).is_some());
        assert!(timers.pop_due(29).is_some());
        assert!(timers.pop_due(29).is_none());
        assert!(timers.remove(30, late).is_some());
        assert_eq!(timers.next_ns(), None);
    }

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_sleep_registers_once_for_each_task_and_wakes_only_the_last() {
        let reactor = Rc::new(Reactor::new(Arc::new(Doorbell::new().unwrap()), Arc::default()).unwrap());
        let (deadline_ns, tasks) = (reactor.now_ns() + 1, [0; 2].map(|_| Arc::new(Count::default())));
        let mut sleep = sleep_until(&reactor, deadline_ns);
        for waker in tasks.clone().map(Waker::from) {
            for _ in 0..3 {
                assert!(Pin::new(&mut sleep).poll(&mut Context::from_waker(&waker)).is_pending());
            }
        }
        assert_eq!(reactor.timers.borrow().last_id, 2);
        reactor.now_ns.set(deadline_ns);
        assert!(reactor.fire_timers());
        assert_eq!(tasks.map(|task| task.0.load(Ordering::Relaxed)), [0, 1]);
    }
}
