//! Stand-ins for the types that loom cannot observe, or observes too coarsely.
//!
//! Each orders memory no more than its original does, so that it hides no missing fence of its user. Contents are kept
//! under a lock of the standard library, which loom does not see. Loom switches threads only before one of its own
//! operations, so an access to the contents is one step with the preceding operation, and never blocks.

#![expect(missing_docs, reason = "the originals are documented")]

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::Ordering::{self, AcqRel, Acquire, Relaxed, Release, SeqCst};
use std::sync::{self, TryLockError, TryLockResult};
use std::task::Waker;

pub use loom::sync::atomic::fence;

macro_rules! atomics {
    ($($name:ident: $value:ty),*) => {$(
        #[derive(Debug)]
        pub struct $name(loom::sync::atomic::$name);

        impl $name {
            pub fn new(value: $value) -> Self {
                let atomic = loom::sync::atomic::$name::new(value);
                // Loom would let a `SeqCst` load return the initial value even after a `SeqCst` store.
                atomic.store(value, SeqCst);
                Self(atomic)
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self::new(Default::default())
            }
        }

        impl Deref for $name {
            type Target = loom::sync::atomic::$name;

            fn deref(&self) -> &Self::Target {
                &self.0
            }
        }
    )*};
}

atomics!(AtomicBool: bool, AtomicU8: u8, AtomicU32: u32, AtomicU64: u64, AtomicUsize: usize);

impl AtomicBool {
    /// Loom does not order a store after an earlier swap by another thread, and lets later loads return the swap's value
    /// forever. The memory model forbids that, and the doorbell would seem to lose wakeups. Loom does order two swaps.
    pub fn store(&self, value: bool, order: Ordering) {
        match order {
            Relaxed => _ = self.0.swap(value, Relaxed),
            _ => self.0.store(value, order),
        }
    }
}

pub struct SegQueue<T> {
    popped: AtomicUsize,
    pushed: AtomicUsize,
    items: sync::Mutex<VecDeque<T>>,
}

impl<T> Default for SegQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> SegQueue<T> {
    pub fn new() -> Self {
        Self { popped: AtomicUsize::new(0), pushed: AtomicUsize::new(0), items: sync::Mutex::default() }
    }

    pub fn push(&self, item: T) {
        self.pushed.fetch_add(1, SeqCst);
        self.items.lock().unwrap().push_back(item);
    }

    pub fn pop(&self) -> Option<T> {
        let mut popped = self.popped.load(Relaxed);
        loop {
            if self.pushed.load(Acquire) <= popped {
                // Both of crossbeam's queues have this fence before they report that they are empty.
                fence(SeqCst);
                if self.pushed.load(SeqCst) <= popped {
                    return None;
                }
            }
            match self.popped.compare_exchange(popped, popped + 1, SeqCst, Relaxed) {
                Ok(_) => return self.items.lock().unwrap().pop_front(),
                Err(newer) => popped = newer,
            }
        }
    }

    pub fn len(&self) -> usize {
        self.pushed.load(SeqCst).saturating_sub(self.popped.load(SeqCst))
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

pub struct ArrayQueue<T> {
    queue: SegQueue<T>,
    capacity: usize,
}

impl<T> ArrayQueue<T> {
    pub fn new(capacity: usize) -> Self {
        Self { queue: SegQueue::new(), capacity }
    }

    pub fn push(&self, item: T) -> Result<(), T> {
        self.queue.push(item);
        assert!(self.queue.items.lock().unwrap().len() <= self.capacity, "a full queue is not modelled");
        Ok(())
    }
}

impl<T> Deref for ArrayQueue<T> {
    type Target = SegQueue<T>;

    fn deref(&self) -> &SegQueue<T> {
        &self.queue
    }
}

#[derive(Default)]
pub struct AtomicWaker {
    state: AtomicU8,
    waker: sync::Mutex<Option<Waker>>,
}

impl AtomicWaker {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn register(&self, waker: &Waker) {
        self.state.swap(0, AcqRel);
        *self.waker.lock().unwrap() = Some(waker.clone());
    }

    pub fn wake(&self) {
        self.state.swap(0, AcqRel);
        let waker = self.waker.lock().unwrap().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Loom's own mutex never lets `try_lock` fail while the holder does nothing else that loom sees.
pub struct Mutex<T> {
    is_locked: AtomicBool,
    value: sync::Mutex<T>,
}

pub struct MutexGuard<'a, T> {
    is_locked: &'a AtomicBool,
    value: sync::MutexGuard<'a, T>,
}

impl<T> Mutex<T> {
    pub fn new(value: T) -> Self {
        Self { is_locked: AtomicBool::new(false), value: value.into() }
    }

    pub fn try_lock(&self) -> TryLockResult<MutexGuard<'_, T>> {
        let locked = self.is_locked.compare_exchange(false, true, Acquire, Relaxed);
        locked.map_err(|_| TryLockError::WouldBlock)?;
        Ok(MutexGuard { is_locked: &self.is_locked, value: self.value.lock().unwrap() })
    }

    pub fn lock(&self) -> sync::LockResult<MutexGuard<'_, T>> {
        loop {
            match self.try_lock() {
                Ok(guard) => return Ok(guard),
                Err(_) => loom::thread::yield_now(),
            }
        }
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T> Drop for MutexGuard<'_, T> {
    fn drop(&mut self) {
        self.is_locked.swap(false, Release);
    }
}

/// Loom's own `Arc` lacks `into_inner`.
pub struct Arc<T> {
    /// Dropped before `value`.
    step: Step,
    value: sync::Arc<T>,
}

/// Shows loom an access to the reference count.
#[derive(Clone, Default)]
struct Step(sync::Arc<AtomicU8>);

impl Drop for Step {
    fn drop(&mut self) {
        self.0.swap(0, Release);
        if sync::Arc::strong_count(&self.0) == 1 {
            self.0.load(Acquire);
        }
    }
}

impl<T> Arc<T> {
    pub fn new(value: T) -> Self {
        Self { step: Step::default(), value: value.into() }
    }

    pub fn get_mut(this: &mut Self) -> Option<&mut T> {
        this.step.0.swap(0, Acquire);
        sync::Arc::get_mut(&mut this.value)
    }

    pub fn into_inner(this: Self) -> Option<T> {
        drop(this.step);
        sync::Arc::into_inner(this.value)
    }
}

impl<T> Clone for Arc<T> {
    fn clone(&self) -> Self {
        Self { step: self.step.clone(), value: sync::Arc::clone(&self.value) }
    }
}

impl<T> Deref for Arc<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}
