//! A disk wrapper that crashes its node or fails at a chosen operation, and counts the writes issued after a
//! failure.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::units::ByteRange;
use ashlar_sim::{Control, Crash, NodeId, SimDisk};

/// A fault injected at one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedFault {
    /// The node crashes while the operation is in flight.
    Crash(Crash),
    /// The operation returns an error.
    Fail {
        /// True if the operation still takes effect.
        done: bool,
    },
}

/// Counters of a disk's mutating operations. The first operation is number 1.
#[derive(Default)]
pub struct Counters {
    pub issued: Cell<u64>,
    /// True once an operation has failed and its error has been returned.
    pub has_failed: Cell<bool>,
    /// Number of writes and flushes issued after `has_failed` was set.
    pub after: Cell<u64>,
    /// No operation completes until this is cleared.
    pub hangs: Cell<bool>,
}

/// Interval at which a hung operation polls whether the disk still hangs.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Clone)]
pub struct FaultyDisk {
    pub disk: SimDisk,
    pub control: Control,
    pub node: NodeId,
    pub count: Rc<Counters>,
    pub injected: Option<(u64, InjectedFault)>,
    pub is_dead: Rc<Cell<bool>>,
}

impl FaultyDisk {
    /// Runs a mutating operation, subject to the injected fault.
    fn run<F: Future<Output = Result<(), DiskError>> + 'static>(
        &self,
        operation: impl FnOnce() -> F,
    ) -> Pin<Box<dyn Future<Output = Result<(), DiskError>>>> {
        let count = Rc::clone(&self.count);
        if self.is_dead.get() {
            // The node crashed earlier in the current poll.
            return Box::pin(std::future::pending());
        }
        let env = self.control.env(self.node, 0);
        count.issued.set(count.issued.get() + 1);
        if count.has_failed.get() {
            count.after.set(count.after.get() + 1);
        }
        let injected =
            self.injected.filter(|&(at, _)| at == count.issued.get()).map(|(_, injected)| injected);
        let operation =
            if injected == Some(InjectedFault::Fail { done: false }) { None } else { Some(operation()) };
        if let Some(InjectedFault::Crash(how)) = injected {
            self.is_dead.set(true);
            self.control.crash(self.node, how);
        }
        Box::pin(async move {
            let outcome = match operation {
                Some(operation) => operation.await,
                None => Ok(()),
            };
            while count.hangs.get() {
                env.sleep_until(env.now().plus(POLL_INTERVAL)).await;
            }
            if let Some(InjectedFault::Fail { .. }) = injected {
                count.has_failed.set(true);
                return Err(DiskError::Medium("injected failure".into()));
            }
            outcome
        })
    }
}

impl Disk for FaultyDisk {
    fn info(&self) -> DiskInfo {
        self.disk.info()
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        self.disk.read(start, buf)
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.run(|| self.disk.write(start, data, durability))
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.run(|| self.disk.flush())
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
        self.run(|| self.disk.write_zeroes(range, free, durability))
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.resize(size_bytes)
    }
}
