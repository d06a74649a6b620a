//! The bounds on forwarded operations, and the windows that enforce them on a gateway.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Poll, Waker};

/// The least that an operation counts against a limit in bytes, which therefore also limits their number.
pub(crate) const OPERATION_BYTES_MIN: usize = 16 << 10;

/// The bounds of one reactor. None may be 0, and each admits at least one operation.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The window of a connection for the operations of hosts, in bytes.
    pub connection_bytes: u32,
    /// The part of that window at which a volume sends no more reads, and likewise other operations, in bytes. A
    /// stalled or throttled volume thus does not block the others.
    pub volume_bytes: usize,
    /// The number of reads of bases that may be in flight to one node, for each rank. Those of all ranks together
    /// must not use up the 4096 calls of a service.
    pub base_reads: usize,
    /// The memory at which an owner admits only one operation of a rank for each volume, in bytes. One volume may use a
    /// quarter. The transport's windows do not cover operations that await a confirmation, or that have been cancelled.
    pub owner_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connection_bytes: 64 << 20, volume_bytes: 12 << 20, base_reads: 240, owner_bytes: 256 << 20 }
    }
}

/// The total cost of some unanswered requests. Requests enter in the order of their arrival.
#[derive(Default)]
pub(crate) struct Window {
    used: Cell<usize>,
    /// The waiting requests, by ticket.
    queue: RefCell<BTreeMap<u64, Waker>>,
    last_ticket: Cell<u64>,
}

/// One request's part of a [`Window`].
pub(crate) struct Occupied<'a>(&'a Window, usize);

/// One request's place in the queue of a [`Window`].
struct Ticket<'a>(&'a Window, u64);

impl Window {
    /// Waits until all earlier requests have entered and less than `limit` is used, and adds `cost`.
    pub async fn occupy(&self, cost: usize, limit: usize) -> Occupied<'_> {
        if self.used.get() >= limit || !self.queue.borrow().is_empty() {
            self.last_ticket.update(|ticket| ticket + 1);
            let ticket = Ticket(self, self.last_ticket.get());
            poll_fn(|cx| {
                let mut queue = self.queue.borrow_mut();
                if self.used.get() < limit && queue.keys().next() == Some(&ticket.1) {
                    return Poll::Ready(());
                }
                queue.insert(ticket.1, cx.waker().clone());
                Poll::Pending
            })
            .await;
        }
        self.used.update(|used| used + cost);
        Occupied(self, cost)
    }

    fn wake_first(&self) {
        self.queue.borrow().values().take(1).for_each(Waker::wake_by_ref);
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.0.queue.borrow_mut().remove(&self.1);
        self.0.wake_first();
    }
}

impl Drop for Occupied<'_> {
    fn drop(&mut self) {
        self.0.used.update(|used| used - self.1);
        self.0.wake_first();
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn a_new_request_does_not_overtake_one_that_waits() {
        let window = Window::default();
        let first = block_on(window.occupy(1, 1));
        let [mut cancelled, mut waiting, mut new] = [(); 3].map(|()| Box::pin(window.occupy(1, 1)));
        assert!(block_on(poll_once(&mut cancelled)).is_none() && block_on(poll_once(&mut waiting)).is_none());
        drop((first, cancelled));
        assert!(block_on(poll_once(&mut new)).is_none());
        assert!(block_on(poll_once(&mut waiting)).is_some());
        assert!(block_on(poll_once(&mut new)).is_some());
    }
}
