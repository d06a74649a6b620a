//! Support for simulations and fuzzing. Nothing here may be used in production.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_consensus::storage::{Change, Key, MemoryStorage, Storage, StorageError, StorageErrorKind};
use ashlar_env::Env;
use ashlar_env::sync::WaitList;
use futures_lite::future::or;

use crate::executor::{Computation, Executor, Job};
use crate::records::{Admission, Application, Endorsements, Grant, Local, NodeIds, Process, Roster};
use crate::start::Config;

/// Returns the default settings, with TLS that is reproducible and therefore insecure.
#[must_use]
pub fn config() -> Config {
    let mut config = Config::default();
    config.transport.crypto = ashlar_peer::testing::insecure_crypto();
    config
}

/// Returns the answer of a member that has applied the removal of `node`.
#[must_use]
pub fn removal_report(node: crate::NodeId) -> Vec<u8> {
    NodeIds(vec![node]).encode()
}

/// Makes every sync of a [`MemoryDisk`] fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The kind of the error.
    pub kind: StorageErrorKind,
    /// True if the changes become durable despite the error.
    pub is_durable: bool,
}

/// A simulated store that outlives the crashes of its node. Clones share it.
///
/// A job takes effect at the end of its latency, so a crash before that loses it. A crash under a [`Fault`]
/// that is durable models a write whose completion was lost.
#[derive(Clone, Default)]
pub struct MemoryDisk(Rc<RefCell<Disk>>);

#[derive(Clone, Default)]
struct Disk {
    records: MemoryStorage,
    latency: Duration,
    latency_changed: Rc<WaitList>,
    computation_time: Duration,
    computations: u64,
    fault: Option<Fault>,
    is_reserve_short: bool,
    syncs: u64,
    syncs_late: bool,
    /// With `syncs_late`, the records including the latest write.
    cache: Option<MemoryStorage>,
}

impl MemoryDisk {
    /// Returns an executor for a new process, which runs as a task of `env`.
    pub fn executor(&self, env: impl Env) -> Box<dyn Executor> {
        self.0.borrow_mut().cache = None;
        let (store, worker) = (Rc::new(Queue::<Job>::new()), Rc::new(Queue::<Computation>::new()));
        let (disk, jobs, clock) = (self.clone(), Rc::clone(&store), env.clone());
        env.spawn(async move {
            while let Some(job) = jobs.next().await {
                let (latency, changed) =
                    (disk.0.borrow().latency, Rc::clone(&disk.0.borrow().latency_changed));
                let has_recovered = changed.wait_until(|| disk.0.borrow().latency < latency);
                or(clock.sleep_until(clock.now().plus(latency)), has_recovered).await;
                job(&mut *disk.0.borrow_mut());
            }
            jobs.is_closed.set(true);
            jobs.changed.notify();
        });
        let (disk, computations, clock) = (self.clone(), Rc::clone(&worker), env.clone());
        env.spawn(async move {
            while let Some(computation) = computations.next().await {
                let time = disk.0.borrow().computation_time;
                clock.sleep_until(clock.now().plus(time)).await;
                computation();
                disk.0.borrow_mut().computations += 1;
            }
        });
        Box::new(Queues { store, worker })
    }

    /// Sets the duration of each later job. A shorter one also completes the job in flight. Default: 0.
    pub fn set_latency(&self, latency: Duration) {
        self.0.borrow_mut().latency = latency;
        self.0.borrow().latency_changed.notify();
    }

    /// Sets the duration of each later computation. Default: 0.
    pub fn set_computation_time(&self, time: Duration) {
        self.0.borrow_mut().computation_time = time;
    }

    /// Returns the number of completed computations.
    #[must_use]
    pub fn computations(&self) -> u64 {
        self.0.borrow().computations
    }

    /// Starts or ends a fault.
    pub fn set_fault(&self, fault: Option<Fault>) {
        self.0.borrow_mut().fault = fault;
    }

    /// Sets whether the disk is too full to replenish the reserve. Syncs still succeed.
    pub fn set_reserve_short(&self, is_short: bool) {
        self.0.borrow_mut().is_reserve_short = is_short;
    }

