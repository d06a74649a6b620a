//! The rebuild: copies each segment to those stores of its copyset that lack a healthy replica, and then takes the
//! surplus chunks off its list. It thus heals, empties leaving stores and devices, and changes the replica count.
//!
//! Each call derives its work from the chunk lists, and commits a checkpoint with the new lists after each batch of
//! copies. A crash thus costs at most one batch. A replica is streamed from the nearest healthy one in large reads, and
//! verified before it is sealed. If that source turns out to be corrupt, `repair` assembles the segment from all replicas
//! instead.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::WaitList;

use super::repair::MissingReplica;
use crate::chunks::{Chunk, Chunks, StoreError};
use crate::ids::{REPLICAS_MAX, STORES_MAX, SegmentId, SegmentKind, StoreSet};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::committer::Committer;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::findings::Findings;
use crate::lane::integrity::repair::Repair;
use crate::lane::integrity::stores::StoreWatcher;
use crate::lane::pacing::rebuild_budget::{RebuildBudget, STREAMS_MAX};
use crate::lane::requests::{Request, Requests};
use crate::lane::reservation::SpaceReservation;
use crate::lane::space::watermarks::FreeSpace;
use crate::lane::state::segment_table::{Segment, Table};
use crate::segment::Availability;
use crate::slices::pace;
use crate::stripe::{ShardRef, Stripes};

/// The bounds on the number of copies between two checkpoints. Until the checkpoint, a copy takes a slot beside the chunk
/// that it replaces, so a batch also has at most one copy for every [`SLOTS_PER_BATCHED_COPY`] slots of a store.
const BATCH_COPIES_MIN: u32 = 8;
const BATCH_COPIES_MAX: u32 = 256;
const SLOTS_PER_BATCHED_COPY: u32 = 16;

/// A chunk to rebuild, or a segment whose surplus chunks are to be dropped.
enum Work<K> {
    Replica(MissingReplica),
    Surplus { segment: SegmentId, len: u32 },
    Shard(ShardRef<K>),
}

impl<K: Chunk> Work<K> {
    fn bytes(&self) -> u64 {
        match self {
            Self::Replica(replica) => replica.len.into(),
            Self::Surplus { len, .. } => (*len).into(),
            Self::Shard((stripe, _)) => stripe.record().length.into(),
        }
    }

    /// Returns a bit that identifies the store to which the chunk goes.
    fn store_bit<C: Chunks<Chunk = K>>(&self, stripes: &Stripes<C>) -> u128 {
        match self {
            Self::Surplus { .. } => 0,
            Self::Replica(replica) => 1 << replica.store_number,
            Self::Shard((stripe, index)) => {
                stripes.target_of(stripe, *index).map_or(0, |target| 1 << (STORES_MAX + usize::from(target)))
            }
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
            has_dropped_obsolete: Cell::default(),
        }
    }

