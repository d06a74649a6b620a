//! Which replicas and shards of a segment are usable or missing, and the writing of their replacements.

use std::time::Duration;

use ashlar_codec::DataChecksum;
use ashlar_env::buf::BufPool;
use ashlar_env::spawn::yield_now;

use super::Segments;
use crate::chunks::{Chunk, Chunks, StoreError, heap_buffer};
use crate::ids::{Epoch, SegmentId, StoreSet};
use crate::protocol::PAGE_CHUNKS_MAX;

/// Size of each append to a replacement chunk, in bytes.
const APPEND_BYTES: usize = 256 << 10;

/// Minimum interval between two sweeps of a store that is in use.
const SWEEP_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// The share of that interval for each segment and stripe, which bounds the cost of listing a large lane.
const SWEEP_INTERVAL_PER_SEGMENT: Duration = Duration::from_millis(20);

/// A node that returns is listed by all its lanes at once.
const LISTING_TIME_PER_PAGE: Duration = Duration::from_millis(100);

impl<C: Chunks> Segments<C> {
    /// Returns the stores that have a replica of `segment` on a healthy device.
    pub(crate) fn healthy_replicas(&self, segment: SegmentId) -> StoreSet {
        let registry = self.inner.registry.borrow();
        let replicas = registry.get(&segment).into_iter().flat_map(|entry| &entry.replicas);
        let working: StoreSet =
            replicas.filter(|it| !it.chunk.is_failing()).map(|it| it.store_number).collect();
        working.without(self.absent())
    }

    /// Returns true if `segment` has a replica whose device is not known to reject writes.
    pub(crate) fn is_writable(&self, segment: SegmentId) -> bool {
        self.replicas(segment).iter().any(|replica| !replica.chunk.is_failing())
    }

    /// Returns the stores whose chunk of `segment` must move, because that store or its device is leaving.
    pub(crate) fn moving_replicas(&self, segment: SegmentId) -> StoreSet {
        self.leaving_replicas(segment).with(self.stores_of(segment).and(self.leaving_stores()))
    }

    /// Returns the stores whose replica of `segment` is healthy, and need not move.
    pub(crate) fn placed_replicas(&self, segment: SegmentId) -> StoreSet {
        self.healthy_replicas(segment).without(self.moving_replicas(segment))
    }

    /// Returns the stores to which `segment` should be copied, and can be now. A store outside its copyset takes a copy only
    /// if a checkpoint waits for that copy, or in place of a spare's replica that has failed or must move.
    pub(crate) fn missing_replicas(&self, segment: SegmentId) -> StoreSet {
        let placed = self.placed_replicas(segment);
        let copyset = self.copyset_of(segment);
        let needs_spare = self.inner.below_minimum.borrow().contains(&segment)
            || !placed.includes(self.stores_of(segment).and(self.spares()));
        let wanted = if needs_spare { self.all() } else { copyset };
        if wanted.without(placed).without(self.absent()).is_empty() || !self.has_complete_chunk(segment) {
            return StoreSet::EMPTY;
        }
        self.placeable_around(copyset, wanted, self.healthy_replicas(segment)).without(placed)
    }

    /// Returns false if the lane has only 1 store, and its chunks stay where they are.
    pub(crate) fn may_need_rebuild(&self) -> bool {
        self.has_several_stores() || self.has_leaving_chunks()
    }

    /// Returns the stores whose replica or fallback of `segment` is on a leaving device.
    pub(crate) fn leaving_replicas(&self, segment: SegmentId) -> StoreSet {
        let registry = self.inner.registry.borrow();
        let sources = registry.get(&segment).into_iter().flat_map(super::SegmentEntry::sources);
        sources.filter(|it| it.chunk.is_leaving()).map(|it| it.store_number).collect()
    }

    /// Returns true if a leaving device of a store that is in use has a replica, a shard or garbage of the lane.
    pub(crate) fn has_leaving_chunks(&self) -> bool {
        self.all().without(self.absent()).iter().any(|at| self.store(at).has_leaving_chunks(self.lane()))
            || self.stripes().has_leaving_chunks()
    }

    /// Returns the interval between two sweeps of a store that is in use.
    pub(crate) fn sweep_interval(&self) -> Duration {
        let count = self.count() + self.stripes().count();
        SWEEP_INTERVAL_MIN.max(SWEEP_INTERVAL_PER_SEGMENT * count as u32)
    }

    /// Returns the time that a listing of all the lane's chunks may take in addition to that of a single request.
    pub(crate) fn listing_time(&self) -> Duration {
        LISTING_TIME_PER_PAGE * ((self.count() + self.stripes().count()) / PAGE_CHUNKS_MAX) as u32
    }

    /// Fills `chunk` with `bytes`: the plaintext of `segment`, or without one the contents of a shard.
    pub(crate) async fn append_all(
        &self,
        pool: &BufPool,
        chunk: &C::Chunk,
        epoch: Epoch,
        segment: Option<SegmentId>,
        mut offset: u32,
        bytes: &[u8],
    ) -> Result<(), StoreError> {
        let align = self.align_bytes() as usize;
        for part in bytes.chunks(APPEND_BYTES) {
            let mut buf = pool.alloc(part.len().next_multiple_of(align)).await;
            buf[..part.len()].copy_from_slice(part);
            buf[part.len()..].fill(0);
            if let Some(segment) = segment {
                self.cipher().encrypt(segment, offset, &mut buf);
            }
            self.with_timeout(chunk.append(epoch, offset, &[buf.freeze()])).await?;
            offset += part.len() as u32;
            yield_now().await;
        }
        Ok(())
    }

    /// Reads the first `len` bytes of `chunk`, and returns their checksum. `segment` is as for [`Self::append_all`].
    pub(crate) async fn read_back(
        &self,
        chunk: &C::Chunk,
        segment: Option<SegmentId>,
        len: u32,
    ) -> Result<u32, StoreError> {
        let mut checksum = DataChecksum::default();
        for offset in (0..len).step_by(APPEND_BYTES) {
            let part = APPEND_BYTES.min((len - offset) as usize);
            let buf = heap_buffer(part.next_multiple_of(self.align_bytes() as usize)).await;
            let mut buf = self.with_timeout(chunk.read(offset, buf)).await?;
            if let Some(segment) = segment {
                self.cipher().decrypt(segment, offset, &mut buf);
            }
            checksum.update(&buf[..part]);
            yield_now().await;
        }
        Ok(checksum.value())
    }
}
