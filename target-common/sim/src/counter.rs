//! A counter that tasks can wait on. It lets a scenario act while another party is busy.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::Poll;

use ashlar_env::sync::WaitList;

/// Counts events.
#[derive(Default)]
pub struct Counter {
    count: Cell<u64>,
    waiters: RefCell<WaitList>,
}

impl Counter {
    /// Counts one event, and wakes the waiting tasks.
    pub fn increment(&self) {
        self.count.set(self.count.get() + 1);
        self.waiters.take().notify();
    }

    /// Waits until the counter has been incremented `times` more times.
    pub async fn wait(&self, times: u64) {
        let end = self.count.get() + times;
        poll_fn(|cx| {
            if self.count.get() >= end {
                return Poll::Ready(());
            }
            self.waiters.borrow_mut().register(cx.waker());
            Poll::Pending
        })
        .await;
    }
}
