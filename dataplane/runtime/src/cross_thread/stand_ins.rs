//! Stand-ins for rtrb and glommio, which loom cannot observe. They follow the rules of those in `ashlar-env`.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};

use ashlar_env::cross_thread::AtomicUsize;
pub(crate) use loom::cell::UnsafeCell;
use rtrb::{PopError, PushError};

pub(crate) struct RingBuffer<T> {
    popped: AtomicUsize,
    pushed: AtomicUsize,
    items: Mutex<VecDeque<T>>,
    capacity: usize,
}

/// As in rtrb, each end loads the position of the other end only when its copy of that position does not suffice.
pub(crate) struct Producer<T> {
    ring: Arc<RingBuffer<T>>,
    popped: Cell<usize>,
    pushed: usize,
}

pub(crate) struct Consumer<T> {
    ring: Arc<RingBuffer<T>>,
    popped: usize,
    pushed: Cell<usize>,
}

impl<T> RingBuffer<T> {
    #[expect(clippy::new_ret_no_self, reason = "rtrb's interface")]
    pub(crate) fn new(capacity: usize) -> (Producer<T>, Consumer<T>) {
        let (popped, pushed, items) = Default::default();
        let ring = Arc::new(Self { popped, pushed, items, capacity });
        let producer = Producer { ring: Arc::clone(&ring), popped: 0.into(), pushed: 0 };
        (producer, Consumer { ring, popped: 0, pushed: 0.into() })
    }
}

impl<T> Producer<T> {
    pub(crate) fn is_full(&self) -> bool {
        let is_full = || self.pushed - self.popped.get() == self.ring.capacity;
        if is_full() {
            self.popped.set(self.ring.popped.load(Acquire));
        }
        is_full()
    }

    pub(crate) fn push(&mut self, item: T) -> Result<(), PushError<T>> {
        if self.is_full() {
            return Err(PushError::Full(item));
        }
        self.ring.items.lock().unwrap().push_back(item);
        self.pushed += 1;
        self.ring.pushed.store(self.pushed, Release);
        Ok(())
    }
}

impl<T> Consumer<T> {
    pub(crate) fn is_empty(&self) -> bool {
        if self.pushed.get() == self.popped {
            self.pushed.set(self.ring.pushed.load(Acquire));
        }
        self.pushed.get() == self.popped
    }

    pub(crate) fn pop(&mut self) -> Result<T, PopError> {
        if self.is_empty() {
            return Err(PopError::Empty);
        }
        self.popped += 1;
        self.ring.popped.store(self.popped, Release);
        Ok(self.ring.items.lock().unwrap().pop_front().unwrap())
    }
}

struct Task {
    future: Pin<Box<dyn Future<Output = ()>>>,
    is_woken: Arc<IsWoken>,
}

/// Only the task's thread uses this waker, so loom need not see it.
struct IsWoken(AtomicBool);

impl Wake for IsWoken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

loom::thread_local! {
    static TASKS: RefCell<VecDeque<Task>> = RefCell::default();
}

pub(crate) fn spawn_local(task: impl Future<Output = ()> + 'static) {
    let task = Task { future: Box::pin(task), is_woken: Arc::new(IsWoken(true.into())) };
    TASKS.with(|tasks| tasks.borrow_mut().push_back(task));
}

/// Polls each woken task of this thread once. Returns the number of tasks that remain.
#[cfg_attr(not(test), expect(dead_code, reason = "only the models run tasks"))]
pub(crate) fn run_tasks() -> usize {
    TASKS.with(|tasks| {
        for mut task in tasks.take() {
            let waker = Waker::from(Arc::clone(&task.is_woken));
            if !task.is_woken.0.swap(false, Relaxed)
                || task.future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending()
            {
                tasks.borrow_mut().push_back(task);
            }
        }
        tasks.borrow().len()
    })
}
