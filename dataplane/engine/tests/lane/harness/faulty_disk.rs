//! A simulated disk with fault injection. It can crash its node at a chosen operation, fail, hang, slow down,
//! return corrupt data, or disappear.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::{Disk, DiskError, DiskInfo, DiskProbe, Durability};
use ashlar_env::overlay::Overlaid;
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Instant, Rng};
use ashlar_sim::{Control, Crash, DiskId, NodeId, SimDisk, SimEnv};

/// Fault injection state shared by all disks of a node. Counts mutating operations, so that a fault can
/// target one of them.
#[derive(Default)]
pub struct FaultSchedule {
    /// Number of writes and flushes issued. The first operation is number 1.
    pub issued: Cell<u64>,
    /// The number of the operation to inject a fault at, and the fault.
    pub injected: Cell<Option<(u64, InjectedFault)>>,
    /// True for the remainder of the poll in which the node crashed.
    pub is_dead: Cell<bool>,
    /// True once the error of the injected fault has been returned.
    pub has_failed: Cell<bool>,
    /// Number of writes and flushes issued while `has_failed` was set.
    pub after: Cell<u64>,
    /// No write or flush completes until this is cleared. Reads do.
    pub hangs: Cell<bool>,
}

impl FaultSchedule {
    /// Sets the fault for a new incarnation of the node.
    pub fn arm(&self, injected: Option<(u64, InjectedFault)>) {
        self.injected.set(injected);
        self.is_dead.set(false);
    }
}

/// A fault injected at one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedFault {
    /// The node crashes while the operation is in flight.
    Crash(Crash),
    /// The operation returns an error. It still takes effect if `done` is true.
    Fail { done: bool },
}

/// The active faults and read counters of one disk.
#[derive(Default)]
pub struct DiskState {
    /// Every write and flush fails.
    pub failing: Cell<bool>,
    /// Every operation fails.
    pub gone: Cell<bool>,
    /// No operation completes until this is cleared.
    pub hangs: Cell<bool>,
    /// Data writes do not start until this is cleared. Any write but a 4096-byte page (a header or fences) is data.
    pub holds_data: Cell<bool>,
    /// Discards do not start until this is cleared.
    pub holds_discards: Cell<bool>,
    /// Every data write corrupts one byte.
    pub corrupts_data: Cell<bool>,
    /// The byte offset of each write, in issue order.
    pub writes: RefCell<Vec<u64>>,
    /// Latency added to every operation.
    pub slow: Cell<Duration>,
    /// One in this many reads returns a corrupt byte; 0 disables corruption.
    pub corrupt_one_in: Cell<u64>,
    /// Number of reads that returned corrupt data.
    pub corrupt_reads: Cell<u64>,
    /// Number of reads started.
    pub reads: Cell<u64>,
    /// Number of bytes written.
    pub written_bytes: Cell<u64>,
    /// The throughput that reads and writes share; 0 is unlimited.
    pub bytes_per_second: Cell<u64>,
    /// When the transfers that have started will be complete.
    busy_until: Cell<Option<Instant>>,
}

/// Waits until the disk has transferred `bytes`, after the data of all earlier operations.
async fn transfer(env: &SimEnv, disk_state: &DiskState, bytes: usize) {
    if let Some(nanos) = (bytes as u64 * 1_000_000_000).checked_div(disk_state.bytes_per_second.get()) {
        let start = disk_state.busy_until.get().map_or(env.now(), |until| until.max(env.now()));
        let end = start.plus(Duration::from_nanos(nanos));
        disk_state.busy_until.set(Some(end));
        env.sleep_until(end).await;
    }
}

#[derive(Clone)]
pub struct TestDisk {
    pub disk: SimDisk,
    pub node: NodeId,
    pub env: SimEnv,
    pub fault_schedule: Rc<FaultSchedule>,
    pub disk_state: Rc<DiskState>,
}

/// Interval at which a hung operation polls whether the disk still hangs.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

async fn delay(env: &SimEnv, disk_state: &DiskState) {
    if !disk_state.slow.get().is_zero() {
        env.sleep_until(env.now().plus(disk_state.slow.get())).await;
    }
    wait_while(env, &disk_state.hangs).await;
}

async fn wait_while(env: &SimEnv, flag: &Cell<bool>) {
    while flag.get() {
        env.sleep_until(env.now().plus(POLL_INTERVAL)).await;
    }
}

fn failure(disk_state: &DiskState) -> DiskError {
    if disk_state.gone.get() { DiskError::Gone } else { DiskError::Medium("injected failure".into()) }
}

impl TestDisk {
    /// Opens `disk` on the node of `env`, without faults. A store on a plain `SimDisk` would be compiled separately.
    pub fn open(env: &SimEnv, disk: DiskId) -> Self {
        let (disk, node, env) = (env.open_disk(disk), env.node(), env.clone());
        Self { disk, node, env, fault_schedule: Rc::default(), disk_state: Rc::default() }
    }