    /// Plants a bug: each sync succeeds at once, but takes effect only with the process's next write.
    pub fn plant_late_sync(&self) {
        self.0.borrow_mut().syncs_late = true;
    }

    /// Returns the number of successful syncs.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.0.borrow().syncs
    }

    /// Returns the node's secret key, as a thief of the disk finds it.
    ///
    /// # Panics
    /// If the disk has none.
    #[must_use]
    pub fn node_key(&self) -> [u8; 32] {
        let record = ashlar_consensus::local_record(&self.0.borrow().records).ok().flatten();
        record.and_then(|record| Local::decode(&record).ok()).expect("the disk has a local record").key
    }

    /// Returns an independent copy, like that of a data directory.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        Self(Rc::new(self.0.as_ref().clone()))
    }
}

impl Storage for Disk {
    fn write(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        if self.syncs_late {
            self.records = self.cache.take().unwrap_or_else(|| self.records.clone());
            let cache = self.cache.insert(self.records.clone());
            return cache.write(changes).and_then(|()| cache.sync());
        }
        self.records.write(changes)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        let Some(Fault { kind, is_durable }) = self.fault else {
            self.syncs += 1;
            return self.records.sync();
        };
        if is_durable {
            self.records.sync()?;
        }
        self.records.crash();
        Err(error(kind))
    }

    fn replenish(&mut self) -> Result<(), StorageError> {
        if self.is_reserve_short { Err(error(StorageErrorKind::NoSpace)) } else { Ok(()) }
    }

    fn scan(&self, visit: &mut dyn FnMut(Key, &[u8])) -> Result<(), StorageError> {
        self.records.scan(visit)
    }
}

fn error(kind: StorageErrorKind) -> StorageError {
    let message = match kind {
        StorageErrorKind::NoSpace => "there is no space left for the control state in memory",
        _ => "cannot write to the control state in memory",
    };
    StorageError { kind, message: message.to_owned() }
}

struct Queue<T> {
    items: RefCell<VecDeque<T>>,
    is_closing: Cell<bool>,
    is_closed: Cell<bool>,
    changed: WaitList,
}

impl<T> Queue<T> {
    fn new() -> Self {
        let (items, is_closing, is_closed, changed) = Default::default();
        Self { items, is_closing, is_closed, changed }
    }

    fn push(&self, item: T) {
        if !self.is_closing.get() {
            self.items.borrow_mut().push_back(item);
            self.changed.notify();
        }
    }

    fn close(&self) {
        self.is_closing.set(true);
        self.changed.notify();
    }

    async fn next(&self) -> Option<T> {
        self.changed.wait_until(|| self.is_closing.get() || !self.items.borrow().is_empty()).await;
        self.items.borrow_mut().pop_front()
    }
}

struct Queues {
    store: Rc<Queue<Job>>,
    worker: Rc<Queue<Computation>>,
}

impl Executor for Queues {
    fn submit(&self, job: Job) {
        self.store.push(job);
    }

    fn compute(&self, computation: Computation) {
        self.worker.push(computation);
    }

    fn close(&self) -> Pin<Box<dyn Future<Output = ()>>> {
        self.store.close();
        self.worker.close();
        let store = Rc::clone(&self.store);
        Box::pin(async move { store.changed.wait_until(|| store.is_closed.get()).await })
    }
}

/// Passes `data` to every decoder of this crate.
///
/// # Panics
/// If a decoded value has another encoding.
pub fn fuzz(data: &[u8]) {
    let encoded = [
        Admission::decode(data).map(|value| value.encode()),
        Application::decode(data).map(|value| value.encode()),
        Endorsements::decode(data).map(|value| value.encode()),
        Grant::decode(data).map(|value| value.encode()),
        Local::decode(data).map(|value| value.encode()),
        NodeIds::decode(data).map(|value| value.encode()),
        Roster::decode(data).map(|value| value.encode()),
        Process::decode(data).map(|value| value.encode()),
    ];
    encoded.into_iter().flatten().for_each(|encoded| assert_eq!(encoded, data));
}
