//! Lane creation and crash recovery.
//!
//! A `takeover` obtains an epoch, fences the stores, and only then lists them. The `opening` then reads the checkpoint and
//! the log that the lane record names (`stored`), replays them, and switches the log to a new run. If the coordinator's
//! record is in doubt, the record comes `from_disks`.
//!
//! A lane that lacks a volume or snapshot which the coordinator requires is not opened (`contents`).
//!
//! The checkpoint lists the chunks of every segment, so a recovery needs only the checkpoint, the log and the map pages
//! that the replay changes. Any other segment may be unreachable: only its own reads fail then.
//!
//! A lane whose segment table has parts lists and loads only its recent segments before it serves hosts. The rest
//! is `deferred`, and precedes all background work.

mod contents;
mod deferred;
mod from_disks;
mod leftovers;
mod opening;

mod recoverer;
mod replay;
mod stored;
mod takeover;

use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::disk::DiskError;
use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;

pub(super) use self::deferred::Deferred;
use self::from_disks::salvage;
use self::leftovers::{delete_remains, may_hold_data};
use self::opening::Fenced;
use self::takeover::take_over;
use crate::chunks::{Chunks, StoreError, timeout_error};
use crate::ids::{LaneId, SegmentKind, StoreSet};
use crate::lane::base::Base;
use crate::lane::committer::{commit_failed, committed_checkpoint};
use crate::lane::handle::components::Components;
use crate::lane::state::LaneState;
use crate::lane::{Lane, LaneConfig, LaneError};
use crate::layout::Layout;
use crate::log::recover::RecoverError;
use crate::log::{Coordinator, Doubt, Inventory, LocalCoordinator, Log, LogError};
use crate::segment::{Connect, ReplicaError, Segments};
use crate::timeout::pause_tolerant_sleep;

/// Segments that a new lane takes: the log, the log's preallocated segment, map pages and checkpoints.
const NEW_LANE_SEGMENTS: u32 = 4;

/// Maximum number of takeovers with which one call tries to open a lane.
const TAKEOVERS_MAX: u32 = 3;

/// The stores of a lane.
#[derive(Clone)]
pub struct Stores<C> {
    /// The layout with which the lane begins.
    pub layout: Layout,
    /// One store for each of its records for replicas.
    pub replicas: Vec<C>,
    /// One store for each of its records for shards. They must list the chunks of [`LaneId::shards`].
    pub shards: Vec<C>,
    /// The way to the stores of later layouts. Without it, the lane retains `layout`.
    pub connect: Option<Connect<C>>,
}

