//! Writes stripes.
//!
//! The sources are streamed from their replicas and verified on the way, so parity is never computed from
//! corrupt data. A stripe enters the segment table once all shards that were written are sealed. Shards whose
//! stores are unavailable are left to the rebuild, but only if the replicas' stores have run out of space.

use std::cell::Cell;
use std::time::Duration;

use ashlar_codec::DataChecksum;
use ashlar_env::Env;
use ashlar_env::buf::{Buf, BufMut, BufPool, CLASS_BYTES, PoolPlan};
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::WaitList;

use super::Encoder;
use crate::chunks::{Chunk, Chunks, StoreError, heap_buffer};
use crate::format::stripe::StripeRecord;
use crate::ids::{
    CreationNumber, GRANULE_BYTES, REPLICAS_MAX, SegmentId, SegmentKind, SegmentSecret, StoreSet,
};
use crate::lane::LaneError;
use crate::lane::io::join_two;
use crate::lane::segment_reader::StreamVerifier;
use crate::stripe::{NewStripe, is_outage};

/// Maximum number of stripes that are written before a checkpoint frees the replicas of their sources.
const STRIPES_PER_CHECKPOINT: usize = 4;

/// A segment is no longer encoded after it was unreadable this many times. Each attempt reads another replica.
const READ_FAILURES_MAX: usize = 2 * REPLICAS_MAX;

/// The time for which a store gets no new shard after it has failed. Writers that are short of space wait for
/// each attempt.
const PAUSE: Duration = Duration::from_secs(5);

/// An attempt to write a stripe.
struct Attempt {
    stripe: NewStripe,
    /// The stores that have failed or timed out.
    failed: Cell<StoreSet>,
}

/// Lets the next task write stripes when it is dropped.
struct Busy<'a> {
    is_busy: &'a Cell<bool>,
    changed: &'a WaitList,
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.is_busy.set(false);
        self.changed.notify();
    }
}

/// A segment that is being encoded.
struct Source<'a, E: Env, C: Chunks> {
    segment: SegmentId,
    secret: SegmentSecret,
    len: u32,
    verifier: StreamVerifier<'a, E, C>,
}

impl<E: Env, C: Chunks> Encoder<E, C> {
    /// Returns the stores for a new stripe, if enough of them are available to decode it.
    pub(crate) fn available_shards(&self) -> Option<NewStripe> {
        // The reservation of a thick volume covers only replicas.
        let code = self.code().filter(|_| !self.reservation.is_active())?;
        let stripe = self.base.segments.stripes().place(code, self.paused_stores());
        stripe.filter(|stripe| stripe.available.len() >= code.data())
    }

    /// Returns the stores to which a stripe would be written now. Replicas are safer than an undersized stripe.
    pub(crate) fn writable_shards(&self) -> Option<NewStripe> {
        self.available_shards().filter(|stripe| stripe.is_complete() || self.space.is_nearly_full())
    }

    fn paused_stores(&self) -> StoreSet {
        let paused = self.paused.get().filter(|(_, until)| self.base.env.now() < *until);
        paused.map_or(StoreSet::EMPTY, |(stores, _)| stores)
    }

    /// Keeps the next attempts from failing like this one.
    fn pause_after(&self, attempt: &Attempt) {
        let stripes = self.base.segments.stripes();
        let used = attempt.stripe.available;
        let lost = used.without(stripes.available_among(used));
        // In a pool with several stores, any of them may get the same device next.
        let paused = match attempt.failed.get().without(stripes.colocated()) {
            StoreSet::EMPTY if lost.is_empty() => used,
            failed => failed.without(lost),
        };
        if !paused.is_empty() {
            self.paused.set(Some((paused.with(self.paused_stores()), self.base.env.now().plus(PAUSE))));
        }
    }

    /// Returns up to `count` segments below `horizon` that are worth encoding, oldest first. Segments of similar age tend to
    /// become garbage together.
    pub(super) async fn encodable(&self, horizon: SegmentId, count: usize) -> Vec<SegmentId> {
        let segments = &self.base.segments;
        let capacity = i64::from(segments.segment_bytes()) / GRANULE_BYTES as i64;
        let live_min = (capacity * i64::from(self.base.config.encode_live_percent_min) / 100).max(1);
        let is_encodable = |id: &SegmentId| {
            let state = self.base.state();
            let failures = self.read_failures.borrow();
            let is_final = state.table().get(*id).is_some_and(|segment| match segment.kind {
                SegmentKind::Log => segment.sealed.is_some() && *id < self.committer.replay_start(),
                kind => segment.sealed.is_some() && kind == SegmentKind::Relocated,
            });
            *id < horizon
                && is_final
                && state.table().has_chunks(*id)
                && state.table().live_in(*id) >= live_min
                && segments.stripes().of(*id).is_none()
                && !segments.store_set(*id).is_empty()
                && failures.get(id).is_none_or(|count| *count < READ_FAILURES_MAX)
        };
        let mut left = count;
        let select = |id| {
            let is_selected = left > 0 && is_encodable(&id);
            left -= usize::from(is_selected);
            is_selected.then_some(id)
        };
        segments.select(select).await
    }

