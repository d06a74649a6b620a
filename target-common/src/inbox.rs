//! The queue of messages for one connection.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::task::{Context, Waker};

/// Messages of type `R` that a connection's task has not yet processed, oldest first.
pub struct Inbox<R> {
    replies: RefCell<VecDeque<R>>,
    waker: RefCell<Option<Waker>>,
}

impl<R> Default for Inbox<R> {
    fn default() -> Self {
        Self { replies: RefCell::default(), waker: RefCell::default() }
    }
}

impl<R> Inbox<R> {
    /// Appends a message and wakes the connection's task.
    pub fn push(&self, reply: R) {
        ashlar_env::spawn::count_visit();
        self.replies.borrow_mut().push_back(reply);
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }

    /// Registers the task of `cx` to be woken by the next [`Self::push`].
    pub fn register(&self, cx: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
    }

    /// Removes and returns the oldest message.
    pub fn pop(&self) -> Option<R> {
        self.replies.borrow_mut().pop_front()
    }
}
