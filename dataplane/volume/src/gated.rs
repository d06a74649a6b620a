//! A volume that can be closed to new operations and drained.

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;

use ashlar_env::sync::{PooledDetacher, WaitList};
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Env, Volume, VolumeError};

use crate::any::{OperationFuture, Start};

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
}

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
            gate.running.count.update(|count| count + 1);
            let result = gate.volume.execute(issuer, operation).await;
            gate.running.count.update(|count| count - 1);
            if gate.running.count.get() == 0 {
                gate.running.drained.notify();
            }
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
