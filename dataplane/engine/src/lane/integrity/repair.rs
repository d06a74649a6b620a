//! Replica repair: rebuilds corrupt replicas, and those lost with a device, from the remaining ones.
//!
//! Chunks are append-only, so a replica is rebuilt in full under its alternate chunk name. Each record or
//! batch is taken from any replica in which its checksums verify. The new chunk replaces the old one once it
//! is sealed; the old one is then deleted, if its device still works. A crash in between leaves either an
//! open chunk that no table refers to, or two sealed chunks of which either is valid.
//!
//! Open segments (log, map pages, checkpoints) are not repaired in place. They are closed, writing continues
//! in new segments on all available devices, and the closed segments are rebuilt like any other.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::{Buf, CLASS_BYTES, PoolPlan};
use ashlar_env::spawn::yield_now;

use crate::chunks::{Chunk, Chunks, Seal, StoreError, timeout_error};
use crate::ids::{ChunkId, ReplicaSet, SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::committer::Committer;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::findings::Findings;
use crate::lane::io::join_two;
use crate::lane::pacing::rebuild_budget::{Direction, RebuildBudget};
use crate::lane::pools::Pools;
use crate::lane::segment_reader::{SegmentReader, StreamVerifier};
use crate::segment::Replica;

/// Releases a claimed replica when it is dropped.
struct Claim<'a>(&'a RefCell<BTreeSet<(SegmentId, u8)>>, (SegmentId, u8));

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.borrow_mut().remove(&self.1);
    }
}

/// Where the contents of a rebuilt replica come from.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    /// The first replica in read order, streamed within a budget.
    Nearest(&'a RebuildBudget),
    /// The verified contents of the whole segment.
    Assembled(&'a [u8]),
}

/// A replica to rebuild.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingReplica {
    pub segment: SegmentId,
    pub kind: SegmentKind,
    pub len: u32,
    pub replica_index: u8,
}

/// Replaces single replicas that are corrupt or missing.
pub(crate) struct Repair<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    findings: Rc<Findings<E, C>>,
    committer: Rc<Committer<E, C>>,
    segment_reader: Rc<SegmentReader<E, C>>,
    shards: Rc<ShardRepair<E, C>>,

    /// The replicas that are being written. A second writer would delete the chunk of the first.
    claimed: RefCell<BTreeSet<(SegmentId, u8)>>,
    /// The replicas that are being replaced because the drain of their device cannot read them.
    undrainable: RefCell<BTreeSet<(SegmentId, u8)>>,
}

