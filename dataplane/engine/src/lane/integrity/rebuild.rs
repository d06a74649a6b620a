//! The rebuild: copies every replica that is missing, has failed or is on a draining holder.
//!
//! It has no persistent state. Each call derives its work from the chunks that exist, so it resumes after any
//! crash. A replica is streamed from the nearest healthy one in large reads, and verified before it is sealed.
//! If that source turns out to be corrupt, `repair` assembles the segment from all replicas instead.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;

use super::budget::RebuildBudget;
use super::repair::MissingReplica;
use crate::chunks::{Chunk, ChunkStat, Chunks, StoreError};
use crate::ids::{REPLICAS_MAX, ReplicaSet, SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::checkpoint::committer::Committer;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::integrity::findings::Findings;
use crate::lane::integrity::minimum::ReplicaMinimum;
use crate::lane::integrity::repair::Repair;
use crate::lane::integrity::stores::StoreWatcher;
use crate::lane::requests::{Request, Requests};
use crate::lane::space::reservation::SpaceReservation;
use crate::lane::space::watermarks::FreeSpace;
use crate::lane::state::segment_table::Segment;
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

/// Restores the redundancy of a whole lane: finds the missing replicas and shards, and closes the open
/// segments that lack replicas.
pub(crate) struct Rebuilder<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    requests: Rc<Requests<E, C>>,
    findings: Rc<Findings<E, C>>,
    space: Rc<FreeSpace<E, C>>,
    committer: Rc<Committer<E, C>>,
    reservation: Rc<SpaceReservation<E, C>>,
    shards: Rc<ShardRepair<E, C>>,
    checkpointer: Rc<Checkpointer<E, C>>,
    repair: Rc<Repair<E, C>>,
    stores: Rc<StoreWatcher<E, C>>,
    minimum: Rc<ReplicaMinimum<E, C>>,

    /// True once a rebuild has checkpointed, so that a segment without any replica is lost and not obsolete.
    has_dropped_obsolete: Cell<bool>,
}

