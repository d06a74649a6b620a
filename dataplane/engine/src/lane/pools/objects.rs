//! Object pools, so that reads and writes allocate nothing once a given queue depth has been reached.

use std::any::Any;
use std::cell::RefCell;
use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::slots::Slots;

type FutureSlot<F> = Pin<Box<Option<F>>>;

/// A pool of heap slots for the futures of one kind of operation. Some take 1 KiB, which would otherwise be
/// embedded in every command of the caller, whatever kind of disk it addresses.
#[derive(Default)]
pub struct FuturePool {
    /// Each element is a `FutureSlot<F>` for the pool's one future type `F`. Any other type gets a new
    /// allocation.
    free: RefCell<Vec<Box<dyn Any>>>,
}

impl FuturePool {
    /// Builds a future in a pooled slot, which returns to the pool when the future completes or is dropped. The closure
    /// saves a copy of the future.
    pub fn store_future<F: Future + 'static>(self: &Rc<Self>, future: impl FnOnce() -> F) -> PooledFuture<F> {
        let free = self.free.borrow_mut().pop();
        let mut slot = match free.map(<Box<dyn Any>>::downcast::<FutureSlot<F>>) {
            Some(Ok(slot)) => slot,
            _ => Box::new(Box::pin(None)),
        };
        assert!(slot.is_none(), "a free slot is empty");
        (*slot).as_mut().set(Some(future()));
        PooledFuture { slot: Some(slot), pool: Rc::clone(self) }
    }
}

/// A future in a pooled slot.
pub struct PooledFuture<F: Future + 'static> {
    /// `None` once the future has completed.
    slot: Option<Box<FutureSlot<F>>>,
    pool: Rc<FuturePool>,
}

impl<F: Future> PooledFuture<F> {
    fn recycle(&mut self) {
        if let Some(mut slot) = self.slot.take() {
            // Drop the future before borrowing the pool: its destructor may request a slot.
            (*slot).as_mut().set(None);
            self.pool.free.borrow_mut().push(slot);
        }
    }
}

impl<F: Future> Future for PooledFuture<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let slot = self.slot.as_mut().expect("a future is not polled after completion");
        let future = (**slot).as_mut().as_pin_mut().expect("the slot is filled until completion");
        let output = future.poll(cx);
        if output.is_ready() {
            self.recycle();
        }
        output
    }
}

impl<F: Future> Drop for PooledFuture<F> {
    fn drop(&mut self) {
        self.recycle();
    }
}

/// An operation that may have completed synchronously. Kept small, because it moves with every enclosing
/// future.
pub enum MaybeReady<F: Future + 'static> {
    /// Completed; `None` once the output has been taken.
    Ready(Option<F::Output>),
    /// Still in flight.
    Pending(PooledFuture<F>),
}

impl<F: Future> Unpin for MaybeReady<F> {}

impl<F: Future> Future for MaybeReady<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        match self.get_mut() {
            Self::Ready(output) => {
                Poll::Ready(output.take().expect("a future is not polled after completion"))
            }
            Self::Pending(pooled) => Pin::new(pooled).poll(cx),
        }
    }
}

/// A pool of empty [`Slots`], for operations that run many futures of one type concurrently.
#[derive(Default)]
pub struct SlotsPool {
    free: RefCell<Vec<Box<dyn Any>>>,
}

impl SlotsPool {
    /// Takes a set from the pool, or creates one for `capacity` futures.
    pub fn take<F: Future + 'static>(&self, capacity: usize) -> Box<Slots<F>> {
        let free = self.free.borrow_mut().pop();
        free.and_then(|slots| slots.downcast().ok()).unwrap_or_else(|| Box::new(Slots::new(capacity)))
    }

    /// Returns a set to the pool. A cancelled operation drops its set instead.
    pub fn put<F: Future + 'static>(&self, slots: Box<Slots<F>>) {
        assert!(slots.is_empty(), "a pooled set has no futures");
        self.free.borrow_mut().push(slots);
    }
}

/// A pool of vectors.
pub struct VecPool<T> {
    free: RefCell<Vec<Vec<T>>>,
}

impl<T> Default for VecPool<T> {
    fn default() -> Self {
        Self { free: RefCell::default() }
    }
}

impl<T> VecPool<T> {
    /// Takes an empty vector from the pool.
    pub fn take(self: &Rc<Self>) -> PooledVec<T> {
        let items = self.free.borrow_mut().pop().unwrap_or_default();
        PooledVec { items, pool: Rc::clone(self) }
    }
}

/// A vector that returns its allocation to the pool on drop.
pub struct PooledVec<T> {
    items: Vec<T>,
    pool: Rc<VecPool<T>>,
}

impl<T> Deref for PooledVec<T> {
    type Target = Vec<T>;

    fn deref(&self) -> &Vec<T> {
        &self.items
    }
}

impl<T> DerefMut for PooledVec<T> {
    fn deref_mut(&mut self) -> &mut Vec<T> {
        &mut self.items
    }
}

impl<T> Drop for PooledVec<T> {
    fn drop(&mut self) {
        let mut items = std::mem::take(&mut self.items);
        items.clear();
        self.pool.free.borrow_mut().push(items);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_slot_is_reused_after_its_future_completes_or_is_dropped() {
        let pool = Rc::new(FuturePool::default());
        let mut cx = Context::from_waker(Waker::noop());
        let tracked = Rc::new(());
        let run = |waits: bool| {
            let tracked = Rc::clone(&tracked);
            pool.store_future(|| async move {
                if waits {
                    std::future::pending::<()>().await;
                }
                Rc::strong_count(&tracked)
            })
        };
        let mut ended = run(false);
        assert_eq!(Pin::new(&mut ended).poll(&mut cx), Poll::Ready(2));
        assert_eq!((pool.free.borrow().len(), Rc::strong_count(&tracked)), (1, 1));
        let mut dropped = run(true);
        assert!(Pin::new(&mut dropped).poll(&mut cx).is_pending());
        assert_eq!((pool.free.borrow().len(), Rc::strong_count(&tracked)), (0, 2));
        drop(dropped);
        assert_eq!((pool.free.borrow().len(), Rc::strong_count(&tracked)), (1, 1));
        drop(pool.store_future(|| async { 'o' }));
        assert_eq!(pool.free.borrow().len(), 1, "a slot of another type replaces it");
    }

    #[test]
    fn a_pooled_vector_is_reused_empty() {
        let lists = Rc::new(VecPool::default());
        let mut list = lists.take();
        list.extend(0..100);
        let (address, capacity) = (list.as_ptr(), list.capacity());
        drop(list);
        let list = lists.take();
        assert_eq!((list.as_ptr(), list.capacity(), list.len()), (address, capacity, 0));
    }
}
