//! The disk below a store: failure latching, and addressing of duplicated metadata.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::task::Poll;

use ashlar_env::buf::{Buf, BufMut, BufPool, PoolPlan};
use ashlar_env::disk::{DiskError, Durability};
use ashlar_env::sync::WaitList;
use ashlar_env::{Disk, Env};
use smallvec::SmallVec;

use crate::chunks::StoreError;
use crate::format::store::PAGE_BYTES;

/// Maximum number of buffers for headers and fence pages per store. They are allocated on demand, one per
/// metadata write in flight. The reactor's pool is not used because callers waiting for the store may hold
/// all its buffers.
const PAGES: usize = 1024;

/// One of the two copies of a header or fence page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    A,
    B,
}

impl Side {
    pub const fn other(self) -> Self {
        match self {
            Self::A => Self::B,
            Self::B => Self::A,
        }
    }

    /// Returns the device offset of this copy, given the offset `start` of the first.
    pub const fn at(self, start: u64) -> u64 {
        match self {
            Self::A => start,
            Self::B => start + PAGE_BYTES as u64,
        }
    }
}

/// A disk that rejects all writes after one has failed.
pub(crate) struct Device<D> {
    pub disk: D,
    durability: Durability,
    failed: RefCell<Option<String>>,
    gone: Cell<bool>,
    pages: BufPool,
    /// Notified when the device is latched, and when its store leaves the pool.
    pub changed: WaitList,
}

impl<D: Disk> Device<D> {
    pub fn new(env: &impl Env, disk: D) -> Self {
        let info = disk.info();
        let durability = if info.volatile_cache { Durability::Fua } else { Durability::Cached };
        let failed = info.read_only.then(|| DiskError::ReadOnly.to_string());
        let pages = env.pool(PoolPlan { limits: [PAGES, 0, 0, 0, 0] });
        let (gone, changed) = Default::default();
        Self { disk, durability, failed: RefCell::new(failed), gone, pages, changed }
    }

    pub fn is_failed(&self) -> bool {
        self.failed.borrow().is_some()
    }

    /// Returns the reason for which the device is latched, if it is.
    pub fn failure(&self) -> Option<String> {
        self.failed.borrow().clone()
    }

    /// Latches the device so that it rejects all further writes. The first reason is retained.
    pub fn latch(&self, why: impl ToString) {
        self.failed.borrow_mut().get_or_insert_with(|| why.to_string());
        self.changed.notify();
    }

    /// Returns true if the device was hot-removed. Its contents are then still valid.
    pub fn is_gone(&self) -> bool {
        self.gone.get()
    }

    /// Latches the device after `error`, unless it merely ran out of space: every write of a store is durable
    /// on its own, so that error affects only the write that received it.
    pub fn fail(&self, error: &DiskError) {
        if *error == DiskError::NoSpace {
            return;
        }
        if *error == DiskError::Gone && !self.is_failed() {
            self.gone.set(true);
        }
        self.latch(error);
    }

    pub fn check(&self) -> Result<(), StoreError> {
        match &*self.failed.borrow() {
            None => Ok(()),
            Some(_) if self.gone.get() => Err(DiskError::Gone.into()),
            Some(why) => Err(DiskError::Latched(why.clone()).into()),
        }
    }

    /// Flushes the device's volatile cache, if any, so that all readable data is durable.
    pub async fn flush(&self) {
        if self.durability == Durability::Fua
            && !self.is_failed()
            && let Err(error) = self.disk.flush().await
        {
            self.fail(&error);
            // After a failed flush the state of earlier writes is unknown, whatever the cause.
            self.latch(error);
        }
    }

    /// Writes `data` durably at device offset `at`. Passes any error to `Self::fail`.
    pub async fn write(&self, at: u64, data: Buf) -> Result<(), StoreError> {
        self.check()?;
        Ok(self.disk.write(at, data, self.durability).await.inspect_err(|error| self.fail(error))?)
    }

    /// Writes `pieces` back to back, like [`Self::write`].
    pub async fn write_pieces(&self, mut at: u64, mut pieces: SmallVec<Buf, 4>) -> Result<(), StoreError> {
        if pieces.len() == 1 {
            return self.write(at, pieces.remove(0)).await;
        }
        if !self.disk.can_gather(&pieces) {
            let mut writes = Vec::with_capacity(pieces.len());
            for piece in pieces {
                let len = piece.len() as u64;
                writes.push(Box::pin(self.write(at, piece)));
                at += len;
            }
            return all(writes).await;
        }
        self.check()?;
        let written = self.disk.write_vectored(at, pieces.into_vec(), self.durability).await;
        Ok(written.inspect_err(|error| self.fail(error))?)
    }

    /// Allocates a zeroed page.
    pub async fn page(&self) -> BufMut {
        let mut page = self.pages.alloc(PAGE_BYTES as usize).await;
        page.fill(0);
        page
    }
}

/// Waits for all `writes` and returns the first error observed.
async fn all<F: Future<Output = Result<(), StoreError>>>(
    mut writes: Vec<Pin<Box<F>>>,
) -> Result<(), StoreError> {
    let mut outcome = Ok(());
    std::future::poll_fn(move |cx| {
        writes.retain_mut(|write| match write.as_mut().poll(cx) {
            Poll::Pending => true,
            Poll::Ready(result) => {
                if outcome.is_ok() {
                    outcome = result;
                }
                false
            }
        });
        if writes.is_empty() { Poll::Ready(outcome.clone()) } else { Poll::Pending }
    })
    .await
}
