//! A condition variable for store operations.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::task::{Poll, Waker};

use super::carry::Carrier;

/// A list of waiting tasks. Each change wakes all of them to recheck their conditions; such changes are rare.
#[derive(Default)]
pub(crate) struct Waiters(RefCell<Vec<Waker>>);

impl Waiters {
    /// Waits until `holds` returns true. It is evaluated immediately and after every [`Self::wake`]. No other
    /// task runs between a true result and the return, so `holds` may claim a resource. While waiting,
    /// `carrier` polls the operations in flight.
    pub fn until(&self, carrier: &Carrier, mut holds: impl FnMut() -> bool) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            if holds() {
                return Poll::Ready(());
            }
            carrier.adopt_all();
            let mut waiting = self.0.borrow_mut();
            if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
    }

    /// Wakes all waiting tasks.
    pub fn wake(&self) {
        let waiting = std::mem::take(&mut *self.0.borrow_mut());
        for waker in waiting {
            waker.wake();
        }
    }
}
