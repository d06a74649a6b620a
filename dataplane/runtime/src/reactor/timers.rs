//! Deadlines of a reactor's tasks.

use std::collections::BTreeMap;
use std::task::Waker;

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
