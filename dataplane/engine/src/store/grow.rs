//! Handling of device size changes.
//!
//! A store grows in the order in which it is formatted: free headers for the new slots, a flush, the second
//! superblock at the new end, then the first superblock. The first superblock is the commit point. A crash
//! before it leaves the old store, which is grown again; no new slot is used until it is durable. Both header
//! copies of every new slot are overwritten, so stale bytes in the new area are never read as a header.

use std::cell::Cell;
use std::cmp::Reverse;
use std::future::Future;
use std::rc::Rc;

use ashlar_env::{Disk, DiskError, Env};

use super::mkfs::{FLUSH_TIMEOUT, Writer};
use super::{ChunkStore, OpenError, StoreInner, trim};
use crate::chunks::StoreError;
use crate::format::store::Superblock;
use crate::slices::{SLICE_ITEMS, pace};
use crate::timeout::with_progress_timeout;

impl<E: Env, D: Disk> ChunkStore<E, D> {
    /// Returns the size of the device as the store uses it, in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.inner.superblock.get().geometry.size_bytes
    }

    /// Follows changes below the device: adds slots if it has grown, latches the store if it has shrunk or was deleted, and
    /// accepts new chunks again if a full file system has space. The owner calls this periodically. A file
    /// smaller than `size_bytes_min` is extended first. Concurrent calls run one at a time.
    ///
    /// # Errors
    /// The store has failed, or could not grow. After [`DiskError::NoSpace`] it is usable in its old size.
    pub fn refresh(&self, size_bytes_min: u64) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move {
            inner.detacher.wait_until(&inner.released, || !inner.refreshing.replace(true)).await;
            let refreshed = inner.refresh(size_bytes_min).await;
            inner.refreshing.set(false);
            trim::start(&inner);
            inner.released.notify();
            refreshed
        })
    }
}

impl<E: Env, D: Disk> StoreInner<E, D> {
    async fn refresh(&self, size_bytes_min: u64) -> Result<(), StoreError> {
        self.device.check()?;
        let size_bytes = match self.probe().await {
            // The file was deleted. No further write may be acknowledged, because none would survive the process.
            Err(DiskError::Latched(why)) => {
                self.device.latch(why);
                return self.device.check();
            }
            // A disk that is being hot-removed reports a size of 0. Its next I/O finds it gone, not failed.
            Ok(0) | Err(_) => return Ok(()),
            Ok(size_bytes) => size_bytes,
        };
        let formatted_bytes = self.superblock.get().geometry.size_bytes;
        if size_bytes < formatted_bytes {
            self.device.latch(OpenError::Truncated { size_bytes, formatted_bytes });
            return self.device.check();
        }
        self.recover_backing().await;
        let size_bytes_min = size_bytes_min - size_bytes_min % u64::from(self.device.disk.info().block_bytes);
        if size_bytes < size_bytes_min {
            self.device.disk.resize(size_bytes_min).await?;
        }
        self.grow(size_bytes.max(size_bytes_min)).await
    }

    async fn grow(&self, size_bytes: u64) -> Result<(), StoreError> {
        let old = self.superblock.get();
        let Some(geometry) = old.geometry.grown_to(size_bytes) else { return Ok(()) };
        let new = Superblock { geometry, ..old };
        // Headers must not take the last free blocks of a file system that is already full.
        if self.is_backing_full() {
            return Err(DiskError::NoSpace.into());
        }
        self.device.check()?;
        let completions = &Cell::new(0);
        let writer = Writer::new(&self.device.disk, completions);
        let extended =
            with_progress_timeout(self.env.clone(), FLUSH_TIMEOUT, completions, writer.extend(&old, &new))
                .await;
        // A timeout latches the store: a header write that completed late could free a slot that is in use.
        let timeout = || Err(DiskError::Medium("the device timed out while it was being grown".into()));
        extended.unwrap_or_else(timeout).inspect_err(|error| self.device.fail(error))?;
        self.superblock.set(new);
        for (at, slot) in (old.geometry.slots..geometry.slots).enumerate() {
            pace(at, SLICE_ITEMS).await;
            self.table.borrow_mut().free.push(Reverse(slot));
        }
        Ok(())
    }
}
