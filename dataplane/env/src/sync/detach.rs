//! Detach on drop: operations that outlive their futures, without a task per operation.
//!
//! An operation is polled in place by its caller's future. If that future is dropped early, a background task
//! polls the operation to completion. A connection that breaks during a read-modify-write therefore leaves
//! neither a stale lock nor a partial update.
//!
//! [`Detacher`] owns the background task, and accepts futures of any type at 2 allocations each.
//! [`PooledDetacher`] is an allocation-free front end for futures of one type.

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use super::WaitList;
use crate::spawn::Spawn;

/// An operation that the background task can poll, with its type erased.
trait Step {
    /// Polls the operation. Returns true if it has completed.
    fn step(&self, cx: &mut Context<'_>) -> bool;

    /// Marks the operation as detached. Returns true if it was attached until now.
    fn mark_detached(&self) -> bool;
}

/// Runs operations to completion even if their futures are dropped or not polled.
///
/// * **Cancellation:** none. An operation is dropped unfinished only if the reactor stops or crashes.
/// * **Wake order:** each wakeup of the background task polls all detached operations, in the order in which
///   they were detached. They are expected to be few.
///
/// The background task exits when the detacher has been dropped and no operation is left.
#[derive(Default)]
pub struct Detacher {
    /// The operations started by [`Self::run`] whose futures exist, indexed by `DetachOnDrop::index`.
    live: RefCell<Vec<Option<Weak<dyn Step>>>>,
    /// Unused indexes of `live`.
    free: RefCell<Vec<usize>>,
    /// Detached operations that the background task has not picked up yet.
    incoming: RefCell<Vec<Rc<dyn Step>>>,
    /// Wakes the background task.
    waker: Cell<Option<Waker>>,
    /// True once the background task has been dropped with its reactor.
    is_stopped: Cell<bool>,
}

impl Detacher {
    /// Creates a detacher and spawns its background task.
    pub fn start(spawn: &impl Spawn) -> Rc<Self> {
        let detacher = Rc::new(Self::default());
        spawn.spawn(complete_detached(Rc::downgrade(&detacher)));
        detacher
    }

    /// Returns a future for the output of `operation`. The operation runs to completion even if that future
    /// is dropped before its first poll.
    pub fn run<T: 'static>(self: &Rc<Self>, operation: impl Future<Output = T> + 'static) -> DetachOnDrop<T> {
        let operation = Rc::new(Operation {
            future: Cell::new(Some(Box::pin(operation))),
            output: Cell::default(),
            is_detached: Cell::default(),
            waker: Cell::default(),
        });
        let index = self.register(Rc::<Operation<T>>::downgrade(&operation));
        DetachOnDrop { operation, index, detacher: Rc::clone(self) }
    }

    /// Adds `step` to the live operations, and returns its index.
    #[inline]
    fn register(&self, step: Weak<dyn Step>) -> usize {
        let mut live = self.live.borrow_mut();
        let index = self.free.borrow_mut().pop().unwrap_or_else(|| {
            live.push(None);
            live.len() - 1
        });
        live[index] = Some(step);
        index
    }

    /// Waits on `list` until `condition` returns true, like [`WaitList::wait_until`]. Before it blocks, it
    /// detaches all operations started by [`Self::run`]; their futures still receive the outputs.
    ///
    /// Use it for conditions that depend on other operations, whose futures may be held but not polled. For
    /// example, a writer that awaits a seal may not be polling its own appends, which the seal waits for.
    pub fn wait_until(
        &self,
        list: &WaitList,
        mut condition: impl FnMut() -> bool,
    ) -> impl Future<Output = ()> {
        list.wait_until(move || {
            let is_met = condition();
            if !is_met {
                self.detach_all();
            }
            is_met
        })
    }

    fn detach_all(&self) {
        let live = self.live.borrow();
        let attached = live.iter().flatten().filter_map(Weak::upgrade).filter(|step| step.mark_detached());
        let before = self.incoming.borrow().len();
        self.incoming.borrow_mut().extend(attached);
        drop(live);
        if self.incoming.borrow().len() > before {
            self.wake();
        }
    }

