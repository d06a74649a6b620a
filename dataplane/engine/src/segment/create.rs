//! Creating a new segment: its number, its secret, and a chunk on each of its stores.

use std::future::Future;
use std::pin::pin;
use std::task::Poll;

use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;

use super::{Replica, ReplicaError, Replicas, Segments};
use crate::chunks::{Chunks, Reserve, StoreError};
use crate::ids::{ChecksumSeed, Epoch, SegmentId, SegmentKind, StoreSet};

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

    /// Durably creates a segment with a chunk on each store in `store_set`, and registers it.
    ///
    /// # Errors
    /// The first store error. Chunks created on the other stores are deleted, or left to the next recovery.
    pub async fn create(
        &self,
        kind: SegmentKind,
        epoch: Epoch,
        store_set: StoreSet,
    ) -> Result<(SegmentId, Replicas<C::Chunk>), ReplicaError> {
        self.create_until(std::future::pending(), Reserve::of(kind), kind, epoch, store_set).await
    }

    /// Creates a segment on as many stores in `store_set` as have a device, and on at least
    /// [`Self::min_replicas`]. Skips a failed device. Fails if a store is full, unless another copyset can take the
    /// segment.
    ///
    /// # Errors
    /// As [`Self::create`]. [`StoreError::NoDevice`] if there are too few stores.
    pub async fn create_some(
        &self,
        reserve: Reserve,
        kind: SegmentKind,
        epoch: Epoch,
        store_set: StoreSet,
    ) -> Result<(SegmentId, Replicas<C::Chunk>), ReplicaError> {
        let mut candidates = store_set;
        loop {
            let left = self.placeable_among(candidates, StoreSet::EMPTY);
            if !self.suffices(left) {
                let store_number = self.all().without(left).iter().next().unwrap_or(0);
                return Err(ReplicaError { store_number, error: StoreError::NoDevice });
            }
            match self.create_until(self.timer(), reserve, kind, epoch, left).await {
                Err(failed) if failed.error.is_device_error() => {
                    candidates = candidates.without(StoreSet::single(failed.store_number));
                }
                Err(failed) if failed.error == StoreError::Full => {
                    candidates = candidates.without(StoreSet::single(failed.store_number));
                    if !self.is_copyset(self.placeable_among(candidates, StoreSet::EMPTY)) {
                        return Err(failed);
                    }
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
        store_set: StoreSet,
    ) -> Result<(SegmentId, Replicas<C::Chunk>), ReplicaError> {
        let mut deadline = pin!(deadline);
        let mut has_expired = false;
        let mut last = None;
        for _ in 0..CREATE_ATTEMPTS_MAX {
            let segment =
                self.allocate_number().await.map_err(|error| ReplicaError { store_number: 0, error })?;
            let _creation = self.begin_creation(segment, store_set);
            let deadline = std::future::poll_fn(|cx| {
                has_expired = has_expired || deadline.as_mut().poll(cx).is_ready();
                if has_expired { Poll::Ready(()) } else { Poll::Pending }
            });
            match self.create_as(deadline, reserve, segment, kind, epoch, store_set).await {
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
        store_set: StoreSet,
    ) -> Result<Replicas<C::Chunk>, ReplicaError> {
        self.assert_fenced(epoch, store_set);
        let secret = self.inner.secrets.get().secret_of(segment);
        let reserve = self.inner.freeing.grant(reserve);
        let create = |store_number: u8| {
            let store = self.store(store_number);
            let id = self.chunk_id(segment, kind, store_number);
            (store_number, async move { store.create_reserved(id, epoch, secret, reserve).await })
        };
        let mut replicas = Replicas::new();
        let mut failed = None;
        for (store_number, created) in self.join_stores(deadline, store_set.iter().map(create)).await {
            match created {
                Ok(chunk) => replicas.push(Replica { store_number, chunk }),
                Err(error @ StoreError::Fenced { .. }) => failed = Some(ReplicaError { store_number, error }),
                Err(error) => {
                    failed.get_or_insert(ReplicaError { store_number, error });
                }
            }
        }
        let Some(failed) = failed else { return Ok(replicas) };
        let delete = |replica: &Replica<C::Chunk>| {
            self.start_deletion(
                replica.store_number,
                self.chunk_id(segment, kind, replica.store_number),
                epoch,
            )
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
