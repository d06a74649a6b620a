//! Lane creation and crash recovery.
//!
//! If the coordinator's records are in `doubt`, they are first derived from the stores. A `takeover` then obtains an
//! epoch, fences the stores, and only then lists them. Then:
//!
//! 1. Find the newest valid checkpoint in the lane's checkpoint segments. The coordinator holds the lowest
//!    acceptable checkpoint number; an older one is a returning device's.
//! 2. Load its segment table. Relocation indexes and map pages are read when a block needs them.
//! 3. Commit the choice of checkpoint under the new epoch, before anything is changed on a device.
//! 4. Apply the deltas of incremental checkpoints. Recover the log from the checkpoint's position:
//!    determine its end, and replay it.
//! 5. Delete chunks that neither the table nor the log refers to (left by an interrupted checkpoint or
//!    compaction), and stale replicas. A replica of a sealed segment is valid only if it is sealed at the
//!    length in the table.
//!
//! A lane that lacks a volume or snapshot which the coordinator requires is not opened (`contents`). That is checked before
//! step 3, and again before the log is changed.
//!
//! While devices are missing, an absent chunk is unreachable, not lost. The lane then opens only if every
//! segment with live data has a valid replica, so no checkpoint is ever derived from a partial view.
//!
//! A lane whose segment table has parts lists and loads only its recent segments before it serves hosts. The rest of
//! steps 2 and 5 is `deferred`, and precedes all background work. Nothing is deferred if every store lacks a device.

mod contents;
mod deferred;
mod doubt;
mod find_checkpoint;
mod leftovers;
mod open_segments;
mod recoverer;
mod replay;
mod stripes;
mod takeover;

use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;
use ashlar_env::timeout::with_deadline;

use self::contents::Contents;
pub(super) use self::deferred::Deferred;
use self::doubt::resolve_doubt;
use self::leftovers::{delete_remains, may_hold_data};
use self::takeover::take_over;
use crate::chunks::{Chunks, StoreError, timeout_error};
use crate::format::applied::Event;
use crate::format::checkpoint::Checkpoint;
use crate::format::delta::{DeltaEvent, decode};
use crate::ids::{LaneId, SegmentKind};
use crate::lane::base::Base;
use crate::lane::committer::{commit_failed, committed_checkpoint};
use crate::lane::handle::components::Components;
use crate::lane::recovery::find_checkpoint::{newest, read_deltas};
use crate::lane::recovery::recoverer::Recoverer;
use crate::lane::requests::Request;
use crate::lane::state::LaneState;
use crate::lane::{Lane, LaneConfig, LaneError};
use crate::log::recover::{RecoverError, end_log, read_log};
use crate::log::{Coordinator, Inventory, LocalCoordinator, Log, LogError};
use crate::map::Shape;
use crate::segment::{ReplicaError, Segments};
use crate::stripe::ShardStore;
use crate::timeout::pause_tolerant_sleep;

/// Segments that a new lane takes: the log, the log's preallocated segment, map pages and checkpoints.
const NEW_LANE_SEGMENTS: u32 = 4;

/// Maximum number of takeovers with which one call tries to open a lane.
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
    /// The number of unreferenced chunks that were deleted before the lane opened.
    pub orphans: u64,
}

fn unreachable_segments(count: usize) -> LaneError {
    LaneError::Unavailable(format!(
        "live data in {count} of its segments has no replica on the devices that are present"
    ))
}

