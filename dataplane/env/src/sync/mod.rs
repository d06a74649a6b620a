//! Synchronization between the tasks of one reactor.
//!
//! * [`WaitList`] is a condition variable.
//! * [`RangeLock`] is a FIFO reader-writer lock on block ranges.
//! * [`CallTable`] matches results to the callers that wait for them.
//! * [`Detacher`] and [`PooledDetacher`] complete operations whose futures were dropped.
//!
//! None of these types is `Sync`, and none uses atomics. Wake order depends only on the sequence of calls, so
//! simulations are reproducible. No internal borrow is held while a task is woken.

mod call_table;
mod detach;
mod range_lock;
mod wait_list;

pub use call_table::{Call, CallId, CallTable};
pub use detach::{DetachOnDrop, Detacher, PooledDetacher, PooledOperation};
pub use range_lock::{LockGuard, LockMode, LockRange, LockTicket, RangeLock};
pub use wait_list::WaitList;

#[cfg(test)]
mod testing {
    use std::pin::Pin;
    use std::sync::{Arc, Mutex};
    use std::task::{Context, Poll, Wake, Waker};

    /// Creates numbered wakers and records the order in which they are woken.
    #[derive(Default)]
    pub struct WakeLog(Arc<Mutex<Vec<usize>>>);

    struct Numbered(usize, Arc<Mutex<Vec<usize>>>);

    impl Wake for Numbered {
        fn wake(self: Arc<Self>) {
            self.1.lock().unwrap().push(self.0);
        }
    }

    impl WakeLog {
        pub fn waker(&self, number: usize) -> Waker {
            Waker::from(Arc::new(Numbered(number, Arc::clone(&self.0))))
        }

        /// Returns the numbers of the wakers that were woken since the last call.
        pub fn take(&self) -> Vec<usize> {
            std::mem::take(&mut self.0.lock().unwrap())
        }
    }

    pub fn poll_with<F: Future + Unpin>(future: &mut F, waker: &Waker) -> Poll<F::Output> {
        Pin::new(future).poll(&mut Context::from_waker(waker))
    }

    pub fn poll<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
        poll_with(future, Waker::noop())
    }
}
