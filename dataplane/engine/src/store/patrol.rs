//! Verifies the metadata of an open store that otherwise only the next startup would read: the superblocks, and the
//! slot headers of open chunks. A scrub covers the headers of sealed chunks.
//!
//! A damaged superblock is rewritten only if the first fence page, which follows the first superblock, is still the
//! store's. Otherwise another program has taken the disk, as `mkfs` does. A new superblock would then damage that
//! program's data, and hide the loss of the store's, so the store fails instead.

use std::ops::Bound;
use std::rc::Rc;

use ashlar_env::{Disk, DiskError, Env};

use super::StoreInner;
use super::chunk::restore_open_header;
use super::device::Side;
use crate::chunks::StoreError;
use crate::format::store::{DecodeError, FencePage, PAGE_BYTES, Superblock};

/// The number of open chunks whose headers one patrol verifies.
const CHUNKS_PER_PATROL: usize = 2;

const OVERWRITTEN: &str = "another program has overwritten the start or the end of the disk, and may have overwritten \
     data too";

/// What the location of a superblock holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Intact,
    Damaged,
    /// The superblock of another device, or one that a later release has written.
    Foreign,
}

impl<E: Env, D: Disk> StoreInner<E, D> {
    /// Implements [`super::ChunkStore::probe`]. Does nothing while an earlier patrol runs.
    pub(super) async fn patrol(&self) {
        if self.device.is_failed() || self.is_patrolling.replace(true) {
            return;
        }
        // An error has either latched the device, or is left to the next patrol.
        if self.verify_superblocks().await.is_ok() {
            self.verify_open_chunks().await;
        }
        self.is_patrolling.set(false);
    }

    async fn verify_superblocks(&self) -> Result<(), StoreError> {
        if self.read_superblocks().await?.iter().all(|(_, condition)| *condition == Condition::Intact) {
            return Ok(());
        }
        // Growth moves the second superblock, and gives its former location to a slot.
        self.detacher.wait_until(&self.released, || !self.refreshing.replace(true)).await;
        let restored = self.restore_superblocks().await;
        self.refreshing.set(false);
        self.released.notify();
        restored
    }

    async fn restore_superblocks(&self) -> Result<(), StoreError> {
        let copies = self.read_superblocks().await?;
        if copies.iter().all(|(_, condition)| *condition == Condition::Intact) {
            return Ok(());
        }
        if copies.iter().any(|(_, condition)| *condition == Condition::Foreign)
            || !self.has_own_fence_page().await?
        {
            self.device.latch(OVERWRITTEN);
            return self.device.check();
        }
        // A write beyond the end would extend a truncated file, and hide the truncation from the next refresh.
        let superblock = self.superblock.get();
        if self.probe().await? < superblock.geometry.size_bytes {
            return Ok(());
        }
        for (at, _) in copies.into_iter().filter(|(_, condition)| *condition == Condition::Damaged) {
            let mut page = self.device.page().await;
            let bytes = superblock.encode();
            page[..bytes.len()].copy_from_slice(&bytes);
            self.device.write(at, page.freeze()).await?;
            self.restored_superblocks.update(|count| count + 1);
        }
        Ok(())
    }

    /// Returns the offset and the condition of each superblock.
    async fn read_superblocks(&self) -> Result<[(u64, Condition); 2], StoreError> {
        let own = self.superblock.get();
        let read = async |at| -> Result<_, StoreError> {
            let found = match self.device.disk.read(at, self.device.page().await).await {
                Ok(page) => page.first_chunk().map(Superblock::decode),
                // A write replaces a bad sector.
                Err(DiskError::Medium(_)) => None,
                Err(error) => {
                    if error == DiskError::Gone {
                        self.device.fail(&error);
                    }
                    return Err(error.into());
                }
            };
            let condition = match found {
                Some(Ok(found)) if found == own => Condition::Intact,
                Some(Ok(found)) if found.device != own.device => Condition::Foreign,
                Some(Err(DecodeError::Newer(_) | DecodeError::Features(_))) => Condition::Foreign,
                _ => Condition::Damaged,
            };
            Ok((at, condition))
        };
        Ok([read(0).await?, read(own.geometry.size_bytes - u64::from(PAGE_BYTES)).await?])
    }

    /// Returns true if a copy of the first fence page is valid, and belongs to this device.
    async fn has_own_fence_page(&self) -> Result<bool, DiskError> {
        let own = self.superblock.get();
        let mut verdict = Ok(false);
        for side in [Side::A, Side::B] {
            let at = side.at(own.geometry.fence_page_start(0));
            match self.device.disk.read(at, self.device.page().await).await {
                Ok(page) => {
                    let found = page.first_chunk().and_then(|bytes| FencePage::decode(bytes).ok());
                    if found.is_some_and(|found| found.device == own.device) {
                        return Ok(true);
                    }
                }
                Err(error) => verdict = Err(error),
            }
        }
        verdict
    }

    /// Verifies the headers of the next open chunks, in turn.
    async fn verify_open_chunks(&self) {
        let entries: Vec<_> = {
            let table = self.table.borrow();
            let after = self.last_patrolled.get().map_or(Bound::Unbounded, Bound::Excluded);
            let ids: Vec<_> = table.active.range((after, Bound::Unbounded)).take(CHUNKS_PER_PATROL).collect();
            self.last_patrolled.set(ids.get(CHUNKS_PER_PATROL - 1).map(|id| **id));
            ids.into_iter().filter_map(|id| table.chunks.get(id)).map(Rc::clone).collect()
        };
        for entry in entries {
            restore_open_header(self, &entry).await;
        }
    }
}