/// Only the missing device can show that it has no later part of the log.
fn only_replica_incomplete() -> LaneError {
    LaneError::Unavailable("the group has 1 replica and a device is missing".into())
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

/// The action of a takeover on a lane that has never been written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfUnwritten {
    /// It fails, because the lane is known to have been written.
    Fail,
    /// It deletes the remains of interrupted creations.
    CleanUp,
    /// It deletes them, and creates the lane.
    Create,
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Creates an empty lane like [`Self::create_with`], with a new [`LocalCoordinator`].
    ///
    /// # Errors
    /// As for [`Self::create_with`].
    pub async fn create(
        env: E,
        stores: impl Into<Stores<C>>,
        id: LaneId,
        config: LaneConfig,
    ) -> Result<Self, LaneError> {
        Self::create_with(env, stores, id, Rc::new(LocalCoordinator::default()), config).await
    }

    /// Creates an empty lane with a replica on each of `stores`.
    ///
    /// # Errors
    /// [`LaneError::InUse`] if the lane exists, [`LaneError::Unavailable`] if the coordinator cannot commit, or any
    /// error from the stores.
    pub async fn create_with(
        env: E,
        stores: impl Into<Stores<C>>,
        id: LaneId,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<Self, LaneError> {
        let (segments, _) = take_over(&env, &stores.into(), id, &coordinator, &config).await?;
        let is_stored = !segments.list(|_, stat| stat.id.kind == SegmentKind::Checkpoint).await.is_empty();
        if is_stored || committed_checkpoint(&*coordinator, id).is_some() {
            return Err(LaneError::InUse("the group already has data".into()));
        }
        Self::create_on(env, segments, coordinator, config).await
    }

    async fn create_on(
        env: E,
        segments: Segments<C>,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<Self, LaneError> {
        let epoch = segments.epoch();
        // The takeover has obtained the coordinator's permission.
        segments.set_minimum_waived(segments.visible().len() < segments.min_replicas());
        let base = Base::new(env.clone(), config, segments.clone(), LaneState::new(config.shape));
        // An earlier creator may have left a checkpoint.
        let lane = Components::new(base, &coordinator, epoch.0 << 32);
        let log =
            Log::create(env, segments, coordinator, epoch, config.log, Rc::clone(&lane.base.shared)).await?;
        lane.base.set_log(log);
        lane.checkpointer.checkpoint().await?;
        if !lane.committer.is_committed() {
            // The next owner might not find the lane, and create it again.
            return Err(commit_failed());
        }
        Ok(Self::start(lane, None))
    }

    /// Creates a lane like [`Self::create_on`], after reserving its slots. Otherwise many concurrent first writes would
    /// exhaust the compaction reserve, and busy lanes would take each slot that they free.
    async fn create_in_reserved_space(
        env: E,
        segments: Segments<C>,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<Self, LaneError> {
        let mut may_reclaim = true;
        let created = loop {
            match segments.reserve_space(NEW_LANE_SEGMENTS, false).await {
                None | Some(Ok(())) => {
                    break Self::create_on(env, segments.clone(), coordinator, config).await;
                }
                Some(Err(possible)) if may_reclaim => {
                    segments.reserve_space(possible, false).await;
                    may_reclaim = segments.request_gc().await;
                }
                Some(Err(_)) => break Err(LaneError::Full),
            }
        };
        segments.reserve_space(0, false).await;
        created
    }

    /// Opens a lane like [`Self::open_with`], with a new [`LocalCoordinator`]. That suffices if no replica was ever
    /// left behind.
    ///
    /// # Errors
    /// As for [`Self::open_with`].
    pub async fn open(
        env: E,
        stores: impl Into<Stores<C>>,
        id: LaneId,
        config: LaneConfig,
    ) -> Result<(Self, Recovery), LaneError> {
        Self::open_with(env, stores, id, Rc::new(LocalCoordinator::default()), config).await
    }

    /// Opens and recovers the lane on `stores`, with the coordinator that holds its earlier decisions.
    ///
    /// # Errors
    /// [`LaneError::Unavailable`] if a missing device may hold data that no present device has, or if the
    /// coordinator cannot commit. [`LaneError::Corrupt`] if there is no valid checkpoint, or if the log or a map page
    /// is unreadable. [`LaneError::Incomplete`] if the stores lack the committed checkpoint. Otherwise any error from
    /// the stores. Data in checkpoints and in the log is left unchanged.
    pub async fn open_with(
        env: E,
        stores: impl Into<Stores<C>>,
        id: LaneId,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<(Self, Recovery), LaneError> {
        let opened =
            Self::open_retrying(env, stores.into(), id, coordinator, config, IfUnwritten::Fail).await?;
        opened.ok_or(LaneError::Closed)
    }

    /// Opens a lane that the control state records as never written. Creates it unless an earlier owner has done so.
    /// A failed attempt needs no cleanup.
    ///
    /// # Errors
    /// As for [`Self::open_with`] and [`Self::create_with`]; [`LaneError::Full`] if there is no space for a lane.
    pub async fn open_or_create(
        env: E,
        stores: impl Into<Stores<C>>,
        id: LaneId,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<Self, LaneError> {
        let opened =
            Self::open_retrying(env, stores.into(), id, coordinator, config, IfUnwritten::Create).await?;
        opened.map(|(lane, _)| lane).ok_or(LaneError::Closed)
    }

    /// Opens a lane like [`Self::open_or_create`], but returns `None` instead of creating it.
    pub(crate) async fn open_if_created(
        env: E,
        stores: Stores<C>,
        id: LaneId,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<Option<Self>, LaneError> {
        coordinator.data_key(id).map_err(LaneError::Key)?;
        // An ordinary startup finds no chunk, and then needs neither an epoch nor a fence.
        if committed_checkpoint(&*coordinator, id).is_none() && coordinator.doubt(id).is_none() {
            let listings = join(stores.replicas.iter().map(|store| store.refresh_listing(id.key)));
            with_deadline(pause_tolerant_sleep(env.clone(), config.log.fence_timeout), listings).await;
            let has_chunks =
                |store: &C| [id, id.shards()].iter().any(|it| !store.list_after(*it, None, 1).is_empty());
            if !stores.replicas.iter().any(has_chunks) {
                return Ok(None);
            }
        }
        let opened = Self::open_retrying(env, stores, id, coordinator, config, IfUnwritten::CleanUp).await?;
        Ok(opened.map(|(lane, _)| lane))
    }

    /// Opens the lane. Repeats a takeover that may succeed with a different set of stores or devices. Returns `None`
    /// only after [`IfUnwritten::CleanUp`].
    async fn open_retrying(
        env: E,
        stores: Stores<C>,
        id: LaneId,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
        if_unwritten: IfUnwritten,
    ) -> Result<Option<(Self, Recovery)>, LaneError> {
        resolve_doubt(&env, &stores, id, &coordinator, &config).await?;
        let (mut fencing, mut attempts) = (config, 0);
        loop {
            attempts += 1;
            let (segments, listings) = take_over(&env, &stores, id, &coordinator, &fencing).await?;
            let (env, coordinator) = (env.clone(), Rc::clone(&coordinator));
            // No write is logged before the first checkpoint is committed, but an offline tool may lack that commit.
            let is_unwritten = if_unwritten != IfUnwritten::Fail
                && committed_checkpoint(&*coordinator, id).is_none()
                && !may_hold_data(&segments).await;
            let opened = if is_unwritten {
                delete_remains(&segments).await?;
                if if_unwritten == IfUnwritten::CleanUp {
                    return Ok(None);
                }
                let created = Self::create_in_reserved_space(env, segments, coordinator, config).await;
                created.map(|lane| (lane, Recovery::default()))
            } else {
                Self::open_on(env, segments, coordinator, config).await
            };
            let is_patient = fencing.log.fence_timeout >= config.log.response_timeout;
            match opened {
                Err(error) if attempts == TAKEOVERS_MAX => return Err(error),
                // The lane needs a store that may only be slow.
                Err(LaneError::Unavailable(_) | LaneError::Incomplete(_))
                    if listings.has_timed_out && !is_patient =>
                {
                    fencing.log.fence_timeout = config.log.response_timeout;
                }
                Err(
                    LaneError::Store(error) | LaneError::Log(LogError::Failed(ReplicaError { error, .. })),
                ) if error.is_device_error() => {}
                opened => return opened.map(Some),
            }
        }
    }

    async fn open_on(
        env: E,
        segments: Segments<C>,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<(Self, Recovery), LaneError> {
        let is_partial = || segments.recovery_inventory() == Inventory::Partial;
        if is_partial() && !segments.is_replicated() {
            return Err(only_replica_incomplete());
        }
        if is_partial() && committed_checkpoint(&*coordinator, segments.lane()).is_none() {
            // A stale checkpoint could pass for the newest.
            return Err(LaneError::Unavailable(
                "the control state knows no checkpoint of the group, and a device is missing".into(),
            ));
        }
        let recovery = Self::recover(env, segments.clone(), coordinator, config);
        let hung = async { _ = with_deadline(segments.run_watchdog(), segments.local_device_hung()).await };
        // The next takeover fences this one like any deposed owner, and leaves the hung store behind.
        match with_deadline(hung, recovery).await.unwrap_or_else(|| Err(timeout_error().into())) {
            // An intact replica may be on a missing device, so this must not be reported as corruption.
            Err(LaneError::Corrupt(what)) if is_partial() => Err(LaneError::Unavailable(format!(
                "the group cannot be recovered from the devices that are present ({what})"
            ))),
            Err(LaneError::Incomplete(what)) if is_partial() => Err(LaneError::Unavailable(what)),
            Err(LaneError::Store(StoreError::NotFound)) if is_partial() => Err(unreachable_segments(1)),
            recovered => recovered,
        }
    }

    async fn recover(
        env: E,
        segments: Segments<C>,
        coordinator: Rc<dyn Coordinator>,
        config: LaneConfig,
    ) -> Result<(Self, Recovery), LaneError> {
        let known = coordinator.checkpoint(segments.lane());
        let mut found = newest(&segments, committed_checkpoint(&*coordinator, segments.lane())).await?;
        segments.adopt_checksum_seed(found.checksum_seed);
        let record = &found.record;
        let superseding = known.filter(|known| record.sequence < known.sequence);
        // With 1 replica, `reject_superseded` decides whether an older checkpoint can replace a corrupt one.
        let may_fall_back = found.is_torn && !segments.is_replicated();
        if let Some(known) = superseding.filter(|_| !may_fall_back) {
            let (found, wanted) = (record.sequence, known.sequence);
            return Err(LaneError::Incomplete(format!(
                "found checkpoint {found}, but checkpoint {wanted} was committed"
            )));
        }
        let shape = Shape::new(u32::from(record.fanout_bits))
            .ok_or_else(|| LaneError::Corrupt("the checkpoint has an invalid map fan-out".into()))?;
        let config = LaneConfig { shape, ..config };
        let epoch = segments.epoch();
        replay::check_numbers(record, epoch.max(record.epoch))?;
        replay::check_maps(record, shape)?;
        let newest = known.map_or(record.epoch, |known| known.epoch.max(record.epoch));
        if epoch <= record.epoch || epoch < newest {
            return Err(StoreError::Fenced { fence: newest.0 }.into());
        }
        let state = LaneState::from_checkpoint(record, shape);
        // Prefix the epoch, so as not to reuse the number of an earlier writer's checkpoint on a missing
        // device.
        let sequence = record.sequence.max(epoch.0 << 32);
        let base = Base::new(env.clone(), config, segments.clone(), state);
        let is_large = !record.table_parts.is_empty();
        // Recovering the log excludes its absent replicas for good, which must not happen for a lane that then stays
        // closed. Suppose that only device A is present, and has the log but not all data. The log would continue on A
        // alone, and the lane could no longer be opened without A, although it has never served a host.
        let may_lack_data =
            segments.with_all_devices().is_empty() && !config.planted.defer_despite_missing_devices();
        // Its recovery ends with a checkpoint. If the last one has not, it may have found data unreachable.
        let is_deferred = is_large
            && !may_lack_data
            && known.is_some_and(|known| known.sequence > 0 && known.epoch == record.epoch)
            && !may_fall_back;
        base.set_loaded(!is_deferred);
        let lane = Components::new(base, &coordinator, sequence);
        let recoverer = Recoverer::new(&lane);
        lane.loader.begin(&mut found.record);
        let record = &found.record;
        let deltas = read_deltas(&segments, record).await?;
        // An interrupted encoding may have used a number after the checkpoint.
        segments.skip_to(segments.stripes().last_number(segments.horizon()).await);
        segments.skip_to(record.next_segment.saturating_sub(1));
        let mut unsealed = Vec::new();
        if is_deferred {
            lane.loader.load_listed().await?;
        } else {
            recoverer.load_segment_table().await?;
            unsealed = recoverer.find_complete_replicas(record).await;
            recoverer.check_reachable(record, &unsealed).await?;
        }
        // A later listing may have been less complete than the first.
        if !segments.is_replicated() && segments.recovery_inventory() == Inventory::Partial {
            return Err(only_replica_incomplete());
        }
        segments.drop_replicas(record.segment, found.lagging);
        check_creations(&lane.base, &*coordinator, record, &deltas).await?;

        // Recovery now seals and deletes by this checkpoint, which invalidates any newer one on a missing
        // device.
        if superseding.is_none()
            && !lane.committer.commit_checkpoint(record.sequence, record.position.segment).await?
        {
            return Err(commit_failed());
        }
        if segments.is_replicated() && !is_deferred {
            // Comes first, so that the replay reads no replica that lags.
            recoverer.seal_open_segments(record).await?;
            recoverer.seal_complete_replicas(&unsealed).await?;
        }
        let applied = recoverer.apply_deltas(deltas).await;
        recoverer.reject_superseded(&found, applied).await?;
        if !is_deferred {
            // The deltas have made log segments live that the last full checkpoint did not count.
            recoverer.check_reachable(record, &[]).await?;
            if !segments.is_replicated() {
                recoverer.seal_open_segments(record).await?;
            }
        }
        // The replayed deltas are bounded by their own limit and must not count towards throttling writers.
        lane.base.shared.logged_bytes.set(0);

        let unfinished = recoverer.delete_unfinished().await?;
        let mut events = Vec::new();
        let mut each = |event: Event<'_>| events.push(DeltaEvent::from_event(event));
        let read = read_log(&segments, &*coordinator, record.position, &config.log, &mut each).await?;
        // The log may have deleted a required object. Each attempt that got beyond this would take another segment.
        let mut contents = Contents::of(&lane.base.state());
        events.iter().for_each(|event| contents.apply(event));
        contents.check(coordinator.required_objects(segments.lane()))?;
        let recovered = end_log(read, &mut |event| events.push(DeltaEvent::from_event(event))).await?;
        recoverer.replay_all(&events).await?;
        // Open and seal events are reported even for empty segments, so they do not count as operations.
        let operations =
            events.iter().filter(|it| !matches!(it, DeltaEvent::Opened(_) | DeltaEvent::Sealed(..)));
        let mut recovery = Recovery {
            checkpoint: record.sequence,
            replayed: operations.count() as u64,
            orphans: unfinished,
        };
        lane.base.state_mut().count_unshared();
        lane.reservation.adjust(true).await;
        let new_segment = recovered.position.segment;
        if !is_deferred {
            recovery.orphans += recoverer.delete_orphans(new_segment).await?;
        }
        let shared = Rc::clone(&lane.base.shared);
        let log = Log::resume(env, segments, coordinator, epoch, config.log, shared, recovered);
        lane.base.set_log(log);
        if is_large
            || superseding.is_some()
            || lane.checkpointer.should_release_empty_log_segments()
            || recoverer.has_dead_stripe().await
        {
            lane.requests.submit(Request::Checkpoint);
        }
        let deferred = is_deferred.then(|| Box::new(Deferred { record: found.record, new_segment }));
        Ok((Self::start(lane, deferred), recovery))
    }
}

/// Fails unless the checkpoint `record`, its `deltas` or the log has each required object. Changes nothing. `base` must
/// have the state of `record`.
async fn check_creations<E: Env, C: Chunks>(
    base: &Base<E, C>,
    coordinator: &dyn Coordinator,
    record: &Checkpoint,
    deltas: &[Vec<u8>],
) -> Result<(), LaneError> {
    let mut contents = Contents::of(&base.state());
    let check = |contents: &Contents| contents.check(coordinator.required_objects(base.id));
    // Each source is read only if the earlier ones lack an object, so most recoveries read the log once.
    for delta in deltas {
        if check(&contents).is_ok() {
            return Ok(());
        }
        let events = decode(delta).ok_or_else(|| LaneError::Corrupt("malformed metadata delta".into()))?;
        events.iter().for_each(|event| contents.apply(event));
        yield_now().await;
    }
    if check(&contents).is_ok() {
        return Ok(());
    }
    let mut each = |event: Event<'_>| contents.apply(&DeltaEvent::from_event(event));
    read_log(&base.segments, coordinator, record.position, &base.config.log, &mut each).await?;
    check(&contents)
}
