//! The rebuild: copies each segment to those stores of its copyset that lack a healthy replica, and then takes the
//! surplus chunks off its list. It thus heals, empties leaving stores and devices, and changes the replica count.
//!
//! Each call derives its work from the chunk lists, and commits a checkpoint with the new lists after each batch of
//! copies. A crash thus costs at most one batch.
//!
//! The work is done rank by rank, most urgent first. Within a rank, the copies to each store are a *flow* of their own, with as
//! many streams as that store's node can take. The rate thus grows with the number of nodes that receive data. A flow pauses
//! while another lane has a more urgent flow on one of its nodes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::{with_deadline, within};

use super::repair::MissingReplica;
use crate::chunks::{ANNOUNCEMENT_LIFETIME, Chunk, Chunks, RepairRank, StoreError};
use crate::ids::{REPLICAS_MAX, STORES_MAX, SegmentId, SegmentKind, StoreSet};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::committer::Committer;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::findings::Findings;
use crate::lane::integrity::repair::Repair;
use crate::lane::integrity::stores::StoreWatcher;
use crate::lane::pacing::rebuild_budget::{Queue, RebuildBudget};
use crate::lane::requests::{Request, Requests};
use crate::lane::reservation::SpaceReservation;
use crate::lane::space::watermarks::FreeSpace;
use crate::lane::state::segment_table::{Segment, Table};
use crate::layout::StoreKind;
use crate::segment::Availability;
use crate::slices::pace;
use crate::stripe::{Shard, ShardRef, Stripes};

/// The bounds on the number of copies between two checkpoints. Until the checkpoint, a copy takes a slot beside the chunk
/// that it replaces, so a batch also has at most one copy for every [`SLOTS_PER_BATCHED_COPY`] slots of a store.
const BATCH_COPIES_MIN: u32 = 8;
const BATCH_COPIES_MAX: u32 = 256;
const SLOTS_PER_BATCHED_COPY: u32 = 16;

/// The interval at which a flow announces itself, and the time for which it waits for a node's answer.
const ANNOUNCEMENT_INTERVAL: Duration = ANNOUNCEMENT_LIFETIME.checked_div(3).unwrap();

/// A chunk to rebuild, or a segment whose surplus chunks are to be dropped.
enum Work<K> {
    Replica(MissingReplica),
    Surplus {
        segment: SegmentId,
        len: u32,
    },
    /// A shard that must be decoded.
    Shard(ShardRef<K>),
    /// A shard that works, and only has to move.
    ShardMove(ShardRef<K>),
}

impl<K: Chunk> Work<K> {
    fn bytes(&self) -> u64 {
        match self {
            Self::Replica(replica) => replica.len.into(),
            Self::Surplus { len, .. } => (*len).into(),
            Self::Shard((stripe, _)) | Self::ShardMove((stripe, _)) => stripe.record().length.into(),
        }
    }

    /// Returns a bit that identifies the store to which the chunk goes.
    fn store_bit<C: Chunks<Chunk = K>>(&self, stripes: &Stripes<C>) -> u128 {
        match self {
            Self::Surplus { .. } => 0,
            Self::Replica(replica) => 1 << replica.store_number,
            Self::Shard((stripe, index)) | Self::ShardMove((stripe, index)) => {
                stripes.target_of(stripe, *index).map_or(0, |target| 1 << (STORES_MAX + usize::from(target)))
            }
        }
    }
}

/// The work of one rank whose copies go to one store, or that the owner does by itself.
struct Flow<K> {
    work: Vec<Work<K>>,
    /// The stores for replicas that it may read from or write to, and those for shards.
    stores: StoreSet,
    shard_stores: StoreSet,
}

/// The kind and the number of the store to which the copies of a flow go, or `None` if the owner does the work.
type Target = Option<(StoreKind, u8)>;

/// The flows by their rank, and then by their target.
type Flows<K> = BTreeMap<RepairRank, BTreeMap<Target, Flow<K>>>;

