//! An asynchronous FIFO mutex that works across reactors.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, Waker};

/// An asynchronous FIFO mutex. Clones refer to the same mutex.
#[derive(Clone, Debug, Default)]
pub struct FifoMutex(Arc<Mutex<Queue>>);

#[derive(Debug, Default)]
struct Queue {
    next: u64,
    /// The owner and the waiters, in arrival order. The first entry owns the lock.
    entries: BTreeMap<u64, Option<Waker>>,
}

/// A queue entry or lock guard. Dropping it releases the lock.
pub(super) struct FifoGuard {
    mutex: FifoMutex,
    number: u64,
}

impl FifoMutex {
    fn queue(&self) -> std::sync::MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the lock.
    pub(super) async fn lock(&self) -> FifoGuard {
        let number = {
            let mut queue = self.queue();
            queue.next += 1;
            let number = queue.next;
            queue.entries.insert(number, None);
            number
        };
        let guard = FifoGuard { mutex: self.clone(), number };
        poll_fn(|cx| {
            let mut queue = self.queue();
            if queue.entries.first_key_value().is_some_and(|(first, _)| *first == number) {
                return Poll::Ready(());
            }
            queue.entries.insert(number, Some(cx.waker().clone()));
            Poll::Pending
        })
        .await;
        guard
    }
}

impl Drop for FifoGuard {
    fn drop(&mut self) {
        let next = {
            let mut queue = self.mutex.queue();
            queue.entries.remove(&self.number);
            queue.entries.first_entry().and_then(|mut first| first.get_mut().take())
        };
        if let Some(next) = next {
            next.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::task::Context;

    use super::*;

    #[test]
    fn the_lock_is_fifo_and_waiters_can_cancel() {
        let mutex = FifoMutex::default();
        let mut cx = Context::from_waker(Waker::noop());
        let mut all: Vec<_> = (0..4).map(|_| Box::pin(mutex.lock())).collect();
        let Poll::Ready(first) = all[0].as_mut().poll(&mut cx) else { panic!("the lock is free") };
        assert!(all[1..].iter_mut().all(|guard| guard.as_mut().poll(&mut cx).is_pending()));
        drop(all.remove(1));
        assert!(all[1].as_mut().poll(&mut cx).is_pending());
        drop(first);
        assert!(all[2].as_mut().poll(&mut cx).is_pending());
        assert!(all[1].as_mut().poll(&mut cx).is_ready());
        assert!(all[2].as_mut().poll(&mut cx).is_ready(), "the previous guard was dropped immediately");
        assert!(mutex.queue().entries.is_empty());
    }
}
