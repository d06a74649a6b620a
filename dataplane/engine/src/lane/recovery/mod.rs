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
mod leftovers;
mod open_segments;
mod replay;
mod stripes;
mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;

use self::leftovers::holds_data;
use self::open_segments::Unsealed;
use self::takeover::{Takeover, newest_epoch, take_over};
use crate::chunks::{Chunk, ChunkStat, Chunks, StoreError};
use crate::encryption::LaneCipher;
use crate::format::applied::Event;
use crate::format::batch::{self, HEADER_BYTES, ITEM_BYTES, Item};
use crate::format::checkpoint::{Checkpoint, SegmentRecord};
use crate::format::control::Control;
use crate::format::delta::{DeltaEvent, decode};
use crate::format::relocation_index;
use crate::format::translation::Runs;
use crate::ids::{ChunkId, Epoch, Generation, LaneId, ReplicaSet, SegmentId, SegmentKind};
use crate::lane::background::Request;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::recovery::find_checkpoint::{newest, read_deltas};
use crate::lane::state::barrier_counter::Counter;
use crate::lane::state::deletion::PendingDeletions;
use crate::lane::state::segment_table::{Location, Segment};
use crate::lane::state::thick::Thick;
use crate::lane::state::{LaneState, Volume, snapshot_of, tree_of};
use crate::lane::{Inner, Lane, LaneConfig, LaneError};
use crate::log::recover::{RecoverError, recover};
use crate::log::{CheckpointMin, Coordinator, Inventory, LocalCoordinator, Log};
use crate::map::Shape;
use crate::segment::Segments;
use crate::stripe::ShardStore;
use crate::timeout::pause_tolerant_sleep;

pub(crate) use self::leftovers::may_hold_data;
pub(crate) use self::takeover::issue_epoch;

/// Relocation targets whose indexes are read concurrently.
const INDEXES_READ_CONCURRENTLY: usize = 16;

/// Segment numbers set aside for each epoch since the last checkpoint, when a lane opens while devices are
/// missing. A writer creates far fewer segments between two checkpoints.
const SEGMENTS_PER_EPOCH: u32 = 4096;

/// Bounds the segment numbers that one recovery skips after a long series of failed ones.
const SKIPPED_EPOCHS_MAX: u64 = 1024;

/// Maximum number of takeovers with which one call tries to open a shared lane.
const TAKEOVERS_MAX: u32 = 3;

/// The stores of a lane.
#[derive(Clone)]
pub struct Stores<C> {
    /// The store of each replica index.
    pub replicas: Vec<C>,
    /// The stores for shards. A lane that has any must have at least 2 replicas.
    pub shards: Vec<ShardStore<C>>,
}

impl<C> From<Vec<C>> for Stores<C> {
    fn from(replicas: Vec<C>) -> Self {
        Self { replicas, shards: Vec::new() }
    }
}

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

pub(super) fn commit_failed() -> LaneError {
    LaneError::Unavailable("the control state cannot be written".into())
}

