//! Replica repair: replaces the replicas that are corrupt or missing by copies, and seals those that have missed their seal.
//!
//! Chunks are append-only, so a replica is written again in full, to a chunk with a new creation number. A rebuild
//! [copies](crate::lane::copy) it from one other replica. If that fails, each record or batch is taken from any chunk in which
//! its checksums verify. The copy enters the segment's list once it is sealed. It
//! counts from the commit of the next checkpoint on, and only then is the old chunk deleted. A crash before that commit
//! leaves a chunk that nothing lists.
//!
//! Open segments and those of the log's runs are never copied. The lane first continues in new segments and writes a
//! checkpoint, which makes them entries of the segment table like any other.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_codec::data_checksum;
use ashlar_env::Env;
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;

use crate::chunks::{Chunks, CopyError, CopySpec, RepairRank, Seal, StoreError, Verification, timeout_error};
use crate::ids::{ChunkId, REPLICAS_MAX, SegmentId, SegmentKind, StoreSet};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::committer::Committer;
use crate::lane::copy::Copier;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::findings::Findings;
use crate::lane::pacing::rebuild_budget::{Queue, RebuildBudget};
use crate::lane::pools::Pools;
use crate::lane::requests::{Request, Requests};
use crate::lane::segment_reader::SegmentReader;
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
enum Source<'a> {
    /// One other replica, from device to device.
    Replica(Verification, RepairRank, &'a RebuildBudget),
    /// The verified contents of the whole segment.
    Assembled(&'a [u8]),
}

/// The result of an attempt to replace a replica.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    Listed,
    /// The next attempt takes another source, or goes through this node.
    SourceUnreachable,
    /// Another task is writing that replica.
    Claimed,
    NotListed,
}

/// A replica to rebuild.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingReplica {
    pub segment: SegmentId,
    pub kind: SegmentKind,
    pub len: u32,
    pub store_number: u8,
}

/// Replaces single replicas that are corrupt or missing.
pub(crate) struct Repair<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    copier: Rc<Copier<E, C>>,
    requests: Rc<Requests<E, C>>,
    findings: Rc<Findings<E, C>>,
    committer: Rc<Committer<E, C>>,
    checkpointer: Rc<Checkpointer<E, C>>,
    segment_reader: Rc<SegmentReader<E, C>>,
    shards: Rc<ShardRepair<E, C>>,

    /// The replicas that are being written. A second copy would only replace the first.
    claimed: RefCell<BTreeSet<(SegmentId, u8)>>,
}