    /// Rebuilds every replica and shard that is missing, has failed or must move, if a device
    /// is available for it. See [`crate::lane::Lane::rebuild_within`].
    pub(crate) async fn rebuild_within(
        &self,
        budget: &RebuildBudget,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<u64, LaneError> {
        let segments = &self.base.segments;
        if !segments.may_need_rebuild() || self.is_postponed() {
            return Ok(0);
        }

        self.roll_degraded_streams().await?;
        segments.locate_all(segments.all()).await;
        self.stores.sweep(segments.all()).await;
        if !segments.stripes().is_empty() || segments.stripes().has_leaving_chunks() {
            self.shards.refresh_stores(true).await;
        }
        let replicas = self.to_rebuild().await.into_iter();
        let shards =
            self.shards.shards_to_rebuild().await.into_iter().map(|(rank, it)| (rank, Work::Shard(it)));
        // Replicas come first within a rank: they include the maps, without which no stripe can be read.
        let (mut by_rank, total) = (BTreeMap::<_, Vec<_>>::new(), Cell::new(0));
        for (at, (rank, work)) in replicas.chain(shards).enumerate() {
            total.update(|total| total + work.bytes());
            by_rank.entry(rank).or_default().push(work);
            pace(at, segments.slice_items()).await;
        }
        let (queue, progress) = (RefCell::new(by_rank.into_values().flatten()), RefCell::new(progress));
        // Streams join and pause as other lanes end and start.
        let (streams_changed, has_ended) = (WaitList::default(), Cell::new(false));
        let next = async |stream: usize| {
            streams_changed.wait_until(|| has_ended.get() || stream < budget.lane_streams()).await;
            queue.borrow_mut().next().filter(|_| !has_ended.get())
        };
        let (done, rebuilt_count, full) = (Cell::new(0u64), Cell::new(0u64), Cell::new(0u128));
        let batch_copies =
            (segments.slots() / SLOTS_PER_BATCHED_COPY).clamp(BATCH_COPIES_MIN, BATCH_COPIES_MAX);
        let copy_all = async |stream| {
            let mut result: Result<(), LaneError> = Ok(());
            while let Some(work) = next(stream).await {
                streams_changed.notify();
                let store_bit = work.store_bit(segments.stripes());
                let is_full = || full.get() & store_bit != 0;
                // The slots that are reserved for the lane do not count as free.
                let may_wait = !self.reservation.is_active();
                if let (Work::Replica(replica), false) = (&work, is_full())
                    && may_wait
                {
                    self.space.wait_for_rebuild_space(replica.store_number).await;
                }
                let copied = match &work {
                    _ if is_full() => Ok(false),
                    Work::Replica(replica) => self.move_replica(*replica, budget).await,
                    Work::Surplus { segment, .. } => self.repair.drop_surplus(*segment, budget).await,
                    Work::Shard(shard) => self.shards.rebuild_shard(shard, budget).await,
                };
                let bytes = work.bytes();
                let is_copied = copied == Ok(true);
                if is_copied {
                    rebuilt_count.set(rebuilt_count.get() + 1);
                    done.set(done.get() + bytes);
                } else {
                    total.set(total.get() - bytes);
                }
                // Continue after an error: the remaining replicas may go to other devices.
                match copied {
                    Ok(_) => {}
                    Err(LaneError::Full) => full.set(full.get() | store_bit),
                    Err(error) => result = result.and(Err(error)),
                }
                (progress.borrow_mut())(done.get(), total.get());
                if is_copied && rebuilt_count.get().is_multiple_of(batch_copies.into()) {
                    // If this checkpoint fails, the one at the end reports why.
                    let _ = self.requests.execute_optional(Request::Log).await;
                }
                self.base.check()?;
                yield_now().await;
            }
            result
        };
        let run_stream = async |stream| {
            let result = copy_all(stream).await;
            has_ended.set(true);
            streams_changed.notify();
            result
        };
        let copied = join((0..STREAMS_MAX).map(&run_stream)).await.into_iter().collect::<Result<(), _>>();
        if copied.is_err() {
            self.requests.submit_copies();
        }
        copied?;
        self.drop_useless_stores().await;
        self.requests.commit_copies().await?;
        if self.awaits_commit_to_vacate() {
            self.requests.execute_optional(Request::Log).await?;
        }
        if full.get() == 0 { Ok(rebuilt_count.get()) } else { Err(LaneError::Full) }
    }

    /// Makes a copy, and drops the surplus chunks of its segment if that was the last copy. Returns true if it has made it.
    async fn move_replica(&self, replica: MissingReplica, budget: &RebuildBudget) -> Result<bool, LaneError> {
        let is_copied = self.repair.copy_replica(replica, budget).await?;
        if is_copied && self.base.segments.may_drop_surplus(replica.segment) {
            self.repair.drop_surplus(replica.segment, budget).await?;
        }
        Ok(is_copied)
    }

    /// Returns the spares and the leaving stores that segment `id` lists, if that segment cannot be copied, and no store that
    /// returns would make a copy necessary and possible. Such a segment must not keep a store from leaving.
    pub(super) fn useless_stores(&self, id: SegmentId) -> StoreSet {
        let segments = &self.base.segments;
        let stores = segments.stores_of(id).without(segments.regular());
        let is_useless = !stores.is_empty()
            && match segments.availability(id) {
                Availability::Readable => false,
                Availability::Unreachable => self.base.state().table().is_empty(id),
                Availability::Lost => true,
            };
        if is_useless { stores } else { StoreSet::EMPTY }
    }

    /// Takes the [useless stores](Self::useless_stores) off all lists. A run is the list of its segments, and stays as it is
    /// until a checkpoint drops it.
    async fn drop_useless_stores(&self) {
        let segments = &self.base.segments;
        let drop_useless = |_: &Table, segment, entry: &Segment| {
            let is_in_run = entry.kind == SegmentKind::Log && segment >= self.committer.replay_start();
            let useless = self.useless_stores(segment);
            if entry.sealed.is_some() && !is_in_run && !useless.is_empty() {
                segments.drop_surplus(segment, useless);
            }
            None::<()>
        };
        if segments.all() != segments.regular() {
            self.base.select_segments(drop_useless).await;
        }
    }

    /// Returns true if a store would be vacated after the next checkpoint.
    pub(super) fn awaits_commit_to_vacate(&self) -> bool {
        let segments = &self.base.segments;
        let unneeded = segments.all().without(segments.regular()).without(segments.needed_stores());
        let stripes = segments.stripes();
        (segments.vacated_stores() != unneeded || stripes.vacated_stores() != stripes.unneeded_stores())
            && !segments.lacks_stores()
    }

    /// Returns true if the lane lacks its second replica, and will continue without it once an operation waits.
    pub(super) fn preserves_absent_replica(&self) -> bool {
        self.base.segments.lacks_stores()
            && self.base.segments.min_replicas() > 1
            && self.base.segments.permits_one_replica()
    }

    /// Returns true if a rebuild has nowhere to copy to, and its checkpoints would make the absent replica stale.
    pub(super) fn is_postponed(&self) -> bool {
        self.preserves_absent_replica()
            && self.base.segments.leaving_stores().is_empty()
            && !self.base.segments.has_leaving_chunks()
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
            for store_number in segments.missing_replicas(segment).iter() {
                let unrepaired = self.findings.unrepaired();
                match self.repair.rebuild_replica(MissingReplica { segment, kind, len, store_number }).await {
                    Ok(false) if self.findings.unrepaired() > unrepaired => return Err(unreadable()),
                    Ok(_) => {}
                    Err(LaneError::Store(error)) if error.is_device_error() => {}
                    Err(error) => return Err(error),
                }
            }
        }
        if segments.below_minimum().is_empty() { Ok(()) } else { Err(StoreError::NoDevice.into()) }
    }

