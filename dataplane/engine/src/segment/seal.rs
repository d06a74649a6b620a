//! Sealing the replicas of a segment, even if their devices have failed.
//!
//! A failed device is readable, but cannot record a seal. If no replica can be sealed, one is therefore copied to
//! its alternate ID on another device, and sealed there. The copy counts only from then on, so after a crash the
//! next recovery finds the open chunk and starts over.

use std::future::Future;

use ashlar_env::buf::MAX_BYTES;

use super::{Replica, Segments};
use crate::chunks::{Chunk, Chunks, Seal, StoreError, heap_buffer};
use crate::ids::{ReplicaSet, SegmentId};
use crate::stripe::is_outage;

impl<C: Chunks> Segments<C> {
    /// Seals the registered replicas of `segment` on `stores`, each of which must have all its contents, and returns
    /// the result for each. A store times out as in [`Self::join_stores`].
    pub(crate) async fn seal(
        &self,
        segment: SegmentId,
        stores: ReplicaSet,
        seal: Seal,
        deadline: impl Future<Output = ()>,
    ) -> Vec<(u8, Result<(), StoreError>)> {
        let mut replicas = self.replicas(segment);
        replicas.retain(|replica| stores.contains(replica.replica_index));
        self.assert_fenced(self.epoch(), replicas.iter().map(|replica| replica.replica_index).collect());
        let seals = replicas.iter().map(|it| {
            // A takeover that has not seen a sealed replica may have ended the segment earlier.
            let sealed = self.kind(segment).and_then(|kind| self.sealed_on(segment, kind, it.replica_index));
            (
                it.replica_index,
                it.chunk.seal(self.epoch(), Seal { length: seal.length.max(sealed.unwrap_or(0)) }),
            )
        });
        let mut results = self.join_stores(deadline, seals).await;
        for (at, replica) in replicas.iter().enumerate() {
            let is_settled =
                |(_, result): &(u8, _)| matches!(result, Ok(()) | Err(StoreError::Fenced { .. }));
            let has_failed =
                results[at].1.as_ref().is_err_and(|error| error.is_device_error() && !is_outage(error));
            if has_failed && replica.chunk.is_failing() && !results.iter().any(is_settled) {
                results[at].1 = self.seal_copy(segment, replica, seal).await;
            }
        }
        results
    }

    /// Seals `chunk`, which is on the store `replica_index` and need not be registered. Fails if that store does not
    /// respond in time.
    pub(crate) async fn seal_chunk(
        &self,
        replica_index: u8,
        chunk: &C::Chunk,
        seal: Seal,
    ) -> Result<(), StoreError> {
        self.assert_fenced(self.epoch(), ReplicaSet::single(replica_index));
        self.with_timeout(chunk.seal(self.epoch(), seal)).await
    }

    /// Replaces `replica` with a sealed copy. The old chunk is garbage from then on.
    async fn seal_copy(
        &self,
        segment: SegmentId,
        replica: &Replica<C::Chunk>,
        seal: Seal,
    ) -> Result<(), StoreError> {
        let (replica_index, epoch) = (replica.replica_index, self.epoch());
        let store = self.store(replica_index);
        let id = self.alternate_id(segment, self.kind(segment).ok_or(StoreError::NotFound)?, replica_index);
        let _creation = self.begin_creation(segment);
        if store.stat(id).is_some() {
            // Left by an earlier attempt. On a failed device it causes no conflict.
            let _ = self.delete_chunk(replica_index, id).await;
        }
        // Use the reserve: a lane frees no space until it can write a checkpoint.
        let chunk = self.with_timeout(store.create_reserved(id, epoch, replica.chunk.secret())).await?;
        let length = seal.length.next_multiple_of(self.align_bytes());
        for offset in (0..length).step_by(MAX_BYTES) {
            let buf = heap_buffer(MAX_BYTES.min((length - offset) as usize)).await;
            let piece = self.with_timeout(replica.chunk.read(offset, buf)).await?;
            self.with_timeout(chunk.append(epoch, offset, &[piece.freeze()])).await?;
        }
        self.seal_chunk(replica_index, &chunk, seal).await?;
        self.replace(segment, Replica { replica_index, chunk });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::ids::{SecretGenerator, SegmentKind, SegmentSecret};
    use crate::segment::{FenceMode, Fencing};
    use crate::store::testing::{EPOCH, LANE, assert_trips, with_store};

    #[test]
    fn a_single_chunk_is_changed_only_under_the_fence_of_its_store() {
        for change in ["seal", "delete"] {
            let run = |is_fenced| {
                with_store(async move |store| {
                    let fencing = Fencing::new(EPOCH, Box::new(|_| Box::pin(pending())), None, false);
                    let segments =
                        Segments::new(LANE, vec![store], fencing, SecretGenerator::predictable(LANE.key));
                    let id = segments.chunk_id(SegmentId(1), SegmentKind::Log, 0);
                    let chunk =
                        Chunks::create(segments.store(0), id, EPOCH, SegmentSecret::NONE).await.unwrap();
                    if is_fenced {
                        segments.fence(segments.all(), FenceMode::List, pending(), pending()).await.unwrap();
                    }
                    match change {
                        "seal" => segments.seal_chunk(0, &chunk, Seal { length: 0 }).await.unwrap(),
                        _ => segments.delete_chunk(0, id).await.unwrap(),
                    }
                })
            };
            run(true).unwrap_or_else(|failure| panic!("{change}: {failure}"));
            assert_trips(run(false), "before it is fenced");
        }
    }
}