    /// Makes the disk follow `fault_schedule`.
    pub fn scheduled(self, fault_schedule: &Rc<FaultSchedule>) -> Self {
        Self { fault_schedule: Rc::clone(fault_schedule), ..self }
    }

    /// Runs a mutating operation, subject to the injected faults.
    fn change<F: Future<Output = Result<(), DiskError>> + 'static>(
        &self,
        operation: impl FnOnce() -> F,
    ) -> Boxed<Result<(), DiskError>> {
        let fault_schedule = Rc::clone(&self.fault_schedule);
        if fault_schedule.is_dead.get() {
            return Box::pin(std::future::pending());
        }
        fault_schedule.issued.set(fault_schedule.issued.get() + 1);
        fault_schedule.after.update(|count| count + u64::from(fault_schedule.has_failed.get()));
        let injected = fault_schedule
            .injected
            .get()
            .filter(|&(at, _)| at == fault_schedule.issued.get())
            .map(|(_, injected)| injected);
        let fails = self.disk_state.failing.get() || self.disk_state.gone.get();
        let done = !fails && injected != Some(InjectedFault::Fail { done: false });
        let operation = done.then(operation);
        if let Some(InjectedFault::Crash(how)) = injected {
            fault_schedule.is_dead.set(true);
            Control::of(&self.env).crash(self.node, how);
        }
        let (env, disk_state) = (self.env.clone(), Rc::clone(&self.disk_state));
        Box::pin(async move {
            let failure = failure(&disk_state);
            let outcome = match operation {
                Some(operation) => operation.await,
                None => Err(failure.clone()),
            };
            delay(&env, &disk_state).await;
            wait_while(&env, &fault_schedule.hangs).await;
            if matches!(injected, Some(InjectedFault::Fail { .. })) {
                fault_schedule.has_failed.set(true);
                return Err(failure);
            }
            outcome
        })
    }
}

impl Overlaid for TestDisk {
    fn overlaid(&self) -> Self {
        Self { disk: self.disk.overlaid(), ..self.clone() }
    }
}

impl Disk for TestDisk {
    fn info(&self) -> DiskInfo {
        self.disk.info()
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let gone = self.disk_state.gone.get();
        self.disk_state.reads.set(self.disk_state.reads.get() + 1);
        let read = (!gone).then(|| self.disk.read(start, buf));
        let (env, disk_state) = (self.env.clone(), Rc::clone(&self.disk_state));
        async move {
            let mut data = match read {
                Some(read) => read.await?,
                None => return Err(DiskError::Gone),
            };
            transfer(&env, &disk_state, data.len()).await;
            delay(&env, &disk_state).await;
            if disk_state.corrupt_one_in.get() > 0 && env.random_below(disk_state.corrupt_one_in.get()) == 0 {
                let at = env.random_below(data.len() as u64) as usize;
                data[at] ^= 1 << env.random_below(8);
                disk_state.corrupt_reads.set(disk_state.corrupt_reads.get() + 1);
            }
            Ok(data)
        }
    }

    fn write(
        &self,
        start: u64,
        mut data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        // The disk may read the buffer until the write completes.
        let held = data.clone();
        let is_data = data.len() != 4096;
        self.disk_state.writes.borrow_mut().push(start);
        if is_data && self.disk_state.corrupts_data.get() {
            let mut bytes = data.to_vec();
            bytes[data.len() / 2] ^= 1;
            data = Buf::from_heap(bytes.into());
        }
        let write: Boxed<_> = if is_data && self.disk_state.holds_data.get() {
            let this = self.clone();
            Box::pin(async move {
                wait_while(&this.env, &this.disk_state.holds_data).await;
                this.change(|| this.disk.write(start, data, durability)).await
            })
        } else {
            self.change(|| self.disk.write(start, data, durability))
        };
        let (env, disk_state) = (self.env.clone(), Rc::clone(&self.disk_state));
        disk_state.written_bytes.update(|bytes| bytes + held.len() as u64);
        async move {
            let written = write.await;
            transfer(&env, &disk_state, held.len()).await;
            drop(held);
            written
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.change(|| self.disk.flush())
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let this = self.clone();
        let discard = (!self.disk_state.holds_discards.get()).then(|| self.disk.discard(range));
        async move {
            if let Some(discard) = discard {
                return discard.await;
            }
            wait_while(&this.env, &this.disk_state.holds_discards).await;
            this.disk.discard(range).await
        }
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.change(|| self.disk.write_zeroes(range, free, durability))
    }

    fn preallocate(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.preallocate(range)
    }

    fn probe(&self) -> impl Future<Output = Result<DiskProbe, DiskError>> + 'static {
        self.disk.probe()
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.resize(size_bytes)
    }
}
