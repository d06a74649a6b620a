//! Draining a device: marks it as leaving, and waits until the owners of the groups have moved their chunks off it.
//!
//! The owners' [rebuilds](super::rebuild) do all the copying. `docs/design/devices.md` has the design.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_config::Bytes;
use ashlar_control::service::ControlHandle;
use ashlar_engine::chunks::StoreInfo;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::store::reserve_slots;
use ashlar_env::{Clock, Spawn};
use ashlar_state::{ApiErrorKind, DeviceClass, GroupId, OperationKind, Reason, State};
use uuid::Uuid;

use super::{finish, is_shutting_down};
use crate::control::storage::dispatch::Dispatcher;
use crate::data::Stopped;
use crate::data::interface::DynChunks;
use crate::platform::Platform;

/// The interval at which a drain counts the chunks that are left.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The idle time after which a drain looks for an obstacle. A drain is *idle* while its device loses no chunk, and no
/// owner of the remaining ones runs a rebuild.
const INSPECTION_TIME: Duration = Duration::from_secs(10);

/// The idle time after which a drain fails without a known obstacle. An owner repeats a failed rebuild within 60 s.
const IDLE_TIME_MAX: Duration = Duration::from_secs(90);

/// The time without progress after which a drain fails although rebuilds run. They copy degraded groups first, and
/// delete the old chunks only after a batch of up to 4 GiB.
const STALL_TIME_MAX: Duration = Duration::from_secs(6 * 60 * 60);

/// The maximum number of groups that a message names.
const NAMED_GROUPS_MAX: usize = 5;

/// Chunks that a lane has open per replica: for the log, map pages, compaction and checkpoints.
const OPEN_CHUNKS: u64 = 8;

/// Consecutive rounds of compaction without progress after which a drain stops compacting.
const STALLED_ROUNDS_MAX: u32 = 3;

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
    class: DeviceClass,
    live_bytes: u64,
    replicas: u8,
}

/// Why a drain ended early.
enum DrainError {
    /// The device has data that can be neither read nor rebuilt.
    Unreadable(String),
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

    /// Checks for each class in `replicas` that its devices other than `device` can hold its live data, and that at least
    /// that many of them are writable.
    pub async fn admit(&self, device: Uuid, replicas: BTreeMap<DeviceClass, usize>) -> Result<(), Reason> {
        let usage = self.dispatcher.on_all(async |engine| {
            let stored =
                engine.lanes().reports().await.into_iter().filter(|(_, lane)| lane.physical_bytes > 0);
            stored.map(|(key, lane)| (key, lane.live_bytes)).collect::<Vec<_>>()
        });
        let lanes = usage.await?.concat();
        let state = self.control.state();
        let usage_of = |(key, live_bytes): (LaneKey, u64)| {
            let (_, group) = state.catalog().group_of_lane(GroupId(key.0))?;
            let node = state.local_node();
            Some(LaneUsage {
                class: group.class_on(node),
                live_bytes,
                replicas: group.layout.regular_count(node) as u8,
            })
        };
        let usage: Vec<_> = lanes.into_iter().filter_map(usage_of).collect();
        let node = state.membership().node_name(state.local_node());
        let checked = self.dispatcher.on_pool(async move |pool| {
            check_present(pool.chunks(), device)?;
            let check =
                |(class, replicas)| check_capacity(pool.chunks(), device, &node, class, replicas, &usage);
            replicas.into_iter().try_for_each(check)
        });
        checked.await?
    }

    /// Checks that a drained device is empty, and keeps it so. The control plane removes it next.
    pub async fn confirm_empty(&self, device: Uuid) -> Result<(), String> {
        // The device has lost its mark if it was closed and opened again since the last poll.
        let lanes = self.dispatcher.on_pool(async move |pool| {
            let lanes = pool.chunks().lanes_on(device).len();
            pool.chunks().set_leaving(device, lanes == 0).map(|()| lanes)
        });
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
        let (failure, is_undrainable) = match self.wait_until_empty(device, operation).await {
            Ok(()) => (None, false),
            Err(DrainError::Stopped) => return Ok(()),
            Err(_) if is_shutting_down(&self.control) => return Ok(()),
            Err(DrainError::Unreadable(cause)) => (Some(cause), true),
            // The operator must be able to abandon a failed device, whatever has stopped its drain.
            Err(DrainError::Failed(cause)) => (
                Some(cause),
                self.control.state().devices().find(device).is_ok_and(|it| it.failure.is_some()),
            ),
        };
        if is_undrainable {
            self.undrainable.borrow_mut().insert(device);
        }
        let has_failed = failure.is_some();
        let clean_up = self.dispatcher.on_engine(self.dispatcher.device_reactor(), async move |engine| {
            if has_failed {
                // A device that has left the pool has no mark.
                let _ = engine.pool().chunks().set_leaving(device, false);
                if was_writable {
                    engine.pool().enable_writes(device);
                }
            }
            engine.progress().remove(operation);
        });
        clean_up.await?;
        finish(&self.env, &self.control, operation, failure).await;
        Ok(())
    }