    /// Moves all open streams to segments with as many replicas as the devices allow, and checkpoints so that
    /// recovery no longer needs the degraded ones.
    async fn roll_degraded_streams(&self) -> Result<(), LaneError> {
        self.add_log_replicas().await;
        self.roll_leaving_log().await;
        if self.has_under_replicated_stream() {
            // The second checkpoint deletes the segments that the first one left behind.
            for _ in 0..2 {
                self.checkpointer.request_roll();
                self.requests.execute(Request::Checkpoint).await?;
            }
        }
        let is_in_run =
            |id| id >= self.committer.replay_start() && self.base.segments.kind(id) == Some(SegmentKind::Log);
        let has_work = |id| {
            self.base.sealed_at(id).is_some()
                && (!self.base.segments.missing_replicas(id).is_empty()
                    || self.base.segments.may_drop_surplus(id))
        };
        if self.base.segments.any(|id| is_in_run(id) && has_work(id)).await {
            self.requests.execute(Request::Log).await?;
        }
        if self.has_obsolete_degraded_segment().await {
            // Deleting emptied segments with a checkpoint is faster than rebuilding them.
            self.requests.execute(Request::Checkpoint).await?;
            self.has_dropped_obsolete.set(true);
        }
        Ok(())
    }

    /// Returns true if a checkpoint would drop a segment that lacks replicas: compaction has emptied it, or the
    /// previous writer deleted it after its last full checkpoint.
    async fn has_obsolete_degraded_segment(&self) -> bool {
        let segments = &self.base.segments;
        let is_obsolete = |id| match self.base.state().table().get(id).map(Segment::has_chunks) {
            Some(true) => segments.chunks_found(id) == 0 && !self.has_dropped_obsolete.get(),
            None if !self.base.state().awaits_deletion(id) => false,
            Some(false) | None => {
                !segments.is_copyset(segments.placed_replicas(id)) || !segments.surplus_of(id).is_empty()
            }
        };
        segments.any(is_obsolete).await
    }

