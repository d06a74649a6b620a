//! The end of a segment: its length is recorded, and its replicas are sealed.
//!
//! A listed chunk has all bytes of its segment whether or not it is sealed. A replica that cannot record the seal, because
//! its device has failed or its node does not answer, therefore stays listed. It is a fallback until it has been
//! verified and sealed, or replaced.

use std::future::Future;

use super::{ReplicaError, Segments};
use crate::chunks::{Chunk, Chunks, Seal, StoreError, Verification};
use crate::ids::{SegmentId, StoreSet};

impl<C: Chunks> Segments<C> {
    /// Ends `segment` at `length` bytes, which each of its listed chunks must have received, and seals its replicas.
    /// Returns the errors of the stores that have failed, or have timed out as in [`Self::join_stores`].
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if a newer writer has taken over.
    pub(crate) async fn seal(
        &self,
        segment: SegmentId,
        length: u32,
        deadline: impl Future<Output = ()>,
    ) -> Result<Vec<ReplicaError>, ReplicaError> {
        // An earlier owner may have sealed a replica already, possibly after bytes that are no part of the segment.
        let is_open = |at: &u8| self.sealed_on(segment, *at) < Some(length);
        let open: StoreSet = self.store_set(segment).iter().filter(is_open).collect();
        if self.suffices(self.store_set(segment).without(self.absent())) {
            self.set_aside(segment, open.and(self.absent()));
        }
        let mut replicas = self.replicas(segment);
        replicas.retain(|replica| open.contains(replica.store_number));
        self.assert_fenced(self.epoch(), open);
        let seals = replicas.iter().map(|it| (it.store_number, it.chunk.seal(self.epoch(), Seal { length })));
        let mut failures = Vec::new();
        for (store_number, sealed) in self.join_stores(deadline, seals).await {
            match sealed {
                Ok(()) => {}
                Err(error @ StoreError::Fenced { .. }) => return Err(ReplicaError { store_number, error }),
                Err(error) => failures.push(ReplicaError { store_number, error }),
            }
        }
        self.set_aside(segment, failures.iter().map(|failed| failed.store_number).collect());
        self.inner.update(segment, |entry| entry.length = Some(length));
        Ok(failures)
    }

    /// Records the checksum of the ciphertext of `segment`, up to its final length.
    pub(crate) fn set_ciphertext_checksum(&self, segment: SegmentId, checksum: Option<u32>) {
        if checksum.is_some() {
            self.inner.update(segment, |entry| entry.checksum = checksum);
        }
    }

    /// Returns the checksum of the stored bytes of an encrypted segment. Only the owner that has written all of a segment can
    /// record it, so a segment that a takeover has ended or replayed has none.
    pub(crate) fn ciphertext_checksum(&self, segment: SegmentId) -> Option<u32> {
        self.inner.registry.borrow().get(&segment)?.checksum
    }

    /// Returns how a copy of `segment` is verified, or `None` if that takes the lane's key.
    pub(crate) fn verification(&self, segment: SegmentId) -> Option<Verification> {
        match self.cipher().has_key() {
            true => self.ciphertext_checksum(segment).map(|value| Verification::Checksum { value }),
            false => self.secret(segment).map(|secret| Verification::Structures { secret }),
        }
    }

    /// Seals `chunk`, which is on the store `store_number` and need not be registered. Fails if that store does not
    /// respond in time.
    pub(crate) async fn seal_chunk(
        &self,
        store_number: u8,
        chunk: &C::Chunk,
        seal: Seal,
    ) -> Result<(), StoreError> {
        self.assert_fenced(self.epoch(), StoreSet::single(store_number));
        self.with_timeout(chunk.seal(self.epoch(), seal)).await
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
                        Chunks::create(&segments.store(0), id, EPOCH, SegmentSecret::NONE).await.unwrap();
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