impl<C> From<Vec<C>> for Stores<C> {
    fn from(replicas: Vec<C>) -> Self {
        let layout = Layout::on_nodes(replicas.iter().map(|_| 0));
        Self { layout, replicas, shards: Vec::new(), connect: None }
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

/// Returns the error for a lane with one replica while a device is missing. The end of the log may be on that
/// device, and no other replica could reveal that.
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
            error @ RecoverError::Unlisted { .. } => Self::Incomplete(error.to_string()),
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
        let (segments, _) = take_over(&env, &stores.into(), id, &coordinator, &config, false).await?;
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
        if segments.redundancy(segments.writable()) < segments.min_replicas() {
            // The takeover has found no spare, and the layout permits a first run on one replica.
            segments.follow_log(segments.placeable(StoreSet::EMPTY));
        }
        let base = Base::new(env.clone(), config, segments.clone(), LaneState::new(config.shape));
        // Checkpoint numbers start with the epoch, so that they exceed the number of any checkpoint that an
        // interrupted creation has left.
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
                // Hold the slots that are free already, so that busy lanes cannot take them while the other
                // lanes reclaim more.
                Some(Err(possible)) if may_reclaim => {
                    segments.reserve_space(possible, false).await;
                    may_reclaim = segments.request_gc().await;
                }
                Some(Err(_)) => break Err(LaneError::Full),
            }
        };
        // The new lane has its chunks now, or has failed. In both cases the reservation has served its
        // purpose.
        segments.reserve_space(0, false).await;
        created
    }

    /// Opens a lane like [`Self::open_with`], with a new [`LocalCoordinator`]. The lane record then comes
    /// from the stores, which must all be present.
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

    /// Opens and recovers the lane on `stores`, with the coordinator that holds its record.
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
            let log = if stores.replicas.iter().all(C::is_local) {
                config.log
            } else {
                config.log.with_remote_store()
            };
            with_deadline(pause_tolerant_sleep(env.clone(), log.fence_timeout), listings).await;
            let has_chunks =
                |stores: &[C], id| stores.iter().any(|it| !it.list_after(id, None, 1).is_empty());
            if !has_chunks(&stores.replicas, id) && !has_chunks(&stores.shards, id.shards()) {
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
        // The configuration of the takeover, which a salvage changes. The lane itself runs with `config`.
        let mut fencing = config;
        let mut attempts = 0;
        let mut is_patient = false;
        loop {
            attempts += 1;
            let doubt = coordinator.doubt(id);
            // A patient takeover waits longer for slow stores. That costs time in a failover, so it is used
            // only when needed. In doubt, a slow store may be the only one with the latest writes.
            is_patient |= doubt.is_some();
            if matches!(doubt, Some(Doubt::Salvaged(_))) {
                // A salvage may go back to any earlier checkpoint.
                fencing.recent_segments = u64::MAX;
            }
            let (segments, listings) =
                take_over(&env, &stores, id, &coordinator, &fencing, is_patient).await?;
            let accepted = match coordinator.doubt(id) {
                // The owner's copy of the control state is known to be current only once the owner has its
                // epoch. If the doubt differs now, the takeover has used wrong settings, and is repeated.
                current if current != doubt => continue,
                Some(Doubt::Salvaged(accepted)) => Some(accepted),
                _ => doubt.filter(|_| config.planted.open_stale_replica()).map(|_| segments.visible()),
            };
            // A salvage only commits a lane record. The next iteration opens the lane by that record.
            if let Some(accepted) = accepted {
                salvage(&segments, &*coordinator, accepted).await?;
                end_doubt(&segments, &*coordinator).await?;
                continue;
            }
            let fenced =
                Fenced { env: env.clone(), segments, coordinator: Rc::clone(&coordinator), config, doubt };
            let opened = Self::open_or_create_on(fenced, if_unwritten).await;
            match opened {
                Err(error) if attempts >= TAKEOVERS_MAX => return Err(error),
                // The lane needs a store that may only be slow.
                Err(LaneError::Unavailable(_) | LaneError::Incomplete(_))
                    if listings.has_timed_out && !is_patient =>
                {
                    is_patient = true;
                }
                // A device has failed during the recovery. The next takeover does without that device.
                Err(
                    LaneError::Store(error) | LaneError::Log(LogError::Failed(ReplicaError { error, .. })),
                ) if error.is_device_error() => {}
                opened => return opened,
            }
        }
    }

    /// Opens the lane of a completed takeover. If the lane was never written, acts as `if_unwritten` says.
    async fn open_or_create_on(
        fenced: Fenced<E, C>,
        if_unwritten: IfUnwritten,
    ) -> Result<Option<(Self, Recovery)>, LaneError> {
        // In doubt, the absence of chunks proves nothing unless enough stores have answered.
        fenced.check_answers().await?;
        // No write is logged before the first checkpoint is committed, but an offline tool may lack that commit.
        let is_unwritten = if_unwritten != IfUnwritten::Fail
            && committed_checkpoint(&*fenced.coordinator, fenced.segments.lane()).is_none()
            && !may_hold_data(&fenced.segments).await;
        if !is_unwritten {
            return Self::open_on(fenced).await.map(Some);
        }
        // A device may have left while the chunks were read, and its data would have been overlooked.
        fenced.check_answers().await?;
        let Fenced { env, segments, coordinator, config, doubt } = fenced;
        if doubt.is_some() {
            end_doubt(&segments, &*coordinator).await?;
        }
        delete_remains(&segments).await?;
        if if_unwritten == IfUnwritten::CleanUp {
            return Ok(None);
        }
        let lane = Self::create_in_reserved_space(env, segments, coordinator, config).await?;
        Ok(Some((lane, Recovery::default())))
    }

    /// Opens a lane that has been written. Reports a failure that a missing device could explain as
    /// [`LaneError::Unavailable`], because the return of that device may cure it.
    async fn open_on(fenced: Fenced<E, C>) -> Result<(Self, Recovery), LaneError> {
        let segments = fenced.segments.clone();
        let is_in_doubt = fenced.doubt.is_some();
        let is_partial = || segments.recovery_inventory() == Inventory::Partial;
        if segments.lacks_device() && !segments.is_replicated() {
            return Err(only_replica_incomplete());
        }
        if is_partial()
            && !is_in_doubt
            && committed_checkpoint(&*fenced.coordinator, segments.lane()).is_none()
        {
            // A stale checkpoint could pass for the newest.
            return Err(LaneError::Unavailable(
                "the control state knows no checkpoint of the group, and a device is missing".into(),
            ));
        }
        let recovery = fenced.open();
        // Requests to local devices have no deadline, so a hung device would block the recovery for ever.
        let hung = async { _ = with_deadline(segments.run_watchdog(), segments.local_device_hung()).await };
        // Dropping the recovery halfway is safe: the next takeover fences it like any deposed owner, and does
        // without the hung store.
        match with_deadline(hung, recovery).await.unwrap_or_else(|| Err(timeout_error().into())) {
            // An intact replica may be on a missing device, so this must not be reported as corruption.
            Err(LaneError::Corrupt(what)) if is_partial() => Err(LaneError::Unavailable(format!(
                "the group cannot be recovered from the devices that are present ({what})"
            ))),
            Err(LaneError::Incomplete(what)) if is_partial() && !is_in_doubt => {
                Err(LaneError::Unavailable(what))
            }
            Err(error)
                if error == LaneError::Unreachable
                    || (error == StoreError::NotFound.into() && is_partial()) =>
            {
                Err(LaneError::Unavailable(
                    "a part of its metadata has no replica on the devices that are present".into(),
                ))
            }
            recovered => recovered,
        }
    }
}

/// Commits that the coordinator's lane record can be relied on again.
async fn end_doubt<C: Chunks>(
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
) -> Result<(), RecoverError> {
    let ended = coordinator.end_doubt(segments.lane(), segments.epoch()).await;
    ended.map_err(|error| RecoverError::Commit(error.to_string()))
}
