//! Devices that are being drained. The pool only marks such a device as *leaving*, and moves no chunk itself.
//!
//! A leaving device takes no new chunks, and its chunks [report](Chunk::is_leaving) the mark. The rebuild of each lane
//! copies them to other devices, commits the new chunk lists, and deletes them.

use std::collections::BTreeSet;

use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::{Pool, PoolError};
use crate::chunks::{Chunk, heap_buffer};
use crate::ids::{DeviceClass, LaneId, LaneKey};

impl<E: Env, D: Disk> Pool<E, D> {
    /// Marks `device` as leaving, or removes that mark. The mark ends when the device is removed from the pool.
    ///
    /// # Errors
    /// [`PoolError::Unknown`]
    pub fn set_leaving(&self, device: Uuid, is_leaving: bool) -> Result<(), PoolError> {
        if self.inner.store(device)?.replace_leaving(is_leaving) != is_leaving {
            // Owners on other reactors and nodes then list their chunks again.
            self.inner.note_change();
        }
        Ok(())
    }

    /// Returns the number of chunks on `device`, including chunks being created there.
    #[must_use]
    pub fn chunks_on(&self, device: Uuid) -> usize {
        self.inner.locations.borrow().chunks_on(device)
    }

    /// Returns the lanes that have chunks on `device`, including chunks being created there.
    #[must_use]
    pub fn lanes_on(&self, device: Uuid) -> BTreeSet<LaneKey> {
        self.inner.locations.borrow().lanes_on(device)
    }

    /// Samples one chunk of each lane on `device`. Returns true if one of them is unreadable both at its start and in
    /// its middle. Zeros in a sealed chunk count as unreadable, because the rebuild does not copy a segment of zeros.
    pub async fn has_unreadable_chunk(&self, device: Uuid) -> bool {
        let Ok(store) = self.inner.store(device) else { return false };
        let align_bytes = store.info().align_bytes;
        for key in self.lanes_on(device) {
            let Some(chunk) = self.inner.any_chunk_on(&store, key).await else { continue };
            let sealed = chunk.location.stat().and_then(|stat| stat.sealed).filter(|seal| seal.length > 0);
            let length = sealed.map_or(store.info().chunk_bytes, |seal| seal.length);
            let fails = async |offset| {
                let read = chunk.read(offset, heap_buffer(align_bytes as usize).await).await;
                read.map_or_else(
                    |error| error.is_device_error(),
                    |data| sealed.is_some() && data.iter().all(|byte| *byte == 0),
                )
            };
            if fails(0).await && fails(length / 2 / align_bytes * align_bytes).await {
                return true;
            }
        }
        false
    }

    /// Returns true if a device that is leaving, or not of `class`, has a chunk of `lane` with an store number in the bit mask
    /// `store_numbers`.
    pub(super) fn has_leaving_among(&self, lane: LaneId, store_numbers: u64, class: DeviceClass) -> bool {
        let stores = self.inner.stores.borrow();
        let locations = self.inner.locations.borrow();
        let mut left = stores.iter().filter(|store| store.is_leaving() || !class.includes(store.class()));
        left.any(|store| locations.chunk_count_on(lane, store_numbers, store.device()) > 0)
    }
}