    fn detach(&self, operation: Rc<dyn Step>) {
        if !self.is_stopped.get() && operation.mark_detached() {
            self.incoming.borrow_mut().push(operation);
            self.wake();
        }
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Drop for Detacher {
    fn drop(&mut self) {
        self.wake();
    }
}

/// Drops the operations that the background task has not picked up when that task is dropped. They usually
/// hold a reference to the detacher's owner, which would be a cycle.
struct StopGuard(Weak<Detacher>);

impl Drop for StopGuard {
    fn drop(&mut self) {
        if let Some(detacher) = self.0.upgrade() {
            detacher.is_stopped.set(true);
            drop(detacher.incoming.take());
        }
    }
}

/// The background task. A completing operation may drop other operations or the detacher; either wakes the
/// task again.
async fn complete_detached(detacher: Weak<Detacher>) {
    let guard = StopGuard(detacher);
    let mut running: Vec<Rc<dyn Step>> = Vec::new();
    poll_fn(|cx| {
        let detacher = guard.0.upgrade();
        if let Some(detacher) = &detacher {
            detacher.waker.set(Some(cx.waker().clone()));
            running.append(&mut detacher.incoming.borrow_mut());
        }
        running.retain(|operation| !operation.step(cx));
        if detacher.is_none() && running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

/// An operation that is shared between its future and the background task.
struct Operation<T> {
    /// `None` while the operation is being polled, and after it has completed.
    future: Cell<Option<Boxed<T>>>,
    output: Cell<Option<T>>,
    is_detached: Cell<bool>,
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

    fn mark_detached(&self) -> bool {
        !self.is_detached.replace(true)
    }
}

/// The future of an operation started by [`Detacher::run`]. Dropping it detaches the operation.
pub struct DetachOnDrop<T: 'static> {
    operation: Rc<Operation<T>>,
    index: usize,
    detacher: Rc<Detacher>,
}

impl<T> Future for DetachOnDrop<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let operation = &self.operation;
        if !operation.is_detached.get() {
            operation.step(cx);
        }
        if let Some(output) = operation.output.take() {
            return Poll::Ready(output);
        }
        // Register even when polling in place: the operation may be detached and complete before the next
        // poll.
        operation.waker.set(Some(cx.waker().clone()));
        Poll::Pending
    }
}

impl<T> Drop for DetachOnDrop<T> {
    fn drop(&mut self) {
        self.detacher.live.borrow_mut()[self.index] = None;
        self.detacher.free.borrow_mut().push(self.index);
        let future = self.operation.future.take();
        let is_unfinished = future.is_some();
        self.operation.future.set(future);
        if is_unfinished {
            self.detacher.detach(Rc::<Operation<T>>::clone(&self.operation));
        }
    }
}

type Slot<F> = Pin<Box<Option<F>>>;

/// A [`Detacher`] with a pool of boxes for futures of one type. Starting and completing an operation
/// allocates nothing in the steady state; detaching one allocates once.
///
/// An operation starts on the first poll of its future. Dropping the future before that cancels it.
#[derive(Default)]
pub struct PooledDetacher {
    /// A `Pool<F>`, type-erased because the type of an `async` block cannot be named.
    pool: OnceCell<Rc<dyn Any>>,
}

struct Pool<F> {
    idle: RefCell<Vec<Slot<F>>>,
    detacher: Rc<Detacher>,
}

impl PooledDetacher {
    /// Wraps the future that `operation` returns. If `detach_on_drop` is set, dropping the returned future after its
    /// first poll detaches the operation instead of cancelling it. The first call spawns the background task.
    ///
    /// The closure lets the compiler build the future in its box. An argument would be copied in full, although most
    /// of an `async` block is uninitialized until it runs.
    ///
    /// # Panics
    /// If an earlier call on this instance used another type `F`, that is, another `async` block.
    pub fn start<F: Future + 'static>(
        &self,
        spawn: &impl Spawn,
        operation: impl FnOnce() -> F,
        detach_on_drop: bool,
    ) -> PooledOperation<F> {
        let pool = self.pool.get_or_init(|| {
            Rc::new(Pool::<F> { idle: RefCell::default(), detacher: Detacher::start(spawn) })
        });
        let pool = Rc::clone(pool).downcast::<Pool<F>>().expect("all operations have the same future type");
        let idle = pool.idle.borrow_mut().pop();
        let mut slot = idle.unwrap_or_else(|| Box::pin(None));
        // This also tells the compiler that the assignment runs no destructor.
        assert!(slot.is_none(), "an idle box is empty");
        slot.as_mut().set(Some(operation()));
        PooledOperation { slot: Some(slot), pool, detach_on_drop, is_started: false }
    }
}

impl<F> Pool<F> {
    fn recycle(&self, mut slot: Slot<F>) {
        slot.as_mut().set(None);
        self.idle.borrow_mut().push(slot);
    }
}

/// The future of an operation started by [`PooledDetacher::start`].
pub struct PooledOperation<F: Future + 'static> {
    /// `None` after completion.
    slot: Option<Slot<F>>,
    pool: Rc<Pool<F>>,
    detach_on_drop: bool,
    is_started: bool,
}

impl<F: Future> Future for PooledOperation<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        this.is_started = true;
        let slot = this.slot.as_mut().expect("not polled after completion");
        let operation = slot.as_mut().as_pin_mut().expect("a box in use holds an operation");
        let output = operation.poll(cx);
        if output.is_ready() {
            let slot = this.slot.take().expect("checked above");
            this.pool.recycle(slot);
        }
        output
    }
}

