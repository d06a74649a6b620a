//! The rebuild: copies every replica that is missing, has failed or is on a draining member.
//!
//! It has no persistent state. Each call derives its work from the chunks that exist, so it resumes after any
//! crash. A replica is streamed from the nearest healthy one in large reads, and verified before it is sealed.
//! If that source turns out to be corrupt, `repair` assembles the segment from all replicas instead.

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::{Buf, CLASS_BYTES, MAX_BYTES, PoolPlan};
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;

use super::budget::RebuildBudget;
use super::repair::{MissingReplica, Source, Unit};
use crate::chunks::{Chunk, ChunkStat, Chunks, StoreError};
use crate::ids::{REPLICAS_MAX, SegmentId, SegmentKind};
use crate::lane::background::Request;
use crate::lane::{Inner, Lane, LaneError};
use crate::stripe::ShardRef;

/// The number of replicas that one rebuild copies concurrently. Each holds 2 buffers of 1 MiB. A shard
/// is held in memory as a whole.
const REPLICAS_IN_FLIGHT: usize = 4;

/// A chunk to rebuild.
enum Work<K> {
    Replica(MissingReplica),
    Shard(ShardRef<K>),
}

impl<K: Chunk> Work<K> {
    fn bytes(&self) -> u64 {
        match self {
            Self::Replica(replica) => replica.len.into(),
            Self::Shard((stripe, _)) => stripe.record().length.into(),
        }
    }

    /// Returns a bit that identifies the store to which the chunk goes.
    fn store_bit(&self) -> u32 {
        match self {
            Self::Replica(replica) => 1 << replica.replica_index,
            Self::Shard((_, index)) => 1 << (REPLICAS_MAX + usize::from(*index)),
        }
    }
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Rebuilds like [`Self::rebuild_within`], without a limit on the bandwidth.
    ///
    /// # Errors
    /// As [`Self::rebuild_within`].
    pub async fn rebuild(&self, progress: impl FnMut(u64, u64)) -> Result<u64, LaneError> {
        self.rebuild_within(&RebuildBudget::default(), progress).await
    }

    /// Rebuilds every replica and shard that is missing, has failed or is on a draining member, if a device is available
    /// for it. Starts with the data that survives the fewest failures. Calls `progress` with the bytes copied
    /// and their expected total, which shrinks when a replica is skipped. Returns the number of replicas rebuilt.
    /// The future may be dropped at any time.
    ///
    /// # Errors
    /// [`LaneError::Full`], or any error from a store. Completed replicas are kept, and the next call
    /// continues.
    pub async fn rebuild_within(
        &self,
        budget: &RebuildBudget,
        progress: impl FnMut(u64, u64),
    ) -> Result<u64, LaneError> {
        let inner = &*self.0;
        if !inner.segments.may_need_rebuild() || inner.postpones_rebuild() {
            return Ok(0);
        }
        inner.list_draining(inner.segments.all()).await;
        inner.roll_degraded_streams().await?;
        inner.reconcile_chunks(inner.segments.all()).await;
        if !inner.segments.stripes().is_empty() {
            inner.refresh_shard_stores(true).await;
        }
        let replicas = inner.to_rebuild().into_iter().map(|(rank, it)| (rank, Work::Replica(it)));
        let shards = inner.shards_to_rebuild().into_iter().map(|(rank, it)| (rank, Work::Shard(it)));
        let mut to_rebuild: Vec<_> = replicas.chain(shards).collect();
        // Replicas come first within a rank: they include the maps, without which no stripe can be read.
        to_rebuild.sort_by_key(|(rank, _)| *rank);
        let total: Cell<u64> = Cell::new(to_rebuild.iter().map(|(_, work)| work.bytes()).sum());
        let (queue, progress) = (RefCell::new(to_rebuild.into_iter()), RefCell::new(progress));
        let next = || queue.borrow_mut().next().map(|(_, work)| work);
        let (done, rebuilt_count, full) = (Cell::new(0u64), Cell::new(0u64), Cell::new(0u32));
        let copy_all = async || {
            let mut result: Result<(), LaneError> = Ok(());
            while let Some(work) = next() {
                let is_full = || full.get() & work.store_bit() != 0;
                if let (Work::Replica(replica), false) = (&work, is_full()) {
                    inner.wait_for_rebuild_space(replica.replica_index).await;
                }
                let copied = match &work {
                    _ if is_full() => Ok(false),
                    Work::Replica(replica) => inner.copy_replica(*replica, budget).await,
                    Work::Shard(shard) => inner.rebuild_shard(shard, budget).await,
                };
                let bytes = work.bytes();
                if copied == Ok(true) {
                    rebuilt_count.set(rebuilt_count.get() + 1);
                    done.set(done.get() + bytes);
                } else {
                    total.set(total.get() - bytes);
                }
                // Continue after an error: the remaining replicas may go to other devices.
                match copied {
                    Ok(_) => {}
                    Err(LaneError::Full) => full.set(full.get() | work.store_bit()),
                    Err(error) => result = result.and(Err(error)),
                }
                (progress.borrow_mut())(done.get(), total.get());
                inner.check()?;
                yield_now().await;
            }
            result
        };
        join((0..REPLICAS_IN_FLIGHT).map(|_| copy_all())).await.into_iter().collect::<Result<(), _>>()?;
        if full.get() == 0 { Ok(rebuilt_count.get()) } else { Err(LaneError::Full) }
    }

