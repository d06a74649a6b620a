//! Replica repair: rebuilds corrupt replicas, and those lost with a device, from the remaining ones.
//!
//! Chunks are append-only, so a replica is rebuilt in full under its alternate chunk name. Each record or
//! batch is taken from any replica in which its checksums verify. The new chunk replaces the old one once it
//! is sealed; the old one is then deleted, if its device still works. A crash in between leaves either an
//! open chunk that no table refers to, or two sealed chunks of which either is valid.
//!
//! Open segments (log, map pages, checkpoints) are not repaired in place. They are closed, writing continues
//! in new segments on all available devices, and the closed segments are rebuilt like any other.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use ashlar_codec::crc32c;
use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::WaitList;

use super::budget::RebuildBudget;
use super::remaining::Verification;
use crate::chunks::{Chunk, Chunks, Seal, StoreError, timeout_error};
use crate::format::batch::{self, HEADER_BYTES};
use crate::format::record::{FIXED_BYTES, RecordError, decode_header, verify_payload};
use crate::format::relocation_index;
use crate::ids::{ChunkId, GRANULE_BYTES, REPLICAS_MAX, ReplicaSet, SegmentId, SegmentKind};
use crate::lane::background::Request;
use crate::lane::{Inner, Lane, LaneError};
use crate::segment::Replica;
use crate::stripe::ShardStatus;

/// Size of each read of an assembled segment, in bytes.
pub(super) const PIECE_BYTES: usize = 256 << 10;

/// The replication status of a lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// The configured number of replicas.
    pub wanted: usize,
    /// The number of replicas that new data must have.
    pub min_replicas: usize,
    /// The number of replicas that new data can have now. Writes wait while it is below `min_replicas`.
    pub writable: usize,
    /// True if writes wait although `writable` suffices, because those replicas are all in one site.
    pub lacks_site: bool,
    /// The stores of a shared lane that are not in use, because they have failed or did not respond.
    pub absent: ReplicaSet,
    /// The number of under-replicated segments.
    pub degraded_segments: u64,
    /// The size of the under-replicated segments, in bytes.
    pub degraded_bytes: u64,
    /// The stores that are absent or lack a healthy replica of some segment.
    pub incomplete: ReplicaSet,
    /// The lowest number of healthy replicas of any segment. Those on draining members count.
    pub replicas_min: usize,
    /// The space that one complete replica occupies, in bytes.
    pub replica_bytes: u64,
    /// The part of `replica_bytes` that compaction cannot free: live data, metadata and open segments.
    pub compacted_bytes: u64,
    /// The size of the replicas that are missing, have failed or are on draining members, in bytes.
    pub rebuild_bytes: u64,
    /// The part of `rebuild_bytes` that is healthy on draining members.
    pub moving_bytes: u64,
    /// The stores that appear complete without their draining members: see [`Lane::verify_release`].
    pub releasable: ReplicaSet,
    /// The segments that the rebuild can copy now, because a device is available.
    pub rebuildable_segments: u64,
    /// Replicas rebuilt since the lane was opened.
    pub repaired: u64,
    /// Rebuilds that failed because no replica had the corrupt part intact.
    pub unrepaired: u64,
    /// The state of the stripes. It is included in `replicas_min`, in the counts of degraded and rebuildable
    /// segments, and in the bytes that are degraded, to rebuild and moving.
    pub shards: ShardStatus,
    /// The space that the shards with one index need after compaction, in bytes.
    pub shard_bytes: u64,
}

/// The repair state of a lane.
#[derive(Default)]
pub(crate) struct Repair {
    /// Replicas that returned corrupt data or a read error, and await verification.
    suspects: RefCell<BTreeSet<(SegmentId, u8)>>,
    /// The replicas that are being written. A second writer would delete the chunk of the first.
    claimed: RefCell<BTreeSet<(SegmentId, u8)>>,
    /// True once a rebuild has checkpointed, so that a segment without any replica is lost and not obsolete.
    has_dropped_obsolete: Cell<bool>,
    /// Wakes the repair task.
    work: WaitList,
    repaired: Cell<u64>,
    unrepaired: Cell<u64>,
    pub(super) remaining: Verification,
}

impl Repair {
    /// Wakes the repair task, so that it sees that the lane has stopped.
    pub(crate) fn wake(&self) {
        self.work.notify();
    }

