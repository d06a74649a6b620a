//! A volume that can be closed to new operations and drained.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use ashlar_env::sync::{PooledDetacher, WaitList};
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::{Env, Volume, VolumeError};

use crate::OneOf;
use crate::start::{OperationFuture, Start};

/// A volume that fails the operations that it does not admit with [`VolumeError::NotServed`]. Clones share it.
#[derive(Clone)]
pub struct Gated<E, V>(Rc<Shared<E, V>>);

struct Shared<E, V> {
    env: E,
    volume: V,
    is_closed: Cell<bool>,
    admits_writes: Cell<bool>,
    /// True while new operations must wait for the running ones.
    is_held: Cell<bool>,
    running: Rc<Running>,
    futures: PooledDetacher,
}

/// The operations that a gate and its predecessors have started.
#[derive(Default)]
struct Running {
    count: Cell<usize>,
    drained: WaitList,
    reads: Tally,
    writes: Tally,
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
    fn end(&self, result: &Result<Outcome, VolumeError>) {
        self.running.update(|count| count - 1);
        let is_stuck = matches!(result, Err(VolumeError::NotServed)) || self.outcome.get() == Flow::Stuck;
        self.outcome.set(if is_stuck { Flow::Stuck } else { Flow::Moving });
    }

    fn take(&self) -> Flow {
        match self.outcome.take() {
            Flow::Idle if self.running.get() > 0 => Flow::Stuck,
            outcome => outcome,
        }
    }
}

impl Running {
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

type Wait = Pin<Box<dyn Future<Output = ()>>>;

impl<E, V> Gated<E, V> {
    /// Wraps `volume` in an open gate.
    pub fn new(env: E, volume: V) -> Self {
        Self::with_running(env, volume, Rc::default())
    }

    /// Closes this gate, and wraps `volume` in an open one whose [`Self::drained`] also waits for this one's operations.
    #[must_use]
    pub fn replace(&self, env: E, volume: V) -> Self {
        self.close();
        Self::with_running(env, volume, Rc::clone(&self.0.running))
    }

    fn with_running(env: E, volume: V, running: Rc<Running>) -> Self {
        let ((is_closed, is_held, futures), admits_writes) = (Default::default(), Cell::new(true));
        Self(Rc::new(Shared { env, volume, is_closed, admits_writes, is_held, running, futures }))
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

impl<E: Env, V: Volume> Start for Gated<E, V> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, V> {
        let gate = Rc::clone(&self.0);
        let run = async move {
            if gate.is_held.get() {
                let may_proceed =
                    || !gate.is_held.get() || gate.is_closed.get() || gate.running.count.get() == 0;
                gate.running.drained.wait_until(may_proceed).await;
                gate.is_held.set(false);
            }
            if gate.is_closed.get() || !gate.admits_writes.get() && operation.is_write() {
                return Err(VolumeError::NotServed);
            }
            let tally = match operation {
                Operation::Read { .. } => Some(&gate.running.reads),
                _ => operation.is_write().then_some(&gate.running.writes),
            };
            gate.running.begin();
            tally.inspect(|it| it.running.update(|count| count + 1));
            let result = gate.volume.execute(issuer, operation).await;
            tally.inspect(|it| it.end(&result));
            gate.running.end();
            result
        };
        self.0.futures.start(&self.0.env, run, true)
    }
}

impl<E: Env, V: Volume> Volume for Gated<E, V> {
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
