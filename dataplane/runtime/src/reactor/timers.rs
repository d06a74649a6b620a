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

    /// Replaces a timer's waker. Returns false if the timer has fired.
    pub(crate) fn update(&mut self, deadline_ns: u64, timer_id: u64, waker: &Waker) -> bool {
        self.waiting.get_mut(&(deadline_ns, timer_id)).map(|old| old.clone_from(waker)).is_some()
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

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(timers.update(30, late, Waker::noop()));
        assert!(timers.remove(30, late).is_some());
        assert!(!timers.update(30, late, Waker::noop()));
        assert_eq!(timers.next_ns(), None);
    }
}