    /// Queues a replica for verification and repair.
    pub(super) fn suspect(&self, segment: SegmentId, replica_index: u8) {
        self.suspects.borrow_mut().insert((segment, replica_index));
        self.work.notify();
    }

    pub(crate) fn count_repaired(&self) {
        self.repaired.update(|count| count + 1);
    }

    pub(crate) fn count_unrepaired(&self) {
        self.unrepaired.update(|count| count + 1);
    }

    /// Returns the exclusive right to write a replica, unless another task has it.
    fn claim(&self, segment: SegmentId, replica_index: u8) -> Option<Claim<'_>> {
        let is_free = self.claimed.borrow_mut().insert((segment, replica_index));
        is_free.then(|| Claim(self, (segment, replica_index)))
    }
}

/// Releases a claimed replica when it is dropped.
struct Claim<'a>(&'a Repair, (SegmentId, u8));

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.claimed.borrow_mut().remove(&self.1);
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

/// The result of verifying a record or batch.
pub(super) enum Unit {
    /// It is intact, and has this many bytes.
    Intact(usize),
    /// At least this many bytes are needed to tell.
    Short(usize),
    Corrupt,
}

/// The bytes that were read from a replica beyond those requested. A shared lane reads ahead, because each
/// read takes a round trip and most records are small.
#[derive(Default)]
struct ReadAhead {
    /// Segment offset of `bytes`.
    start: usize,
    bytes: Vec<u8>,
}

impl ReadAhead {
    /// Returns up to `len` bytes at segment offset `from`; none if they were not read.
    fn get(&self, from: usize, len: usize) -> &[u8] {
        let rest = from.checked_sub(self.start).and_then(|at| self.bytes.get(at..)).unwrap_or_default();
        &rest[..len.min(rest.len())]
    }
}

