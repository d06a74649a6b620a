//! Detach on drop: operations that outlive their future, without a task or an allocation per operation.
//!
//! Each operation lives in a pooled box and is polled in place by the caller's future. If that future is
//! dropped early, the box moves to the volume's background task, which polls it to completion. A connection
//! that breaks during a read-modify-write therefore leaves no stale lock and no partial update, and
//! overlapping commands keep waiting for the operation.
//!
//! The type of an operation's future cannot be named, so the pool is type-erased; see [`Detacher::start`].

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use ashlar_env::Spawn;

type Slot<F> = Pin<Box<Option<F>>>;

/// A volume's pool of boxes and the background task that completes its detached operations.
#[derive(Default)]
pub(crate) struct Detacher {
    /// A `Store<F>` for this volume's single future type `F`.
    store: OnceCell<Rc<dyn Any>>,
}

struct Store<F> {
    idle: RefCell<Vec<Slot<F>>>,
    /// Detached operations that the background task has not picked up yet.
    detached: RefCell<Vec<Slot<F>>>,
    /// Wakes the background task.
    waker: Cell<Option<Waker>>,
    /// False once the background task is gone because its reactor stopped or crashed.
    task_alive: Cell<bool>,
}

impl Detacher {
    /// Wraps `operation`, which starts on the first poll. If `detach_on_drop` is set, dropping the returned
    /// future after that poll detaches the operation instead of cancelling it.
    ///
    /// All calls on one instance must use the same type `F`, that is, the same `async` block.
    pub(crate) fn start<F>(&self, spawn: &impl Spawn, operation: F, detach_on_drop: bool) -> Detachable<F>
    where
        F: Future + 'static,
    {
        let store = self.store.get_or_init(|| {
            let store = Rc::new(Store::<F> {
                idle: RefCell::default(),
                detached: RefCell::default(),
                waker: Cell::default(),
                task_alive: Cell::new(true),
            });
            spawn.spawn(complete_detached(Rc::downgrade(&store)));
            store
        });
        let store =
            Rc::clone(store).downcast::<Store<F>>().expect("all operations have the same future type");
        let idle = store.idle.borrow_mut().pop();
        let mut slot = idle.unwrap_or_else(|| Box::pin(None));
        slot.as_mut().set(Some(operation));
        Detachable { slot: Some(slot), store, detach_on_drop, started: false }
    }
}

impl<F> Store<F> {
    fn put_back(&self, mut slot: Slot<F>) {
        slot.as_mut().set(None);
        self.idle.borrow_mut().push(slot);
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl<F> Drop for Store<F> {
    fn drop(&mut self) {
        // The background task exits once its store is dropped.
        self.wake();
    }
}

/// An operation in flight.
pub(crate) struct Detachable<F: 'static> {
    /// `None` after completion.
    slot: Option<Slot<F>>,
    store: Rc<Store<F>>,
    detach_on_drop: bool,
    started: bool,
}

impl<F: Future + 'static> Future for Detachable<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        this.started = true;
        let slot = this.slot.as_mut().expect("not polled after completion");
        let operation = slot.as_mut().as_pin_mut().expect("a box in use holds an operation");
        let output = operation.poll(cx);
        if output.is_ready() {
            let slot = this.slot.take().expect("checked above");
            this.store.put_back(slot);
        }
        output
    }
}

impl<F> Drop for Detachable<F> {
    fn drop(&mut self) {
        let Some(slot) = self.slot.take() else { return };
        if self.detach_on_drop && self.started && self.store.task_alive.get() {
            self.store.detached.borrow_mut().push(slot);
            self.store.wake();
        } else {
            self.store.put_back(slot);
        }
    }
}

/// Records that the background task is gone, and drops the operations it can no longer complete.
struct Alive<F>(Weak<Store<F>>);

impl<F> Drop for Alive<F> {
    fn drop(&mut self) {
        if let Some(store) = self.0.upgrade() {
            store.task_alive.set(false);
            let detached = std::mem::take(&mut *store.detached.borrow_mut());
            drop(detached);
        }
    }
}

/// Polls detached operations to completion. They are rare, so every wakeup polls all of them.
async fn complete_detached<F: Future + 'static>(store: Weak<Store<F>>) {
    let alive = Alive(store);
    let mut running: Vec<Slot<F>> = Vec::new();
    poll_fn(|cx| {
        let Some(store) = alive.0.upgrade() else { return Poll::Ready(()) };
        store.waker.set(Some(cx.waker().clone()));
        running.append(&mut store.detached.borrow_mut());
        let mut at = 0;
        while at < running.len() {
            let operation = running[at].as_mut().as_pin_mut().expect("a detached box holds an operation");
            if operation.poll(cx).is_ready() {
                store.put_back(running.swap_remove(at));
            } else {
                at += 1;
            }
        }
        Poll::Pending
    })
    .await;
}
