//! A condition variable for the tasks of one reactor.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::task::{Poll, Waker};

/// The number of most recent entries that a registration searches for a duplicate. A full search would make
/// waking and re-registering a long list quadratic.
const DUPLICATE_SEARCH_MAX: usize = 16;

/// A list of tasks that wait for a condition.
///
/// * **Wake order:** [`Self::notify`] wakes all tasks, in the order in which they registered. A notification
///   without waiters is not remembered.
/// * **Fairness:** none. The first task that the reactor polls may make the condition false again.
/// * **Cancellation:** a waiting future may be dropped at any time. Its task may get one spurious wakeup.
///
/// The list retains its capacity, so the steady state allocates nothing.
#[derive(Debug, Default)]
pub struct WaitList {
    wakers: RefCell<Vec<Waker>>,
}

impl WaitList {
    /// Waits until `condition` returns true. It is evaluated on every poll, including the first. No other
    /// task runs between a true result and the return, so `condition` may claim a resource.
    pub fn wait_until(&self, mut condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            if condition() {
                return Poll::Ready(());
            }
            self.register(cx.waker());
            Poll::Pending
        })
    }

    /// Registers `waker` for the next [`Self::notify`]. For hand-written poll functions.
    pub fn register(&self, waker: &Waker) {
        let mut wakers = self.wakers.borrow_mut();
        if !wakers.iter().rev().take(DUPLICATE_SEARCH_MAX).any(|other| other.will_wake(waker)) {
            wakers.push(waker.clone());
        }
    }

    /// Wakes all registered tasks and empties the list.
    #[inline]
    pub fn notify(&self) {
        if !self.wakers.borrow().is_empty() {
            self.wake_all();
        }
    }

    fn wake_all(&self) {
        // Take the list first: a waker may run code that registers again.
        let mut woken = self.wakers.take();
        woken.drain(..).for_each(Waker::wake);
        let mut wakers = self.wakers.borrow_mut();
        if wakers.is_empty() {
            *wakers = woken;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::sync::testing::{WakeLog, poll, poll_with};

    #[test]
    fn notify_wakes_each_task_once_in_registration_order() {
        let (list, log) = (WaitList::default(), WakeLog::default());
        let wakers = [0, 1, 2].map(|number| log.waker(number));
        for number in [2, 0, 2, 1, 0] {
            list.register(&wakers[number]);
        }
        list.notify();
        assert_eq!(log.take(), [2, 0, 1]);
        list.notify();
        assert_eq!(log.take(), [0; 0]);
        assert!(list.wakers.borrow().capacity() >= 3, "the allocation is retained");
    }

    #[test]
    fn a_long_list_loses_no_task() {
        let (list, log) = (WaitList::default(), WakeLog::default());
        (0..100).for_each(|number| list.register(&log.waker(number)));
        list.notify();
        assert_eq!(log.take(), (0..100).collect::<Vec<_>>());
    }

    #[test]
    fn a_condition_can_claim_a_resource() {
        let (list, log, busy) = (WaitList::default(), WakeLog::default(), Cell::new(false));
        let claim = || Box::pin(list.wait_until(|| !busy.replace(true)));
        let (mut first, mut cancelled, mut last) = (claim(), claim(), claim());
        assert!(poll(&mut first).is_ready());
        assert!(poll_with(&mut cancelled, &log.waker(1)).is_pending());
        assert!(poll_with(&mut last, &log.waker(2)).is_pending());
        drop(cancelled);
        busy.set(false);
        list.notify();
        assert_eq!(log.take(), [1, 2], "a cancelled waiter does not consume the notification");
        assert!(poll(&mut last).is_ready() && busy.get());
    }
}
