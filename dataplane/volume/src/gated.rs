//! A volume that can be closed to new operations and drained.

use std::cell::{Cell, OnceCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use ashlar_env::sync::{Detacher, WaitList};
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::{Env, Volume, VolumeError};

use crate::OneOf;
use crate::start::{OperationFuture, Start};

/// A volume that fails the operations that it does not admit with [`VolumeError::NotServed`]. Clones share it.
///
/// An admitted operation costs a few counters. A read whose future is dropped is cancelled, and any other operation
/// counts as running until it has ended.
#[derive(Clone)]
pub struct Gated<E, V>(Rc<Shared<E, V>>);

struct Shared<E, V> {
    env: E,
    volume: V,
    is_closed: Cell<bool>,
    admits_writes: Cell<bool>,
    /// True while new operations must wait for the running ones.
    is_held: Cell<bool>,
    /// See [`Gated::refuse_as_aborted`].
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
    /// See [`Gated::counting`].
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
                let (future, running) = (future.take(), Rc::clone(running));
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

impl<E, V> Gated<E, V> {
    /// Wraps `volume` in an open gate.
    pub fn new(env: E, volume: V) -> Self {
        Self::with_running(env, volume, Rc::default())
    }

    /// Wraps `volume` in an open gate, which counts its operations and those of its successors in `total`. No other
    /// reactor may write to `total`.
    pub fn counting(env: E, volume: V, total: Arc<AtomicU64>) -> Self {
        Self::with_running(env, volume, Rc::new(Running { total, ..Running::default() }))
    }

    /// Closes this gate, and wraps `volume` in an open one whose [`Self::drained`] also waits for this one's operations.
    #[must_use]
    pub fn replace(&self, env: E, volume: V) -> Self {
        self.close();
        Self::with_running(env, volume, Rc::clone(&self.0.running))
    }

    fn with_running(env: E, volume: V, running: Rc<Running>) -> Self {
        let ((is_closed, is_held, refuses_as_aborted), admits_writes) = (Default::default(), Cell::new(true));
        Self(Rc::new(Shared { env, volume, is_closed, admits_writes, is_held, refuses_as_aborted, running }))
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

    /// Returns the wrapped volume.
    #[must_use]
    pub fn volume(&self) -> &V {
        &self.0.volume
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

impl<E: Env, V: Start> Shared<E, V> {
    fn admits(&self, operation: &Operation) -> bool {
        !self.is_closed.get() && (self.admits_writes.get() || !operation.is_write())
    }

    fn pass(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, V> {
        let running = Rc::clone(&self.running);
        let kind = match operation {
            Operation::Read { .. } => Kind::Read,
            _ if operation.is_write() => Kind::Write,
            _ => Kind::Other,
        };
        if kind != Kind::Read {
            running.detacher.get_or_init(|| Detacher::start(&self.env));
        }
        running.begin();
        running.count_operation();
        running.tally(kind).inspect(|it| it.running.update(|count| count + 1));
        Passage { future: Some(self.volume.start(issuer, operation)), running, kind, stage: Stage::New }
    }

    /// Handles an operation that cannot pass at once.
    async fn delay(self: Rc<Self>, issuer: Issuer, operation: Operation) -> Result<Outcome, VolumeError> {
        let may_proceed = || !self.is_held.get() || self.is_closed.get() || self.running.count.get() == 0;
        self.running.drained.wait_until(may_proceed).await;
        self.is_held.set(false);
        match self.admits(&operation) {
            true => self.pass(issuer, operation).await,
            false if self.refuses_as_aborted.get() => Err(VolumeError::Aborted),
            false => Err(VolumeError::NotServed),
        }
    }
}

impl<E: Env, V: Start> Start for Gated<E, V> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, V> {
        if !self.0.is_held.get() && self.0.admits(&operation) {
            OneOf::First(self.0.pass(issuer, operation))
        } else {
            OneOf::Second(Box::pin(Rc::clone(&self.0).delay(issuer, operation)))
        }
    }
}

impl<E: Env, V: Start> Volume for Gated<E, V> {
    fn info(&self) -> VolumeInfo {
        self.0.volume.info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        let Shared { volume, is_closed, is_held, running, .. } = &*self.0;
        if is_held.get() || is_closed.get() {
            return None;
        }
        let outcome = volume.try_execute(issuer, operation)?;
        running.count_operation();
        running.reads.record(true);
        Some(outcome)
    }
}

/// A volume whose writes pass a gate. Other operations do so only while the gate is held, so reads keep their fast
/// path.
#[derive(Clone)]
pub struct WriteGated<E, V>(pub Gated<E, V>);

impl<E: Env, V: Start> Start for WriteGated<E, V> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, V> {
        let Self(gate) = self;
        if operation.is_write() || gate.0.is_held.get() {
            OneOf::First(gate.start(issuer, operation))
        } else {
            OneOf::Second(gate.volume().start(issuer, operation))
        }
    }
}

impl<E: Env, V: Start> Volume for WriteGated<E, V> {
    fn info(&self) -> VolumeInfo {
        self.0.info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        let Self(gate) = self;
        if gate.0.is_held.get() { None } else { gate.volume().try_execute(issuer, operation) }
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.0.volume().abort_queued(issuer);
    }

    fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        self.0.volume().set_write_policy(issuer, policy);
    }
}
