//! Draining a device: moves its chunks to the other devices while volumes are in use.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_config::Bytes;
use ashlar_control::service::ControlHandle;
use ashlar_engine::chunks::ChunkStat;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::store::pool::{PoolError, Progress};
use ashlar_engine::store::reserve_slots;
use ashlar_env::{Clock, Spawn};
use ashlar_state::GroupId;
use ashlar_state::{ApiErrorKind, Reason};
use uuid::Uuid;

use super::{finish, is_shutting_down};
use crate::control::storage::dispatch::Dispatcher;
use crate::data::Stopped;
use crate::data::interface::{DynChunks, DynEngine};
use crate::platform::Platform;

/// Maximum number of rounds that seal the open segments and move them. Each round leaves fewer.
const ROUNDS_MAX: u32 = 16;

/// The number of rounds that a single node runs without a pause.
const PROMPT_ROUNDS_MAX: u32 = 4;

/// The time per round in which the owners on other nodes notice the drain and seal their open segments.
const REMOTE_ROLL_TIME: Duration = Duration::from_secs(2);

/// The time per round in which the owners rebuild unreadable chunks.
const REPAIR_TIME: Duration = Duration::from_secs(2);

/// Consecutive rounds without fewer unreadable chunks after which a drain fails.
const REPAIR_ROUNDS_MAX: u32 = 5;

/// Chunks that a lane has open per replica: for the log, map pages, compaction and checkpoints.
const OPEN_CHUNKS: u64 = 8;

/// Consecutive rounds of compaction without progress after which a drain stops compacting.
const STALLED_ROUNDS_MAX: u32 = 3;

/// The assumed size of a chunk that has not been moved yet, for progress reports.
const CHUNK_BYTES_ESTIMATE: u64 = 16 << 20;

/// Admits and runs drains.
pub(crate) struct Drainer<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
    /// The devices whose last drain has failed because of their disk.
    undrainable: RefCell<BTreeSet<Uuid>>,
}

/// The data of one lane.
#[derive(Clone, Copy)]
struct LaneUsage {
    live_bytes: u64,
    replicas: u8,
}

/// The outcome of one pass over a device.
enum Pass {
    Complete,
    /// Only segments that are still being written remain.
    OpenSegments,
    /// These chunks must be rebuilt from other replicas or shards.
    Unreadable(Vec<ChunkStat>),
    /// Host writes have taken the free space of the other devices.
    OutOfSpace(String),
}

/// Why a drain ended early.
enum DrainError {
    /// The device has data that can be neither read nor rebuilt.
    Unreadable(String),
    /// The other devices are full.
    OutOfSpace(String),
    Failed(String),
    Stopped,
}

impl From<Stopped> for DrainError {
    fn from(_: Stopped) -> Self {
        Self::Stopped
    }
}

impl<P: Platform> Drainer<P> {
    pub fn new(env: P::Env, dispatcher: Rc<Dispatcher>, control: ControlHandle) -> Self {
        Self { env, dispatcher, control, undrainable: RefCell::default() }
    }

    /// Returns true if the last drain of `device` has failed because of its disk.
    pub fn is_undrainable(&self, device: Uuid) -> bool {
        self.undrainable.borrow().contains(&device)
    }

    /// Forgets the last drain of `device`, whose disk may have been repaired since.
    pub fn forget(&self, device: Uuid) {
        self.undrainable.borrow_mut().remove(&device);
    }

    /// Checks that the devices other than `device` can hold all live data, and that at least `replicas` of
    /// them are writable.
    pub async fn admit(&self, device: Uuid, replicas: usize) -> Result<(), Reason> {
        let usage = self.dispatcher.on_all(async |engine| {
            let stored =
                engine.lanes().reports().await.into_iter().filter(|(_, lane)| lane.physical_bytes > 0);
            stored.map(|(key, lane)| (key, lane.live_bytes)).collect::<Vec<_>>()
        });
        let (lanes, state) = (usage.await?.concat(), self.control.state());
        let usage_of = |(key, live_bytes): (LaneKey, u64)| {
            let (_, group) = state.catalog().group_of_lane(GroupId(key.0))?;
            Some(LaneUsage { live_bytes, replicas: group.writable_count(state.local_node()) as u8 })
        };
        let usage: Vec<_> = lanes.into_iter().filter_map(usage_of).collect();
        let node = state.membership().node_name(state.local_node());
        self.dispatcher
            .on_pool(async move |pool| check_capacity(pool.chunks(), device, &node, replicas, &usage))
            .await?
    }

    /// Checks that a drained device is empty, and closes it to new chunks. The control plane removes it next.
    pub async fn confirm_empty(&self, device: Uuid) -> Result<(), String> {
        let lanes = self.dispatcher.on_pool(async move |pool| pool.chunks().close_if_empty(device).await);
        match lanes.await?.map_err(|error| error.to_string())? {
            0 => Ok(()),
            lanes => Err(format!("{lanes} group(s) wrote to the device again during the drain")),
        }
    }