/// The state that the flows of one rebuild share.
struct Pass<'a> {
    budget: &'a RebuildBudget,
    progress: RefCell<&'a mut dyn FnMut(u64, u64)>,
    done_bytes: Cell<u64>,
    total_bytes: Cell<u64>,
    copies: Cell<u64>,
    /// The number of copies between two checkpoints.
    batch_copies: u64,
    /// The [bits](Work::store_bit) of the stores that have run out of space.
    full: Cell<u128>,
    /// The bits of the stores that have only their last slots. Some copies [may take those](Rebuilder::may_take_last_slots).
    short: Cell<u128>,
    /// The first error. The pass continues after it, because the remaining replicas may go to other devices.
    error: RefCell<Option<LaneError>>,
}

impl Pass<'_> {
    /// Records the result of `work`. Returns true if it has completed a batch.
    fn record<K: Chunk>(&self, work: &Work<K>, copied: Result<bool, LaneError>) -> bool {
        let is_copied = copied == Ok(true);
        if is_copied {
            self.copies.update(|copies| copies + 1);
            self.done_bytes.update(|bytes| bytes + work.bytes());
        } else {
            self.total_bytes.update(|bytes| bytes - work.bytes());
        }
        match copied {
            Ok(_) | Err(LaneError::Full) => {}
            Err(error) => _ = self.error.borrow_mut().get_or_insert(error),
        }
        (self.progress.borrow_mut())(self.done_bytes.get(), self.total_bytes.get());
        is_copied && self.copies.get().is_multiple_of(self.batch_copies)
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
        let (flows, total_bytes) = self.flows().await;
        let (done_bytes, copies, full, short, error) = Default::default();
        let pass = Pass {
            budget,
            progress: RefCell::new(progress),
            done_bytes,
            total_bytes: Cell::new(total_bytes),
            copies,
            batch_copies: (segments.slots() / SLOTS_PER_BATCHED_COPY)
                .clamp(BATCH_COPIES_MIN, BATCH_COPIES_MAX)
                .into(),
            full,
            short,
            error,
        };
        for (rank, flows) in flows {
            join(flows.into_iter().map(|(target, flow)| self.run_flow(&pass, rank, target, flow))).await;
            self.base.check()?;
        }
        if let Some(error) = pass.error.take() {
            self.requests.submit_copies();
            return Err(error);
        }
        self.drop_useless_stores().await;
        self.requests.commit_copies().await?;
        if self.awaits_commit_to_vacate() {
            self.requests.execute_optional(Request::Log).await?;
        }
        if pass.full.get() | pass.short.get() == 0 { Ok(pass.copies.get()) } else { Err(LaneError::Full) }
    }

    /// Returns all work that is possible now, and its size in bytes.
    async fn flows(&self) -> (Flows<C::Chunk>, u64) {
        let segments = &self.base.segments;
        let replicas = self.to_rebuild().await.into_iter();
        let shards = self.shards.shards_to_rebuild().await.into_iter().map(|(rank, it)| {
            let is_move = it.0.shard(it.1).is_some_and(|old| old.is_usable());
            (rank, if is_move { Work::ShardMove(it) } else { Work::Shard(it) })
        });
        let mut flows = Flows::new();
        let mut total_bytes = 0;
        for (at, (rank, work)) in replicas.chain(shards).enumerate() {
            let (target, stores, shard_stores) = match &work {
                Work::Replica(MissingReplica { segment, store_number, .. }) => {
                    let stores = segments.stores_of(*segment).with(StoreSet::single(*store_number));
                    (Some((StoreKind::Replicas, *store_number)), stores, StoreSet::EMPTY)
                }
                Work::Surplus { segment, .. } => (None, segments.copyset_of(*segment), StoreSet::EMPTY),
                Work::Shard((stripe, index)) => {
                    let sources =
                        stripe.indexes().filter_map(|it| stripe.shard(it)).filter(Shard::is_healthy);
                    let target = segments.stripes().target_of(stripe, *index);
                    (None, StoreSet::EMPTY, sources.map(|it| it.id.store_number).chain(target).collect())
                }
                Work::ShardMove((stripe, index)) => {
                    let Some(target) = segments.stripes().target_of(stripe, *index) else { continue };
                    let source = stripe.shard(*index).map(|it| it.id.store_number);
                    let stores = source.into_iter().chain([target]).collect();
                    (Some((StoreKind::Shards, target)), StoreSet::EMPTY, stores)
                }
            };
            let of_rank = flows.entry(RepairRank::of(rank)).or_default();
            let flow = of_rank.entry(target).or_insert(Flow { work: Vec::new(), stores, shard_stores });
            total_bytes += work.bytes();
            (flow.stores, flow.shard_stores) =
                (flow.stores.with(stores), flow.shard_stores.with(shard_stores));
            flow.work.push(work);
            pace(at, segments.slice_items()).await;
        }
        (flows, total_bytes)
    }

    /// Does the work of `flow`, whose copies go to the store `target`, unless the lane stops first.
    async fn run_flow(&self, pass: &Pass<'_>, rank: RepairRank, target: Target, flow: Flow<C::Chunk>) {
        let segments = &self.base.segments;
        let queue = target.map_or(Queue::Owner, |(kind, at)| Queue::Target {
            node: segments.node_of(kind, at).unwrap_or(u64::MAX),
            devices: match kind {
                StoreKind::Replicas => segments.store(at).device_count(),
                StoreKind::Shards => segments.stripes().store(at).map_or(0, |store| store.device_count()),
            },
        });
        let streams = pass.budget.streams_of(queue).min(flow.work.len());
        let works = RefCell::new(flow.work.into_iter());
        let changed = WaitList::default();
        // Streams that wait for a checkpoint do not count as busy. They may wait for long, and must not hold up other lanes.
        let is_outranked = Cell::new(true);
        let busy_streams = Cell::new(0_usize);
        let announce = async {
            loop {
                changed.wait_until(|| busy_streams.get() > 0).await;
                is_outranked.set(!self.announce(rank, flow.stores, flow.shard_stores).await);
                pass.budget.note_activity();
                changed.notify();
                self.base.sleep(ANNOUNCEMENT_INTERVAL).await;
            }
        };
        let take_turn = async || loop {
            changed.wait_until(|| !is_outranked.get()).await;
            let permit = pass.budget.admit(queue, rank).await;
            if !is_outranked.get() {
                return permit;
            }
        };
        let next = || works.borrow_mut().next().filter(|_| self.base.check().is_ok());
        let run_stream = async |_: usize| {
            while let Some(mut work) = next() {
                busy_streams.update(|count| count + 1);
                changed.notify();
                let stopped = self.base.wait_until(|| self.base.check().is_err());
                let Some(permit) = with_deadline(stopped, take_turn()).await else { return };
                let copied = self.perform(pass, rank, &mut work).await;
                drop(permit);
                busy_streams.update(|count| count - 1);
                if pass.record(&work, copied) {
                    // If this checkpoint fails, the one at the end reports why.
                    let _ = self.requests.execute_optional(Request::Log).await;
                }
                yield_now().await;
            }
        };
        with_deadline(announce, join((0..streams).map(&run_stream))).await;
    }

    /// Announces a flow of `rank` to the nodes of its stores. Returns false if one of them has a more urgent flow.
    async fn announce(&self, rank: RepairRank, stores: StoreSet, shard_stores: StoreSet) -> bool {
        let segments = &self.base.segments;
        let of_replicas =
            stores.and(segments.all()).without(segments.absent()).iter().map(|at| segments.store(at));
        let of_shards = shard_stores.iter().filter_map(|at| segments.stripes().store(at));
        let ask = |store: C| async move {
            within(&self.base.env, ANNOUNCEMENT_INTERVAL, store.announce_repair(self.base.id, rank)).await
        };
        !join(of_replicas.chain(of_shards).map(ask)).await.contains(&Some(false))
    }

    /// Performs `work`, unless its store is full. Returns true if it has changed a list.
    async fn perform(
        &self,
        pass: &Pass<'_>,
        rank: RepairRank,
        work: &mut Work<C::Chunk>,
    ) -> Result<bool, LaneError> {
        // The best copyset for a segment changes as the copysets fill up. Each such change would otherwise cost a further pass.
        if let Work::Replica(replica) = work {
            let missing = self.base.segments.missing_replicas(replica.segment);
            let unclaimed = missing.iter().find(|at| !self.repair.is_claimed(replica.segment, *at));
            if let Some(other) = unclaimed.filter(|_| !missing.contains(replica.store_number)) {
                replica.store_number = other;
            }
        }
        let work = &*work;
        let store_bit = work.store_bit(self.base.segments.stripes());
        let is_full = || pass.full.get() & store_bit != 0;
        // The slots that are reserved for the lane do not count as free.
        if let Work::Replica(replica) = work
            && !is_full()
            && !self.reservation.is_active()
            && (pass.short.get() & store_bit != 0
                || !self.space.wait_for_rebuild_space(replica.store_number).await)
            && !self.may_take_last_slots(replica)
        {
            pass.short.update(|short| short | store_bit);
            return Ok(false);
        }
        let copied = match work {
            _ if is_full() => Ok(false),
            Work::Replica(replica) => self.move_replica(*replica, rank, pass.budget).await,
            Work::Surplus { segment, .. } => self.repair.drop_surplus(*segment, false, pass.budget).await,
            Work::Shard(shard) => Box::pin(self.shards.rebuild_shard(shard, pass.budget)).await,
            Work::ShardMove(shard) => Box::pin(self.shards.move_shard(shard, rank, pass.budget)).await,
        };
        if copied == Err(LaneError::Full) {
            pass.full.update(|full| full | store_bit);
        }
        copied
    }

    /// Returns true if a copy matters more than the writes of hosts on its node: its segment has no redundancy, or the copy frees
    /// another slot of the same store.
    fn may_take_last_slots(&self, replica: &MissingReplica) -> bool {
        let segments = &self.base.segments;
        segments.redundancy(segments.healthy_replicas(replica.segment)) < 2
            || segments.stores_of(replica.segment).contains(replica.store_number)
    }

    /// Makes a copy, and drops the surplus chunks of its segment if that was the last copy. Returns true if it has made it.
    async fn move_replica(
        &self,
        replica: MissingReplica,
        rank: RepairRank,
        budget: &RebuildBudget,
    ) -> Result<bool, LaneError> {
        let listed_id = || self.base.segments.listed_id(replica.segment, replica.store_number);
        let before = listed_id();
        let is_copied = self.repair.copy_replica(replica, rank, budget).await?;
        if is_copied && self.base.segments.may_drop_surplus(replica.segment) {
            // The replica may also be an old chunk that has only received its seal.
            self.repair.drop_surplus(replica.segment, listed_id() != before, budget).await?;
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
        let segments = &self.base.segments;
        let log = self.base.log();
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
        let segments = &self.base.segments;
        let placeable = self.base.segments.placeable(StoreSet::EMPTY);
        self.open_segments().into_iter().any(|segment| {
            let staying = segments.healthy_replicas(segment).without(segments.leaving_replicas(segment));
            segments.is_improved_by(staying, placeable)
                || (segments.is_copyset(placeable)
                    && !segments.regular().includes(segments.stores_of(segment)))
        })
    }

    /// Returns the work on replicas that is possible now, each item with its rank. Lower is more urgent.
    async fn to_rebuild(&self) -> Vec<(usize, Work<C::Chunk>)> {
        let segments = &self.base.segments;
        let mut to_rebuild = Vec::new();
        let collect = |_: &Table, segment, entry: &Segment| {
            let kind = entry.kind;
            let len = entry.sealed.filter(|_| entry.has_chunks())?;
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