    async fn wait_until_empty(&self, device: Uuid, operation: u64) -> Result<(), DrainError> {
        // Before the mark, because the owners would otherwise fill the other devices with garbage.
        self.make_space(device).await?;
        let mut total = 0;
        let mut fewest = usize::MAX;
        // Counted, not measured: a pause of this node says nothing about the owners.
        let mut stalled = Duration::ZERO;
        let mut idle = Duration::ZERO;
        loop {
            let (chunks, lanes) = self.poll(device, operation, total).await?;
            if chunks == 0 {
                return Ok(());
            }
            total = total.max(chunks);
            if chunks < fewest {
                (fewest, stalled, idle) = (chunks, Duration::ZERO, Duration::ZERO);
            }
            stalled += POLL_INTERVAL;
            if !is_any_owner_rebuilding(&self.control.state(), &lanes) {
                idle += POLL_INTERVAL;
                if idle == INSPECTION_TIME {
                    self.inspect(device, chunks, &lanes).await?;
                }
            }
            if idle >= IDLE_TIME_MAX || stalled >= STALL_TIME_MAX {
                let groups = self.describe_groups(&lanes).await?;
                return Err(DrainError::Failed(format!(
                    "only the owner of a group moves its data, and {chunks} segments of these groups were not \
                     moved: {groups}. No data was lost; see `ashlar status`, then drain again"
                )));
            }
            self.env.sleep_until(self.env.now().plus(POLL_INTERVAL)).await;
        }
    }

    /// Marks `device` as leaving, and reports how many of its `total` chunks have left. Returns the number of the
    /// remaining chunks, and their lanes.
    async fn poll(
        &self,
        device: Uuid,
        operation: u64,
        total: usize,
    ) -> Result<(usize, BTreeSet<LaneKey>), DrainError> {
        let polled = self.dispatcher.on_engine(self.dispatcher.device_reactor(), async move |engine| {
            let pool = engine.pool().chunks();
            pool.set_leaving(device, true).map_err(|error| error.to_string())?;
            let chunks = pool.chunks_on(device);
            let chunk_bytes = pool.devices().first().map_or(0, |store| u64::from(store.info().chunk_bytes));
            let [done_bytes, total_bytes] =
                [total.saturating_sub(chunks), total.max(chunks)].map(|count| count as u64 * chunk_bytes);
            engine.progress().set(operation, done_bytes, total_bytes);
            Ok((chunks, pool.lanes_on(device)))
        });
        polled.await?.map_err(DrainError::Failed)
    }

    /// Fails if the disk or a lack of space keeps the owners of `lanes` from moving the remaining `chunks`.
    async fn inspect(
        &self,
        device: Uuid,
        chunks: usize,
        lanes: &BTreeSet<LaneKey>,
    ) -> Result<(), DrainError> {
        let groups = self.describe_groups(lanes).await?;
        if self.dispatcher.on_pool(async move |pool| pool.chunks().has_unreadable_chunk(device).await).await?
        {
            return Err(DrainError::Unreadable(format!(
                "segments of the device cannot be read, and were not rebuilt. It still has data of {groups}"
            )));
        }
        // Host writes may have taken the space since the start.
        if self.make_space(device).await? > 0 {
            return Err(DrainError::Failed(format!(
                "{chunks} segments of the device do not fit on the other devices. No data was lost; add a device \
                 or free space, then drain again"
            )));
        }
        tracing::warn!(%device, "the drain makes no progress, and waits for these groups: {groups}");
        Ok(())
    }

    /// Names the groups of `lanes`, each with the likely reason for which its chunks have not moved.
    async fn describe_groups(&self, lanes: &BTreeSet<LaneKey>) -> Result<String, Stopped> {
        let open = self.dispatcher.on_all(async |engine| engine.lanes().open_lanes()).await?;
        let open = open.into_iter().flatten().collect::<BTreeSet<_>>();
        let state = self.control.state();
        let describe = |key: &LaneKey| match state.catalog().group_of_lane(GroupId(key.0)) {
            None => "a group that the control state does not list".to_owned(),
            Some((name, group)) if group.owner != state.local_node() => {
                format!("{name} (owned by node {})", state.membership().node_name(group.owner))
            }
            Some((name, _)) if !open.contains(key) => format!("{name} (closed)"),
            Some((name, _)) => name.to_string(),
        };
        let mut groups = Vec::from_iter(lanes.iter().map(describe).collect::<BTreeSet<_>>());
        if groups.len() > NAMED_GROUPS_MAX {
            let others = groups.split_off(NAMED_GROUPS_MAX).len();
            groups.push(format!("and {others} more"));
        }
        Ok(groups.join(", "))
    }