    /// Starts to drain `device` in the background.
    pub fn start(self: &Rc<Self>, device: Uuid, operation: u64) {
        let drainer = Rc::clone(self);
        self.env.spawn(async move {
            let _ = drainer.run(device, operation).await;
        });
    }

    async fn run(&self, device: Uuid, operation: u64) -> Result<(), Stopped> {
        self.forget(device);
        let was_writable =
            self.dispatcher.on_pool(async move |pool| pool.chunks().accepts_chunks(device)).await?;
        let (failure, is_undrainable) = match self.move_all(device, operation).await {
            Ok(()) => (None, false),
            Err(DrainError::Stopped) => return Ok(()),
            Err(_) if is_shutting_down(&self.control) => return Ok(()),
            Err(DrainError::Unreadable(cause)) => (Some(cause), true),
            Err(DrainError::OutOfSpace(cause)) => (Some(cause), false),
            // A failed device cannot seal its open chunks, which then block the drain without being read.
            Err(DrainError::Failed(cause)) => (
                Some(cause),
                self.control.state().devices().find(device).is_ok_and(|it| it.failure.is_some()),
            ),
        };
        if is_undrainable {
            self.undrainable.borrow_mut().insert(device);
        }
        let stays_in_use = failure.is_some() && was_writable;
        let clean_up = self.dispatcher.on_engine(self.dispatcher.device_reactor(), async move |engine| {
            if stays_in_use {
                engine.pool().enable_writes(device);
            }
            engine.progress().remove(operation);
        });
        clean_up.await?;
        finish(&self.env, &self.control, operation, failure).await;
        Ok(())
    }

    async fn move_all(&self, device: Uuid, operation: u64) -> Result<(), DrainError> {
        let mut failure = DrainError::Failed("segments of the device are still being written".to_owned());
        let (mut fewest_unreadable, mut stalled_rounds) = (usize::MAX, 0);
        let mut rounds = 0;
        while rounds < ROUNDS_MAX {
            rounds += 1;
            self.make_space(device).await?;
            let pass = self.dispatcher.on_engine(self.dispatcher.device_reactor(), async move |engine| {
                move_sealed_chunks(engine, device, operation).await
            });
            match pass.await?.map_err(DrainError::Failed)? {
                Pass::Complete => return Ok(()),
                Pass::OutOfSpace(error) => failure = DrainError::OutOfSpace(error),
                Pass::Unreadable(chunks) => {
                    // Repairs may take any number of rounds while they make progress.
                    rounds -= 1;
                    let count = chunks.len();
                    failure = DrainError::Unreadable(format!(
                        "{count} segments of the device cannot be read, and were not rebuilt"
                    ));
                    stalled_rounds = if count < fewest_unreadable { 0 } else { stalled_rounds + 1 };
                    fewest_unreadable = fewest_unreadable.min(count);
                    if stalled_rounds == REPAIR_ROUNDS_MAX {
                        break;
                    }
                    self.dispatcher.on_all(async move |engine| start_repairs(engine, &chunks)).await?;
                    self.env.sleep_until(self.env.now().plus(REPAIR_TIME)).await;
                }
                Pass::OpenSegments => {
                    let rolled = self.dispatcher.on_all(async |engine| roll_segments(engine).await).await?;
                    // A lane that fails here is reopened, which seals its segments too.
                    if let Some(error) = rolled.into_iter().find_map(Result::err) {
                        failure = DrainError::Failed(error);
                        self.env.sleep_until(self.env.now().plus(REPAIR_TIME)).await;
                    }
                    if self.control.state().membership().nodes().len() > 1 {
                        self.env.sleep_until(self.env.now().plus(REMOTE_ROLL_TIME)).await;
                    } else if rounds > PROMPT_ROUNDS_MAX {
                        // A failed device cannot seal its open chunks. They stay until the rebuild has replaced them.
                        self.env.sleep_until(self.env.now().plus(REPAIR_TIME)).await;
                    }
                }
            }
        }
        Err(failure)
    }

    /// Closes `device` to new chunks, and compacts until its chunks fit on the other devices or compaction
    /// stalls. Devices in use fill up with overwritten data.
    async fn make_space(&self, device: Uuid) -> Result<(), DrainError> {
        let closed = self.dispatcher.on_pool(async move |pool| {
            pool.chunks().close(device).map_err(|error| error.to_string())?;
            Ok(shortfall(pool.chunks(), device))
        });
        let (mut lowest, mut stalled_rounds) = (closed.await?.map_err(DrainError::Failed)?, 0);
        while lowest > 0 && stalled_rounds < STALLED_ROUNDS_MAX {
            self.dispatcher.reclaim_space().await?;
            let current = self.dispatcher.on_pool(async move |pool| shortfall(pool.chunks(), device)).await?;
            stalled_rounds = if current < lowest { 0 } else { stalled_rounds + 1 };
            lowest = lowest.min(current);
        }
        Ok(())
    }
}

