//! A slab of the callers that wait for log operations.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::op::LogError;

/// An index into the waiter slab.
pub(super) type WaiterId = u32;

enum Waiter {
    /// The entry is unused.
    Free,
    /// The operation is in flight.
    Waiting(Option<Waker>),
    /// The operation has completed, and its future has not taken the result yet.
    Done(Result<(), LogError>),
    /// The operation is in flight, and its future has been dropped.
    Gone,
}

/// The waiter slab.
#[derive(Default)]
pub(super) struct Waiters {
    places: Vec<Waiter>,
    free: Vec<WaiterId>,
}

impl Waiters {
    pub fn add(&mut self) -> WaiterId {
        if let Some(id) = self.free.pop() {
            self.places[id as usize] = Waiter::Waiting(None);
            return id;
        }
        self.places.push(Waiter::Waiting(None));
        (self.places.len() - 1) as WaiterId
    }

    /// Stores the result of an operation. Returns the waker to wake, if any.
    pub fn end(&mut self, id: WaiterId, result: Result<(), LogError>) -> Option<Waker> {
        let place = &mut self.places[id as usize];
        match std::mem::replace(place, Waiter::Done(result)) {
            Waiter::Waiting(waker) => waker,
            Waiter::Gone => {
                self.release(id);
                None
            }
            Waiter::Free | Waiter::Done(_) => unreachable!("an operation ends once"),
        }
    }

    fn release(&mut self, id: WaiterId) {
        self.places[id as usize] = Waiter::Free;
        self.free.push(id);
    }

    fn poll(&mut self, id: WaiterId, cx: &Context<'_>) -> Poll<Result<(), LogError>> {
        match &mut self.places[id as usize] {
            Waiter::Waiting(Some(waker)) if waker.will_wake(cx.waker()) => Poll::Pending,
            Waiter::Waiting(waker) => {
                *waker = Some(cx.waker().clone());
                Poll::Pending
            }
            place @ Waiter::Done(_) => {
                let Waiter::Done(result) = std::mem::replace(place, Waiter::Free) else {
                    unreachable!("it was looked at")
                };
                self.free.push(id);
                Poll::Ready(result)
            }
            Waiter::Free | Waiter::Gone => unreachable!("a future is polled until it ends"),
        }
    }

    /// Records that the operation's future was dropped.
    fn leave(&mut self, id: WaiterId) {
        match &self.places[id as usize] {
            Waiter::Waiting(_) => self.places[id as usize] = Waiter::Gone,
            Waiter::Done(_) => self.release(id),
            Waiter::Free | Waiter::Gone => unreachable!("a future goes once"),
        }
    }
}

/// The future of a log operation. Completes when the operation is durable on every replica and applied.
/// Dropping it does not cancel the operation.
pub struct Append {
    waiters: Rc<RefCell<Waiters>>,
    /// `None` after completion.
    id: Option<WaiterId>,
}

impl Append {
    pub(super) fn new(waiters: &Rc<RefCell<Waiters>>, id: WaiterId) -> Self {
        Self { waiters: Rc::clone(waiters), id: Some(id) }
    }
}

impl Future for Append {
    type Output = Result<(), LogError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let id = self.id.expect("a future is not polled after its end");
        let polled = self.waiters.borrow_mut().poll(id, cx);
        if polled.is_ready() {
            self.id = None;
        }
        polled
    }
}

impl Drop for Append {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.waiters.borrow_mut().leave(id);
        }
    }
}
