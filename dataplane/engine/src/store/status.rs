//! The status and the listing that a store reports to the pool's reactor.

use std::ops::Bound;

use ashlar_env::{Disk, Env};

use super::{BackingReport, ChunkStore};
use crate::chunks::{ChunkStat, Chunks, StoreInfo};
use crate::ids::ChunkId;
use crate::protocol::PAGE_CHUNKS_MAX;

/// The state of a store at one time. The methods of [`ChunkStore`] with the same names describe the fields.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the methods document the fields")]
pub struct StoreStatus {
    pub info: StoreInfo,
    pub free_with_reserve: u32,
    pub used_slots: u32,
    /// The number of lost slots.
    pub lost_slots: usize,
    pub size_bytes: u64,
    pub fences_max: usize,
    pub failure: Option<String>,
    pub is_gone: bool,
    pub is_closed: bool,
    pub backing: BackingReport,
    /// The number of damaged superblocks that were rewritten since the store was opened.
    pub restored_superblocks: u64,
    /// The number of chunk creations that the store has been asked for.
    pub(super) creations: u64,
}

/// A chunk of a store, as the pool records it.
#[derive(Clone, Copy)]
pub(super) struct ChunkRecord {
    pub stat: ChunkStat,
    pub slot: u32,
    /// The offset of its data on the device, in bytes.
    pub device_offset: u64,
}

impl<E: Env, D: Disk> ChunkStore<E, D> {
    /// Returns the store's current state. Does no I/O, and visits no chunk.
    #[must_use]
    pub fn status(&self) -> StoreStatus {
        StoreStatus {
            info: self.info(),
            free_with_reserve: self.free_with_reserve(),
            used_slots: self.used_slots(),
            lost_slots: self.inner.table.borrow().lost.len(),
            size_bytes: self.size_bytes(),
            fences_max: self.fences_max(),
            failure: self.failure(),
            is_gone: self.is_gone(),
            is_closed: self.is_closed(),
            backing: self.backing(),
            restored_superblocks: self.inner.restored_superblocks.get(),
            creations: self.inner.creations.get(),
        }
    }

    /// Returns the next page of the chunks that follow `after`, ordered by ID. Only the last one is not full.
    pub(super) fn page(&self, after: Option<ChunkId>) -> Vec<ChunkRecord> {
        let table = self.inner.table.borrow();
        let following =
            table.chunks.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let visible = following.map(|(_, entry)| entry).filter(|entry| entry.is_visible());
        visible.take(PAGE_CHUNKS_MAX).map(|entry| entry.record()).collect()
    }
}