impl<E: Env, C: Chunks> Repair<E, C> {
    #[expect(clippy::too_many_arguments, reason = "one for each component that it uses")]
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        copier: &Rc<Copier<E, C>>,
        requests: &Rc<Requests<E, C>>,
        findings: &Rc<Findings<E, C>>,
        committer: &Rc<Committer<E, C>>,
        checkpointer: &Rc<Checkpointer<E, C>>,
        segment_reader: &Rc<SegmentReader<E, C>>,
        shards: &Rc<ShardRepair<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            copier: Rc::clone(copier),
            requests: Rc::clone(requests),
            findings: Rc::clone(findings),
            committer: Rc::clone(committer),
            checkpointer: Rc::clone(checkpointer),
            segment_reader: Rc::clone(segment_reader),
            shards: Rc::clone(shards),
            claimed: RefCell::default(),
        }
    }

    /// Verifies and seals the listed chunk of `segment` on a store, if that chunk has missed its seal. Returns true if it is
    /// a replica now.
    ///
    /// The list promises that the chunk has all bytes. But a device that has lost writes, or was rolled back, has an open
    /// chunk too. That chunk stays a fallback until the rebuild has replaced it.
    pub(crate) async fn seal_fallback(&self, segment: SegmentId, store_number: u8) -> bool {
        let segments = &self.base.segments;
        let is_unsealed = || {
            self.base.check().is_ok()
                && self.base.may_sweep()
                && segments.unsealed_replicas(segment).contains(store_number)
        };
        let Some((kind, length)) = self.base.sealed_at(segment).filter(|_| is_unsealed()) else {
            return false;
        };
        // Nothing could replace the only chunk, whatever its verification found.
        if segments.is_replicated() || segments.chunks_found(segment) > 1 {
            let verified = self.segment_reader.verified_end(segment, kind, store_number, length);
            if segments.read_unless_unresponsive(segment, store_number, verified).await != Some(length) {
                return false;
            }
        }
        if let Some(chunk) = segments.chunk_on(segment, store_number).filter(|_| is_unsealed()) {
            // After an error, the chunk stays a fallback.
            let _ = self.base.check_fence(segments.seal_chunk(store_number, &chunk, Seal { length }).await);
        }
        segments.locate_again(segment, StoreSet::single(store_number));
        let is_sealed = segments.store_set(segment).contains(store_number);
        if is_sealed {
            self.findings.include(segment);
        }
        is_sealed
    }

    /// Runs [`Self::seal_fallback`] on `stores`, for each segment that satisfies `condition`.
    pub(crate) async fn seal_fallbacks(&self, stores: StoreSet, condition: impl Fn(SegmentId) -> bool) {
        let segments = &self.base.segments;
        let is_due =
            |segment| !segments.unsealed_replicas(segment).and(stores).is_empty() && condition(segment);
        for segment in segments.select(|segment| is_due(segment).then_some(segment)).await {
            join(stores.iter().map(|store_number| self.seal_fallback(segment, store_number))).await;
        }
    }

    /// Replaces one replica outside a rebuild, and requests the checkpoint that lists the copy. Returns true on success.
    async fn repair(&self, what: MissingReplica) -> bool {
        if self.is_in_run(what) && self.requests.execute_optional(Request::Log).await.is_err() {
            return false;
        }
        let is_rebuilt = self.rebuild_replica(what).await == Ok(true);
        self.requests.submit_copies();
        is_rebuilt
    }

    /// Returns true if a run of the committed lane record has the segment. A run lists only original chunks.
    pub(super) fn is_in_run(&self, what: MissingReplica) -> bool {
        what.kind == SegmentKind::Log && what.segment >= self.committer.replay_start()
    }

    /// Returns the exclusive right to write a replica, unless another task has it.
    fn claim(&self, segment: SegmentId, store_number: u8) -> Option<Claim<'_>> {
        let is_free = self.claimed.borrow_mut().insert((segment, store_number));
        is_free.then(|| Claim(&self.claimed, (segment, store_number)))
    }

    /// Returns true if a task is writing the replica of `segment` on a store.
    pub(super) fn is_claimed(&self, segment: SegmentId, store_number: u8) -> bool {
        self.claimed.borrow().contains(&(segment, store_number))
    }

    /// Verifies and repairs suspect replicas, until the lane is closed or has failed.
    pub(crate) async fn run_repairs(&self) {
        loop {
            self.findings.wait_for_suspect().await;
            if self.base.check().is_err() {
                return;
            }
            if let Some((segment, store_number)) = self.findings.take_suspect() {
                self.verify_and_repair(segment, store_number).await;
            }
            yield_now().await;
        }
    }

    /// Verifies a replica and rebuilds it if it is corrupt. If that fails, the next read or scrub finds it
    /// again.
    async fn verify_and_repair(&self, segment: SegmentId, store_number: u8) {
        let segments = &self.base.segments;
        let Some((kind, len)) = self.base.sealed_at(segment) else { return };
        // The rebuild handles a store that is unreachable or has lost the device.
        let is_unreachable = !segments.healthy_replicas(segment).contains(store_number);
        if is_unreachable
            || !segments.store_set(segment).contains(store_number)
            || self.segment_reader.verified_end(segment, kind, store_number, len).await == len
            // The device is unresponsive: its contents are unknown, and it would not accept a new chunk.
            || segments.is_unresponsive(segment, store_number)
        {
            return;
        }
        self.repair(MissingReplica { segment, kind, len, store_number }).await;
    }

    /// Rebuilds the corrupt replica of `segment` on `store_number`. Returns true on success.
    pub(super) async fn repair_replica(&self, segment: SegmentId, store_number: u8) -> bool {
        let segments = &self.base.segments;
        if !segments.contains(segment) {
            return self.shards.repair_encoded(segment).await;
        }
        let healthy = segments.healthy_replicas(segment);
        let has_device =
            healthy.contains(store_number) || segments.missing_replicas(segment).contains(store_number);
        if !segments.has_several_stores() || !has_device {
            return false;
        }
        self.close(segment).await;
        let Some((kind, len)) = self.base.sealed_at(segment) else { return false };
        self.repair(MissingReplica { segment, kind, len, store_number }).await
    }

    /// Continues in a new segment if `segment` is still being written, and waits for its seal. After an error it stays open.
    async fn close(&self, segment: SegmentId) {
        let open = self.base.state().table().get(segment).filter(|it| it.sealed.is_none()).map(|it| it.kind);
        let request = match open {
            None => return,
            Some(_) if self.base.segments.lacks_stores() => return,
            Some(SegmentKind::Log) => {
                if self.base.log().segment() == segment && self.base.log().roll().await.is_err() {
                    return;
                }
                // A checkpoint waits for the seals of the log.
                Request::Log
            }
            Some(_) => {
                self.checkpointer.request_roll();
                Request::Checkpoint
            }
        };
        let _ = self.requests.execute_optional(request).await;
    }

    /// Rebuilds a replica from the other replicas and its own intact parts. Returns true if it was rebuilt.
    pub(super) async fn rebuild_replica(&self, what: MissingReplica) -> Result<bool, LaneError> {
        let segments = &self.base.segments;
        let MissingReplica { segment, kind, len, store_number } = what;
        let mut bytes = self.segment_reader.assemble(segment, kind, len, false, Vec::new(), &drop).await;
        // Replacing one damaged replica by another would gain nothing, unless a surplus replica is about to be dropped.
        let must_move =
            !segments.placed_replicas(segment).contains(store_number) || segments.may_drop_surplus(segment);
        // A header of the log has a copy, so its damage in all replicas can be repaired.
        if bytes.is_none()
            && (kind == SegmentKind::Log || (must_move && kind != SegmentKind::Checkpoint))
            && let Some((merged, is_intact)) =
                Box::pin(self.segment_reader.assemble_damaged(segment, kind, len)).await
            && (is_intact || must_move)
        {
            if !is_intact {
                self.findings.count_unrepaired();
            }
            bytes = Some(merged);
        }
        let Some(bytes) = bytes else {
            if segments.all().iter().any(|store_number| segments.is_unresponsive(segment, store_number)) {
                return Err(timeout_error().into());
            }
            if self.base.sealed_at(segment).is_some() && segments.contains(segment) {
                self.findings.count_unrepaired();
            }
            return Ok(false);
        };
        assert_eq!(bytes.len(), len as usize, "a replica is sealed at the length of its contents");
        Ok(self.replace_replica(what, Source::Assembled(&bytes)).await? == Attempt::Listed)
    }

    /// Writes a copy from `source`, and lists it in place of the old chunk.
    async fn replace_replica(&self, what: MissingReplica, source: Source<'_>) -> Result<Attempt, LaneError> {
        let segments = &self.base.segments;
        let MissingReplica { segment, kind, store_number, .. } = what;
        let may_write =
            !self.is_in_run(what) && segments.regular().with(segments.spares()).contains(store_number);
        if !may_write {
            return Ok(Attempt::NotListed);
        }
        let Some(_claim) = self.claim(segment, store_number) else { return Ok(Attempt::Claimed) };
        // Keeps a concurrent sweep from deleting the copy, which is not listed yet.
        let _creation = segments.begin_creation(segment, StoreSet::single(store_number));
        let Some(creation) = self.base.new_creation(segment) else { return Ok(Attempt::NotListed) };
        let id = ChunkId { creation, ..segments.chunk_id(segment, kind, store_number) };
        let written = self.write_copy(what, id, source).await;
        // Compaction or encoding may have freed the segment, and deleted the copy with it.
        let is_needed = self.base.sealed_at(segment).is_some() && segments.contains(segment);
        let outcome = match written {
            Ok(chunk) if is_needed => {
                let old = segments.listed_id(segment, store_number);
                segments.list_copy(id, chunk);
                if let Some(old) = old.filter(|_| self.base.config.planted.sweep_before_commit()) {
                    let _ = segments.delete_chunk(store_number, old).await;
                }
                self.findings.include(segment);
                self.findings.forget_corruptions(segment, store_number);
                self.findings.count_repaired();
                return Ok(Attempt::Listed);
            }
            Err(CopyError::Target(fenced @ StoreError::Fenced { .. })) => {
                return Err(self.base.fail(fenced.into()));
            }
            Ok(_)
            | Err(
                CopyError::NotIntact
                | CopyError::Target(StoreError::Exists | StoreError::NotFound | StoreError::NoDevice),
            ) => Ok(Attempt::NotListed),
            Err(_) if !is_needed => Ok(Attempt::NotListed),
            Err(CopyError::SourceUnreachable) => Ok(Attempt::SourceUnreachable),
            Err(CopyError::Target(StoreError::Full)) => Err(LaneError::Full),
            Err(CopyError::Target(error)) => {
                if error.is_device_error() {
                    segments.suspend(StoreSet::single(store_number));
                }
                // The sweep deletes the copy once its device responds.
                return Err(error.into());
            }
        };
        if segments.store(store_number).stat(id).is_some() {
            let _ = segments.delete_chunk(store_number, id).await;
        }
        outcome
    }

    /// Writes and seals chunk `id`. After an error, the chunk may exist and is open.
    async fn write_copy(
        &self,
        what: MissingReplica,
        id: ChunkId,
        source: Source<'_>,
    ) -> Result<C::Chunk, CopyError> {
        let segments = &self.base.segments;
        let MissingReplica { segment, kind, len: length, store_number } = what;
        let secret = segments.secret(segment).ok_or(StoreError::NotFound)?;
        let chunk =
            segments.with_timeout(segments.store(store_number).create(id, self.base.epoch, secret)).await?;
        if self.base.config.planted.list_before_copy() {
            return Ok(chunk);
        }
        // A move must not trade a good replica, possibly the only one, for a copy that its new device has corrupted.
        let reads_back = segments.leaving_replicas(segment).contains(store_number)
            || !segments.copyset_of(segment).includes(segments.healthy_replicas(segment));
        match source {
            Source::Replica(verification, rank, budget) => {
                let target = Replica { store_number, chunk: chunk.clone() };
                let sources = segments.copy_sources(segment);
                let spec = CopySpec { length, verification, reads_back, rank };
                self.copier.fill(&target, kind, &sources, spec, budget).await?;
            }
            Source::Assembled(bytes) => {
                segments
                    .append_all(self.pools.device(), &chunk, self.base.epoch, Some(segment), 0, bytes)
                    .await?;
                if reads_back
                    && segments.read_back(&chunk, Some(segment), length).await? != data_checksum(0, bytes)
                {
                    return Err(CopyError::NotIntact);
                }
            }
        }
        segments.seal_chunk(store_number, &chunk, Seal { length }).await?;
        Ok(chunk)
    }

    /// Takes the surplus chunks off the list of the sealed `segment`, if each store of its copyset has a replica. Returns true
    /// if it has done so.
    ///
    /// Suppose that the replica count is lowered, so that a segment on A and B is to stay only on A. The chunk on A may have
    /// decayed since the last scrub. The replicas that stay are therefore read first, and repaired from all chunks, unless
    /// the caller `has_just_copied` one of them. That copy has been verified.
    pub(super) async fn drop_surplus(
        &self,
        segment: SegmentId,
        has_just_copied: bool,
        budget: &RebuildBudget,
    ) -> Result<bool, LaneError> {
        let segments = &self.base.segments;
        let Some((kind, len)) = self.base.sealed_at(segment) else { return Ok(false) };
        let copyset = segments.copyset_of(segment);
        let replica = |store_number| MissingReplica { segment, kind, len, store_number };
        let may_drop = || {
            !self.is_in_run(replica(0))
                && segments.may_drop_surplus(segment)
                && segments.copyset_of(segment) == copyset
        };
        for store_number in copyset.iter() {
            if !may_drop() || has_just_copied {
                break;
            }
            budget.acquire(&self.base.env, len).await;
            let verified = self.segment_reader.verified_end(segment, kind, store_number, len);
            let is_intact = match segments.read_unless_unresponsive(segment, store_number, verified).await {
                Some(end) if end == len => self.restore_header(segment, store_number).await,
                Some(_) => may_drop() && self.rebuild_replica(replica(store_number)).await?,
                None => false,
            };
            if !is_intact {
                return Ok(false);
            }
        }
        let may_drop = may_drop();
        if may_drop {
            segments.drop_surplus(segment, segments.surplus_of(segment));
        }
        Ok(may_drop)
    }

    /// Rebuilds a replica, from device to device if possible. Returns true if it was rebuilt.
    pub(super) async fn copy_replica(
        &self,
        what: MissingReplica,
        rank: RepairRank,
        budget: &RebuildBudget,
    ) -> Result<bool, LaneError> {
        let is_missing = || self.base.segments.missing_replicas(what.segment).contains(what.store_number);
        // Check again: the intended device may have become unresponsive.
        if !is_missing() {
            return Ok(false);
        }
        // A chunk that has only missed its seal needs no copy, unless it must move.
        let is_sealed = self.seal_fallback(what.segment, what.store_number).await;
        if is_sealed && self.base.segments.placed_replicas(what.segment).contains(what.store_number) {
            return Ok(true);
        }
        if self.is_in_run(what) {
            return Ok(false);
        }
        if let Some(verification) = self.base.segments.verification(what.segment) {
            // One attempt for each other replica, and then one through this node.
            for _ in 0..REPLICAS_MAX {
                match self.replace_replica(what, Source::Replica(verification, rank, budget)).await? {
                    Attempt::Listed => return Ok(true),
                    Attempt::Claimed => return Ok(false),
                    Attempt::SourceUnreachable if is_missing() => {}
                    Attempt::SourceUnreachable | Attempt::NotListed => break,
                }
            }
        }
        self.base.check()?;
        let _permit = budget.admit(Queue::Owner, rank).await;
        if !is_missing() {
            return Ok(false);
        }
        budget.acquire(&self.base.env, what.len).await;
        self.rebuild_replica(what).await
    }

    /// Has the store verify and repair the slot header of a sealed replica. Returns false if it cannot. The header of
    /// an open replica is rewritten when it is sealed.
    pub(super) async fn restore_header(&self, segment: SegmentId, store_number: u8) -> bool {
        let segments = &self.base.segments;
        if self.base.check().is_err() || segments.is_unresponsive(segment, store_number) {
            return false;
        }
        let store = segments.store(store_number);
        let Some(id) = segments.listed_id(segment, store_number) else { return false };
        let Some((stat, chunk)) = store.stat(id).zip(store.open(id)) else { return false };
        match stat.sealed {
            Some(seal) => segments.seal_chunk(store_number, &chunk, seal).await.is_ok(),
            None => true,
        }
    }
}
