//! The deletion of segments and of unreferenced chunks.

use std::future::ready;

use ashlar_env::join::join_until;

use super::{ReplicaError, Segments, Timer};
use crate::chunks::{ChunkStat, Chunks, StoreError};
use crate::ids::{ChunkId, Epoch, SegmentId, StoreSet};
use crate::protocol::BoxedFuture;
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

    /// Starts to delete chunk `id` from a store. The deletion continues if the future is dropped.
    pub(super) fn start_deletion(
        &self,
        store_number: u8,
        id: ChunkId,
        epoch: Epoch,
    ) -> BoxedFuture<Result<(), StoreError>> {
        Box::pin(self.store(store_number).delete(id, epoch))
    }

    /// Deletes chunk `id` from the store `store_number`. Fails if that does not respond in time.
    pub(crate) async fn delete_chunk(&self, store_number: u8, id: ChunkId) -> Result<(), StoreError> {
        self.assert_fenced(self.epoch(), StoreSet::single(store_number));
        self.with_timeout(self.store(store_number).delete(id, self.epoch())).await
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
            let batch = batch.iter().filter(|(store_number, _)| !self.absent().contains(*store_number));
            let deletes = batch.map(|(index, stat)| {
                self.assert_fenced(epoch, StoreSet::single(*index));
                let deleted = self.start_deletion(*index, stat.id, epoch);
                // A failed device cannot delete its chunks. Its store may have other devices.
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
            if self.inner.set(segment, None).is_some() {
                self.delete_where(segment, epoch, &|_, _| true, &mut has_timed_out).await?;
            }
        }
        Ok(())
    }

    /// Deletes the chunks that the lists of `segments` have lost, once those lists are committed.
    ///
    /// # Errors
    /// As [`Self::delete_all`].
    pub(crate) async fn delete_unlisted(&self, segments: &[SegmentId]) -> Result<(), ReplicaError> {
        let mut has_timed_out = false;
        for segment in segments {
            let is_garbage = |store_number, stat: &ChunkStat| self.is_garbage(store_number, stat);
            self.delete_where(*segment, self.epoch(), &is_garbage, &mut has_timed_out).await?;
        }
        Ok(())
    }

    /// Returns a timer after which a deletion no longer waits for a store.
    pub(crate) fn delete_timer(&self) -> Timer {
        self.lag_timer(1).unwrap_or_else(|| self.timer())
    }

    /// Deletes the chunks of `segment` that satisfy `condition`. If a store does not respond in time, its deletions
    /// continue in the background, and `has_timed_out` is set. From then on, only the first response is awaited.
    async fn delete_where(
        &self,
        segment: SegmentId,
        epoch: Epoch,
        condition: &dyn Fn(u8, &ChunkStat) -> bool,
        has_timed_out: &mut bool,
    ) -> Result<(), ReplicaError> {
        let mut chunk_ids = Vec::new();
        // The chunks on an absent store are deleted when it returns.
        for store_number in self.all().without(self.absent()).iter() {
            let chunks = self.store(store_number).chunks_of(self.lane(), segment).into_iter();
            chunk_ids.extend(
                chunks
                    .filter(|stat| {
                        condition(store_number, stat) && !self.may_prove_rollback(store_number, stat)
                    })
                    .map(|stat| (store_number, stat.id)),
            );
        }
        self.assert_fenced(epoch, chunk_ids.iter().map(|(store_number, _)| *store_number).collect());
        let deadline: Timer = if *has_timed_out { Box::pin(ready(())) } else { self.delete_timer() };
        let deletes =
            chunk_ids.iter().map(|(store_number, id)| self.start_deletion(*store_number, *id, epoch));
        let deletes = join_until(deadline, deletes).await;
        *has_timed_out |= deletes.iter().any(Option::is_none);
        for ((store_number, _), deleted) in chunk_ids.into_iter().zip(deletes) {
            match deleted {
                // The sweep finds a chunk that its device has not deleted.
                Some(Err(error)) if error != StoreError::NotFound && !error.is_device_error() => {
                    return Err(ReplicaError { store_number, error });
                }
                _ => {}
            }
        }
        Ok(())
    }
}
