//! Reads of encoded segments, and their decoding when a data shard is unavailable or corrupt.
//!
//! Nothing is verified here. The caller has the checksum, and tries the next *source* after a mismatch:
//!
//! | Source | Reads |
//! |---|---|
//! | 0 | the data shard; if that fails, is slow or is known to be corrupt, like source 1 |
//! | 1 | the same range of the best k other shards |
//! | 2 and above | likewise, without the shards of one set of m-1 |
//! | last | the data shard, however slow or suspect; if that fails, like source 1 |
//!
//! With at most m bad shards, one of the sources uses none of them. A slow shard does not count as bad.

use std::cell::{Cell, LazyCell};

use ashlar_env::buf::{BufMut, BufPool, PoolPlan};
use ashlar_env::disk::DiskError;
use ashlar_env::join::join;
use ashlar_env::sync::WaitList;
use ashlar_erasure::{Code, SHARDS_MAX};
use smallvec::SmallVec;

use super::{Inner, Segments};
use crate::chunks::{Chunk, Chunks, StoreError, heap_buffer};
use crate::ids::{STORES_MAX, SegmentId};
use crate::stripe::{Shard, ShardRef, Stripe, is_outage};

/// Maximum size of the shard ranges that a lane reads for decoding at one time, in bytes.
const DECODING_BYTES_MAX: usize = 32 << 20;

/// The memory for degraded reads. It is separate from the lane's pools, whose buffers the callers hold.
pub(super) struct DecodeBuffers {
    pool: LazyCell<BufPool, Box<dyn FnOnce() -> BufPool>>,
    used_bytes: Cell<usize>,
    released: WaitList,
}

/// Returns its bytes to the [`DecodeBuffers`] when it is dropped.
struct Permit<'a>(&'a DecodeBuffers, usize);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.used_bytes.update(|used| used - self.1);
        self.0.released.notify();
    }
}

impl DecodeBuffers {
    /// The buffers that are reused. Further ones come from the heap.
    const PLAN: PoolPlan = PoolPlan { limits: [256, 64, 64, 32, 16] };

    pub fn new(make_pool: impl FnOnce(PoolPlan) -> BufPool + 'static) -> Self {
        Self {
            pool: LazyCell::new(Box::new(|| make_pool(Self::PLAN))),
            used_bytes: Cell::new(0),
            released: WaitList::default(),
        }
    }

    async fn acquire(&self, bytes: usize) -> Permit<'_> {
        self.released.wait_until(|| self.used_bytes.get() < DECODING_BYTES_MAX).await;
        self.used_bytes.update(|used| used + bytes);
        Permit(self, bytes)
    }

    /// Allocates without waiting, because an unresponsive device may retain any number of buffers.
    async fn alloc(&self, len: usize) -> BufMut {
        match self.pool.try_alloc(len) {
            Some(buf) => buf,
            None => heap_buffer(len).await,
        }
    }
}

/// Returns the number of sources of a shard.
fn source_count(code: Code) -> usize {
    let others = code.shards() - 1;
    let sets = (0..code.parity() - 1).fold(1, |sets, chosen| sets * (others - chosen) / (chosen + 1));
    3 + if code.parity() > 1 { sets } else { 0 }
}

/// Returns the bit mask of the shards that source `nth` of shard `index` does not read.
fn excluded(code: Code, index: u8, nth: usize) -> u32 {
    let own = 1 << index;
    let Some(nth) = nth.checked_sub(2).filter(|_| nth + 1 < source_count(code)) else { return own };
    // The next greater number with as many bits set.
    let next = |set: &u32| {
        let carried = set + (1 << set.trailing_zeros());
        Some(carried | (set ^ carried) >> (2 + set.trailing_zeros()))
    };
    let sets = std::iter::successors(Some((1 << (code.parity() - 1)) - 1), next);
    own | sets.filter(|set| set & own == 0).nth(nth).expect("the sequence is endless")
}

/// Returns true if reading `shard` is worth trying. A failed device of this node may still be readable.
fn may_be_readable<K: Chunk>(shard: &Shard<K>) -> bool {
    shard.chunk.is_local() || !shard.chunk.is_failing()
}

impl<C: Chunks> Inner<C> {
    /// Returns true if `shard` is healthy, and its device responds.
    fn is_preferred(&self, shard: &Shard<C::Chunk>) -> bool {
        shard.is_healthy() && !self.watchdog.is_unresponsive(shard.chunk.device())
    }

    /// Returns the data shard of the encoded `segment`, unless a read should avoid it.
    pub(super) fn data_shard(&self, segment: SegmentId) -> Option<C::Chunk> {
        let (stripe, index) = self.stripes.of(segment)?;
        stripe.shard(index).filter(|shard| self.is_preferred(shard)).map(|shard| shard.chunk)
    }