/// A replica to rebuild.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingReplica {
    pub segment: SegmentId,
    pub kind: SegmentKind,
    pub len: u32,
    pub replica_index: u8,
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Returns the replication status, as far as it is known without device I/O.
    #[must_use]
    pub fn replication_status(&self) -> ReplicationStatus {
        let (inner, segments) = (&*self.0, &self.0.segments);
        let wanted = segments.stores().len();
        let mut status = ReplicationStatus {
            wanted,
            min_replicas: inner.hard_minimum(),
            writable: segments.placeable(ReplicaSet::EMPTY).len(),
            absent: segments.absent(),
            incomplete: segments.absent(),
            repaired: inner.repair.repaired.get(),
            unrepaired: inner.repair.unrepaired.get(),
            replicas_min: wanted,
            replica_bytes: segments.count() as u64 * u64::from(segments.segment_bytes()),
            compacted_bytes: (segments.count() as u64).saturating_sub(inner.reclaimable_segments())
                * u64::from(segments.segment_bytes()),
            ..ReplicationStatus::default()
        };
        status.lacks_site = status.writable >= segments.min_replicas() && segments.lacks_stores();
        if !inner.segments.may_need_rebuild() {
            return status;
        }
        for (segment, has_chunks, len) in inner.segments_with_chunks() {
            let (healthy, len) = (inner.segments.healthy_replicas(segment), u64::from(len));
            if healthy.len() < wanted {
                status.degraded_segments += 1;
                status.degraded_bytes += len;
                status.incomplete = status.incomplete.with(segments.all().without(healthy));
            }
            // A lane opens without any replica of a dead segment.
            if !segments.replica_set(segment).is_empty() || !inner.state().table.is_empty(segment) {
                status.replicas_min = status.replicas_min.min(healthy.len());
            }
            if has_chunks {
                let moving = healthy.and(segments.draining_replicas(segment)).len();
                status.moving_bytes += len * moving as u64;
                status.rebuild_bytes += len * (wanted - healthy.len() + moving) as u64;
            }
        }
        // Checkpoint segments are not in the segment table.
        let records = inner.checkpointer.record_segments().into_iter();
        let lacking = records.map(|segment| segments.all().without(inner.segments.healthy_replicas(segment)));
        let lacking = lacking.fold(ReplicaSet::EMPTY, ReplicaSet::with);
        status.degraded_segments += u64::from(!lacking.is_empty());
        status.incomplete = status.incomplete.with(lacking);
        status.replicas_min = status.replicas_min.min(wanted - usize::from(status.degraded_segments > 0));
        let rebuildable: BTreeSet<_> =
            inner.to_rebuild().iter().map(|(_, replica)| replica.segment).collect();
        status.rebuildable_segments = rebuildable.len() as u64
            + u64::from(inner.has_under_replicated_stream() || inner.has_obsolete_degraded_segment());
        let draining = segments.with_draining_members().iter();
        status.releasable = draining.filter(|at| inner.is_complete_without_draining(*at)).collect();
        inner.add_shard_status(&mut status);
        status.rebuildable_segments *= u64::from(!inner.postpones_rebuild());
        status
    }

    /// Sets the number of replicas that new data must have, clamped to the number of stores.
    pub fn set_min_replicas(&self, count: u8) {
        self.0.log().set_min_replicas(count);
    }

    /// Returns true if each of the first `count` stores has a healthy replica of every segment, so that the
    /// lane would lose no redundancy but that of the other stores if it were reopened without them.
    #[must_use]
    pub fn is_complete_on(&self, count: usize) -> bool {
        let (inner, segments) = (&*self.0, &self.0.segments);
        let kept = ReplicaSet::first(count.min(segments.stores().len()));
        // A segment that is lost already does not depend on the other stores.
        let is_complete =
            |id| segments.replica_set(id).is_empty() || inner.segments.placed_replicas(id).and(kept) == kept;
        segments.absent().and(kept).is_empty() && segments.ids().into_iter().all(is_complete)
    }

    /// Closes the lane like [`Self::close`]. On success, it may next be opened with only its first `count`
    /// stores.
    ///
    /// # Errors
    /// As [`Self::close`], and [`LaneError::Unavailable`] if those stores may lack data. The lane is closed
    /// nevertheless, and must be opened with all stores again.
    pub async fn close_complete_on(&self, count: usize) -> Result<(), LaneError> {
        let inner = &*self.0;
        self.refresh_replicas().await;
        let saved = inner.final_checkpoint().await;
        let is_log_settled = inner.log().stop();
        self.abandon().await;
        saved?;
        // Replay trusts only the replicas that a segment was closed with, even if others were rebuilt since.
        let replays_one_segment = inner.checkpointer.replay_start() == inner.log().segment();
        if is_log_settled
            && inner.checkpointer.is_committed()
            && replays_one_segment
            && self.is_complete_on(count)
        {
            return Ok(());
        }
        Err(LaneError::Unavailable(format!("the first {count} replicas of the group are not complete")))
    }

    /// Returns true if devices left the pool with every healthy replica of a segment that is in use. That
    /// includes the segments that only a recovery would read. A replica on a failed device does not count as
    /// a substitute, because it may be unreadable.
    pub async fn has_unreachable_data(&self) -> bool {
        let inner = &*self.0;
        if inner.has_unreachable_stripe().await {
            return true;
        }
        for segment in inner
            .segments
            .ids()
            .into_iter()
            .filter(|segment| inner.segments.healthy_replicas(*segment).is_empty())
        {
            for replica in inner.segments.replicas(segment) {
                if replica.chunk.device_slot().await.is_none() && inner.segments.contains(segment) {
                    return true;
                }
            }
        }
        false
    }

    /// Returns the number of segments with live data that have no replica on any device in the pool.
    #[must_use]
    pub fn lost_segments(&self) -> usize {
        let (state, segments) = (self.0.state(), &self.0.segments);
        let is_lost = |(id, segment): &(SegmentId, &crate::lane::state::segment_table::Segment)| {
            let is_present = |replica_index| {
                segments.store(replica_index).stat(segments.find(*id, segment.kind, replica_index)).is_some()
            };
            state.table.has_chunks(*id)
                && self.0.segments.healthy_replicas(*id).is_empty()
                && !segments.replica_set(*id).iter().any(is_present)
                && (segments.stripes().of(*id).is_none() || self.0.segments.is_undecodable(*id))
                && !state.table.is_empty(*id)
        };
        state.table.all().filter(is_lost).count()
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Queues for verification and repair the replica that [`crate::segment::Segments::read_from`] reads as
    /// `nth`, after a failed or corrupt read.
    pub(crate) fn suspect(&self, segment: SegmentId, nth: usize) {
        if self.segments.is_replicated()
            && let Some(replica_index) = self.segments.replica_index_of(segment, nth)
        {
            self.repair.suspect(segment, replica_index);
        } else if let Some((stripe, _)) = self.segments.stripes().of(segment).filter(|it| it.0.is_decodable())
        {
            self.segments.stripes().suspect(&stripe);
        }
    }

    /// Prepares for a checkpoint: rebuilds the segments that were written with too few replicas.
    ///
    /// # Errors
    /// [`StoreError::NoDevice`] while too few stores are available. Any other error if such a segment is
    /// unreadable; the lane must then be recovered from its last checkpoint.
    pub(crate) async fn restore_min_replicas(&self) -> Result<(), LaneError> {
        if self.segments.waits_for_stores() && self.segments.lacks_stores() {
            return Err(StoreError::NoDevice.into());
        }
        if self.segments.below_minimum().is_empty() {
            return Ok(());
        }
        self.invalidate_base();
        self.close_open_segments().await?;
        for segment in self.segments.below_minimum() {
            let unreadable = || StoreError::Disk(DiskError::Gone).into();
            let (kind, len) = self.sealed_at(segment).ok_or_else(unreadable)?;
            for replica_index in self.segments.missing_replicas(segment).iter() {
                let unrepaired = self.repair.unrepaired.get();
                match self.rebuild_replica(MissingReplica { segment, kind, len, replica_index }).await {
                    Ok(false) if self.repair.unrepaired.get() > unrepaired => return Err(unreadable()),
                    Ok(_) => {}
                    Err(LaneError::Store(error)) if error.is_device_error() => {}
                    Err(error) => return Err(error),
                }
            }
        }
        if self.segments.below_minimum().is_empty() { Ok(()) } else { Err(StoreError::NoDevice.into()) }
    }

    /// Verifies and repairs suspect replicas, until the lane is closed or has failed.
    pub(crate) async fn run_repairs(self: Rc<Self>) {
        loop {
            let any = || !self.repair.suspects.borrow().is_empty();
            self.repair.work.wait_until(|| any() || self.check().is_err()).await;
            if self.check().is_err() {
                return;
            }
            let next = self.repair.suspects.borrow_mut().pop_first();
            if let Some((segment, replica_index)) = next {
                self.verify_and_repair(segment, replica_index).await;
            }
            yield_now().await;
        }
    }

    /// Verifies a replica and rebuilds it if it is corrupt. If that fails, the next read or scrub finds it
    /// again.
    async fn verify_and_repair(&self, segment: SegmentId, replica_index: u8) {
        let Some((kind, len)) = self.sealed_at(segment) else { return };
        // The rebuild handles a store that is unreachable or has lost the device.
        let is_unreachable =
            self.segments.is_shared() && !self.segments.healthy_replicas(segment).contains(replica_index);
        if is_unreachable
            || !self.segments.replica_set(segment).contains(replica_index)
            || self.verified_end(segment, kind, replica_index, len).await == len
            // The device is unresponsive: its contents are unknown, and it would not accept a new chunk.
            || self.segments.is_unresponsive(segment, replica_index)
        {
            return;
        }
        let _ = self.rebuild_replica(MissingReplica { segment, kind, len, replica_index }).await;
    }

    /// Rebuilds the corrupt replica of `segment` on `replica_index`. Returns true on success.
    pub(super) async fn repair_replica(&self, segment: SegmentId, replica_index: u8) -> bool {
        if !self.segments.contains(segment) {
            return self.repair_encoded(segment).await;
        }
        let Some((kind, len)) = self.sealed_at(segment) else { return false };
        let healthy = self.segments.healthy_replicas(segment);
        let has_device =
            healthy.contains(replica_index) || self.segments.placeable(healthy).contains(replica_index);
        self.segments.is_replicated()
            && has_device
            && self
                .rebuild_replica(MissingReplica { segment, kind, len, replica_index })
                .await
                .is_ok_and(|rebuilt_count| rebuilt_count)
    }

    /// Returns the kind and the length in bytes of `segment`, if it is sealed and has chunks.
    pub(crate) fn sealed_at(&self, segment: SegmentId) -> Option<(SegmentKind, u32)> {
        let state = self.state();
        let found = state.table.get(segment).filter(|_| state.table.has_chunks(segment))?;
        Some((found.kind, found.sealed?))
    }

    /// Returns the sealed segments that have chunks: (number, kind, length in bytes).
    fn sealed_with_chunks(&self) -> Vec<(SegmentId, SegmentKind, u32)> {
        let state = self.state();
        let sealed = |(id, segment): (SegmentId, &crate::lane::state::segment_table::Segment)| {
            let len = segment.sealed.filter(|_| state.table.has_chunks(id) && self.segments.contains(id))?;
            Some((id, segment.kind, len))
        };
        state.table.sorted().into_iter().filter_map(sealed).collect()
    }

    /// Returns all segments that have chunks: (number, false if relocated, length in bytes or 0 if unsealed).
    /// Includes open segments, and those that compaction has emptied, which the last checkpoint may still
    /// need.
    fn segments_with_chunks(&self) -> Vec<(SegmentId, bool, u32)> {
        let state = self.state();
        let known = state.table.sorted().into_iter().filter(|(id, _)| self.segments.contains(*id));
        known.map(|(id, segment)| (id, state.table.has_chunks(id), segment.sealed.unwrap_or(0))).collect()
    }

    /// Moves all open streams to segments with as many replicas as the devices allow, and checkpoints so that
    /// recovery no longer needs the degraded ones.
    pub(super) async fn roll_degraded_streams(&self) -> Result<(), LaneError> {
        self.add_log_replicas().await;
        if self.has_under_replicated_stream() {
            // The second checkpoint deletes the segments that the first one left behind.
            for _ in 0..2 {
                self.checkpointer.request_roll();
                self.request(Request::Checkpoint).await?;
            }
        }
        if self.to_rebuild().iter().any(|(_, replica)| replica.kind == SegmentKind::Log) {
            // Log replay trusts only the replicas that a segment was closed with, not rebuilt ones, so move
            // past it.
            self.request(Request::Log).await?;
        }
        if self.has_obsolete_degraded_segment() {
            // Deleting emptied segments with a checkpoint is faster than rebuilding them.
            self.request(Request::Checkpoint).await?;
            self.repair.has_dropped_obsolete.set(true);
        }
        Ok(())
    }

    /// Returns true if a checkpoint would drop a segment that lacks replicas: compaction has emptied it, or the
    /// previous writer deleted it after its last full checkpoint.
    fn has_obsolete_degraded_segment(&self) -> bool {
        self.segments_with_chunks().iter().any(|(id, has_chunks, _)| match has_chunks {
            true => self.segments.replica_set(*id).is_empty() && !self.repair.has_dropped_obsolete.get(),
            false => self.segments.placed_replicas(*id).len() < self.segments.stores().len(),
        })
    }

    /// Tries to continue the log with as many replicas as the devices allow.
    async fn add_log_replicas(&self) {
        let log = self.log();
        let healthy = self.segments.healthy_replicas(log.segment());
        if !healthy.is_empty() && !log.replica_set().without(healthy).is_empty() {
            // A device failed while the log was idle, which the log only notices when it writes. The next
            // call retries a failure here.
            let _ = log.roll().await;
        }
        if log.add_replicas().await {
            // Once this completes, the log has left the degraded segment.
            let _ = log.roll().await;
        }
    }

    /// Returns the segments that cannot be rebuilt in their current state: open segments and checkpoint
    /// segments.
    fn open_segments(&self) -> Vec<SegmentId> {
        let mut all = self.checkpointer.record_segments();
        all.push(self.log().segment());
        all.extend(self.open_streams().iter().map(|stream| stream.segment));
        all
    }

    /// Returns true if an open segment or a checkpoint segment has fewer replicas than the devices allow.
    fn has_under_replicated_stream(&self) -> bool {
        let placeable = self.segments.placeable(ReplicaSet::EMPTY).len();
        self.open_segments()
            .into_iter()
            .any(|segment| self.segments.placed_replicas(segment).len() < placeable)
    }

    /// Returns the replicas to rebuild for which a device is available, each with its rank. Lower is more urgent.
    pub(super) fn to_rebuild(&self) -> Vec<(usize, MissingReplica)> {
        let mut to_rebuild = Vec::new();
        for (segment, kind, len) in self.sealed_with_chunks() {
            let missing = self.segments.missing_replicas(segment);
            if missing.is_empty() {
                continue;
            }
            let healthy = self.segments.healthy_replicas(segment);
            // Each copy ranks by the number of replicas that the segment has before it. Moves add none.
            let lacking = (healthy.len()..).zip(missing.without(healthy).iter());
            let moving = missing.and(healthy).iter().map(|replica_index| (REPLICAS_MAX, replica_index));
            let replica =
                |(rank, replica_index)| (rank, MissingReplica { segment, kind, len, replica_index });
            to_rebuild.extend(lacking.chain(moving).map(replica));
        }
        to_rebuild
    }

    /// Rebuilds a replica from the other replicas and its own intact parts. Returns true if it was rebuilt.
    pub(super) async fn rebuild_replica(&self, what: MissingReplica) -> Result<bool, LaneError> {
        let MissingReplica { segment, kind, len, .. } = what;
        let Some(bytes) = self.assemble(segment, kind, len, false).await else {
            if self
                .segments
                .replica_set(segment)
                .iter()
                .any(|replica_index| self.segments.is_unresponsive(segment, replica_index))
            {
                return Err(timeout_error().into());
            }
            if self.sealed_at(segment).is_some() && self.segments.contains(segment) {
                self.repair.count_unrepaired();
            }
            return Ok(false);
        };
        self.replace_replica(what, Source::Assembled(&bytes)).await
    }

    /// Writes a replica from `source`, and uses it in place of the old one. Returns true if it has done so.
    pub(super) async fn replace_replica(
        &self,
        what: MissingReplica,
        source: Source<'_>,
    ) -> Result<bool, LaneError> {
        let MissingReplica { segment, kind, replica_index, .. } = what;
        let Some(_claim) = self.repair.claim(segment, replica_index) else { return Ok(false) };
        let _creation = self.segments.begin_creation(segment);
        let Some(seal) = self.seal_of(what) else { return Ok(false) };
        let (first, copy) = (
            self.segments.chunk_id(segment, kind, replica_index),
            self.segments.alternate_id(segment, kind, replica_index),
        );
        let store = self.segments.store(replica_index);
        let old = self.segments.find(segment, kind, replica_index);
        // A takeover with only this store would take a partial copy under the primary ID for the end of the log.
        let is_replayed = self.segments.is_shared()
            && kind == SegmentKind::Log
            && segment >= self.checkpointer.replay_start();
        let name = if old == copy || (store.stat(old).is_none() && !is_replayed) { first } else { copy };
        let seal_under = |id| store.stat(id).and_then(|stat| stat.sealed);
        // A sealed chunk under that name is deleted first, and may be the source of the stream.
        let needs_contents = seal_under(name).is_some() && matches!(source, Source::Nearest(_));
        if needs_contents || (is_replayed && name == first) {
            return Ok(false);
        }
        // Reads in flight may use it, and have no other replica to retry on. It is deleted with its member.
        let keeps_old = store.is_draining(old) && seal_under(old) == Some(seal);
        let chunk = match self.write_replica(what, name, source, seal).await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => {
                // A draining member may have returned with a valid chunk of that name, which would be deleted too.
                if seal_under(name).is_none() {
                    let _ = self.segments.with_timeout(store.delete(name, self.epoch)).await;
                }
                return Ok(false);
            }
            // Another task is rebuilding the replica, or it was deleted concurrently.
            Err(StoreError::Exists | StoreError::NotFound) => return Ok(false),
            Err(StoreError::Full) => return Err(LaneError::Full),
            Err(StoreError::NoDevice) => return Ok(false),
            Err(fenced @ StoreError::Fenced { .. }) => return Err(self.fail(fenced.into())),
            Err(error) => {
                if error.is_device_error() {
                    self.segments.suspend(ReplicaSet::single(replica_index));
                }
                return Err(error.into());
            }
        };
        if self.sealed_at(segment).is_none() || !self.segments.contains(segment) {
            let _ = self.segments.with_timeout(store.delete(name, self.epoch)).await;
            return Ok(false);
        }
        self.segments.replace(segment, Replica { replica_index, chunk });
        self.compactor.include(segment);
        self.forget_corruptions(segment, replica_index);
        self.repair.count_repaired();
        if old != name && !keeps_old {
            // On a failed device the old chunk remains, and is recognised as stale when the device returns.
            let _ = self.segments.with_timeout(store.delete(old, self.epoch)).await;
        }
        Ok(true)
    }

    /// Returns the seal of the segment's valid replicas.
    fn seal_of(&self, MissingReplica { segment, kind, len, .. }: MissingReplica) -> Option<Seal> {
        let replica_set = self.segments.replica_set(segment);
        replica_set.iter().find_map(|replica_index| {
            let stat =
                self.segments.store(replica_index).stat(self.segments.find(segment, kind, replica_index));
            stat?.sealed.filter(|seal| seal.length == len)
        })
    }

    /// Writes and seals chunk `name`. Returns `None`, and leaves it open, if `source` is not intact.
    async fn write_replica(
        &self,
        what: MissingReplica,
        name: ChunkId,
        source: Source<'_>,
        seal: Seal,
    ) -> Result<Option<C::Chunk>, StoreError> {
        let replica_index = what.replica_index;
        let store = self.segments.store(replica_index);
        if store.stat(name).is_some() && !self.segments.is_replica(replica_index, name) {
            // Left by an earlier attempt, or on a failed device, where it can remain without causing a
            // conflict.
            match self.segments.with_timeout(store.delete(name, self.epoch)).await {
                Err(error) if error.is_device_error() => {}
                deleted => deleted?,
            }
        }
        let chunk = self.segments.with_timeout(store.create(name, self.epoch)).await?;
        match source {
            Source::Assembled(bytes) => {
                self.segments
                    .append_all(self.pools.device(), &chunk, self.epoch, Some(what.segment), bytes)
                    .await?
            }
            Source::Nearest(budget) if self.stream_replica(what, &chunk, budget).await? => {}
            Source::Nearest(_) => return Ok(None),
        }
        self.segments.with_timeout(chunk.seal(self.epoch, seal)).await?;
        Ok(Some(chunk))
    }

    /// Reads a sealed, replicated segment, taking each record or batch from a replica in which it is intact.
    /// Replicas with corrupt parts are marked as suspect. Returns `None` if the segment cannot be assembled.
    pub(crate) async fn read_from_any_replica(&self, segment: SegmentId) -> Option<Vec<u8>> {
        if !self.segments.is_replicated() {
            return None;
        }
        let (kind, len) = self.sealed_at(segment).filter(|(kind, _)| *kind != SegmentKind::Checkpoint)?;
        self.assemble(segment, kind, len, true).await
    }

    /// Assembles a sealed segment from the intact records or batches of its replicas. Returns `None` if one
    /// is intact in no replica. With `suspects`, marks corrupt replicas as suspect, and waits for a slow
    /// device that has the only intact copy.
    async fn assemble(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        len: u32,
        suspects: bool,
    ) -> Option<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len as usize);
        let mut ahead: [ReadAhead; REPLICAS_MAX] = Default::default();
        let (mut previous, mut skip, mut unconfirmed) = (None, 0, None);
        while bytes.len() < len as usize {
            let (at, mut found, mut source) = (bytes.len(), None, None);
            for (nth, replica_index) in self.segments.read_order(segment).into_iter().enumerate().skip(skip) {
                let ahead = &mut ahead[usize::from(replica_index)];
                let unit = self.read_unit(segment, kind, replica_index, at as u32..len, &mut previous, ahead);
                found = match suspects {
                    true => unit.await,
                    false => {
                        self.segments.read_unless_unresponsive(segment, replica_index, unit).await.flatten()
                    }
                };
                if found.is_some() {
                    source = Some(nth);
                    break;
                }
                if suspects {
                    self.suspect(segment, nth);
                }
            }
            if found.is_none() {
                found = self.read_stale_unit(segment, kind, at as u32..len, &mut previous).await;
            }
            let Some(unit) = found else {
                let (start, nth): (usize, usize) = unconfirmed.take()?;
                bytes.truncate(start);
                (previous, skip) = (None, nth + 1);
                continue;
            };
            // A first record or a relocation index turns out to be misplaced only when nothing can follow it.
            let may_be_misplaced = batch::peek(&unit).map_or(at == 0, |header| header.items == 0);
            (skip, unconfirmed) = (0, source.filter(|_| may_be_misplaced).map(|nth| (at, nth)));
            bytes.extend_from_slice(&unit);
        }
        Some(bytes)
    }

    /// Returns the length in bytes of a replica's intact prefix, up to `limit`.
    pub(crate) async fn verified_end(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        replica_index: u8,
        limit: u32,
    ) -> u32 {
        let (mut at, mut previous, mut ahead) = (0, None, ReadAhead::default());
        while at < limit {
            let unit = self.read_unit(segment, kind, replica_index, at..limit, &mut previous, &mut ahead);
            let Some(unit) = unit.await else { break };
            at += unit.len() as u32;
        }
        at
    }

    /// Reads the record or batch at byte `at` of a replica. Returns `None` unless it is intact and ends
    /// within `limit`.
    async fn read_unit(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        replica_index: u8,
        Range { start: at, end: limit }: Range<u32>,
        previous: &mut Option<u32>,
        ahead: &mut ReadAhead,
    ) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        loop {
            match self.check_unit(segment, kind, at..limit, previous, &bytes) {
                Unit::Corrupt => return None,
                Unit::Short(need) => {
                    self.read_at_least((segment, replica_index), at, need, limit, &mut bytes, ahead).await?;
                }
                Unit::Intact(total) => {
                    bytes.truncate(total);
                    return Some(bytes);
                }
            }
        }
    }

    /// Verifies the record or batch at the start of `bytes`, which must start at byte `within.start` of the
    /// segment and end within that range. `previous` is the CRC of the preceding record; an intact one advances it.
    pub(super) fn check_unit(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        within: Range<u32>,
        previous: &mut Option<u32>,
        bytes: &[u8],
    ) -> Unit {
        let header_bytes = if kind == SegmentKind::Log { FIXED_BYTES } else { HEADER_BYTES };
        let (total, record) = match kind {
            _ if bytes.len() < header_bytes => (header_bytes, None),
            SegmentKind::Log => match decode_header(bytes) {
                Ok(record) => (record.total_bytes(), Some(record)),
                Err(RecordError::Short { need }) => (need, None),
                Err(_) => return Unit::Corrupt,
            },
            _ => match batch::peek(bytes) {
                Some(header) => (header.bytes().next_multiple_of(self.align_bytes), None),
                None => return Unit::Corrupt,
            },
        };
        if total > within.len() {
            return Unit::Corrupt;
        }
        let Some(bytes) = bytes.get(..total) else { return Unit::Short(total) };
        let crc = record.as_ref().map(|record| record.crc);
        let is_intact = match record {
            Some(record) => {
                let own = record.header.segment == segment && record.header.lane == self.id;
                own && record.follows(*previous) && verify_payload(&record, bytes).is_ok()
            }
            None => kind != SegmentKind::Log && self.is_valid_batch(segment, within.start, bytes),
        };
        if !is_intact && !self.config.planted.repair_from_corrupt() {
            return Unit::Corrupt;
        }
        *previous = crc;
        Unit::Intact(total)
    }

    fn is_valid_batch(&self, segment: SegmentId, at: u32, bytes: &[u8]) -> bool {
        let Some(header) = batch::peek(bytes) else { return false };
        let own = header.segment == segment && header.lane == self.id;
        let items = batch::decode(&bytes[..HEADER_BYTES], &bytes[header.items_at()..]);
        own && items.is_some_and(|items| {
            // A batch without items is the relocation index, whose payload has its own checksum.
            let has_contents =
                !items.is_empty() || relocation_index::sources(bytes, self.id, segment).is_some();
            has_contents
                && items.iter().all(|item| {
                    let start = (item.position as usize * GRANULE_BYTES).checked_sub(at as usize);
                    let end = start.map(|start| start + usize::from(item.granules) * GRANULE_BYTES);
                    let stored = start.zip(end).and_then(|(start, end)| bytes.get(start..end));
                    stored.is_some_and(|stored| crc32c(stored) == item.crc)
                })
        })
    }

    /// Extends `bytes`, which starts at byte `at` of the replica, to at least `need` bytes.
    async fn read_at_least(
        &self,
        (segment, replica_index): (SegmentId, u8),
        at: u32,
        need: usize,
        limit: u32,
        bytes: &mut Vec<u8>,
        ahead: &mut ReadAhead,
    ) -> Option<()> {
        let align = self.segments.align_bytes() as usize;
        while bytes.len() < need {
            let from = at as usize + bytes.len();
            let left = (limit as usize - from).next_multiple_of(align);
            let len = (need - bytes.len()).next_multiple_of(align).min(PIECE_BYTES).min(left);
            let read = async |len| {
                let buf = self.pools.device().alloc(len).await;
                self.segments.read_replica_with_timeout(segment, replica_index, from as u32, buf).await
            };
            let must_read = ahead.get(from, len).is_empty();
            if self.segments.is_shared()
                && must_read
                && let Ok(piece) = read(PIECE_BYTES.min(left)).await
            {
                *ahead = ReadAhead { start: from, bytes: piece.to_vec() };
            }
            match ahead.get(from, len) {
                // An unreadable sector may have failed the larger read.
                [] => bytes.extend_from_slice(&read(len).await.ok()?),
                known => bytes.extend_from_slice(known),
            }
            if must_read {
                yield_now().await;
            }
        }
        Some(())
    }
}