    /// Starts to replace `chunks`, which the drain of their device cannot move. The open ones are sealed. The sealed
    /// ones are unreadable, and are rebuilt from the other replicas or shards.
    pub fn unblock_drain(&self, chunks: &[ChunkStat]) {
        let (segments, inner) = (&self.0.segments, Rc::clone(&self.0));
        for id in chunks.iter().filter(|stat| stat.sealed.is_some()).map(|stat| stat.id) {
            if id.kind == SegmentKind::Shard {
                if let Some(stripe) = segments.stripes().get(id.segment) {
                    segments.stripes().suspect(&stripe);
                }
            } else if segments.is_replicated() {
                inner.repair.suspect(id.segment, id.position());
            }
        }
        // This also deletes checkpoints and emptied segments, which are never rebuilt. A shard is open only while it
        // is being written. After an error, the drain's next pass asks again.
        if chunks.iter().any(|stat| stat.id.kind != SegmentKind::Shard) {
            self.0.env.spawn(async move { drop(inner.roll().await) });
        }
    }

    /// Verifies that the lane does not depend on the draining members of `replica_index`, whether or not they
    /// are reachable: the other members have a valid replica of every segment, and recovery replays only log
    /// segments that were created on them. That holds until the lane is opened again, so the caller may commit
    /// the release of those members under the lane's present ownership.
    ///
    /// # Errors
    /// [`LaneError::Unavailable`] if the rebuild is not finished, or the error of a checkpoint.
    pub async fn verify_release(&self, replica_index: u8) -> Result<(), LaneError> {
        let inner = &*self.0;
        let current = inner.log().segment();
        self.refresh_replicas().await;
        // Replay trusts only the replicas that a segment was closed with, not rebuilt ones.
        let replays_older = || inner.checkpointer.replay_start() < current;
        if inner.is_complete_without_draining(replica_index) && replays_older() {
            inner.request(Request::Log).await?;
        }
        inner.check()?;
        if inner.is_complete_without_draining(replica_index) && !replays_older() {
            return Ok(());
        }
        Err(LaneError::Unavailable(format!("replica {replica_index} of the group is not complete yet")))
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Returns true if the active members of `replica_index` have a valid replica of every segment, including
    /// the open ones and those with checkpoints.
    pub(super) fn is_complete_without_draining(&self, replica_index: u8) -> bool {
        if self.config.planted.release_early() {
            return true;
        }
        let segments = &self.segments;
        let is_valid = |id| {
            let is_complete = |(kind, len)| self.segments.sealed_on(id, kind, replica_index) == Some(len);
            self.segments.placed_replicas(id).contains(replica_index)
                && self.sealed_at(id).is_none_or(is_complete)
        };
        // The log's next segment is empty and on active members. It is never rebuilt, and an idle log keeps it.
        let current = self.log().segment();
        let is_preallocated = |id| id > current && segments.kind(id) == Some(SegmentKind::Log);
        // A segment without any replica is dead or lost: the lane would not have opened without a member
        // that may have its live data.
        let is_needed = |id: &SegmentId| !segments.replica_set(*id).is_empty() && !is_preallocated(*id);
        segments.all().without(segments.absent()).iter().any(|present| present == replica_index)
            && segments.ids().into_iter().filter(is_needed).all(is_valid)
    }

    /// Rebuilds a replica, by streaming if possible. Returns true if it was rebuilt.
    async fn copy_replica(&self, what: MissingReplica, budget: &RebuildBudget) -> Result<bool, LaneError> {
        // Check again: the intended device may have become unresponsive.
        if !self.segments.missing_replicas(what.segment).contains(what.replica_index) {
            return Ok(false);
        }
        if self.replace_replica(what, Source::Nearest(budget)).await? {
            return Ok(true);
        }
        if !self.segments.missing_replicas(what.segment).contains(what.replica_index) {
            return Ok(false);
        }
        self.check()?;
        budget.acquire(&self.env, what.len).await;
        self.rebuild_replica(what).await
    }

    /// Appends the segment's first replica in read order to `target`, reading each piece while the previous
    /// one is written. Returns false if that replica is unreadable or corrupt, or the lane has stopped.
    pub(super) async fn stream_replica(
        &self,
        what: MissingReplica,
        target: &C::Chunk,
        budget: &RebuildBudget,
    ) -> Result<bool, StoreError> {
        let (segments, MissingReplica { segment, len, .. }) = (&self.segments, what);
        let Some(source) = segments.replica_index_of(segment, 0) else { return Ok(false) };
        // A slow target must not hold the lane's buffers, which compaction needs.
        let buffers = self.env.pool(PoolPlan { limits: [2; CLASS_BYTES.len()] });
        let read = async |offset: u32| {
            let bytes = (len - offset).min(MAX_BYTES as u32).next_multiple_of(segments.align_bytes());
            budget.acquire(&self.env, bytes).await;
            let read = segments.read_replica(segment, source, offset, buffers.alloc(bytes as usize).await);
            segments.read_unless_unresponsive(segment, source, read).await?.ok()
        };
        let append = async |piece: Option<(u32, Buf)>| match piece {
            Some((offset, piece)) => segments.with_timeout(target.append(self.epoch, offset, &[piece])).await,
            None => Ok(()),
        };
        let mut verifier = Verifier::new(self, segment, what.kind, len);
        let (mut offset, mut previous) = (0, None);
        while offset < len {
            let (appended, piece) = join_two(append(previous.take()), read(offset)).await;
            appended?;
            let Some(mut piece) = piece.filter(|piece| verifier.verify(piece) && self.check().is_ok()) else {
                return Ok(false);
            };
            segments.cipher().encrypt(segment, offset, &mut piece);
            let start = offset;
            offset += piece.len() as u32;
            previous = Some((start, piece.freeze()));
            yield_now().await;
        }
        append(previous).await?;
        Ok(verifier.is_complete())
    }
}

/// Runs two futures concurrently.
pub(crate) async fn join_two<A: Future, B: Future>(first: A, second: B) -> (A::Output, B::Output) {
    let (mut first_output, mut second_output) = (None, None);
    {
        let first = pin!(async { first_output = Some(first.await) });
        let second = pin!(async { second_output = Some(second.await) });
        let both: [Pin<&mut dyn Future<Output = ()>>; 2] = [first, second];
        join(both).await;
    }
    first_output.zip(second_output).expect("both have completed")
}

/// Verifies the records or batches of a segment that is read in consecutive pieces.
pub(crate) struct Verifier<'a, E: Env, C: Chunks> {
    lane: &'a Inner<E, C>,
    segment: SegmentId,
    kind: SegmentKind,
    len: u32,
    /// The length of the verified prefix, in bytes.
    verified: u32,
    /// The CRC of the last record in that prefix.
    previous: Option<u32>,
    /// The start of the record or batch that continues in the next piece. Only these bytes are copied.
    partial: Vec<u8>,
}