impl<E: Env, C: Chunks> Rebuilder<E, C> {
    #[expect(clippy::too_many_arguments, reason = "one for each component that it uses")]
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        requests: &Rc<Requests<E, C>>,
        findings: &Rc<Findings<E, C>>,
        space: &Rc<FreeSpace<E, C>>,
        committer: &Rc<Committer<E, C>>,
        reservation: &Rc<SpaceReservation<E, C>>,
        shards: &Rc<ShardRepair<E, C>>,
        checkpointer: &Rc<Checkpointer<E, C>>,
        repair: &Rc<Repair<E, C>>,
        stores: &Rc<StoreWatcher<E, C>>,
        minimum: &Rc<ReplicaMinimum<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            requests: Rc::clone(requests),
            findings: Rc::clone(findings),
            space: Rc::clone(space),
            committer: Rc::clone(committer),
            reservation: Rc::clone(reservation),
            shards: Rc::clone(shards),
            checkpointer: Rc::clone(checkpointer),
            repair: Rc::clone(repair),
            stores: Rc::clone(stores),
            minimum: Rc::clone(minimum),
            has_dropped_obsolete: Cell::default(),
        }
    }

    /// Rebuilds every replica and shard that is missing, has failed or is on a draining holder, if a device
    /// is available for it. See [`crate::lane::Lane::rebuild_within`].
    pub(crate) async fn rebuild_within(
        &self,
        budget: &RebuildBudget,
        progress: impl FnMut(u64, u64),
    ) -> Result<u64, LaneError> {
        let segments = &self.base.segments;
        if !segments.may_need_rebuild() || self.minimum.postpones_rebuild() {
            return Ok(0);
        }
        self.stores.list_draining(segments.all()).await;
        self.roll_degraded_streams().await?;
        self.stores.reconcile_chunks(segments.all()).await;
        if !segments.stripes().is_empty() {
            self.shards.refresh_stores(true).await;
        }
        let replicas = self.to_rebuild().into_iter().map(|(rank, it)| (rank, Work::Replica(it)));
        let shards = self.shards.shards_to_rebuild().into_iter().map(|(rank, it)| (rank, Work::Shard(it)));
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
                // The slots that are reserved for the lane do not count as free.
                let may_wait = !self.reservation.is_active();
                if let (Work::Replica(replica), false) = (&work, is_full())
                    && may_wait
                {
                    self.space.wait_for_rebuild_space(replica.replica_index).await;
                }
                let copied = match &work {
                    _ if is_full() => Ok(false),
                    Work::Replica(replica) => self.repair.copy_replica(*replica, budget).await,
                    Work::Shard(shard) => self.shards.rebuild_shard(shard, budget).await,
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
                self.base.check()?;
                yield_now().await;
            }
            result
        };
        join((0..REPLICAS_IN_FLIGHT).map(|_| copy_all())).await.into_iter().collect::<Result<(), _>>()?;
        if full.get() == 0 { Ok(rebuilt_count.get()) } else { Err(LaneError::Full) }
    }

    /// Starts to replace `chunks`, which the drain of their device cannot move. See
    /// [`crate::lane::Lane::unblock_drain`].
    pub(crate) fn unblock_drain(self: &Rc<Self>, chunks: &[ChunkStat]) {
        let segments = &self.base.segments;
        let sealed = chunks.iter().filter(|stat| stat.sealed.is_some()).map(|stat| stat.id);
        let (shards, replicas): (Vec<_>, Vec<_>) = sealed.partition(|id| id.kind == SegmentKind::Shard);
        for (id, stripe) in shards.iter().filter_map(|id| Some((*id, segments.stripes().get(id.segment)?))) {
            stripe.set_undrainable(id);
            segments.stripes().suspect(&stripe);
        }
        if !replicas.is_empty() {
            let repair = Rc::clone(&self.repair);
            self.base.env.spawn(async move {
                for id in replicas {
                    repair.replace_undrainable(id.segment, id.position()).await;
                }
            });
        }
        // This also deletes checkpoints and emptied segments, which are never rebuilt. A shard is open only while it
        // is being written. After an error, the drain's next pass asks again.
        if chunks.iter().any(|stat| stat.id.kind != SegmentKind::Shard) {
            let this = Rc::clone(self);
            self.base.env.spawn(async move { drop(this.roll().await) });
        }
    }

    /// Verifies that the lane does not depend on the draining holders of `replica_index`, whether or not they
    /// are reachable: the other holders have a valid replica of every segment, and recovery replays only log
    /// segments that were created on them. See [`crate::lane::Lane::verify_release`].
    pub(crate) async fn verify_release(&self, replica_index: u8) -> Result<(), LaneError> {
        let current = self.base.log().segment();
        self.stores.refresh_replicas().await;
        // Replay trusts only the replicas that a segment was closed with, not rebuilt ones.
        let replays_older = || self.committer.replay_start() < current;
        if self.is_complete_without_draining(replica_index) && replays_older() {
            self.requests.execute(Request::Log).await?;
        }
        self.base.check()?;
        if self.is_complete_without_draining(replica_index) && !replays_older() {
            return Ok(());
        }
        Err(LaneError::Unavailable(format!("replica {replica_index} of the group is not complete yet")))
    }

    /// Returns true if the active holders of `replica_index` have a valid replica of every segment, including
    /// the open ones and those with checkpoints.
    pub(super) fn is_complete_without_draining(&self, replica_index: u8) -> bool {
        if self.base.config.planted.release_early() {
            return true;
        }
        let segments = &self.base.segments;
        let is_valid = |id| {
            let is_complete = |(kind, len)| segments.sealed_on(id, kind, replica_index) == Some(len);
            segments.placed_replicas(id).contains(replica_index)
                && self.base.sealed_at(id).is_none_or(is_complete)
        };
        // The log's next segment is empty and on active holders. It is never rebuilt, and an idle log keeps
        // it.
        let current = self.base.log().segment();
        let is_preallocated = |id| id > current && segments.kind(id) == Some(SegmentKind::Log);
        // A segment without any replica is dead or lost: the lane would not have opened without a holder
        // that may have its live data.
        let is_needed = |id: &SegmentId| !segments.replica_set(*id).is_empty() && !is_preallocated(*id);
        segments.all().without(segments.absent()).iter().any(|present| present == replica_index)
            && segments.ids().into_iter().filter(is_needed).all(is_valid)
    }

    /// Prepares for a checkpoint: rebuilds the segments that were written with too few replicas, and leaves
    /// the open ones whose devices have all failed.
    ///
    /// # Errors
    /// [`StoreError::NoDevice`] while too few stores are available. Any other error if such a segment is
    /// unreadable; the lane must then be recovered from its last checkpoint.
    pub(crate) async fn restore_min_replicas(&self) -> Result<(), LaneError> {
        let segments = &self.base.segments;
        if segments.lacks_stores() {
            return Err(StoreError::NoDevice.into());
        }
        let streams = self.checkpointer.open_streams();
        if segments.below_minimum().is_empty()
            && streams.iter().all(|stream| segments.is_writable(stream.segment))
        {
            return Ok(());
        }
        self.checkpointer.invalidate_base();
        self.checkpointer.close_open_segments().await?;
        for segment in segments.below_minimum() {
            let unreadable = || StoreError::Disk(DiskError::Gone).into();
            let (kind, len) = self.base.sealed_at(segment).ok_or_else(unreadable)?;
            for replica_index in segments.missing_replicas(segment).iter() {
                let unrepaired = self.findings.unrepaired();
                match self.repair.rebuild_replica(MissingReplica { segment, kind, len, replica_index }).await
                {
                    Ok(false) if self.findings.unrepaired() > unrepaired => return Err(unreadable()),
                    Ok(_) => {}
                    Err(LaneError::Store(error)) if error.is_device_error() => {}
                    Err(error) => return Err(error),
                }
            }
        }
        if segments.below_minimum().is_empty() { Ok(()) } else { Err(StoreError::NoDevice.into()) }
    }

    /// Returns the sealed segments that have chunks: (number, kind, length in bytes).
    fn sealed_with_chunks(&self) -> Vec<(SegmentId, SegmentKind, u32)> {
        let state = self.base.state();
        let sealed = |(id, segment): (SegmentId, &Segment)| {
            let len =
                segment.sealed.filter(|_| state.table.has_chunks(id) && self.base.segments.contains(id))?;
            Some((id, segment.kind, len))
        };
        state.table.sorted().into_iter().filter_map(sealed).collect()
    }

    /// Returns all segments that have chunks: (number, false if relocated, length in bytes or 0 if unsealed).
    /// Includes open segments, and those that compaction has emptied, which the last checkpoint may still
    /// need.
    pub(super) fn segments_with_chunks(&self) -> Vec<(SegmentId, bool, u32)> {
        let state = self.base.state();
        let known = state.table.sorted().into_iter().filter(|(id, _)| self.base.segments.contains(*id));
        known.map(|(id, segment)| (id, state.table.has_chunks(id), segment.sealed.unwrap_or(0))).collect()
    }

    /// Moves all open streams to segments with as many replicas as the devices allow, and checkpoints so that
    /// recovery no longer needs the degraded ones.
    async fn roll_degraded_streams(&self) -> Result<(), LaneError> {
        self.add_log_replicas().await;
        if self.has_under_replicated_stream() {
            // The second checkpoint deletes the segments that the first one left behind.
            for _ in 0..2 {
                self.checkpointer.request_roll();
                self.requests.execute(Request::Checkpoint).await?;
            }
        }
        if self.to_rebuild().iter().any(|(_, replica)| replica.kind == SegmentKind::Log) {
            // Log replay trusts only the replicas that a segment was closed with, not rebuilt ones, so move
            // past it.
            self.requests.execute(Request::Log).await?;
        }
        if self.has_obsolete_degraded_segment() {
            // Deleting emptied segments with a checkpoint is faster than rebuilding them.
            self.requests.execute(Request::Checkpoint).await?;
            self.has_dropped_obsolete.set(true);
        }
        Ok(())
    }

    /// Returns true if a checkpoint would drop a segment that lacks replicas: compaction has emptied it, or the
    /// previous writer deleted it after its last full checkpoint.
    pub(super) fn has_obsolete_degraded_segment(&self) -> bool {
        let segments = &self.base.segments;
        self.segments_with_chunks().iter().any(|(id, has_chunks, _)| match has_chunks {
            true => segments.replica_set(*id).is_empty() && !self.has_dropped_obsolete.get(),
            false => segments.placed_replicas(*id).len() < segments.stores().len(),
        })
    }

    /// Tries to continue the log with as many replicas as the devices allow.
    async fn add_log_replicas(&self) {
        let log = self.base.log();
        let healthy = self.base.segments.healthy_replicas(log.segment());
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
        all.push(self.base.log().segment());
        all.extend(self.checkpointer.open_streams().iter().map(|stream| stream.segment));
        all
    }

    /// Returns true if an open segment or a checkpoint segment has fewer replicas than the devices allow.
    pub(super) fn has_under_replicated_stream(&self) -> bool {
        let placeable = self.base.segments.placeable(ReplicaSet::EMPTY).len();
        self.open_segments()
            .into_iter()
            .any(|segment| self.base.segments.placed_replicas(segment).len() < placeable)
    }

    /// Returns the replicas to rebuild for which a device is available, each with its rank. Lower is more urgent.
    pub(super) fn to_rebuild(&self) -> Vec<(usize, MissingReplica)> {
        let mut to_rebuild = Vec::new();
        for (segment, kind, len) in self.sealed_with_chunks() {
            let missing = self.base.segments.missing_replicas(segment);
            if missing.is_empty() {
                continue;
            }
            let healthy = self.base.segments.healthy_replicas(segment);
            // Each copy ranks by the number of replicas that the segment has before it. Moves add none.
            let lacking = (healthy.len()..).zip(missing.without(healthy).iter());
            let moving = missing.and(healthy).iter().map(|replica_index| (REPLICAS_MAX, replica_index));
            let replica =
                |(rank, replica_index)| (rank, MissingReplica { segment, kind, len, replica_index });
            to_rebuild.extend(lacking.chain(moving).map(replica));
        }
        to_rebuild
    }

    /// Closes all open segments and continues in new ones.
    pub(crate) async fn roll(&self) -> Result<(), LaneError> {
        // Roll twice: the preallocated next segment is on the old device too.
        self.base.log().roll().await?;
        self.base.log().roll().await?;
        self.checkpointer.request_roll();
        self.requests.execute(Request::Checkpoint).await?;
        // The second checkpoint deletes the previous checkpoint segment.
        self.requests.execute(Request::Checkpoint).await?;
        // A device that was slow or absent can have stale open chunks, and a drain does not wait for a sweep.
        self.stores.reconcile_chunks(self.base.segments.all()).await;
        Ok(())
    }
}
