//! The deletion of segments and of unreferenced chunks.

use std::future::{Future, ready};

use ashlar_env::join::join_until;

use super::{ReplicaError, Segments, Timer};
use crate::chunks::{ChunkStat, Chunks, StoreError, timeout_error};
use crate::ids::{ChunkId, Epoch, ReplicaSet, SegmentId};
use crate::stripe::is_outage;

/// Maximum number of deletions that [`Segments::delete_chunks`] has in flight.
const CONCURRENT_DELETES: usize = 12;

impl<C: Chunks> Segments<C> {
    /// Unregisters a segment and deletes its replicas. Later reads fail. Completes when the deletion is
    /// durable.
    ///
    /// # Errors
    /// The first store error. The next recovery finds the chunks that remain.
    pub async fn delete(&self, segment: SegmentId, epoch: Epoch) -> Result<(), ReplicaError> {
        self.delete_all([segment], epoch).await
    }

    /// Deletes chunk `id` from the store `replica_index`. Fails if that does not respond in time.
    pub(crate) async fn delete_chunk(&self, replica_index: u8, id: ChunkId) -> Result<(), StoreError> {
        self.assert_fenced(self.epoch(), ReplicaSet::single(replica_index));
        self.with_timeout(self.store(replica_index).delete(id, self.epoch())).await
    }

    /// Deletes unreferenced `chunks`, several at a time. Skips the stores that are absent,
    /// unreachable or lag; their chunks are found again when they return.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if a newer writer has taken over.
    pub(crate) async fn delete_chunks(
        &self,
        chunks: &[(u8, ChunkStat)],
        epoch: Epoch,
    ) -> Result<(), StoreError> {
        for batch in chunks.chunks(CONCURRENT_DELETES) {
            let batch = batch.iter().filter(|(replica_index, _)| !self.absent().contains(*replica_index));
            let deletes = batch.map(|(index, stat)| {
                self.assert_fenced(epoch, ReplicaSet::single(*index));
                let deleted = self.store(*index).delete(stat.id, epoch);
                // A failed device keeps its chunks until it is drained. Its store may have other devices.
                let is_harmless = |error: &StoreError| error.is_device_error() && !is_outage(error);
                (*index, async move {
                    deleted.await.or_else(|error| if is_harmless(&error) { Ok(()) } else { Err(error) })
                })
            });
            for (_, deleted) in self.join_stores(self.timer(), deletes).await {
                if let Err(fenced @ StoreError::Fenced { .. }) = deleted {
                    return Err(fenced);
                }
            }
        }
        Ok(())
    }

    /// Deletes several segments in sequence. Waits out the timeout of an unresponsive store only once.
    ///
    /// # Errors
    /// As [`Self::delete`]; the remaining segments are not deleted.
    pub async fn delete_all(
        &self,
        segments: impl IntoIterator<Item = SegmentId>,
        epoch: Epoch,
    ) -> Result<(), ReplicaError> {
        let mut has_timed_out = false;
        for segment in segments {
            let deadline: Timer = match has_timed_out {
                true => Box::pin(ready(())),
                false => self.delete_timer(),
            };
            has_timed_out |= !self.delete_until(deadline, segment, epoch).await?;
        }
        Ok(())
    }

    /// Returns a timer after which a deletion no longer waits for a store.
    pub(crate) fn delete_timer(&self) -> Timer {
        self.lag_timer(1).unwrap_or_else(|| self.timer())
    }

    /// Deletes a segment. Once `deadline` has completed and one store has responded, the remaining deletes
    /// continue in the background. Returns true if all stores responded.
    async fn delete_until(
        &self,
        deadline: impl Future<Output = ()>,
        segment: SegmentId,
        epoch: Epoch,
    ) -> Result<bool, ReplicaError> {
        let Some(entry) = self.inner.set(segment, None) else { return Ok(true) };
        // In a replicated lane, any store may still hold an excluded replica.
        let replica_set: Vec<u8> = match self.is_replicated() {
            true => self.all().iter().collect(),
            false => entry.replicas.iter().map(|replica| replica.replica_index).collect(),
        };
        let chunk_ids: Vec<(u8, ChunkId)> = replica_set
            .into_iter()
            // The chunks on an absent store are deleted when it returns.
            .filter(|replica_index| !self.absent().contains(*replica_index))
            .flat_map(|replica_index| {
                let (first, alternate) = (
                    self.chunk_id(segment, entry.kind, replica_index),
                    self.alternate_id(segment, entry.kind, replica_index),
                );
                [(replica_index, first), (replica_index, alternate)]
            })
            .filter(|(replica_index, id)| {
                !self.is_replicated() || self.store(*replica_index).stat(*id).is_some()
            })
            .collect();
        self.assert_fenced(epoch, chunk_ids.iter().map(|(replica_index, _)| *replica_index).collect());
        let deletes =
            chunk_ids.iter().map(|(replica_index, id)| self.store(*replica_index).delete(*id, epoch));
        let deletes = join_until(deadline, deletes).await;
        let mut result = Ok(deletes.iter().all(Option::is_some));
        for ((replica_index, _), deletes) in chunk_ids.iter().zip(deletes) {
            match deletes.unwrap_or_else(|| Err(timeout_error())) {
                Ok(()) | Err(StoreError::NotFound) => {}
                // The leftover chunk is found when the device returns.
                Err(error) if error.is_device_error() => {}
                Err(error) => result = result.and(Err(ReplicaError { replica_index: *replica_index, error })),
            }
        }
        result
    }
}
