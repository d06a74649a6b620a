//! A simulated disk with fault injection. It can crash its node at a chosen operation, fail, hang, slow down,
//! return corrupt data, or disappear.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::{Disk, DiskError, DiskInfo, DiskProbe, Durability};
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Control, Crash, NodeId, SimDisk, SimEnv};

/// Fault injection state shared by all disks of a node. Counts mutating operations, so that a fault can
/// target one of them.
#[derive(Default)]
pub struct Fate {
    /// Number of writes and flushes issued. The first operation is number 1.
    pub issued: Cell<u64>,
    /// The number of the operation to inject a fault at, and the fault.
    pub blow: Cell<Option<(u64, Blow)>>,
    /// True for the remainder of the poll in which the node crashed.
    pub is_dead: Cell<bool>,
}

/// A fault injected at one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blow {
    /// The node crashes while the operation is in flight.
    Crash(Crash),
    /// The operation returns an error. It still takes effect if `done` is true.
    Fail { done: bool },
}

/// The active faults and read counters of one disk.
#[derive(Default)]
pub struct Trouble {
    /// Every write and flush fails.
    pub failing: Cell<bool>,
    /// Every operation fails.
    pub gone: Cell<bool>,
    /// No operation completes until this is cleared.
    pub hangs: Cell<bool>,
    /// Latency added to every operation.
    pub slow: Cell<Duration>,
    /// One in this many reads returns a corrupt byte; 0 disables corruption.
    pub rot: Cell<u64>,
    /// Number of reads that returned corrupt data.
    pub rotten: Cell<u64>,
    /// Number of reads started.
    pub reads: Cell<u64>,
}

#[derive(Clone)]
pub struct TestDisk {
    pub disk: SimDisk,
    pub control: Control,
    pub node: NodeId,
    pub env: SimEnv,
    pub fate: Rc<Fate>,
    pub trouble: Rc<Trouble>,
}

/// Interval at which a hung operation polls whether the disk still hangs.
const LOOK: Duration = Duration::from_millis(1);

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

async fn delay(env: &SimEnv, trouble: &Trouble) {
    if !trouble.slow.get().is_zero() {
        env.sleep_until(env.now().plus(trouble.slow.get())).await;
    }
    while trouble.hangs.get() {
        env.sleep_until(env.now().plus(LOOK)).await;
    }
}

fn failure(trouble: &Trouble) -> DiskError {
    if trouble.gone.get() { DiskError::Gone } else { DiskError::Medium("made to fail".into()) }
}

impl TestDisk {
    /// Runs a mutating operation, subject to the injected faults.
    fn change<F: Future<Output = Result<(), DiskError>> + 'static>(
        &self,
        operation: impl FnOnce() -> F,
    ) -> Boxed<Result<(), DiskError>> {
        let fate = &self.fate;
        if fate.is_dead.get() {
            return Box::pin(std::future::pending());
        }
        fate.issued.set(fate.issued.get() + 1);
        let blow = fate.blow.get().filter(|&(at, _)| at == fate.issued.get()).map(|(_, blow)| blow);
        let fails = self.trouble.failing.get() || self.trouble.gone.get();
        let done = !fails && blow != Some(Blow::Fail { done: false });
        let operation = done.then(operation);
        if let Some(Blow::Crash(how)) = blow {
            fate.is_dead.set(true);
            self.control.crash(self.node, how);
        }
        let (env, trouble) = (self.env.clone(), Rc::clone(&self.trouble));
        Box::pin(async move {
            let failure = failure(&trouble);
            let outcome = match operation {
                Some(operation) => operation.await,
                None => Err(failure.clone()),
            };
            delay(&env, &trouble).await;
            if matches!(blow, Some(Blow::Fail { .. })) { Err(failure) } else { outcome }
        })
    }
}

impl Disk for TestDisk {
    fn info(&self) -> DiskInfo {
        self.disk.info()
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let gone = self.trouble.gone.get();
        self.trouble.reads.set(self.trouble.reads.get() + 1);
        let read = (!gone).then(|| self.disk.read(start, buf));
        let (env, trouble) = (self.env.clone(), Rc::clone(&self.trouble));
        async move {
            let mut data = match read {
                Some(read) => read.await?,
                None => return Err(DiskError::Gone),
            };
            delay(&env, &trouble).await;
            if trouble.rot.get() > 0 && env.random_below(trouble.rot.get()) == 0 {
                let at = env.random_below(data.len() as u64) as usize;
                data[at] ^= 1 << env.random_below(8);
                trouble.rotten.set(trouble.rotten.get() + 1);
            }
            Ok(data)
        }
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        // The disk may read the buffer until the write completes.
        let held = data.clone();
        let write = self.change(|| self.disk.write(start, data, durability));
        async move {
            let written = write.await;
            drop(held);
            written
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.change(|| self.disk.flush())
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.discard(range)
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