    /// Returns true if `stripe` has k preferred shards on other devices than `device`.
    pub(super) fn can_decode_without(&self, stripe: &Stripe<C::Chunk>, device: Option<uuid::Uuid>) -> bool {
        stripe.count(|shard| shard.chunk.device() != device && self.is_preferred(shard))
            >= stripe.record().code.data()
    }
}

impl<C: Chunks> Segments<C> {
    /// Returns the number of replicas and fallbacks of `segment`, or the number of its sources if it has only a stripe.
    pub(crate) fn source_count(&self, segment: SegmentId) -> usize {
        match self.chunks_found(segment) {
            0 => self.inner.stripes.of(segment).map_or(0, |(stripe, _)| source_count(stripe.record().code)),
            replicas => replicas,
        }
    }

    /// Returns a bit mask of the replicas of `segment`, and the shards of its stripe, whose devices work and respond.
    pub(crate) fn reachable_chunks(&self, segment: SegmentId) -> u128 {
        let responds =
            |chunk: &C::Chunk| !chunk.is_failing() && !self.inner.watchdog.is_unresponsive(chunk.device());
        let mut mask = 0u128;
        for replica in self.sources(segment) {
            let is_reachable = responds(&replica.chunk) && !self.absent().contains(replica.store_number);
            mask |= u128::from(is_reachable) << replica.store_number;
        }
        if let Some((stripe, _)) = self.inner.stripes.of(segment) {
            for index in stripe.indexes() {
                let is_reachable = stripe.shard(index).is_some_and(|shard| responds(&shard.chunk));
                mask |= u128::from(is_reachable) << (STORES_MAX + usize::from(index));
            }
        }
        mask
    }

    /// Fills `buf` from byte `offset` of the encoded `segment`, using its source `nth`.
    pub(super) async fn read_encoded(
        &self,
        segment: SegmentId,
        nth: usize,
        offset: u32,
        buf: BufMut,
    ) -> Result<BufMut, StoreError> {
        self.read_shard(&self.inner.stripes.of(segment).ok_or(StoreError::NotFound)?, nth, offset, buf).await
    }

    /// Fills `buf` from byte `offset` of a shard even if that is corrupt, and decodes only what is unreadable.
    pub(crate) async fn read_shard_as_is(
        &self,
        shard: &ShardRef<C::Chunk>,
        offset: u32,
        buf: BufMut,
    ) -> Result<BufMut, StoreError> {
        self.with_timeout(self.read_shard(shard, source_count(shard.0.record().code) - 1, offset, buf)).await
    }

    /// Fills `buf` from byte `offset` of a shard, using its source `nth`. Wraps around after the last source.
    pub(crate) async fn read_shard(
        &self,
        (stripe, index): &ShardRef<C::Chunk>,
        nth: usize,
        offset: u32,
        buf: BufMut,
    ) -> Result<BufMut, StoreError> {
        let code = stripe.record().code;
        let len = buf.len();
        let nth = nth % source_count(code);
        if !stripe.is_decodable() {
            self.inner.stripes.locate(stripe);
        }
        let mut buf = Some(buf);
        let mut error = None;
        let is_best = |shard: &Shard<_>| {
            self.inner.is_preferred(shard) || !self.inner.can_decode_without(stripe, shard.chunk.device())
        };
        if let Some(shard) = stripe.shard(*index).filter(|shard| nth == 0 && is_best(shard))
            && let Some(buf) = buf.take()
        {
            match self.read_watched(stripe, &shard.chunk, offset, buf).await {
                Some(Ok(buf)) => return Ok(buf),
                Some(Err(failed)) => error = Some(failed),
                None => {}
            }
        }
        // Source 0 may have avoided the shard in favor of others that have turned out to be damaged.
        if nth + 1 == source_count(code)
            && let Some(shard) = stripe.shard(*index).filter(may_be_readable)
            && let Some(buf) = buf.take()
        {
            match shard.chunk.read(offset, buf).await {
                Ok(buf) => return Ok(buf),
                Err(failed) => error = Some(failed),
            }
        }
        let _permit = self.inner.decode_buffers.acquire(code.data() * len).await;
        let sources = self.read_sources(stripe, excluded(code, *index, nth), offset, len, &mut error).await;
        if sources.len() < code.data() {
            return Err(self.too_few_shards(stripe, error));
        }
        let mut out = match buf {
            Some(buf) => buf,
            None => heap_buffer(len).await,
        };
        let (indexes, inputs): (SmallVec<_, SHARDS_MAX>, SmallVec<_, SHARDS_MAX>) =
            sources.iter().map(|(index, buf)| (usize::from(*index), &buf[..])).unzip();
        code.decoder(&indexes, &[usize::from(*index)]).apply(&inputs, &mut [&mut out[..]]);
        Ok(out)
    }

