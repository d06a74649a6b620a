//! Operations on all chunks of a lane.

use ashlar_env::{Disk, Env};

use super::Pool;
use super::timeouts::DeviceTimeouts;
use crate::chunks::{ChunkStat, Chunks, StoreError};
use crate::ids::{Epoch, LaneId};

impl<E: Env, D: Disk> Pool<E, D> {
    /// Returns the replica count of `lane`, as inferred from its chunks.
    #[must_use]
    pub fn replica_count(&self, lane: LaneId) -> usize {
        let chunks = self.list(Some(lane.key)).into_iter().filter(|stat| stat.id.lane == lane);
        chunks.map(|stat| usize::from(stat.id.store_index())).max().unwrap_or(0) + 1
    }

    /// Deletes all remaining chunks of a closed lane, which must be the only lane with its key. Also removes
    /// the lane's fences, which are unnecessary because lane keys are never reused.
    ///
    /// This overrides the fences, so it is for the node that has the devices, once the lane's deletion is
    /// committed. A writer that may have been deposed uses [`crate::lane::Lane::discard`].
    ///
    /// An unresponsive device completes its deletions when it responds.
    ///
    /// # Errors
    /// The first error from a store. The next call deletes the remainder.
    pub async fn discard(&self, lane: LaneId) -> Result<(), StoreError> {
        let (mut timeouts, mut result) = (DeviceTimeouts::new(&self.inner.env), Ok(()));
        // Continue after an error: an open chunk that remains on a working device would block its drain.
        for stat in self.list(Some(lane.key)) {
            if let Some(chunk) = self.open(stat.id) {
                let deleted = timeouts.wait(chunk.device(), self.discard_chunk(&stat)).await;
                result = result.and(deleted.unwrap_or(Ok(())));
            }
        }
        result?;
        for store in self.stores() {
            match timeouts.wait(store.device(), store.forget_fence(lane.key)).await {
                None | Some(Ok(_) | Err(StoreError::NotFound)) => {}
                Some(Err(error)) => return Err(error),
            }
        }
        Ok(())
    }

    async fn discard_chunk(&self, stat: &ChunkStat) -> Result<(), StoreError> {
        match self.delete(stat.id, Epoch(u64::MAX)).await {
            // The lane's preallocated segment may be deleting itself concurrently.
            Err(StoreError::NotFound) => Ok(()),
            deleted => deleted,
        }
    }
}