    /// Closes `device` to new chunks, and compacts until its chunks fit on the other devices or compaction
    /// stalls. Devices in use fill up with overwritten data. Returns the number of chunks that do not fit.
    async fn make_space(&self, device: Uuid) -> Result<u64, DrainError> {
        let state = self.control.state();
        let own = state.devices().all().get(&device).map(|it| it.class);
        let used = state
            .catalog()
            .store_classes(state.local_node())
            .filter(|it| own.is_some_and(|own| it.includes(own)));
        // The classes that include the device are nested, and the narrowest has the least space.
        let class =
            used.fold(DeviceClass::ANY, |narrowest, it| if narrowest.includes(it) { it } else { narrowest });
        let closed = self.dispatcher.on_pool(async move |pool| {
            pool.chunks().close(device).map_err(|error| error.to_string())?;
            Ok(shortfall(pool.chunks(), device, class))
        });
        let mut lowest = closed.await?.map_err(DrainError::Failed)?;
        let mut stalled_rounds = 0;
        while lowest > 0 && stalled_rounds < STALLED_ROUNDS_MAX {
            self.dispatcher.reclaim_space().await?;
            let current =
                self.dispatcher.on_pool(async move |pool| shortfall(pool.chunks(), device, class)).await?;
            stalled_rounds = if current < lowest { 0 } else { stalled_rounds + 1 };
            lowest = lowest.min(current);
        }
        Ok(lowest)
    }
}

/// Returns true if the owner of one of `lanes` runs a rebuild.
fn is_any_owner_rebuilding(state: &State, lanes: &BTreeSet<LaneKey>) -> bool {
    let groups = lanes.iter().filter_map(|key| state.catalog().group_of_lane(GroupId(key.0)));
    let owners: BTreeSet<_> = groups.map(|(_, group)| group.owner).collect();
    let mut running = state.operations().all().values().filter(|it| it.is_running());
    running.any(|it| it.kind == OperationKind::RebuildReplicas {} && owners.contains(&it.runner()))
}

fn check_present(pool: &dyn DynChunks, device: Uuid) -> Result<(), Reason> {
    if !pool.devices().iter().any(|store| store.device() == device) {
        let cause = "the device is missing, so its data cannot be moved";
        return Err(Reason::new(ApiErrorKind::NotFound, cause).hint(
            "reconnect the disk. If it is dead, use `ashlar device replace`, or abandon it with --force; both first say \
             which data would be lost",
        ));
    }
    Ok(())
}

fn check_capacity(
    pool: &dyn DynChunks,
    device: Uuid,
    node: &str,
    class: DeviceClass,
    replicas: usize,
    usage: &[LaneUsage],
) -> Result<(), Reason> {
    let has_other_classes = pool.devices().iter().any(|store| !store.belongs_to(class));
    let of_class = if has_other_classes { format!(" of class {class}") } else { String::new() };
    let remaining = pool.writable_devices(class).saturating_sub(pool.accepts_chunks(device).into());
    if remaining < replicas {
        let cause =
            format!("groups need {replicas} replicas, but only {remaining} device(s){of_class} would remain");
        return Err(Reason::new(ApiErrorKind::Conflict, cause)
            .hint(format!("add another device{of_class} first: ashlar device add PATH --node {node}")));
    }
    let others = other_devices(pool, device, class);
    let capacity: u64 =
        others.iter().map(|info| u64::from(info.slots.saturating_sub(reserve_slots(info.slots)))).sum();
    let chunk_bytes = others.first().map_or(1, |info| u64::from(info.chunk_bytes));
    let compacted =
        |lane: &LaneUsage| compacted_chunks(lane.live_bytes, chunk_bytes) * u64::from(lane.replicas);
    let needed = usage.iter().filter(|lane| class.includes(lane.class)).map(compacted).sum::<u64>()
        + pool.reserved_chunks(class);
    if capacity < needed && shortfall(pool, device, class) > 0 {
        let [needed, capacity] = [needed, capacity].map(|chunks| Bytes::new(chunks * chunk_bytes).rounded());
        let cause = format!(
            "stored data and reservations need {needed}, but the remaining devices{of_class} hold only {capacity}"
        );
        return Err(Reason::new(ApiErrorKind::NoSpace, cause)
            .hint(format!("add a device{of_class} to node {node} first, or delete data")));
    }
    Ok(())
}

/// Returns the maximum chunks of one replica of a fully compacted lane. Compaction skips segments in which
/// less than 1/16 is dead.
const fn compacted_chunks(live_bytes: u64, chunk_bytes: u64) -> u64 {
    (live_bytes + live_bytes / 15).div_ceil(chunk_bytes) + OPEN_CHUNKS
}

/// Returns the working devices of `class` other than `device`.
fn other_devices(pool: &dyn DynChunks, device: Uuid, class: DeviceClass) -> Vec<StoreInfo> {
    let members = pool.devices().into_iter().filter(|store| store.belongs_to(class));
    members.map(|store| store.info()).filter(|info| info.device != device && !info.failed).collect()
}

/// Returns how many chunks of `device` do not fit into the unreserved free slots of the other devices of `class`.
fn shortfall(pool: &dyn DynChunks, device: Uuid, class: DeviceClass) -> u64 {
    let free: u64 = other_devices(pool, device, class).iter().map(|info| u64::from(info.free)).sum();
    (pool.chunks_on(device) as u64).saturating_sub(free.saturating_sub(pool.reserved_chunks(class)))
}