impl<'a, E: Env, C: Chunks> Verifier<'a, E, C> {
    /// Creates a verifier for a sealed segment of `len` bytes.
    pub(crate) fn new(lane: &'a Inner<E, C>, segment: SegmentId, kind: SegmentKind, len: u32) -> Self {
        Self { lane, segment, kind, len, verified: 0, previous: None, partial: Vec::new() }
    }

    /// Returns true once the whole segment has been verified.
    pub(crate) fn is_complete(&self) -> bool {
        self.verified >= self.len
    }

    /// Returns false if a record or batch that ends in `piece` is corrupt.
    pub(crate) fn verify(&mut self, mut piece: &[u8]) -> bool {
        let Self { segment, kind, len, .. } = *self;
        while self.verified < len {
            let is_in_place = self.partial.is_empty();
            let bytes = if is_in_place { piece } else { &self.partial };
            match self.lane.check_unit(segment, kind, self.verified..len, &mut self.previous, bytes) {
                Unit::Corrupt => return false,
                Unit::Short(_) if piece.is_empty() => break,
                Unit::Short(need) => {
                    let (more, rest) = piece.split_at((need - self.partial.len()).min(piece.len()));
                    self.partial.extend_from_slice(more);
                    piece = rest;
                }
                Unit::Intact(total) => {
                    self.verified += total as u32;
                    if is_in_place {
                        piece = &piece[total..];
                    } else {
                        self.partial.drain(..total);
                    }
                }
            }
        }
        true
    }
}