    /// Reads the same range of k shards that are not in the bit mask `excluded`. Returns fewer if too many fail, and
    /// records an error in `error`.
    async fn read_sources(
        &self,
        stripe: &Stripe<C::Chunk>,
        mut excluded: u32,
        offset: u32,
        len: usize,
        error: &mut Option<StoreError>,
    ) -> Vec<(u8, BufMut)> {
        let inner = &*self.inner;
        let needed = stripe.record().code.data();
        let mut sources = Vec::with_capacity(needed);
        while sources.len() < needed {
            let left = stripe.indexes().filter(|index| excluded >> index & 1 == 0);
            let mut left: Vec<_> = left.filter_map(|index| Some((index, stripe.shard(index)?))).collect();
            left.retain(|(_, shard)| may_be_readable(shard));
            if sources.len() + left.len() < needed {
                break;
            }
            left.sort_by_key(|(_, shard)| {
                (!shard.is_healthy(), !inner.is_preferred(shard), !shard.chunk.is_local())
            });
            left.truncate(needed - sources.len());
            let read = async |(index, shard): (u8, Shard<C::Chunk>)| {
                let buf = inner.decode_buffers.alloc(len).await;
                (index, self.read_watched(stripe, &shard.chunk, offset, buf).await)
            };
            for (index, read) in join(left.into_iter().map(read)).await {
                // A shard that has timed out remains a candidate, and now ranks last.
                excluded |= u32::from(read.is_some()) << index;
                match read {
                    Some(Ok(buf)) => sources.push((index, buf)),
                    Some(Err(failed)) if !error.as_ref().is_some_and(is_outage) => *error = Some(failed),
                    _ => {}
                }
            }
        }
        sources
    }

    /// Reads from `chunk`, a shard of `stripe`. Returns `None` if its device times out and other shards suffice.
    async fn read_watched(
        &self,
        stripe: &Stripe<C::Chunk>,
        chunk: &C::Chunk,
        offset: u32,
        buf: BufMut,
    ) -> Option<Result<BufMut, StoreError>> {
        let inner = &*self.inner;
        let is_last_resort = inner.watchdog.is_unresponsive(chunk.device());
        let may_abandon = |_| {
            !is_last_resort && chunk.device().is_some() && inner.can_decode_without(stripe, chunk.device())
        };
        let read = inner.watchdog.watch(chunk.read(offset, buf), may_abandon).await;
        match &read {
            None => inner.mark_unresponsive(chunk),
            // A repair that has failed would otherwise ask for the next one.
            Some(Err(StoreError::Disk(DiskError::Medium(_))))
                if !chunk.is_failing() && stripe.count(|it| it.is_beyond_repair) == 0 =>
            {
                inner.stripes.suspect(stripe)
            }
            Some(_) => {}
        }
        read
    }

    /// Returns the error of a read that has found fewer than k shards. A shard that may return is not lost.
    fn too_few_shards(&self, stripe: &Stripe<C::Chunk>, error: Option<StoreError>) -> StoreError {
        match self.inner.stripes.may_regain_shard(stripe) {
            true => DiskError::Gone.into(),
            false => error.unwrap_or(StoreError::NotFound),
        }
    }

    /// Returns true if a failed read of `segment` is an outage: a chunk that the read could not use may be intact. Also
    /// locates the chunks of devices that have returned, for the next attempt.
    pub(crate) fn has_unreachable_source(&self, segment: SegmentId) -> bool {
        let may_regain = self.may_regain_source(segment);
        self.locate_again(segment, self.all());
        may_regain
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn some_source_avoids_any_m_bad_shards() {
        for (data, parity) in [(2, 1), (2, 2), (4, 2), (2, 3), (8, 3), (17, 3)] {
            let code = Code::new(data, parity).unwrap();
            for index in 0..data + parity {
                let sets: BTreeSet<_> =
                    (1..source_count(code)).map(|nth| excluded(code, index, nth)).collect();
                let is_valid = |set: &u32| set >> index & 1 == 1 && set >> code.shards() == 0;
                assert!(sets.iter().all(is_valid) && sets.len() == source_count(code) - 2, "{code}");
                let shards = || 0..data + parity;
                for (one, other) in shards().flat_map(|one| shards().map(move |other| (one, other))) {
                    let bad: u32 = 1 << index | 1 << one | 1 << other;
                    assert!(bad.count_ones() != u32::from(parity) || sets.contains(&bad), "{code}: {bad:b}");
                }
            }
        }
    }
}
