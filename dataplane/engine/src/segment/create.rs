//! Creating a new segment: its number, its secret, and a chunk on each of its stores.

use std::future::Future;
use std::pin::pin;
use std::task::Poll;

use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;

use super::{Replica, ReplicaError, Replicas, Segments};
use crate::chunks::{Chunks, Reserve, StoreError};
use crate::ids::{ChecksumSeed, Epoch, ReplicaSet, SegmentId, SegmentKind};

/// Maximum number of segment numbers that [`Segments::create`] tries when a store reports that they exist.
const CREATE_ATTEMPTS_MAX: u32 = 64;

impl<C: Chunks> Segments<C> {
    /// Returns the seed of the checksums of the lane's blocks and map pages.
    #[must_use]
    pub fn checksum_seed(&self) -> ChecksumSeed {
        self.inner.secrets.get().checksum_seed()
    }

    /// Continues a lane that already has `checksum_seed`. Must precede the creation of any segment, whose secret would
    /// otherwise have the seed of a new lane.
    pub fn adopt_checksum_seed(&self, checksum_seed: ChecksumSeed) {
        self.inner.secrets.update(|secrets| secrets.with_checksum_seed(checksum_seed));
    }

    /// Durably creates a segment with a chunk on each store in `replica_set`, and registers it.
    ///
    /// # Errors
    /// The first store error. Chunks created on the other stores are deleted, or left to the next recovery.
    pub async fn create(
        &self,
        kind: SegmentKind,
        epoch: Epoch,
        replica_set: ReplicaSet,
    ) -> Result<(SegmentId, Replicas<C::Chunk>), ReplicaError> {
        self.create_until(std::future::pending(), Reserve::of(kind), kind, epoch, replica_set).await
    }

    /// Creates a segment on as many stores in `replica_set` as have a device, and on at least
    /// [`Self::min_replicas`]. Skips a failed device, but fails if a device is full.
    ///
    /// # Errors
    /// As [`Self::create`]. [`StoreError::NoDevice`] if there are too few stores.
    pub async fn create_some(
        &self,
        reserve: Reserve,
        kind: SegmentKind,
        epoch: Epoch,
        replica_set: ReplicaSet,
    ) -> Result<(SegmentId, Replicas<C::Chunk>), ReplicaError> {
        let mut candidates = replica_set;
        loop {
            let left = self.placeable_among(candidates, ReplicaSet::EMPTY);
            if !self.suffices(left) {
                let replica_index = self.all().without(left).iter().next().unwrap_or(0);
                return Err(ReplicaError { replica_index, error: StoreError::NoDevice });
            }
            match self.create_until(self.timer(), reserve, kind, epoch, left).await {
                Err(failed) if failed.error.is_device_error() => {
                    candidates = candidates.without(ReplicaSet::single(failed.replica_index));
                }
                created => return created,
            }
        }
    }

    /// Creates a segment like [`Self::create`], using the part `reserve` of the stores' reserve. When `deadline`
    /// completes, a store that has not responded is treated as failed, provided that another one has.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub async fn create_until(
        &self,
        deadline: impl Future<Output = ()>,
        reserve: Reserve,
        kind: SegmentKind,
        epoch: Epoch,
        replica_set: ReplicaSet,
    ) -> Result<(SegmentId, Replicas<C::Chunk>), ReplicaError> {
        let (mut deadline, mut has_expired) = (pin!(deadline), false);
        let mut last = None;
        for _ in 0..CREATE_ATTEMPTS_MAX {
            let segment =
                self.allocate_number().await.map_err(|error| ReplicaError { replica_index: 0, error })?;
            let _creation = self.begin_creation(segment);
            let deadline = std::future::poll_fn(|cx| {
                has_expired = has_expired || deadline.as_mut().poll(cx).is_ready();
                if has_expired { Poll::Ready(()) } else { Poll::Pending }
            });
            match self.create_as(deadline, reserve, segment, kind, epoch, replica_set).await {
                Err(exists @ ReplicaError { error: StoreError::Exists, .. }) => last = Some(exists),
                Err(error) => return Err(error),
                Ok(replicas) => {
                    self.insert(segment, kind, replicas.clone());
                    return Ok((segment, replicas));
                }
            }
        }
        Err(last.expect("every attempt found an existing segment"))
    }

    async fn create_as(
        &self,
        deadline: impl Future<Output = ()>,
        reserve: Reserve,
        segment: SegmentId,
        kind: SegmentKind,
        epoch: Epoch,
        replica_set: ReplicaSet,
    ) -> Result<Replicas<C::Chunk>, ReplicaError> {
        self.assert_fenced(epoch, replica_set);
        let secret = self.inner.secrets.get().secret_of(segment);
        let create = |replica_index: u8| {
            let (store, id) = (self.store(replica_index), self.chunk_id(segment, kind, replica_index));
            (replica_index, async move { store.create_reserved(id, epoch, secret, reserve).await })
        };
        let mut replicas = Replicas::new();
        let mut failed = None;
        for (replica_index, created) in self.join_stores(deadline, replica_set.iter().map(create)).await {
            match created {
                Ok(chunk) => replicas.push(Replica { replica_index, chunk }),
                Err(error @ StoreError::Fenced { .. }) => {
                    failed = Some(ReplicaError { replica_index, error })
                }
                Err(error) => {
                    failed.get_or_insert(ReplicaError { replica_index, error });
                }
            }
        }
        let Some(failed) = failed else { return Ok(replicas) };
        let delete = |replica: &Replica<C::Chunk>| {
            self.store(replica.replica_index)
                .delete(self.chunk_id(segment, kind, replica.replica_index), epoch)
        };
        // If a delete fails, the next recovery finds the unreferenced chunk.
        let deletes = join(replicas.iter().map(delete));
        match self.lag_timer(1) {
            Some(timer) => drop(with_deadline(timer, deletes).await),
            None => drop(deletes.await),
        }
        Err(failed)
    }
}