    /// Writes a few stripes of segments below `horizon`, and returns their number.
    pub(super) async fn encode_some(&self, horizon: SegmentId) -> Result<usize, LaneError> {
        if self.writable_shards().is_none() {
            return Ok(0);
        }
        self.changed.wait_until(|| !self.is_busy.replace(true)).await;
        let _busy = Busy { is_busy: &self.is_busy, changed: &self.changed };
        let Some(NewStripe { code, .. }) = self.writable_shards() else { return Ok(0) };
        self.read_failures.borrow_mut().retain(|segment, _| self.base.segments.contains(*segment));
        let mut count = 0;
        for sources in
            self.encodable(horizon, STRIPES_PER_CHECKPOINT * code.data()).await.chunks_exact(code.data())
        {
            let Some(stripe) = self.writable_shards().filter(|stripe| stripe.code == code) else { break };
            let attempt = Attempt { stripe, failed: Cell::default() };
            let written = self.write_stripe(&attempt, sources).await;
            if written.is_err() {
                self.pause_after(&attempt);
            }
            match self.base.check_fence(written) {
                Ok(is_written) => count += usize::from(is_written),
                Err(error) if count == 0 => return Err(error),
                Err(_) => break,
            }
            // Only a checkpoint makes room for the next stripe.
            if self.space.is_low_on_space() || !self.has_room_to_encode() {
                break;
            }
        }
        self.base.check().map(|()| count)
    }

    /// Writes and registers a stripe of `segments`. Returns false if one of them is unreadable or has been freed.
    async fn write_stripe(&self, attempt: &Attempt, segments: &[SegmentId]) -> Result<bool, StoreError> {
        let code = attempt.stripe.code;
        assert_eq!(segments.len(), code.data(), "a stripe has one source for each data shard");
        let source = |&segment: &SegmentId| {
            let (kind, len) = self.base.sealed_at(segment)?;
            let secret = self.base.segments.secret(segment)?;
            Some(Source {
                segment,
                secret,
                len,
                verifier: StreamVerifier::new(&self.segment_reader, secret, kind, len),
            })
        };
        let Some(mut sources) = segments.iter().map(source).collect::<Option<Vec<_>>>() else {
            return Ok(false);
        };
        let longest = sources.iter().map(|source| source.len).max().expect("a stripe has sources");
        let length = longest.next_multiple_of(self.base.segments.align_bytes());
        let number = self.base.segments.allocate_number().await?;
        let claims = attempt.stripe.shards().map(|(index, store_number)| {
            self.base.segments.stripes().claim(number, index, store_number, CreationNumber::ORIGINAL)
        });
        let claims = claims.collect::<Option<Vec<_>>>().ok_or(StoreError::NoDevice)?;
        let is_urgent = self.space.is_low_on_space() || self.space.free_bytes() == 0;
        let chunks = self
            .on_shards(attempt, claims.iter().map(|claim| claim.create(self.base.epoch, is_urgent)))
            .await?;
        let Some(checksums) = self.fill_shards(attempt, &mut sources, &chunks, length).await? else {
            return Ok(false);
        };
        let sealed =
            if self.base.config.planted.free_before_parity() { &chunks[..code.data()] } else { &chunks[..] };
        self.on_shards(
            attempt,
            claims.iter().zip(sealed).map(|(claim, chunk)| claim.seal(chunk, self.base.epoch, length)),
        )
        .await?;
        // Compaction may have freed some sources meanwhile.
        let left: Vec<_> = (0..)
            .zip(&sources)
            .filter(|(_, source)| self.base.sealed_at(source.segment).is_some())
            .map(|(index, source)| (index, source.segment, source.secret))
            .collect();
        let record = StripeRecord { number, code, length, checksums };
        self.base.segments.stripes().insert(record, claims.into_iter().zip(chunks).collect(), &left);
        for (_, segment, _) in &left {
            self.base.state_mut().mark_segment_changed(*segment);
            self.unrecorded.borrow_mut().push(*segment);
        }
        Ok(!left.is_empty())
    }

