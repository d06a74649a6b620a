//! Operations that run to completion even if their futures are dropped or not polled.
//!
//! A mutating store operation takes effect in the call itself: an append has claimed its range, a seal has
//! closed the chunk. It must therefore complete even if its future is dropped, or is held but not polled. For
//! example, a writer that awaits a seal may not be polling its own appends, which the seal waits for. An
//! operation is polled in place by its future until that future is dropped or any store operation starts to
//! wait. Then a background task of the store (the carrier) adopts it.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use ashlar_env::Spawn;

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

/// An operation in flight, with its output type erased.
trait Step {
    /// Polls the operation. Returns true if it has completed.
    fn step(&self, cx: &mut Context<'_>) -> bool;

    /// Hands the operation to the carrier task. Returns true if it was already adopted.
    fn adopt(&self) -> bool;
}

struct Operation<T> {
    /// `None` while the operation is being polled, and after it has completed.
    future: Cell<Option<Boxed<T>>>,
    output: Cell<Option<T>>,
    adopted: Cell<bool>,
    /// Wakes the task that holds the operation's future.
    waker: Cell<Option<Waker>>,
}

impl<T> Step for Operation<T> {
    fn step(&self, cx: &mut Context<'_>) -> bool {
        let Some(mut future) = self.future.take() else { return true };
        match future.as_mut().poll(cx) {
            Poll::Pending => {
                self.future.set(Some(future));
                false
            }
            Poll::Ready(output) => {
                self.output.set(Some(output));
                if let Some(waker) = self.waker.take() {
                    waker.wake();
                }
                true
            }
        }
    }

    fn adopt(&self) -> bool {
        self.adopted.replace(true)
    }
}

/// Tracks all operations in flight and polls the adopted ones.
#[derive(Default)]
pub(crate) struct Carrier {
    /// The operations, indexed by `Carried::place`.
    live: RefCell<Vec<Option<Weak<dyn Step>>>>,
    /// Unused indexes of `live`.
    free: RefCell<Vec<usize>>,
    /// Adopted operations that the carrier task has not picked up yet.
    adopted: RefCell<Vec<Rc<dyn Step>>>,
    waker: Cell<Option<Waker>>,
    /// True once the carrier task has been dropped with its reactor. Nothing is polled in the background
    /// then.
    gone: Cell<bool>,
}

impl Carrier {
    /// Creates a carrier and spawns its task.
    pub fn start(spawn: &impl Spawn) -> Rc<Self> {
        let carrier = Rc::new(Self::default());
        spawn.spawn(carry(Rc::downgrade(&carrier)));
        carrier
    }

    /// Returns a future for `operation`, which runs to completion even if that future is dropped.
    pub fn run<T: 'static>(self: &Rc<Self>, operation: impl Future<Output = T> + 'static) -> Carried<T> {
        let operation = Rc::new(Operation {
            future: Cell::new(Some(Box::pin(operation))),
            output: Cell::default(),
            adopted: Cell::default(),
            waker: Cell::default(),
        });
        let step: Rc<dyn Step> = Rc::<Operation<T>>::clone(&operation);
        let mut live = self.live.borrow_mut();
        let place = self.free.borrow_mut().pop().unwrap_or_else(|| {
            live.push(None);
            live.len() - 1
        });
        live[place] = Some(Rc::downgrade(&step));
        Carried { operation, place, carrier: Rc::clone(self) }
    }

    /// Adopts every operation in flight. Called before a task waits on operations that it does not poll
    /// itself.
    pub fn adopt_all(&self) {
        let live = self.live.borrow();
        let steps = live.iter().flatten().filter_map(Weak::upgrade).filter(|step| !step.adopt());
        let before = self.adopted.borrow().len();
        self.adopted.borrow_mut().extend(steps);
        if self.adopted.borrow().len() > before {
            self.wake();
        }
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Drop for Carrier {
    fn drop(&mut self) {
        self.wake();
    }
}

/// The future of an operation.
pub(crate) struct Carried<T: 'static> {
    operation: Rc<Operation<T>>,
    place: usize,
    carrier: Rc<Carrier>,
}

impl<T> Future for Carried<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let operation = &self.operation;
        if !operation.adopted.get() {
            operation.step(cx);
        }
        if let Some(output) = operation.output.take() {
            return Poll::Ready(output);
        }
        // Register even when polling in place: the operation may be adopted and complete before the next
        // poll.
        operation.waker.set(Some(cx.waker().clone()));
        Poll::Pending
    }
}

impl<T> Drop for Carried<T> {
    fn drop(&mut self) {
        self.carrier.live.borrow_mut()[self.place] = None;
        self.carrier.free.borrow_mut().push(self.place);
        let future = self.operation.future.take();
        let goes_on = future.is_some();
        self.operation.future.set(future);
        if goes_on && !self.carrier.gone.get() && !self.operation.adopt() {
            let step: Rc<dyn Step> = Rc::<Operation<T>>::clone(&self.operation);
            self.carrier.adopted.borrow_mut().push(step);
            self.carrier.wake();
        }
    }
}

/// Drops the adopted operations when the carrier task is dropped, breaking their reference cycle with the
/// store.
struct Alive(Weak<Carrier>);

impl Drop for Alive {
    fn drop(&mut self) {
        if let Some(carrier) = self.0.upgrade() {
            carrier.gone.set(true);
            let adopted = std::mem::take(&mut *carrier.adopted.borrow_mut());
            drop(adopted);
        }
    }
}

/// Polls the adopted operations to completion. Exits when none is left and the store has been dropped.
///
/// Adopted operations are few and rare, so each wakeup polls all of them. A completing operation may drop
/// other operations or the store; either wakes this task again.
async fn carry(carrier: Weak<Carrier>) {
    let alive = Alive(carrier);
    let mut carried: Vec<Rc<dyn Step>> = Vec::new();
    poll_fn(|cx| {
        let carrier = alive.0.upgrade();
        if let Some(carrier) = &carrier {
            carrier.waker.set(Some(cx.waker().clone()));
            carried.append(&mut carrier.adopted.borrow_mut());
        }
        carried.retain(|operation| !operation.step(cx));
        if carrier.is_none() && carried.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
