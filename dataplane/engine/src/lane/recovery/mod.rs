//! Lane creation and crash recovery.
//!
//! 1. Find the newest valid checkpoint in the lane's checkpoint segments. For a replicated lane the
//!    coordinator holds the lowest acceptable checkpoint number; an older one is a returning device's.
//! 2. Load its segment table, and read the relocation indexes from the segments that compaction wrote.
//! 3. Commit the choice of checkpoint under the new epoch, before anything is changed on a device.
//! 4. Apply the deltas of incremental checkpoints. Recover the log from the checkpoint's position: fence
//!    older writers, determine the log's end, and replay it.
//! 5. Delete chunks that neither the table nor the log refers to (left by an interrupted checkpoint or
//!    compaction), and stale replicas. A replica of a sealed segment is valid only if it is sealed at the
//!    length in the table.
//!
//! If the coordinator issues epochs, a `takeover` comes first: the stores are fenced, and only then listed.
//! Otherwise there is no concurrent writer, and the fence waits until the lane is known not to be corrupt.
//!
//! While devices are missing, an absent chunk is unreachable, not lost. The lane then opens only if every
//! segment with live data has a valid replica, so no checkpoint is ever derived from a partial view.

mod find_checkpoint;
mod replay;
mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::join::join;

pub(crate) use self::takeover::issue_epoch;
use self::takeover::{newest_epoch, take_over};
use crate::chunks::{Chunk, ChunkStat, Chunks, Seal, StoreError};
use crate::format::batch::{self, HEADER_BYTES, ITEM_BYTES, Item};
use crate::format::checkpoint::{Checkpoint, SegmentRecord};
use crate::format::control::Control;
use crate::format::delta::{DeltaEvent, decode};
use crate::format::relocation_index;
use crate::format::translation::Runs;
use crate::ids::{ChunkId, Epoch, Generation, LaneId, SegmentId, SegmentKind};
use crate::lane::background::Request;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::recovery::find_checkpoint::{newest, read_deltas};
use crate::lane::snapshot::deletion::Reclaimer;
use crate::lane::space::reservation::Thick;
use crate::lane::state::barrier_counter::Counter;
use crate::lane::state::segment_table::{Location, Segment};
use crate::lane::state::{LaneState, Volume, snapshot_of, tree_of};
use crate::lane::{Inner, Lane, LaneConfig, LaneError};
use crate::log::recover::{Event, RecoverError, recover};
use crate::log::{CheckpointMin, Coordinator, Inventory, LocalCoordinator, Log};
use crate::map::Shape;
use crate::segment::{ReplicaSet, Segments};
use crate::timeout::pause_tolerant_sleep;

/// Relocation targets whose indexes are read concurrently.
const INDEXES_READ_CONCURRENTLY: usize = 16;

/// Segment numbers set aside for each epoch since the last checkpoint, when a lane opens while devices are
/// missing. A writer creates far fewer segments between two checkpoints.
const SEGMENTS_PER_EPOCH: u32 = 4096;

/// Bounds the segment numbers that one recovery skips after a long series of failed ones.
const SKIPPED_EPOCHS_MAX: u64 = 1024;

/// Statistics of a lane's recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    /// The sequence number of the checkpoint that was loaded.
    pub checkpoint: u64,
    /// The number of log operations replayed.
    pub replayed: u64,
    /// The number of unreferenced chunks deleted.
    pub orphans: u64,
}

fn unreachable_segments(count: usize) -> LaneError {
    LaneError::Unavailable(format!(
        "live data in {count} of its segments has no replica on the devices that are present"
    ))
}

fn commit_failed() -> LaneError {
    LaneError::Unavailable("the control state cannot be written".into())
}

/// Returns the last committed checkpoint of `lane`. A coordinator that holds only decisions reports number 0.
fn committed_checkpoint(coordinator: &dyn Coordinator, lane: LaneId) -> Option<CheckpointMin> {
    coordinator.checkpoint(lane).filter(|committed| committed.sequence > 0)
}

