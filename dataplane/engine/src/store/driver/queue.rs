//! Ordered execution of the requests of other reactors.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::task::{Poll, Waker};

use ashlar_env::slots::Slots;

/// Maximum number of requests started before yielding to other tasks.
const BATCH_MAX: usize = 128;

/// Requests that start in arrival order, and then run concurrently. Their senders must bound their number.
pub(super) struct RequestQueue<T> {
    requests: RefCell<VecDeque<T>>,
    is_closed: Cell<bool>,
    /// Wakes the task in [`Self::run`].
    waker: Cell<Option<Waker>>,
}

impl<T> Default for RequestQueue<T> {
    fn default() -> Self {
        Self { requests: RefCell::default(), is_closed: Cell::new(false), waker: Cell::default() }
    }
}

impl<T> RequestQueue<T> {
    /// Queues `request`.
    pub fn push(&self, request: T) {
        self.requests.borrow_mut().push_back(request);
        self.wake();
    }

    /// Lets [`Self::run`] return once all requests have completed.
    pub fn close(&self) {
        self.is_closed.set(true);
        self.wake();
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Runs `execute` for each request, at most `in_flight_max` at once. Each future is polled for the first
    /// time before the next is created.
    pub async fn run<F: Future<Output = ()>>(&self, in_flight_max: usize, execute: impl Fn(T) -> F) {
        let mut in_flight = Slots::new(in_flight_max);
        poll_fn(|cx| {
            self.waker.set(Some(cx.waker().clone()));
            let mut started = 0;
            loop {
                while !in_flight.is_full() {
                    let Some(request) = self.requests.borrow_mut().pop_front() else { break };
                    let id = in_flight.insert(execute(request)).ok().expect("a slot is free");
                    let _ = in_flight.poll_one(id, cx);
                    started += 1;
                    if started == BATCH_MAX {
                        cx.waker().wake_by_ref();
                        return Poll::Pending;
                    }
                }
                match in_flight.poll_next(cx) {
                    Poll::Ready(Some(_)) => {}
                    Poll::Ready(None) if self.is_closed.get() => return Poll::Ready(()),
                    _ => return Poll::Pending,
                }
            }
        })
        .await;
    }
}