/// Returns the last committed checkpoint of `lane`. A coordinator that holds only decisions reports number 0.
pub(super) fn committed_checkpoint(coordinator: &dyn Coordinator, lane: LaneId) -> Option<CheckpointMin> {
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
    pub async fn create(
        env: E,
        stores: impl Into<Stores<C>>,
        id: LaneId,
        config: LaneConfig,
    ) -> Result<Self, LaneError> {
        Self::create_with(env, stores, id, Rc::new(LocalCoordinator::default()), config).await
    }

    /// Creates an empty lane on `stores` with the given coordinator, which a replicated lane requires.
    ///
    /// # Errors
    /// As for [`Self::create`]. If the coordinator issues epochs, [`LaneError::InUse`] if the lane exists,
    /// and [`LaneError::Unavailable`] if the coordinator cannot commit.
    pub async fn create_with(
        env: E,
        stores: impl Into<Stores<C>>,
        id: LaneId,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<Self, LaneError> {
        let cipher = cipher_of(&env, &*coordinator, id)?;
        let segments = segments_of(&env, stores.into(), id, cipher, &config);
        let takeover = take_over(&env, &segments, &coordinator, &config).await?;
        let is_stored = || segments.list().iter().any(|(_, stat)| stat.id.kind == SegmentKind::Checkpoint);
        if takeover.is_some() && (is_stored() || committed_checkpoint(&*coordinator, id).is_some()) {
            return Err(LaneError::InUse("the group already has data; nothing was changed".into()));
        }
        Self::create_on(env, segments, takeover, coordinator, config).await
    }

    async fn create_on(
        env: E,
        segments: Segments<C>,
        takeover: Option<Takeover>,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<Self, LaneError> {
        let (epoch, sequence) = match takeover {
            // An earlier creator may have left a checkpoint.
            Some(takeover) => (takeover.epoch, takeover.epoch.0 << 32),
            None => {
                for store in segments.stores() {
                    store.fence(segments.lane().key, Epoch(1)).await?;
                }
                segments.stripes().reveal_stores(Inventory::Complete);
                (Epoch(1), 0)
            }
        };
        // The takeover has obtained the coordinator's permission.
        segments.set_minimum_waived(segments.visible().len() < segments.min_replicas());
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
        stores: impl Into<Stores<C>>,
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
        stores: impl Into<Stores<C>>,
        id: LaneId,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<(Self, Recovery), LaneError> {
        Self::open_retrying(env, stores.into(), id, coordinator, config, false).await
    }

    /// Opens a shared lane that the control state records as never written. Creates it unless an earlier
    /// owner has done so. A failed attempt needs no cleanup.
    ///
    /// # Errors
    /// As for [`Self::open_with`] and [`Self::create_with`].
    pub async fn open_or_create(
        env: E,
        stores: impl Into<Stores<C>>,
        id: LaneId,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<Self, LaneError> {
        Self::open_retrying(env, stores.into(), id, coordinator, config, true).await.map(|(lane, _)| lane)
    }

    /// Opens the lane. Repeats a takeover that may succeed with a different set of stores.
    async fn open_retrying(
        env: E,
        stores: Stores<C>,
        id: LaneId,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
        may_create: bool,
    ) -> Result<(Self, Recovery), LaneError> {
        let cipher = cipher_of(&env, &*coordinator, id)?;
        let (mut fencing, mut attempts) = (config, 0);
        loop {
            attempts += 1;
            let segments = segments_of(&env, stores.clone(), id, cipher.clone(), &config);
            let takeover = take_over(&env, &segments, &coordinator, &fencing).await?;
            let (env, coordinator) = (env.clone(), Rc::clone(&coordinator));
            // No write is logged before the first checkpoint is committed, but the control state may have
            // been restored from a backup.
            if may_create && committed_checkpoint(&*coordinator, id).is_none() && !holds_data(&segments).await
            {
                let leftovers = segments.list();
                segments.delete_chunks(&leftovers, takeover.map_or(Epoch(1), |taken| taken.epoch)).await?;
                let lane = Self::create_on(env, segments, takeover, coordinator, config).await?;
                return Ok((lane, Recovery::default()));
            }
            let opened = Self::open_on(env, segments, takeover, coordinator, config).await;
            let Some(takeover) = takeover.filter(|_| attempts < TAKEOVERS_MAX) else { return opened };
            let is_patient = fencing.log.fence_timeout >= config.log.response_timeout;
            match opened {
                // The lane needs a store that may only be slow.
                Err(LaneError::Unavailable(_)) if takeover.listings.has_timed_out && !is_patient => {
                    fencing.log.fence_timeout = config.log.response_timeout;
                }
                Err(LaneError::Store(error)) if error.is_device_error() => {}
                opened => return opened,
            }
        }
    }

    async fn open_on(
        env: E,
        segments: Segments<C>,
        takeover: Option<Takeover>,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<(Self, Recovery), LaneError> {
        let listed = takeover.map_or(Inventory::Complete, |takeover| takeover.listings.inventory);
        let inventory = coordinator.inventory().max(listed);
        let has_first_store = takeover.is_none_or(|takeover| takeover.listings.with_all_devices.contains(0));
        if committed_checkpoint(&*coordinator, segments.lane()).is_none() && !has_first_store {
            // The lane had 1 replica so far. Only that store can show which checkpoint is the newest.
            return Err(LaneError::Unavailable(
                "the node with the group's only replica is not available".into(),
            ));
        }
        if inventory == Inventory::Partial && !segments.is_replicated() {
            // The coordinator does not track such a lane, so a stale checkpoint could pass for the newest.
            return Err(LaneError::Unavailable("the group has 1 replica and a device is missing".into()));
        }
        let issued = takeover.map(|takeover| takeover.epoch);
        let recovery = Self::recover(env, segments.clone(), issued, coordinator, config, inventory);
        let recovered = match segments.is_shared() {
            true => {
                let hung =
                    async { _ = with_deadline(segments.run_watchdog(), segments.local_device_hung()).await };
                // The next takeover fences this one like any deposed owner, and leaves the hung store behind.
                with_deadline(hung, recovery)
                    .await
                    .unwrap_or_else(|| Err(crate::chunks::timeout_error().into()))
            }
            false => recovery.await,
        };
        match recovered {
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
        // A lane that was shared may have been fenced by an owner that wrote nothing.
        let fenced = coordinator.newest_epoch(segments.lane()).unwrap_or(before);
        let epoch = issued.unwrap_or(Epoch(before.max(fenced).0.saturating_add(1)));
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
        inner.load_stripes(record, inventory)?;
        let unsealed = inner.load_segment_table(record, inventory).await?;

        // Recovery now seals and deletes by this checkpoint, which invalidates any newer one on a missing
        // device.
        if !inner.commit_checkpoint(record.sequence, record.position.segment).await? {
            return Err(commit_failed());
        }
        if segments.is_replicated() {
            // Must come first: it determines which replicas are read from now on.
            inner.seal_open_segments(record, inventory).await?;
            inner.seal_complete_replicas(&unsealed).await?;
        }
        let applied = inner.apply_deltas(deltas).await;
        inner.reject_superseded(&found, applied)?;
        // The deltas have made log segments live that the last full checkpoint did not count.
        inner.check_reachable(record, inventory, &[])?;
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
        if (inner.segments.is_shared() && inner.should_release_empty_log_segments())
            || inner.has_dead_stripe()
        {
            inner.submit_request(Request::Checkpoint);
        }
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
fn segments_of<E: Env, C: Chunks>(
    env: &E,
    stores: Stores<C>,
    id: LaneId,
    cipher: LaneCipher,
    config: &LaneConfig,
) -> Segments<C> {
    let segments = Segments::with_shards(id, stores.replicas, stores.shards, cipher, |plan| env.pool(plan));
    segments.set_min_replicas(config.log.min_replicas);
    if let Some(time) = config.log.lag_timeout {
        segments.set_lag_timeout(env.clone(), time, config.log.stand_in_timeout);
    }
    let (env, time) = (env.clone(), config.log.response_timeout);
    segments.set_timeout(move |divisor| pause_tolerant_sleep(env.clone(), time / divisor));
    segments
}

/// Builds the in-memory state from a checkpoint.
fn state_from_checkpoint(record: &Checkpoint, shape: Shape) -> LaneState {
    let mut state = LaneState::new(shape);
    state.birth = record.birth;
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
    state.load_lineage(&record.lineage);
    record.reflinks.iter().for_each(|block| state.table.reflinks.restore(*block));
    state.deletions = PendingDeletions::load(shape, &record.discarded);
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
        self.request(Request::Checkpoint).await?;
        // A device that was slow or absent can have stale open chunks, and a drain does not wait for a sweep.
        self.reconcile_chunks(self.segments.all()).await;
        Ok(())
    }

    /// Loads the checkpoint's segment table and the relocation indexes. Writes nothing, and returns the replicas
    /// that have yet to be sealed.
    async fn load_segment_table(
        &self,
        record: &Checkpoint,
        inventory: Inventory,
    ) -> Result<Vec<Unsealed>, LaneError> {
        self.segments.skip_to(record.next_segment.saturating_sub(1));
        let mut all_targets = BTreeSet::new();
        for SegmentRecord { id, kind, targets, stripe, sealed, birth, live } in
            record.segments.iter().cloned()
        {
            let location = match targets {
                None if stripe.is_some() => Location::OwnChunks,
                None => {
                    let replica_set = self.usable_replicas(id, kind, sealed);
                    if self.segments.open(id, kind, replica_set) == 0 {
                        // The segment's live data is unreadable, but the rest of the group stays available.
                        self.segments.drop_replicas(id, ReplicaSet::first(crate::ids::REPLICAS_MAX));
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
        let unsealed = self.find_complete_replicas(record).await;
        self.check_reachable(record, inventory, &unsealed)?;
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
        Ok(unsealed)
    }

    /// Fails if devices are missing and a segment with live data has no valid replica. Log recovery checks
    /// the segments from the checkpoint's position on.
    fn check_reachable(
        &self,
        record: &Checkpoint,
        inventory: Inventory,
        unsealed: &[Unsealed],
    ) -> Result<(), LaneError> {
        self.check_stripes_reachable()?;
        if inventory != Inventory::Partial {
            return Ok(());
        }
        let state = self.state();
        let is_unreachable = |(id, segment): &(SegmentId, &Segment)| {
            let is_replayed = segment.kind == SegmentKind::Log && *id >= record.position.segment;
            let has_replica = match segment.sealed {
                _ if self.segments.stripes().of(*id).is_some() => true,
                _ if unsealed.iter().any(|it| it.segment == *id) => true,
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
            .filter(|replica_index| self.segments.sealed_on(id, kind, *replica_index) == Some(length))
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
        let inventory = match self.segments.stripes().of(target) {
            // An unreachable shard may return while the lane is open, and only a recovery loads the index.
            Some((stripe, _))
                if !stripe.is_decodable()
                    && stripe.count(|it| !it.chunk.is_local() && it.chunk.is_failing()) > 0 =>
            {
                Inventory::Partial
            }
            // Lost shards can be put back, so the stripe stays in the table.
            Some(_) => self.segments.shard_inventory().max(Inventory::UnidentifiedSlots),
            None => inventory,
        };
        if self.segments.source_count(target) == 0 || self.segments.is_undecodable(target) {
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
        for nth in 0..self.segments.source_count(target) {
            let buf = self.pools.device().alloc(len).await;
            let read = self.segments.read_from(target, nth, end - len as u32, buf).await;
            if let Some(decoded) = read.ok().and_then(|tail| relocation_index::decode(&tail, self.id, target))
            {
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
            for nth in 0..self.segments.source_count(segment).max(2) {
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
        Ok(items.filter(|items| header.belongs_at(at, items)).map(|items| (header, items)))
    }

    /// Returns an upper bound on a segment's length in bytes: the sealed length of a replica, if any is
    /// sealed.
    fn length_max(&self, segment: SegmentId) -> u32 {
        if let Some((_, length)) = self.segments.stripes().of(segment).and(self.sealed_at(segment)) {
            return length;
        }
        let kind = self.state().table.get(segment).map(|segment| segment.kind);
        let replica_set = self.segments.replica_set(segment);
        let sealed = replica_set
            .iter()
            .find_map(|replica_index| self.segments.sealed_on(segment, kind?, replica_index));
        sealed.unwrap_or_else(|| self.segments.segment_bytes())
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
            Control::DeleteSnapshot { .. } | Control::RetireSnapshot { .. } => Some(3),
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
        if self.segments.is_shared() {
            return Ok(self.segments.delete_chunks(chunks, self.epoch).await?);
        }
        for (replica_index, stat) in chunks {
            match self.segments.store(*replica_index).delete(stat.id, self.epoch).await {
                // The chunk is found again once the device works.
                Err(error) if self.segments.is_replicated() && error.is_device_error() => {}
                deleted => deleted?,
            }
        }
        Ok(())
    }

    /// Deletes unreferenced chunks, and the stale replicas that no repair can use. Returns the number of chunks deleted.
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
            let is_orphan = |replica_index: u8, stat: &ChunkStat| {
                let id = stat.id;
                let is_known = state.table.has_chunks(id.segment)
                    && (!is_stale(replica_index, id) || self.is_repair_source(replica_index, stat))
                    && self.segments.stripes().of(id.segment).is_none();
                id.kind != SegmentKind::Checkpoint && id.segment != new && !is_known
            };
            let chunks = self.segments.list().into_iter();
            chunks.filter(|(replica_index, stat)| is_orphan(*replica_index, stat)).collect()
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

/// Returns the cipher of `lane`, with the key from `coordinator`.
pub(crate) fn cipher_of(
    env: &impl Env,
    coordinator: &dyn Coordinator,
    lane: LaneId,
) -> Result<LaneCipher, LaneError> {
    coordinator.data_key(lane).and_then(|key| LaneCipher::of(env, lane, key)).map_err(LaneError::Key)
}