impl From<RecoverError> for LaneError {
    fn from(error: RecoverError) -> Self {
        match error {
            RecoverError::Full => Self::Full,
            RecoverError::Store(failed) => failed.into(),
            RecoverError::Fenced { fence } => Self::Store(StoreError::Fenced { fence }),
            RecoverError::Commit(why) => {
                Self::Unavailable(format!("the control state cannot be written: {why}"))
            }
            // A record that was readable before could not be read again. The next attempt does without that
            // device.
            error @ RecoverError::Interrupted { .. } => {
                Self::Store(StoreError::Disk(DiskError::Medium(error.to_string())))
            }
            error => Self::Corrupt(error.to_string()),
        }
    }
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Creates an empty lane with a replica on each of `stores`.
    ///
    /// # Errors
    /// Any error from the stores. Call [`Self::discard`] to delete the partially created lane.
    pub async fn create(env: E, stores: Vec<C>, id: LaneId, config: LaneConfig) -> Result<Self, LaneError> {
        Self::create_with(env, stores, id, Rc::new(LocalCoordinator::default()), config).await
    }

    /// Creates an empty lane on `stores` with the given coordinator, which a replicated lane requires.
    ///
    /// # Errors
    /// As for [`Self::create`]. If the coordinator issues epochs, [`LaneError::InUse`] if the lane exists,
    /// and [`LaneError::Unavailable`] if the coordinator cannot commit.
    pub async fn create_with(
        env: E,
        stores: Vec<C>,
        id: LaneId,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<Self, LaneError> {
        let segments = segments_of(&env, stores, id, &config);
        let (epoch, sequence) = match take_over(&env, &segments, &coordinator, &config).await? {
            Some(takeover) => {
                let is_stored =
                    segments.list().iter().any(|(_, stat)| stat.id.kind == SegmentKind::Checkpoint);
                if is_stored || committed_checkpoint(&*coordinator, id).is_some() {
                    return Err(LaneError::InUse("the group already has data; nothing was changed".into()));
                }
                // A deposed creator may have left a checkpoint on an unreachable store.
                (takeover.epoch, takeover.epoch.0 << 32)
            }
            None => {
                for store in segments.stores() {
                    store.fence(id.key, Epoch(1)).await?;
                }
                (Epoch(1), 0)
            }
        };
        let (state, checkpointer) =
            (LaneState::new(config.shape), Checkpointer::new(Rc::clone(&coordinator), sequence, Vec::new()));
        let inner = Inner::new(env.clone(), epoch, config, segments.clone(), state, checkpointer);
        let log =
            Log::create(env, segments, coordinator, epoch, config.log, Rc::clone(&inner.shared)).await?;
        assert!(inner.log.set(log).is_ok(), "the log is set once");
        inner.checkpoint().await?;
        if inner.segments.is_shared() && !inner.checkpointer.is_committed() {
            // The next owner might not find the lane, and create it again.
            return Err(commit_failed());
        }
        Ok(Self::start(inner))
    }

    /// Opens and recovers the lane on `stores`.
    ///
    /// # Errors
    /// [`LaneError::Corrupt`] if there is no valid checkpoint, or if the log or a map page is unreadable;
    /// otherwise any error from the stores. Data in checkpoints and in the log is left unchanged.
    pub async fn open(
        env: E,
        stores: Vec<C>,
        id: LaneId,
        config: LaneConfig,
    ) -> Result<(Self, Recovery), LaneError> {
        Self::open_with(env, stores, id, Rc::new(LocalCoordinator::default()), config).await
    }

    /// Opens a lane that is on `stores`, with the coordinator that holds its earlier decisions.
    ///
    /// # Errors
    /// [`LaneError::Unavailable`] if a missing device may hold data that no present device has, or if the
    /// coordinator cannot commit. Otherwise the errors of [`Self::open`]. No data is lost in either case.
    pub async fn open_with(
        env: E,
        stores: Vec<C>,
        id: LaneId,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<(Self, Recovery), LaneError> {
        let segments = segments_of(&env, stores, id, &config);
        let takeover = take_over(&env, &segments, &coordinator, &config).await?;
        let listed = takeover.map_or(Inventory::Complete, |takeover| takeover.inventory);
        let inventory = coordinator.inventory().max(listed);
        if inventory == Inventory::Partial && !segments.is_replicated() {
            // The coordinator does not track such a lane, so a stale checkpoint could pass for the newest.
            return Err(LaneError::Unavailable("the group has 1 replica and a device is missing".into()));
        }
        let issued = takeover.map(|takeover| takeover.epoch);
        match Self::recover(env, segments, issued, coordinator, config, inventory).await {
            // An intact replica may be on a missing device, so this must not be reported as corruption.
            Err(LaneError::Corrupt(what)) if inventory == Inventory::Partial => Err(LaneError::Unavailable(
                format!("the group cannot be recovered from the devices that are present ({what})"),
            )),
            Err(LaneError::Store(StoreError::NotFound)) if inventory == Inventory::Partial => {
                Err(unreachable_segments(1))
            }
            recovered => recovered,
        }
    }

    async fn recover(
        env: E,
        segments: Segments<C>,
        issued: Option<Epoch>,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
        inventory: Inventory,
    ) -> Result<(Self, Recovery), LaneError> {
        let known = coordinator.checkpoint(segments.lane());
        let found = newest(&segments, committed_checkpoint(&*coordinator, segments.lane())).await?;
        let record = &found.record;
        if let Some(known) = known.filter(|known| record.sequence < known.sequence) {
            let (found, wanted) = (record.sequence, known.sequence);
            return Err(LaneError::Unavailable(format!(
                "found checkpoint {found}, but checkpoint {wanted} was committed"
            )));
        }
        let shape = Shape::new(u32::from(record.fanout_bits))
            .ok_or_else(|| LaneError::Corrupt("the checkpoint has an invalid map fan-out".into()))?;
        let config = LaneConfig { shape, ..config };
        let committed = known.map_or(Epoch(0), |known| known.epoch);
        let before = newest_epoch(&segments).max(record.epoch).max(committed);
        replay::check_numbers(record, issued.unwrap_or(before).max(before))?;
        replay::check_maps(record, shape)?;
        let epoch = issued.unwrap_or(Epoch(before.0 + 1));
        if epoch <= record.epoch || epoch < committed {
            return Err(StoreError::Fenced { fence: before.0 }.into());
        }
        let state = state_from_checkpoint(record, shape);
        // Prefix the epoch, so as not to reuse the number of an earlier writer's checkpoint on a missing
        // device.
        let sequence = record.sequence.max(epoch.0 << 32);
        let checkpointer = Checkpointer::new(Rc::clone(&coordinator), sequence, found.segments.clone());
        let inner = Inner::new(env.clone(), epoch, config, segments.clone(), state, checkpointer);
        let deltas = read_deltas(&segments, record).await?;
        // Recovery has finished reading this segment, so its lagging replicas can be dropped.
        segments.drop_replicas(record.segment, found.lagging);
        if inventory != Inventory::Complete {
            // Missing devices may hold segments that earlier epochs created after this checkpoint. A reused
            // number would let such a segment pass for one of ours when its device returns.
            let epochs = (epoch.0 - record.epoch.0).min(SKIPPED_EPOCHS_MAX) as u32;
            segments.skip_to(record.next_segment.saturating_add(epochs * SEGMENTS_PER_EPOCH));
        }
        inner.load_segment_table(record, inventory).await?;

        // Recovery now seals and deletes by this checkpoint, which invalidates any newer one on a missing
        // device.
        if !inner.commit_checkpoint(record.sequence, record.position.segment).await? {
            return Err(commit_failed());
        }
        if segments.is_replicated() {
            // Must come first: it determines which replicas are read from now on.
            inner.seal_open_segments(record, inventory).await?;
        }
        let applied = inner.apply_deltas(deltas).await;
        inner.reject_superseded(&found, applied)?;
        // The deltas have made log segments live that the last full checkpoint did not count.
        inner.check_reachable(record, inventory)?;
        if !segments.is_replicated() {
            inner.seal_open_segments(record, inventory).await?;
        }
        // The replayed deltas are bounded by their own limit and must not count towards throttling writers.
        inner.shared.logged_bytes.set(0);

        let unfinished = inner.delete_unfinished().await?;
        let mut events = Vec::new();
        let each = |event: Event<'_>| events.push(DeltaEvent::from_event(event));
        let from = record.position;
        let recovered = recover(&env, &segments, &*coordinator, epoch, from, &config.log, each).await?;
        let mut recovery = Recovery { checkpoint: record.sequence, ..Recovery::default() };
        for event in events {
            // Open and seal events are reported even for empty segments, so they do not count as operations.
            recovery.replayed += u64::from(!matches!(event, DeltaEvent::Opened(_) | DeltaEvent::Sealed(..)));
            inner.replay(event).await?;
        }
        inner.state().count_unshared();
        inner.adjust_reservation(true).await;
        recovery.orphans = unfinished + inner.delete_orphans(recovered.position.segment).await?;
        let shared = Rc::clone(&inner.shared);
        let log = Log::resume(env, segments, coordinator, epoch, config.log, shared, recovered);
        assert!(inner.log.set(log).is_ok(), "the log is set once");
        Ok((Self::start(inner), recovery))
    }

    /// Closes all open segments and continues in new ones, so that a device can be removed.
    ///
    /// # Errors
    /// Any error from the log or from a checkpoint.
    pub async fn roll(&self) -> Result<(), LaneError> {
        self.0.roll().await
    }
}

/// Creates the segment set of a lane. With several stores, an unresponsive one gets the log's timeout.
fn segments_of<E: Env, C: Chunks>(env: &E, stores: Vec<C>, id: LaneId, config: &LaneConfig) -> Segments<C> {
    let segments = Segments::new(id, stores);
    let (env, time) = (env.clone(), config.log.response_timeout);
    segments.set_timeout(move || pause_tolerant_sleep(env.clone(), time));
    segments
}

/// Builds the in-memory state from a checkpoint.
fn state_from_checkpoint(record: &Checkpoint, shape: Shape) -> LaneState {
    let mut state = LaneState::new(shape);
    // The last snapshot taken may not have the highest number (see `LaneState::is_out_of_order`). New writes
    // must be born after all of them.
    state.birth = record
        .snapshots
        .iter()
        .fold(record.birth, |birth, snapshot| birth.max(snapshot.number.next().birth()));
    state.next_snapshot = state.birth.first_snapshot();
    state.next_volume = record.next_volume;
    state.compression = record.compression;
    state.restoring = record.restoring;
    state.generation = Generation::FIRST;
    for volume in &record.volumes {
        let tree = tree_of(shape, volume.root);
        let (id, size_bytes, origin) = (volume.id, volume.size_bytes, volume.origin);
        let thick = record.thick.contains(&volume.number).then_some(Thick::UNKNOWN);
        let space = volume.into();
        state.volumes.insert(volume.number, Volume { id, size_bytes, tree, origin, space, thick });
    }
    for snapshot in &record.snapshots {
        state.snapshots.insert(snapshot.number, snapshot_of(shape, snapshot));
    }
    let volumes = record.volumes.iter().map(|volume| (volume.number, volume.origin));
    let member = record.snapshots.iter().flat_map(|snapshot| &snapshot.volumes);
    for (volume, origin) in volumes.chain(member.map(|member| (member.volume, member.origin))) {
        state.origins.extend(origin.map(|(snapshot, _)| (volume, snapshot)));
    }
    record.reflinks.iter().for_each(|block| state.table.reflinks.restore(*block));
    state.reclaimer = Reclaimer::load(shape, &record.discarded);
    state
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// See [`Lane::roll`].
    pub(crate) async fn roll(&self) -> Result<(), LaneError> {
        // Roll twice: the preallocated next segment is on the old device too.
        self.log().roll().await?;
        self.log().roll().await?;
        self.checkpointer.request_roll();
        self.request(Request::Checkpoint).await?;
        // The second checkpoint deletes the previous checkpoint segment.
        self.request(Request::Checkpoint).await
    }

    /// Loads the checkpoint's segment table and the relocation indexes. Writes nothing.
    async fn load_segment_table(&self, record: &Checkpoint, inventory: Inventory) -> Result<(), LaneError> {
        self.segments.skip_to(record.next_segment.saturating_sub(1));
        let mut all_targets = BTreeSet::new();
        for SegmentRecord { id, kind, targets, sealed, birth, live } in record.segments.iter().cloned() {
            let location = match targets {
                None => {
                    let replica_set = self.usable_replicas(id, kind, sealed);
                    if self.segments.open(id, kind, replica_set) == 0 {
                        // The segment's live data is unreadable, but the rest of the group stays available.
                        self.segments.drop_replicas(id, ReplicaSet::first(crate::segment::REPLICAS_MAX));
                    }
                    Location::OwnChunks
                }
                Some(targets) => {
                    all_targets.extend(targets.iter().copied());
                    // Placeholder sizes; the real ones are read from the targets below.
                    let targets = targets.into_iter().map(|target| (target, 1)).collect();
                    Location::Relocated { targets, runs: Rc::default() }
                }
            };
            // A segment with the checkpoint's birth was written after the last snapshot: see
            // `state_from_checkpoint`.
            let birth = if birth == record.birth { self.state().birth } else { birth };
            let segment = Segment { kind, sealed, birth, live: Counter::new(live), saved: live, location };
            self.state().table.restore(id, segment);
        }
        self.check_reachable(record, inventory)?;
        let mut moves = BTreeMap::<_, Vec<_>>::new();
        // Anything beyond the durable length at the checkpoint belongs to an unfinished later compaction.
        let durable =
            |id: SegmentId| record.open.iter().find(|(open, _)| *open == id).map(|(_, bytes)| *bytes);
        let all_targets: Vec<_> = all_targets.into_iter().collect();
        for targets in all_targets.chunks(INDEXES_READ_CONCURRENTLY) {
            // Pack the runs in small groups: unpacked they take 5x the memory per block, and a large lane has
            // hundreds of millions of blocks.
            for moved in
                join(targets.iter().map(|target| self.read_relocations(*target, durable(*target), inventory)))
                    .await
            {
                moved?.into_iter().for_each(|(source, runs)| moves.entry(source).or_default().push(runs));
            }
        }
        for (source, moves) in moves {
            self.state().table.move_to(source, Runs::merged(moves));
        }
        Ok(())
    }

    /// Fails if devices are missing and a segment with live data has no valid replica. Log recovery checks
    /// the segments from the checkpoint's position on.
    fn check_reachable(&self, record: &Checkpoint, inventory: Inventory) -> Result<(), LaneError> {
        if inventory != Inventory::Partial {
            return Ok(());
        }
        let state = self.state();
        let is_unreachable = |(id, segment): &(SegmentId, &Segment)| {
            let is_replayed = segment.kind == SegmentKind::Log && *id >= record.position.segment;
            let has_replica = match segment.sealed {
                Some(length) => !self.sealed_replicas(*id, segment.kind, length).is_empty(),
                None => !self.segments.replica_set(*id).is_empty(),
            };
            state.table.has_chunks(*id) && !is_replayed && !has_replica && !state.table.is_empty(*id)
        };
        match state.table.all().filter(is_unreachable).count() {
            0 => Ok(()),
            count => Err(unreachable_segments(count)),
        }
    }

    /// Seals the batch segments that were open at the checkpoint.
    async fn seal_open_segments(&self, record: &Checkpoint, inventory: Inventory) -> Result<(), LaneError> {
        let durable =
            |id: SegmentId| record.open.iter().find(|(open, _)| *open == id).map(|(_, bytes)| *bytes);
        let open = |segment: &&SegmentRecord| {
            let batches = matches!(segment.kind, SegmentKind::Map | SegmentKind::Relocated);
            batches && segment.sealed.is_none() && segment.targets.is_none()
        };
        for segment in record.segments.iter().filter(open) {
            let durable = durable(segment.id);
            let length_min = durable.unwrap_or(record.pages_bytes);
            self.seal_batches(segment.id, segment.kind, durable, length_min, inventory).await?;
        }
        Ok(())
    }

    /// Returns the replicas to use for a segment: for a sealed one, those sealed at the recorded length, or
    /// all replicas if there are none.
    fn usable_replicas(&self, id: SegmentId, kind: SegmentKind, sealed: Option<u32>) -> ReplicaSet {
        let all = self.segments.all();
        let Some(len) = sealed.filter(|_| self.segments.is_replicated()) else { return all };
        let complete = self.sealed_replicas(id, kind, len);
        if complete.is_empty() { all } else { complete }
    }

    /// Returns the replicas of a segment that are sealed at `length` bytes.
    fn sealed_replicas(&self, id: SegmentId, kind: SegmentKind, length: u32) -> ReplicaSet {
        self.segments
            .visible()
            .iter()
            .filter(|replica_index| self.sealed_on(id, kind, *replica_index) == Some(length))
            .collect()
    }

    /// Reads the relocation index of `target`: for each source segment, where its blocks are in `target`. If
    /// `target` was open at the checkpoint, only its first `durable` bytes count.
    ///
    /// The next checkpoint persists the result, and blocks that it omits are reclaimed. An incomplete index
    /// is therefore an error while an intact replica may be on a missing device.
    async fn read_relocations(
        &self,
        target: SegmentId,
        durable: Option<u32>,
        inventory: Inventory,
    ) -> Result<Vec<(SegmentId, Runs)>, LaneError> {
        if self.segments.replica_set(target) == ReplicaSet::EMPTY {
            return match inventory {
                Inventory::Complete => Ok(Vec::new()),
                Inventory::UnidentifiedSlots => {
                    self.state().table.retain_without_index(target);
                    Ok(Vec::new())
                }
                Inventory::Partial => Err(unreachable_segments(1)),
            };
        }
        let sources: BTreeSet<SegmentId> = self.state().table.sources(target).iter().copied().collect();
        let end = durable.unwrap_or_else(|| self.length_max(target));
        let decoded = if durable.is_none() { self.read_index(target, end).await } else { None };
        if let Some(mut moves) = decoded {
            moves.retain(|(source, _)| sources.contains(source));
            self.activity.update(|activity| activity.targets_loaded_from_index += 1);
            return Ok(moves);
        }
        self.activity.update(|activity| activity.targets_loaded_from_batches += 1);
        let mut moved = Vec::new();
        let collect = |items: Vec<Item>| {
            let named = items.iter().filter(|item| sources.contains(&item.address.segment));
            moved.extend(named.map(|item| relocation_index::relocation_of(target, item)));
        };
        if self.each_batch(target, end, collect).await? < end && inventory == Inventory::Partial {
            return Err(unreachable_segments(1));
        }
        Ok(relocation_index::by_source(moved))
    }

    /// Reads the relocation index at the end of `target`, which is `end` bytes long. Returns `None` if no
    /// replica has a valid one.
    async fn read_index(&self, target: SegmentId, end: u32) -> Option<Vec<(SegmentId, Runs)>> {
        let len = self.index_bytes_max().min(end as usize);
        for nth in 0..self.segments.replica_set(target).len() {
            let buf = self.pools.device().alloc(len).await;
            let read = self.segments.read_from(target, nth, end - len as u32, buf).await;
            if let Some(decoded) = read.ok().and_then(|tail| relocation_index::decode(&tail, target)) {
                return Some(decoded);
            }
        }
        None
    }

    /// Returns the bytes that a relocation target reserves for its relocation index.
    pub(crate) fn index_bytes_max(&self) -> usize {
        let align = self.segments.align_bytes() as usize;
        relocation_index::bytes_max(self.segments.segment_bytes(), align).min(self.config.batch_bytes)
    }

    /// Calls `each` with the items of every batch of `segment` that ends within `limit` bytes. Returns the
    /// byte offset at which those batches end.
    async fn each_batch(
        &self,
        segment: SegmentId,
        limit: u32,
        mut each: impl FnMut(Vec<Item>),
    ) -> Result<u32, LaneError> {
        let align = self.segments.align_bytes() as usize;
        let limit = limit as usize;
        let mut at = 0;
        while at + align <= limit {
            let mut found = Ok(None);
            // Read a single replica twice: one transient bad read would otherwise lose all following batches.
            for nth in 0..self.segments.replica_set(segment).len().max(2) {
                match self.batch_at(segment, nth, at, limit).await {
                    // Keep an earlier read error: that replica may have the batch.
                    Ok(None) => {}
                    read => found = read,
                }
                if matches!(found, Ok(Some(_))) {
                    break;
                }
            }
            let Some((header, items)) = found? else { break };
            each(items);
            at += header.bytes().next_multiple_of(align);
        }
        Ok(at as u32)
    }

    /// Reads the header and items of the batch at byte `at` of replica `nth`; `None` if there is no valid
    /// batch.
    async fn batch_at(
        &self,
        segment: SegmentId,
        nth: usize,
        at: usize,
        limit: usize,
    ) -> Result<Option<(batch::Header, Vec<Item>)>, LaneError> {
        let align = self.segments.align_bytes() as usize;
        let buf = self.pools.device().alloc(align).await;
        let first = self.segments.read_from(segment, nth, at as u32, buf).await?;
        let header = batch::peek(&first).filter(|header| {
            let own = header.lane == self.id && header.segment == segment;
            own && at + header.bytes() <= limit
        });
        let Some(header) = header else { return Ok(None) };
        let head: [u8; HEADER_BYTES] =
            first[..HEADER_BYTES].try_into().expect("an aligned read covers the header");
        drop(first);
        let start = at + header.items_at();
        let (from, to) = self.aligned_range(start, start + header.items as usize * ITEM_BYTES);
        let buf = self.pools.device().alloc(to - from).await;
        let read = self.segments.read_from(segment, nth, from as u32, buf).await?;
        let items = batch::decode(&head, &read[start - from..]);
        Ok(items.map(|items| (header, items)))
    }

    /// Returns an upper bound on a segment's length in bytes: the sealed length of a replica, if any is
    /// sealed.
    fn length_max(&self, segment: SegmentId) -> u32 {
        let kind = self.state().table.get(segment).map(|segment| segment.kind);
        let replica_set = self.segments.replica_set(segment);
        let sealed =
            replica_set.iter().find_map(|replica_index| self.sealed_on(segment, kind?, replica_index));
        sealed.unwrap_or_else(|| self.segments.segment_bytes())
    }

    /// Returns the length in bytes at which a replica was sealed, or `None` if it is not sealed.
    fn sealed_on(&self, segment: SegmentId, kind: SegmentKind, replica_index: u8) -> Option<u32> {
        let stat = self.segments.store(replica_index).stat(self.segments.find(segment, kind, replica_index));
        stat?.sealed.map(|seal| seal.length)
    }

    /// Seals a batch segment whose writer is gone. At least `length_min` bytes are durable, and at most
    /// `durable` bytes count. If the segment is corrupt before `length_min`, the data after the corruption
    /// stays readable by address and compaction skips the segment.
    async fn seal_batches(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        durable: Option<u32>,
        length_min: u32,
        inventory: Inventory,
    ) -> Result<(), LaneError> {
        let replica_set = self.segments.replica_set(segment);
        if replica_set == ReplicaSet::EMPTY {
            // Checkpoints drop only sealed segments, and this one would count as under-replicated for good.
            let table = &mut self.state().table;
            if table.is_empty(segment) && table.sources(segment).is_empty() {
                table.get_mut(segment).expect("the segment is in the checkpoint's table").sealed = Some(0);
            }
            return Ok(());
        }
        // Its writer may have sealed it after the checkpoint. A recovery without that replica has sealed
        // the others at the checkpoint's length, which is shorter.
        let sealed =
            replica_set.iter().filter_map(|replica_index| self.sealed_on(segment, kind, replica_index)).max();
        let limit = sealed.or(durable).unwrap_or_else(|| self.segments.segment_bytes());
        let length = match self.segments.is_replicated() {
            true => self.keep_longest(segment, kind, length_min, limit).await,
            false => self.each_batch(segment, limit, |_| {}).await.unwrap_or(0),
        };
        if length < length_min {
            if inventory == Inventory::Partial && !self.state().table.is_empty(segment) {
                return Err(unreachable_segments(1));
            }
            self.compactor.exclude(segment);
            if self.segments.is_replicated() {
                // A missing device may have an intact replica.
                self.checkpointer.keep_unsealed(segment, length_min);
                return Ok(());
            }
        }
        let length = sealed.unwrap_or(length.max(length_min));
        let (replica_set, mut failed, mut last) =
            (self.segments.replica_set(segment), ReplicaSet::EMPTY, Ok(()));
        for replica_index in replica_set.iter() {
            let store = self.segments.store(replica_index);
            // Fence first, so that an older writer cannot append after the seal.
            if !self.segments.is_shared() {
                store.fence(self.id.key, self.epoch).await?;
            }
            let Some(chunk) = store.open(self.segments.find(segment, kind, replica_index)) else { continue };
            match chunk.seal(self.epoch, Seal { length, next: None }).await {
                // This device rejects writes. Drop its replica, provided that another one remains.
                Err(error) if self.segments.is_replicated() && error.is_device_error() => {
                    failed = failed.with(ReplicaSet::single(replica_index));
                    last = Err(error);
                }
                sealed => sealed?,
            }
        }
        if failed == replica_set {
            last?;
        }
        self.segments.drop_replicas(segment, failed);
        if let Some(segment) = self.state().table.get_mut(segment) {
            segment.sealed = Some(length);
        }
        Ok(())
    }

    /// Drops the lagging replicas of a batch segment that was open, provided that the longest has at least
    /// `length_min` bytes. Scans up to `limit` bytes, and returns the length of the longest replica in bytes.
    async fn keep_longest(&self, segment: SegmentId, kind: SegmentKind, length_min: u32, limit: u32) -> u32 {
        let mut ends = Vec::new();
        for replica_index in self.segments.replica_set(segment).iter() {
            let end = match self.sealed_on(segment, kind, replica_index) {
                Some(sealed) => sealed,
                None => self.verified_end(segment, kind, replica_index, limit).await,
            };
            ends.push((replica_index, end));
        }
        let longest = ends.iter().map(|(_, end)| *end).max().unwrap_or(0);
        if longest >= length_min {
            let shorter =
                ends.iter().filter(|(_, end)| *end < longest).map(|(replica_index, _)| *replica_index);
            self.segments.drop_replicas(segment, shorter.collect());
        }
        longest
    }

    /// Loads the checkpoint's maps and applies the deltas of its incremental checkpoints.
    async fn apply_deltas(&self, deltas: Vec<Vec<u8>>) -> Result<(), LaneError> {
        self.load_all().await?;
        self.activity
            .update(|activity| activity.deltas += u64::from(deltas.iter().any(|delta| !delta.is_empty())));
        for delta in deltas {
            let decoded =
                decode(&delta).ok_or_else(|| LaneError::Corrupt("malformed metadata delta".into()))?;
            for event in decoded {
                self.replay(event).await?;
            }
        }
        Ok(())
    }

    async fn load_all(&self) -> Result<(), LaneError> {
        let volumes: Vec<_> = self.state().volumes.keys().copied().collect();
        for volume in volumes {
            self.load_inner_pages(volume).await?;
        }
        Ok(())
    }

    async fn replay(&self, event: DeltaEvent) -> Result<(), LaneError> {
        self.shared.replay(&event, self.segments.segment_bytes())?;
        let DeltaEvent::Control(control) = event else { return Ok(()) };
        let kind = match control {
            Control::Clone { .. } => Some(0),
            Control::Restore { .. } => Some(1),
            Control::Delete { .. } => Some(2),
            Control::DeleteSnapshot { .. } => Some(3),
            Control::Reflink { .. } => Some(4),
            _ => None,
        };
        if let Some(kind) = kind {
            self.activity.update(|activity| activity.replayed[kind] += 1);
        }
        if matches!(control, Control::Clone { .. } | Control::Restore { .. }) {
            self.load_all().await?;
        }
        Ok(())
    }

    /// Deletes the chunks of unfinished compactions and checkpoints, and of segments that the last checkpoint
    /// records as relocated. Runs before log recovery, which needs the space on a full store. Returns the
    /// number of chunks deleted.
    async fn delete_unfinished(&self) -> Result<u64, LaneError> {
        let unfinished: Vec<_> = {
            let state = self.state();
            let is_unknown = |id: ChunkId| match state.table.get(id.segment) {
                None => matches!(id.kind, SegmentKind::Map | SegmentKind::Relocated),
                // With several replicas, a later recovery could still choose an older checkpoint.
                Some(_) => !self.segments.is_replicated() && !state.table.has_chunks(id.segment),
            };
            self.segments.list().into_iter().filter(|(_, stat)| is_unknown(stat.id)).collect()
        };
        if !unfinished.is_empty() && !self.segments.is_shared() {
            // Fence the previous writer before its chunks are deleted.
            for store in self.segments.stores() {
                match store.fence(self.id.key, self.epoch).await {
                    Err(error) if self.segments.is_replicated() && error.is_device_error() => {}
                    fenced => fenced?,
                }
            }
        }
        self.delete_all(&unfinished).await?;
        Ok(unfinished.len() as u64)
    }

    async fn delete_all(&self, chunks: &[(u8, ChunkStat)]) -> Result<(), LaneError> {
        for (replica_index, stat) in chunks {
            match self.segments.store(*replica_index).delete(stat.id, self.epoch).await {
                // The chunk is found again once the device works.
                Err(error) if self.segments.is_replicated() && error.is_device_error() => {}
                deleted => deleted?,
            }
        }
        Ok(())
    }

    /// Deletes unreferenced chunks and stale replicas. Returns the number of chunks deleted.
    async fn delete_orphans(&self, new: SegmentId) -> Result<u64, LaneError> {
        let orphans: Vec<_> = {
            let state = self.state();
            let is_stale = |replica_index: u8, id: ChunkId| {
                let is_complete = state.table.get(id.segment).is_some_and(|segment| segment.sealed.is_some());
                let others = !self.segments.replica_set(id.segment).is_empty();
                self.segments.is_replicated()
                    && is_complete
                    && others
                    && !self.segments.is_replica(replica_index, id)
            };
            let is_orphan = |replica_index: u8, id: ChunkId| {
                let is_known = state.table.has_chunks(id.segment) && !is_stale(replica_index, id);
                id.kind != SegmentKind::Checkpoint && id.segment != new && !is_known
            };
            let chunks = self.segments.list().into_iter();
            chunks.filter(|(replica_index, stat)| is_orphan(*replica_index, stat.id)).collect()
        };
        self.delete_all(&orphans).await?;
        // A dead segment may have had only a stale replica, which recovery has deleted. Its handle must not
        // pass for a replica on a device that left the pool.
        let state = self.state();
        for (id, segment) in state.table.all().filter(|(id, _)| state.table.is_empty(*id)) {
            let is_deleted = |replica_index: &u8| {
                self.segments
                    .store(*replica_index)
                    .stat(self.segments.find(id, segment.kind, *replica_index))
                    .is_none()
            };
            self.segments
                .drop_replicas(id, self.segments.replica_set(id).iter().filter(is_deleted).collect());
        }
        Ok(orphans.len() as u64)
    }
}
