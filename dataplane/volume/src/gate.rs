//! The gate before a volume, which can be closed to new operations and drained.

use std::cell::{Cell, OnceCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use ashlar_env::sync::{Detacher, WaitList};
use ashlar_env::volume::{Operation, Outcome};
use ashlar_env::{Env, VolumeError};

use crate::start::{BoxedOperation, OperationFuture};

/// Admits operations to a volume, and fails the others with [`VolumeError::NotServed`]. Clones share the gate.
///
/// An admitted operation costs a few counters. A read whose future is dropped is cancelled, and any other operation
/// counts as running until it has ended.
#[derive(Clone)]
pub struct Gate<E>(Rc<Shared<E>>);

struct Shared<E> {
    env: E,
    is_closed: Cell<bool>,
    admits_writes: Cell<bool>,
    /// True while new operations must wait for the running ones.
    is_held: Cell<bool>,
    /// See [`Gate::refuse_as_aborted`].
    refuses_as_aborted: Cell<bool>,
    running: Rc<Running>,
}

/// The operations that a gate and its predecessors have started.
#[derive(Default)]
struct Running {
    count: Cell<usize>,
    drained: WaitList,
    reads: Tally,
    writes: Tally,
    /// See [`Gate::counting`].
    total: Arc<AtomicU64>,
    /// Created with the first operation that it may have to complete.
    detacher: OnceCell<Rc<Detacher>>,
}

/// How one kind of operation has fared during an interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Flow {
    /// None has ended, and none is running.
    #[default]
    Idle,
    /// Some have ended, and none with [`VolumeError::NotServed`].
    Moving,
    /// Some have ended with that error, or none has ended although some are running.
    Stuck,
}

/// How the operations behind a gate have fared during an interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The reads.
    pub reads: Flow,
    /// The operations that change blocks.
    pub writes: Flow,
}

/// The running operations of one kind, and the worst outcome in the current interval.
#[derive(Default)]
struct Tally {
    running: Cell<usize>,
    outcome: Cell<Flow>,
}

impl Tally {
    fn record(&self, is_served: bool) {
        let is_moving = is_served && self.outcome.get() != Flow::Stuck;
        self.outcome.set(if is_moving { Flow::Moving } else { Flow::Stuck });
    }

    fn take(&self) -> Flow {
        match self.outcome.take() {
            Flow::Idle if self.running.get() > 0 => Flow::Stuck,
            outcome => outcome,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
    Other,
}

impl Running {
    fn tally(&self, kind: Kind) -> Option<&Tally> {
        match kind {
            Kind::Read => Some(&self.reads),
            Kind::Write => Some(&self.writes),
            Kind::Other => None,
        }
    }

    fn count_operation(&self) {
        // Only this reactor writes it, so it needs no atomic addition.
        self.total.store(self.total.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    fn begin(&self) {
        self.count.update(|count| count + 1);
    }

    fn end(&self) {
        self.count.update(|count| count - 1);
        if self.count.get() == 0 {
            self.drained.notify();
        }
    }
}

/// An operation that has passed a gate.
struct Passage<F: OperationFuture> {
    /// `None` once the operation has ended.
    future: Option<F>,
    running: Rc<Running>,
    kind: Kind,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It has not been polled, and so has no effect yet.
    New,
    Started,
    /// Its caller has dropped it, and the detacher completes it.
    Detached,
}

impl<F: OperationFuture> Passage<F> {
    fn end(&self) {
        self.running.tally(self.kind).inspect(|it| it.running.update(|count| count - 1));
        self.running.end();
    }

    #[cold]
    fn abandon(&mut self) {
        let Self { future, running, kind, stage } = self;
        match running.detacher.get().filter(|_| *stage == Stage::Started && *kind != Kind::Read) {
            Some(detacher) => {
                let future = future.take();
                let running = Rc::clone(running);
                drop(detacher.run(Self { future, running, kind: *kind, stage: Stage::Detached }));
            }
            None => self.end(),
        }
    }
}

impl<F: OperationFuture> Future for Passage<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let result = Pin::new(self.future.as_mut().expect("not polled after completion")).poll(cx);
        if let Poll::Ready(result) = &result {
            self.future = None;
            let is_served = !matches!(result, Err(VolumeError::NotServed));
            self.running.tally(self.kind).inspect(|it| it.record(is_served));
            self.end();
        } else if self.stage == Stage::New {
            self.stage = Stage::Started;
        }
        result
    }
}

impl<F: OperationFuture> Drop for Passage<F> {
    fn drop(&mut self) {
        if self.future.is_some() {
            self.abandon();
        }
    }
}

type Wait = Pin<Box<dyn Future<Output = ()>>>;

impl<E> Gate<E> {
    /// Creates an open gate.
    pub fn new(env: E) -> Self {
        Self::with_running(env, Rc::default())
    }

    /// Creates an open gate, which counts its operations and those of its successors in `total`. No other
    /// reactor may write to `total`.
    pub fn counting(env: E, total: Arc<AtomicU64>) -> Self {
        Self::with_running(env, Rc::new(Running { total, ..Running::default() }))
    }

    /// Closes this gate, and returns an open one whose [`Self::drained`] also waits for this one's operations.
    #[must_use]
    pub fn replace(&self, env: E) -> Self {
        self.close();
        Self::with_running(env, Rc::clone(&self.0.running))
    }

    fn with_running(env: E, running: Rc<Running>) -> Self {
        let ((is_closed, is_held, refuses_as_aborted), admits_writes) = (Default::default(), Cell::new(true));
        Self(Rc::new(Shared { env, is_closed, admits_writes, is_held, refuses_as_aborted, running }))
    }

    /// Fails the operations that are not admitted with [`VolumeError::Aborted`], which tells the caller that they have
    /// not run.
    pub fn refuse_as_aborted(&self) {
        self.0.refuses_as_aborted.set(true);
    }

    /// Delays new operations until the running ones have ended, including those of replaced gates.
    pub fn hold_until_drained(&self) {
        self.0.is_held.set(true);
    }

    /// Like [`Self::hold_until_drained`], and `wait` counts as a running operation. The caller must run the returned
    /// future to completion.
    pub fn hold_during(&self, wait: Wait) -> Wait {
        let running = Rc::clone(&self.0.running);
        running.begin();
        self.hold_until_drained();
        Box::pin(async move {
            wait.await;
            running.end();
        })
    }

    /// Returns true if new operations must wait for the running ones.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.0.is_held.get()
    }

    /// Sets whether operations that change blocks may start.
    pub fn admit_writes(&self, admits: bool) {
        self.0.admits_writes.set(admits);
    }

    /// Returns true if operations that change blocks may start.
    #[must_use]
    pub fn admits_writes(&self) -> bool {
        !self.0.is_closed.get() && self.0.admits_writes.get()
    }

    /// Starts no more operations, permanently.
    pub fn close(&self) {
        self.0.is_closed.set(true);
        self.0.running.drained.notify();
    }

    /// Returns the progress since the last call, including that of replaced gates.
    #[must_use]
    pub fn take_progress(&self) -> Progress {
        Progress { reads: self.0.running.reads.take(), writes: self.0.running.writes.take() }
    }

    /// Waits until no operation is running.
    pub async fn drained(&self) {
        self.0.running.drained.wait_until(|| self.0.running.count.get() == 0).await;
    }
}

impl<E: Env> Gate<E> {
    /// Counts `operation` as running, if the operation may start at once. Otherwise the caller must use
    /// [`Self::enter_later`].
    #[inline]
    #[must_use]
    pub fn try_enter(&self, operation: &Operation) -> Option<GateEntry> {
        (!self.is_held() && self.admits(operation)).then(|| self.enter(operation))
    }