async fn move_sealed_chunks(engine: &dyn DynEngine, device: Uuid, operation: u64) -> Result<Pass, String> {
    let report = |progress: Progress| {
        let remaining_bytes = (progress.chunks_total - progress.chunks_moved) as u64 * CHUNK_BYTES_ESTIMATE;
        engine.progress().set(operation, progress.bytes_moved, progress.bytes_moved + remaining_bytes);
    };
    match engine.pool().chunks().drain(device, &report).await {
        Ok(drained) if !drained.unreadable.is_empty() => {
            let stats = drained.unreadable.iter().filter_map(|id| engine.pool().chunks().stat(*id));
            Ok(Pass::Unreadable(stats.collect()))
        }
        Ok(drained) if drained.open.is_empty() => Ok(Pass::Complete),
        Ok(_) => Ok(Pass::OpenSegments),
        Err(error @ PoolError::NoTarget { .. }) => Ok(Pass::OutOfSpace(error.to_string())),
        Err(error) => Err(error.to_string()),
    }
}

/// Has the lanes of a reactor rebuild their `unreadable` chunks. Owners on other nodes see them in their listings.
fn start_repairs(engine: &dyn DynEngine, unreadable: &[ChunkStat]) {
    for chunks in unreadable.chunk_by(|one, next| one.id.lane.key == next.id.lane.key) {
        if let Some(lane) = engine.lanes().lane(chunks[0].id.lane.key) {
            lane.unblock_drain(chunks);
        }
    }
}

/// Seals the open segments of all lanes of a reactor.
async fn roll_segments(engine: &dyn DynEngine) -> Result<(), String> {
    let mut rolled = Ok(());
    for key in engine.lanes().open_lanes() {
        if let Some(lane) = engine.lanes().lane(key) {
            rolled = rolled.and(lane.roll().await);
        }
    }
    rolled.map_err(|error| error.to_string())
}

fn check_capacity(
    pool: &dyn DynChunks,
    device: Uuid,
    node: &str,
    replicas: usize,
    usage: &[LaneUsage],
) -> Result<(), Reason> {
    if !pool.devices().iter().any(|store| store.device() == device) {
        let cause = "the device is missing, so its data cannot be moved";
        return Err(Reason::new(ApiErrorKind::NotFound, cause).hint(
            "reconnect the disk. If it is dead, use `ashlar device replace`, or abandon it with --force; both first say \
             which data would be lost",
        ));
    }
    let remaining = pool.writable_devices() - usize::from(pool.accepts_chunks(device));
    if remaining < replicas {
        let cause = format!("groups need {replicas} replicas, but only {remaining} device(s) would remain");
        return Err(Reason::new(ApiErrorKind::Conflict, cause)
            .hint(format!("add another device first: ashlar device add PATH --node {node}")));
    }
    let others = pool.devices().into_iter().map(|store| store.info());
    let others: Vec<_> = others.filter(|info| info.device != device && !info.failed).collect();
    let capacity: u64 =
        others.iter().map(|info| u64::from(info.slots.saturating_sub(reserve_slots(info.slots)))).sum();
    let chunk_bytes = others.first().map_or(1, |info| u64::from(info.chunk_bytes));
    let compacted =
        |lane: &LaneUsage| compacted_chunks(lane.live_bytes, chunk_bytes) * u64::from(lane.replicas);
    let needed = usage.iter().map(compacted).sum::<u64>() + pool.reserved_chunks();
    if capacity < needed && shortfall(pool, device) > 0 {
        let [needed, capacity] = [needed, capacity].map(|chunks| Bytes::new(chunks * chunk_bytes).rounded());
        let cause = format!(
            "stored data and reservations need {needed}, but the remaining devices hold only {capacity}"
        );
        return Err(Reason::new(ApiErrorKind::NoSpace, cause)
            .hint(format!("add a device to node {node} first, or delete data")));
    }
    Ok(())
}

/// Returns the maximum chunks of one replica of a fully compacted lane. Compaction skips segments in which
/// less than 1/16 is dead.
const fn compacted_chunks(live_bytes: u64, chunk_bytes: u64) -> u64 {
    (live_bytes + live_bytes / 15).div_ceil(chunk_bytes) + OPEN_CHUNKS
}

/// Returns how many chunks of `device` do not fit into the unreserved free slots of the other devices.
fn shortfall(pool: &dyn DynChunks, device: Uuid) -> u64 {
    let stores = pool.devices();
    let Some(drained) = stores.iter().find(|store| store.device() == device) else { return 0 };
    let others = stores.iter().map(|store| store.info()).filter(|info| info.device != device && !info.failed);
    let free: u64 = others.map(|info| u64::from(info.free)).sum();
    u64::from(drained.status().used_slots).saturating_sub(free.saturating_sub(pool.reserved_chunks()))
}