    /// Appends the sources and their parity to `chunks`, reading each piece while the previous one is
    /// written. Returns the checksums of all k+m shards, or `None` if a source is unreadable or the lane has
    /// stopped.
    async fn fill_shards(
        &self,
        attempt: &Attempt,
        sources: &mut [Source<'_, E, C>],
        chunks: &[C::Chunk],
        length: u32,
    ) -> Result<Option<Vec<u32>>, StoreError> {
        let code = attempt.stripe.code;
        // A slow store must not hold the lane's buffers, which compaction needs.
        let pool = self.base.env.pool(PoolPlan { limits: [2 * code.shards(); CLASS_BYTES.len()] });
        let append = async |(offset, pieces): (u32, Vec<Buf>)| {
            let written = attempt.stripe.shards().filter_map(|(index, _)| pieces.get(usize::from(index)));
            let appends = chunks
                .iter()
                .zip(written)
                .map(|(chunk, piece)| chunk.append(self.base.epoch, offset, std::slice::from_ref(piece)));
            self.on_shards(attempt, appends).await.map(drop)
        };
        let encoder = code.encoder();
        let mut checksums = vec![DataChecksum::default(); code.shards()];
        let mut previous = (0, Vec::new());
        for offset in (0..length).step_by(self.base.shard_piece_bytes()) {
            let len = self.base.shard_piece_bytes().min((length - offset) as usize);
            let reads = join(sources.iter_mut().map(|source| self.read_source(source, offset, len, &pool)));
            let (appended, read) = join_two(append(std::mem::take(&mut previous)), reads).await;
            appended?;
            let Some(mut pieces) =
                read.into_iter().collect::<Option<Vec<_>>>().filter(|_| self.base.check().is_ok())
            else {
                return Ok(None);
            };
            for _ in 0..code.parity() {
                pieces.push(pool.alloc(len).await);
            }
            let (data, parity) = pieces.split_at_mut(code.data());
            let data: Vec<&[u8]> = data.iter().map(|piece| &piece[..]).collect();
            encoder.apply(&data, &mut parity.iter_mut().map(|piece| &mut piece[..]).collect::<Vec<_>>());
            for (checksum, piece) in checksums.iter_mut().zip(&pieces) {
                yield_now().await;
                checksum.update(piece);
            }
            previous = (offset, pieces.into_iter().map(BufMut::freeze).collect());
        }
        append(previous).await?;
        Ok(sources
            .iter()
            .all(|source| source.verifier.is_complete())
            .then(|| checksums.iter().map(DataChecksum::value).collect()))
    }

    /// Reads and verifies `len` bytes at `offset` of a source, padded with zeros beyond its end.
    async fn read_source(
        &self,
        source: &mut Source<'_, E, C>,
        offset: u32,
        len: usize,
        pool: &BufPool,
    ) -> Option<BufMut> {
        let segments = &self.base.segments;
        let segment = source.segment;
        let stored = len.min(source.len.saturating_sub(offset) as usize);
        let mut piece = pool.alloc(len).await;
        if stored > 0 {
            let nth = self.read_failures.borrow().get(&segment).copied().unwrap_or(0);
            let store_number = segments.store_number_of(segment, nth)?;
            let aligned = stored.next_multiple_of(self.base.align_bytes);
            let read = async |buf| {
                let read = segments.read_replica(segment, store_number, offset, buf);
                segments.read_unless_unresponsive(segment, store_number, read).await
            };
            let read = if aligned == len {
                read(piece).await?
            } else {
                read(heap_buffer(aligned).await).await?.map(|tail| {
                    piece[..stored].copy_from_slice(&tail[..stored]);
                    piece
                })
            };
            piece = match read {
                Ok(piece) if source.verifier.verify(&piece[..stored]) => piece,
                Err(error) if is_outage(&error) => return None,
                _ => {
                    *self.read_failures.borrow_mut().entry(segment).or_default() += 1;
                    self.findings.suspect(segment, nth);
                    return None;
                }
            };
        }
        // Parity covers the ciphertext, so that a shard can be decoded without knowing the other sources.
        segments.cipher().encrypt(segment, offset, &mut piece[..stored]);
        piece[stored..].fill(0);
        Some(piece)
    }

    /// Runs one operation on each shard of `attempt`, and fails if any fails or times out.
    async fn on_shards<T>(
        &self,
        attempt: &Attempt,
        operations: impl Iterator<Item = impl Future<Output = Result<T, StoreError>>>,
    ) -> Result<Vec<T>, StoreError> {
        let results = join(operations.map(|operation| self.base.segments.with_timeout(operation))).await;
        let outcomes = attempt.stripe.available.iter().zip(&results);
        let failed = outcomes.filter(|(_, result)| result.as_ref().is_err_and(StoreError::is_device_error));
        attempt.failed.update(|earlier| earlier.with(failed.map(|(store_number, _)| store_number).collect()));
        results.into_iter().collect()
    }
}