    /// Returns a future that waits while the gate is held, and then refuses `operation` or passes it to `start`.
    pub fn enter_later<F: OperationFuture>(
        &self,
        operation: Operation,
        start: impl FnOnce(Operation) -> F + 'static,
    ) -> BoxedOperation {
        let gate = self.clone();
        Box::pin(async move {
            let Shared { is_held, is_closed, refuses_as_aborted, running, .. } = &*gate.0;
            running
                .drained
                .wait_until(|| !is_held.get() || is_closed.get() || running.count.get() == 0)
                .await;
            is_held.set(false);
            match gate.admits(&operation) {
                true => gate.enter(&operation).attach(start(operation)).await,
                false if refuses_as_aborted.get() => Err(VolumeError::Aborted),
                false => Err(VolumeError::NotServed),
            }
        })
    }

    /// Attempts a synchronous `read` if the gate is open, and counts the read if it succeeds.
    #[inline]
    pub fn try_read(&self, read: impl FnOnce() -> Option<Outcome>) -> Option<Outcome> {
        let Shared { is_closed, is_held, running, .. } = &*self.0;
        if is_held.get() || is_closed.get() {
            return None;
        }
        let outcome = read()?;
        running.count_operation();
        running.reads.record(true);
        Some(outcome)
    }

    fn admits(&self, operation: &Operation) -> bool {
        !self.0.is_closed.get() && (self.0.admits_writes.get() || !operation.is_write())
    }

    fn enter(&self, operation: &Operation) -> GateEntry {
        let running = Rc::clone(&self.0.running);
        let kind = match operation {
            Operation::Read { .. } => Kind::Read,
            _ if operation.is_write() => Kind::Write,
            _ => Kind::Other,
        };
        if kind != Kind::Read {
            running.detacher.get_or_init(|| Detacher::start(&self.0.env));
        }
        running.begin();
        running.count_operation();
        running.tally(kind).inspect(|it| it.running.update(|count| count + 1));
        GateEntry { running, kind }
    }
}

/// An operation that a gate has admitted. The caller must call [`Self::attach`], or the gate never drains.
#[must_use]
pub struct GateEntry {
    running: Rc<Running>,
    kind: Kind,
}

impl GateEntry {
    /// Returns a future that polls the operation's `future`, and tells the gate when the operation has ended.
    #[inline]
    pub fn attach<F: OperationFuture>(self, future: F) -> impl OperationFuture + use<F> {
        Passage { future: Some(future), running: self.running, kind: self.kind, stage: Stage::New }
    }
}