    /// Returns true once a rebuild has checkpointed, so that a segment without any replica is lost and not obsolete.
    pub(super) fn has_dropped_obsolete(&self) -> bool {
        self.has_dropped_obsolete.get()
    }

    /// Tries to continue the log with as many replicas as the devices allow.
    async fn add_log_replicas(&self) {
        let log = self.base.log();
        let healthy = self.base.segments.healthy_replicas(log.segment());
        if !healthy.is_empty() && !log.store_set().without(healthy).is_empty() {
            // A device failed while the log was idle, which the log only notices when it writes. The next
            // call retries a failure here.
            let _ = log.roll().await;
        }
        if log.add_replicas().await {
            // Once this completes, the log has left the degraded segment.
            let _ = log.roll().await;
        }
    }

    /// Moves the log off the leaving devices. That takes two rolls if its preallocated segment is on one.
    async fn roll_leaving_log(&self) {
        let (segments, log) = (&self.base.segments, self.base.log());
        let is_leaving = |id| {
            id >= log.segment()
                && segments.kind(id) == Some(SegmentKind::Log)
                && !segments.leaving_replicas(id).is_empty()
        };
        for _ in 0..2 {
            if segments.has_leaving_chunks() && segments.any(is_leaving).await {
                // The sealed segments can move nevertheless, and the next call retries.
                let _ = log.roll().await;
            }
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

    /// Returns true if an open segment or a checkpoint segment would have better stores if it was created now.
    pub(super) fn has_under_replicated_stream(&self) -> bool {
        let (segments, placeable) = (&self.base.segments, self.base.segments.placeable(StoreSet::EMPTY));
        self.open_segments().into_iter().any(|segment| {
            let staying = segments.healthy_replicas(segment).without(segments.leaving_replicas(segment));
            segments.is_improved_by(staying, placeable)
                || (segments.is_copyset(placeable)
                    && !segments.regular().includes(segments.stores_of(segment)))
        })
    }

    /// Returns the work on replicas that is possible now, each item with its rank. Lower is more urgent.
    async fn to_rebuild(&self) -> Vec<(usize, Work<C::Chunk>)> {
        let (segments, mut to_rebuild) = (&self.base.segments, Vec::new());
        let collect = |_: &Table, segment, entry: &Segment| {
            let (kind, len) = (entry.kind, entry.sealed.filter(|_| entry.has_chunks())?);
            let healthy = segments.healthy_replicas(segment);
            let mut replicas = segments.redundancy(healthy);
            for store_number in segments.missing_replicas(segment).iter() {
                // Each copy ranks by the number of replicas that the segment has before it. Moves add none.
                let is_move = healthy.contains(store_number) || replicas >= segments.replica_count();
                let work = Work::Replica(MissingReplica { segment, kind, len, store_number });
                to_rebuild.push((if is_move { REPLICAS_MAX } else { replicas }, work));
                replicas += usize::from(!is_move);
            }
            if segments.may_drop_surplus(segment) {
                to_rebuild.push((REPLICAS_MAX, Work::Surplus { segment, len }));
            }
            None::<()>
        };
        self.base.select_segments(collect).await;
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
        // A device that was slow or absent can have open chunks that are garbage.
        self.stores.reconcile_chunks(self.base.segments.all()).await;
        Ok(())
    }
}