impl<E: Env, C: Chunks> Repair<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        findings: &Rc<Findings<E, C>>,
        committer: &Rc<Committer<E, C>>,
        segment_reader: &Rc<SegmentReader<E, C>>,
        shards: &Rc<ShardRepair<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            findings: Rc::clone(findings),
            committer: Rc::clone(committer),
            segment_reader: Rc::clone(segment_reader),
            shards: Rc::clone(shards),
            claimed: RefCell::default(),
            undrainable: RefCell::default(),
        }
    }

    /// Replaces a replica that its drain cannot read, even if no replica has all of the segment intact.
    pub(super) async fn replace_undrainable(&self, segment: SegmentId, replica_index: u8) {
        if self.undrainable.borrow_mut().insert((segment, replica_index)) {
            let _claim = Claim(&self.undrainable, (segment, replica_index));
            self.verify_and_repair(segment, replica_index).await;
        }
    }

    /// Returns the exclusive right to write a replica, unless another task has it.
    fn claim(&self, segment: SegmentId, replica_index: u8) -> Option<Claim<'_>> {
        let is_free = self.claimed.borrow_mut().insert((segment, replica_index));
        is_free.then(|| Claim(&self.claimed, (segment, replica_index)))
    }

    /// Verifies and repairs suspect replicas, until the lane is closed or has failed.
    pub(crate) async fn run_repairs(&self) {
        loop {
            self.findings.wait_for_suspect().await;
            if self.base.check().is_err() {
                return;
            }
            if let Some((segment, replica_index)) = self.findings.take_suspect() {
                self.verify_and_repair(segment, replica_index).await;
            }
            yield_now().await;
        }
    }

    /// Verifies a replica and rebuilds it if it is corrupt. If that fails, the next read or scrub finds it
    /// again.
    async fn verify_and_repair(&self, segment: SegmentId, replica_index: u8) {
        let segments = &self.base.segments;
        let Some((kind, len)) = self.base.sealed_at(segment) else { return };
        // The rebuild handles a store that is unreachable or has lost the device.
        let is_unreachable = !segments.healthy_replicas(segment).contains(replica_index);
        if is_unreachable
            || !segments.replica_set(segment).contains(replica_index)
            || self.segment_reader.verified_end(segment, kind, replica_index, len).await == len
            // The device is unresponsive: its contents are unknown, and it would not accept a new chunk.
            || segments.is_unresponsive(segment, replica_index)
        {
            return;
        }
        let _ = self.rebuild_replica(MissingReplica { segment, kind, len, replica_index }).await;
    }

    /// Rebuilds the corrupt replica of `segment` on `replica_index`. Returns true on success.
    pub(super) async fn repair_replica(&self, segment: SegmentId, replica_index: u8) -> bool {
        let segments = &self.base.segments;
        if !segments.contains(segment) {
            return self.shards.repair_encoded(segment).await;
        }
        let Some((kind, len)) = self.base.sealed_at(segment) else { return false };
        let healthy = segments.healthy_replicas(segment);
        let has_device =
            healthy.contains(replica_index) || segments.placeable(healthy).contains(replica_index);
        segments.is_replicated()
            && has_device
            && self
                .rebuild_replica(MissingReplica { segment, kind, len, replica_index })
                .await
                .is_ok_and(|rebuilt_count| rebuilt_count)
    }

    /// Rebuilds a replica from the other replicas and its own intact parts. Returns true if it was rebuilt.
    pub(super) async fn rebuild_replica(&self, what: MissingReplica) -> Result<bool, LaneError> {
        let segments = &self.base.segments;
        let MissingReplica { segment, kind, len, replica_index } = what;
        let mut bytes = self.segment_reader.assemble(segment, kind, len, false, Vec::new()).await;
        // Replacing one damaged replica by another would gain nothing.
        let must_move = !segments.placed_replicas(segment).contains(replica_index)
            || self.undrainable.borrow().contains(&(segment, replica_index));
        if bytes.is_none() && must_move && kind != SegmentKind::Checkpoint {
            bytes = Box::pin(self.segment_reader.assemble_damaged(segment, kind, len)).await;
            bytes.iter().for_each(|_| self.findings.count_unrepaired());
        }
        let Some(bytes) = bytes else {
            if segments
                .replica_set(segment)
                .iter()
                .any(|replica_index| segments.is_unresponsive(segment, replica_index))
            {
                return Err(timeout_error().into());
            }
            if self.base.sealed_at(segment).is_some() && segments.contains(segment) {
                self.findings.count_unrepaired();
            }
            return Ok(false);
        };
        assert_eq!(bytes.len(), len as usize, "a replica is sealed at the length of its contents");
        self.replace_replica(what, Source::Assembled(&bytes)).await
    }

    /// Writes a replica from `source`, and uses it in place of the old one. Returns true if it has done so.
    async fn replace_replica(&self, what: MissingReplica, source: Source<'_>) -> Result<bool, LaneError> {
        let segments = &self.base.segments;
        let MissingReplica { segment, kind, replica_index, .. } = what;
        let Some(_claim) = self.claim(segment, replica_index) else { return Ok(false) };
        // Keeps a concurrent sweep from deleting the new chunk, which is no replica yet.
        let _creation = segments.begin_creation(segment);
        let seal = Seal { length: what.len };
        let (first, copy) = (
            segments.chunk_id(segment, kind, replica_index),
            segments.alternate_id(segment, kind, replica_index),
        );
        let store = segments.store(replica_index);
        let old = segments.find(segment, kind, replica_index);
        // A takeover with only this store would take a partial copy under the primary ID for the end of the log.
        let is_replayed = kind == SegmentKind::Log && segment >= self.committer.replay_start();
        let name = if old == copy || (store.stat(old).is_none() && !is_replayed) { first } else { copy };
        let seal_under = |id| store.stat(id).and_then(|stat| stat.sealed);
        // A sealed chunk under that name is deleted first, and may be the source of the stream.
        let needs_contents = seal_under(name).is_some() && matches!(source, Source::Nearest(_));
        if needs_contents || (is_replayed && name == first) {
            return Ok(false);
        }
        // Reads in flight may use it, and have no other replica to retry on. It is deleted with its holder.
        let keeps_old = store.is_draining(old) && seal_under(old).is_some_and(|old| old.length >= what.len);
        let chunk = match self.write_replica(what, name, source, seal).await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => {
                // A draining holder may have returned with a valid chunk of that name, which would be deleted
                // too.
                if seal_under(name).is_none() {
                    let _ = segments.delete_chunk(replica_index, name).await;
                }
                return Ok(false);
            }
            // Another task is rebuilding the replica, or it was deleted concurrently.
            Err(StoreError::Exists | StoreError::NotFound) => return Ok(false),
            Err(StoreError::Full) => return Err(LaneError::Full),
            Err(StoreError::NoDevice) => return Ok(false),
            Err(fenced @ StoreError::Fenced { .. }) => return Err(self.base.fail(fenced.into())),
            // A freed segment is deleted with its unfinished copy, whose next append looks like a device failure.
            Err(_) if !segments.contains(segment) => return Ok(false),
            Err(error) => {
                if error.is_device_error() {
                    segments.suspend(ReplicaSet::single(replica_index));
                }
                return Err(error.into());
            }
        };
        // Compaction or encoding may have freed the segment during the copy.
        if self.base.sealed_at(segment).is_none() || !segments.contains(segment) {
            let _ = segments.delete_chunk(replica_index, name).await;
            return Ok(false);
        }
        segments.replace(segment, Replica { replica_index, chunk });
        self.findings.include(segment);
        self.findings.forget_corruptions(segment, replica_index);
        self.findings.count_repaired();
        if old != name && !keeps_old {
            // On a failed device the old chunk remains, and is recognised as stale when the device returns.
            let _ = segments.delete_chunk(replica_index, old).await;
        }
        Ok(true)
    }

    /// Writes and seals chunk `name`. Returns `None`, and leaves it open, if `source` is not intact.
    async fn write_replica(
        &self,
        what: MissingReplica,
        name: ChunkId,
        source: Source<'_>,
        seal: Seal,
    ) -> Result<Option<C::Chunk>, StoreError> {
        let segments = &self.base.segments;
        let replica_index = what.replica_index;
        let store = segments.store(replica_index);
        if store.stat(name).is_some() && !segments.is_replica(replica_index, name) {
            // Left by an earlier attempt, or on a failed device, where it can remain without causing a
            // conflict.
            match segments.delete_chunk(replica_index, name).await {
                Err(error) if error.is_device_error() => {}
                deleted => deleted?,
            }
        }
        let secret = segments.secret(what.segment).ok_or(StoreError::NotFound)?;
        let chunk = segments.with_timeout(store.create(name, self.base.epoch, secret)).await?;
        match source {
            Source::Assembled(bytes) => {
                segments
                    .append_all(self.pools.device(), &chunk, self.base.epoch, Some(what.segment), 0, bytes)
                    .await?
            }
            Source::Nearest(budget) if self.stream_replica(what, &chunk, budget).await? => {}
            Source::Nearest(_) => return Ok(None),
        }
        segments.seal_chunk(replica_index, &chunk, seal).await?;
        Ok(Some(chunk))
    }

    /// Rebuilds a replica, by streaming if possible. Returns true if it was rebuilt.
    pub(super) async fn copy_replica(
        &self,
        what: MissingReplica,
        budget: &RebuildBudget,
    ) -> Result<bool, LaneError> {
        // Check again: the intended device may have become unresponsive.
        if !self.base.segments.missing_replicas(what.segment).contains(what.replica_index) {
            return Ok(false);
        }
        if self.replace_replica(what, Source::Nearest(budget)).await? {
            return Ok(true);
        }
        if !self.base.segments.missing_replicas(what.segment).contains(what.replica_index) {
            return Ok(false);
        }
        self.base.check()?;
        budget.acquire(&self.base.env, what.len).await;
        self.rebuild_replica(what).await
    }

    /// Appends the segment's first replica in read order to `target`, reading each piece while the previous
    /// one is written. Returns false if that replica is unreadable or corrupt, or the lane has stopped.
    async fn stream_replica(
        &self,
        what: MissingReplica,
        target: &C::Chunk,
        budget: &RebuildBudget,
    ) -> Result<bool, StoreError> {
        let (segments, MissingReplica { segment, len, .. }) = (&self.base.segments, what);
        let Some(source) = segments.replica_index_of(segment, 0) else { return Ok(false) };
        // A slow target must not hold the lane's buffers, which compaction needs.
        let buffers = self.base.env.pool(PoolPlan { limits: [2; CLASS_BYTES.len()] });
        let env = &self.base.env;
        let read = async |offset: u32| {
            let bytes =
                (len - offset).min(budget.piece_bytes() as u32).next_multiple_of(segments.align_bytes());
            budget.acquire(env, bytes).await;
            let device = segments.chunk_on(segment, source).and_then(|chunk| chunk.device());
            let buf = buffers.alloc(bytes as usize).await;
            let read = async {
                let read = segments.read_replica(segment, source, offset, buf);
                segments.read_unless_unresponsive(segment, source, read).await
            };
            budget.paced(env, (device, Direction::Read), bytes as usize, read).await?.ok()
        };
        let append = async |piece: Option<(u32, Buf)>| {
            let Some((offset, piece)) = piece else { return Ok(()) };
            let bytes = piece.len();
            let append =
                async { segments.with_timeout(target.append(self.base.epoch, offset, &[piece])).await };
            budget.paced(env, (target.device(), Direction::Write), bytes, append).await
        };
        let mut verifier = StreamVerifier::new(&self.segment_reader, target.secret(), what.kind, len);
        let (mut offset, mut previous) = (0, None);
        while offset < len {
            let (appended, piece) = join_two(append(previous.take()), read(offset)).await;
            appended?;
            let Some(mut piece) = piece.filter(|piece| verifier.verify(piece) && self.base.check().is_ok())
            else {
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

    /// Has the store verify and repair the slot header of a sealed replica. Returns false if it cannot. The header of
    /// an open replica is rewritten when it is sealed.
    pub(super) async fn restore_header(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        replica_index: u8,
    ) -> bool {
        let segments = &self.base.segments;
        if self.base.check().is_err() || segments.is_unresponsive(segment, replica_index) {
            return false;
        }
        let (store, id) = (segments.store(replica_index), segments.find(segment, kind, replica_index));
        let Some((stat, chunk)) = store.stat(id).zip(store.open(id)) else { return false };
        match stat.sealed {
            Some(seal) => segments.seal_chunk(replica_index, &chunk, seal).await.is_ok(),
            None => true,
        }
    }
}
