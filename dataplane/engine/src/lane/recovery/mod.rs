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
mod recoverer;
mod replay;
mod stripes;
mod takeover;

use std::future::pending;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::timeout::with_deadline;

use self::leftovers::holds_data;
use self::takeover::{Takeover, newest_epoch, take_over};
use crate::chunks::{Chunks, StoreError};
use crate::encryption::LaneCipher;
use crate::format::applied::Event;
use crate::format::checkpoint::Checkpoint;
use crate::format::delta::DeltaEvent;
use crate::ids::{Epoch, Generation, LaneId, SegmentKind};
use crate::lane::base::Base;
use crate::lane::checkpoint::committer::{commit_failed, committed_checkpoint};
use crate::lane::components::Components;
use crate::lane::integrity::stores::fence_deadline;
use crate::lane::recovery::find_checkpoint::{newest, read_deltas};
use crate::lane::recovery::recoverer::Recoverer;
use crate::lane::requests::Request;
use crate::lane::state::deletion::PendingDeletions;
use crate::lane::state::thick::Thick;
use crate::lane::state::{LaneState, Volume, snapshot_of, tree_of};
use crate::lane::{Lane, LaneConfig, LaneError};
use crate::log::recover::{RecoverError, recover};
use crate::log::{Coordinator, Inventory, LocalCoordinator, Log};
use crate::map::Shape;
use crate::segment::{FenceMode, Segments};
use crate::stripe::ShardStore;
use crate::timeout::pause_tolerant_sleep;

pub(crate) use self::leftovers::may_hold_data;
pub(crate) use self::takeover::issue_epoch;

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
        let state = LaneState::new(config.shape);
        let base = Base::new(env.clone(), epoch, config, segments.clone(), state);
        let lane = Components::new(base, &coordinator, sequence, Vec::new());
        let log =
            Log::create(env, segments, coordinator, epoch, config.log, Rc::clone(&lane.base.shared)).await?;
        lane.base.set_log(log);
        lane.checkpointer.checkpoint().await?;
        if lane.base.segments.is_shared() && !lane.committer.is_committed() {
            // The next owner might not find the lane, and create it again.
            return Err(commit_failed());
        }
        Ok(Self::start(lane))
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
        let base = Base::new(env.clone(), epoch, config, segments.clone(), state);
        let lane = Components::new(base, &coordinator, sequence, found.segments.clone());
        let recoverer = Recoverer::new(
            &lane.base,
            &lane.pools,
            &lane.findings,
            &lane.maps,
            &lane.segment_reader,
            &lane.batches,
            &lane.checkpointer,
        );
        let deltas = read_deltas(&segments, record).await?;
        // Recovery has finished reading this segment, so its lagging replicas can be dropped.
        segments.drop_replicas(record.segment, found.lagging);
        if inventory != Inventory::Complete {
            // Missing devices may hold segments that earlier epochs created after this checkpoint. A reused
            // number would let such a segment pass for one of ours when its device returns.
            let epochs = (epoch.0 - record.epoch.0).min(SKIPPED_EPOCHS_MAX) as u32;
            segments.skip_to(record.next_segment.saturating_add(epochs * SEGMENTS_PER_EPOCH));
        }
        recoverer.load_stripes(record, inventory)?;
        let unsealed = recoverer.load_segment_table(record, inventory).await?;

        // Recovery now seals and deletes by this checkpoint, which invalidates any newer one on a missing
        // device.
        if !lane.committer.commit_checkpoint(record.sequence, record.position.segment).await? {
            return Err(commit_failed());
        }
        if segments.is_replicated() {
            // Must come first: it determines which replicas are read from now on.
            recoverer.seal_open_segments(record, inventory).await?;
            recoverer.seal_complete_replicas(&unsealed).await?;
        }
        let applied = recoverer.apply_deltas(deltas).await;
        recoverer.reject_superseded(&found, applied)?;
        // The deltas have made log segments live that the last full checkpoint did not count.
        recoverer.check_reachable(record, inventory, &[])?;
        if !segments.is_replicated() {
            recoverer.seal_open_segments(record, inventory).await?;
        }
        // The replayed deltas are bounded by their own limit and must not count towards throttling writers.
        lane.base.shared.logged_bytes.set(0);

        let unfinished = recoverer.delete_unfinished().await?;
        let mut events = Vec::new();
        let each = |event: Event<'_>| events.push(DeltaEvent::from_event(event));
        let from = record.position;
        let recovered = recover(&env, &segments, &*coordinator, epoch, from, &config.log, each).await?;
        let mut recovery = Recovery { checkpoint: record.sequence, ..Recovery::default() };
        for event in events {
            // Open and seal events are reported even for empty segments, so they do not count as operations.
            recovery.replayed += u64::from(!matches!(event, DeltaEvent::Opened(_) | DeltaEvent::Sealed(..)));
            recoverer.replay(event).await?;
        }
        lane.base.state().count_unshared();
        lane.reservation.adjust(true).await;
        recovery.orphans = unfinished + recoverer.delete_orphans(recovered.position.segment).await?;
        let shared = Rc::clone(&lane.base.shared);
        let log = Log::resume(env, segments, coordinator, epoch, config.log, shared, recovered);
        lane.base.set_log(log);
        if (lane.base.segments.is_shared() && lane.checkpointer.should_release_empty_log_segments())
            || recoverer.has_dead_stripe()
        {
            lane.requests.submit(Request::Checkpoint);
        }
        Ok((Self::start(lane), recovery))
    }

    /// Deletes all chunks of a lane that is not open, under the caller's `epoch`. The fences remain.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if a newer writer has taken over, and [`LaneError::Unavailable`] if a store is
    /// unreachable; nothing is deleted then. After any other error, calling it again deletes the remainder.
    pub async fn discard(
        env: E,
        stores: Vec<C>,
        id: LaneId,
        epoch: Epoch,
        config: LaneConfig,
    ) -> Result<(), LaneError> {
        // Deletion reads nothing, so it needs no key.
        let segments = segments_of(&env, stores.clone().into(), id, LaneCipher::default(), &config);
        segments.share(epoch, Box::new(|_| unreachable!("no segment is created")), false);
        let deadline = fence_deadline(&env, &config);
        let mut listings = match segments.fence(segments.all(), FenceMode::List, pending(), deadline).await {
            Err(StoreError::Fenced { fence }) if config.log.planted.delete_with_fence_epoch() => {
                return Box::pin(Self::discard(env, stores, id, Epoch(fence), config)).await;
            }
            fenced => fenced?,
        };
        segments.list_draining(segments.all(), || fence_deadline(&env, &config), &mut listings).await?;
        if listings.inventory == Inventory::Partial {
            // The unreachable stores may be the only ones that a newer writer has fenced.
            return Err(LaneError::Unavailable("a store of the group is unreachable".into()));
        }
        for (replica_index, stat) in segments.list() {
            match segments.store(replica_index).delete(stat.id, epoch).await {
                Ok(()) | Err(StoreError::NotFound) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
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

/// Returns the cipher of `lane`, with the key from `coordinator`.
pub(crate) fn cipher_of(
    env: &impl Env,
    coordinator: &dyn Coordinator,
    lane: LaneId,
) -> Result<LaneCipher, LaneError> {
    coordinator.data_key(lane).and_then(|key| LaneCipher::of(env, lane, key)).map_err(LaneError::Key)
}
