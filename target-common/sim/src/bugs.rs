//! Bugs planted into the volumes of the node under test, to show that the simulation finds them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use ashlar_env::disk::Durability;
use ashlar_env::units::BlockRange;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::{Buf, Volume, VolumeError};

/// A bug to plant into a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A FUA write is acknowledged while it is still in the volatile cache.
    EarlyFua,
    /// A flush is acknowledged without being executed.
    NoFlush,
    /// A write is occasionally acknowledged without being executed.
    DroppedWrite,
    /// The two halves of a write are occasionally swapped.
    SwappedBlocks,
    /// A read occasionally returns the data of an earlier read of the same range.
    StaleRead,
    /// Compare and Write is not atomic.
    NonAtomicCompareAndWrite,
    /// A read occasionally returns the data of another read of the same length.
    ForeignBuffer,
    /// A read occasionally never completes.
    LostReply,
    /// A buffer is occasionally leaked.
    LeakedBuffer,
}

/// An intermittent bug triggers once per this many affected operations.
const PERIOD: u64 = 8;

/// A volume that may have a planted bug.
#[derive(Clone)]
pub struct BuggyVolume<V> {
    inner: V,
    bug: Option<Bug>,
    memory: Rc<BugState>,
}

#[derive(Default)]
struct BugState {
    count: Cell<u64>,
    reads: RefCell<BTreeMap<(u64, u64), Buf>>,
    last: RefCell<Option<Buf>>,
}

impl BugState {
    /// Returns true if the bug triggers on this operation.
    fn triggers(&self) -> bool {
        self.count.set(self.count.get() + 1);
        self.count.get().is_multiple_of(PERIOD)
    }
}

/// Copies `data` to the heap, so that the bug's state holds no pool buffer.
fn copy(data: &Buf) -> Buf {
    Buf::from_heap(data.to_vec().into())
}

impl<V: Volume> BuggyVolume<V> {
    pub(crate) fn new(inner: V, bug: Option<Bug>) -> Self {
        Self { inner, bug, memory: Rc::default() }
    }

    async fn execute_with_bug(
        self,
        bug: Bug,
        issuer: Issuer,
        mut operation: Operation,
    ) -> Result<Outcome, VolumeError> {
        let Self { inner, memory, .. } = self;
        match (bug, &mut operation) {
            (
                Bug::EarlyFua,
                Operation::Write { durability, .. } | Operation::CompareAndWrite { durability, .. },
            ) => *durability = Durability::Cached,
            (Bug::NoFlush, Operation::Flush) => return Ok(Outcome::Done),
            (Bug::DroppedWrite, Operation::Write { .. }) if memory.triggers() => return Ok(Outcome::Done),
            (Bug::SwappedBlocks, Operation::Write { range, data, .. })
                if range.blocks().is_multiple_of(2) && memory.triggers() =>
            {
                let mut swapped = data.to_vec();
                swapped.rotate_left(data.len() / 2);
                *data = Buf::from_heap(swapped.into());
            }
            (
                Bug::NonAtomicCompareAndWrite,
                Operation::CompareAndWrite { range, expected, data, durability },
            ) => {
                let (range, durability) = (*range, *durability);
                let compare = Operation::Compare { range, expected: expected.clone() };
                inner.execute(issuer, compare).await?;
                let write = Operation::Write { range, data: data.clone(), durability };
                return inner.execute(issuer, write).await;
            }
            (Bug::LostReply, Operation::Read { .. }) if memory.triggers() => std::future::pending().await,
            (Bug::LeakedBuffer, Operation::Write { data, .. }) if memory.triggers() => {
                std::mem::forget(data.clone());
            }
            _ => {}
        }
        let read = if let Operation::Read { range } = &operation { Some(*range) } else { None };
        let outcome = inner.execute(issuer, operation).await?;
        Ok(match (outcome, read) {
            (Outcome::Data(data), Some(range)) => Outcome::Data(memory.corrupt(bug, range, data)),
            (outcome, _) => outcome,
        })
    }
}

impl BugState {
    /// Returns the data that a buggy read delivers instead of `data`.
    fn corrupt(&self, bug: Bug, range: BlockRange, data: Buf) -> Buf {
        match bug {
            Bug::StaleRead => {
                let key = (range.first().0, range.blocks());
                let before = self.reads.borrow_mut().insert(key, copy(&data));
                before.filter(|_| self.triggers()).unwrap_or(data)
            }
            Bug::ForeignBuffer => {
                let before = self.last.replace(Some(copy(&data)));
                before.filter(|before| before.len() == data.len() && self.triggers()).unwrap_or(data)
            }
            _ => data,
        }
    }
}

impl<V: Volume> Volume for BuggyVolume<V> {
    fn info(&self) -> VolumeInfo {
        self.inner.info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        let ended: Pin<Box<dyn Future<Output = _>>> = match self.bug {
            None => Box::pin(self.inner.execute(issuer, operation)),
            Some(bug) => Box::pin(self.clone().execute_with_bug(bug, issuer, operation)),
        };
        ended
    }

    /// The bugs are planted in single writes.
    fn prefers_batches(&self) -> bool {
        self.bug.is_none() && self.inner.prefers_batches()
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.inner.abort_queued(issuer);
    }

    fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        self.inner.set_write_policy(issuer, policy);
    }
}