impl<F: Future> Drop for PooledOperation<F> {
    fn drop(&mut self) {
        let Some(slot) = self.slot.take() else { return };
        if self.detach_on_drop && self.is_started {
            let pool = Rc::clone(&self.pool);
            let orphan = Self { slot: Some(slot), pool, detach_on_drop: false, is_started: true };
            self.pool.detacher.detach(Rc::new(RefCell::new(orphan)));
        } else {
            self.pool.recycle(slot);
        }
    }
}

/// A pooled operation whose original future was dropped. Only the background task refers to it.
impl<F: Future> Step for RefCell<PooledOperation<F>> {
    fn step(&self, cx: &mut Context<'_>) -> bool {
        Pin::new(&mut *self.borrow_mut()).poll(cx).is_ready()
    }

    fn mark_detached(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spawn::yield_now;
    use crate::sync::testing::{WakeLog, poll, poll_with};

    #[derive(Default)]
    struct Reactor {
        tasks: RefCell<Vec<Boxed<()>>>,
        /// The numbers of the operations that have completed.
        completed: Rc<RefCell<Vec<u32>>>,
    }

    impl Spawn for Reactor {
        fn spawn(&self, task: impl Future<Output = ()> + 'static) {
            self.tasks.borrow_mut().push(Box::pin(task));
        }
    }

    impl Reactor {
        /// Polls each task often enough to complete any operation.
        fn run(&self) {
            for _ in 0..2 {
                self.tasks.borrow_mut().retain_mut(|task| poll(task).is_pending());
            }
        }

        /// Returns an operation that completes on its second poll.
        fn operation(&self, number: u32) -> impl Future<Output = u32> + use<> {
            let completed = Rc::clone(&self.completed);
            async move {
                yield_now().await;
                completed.borrow_mut().push(number);
                number
            }
        }
    }

    #[test]
    fn an_awaited_operation_runs_in_place() {
        let reactor = Reactor::default();
        let mut future = Detacher::start(&reactor).run(reactor.operation(1));
        assert_eq!((poll(&mut future), poll(&mut future)), (Poll::Pending, Poll::Ready(1)));
    }

    #[test]
    fn dropped_operations_complete_in_detach_order_and_outlive_the_detacher() {
        let reactor = Reactor::default();
        let detacher = Detacher::start(&reactor);
        let [first, second, third] = [1, 2, 3].map(|number| detacher.run(reactor.operation(number)));
        drop((second, first, third));
        assert!(poll(&mut reactor.tasks.borrow_mut()[0]).is_pending());
        drop(detacher);
        reactor.run();
        assert_eq!(*reactor.completed.borrow(), [2, 1, 3]);
        assert!(reactor.tasks.borrow().is_empty(), "the background task has exited");
    }

    #[test]
    fn waiting_detaches_operations_that_are_held_but_not_polled() {
        let (reactor, list, log) = (Reactor::default(), WaitList::default(), WakeLog::default());
        let detacher = Detacher::start(&reactor);
        let mut held = detacher.run(reactor.operation(1));
        let mut wait = Box::pin(detacher.wait_until(&list, || !reactor.completed.borrow().is_empty()));
        assert!(poll(&mut wait).is_pending());
        assert!(poll_with(&mut held, &log.waker(7)).is_pending());
        reactor.run();
        assert_eq!(log.take(), [7]);
        assert!(poll(&mut wait).is_ready());
        assert_eq!(poll(&mut held), Poll::Ready(1));
    }

    #[test]
    fn a_pooled_operation_is_detached_only_if_started_and_requested() {
        let (reactor, detacher) = (Reactor::default(), PooledDetacher::default());
        for (number, is_polled, detach_on_drop) in [(1, false, true), (2, true, false), (3, true, true)] {
            let mut future = detacher.start(&reactor, || reactor.operation(number), detach_on_drop);
            assert!(!is_polled || poll(&mut future).is_pending());
        }
        reactor.run();
        assert_eq!(*reactor.completed.borrow(), [3]);
        let mut future = detacher.start(&reactor, || reactor.operation(4), true);
        assert_eq!((poll(&mut future), poll(&mut future)), (Poll::Pending, Poll::Ready(4)));
        assert_eq!(future.pool.idle.borrow().len(), 1, "all operations used the same box");
        drop((future, detacher));
        reactor.run();
        assert!(reactor.tasks.borrow().is_empty(), "the background task has exited");
    }

    #[test]
    fn operations_are_dropped_when_the_reactor_stops() {
        let (reactor, pooled) = (Reactor::default(), PooledDetacher::default());
        let detacher = Detacher::start(&reactor);
        let start = |number| {
            let mut future = pooled.start(&reactor, || reactor.operation(number), true);
            assert!(poll(&mut future).is_pending());
            (future, detacher.run(reactor.operation(number)))
        };
        let (before, after) = (start(1), start(2));
        reactor.run();
        drop(before);
        reactor.tasks.take();
        drop(after);
        assert!(reactor.completed.borrow().is_empty());
        assert_eq!(Rc::strong_count(&reactor.completed), 1, "no operation is leaked");
    }
}
