//! Runs the models of all crates.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use loom::sync::{Condvar, Mutex};
use loom::thread::{Builder, JoinHandle};

/// Loom's default stack is too small for a reactor, and for the backtrace of a panic.
const STACK_BYTES: usize = 128 << 10;

/// Runs `model` in every interleaving with at most `preemptions_max` switches away from a thread that could continue,
/// and prints their number. A lost wakeup is reported as a deadlock.
pub fn check(preemptions_max: Option<usize>, model: fn()) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = preemptions_max;
    builder.max_branches = 10_000;
    let count = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&count);
    builder.check(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        spawn(model).join().unwrap();
    });
    println!("{} interleavings", count.load(Ordering::Relaxed));
}

/// Starts a thread of a model.
pub fn spawn<T: Send + 'static>(body: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    Builder::new().stack_size(STACK_BYTES).spawn(body).unwrap()
}

/// Runs `future` on this thread of a model, and polls it again only after a wakeup.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let signal = Arc::new(Signal::default());
    let waker = Waker::from(Arc::clone(&signal));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => signal.wait(),
        }
    }
}

/// Ends the sleep of a thread. Unlike loom's `Notify`, it has no spurious wakeups. Unlike loom's `unpark`, it orders
/// nothing for a thread that does not wait.
#[derive(Debug, Default)]
pub struct Signal {
    is_set: Mutex<bool>,
    changed: Condvar,
}

impl Signal {
    /// Ends the current or the next wait.
    pub fn set(&self) {
        *self.is_set.lock().unwrap() = true;
        self.changed.notify_one();
    }

    /// Blocks until the signal is set, and resets the signal.
    pub fn wait(&self) {
        let mut is_set = self.is_set.lock().unwrap();
        while !std::mem::take(&mut *is_set) {
            is_set = self.changed.wait(is_set).unwrap();
        }
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.set();
    }
}

/// Stands for plain memory that one thread writes and another reads later. Unless the code under test orders the two
/// accesses, loom finds an interleaving in which the reader misses the write.
#[derive(Clone, Debug, Default)]
pub struct Memory(Arc<loom::sync::atomic::AtomicBool>);

impl Memory {
    /// Writes the memory.
    pub fn write(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns true if this thread sees the write.
    #[must_use]
    pub fn is_written(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
