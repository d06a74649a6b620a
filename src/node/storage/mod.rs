//! The node's log-structured storage: what the control plane asks of it, carried to the reactor that has the engine.
//!
//! The control plane asks through [`Storage`]; its documentation says what each method promises, and when it is called.
//! The node itself asks three things more: to open what the control state knows when it starts
//! ([`NodeStorage::start`]), to serve a volume ([`NodeStorage::open_volume`]), and to make all durable at its end
//! ([`NodeStorage::stop`]).
//!
//! Each reactor has groups, the last one the devices (`seats`). `home` runs on each; `check` verifies what is there; `drain`
//! takes devices out; `age` sees whether the control state is older than what is there; `lanes` has groups that are on several reactors, and `whole` what is done to these; `keep` keeps what logs must know in the control state; `space` sees how much is left; `watch`
//! notices devices that fail and copies that are missing; `report` tells what is there, and `alone` what only one snapshot holds.

mod age;
mod alone;
mod backing;
mod check;
mod drain;
mod home;
mod inspect;
mod keep;
mod lane_limit;
mod lanes;
mod report;
mod roads;
mod scrub;
mod seats;
mod service;
mod space;
mod unwritten;
mod watch;
mod whole;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ashlar_config::Config;
use ashlar_control::service::Storage;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::{LaneConfig, LaneError};
use ashlar_engine::log::Inventory;
use ashlar_env::Spawn;
use ashlar_env::mesh::ReactorId;
use ashlar_env::units::VolumeId as EngineVolume;
use ashlar_runtime::{OpenDevice, OpenError, ReactorHandle};
use ashlar_state::{
    ApiErrorKind, DeviceState, Group, GroupId, OperationKind, Reason, State, Volume, VolumeId,
};
use uuid::Uuid;

use super::message::NodeMessage;
use super::metrics::EngineCounts;
use super::reactor::{Backing, Place, VolumeSpec, here};
use super::reservations::Control;
use super::{OPENING_TIME_MAX, run_blocking};
pub(crate) use home::take_in;
use home::{Home, SetUp};
pub(super) use inspect::check_not_member;
use lanes::Lane;
use report::Faults;
use roads::Roads;
use seats::Seats;
use whole::first_failure;

/// How long a device of a group with copies may take for an append before the log goes on without it. That costs a copy of
/// what is written until it is taken in again, so it is not done for the pauses that busy machines have.
const SLOW_DEVICE: Duration = Duration::from_secs(2);

/// How long it may take to make or to seal a chunk.
const SILENT_DEVICE: Duration = Duration::from_secs(5);

/// Why a disk is not opened that hangs.
const SILENT: &str = "the disk does not respond and was not modified; check the kernel log";

/// How long to wait for a device that this node has closed.
const CLOSING: Duration = Duration::from_secs(2);

/// Names how many bytes are logged between two checkpoints, for tests that want many checkpoints.
const CHECKPOINT_BYTES: &str = "ASHLAR_TEST_CHECKPOINT_BYTES";

/// The node's devices and what lies on them.
pub(crate) struct NodeStorage {
    seats: Arc<Seats>,
    control: Control,
    faults: Mutex<Faults>,
    roads: Arc<Roads>,
    /// Groups that are closed because a device of theirs was taken away.
    away: Mutex<BTreeSet<GroupId>>,
    /// Why the last attempt to open a lane failed.
    open_errors: Mutex<BTreeMap<LaneKey, String>>,
    /// Devices know of a newer control state.
    is_older: AtomicBool,
    scrub: Arc<EngineCounts>,
    /// Whether the pool listed all chunks when groups were last opened.
    inventory: Arc<Mutex<Inventory>>,
}

impl NodeStorage {
    /// The engine on `reactors`, as `config` wants it, with the memory limits of `lanes`.
    pub fn new(
        reactors: Vec<ReactorHandle<NodeMessage>>,
        control: Control,
        config: &Config,
        lanes: LaneConfig,
    ) -> Self {
        let seats = Arc::new(Seats::new(reactors));
        Self {
            seats,
            control,
            faults: Mutex::default(),
            roads: Arc::new(Roads::new(&config.devices)),
            away: Mutex::default(),
            open_errors: Mutex::default(),
            is_older: AtomicBool::default(),
            scrub: Arc::default(),
            inventory: Arc::new(Mutex::new(Inventory::Partial)),
        }
        .with_engine(config, lanes)
    }

    fn with_engine(self, node: &Config, lanes: LaneConfig) -> Self {
        let mut config = LaneConfig { scrub_bytes_per_second: node.scrub.rate.get(), ..lanes };
        config.log.latency_floor = SLOW_DEVICE;
        config.log.response_timeout = SILENT_DEVICE;
        if let Some(bytes) = std::env::var(CHECKPOINT_BYTES).ok().and_then(|text| text.parse().ok()) {
            config.checkpoint_bytes = bytes;
        }
        let engine = SetUp {
            seats: Arc::clone(&self.seats),
            config,
            space: node.space.clone(),
            counts: Arc::clone(&self.scrub),
            control: Control::clone(&self.control),
            inventory: Arc::clone(&self.inventory),
        };
        for reactor in self.seats.reactors() {
            let engine = engine.clone();
            let set_up = reactor.call(move |env, mesh| async move { home::set_up(&env, &mesh, engine) });
            if let Err(error) = set_up.wait() {
                tracing::error!("cannot start the storage engine: {error}");
            }
        }
        self
    }

    /// How devices, and images of volumes, are reached.
    pub fn roads(&self) -> &Roads {
        &self.roads
    }

    /// The reactor that has the devices, and drives NVMe controllers.
    pub fn devices_at(&self) -> ReactorId {
        self.seats.pool().id()
    }

    /// What scrubbing has done.
    pub fn scrub_counts(&self) -> Arc<EngineCounts> {
        Arc::clone(&self.scrub)
    }

    /// Groups that cannot be served since a device was taken away.
    pub fn away(&self) -> BTreeSet<GroupId> {
        self.away.lock().expect("no panic while held").clone()
    }

    /// What scrubbing found damaged, and whether the control state is older than what is on the devices: a sentence each.
    pub async fn damages(&self, state: &Arc<State>) -> Vec<String> {
        let state = Arc::clone(state);
        let damages = self.seats.run_on_all(move |home| async move { home.damages(&state) }).await;
        let age = self.age_told().map(str::to_owned);
        age.into_iter().chain(damages.unwrap_or_default().concat()).collect()
    }

    /// Opens the devices that `state` knows, each but those that were removed, and recovers the groups on them. What
    /// the state does not know is dropped: volumes and snapshots of actions that were not kept; by one that is older than
    /// what is there only with `drop_newer`. Policies are set to the state's, and drains go on. A device that cannot be opened
    /// is a fault in the report; the others are used. One that is in use is waited for until `deadline`, and none for long
    /// that does not answer.
    pub fn start(&self, state: &State, deadline: Instant, drop_newer: bool) {
        futures_lite::future::block_on(async {
            let skipped = self.missing_devices();
            for device in state.devices().values().filter(|it| it.is_open() && !skipped.contains(&it.id)) {
                // One that failed may be being emptied.
                let (id, failed) = (device.id, device.failure.is_some());
                let (roads, path) = (Arc::clone(&self.roads), PathBuf::from(&device.path));
                let opened = match super::once_free_in_time(deadline, move || roads.open(&path)) {
                    Ok(opened) => {
                        self.roads.note(id, &opened);
                        let lent = opened.clone();
                        let open = move |home: Rc<Home>| async move { home.open(opened, id, failed).await };
                        let taken = self.seats.run(open).await;
                        if let Ok(Ok(())) = taken {
                            self.lend(id, lent).await;
                        }
                        taken
                    }
                    Err(why) => Ok(Err(why)),
                };
                if let Err(why) = opened.unwrap_or_else(|reason| Err(reason.cause)) {
                    tracing::error!(path = device.path, "cannot open device: {why}");
                    self.faults.lock().expect("no panic while held").insert(id, why);
                }
            }
            if drop_newer {
                self.drop_newer().await;
            }
            self.use_failed(state).await;
            self.start_groups(state).await;
            for operation in state.operations().values().filter(|operation| operation.is_running()) {
                match operation.kind {
                    OperationKind::DrainDevice { device, .. } => {
                        self.drain_device(device, operation.id).await
                    }
                    OperationKind::RebuildReplicas {} => self.rebuild_copies(operation.id).await,
                    OperationKind::CheckGroups { .. } => self.end_check(operation.id).await,
                }
            }
        });
    }

    /// Lets the other reactors read a device by themselves that the pool has taken, where it can be used by several.
    async fn lend(&self, id: Uuid, device: OpenDevice) {
        let _ = self.seats.run_on_all(move |home| async move { home.lend(id, device) }).await;
    }

    /// Closes a device everywhere: the machine may give it to others then.
    async fn close(&self, id: Uuid) -> Result<(), Reason> {
        // One that is too busy to hear it asks the pool from then on, as soon as its reads fail.
        let _ = self.seats.run_on_all(move |home| async move { home.take_back(id) }).await;
        self.seats.run(move |home| async move { home.close(id).await }).await
    }

    /// Has devices that failed before take data where groups would have too few without them: what failed them may be over, as
    /// when a file system was full. One that still fails is left alone again with its next write.
    async fn use_failed(&self, state: &State) {
        let needed = state.groups().values().map(|group| group.policy.replicas).max().map_or(0, usize::from);
        let failed = state.devices().values().filter(|device| device.state == DeviceState::Failed);
        let failed: Vec<_> = failed.map(|device| device.id).collect();
        let used = self.seats.run(move |home| async move { home.use_failed(&failed, needed) }).await;
        for device in used.unwrap_or_default() {
            tracing::warn!(%device, "failed device is back in use because too few other devices remain");
        }
    }

    /// Returns whether the pool is known to list every chunk on the devices of `state`.
    async fn take_inventory(&self, state: &State) -> Inventory {
        let lost_slots = |home: Rc<Home>| async move {
            let stores = home.groups.pool().stores();
            stores.iter().map(|store| (store.device(), store.lost().len())).collect::<BTreeMap<_, _>>()
        };
        let Ok(lost_slots) = self.seats.run_surely(lost_slots).await else { return Inventory::Partial };
        if state.devices().values().any(|device| device.is_open() && !lost_slots.contains_key(&device.id)) {
            Inventory::Partial
        } else if lost_slots.values().any(|slots| *slots > 0) {
            Inventory::UnidentifiedSlots
        } else {
            Inventory::Complete
        }
    }

    /// Recovers the groups of `state`, and brings them to what it says.
    async fn start_groups(&self, state: &State) {
        let mut known = BTreeMap::new();
        for (_, group) in state.log_groups() {
            self.seats.spread(LaneKey(group.id.0), group.policy.lanes);
            let what = (group.ana_group_id, group.policy.replicas);
            known.extend(group.lanes().map(|lane| (LaneKey(lane.0), what)));
        }
        // While devices are missing, the engine opens only the groups that it can prove complete.
        let inventory = self.take_inventory(state).await;
        *self.inventory.lock().expect("no panic while held") = inventory;
        let all_there = inventory != Inventory::Partial;
        self.open_errors.lock().expect("no panic while held").clear();
        if !self.look_at_age().await {
            return;
        }
        let is_older = self.is_older();
        let found =
            self.seats.run(|home| async move { home.groups.stored_lanes() }).await.unwrap_or_default();
        let Ok(open) = self.open_groups().await else { return };
        // In the order in which they were made, as far as that is known.
        let number = |group: &LaneKey| known.get(group).map_or(u32::MAX, |(number, _)| *number);
        let mut found = Vec::from_iter(found);
        found.sort_by_key(number);
        let mut without_space = Vec::new();
        for group in found.into_iter().filter(|group| !open.contains(group)) {
            let Some(&(_, copies)) = known.get(&group) else {
                if all_there
                    && !is_older
                    && let Err(error) = self.discard(group).await
                {
                    tracing::error!(?group, "cannot delete the remaining data of a deleted group: {error}");
                }
                continue;
            };
            // What an older state says of copies may have been true before others were made.
            if !all_there && is_older {
                continue;
            }
            if self.recover(group, copies).await == Err(LaneError::Full) {
                without_space.push((group, copies));
            }
        }
        if !without_space.is_empty() {
            // On full devices those that are open have to give some back first.
            let _ = self.seats.run_on_all(|home| async move { home.groups.reclaim_space(None).await }).await;
        }
        for (group, copies) in without_space {
            let _ = self.recover(group, copies).await;
        }
        self.start_unwritten(state, &open, all_there).await;
        let is_new = |group: &&Group| group.lanes().any(|lane| !open.contains(&LaneKey(lane.0)));
        for group in state.groups().values().filter(is_new) {
            self.finish_restore(LaneKey(group.id.0)).await;
            let volumes =
                state.volumes().values().filter(|volume| state.groups()[&volume.group()].id == group.id);
            let volumes: BTreeSet<_> = volumes.map(|volume| EngineVolume(volume.id.0)).collect();
            let snapshots: BTreeSet<_> = group.snapshots.values().map(|snapshot| snapshot.id).collect();
            if !is_older {
                self.drop_unknown(LaneKey(group.id.0), volumes, snapshots).await;
            }
            self.set_policy(group.id, group.policy).await;
        }
        self.seats.tell().await;
    }

    /// Opens a group. Why not is logged.
    async fn recover(&self, group: LaneKey, copies: u8) -> Result<(), LaneError> {
        let open =
            move |home: Rc<Home>| async move { home.groups.open_replicated(group, copies.into()).await };
        match self.seats.run_in(group, open).await {
            Ok(Ok(recovery)) => {
                let reactor = self.seats.of(group).id().0;
                self.open_errors.lock().expect("no panic while held").remove(&group);
                tracing::info!(?group, reactor, replayed = recovery.replayed, "recovered group");
            }
            Ok(Err(error)) => {
                tracing::error!(?group, "cannot open group: {error}");
                self.open_errors.lock().expect("no panic while held").insert(group, error.to_string());
                return Err(error);
            }
            Err(reason) => tracing::error!(?group, "cannot open group: {}", reason.cause),
        }
        Ok(())
    }

    /// The groups that are in use, on any reactor.
    async fn open_groups(&self) -> Result<BTreeSet<LaneKey>, Reason> {
        let open = self.seats.run_on_all(|home| async move { home.groups.open_lanes() }).await?;
        Ok(open.into_iter().flatten().collect())
    }

    /// Ends a check that was under way when the node stopped.
    async fn end_check(&self, operation: u64) {
        let control = Control::clone(&self.control);
        let failure = Some("it was interrupted by a shutdown of the node".to_owned());
        let end = move |home: Rc<Home>| async move {
            let env = home.env().clone();
            env.spawn(async move { home.finish(operation, failure, &control).await });
        };
        let _ = self.seats.run(end).await;
    }

    async fn discard(&self, group: LaneKey) -> Result<(), String> {
        let discarded = self.seats.run(move |home| async move { home.groups.discard(group).await }).await;
        discarded.map_err(|reason| reason.cause)?.map_err(|error| error.to_string())
    }

    /// Deletes what the control state does not know of a group.
    async fn drop_unknown(&self, group: LaneKey, volumes: BTreeSet<EngineVolume>, snapshots: BTreeSet<u64>) {
        let drop = move |home: Rc<Home>, lane: Lane| async move {
            home.drop_unknown(lane.group, &volumes, &snapshots).await
        };
        let dropped = self.seats.run_in_lanes(group, drop).await;
        if let Some(error) = first_failure(dropped) {
            tracing::error!(?group, "cannot delete orphaned volumes and snapshots: {error}");
        }
    }

    /// Serves a log-structured volume: puts its handle on its home reactor, and yields that and what it is. A volume
    /// whose size differs from the state's is resized to it.
    ///
    /// # Errors
    /// Why it cannot be served, for people.
    pub async fn open_volume(&self, volume: &Volume, group: &Group) -> Result<Vec<Place>, String> {
        let (id, group) = (EngineVolume(volume.id.0), LaneKey(group.id.0));
        // All parts have the same reservations.
        let whole = super::spec_of(volume, Backing::Log(group, id))?;
        let (control, may_change) = (Control::clone(&self.control), !self.is_older());
        let open = move |home: Rc<Home>, lane: Lane| async move {
            let (backing, size_bytes) = (Backing::Log(lane.group, id), lane.share_of(whole.size_bytes));
            let spec = VolumeSpec { id: lane.part_of(id), backing, size_bytes, ..whole };
            let disk = home.sized_disk(&spec, may_change).await?;
            here().open_log(spec, disk, control)
        };
        let opened = self.seats.run_in_lanes(group, open).await.map_err(|reason| reason.cause)?;
        let has: Vec<_> = opened.iter().map(Result::is_ok).collect();
        let lanes = self.seats.lanes(group);
        let place = |(lane, part): (&Lane, Result<_, String>)| Ok((self.seats.of(lane.group).id(), part?));
        let parts: Result<Vec<Place>, String> = lanes.iter().zip(opened).map(place).collect();
        if parts.is_err() && has.contains(&true) {
            let close = move |_, lane: Lane| async move {
                if has[lane.number] {
                    here().close(lane.part_of(id));
                }
            };
            let _ = self.seats.run_in_lanes(group, close).await;
        }
        parts
    }

    /// Makes a log-structured volume larger, if it is smaller than this.
    ///
    /// # Errors
    /// [`ApiErrorKind::NoSpace`] where it is thick and there is no space for that.
    pub async fn grow_volume(&self, group: GroupId, volume: VolumeId, size_bytes: u64) -> Result<(), Reason> {
        let (group, volume) = (LaneKey(group.0), EngineVolume(volume.0));
        let grow = move |home: Rc<Home>, lane: Lane| async move {
            home.grow_volume(lane.group, volume, lane.share_of(size_bytes)).await
        };
        let grown = self.seats.run_in_lanes(group, grow).await?;
        let before: Vec<Option<u64>> =
            grown.iter().map(|grown| grown.as_ref().ok().copied().flatten()).collect();
        let failure = grown.into_iter().find_map(Result::err);
        if let Some(reason) = failure {
            // What some lanes have reserved for it others can use.
            let shrink = move |home: Rc<Home>, lane: Lane| async move {
                match before[lane.number] {
                    Some(before) => home.resize_volume(lane.group, volume, before).await,
                    None => Ok(()),
                }
            };
            if let Some(error) = first_failure(self.seats.run_in_lanes(group, shrink).await) {
                tracing::error!(
                    ?group,
                    "cannot roll back the resize of a lane, will retry at the next startup: {error}"
                );
            }
            return Err(reason);
        }
        Ok(())
    }

    /// Opens the groups of `state` that are not served, or take no more writes, as far as that can be.
    async fn serve_again(&self, state: &State) -> Result<(), Reason> {
        // What can still be read stays as it is where it could not be opened again: recovery writes to all devices of a group with
        // one copy, and needs all others to know which checkpoint is the newest.
        let all_there = self.faults.lock().expect("no panic while held").is_empty();
        let failing = self.seats.run(|home| async move { home.groups_on_failed_devices() }).await?;
        let alone = state.groups().values().filter(|group| group.policy.replicas == 1);
        let alone = alone.flat_map(|group| group.lanes().map(|lane| LaneKey(lane.0)));
        let stay: BTreeSet<_> = alone.filter(|group| !all_there || failing.contains(group)).collect();
        let shut = self.seats.run_on_all(move |home| {
            let stay = stay.clone();
            async move { home.groups.take_failed_offline(&stay).await }
        });
        let shut = shut.await?.into_iter().flatten().map(|group| GroupId(self.seats.lane(group).of.0));
        self.away.lock().expect("no panic while held").extend(shut);
        self.start_groups(state).await;
        self.seats.run_on_all(|home| async move { home.renew_disks() }).await?;
        let open = self.open_groups().await?;
        let mut away = self.away.lock().expect("no panic while held");
        let is_open = |lane: &Lane| open.contains(&lane.group);
        away.retain(|group| !self.seats.lanes(LaneKey(group.0)).iter().all(is_open));
        Ok(())
    }

    /// What a call comes to that a disk may keep waiting; `None` where it does so for too long: no other change is made meanwhile.
    async fn in_time<T: Send + 'static>(&self, call: impl Fn() -> T + Clone + Send + 'static) -> Option<T> {
        let over = async {
            let _ = self.seats.run_surely(|home| async move { home.rest(OPENING_TIME_MAX).await }).await;
            None
        };
        futures_lite::future::or(async { Some(run_blocking(call).await) }, over).await
    }

    /// Opens the disk at `path`. One that does not answer is closed when it does.
    pub async fn open_in_time<T: Send + 'static>(
        &self,
        path: &Path,
        open: impl Fn() -> Result<T, OpenError> + Clone + Send + 'static,
    ) -> Result<T, OpenError> {
        let silent = || OpenError::Io { path: path.to_owned(), source: io::Error::other(SILENT) };
        self.in_time(open).await.unwrap_or_else(|| Err(silent()))
    }

    /// Opens a disk that this node may be about to close.
    pub async fn once_closed<T: Send + 'static>(
        &self,
        path: &Path,
        open: impl Fn() -> Result<T, OpenError> + Clone + Send + 'static,
    ) -> Result<T, OpenError> {
        let until = Instant::now() + CLOSING;
        loop {
            match self.open_in_time(path, open.clone()).await {
                Err(OpenError::InUse { .. }) if Instant::now() < until => {
                    let _ = self.seats.run(|home| async move { home.rest(CLOSING / 100).await }).await;
                }
                opened => return opened,
            }
        }
    }

    /// Opens a device that is known and not in use, and takes it into the pool.
    async fn take_back(&self, device: &ashlar_state::Device) -> Result<(), Reason> {
        let id = device.id;
        let (roads, path) = (Arc::clone(&self.roads), PathBuf::from(&device.path));
        let at = path.clone();
        let opened = self.once_closed(&path, move || roads.open(&at)).await;
        let opened = opened.map_err(|error| Reason::new(super::kind_of(&error), error.to_string()))?;
        self.roads.note(id, &opened);
        let lent = opened.clone();
        let failed = device.state == DeviceState::Failed;
        let unreachable = self.close_unreachable().await?;
        let open = self.open_groups().await?;
        if unreachable.iter().any(|lane| open.contains(lane)) {
            // The device's chunks of that lane would be taken for obsolete.
            return Err(Reason::new(
                ApiErrorKind::Unavailable,
                "a group that uses the device could not be closed",
            )
            .hint("try again"));
        }
        let reopen = move |home: Rc<Home>| async move { home.reopen(opened, id, failed, &open).await };
        let reopened = self.seats.run(reopen).await?;
        if reopened.is_ok() {
            self.lend(id, lent).await;
        }
        let mut faults = self.faults.lock().expect("no panic while held");
        match reopened {
            Ok(()) => {
                faults.remove(&id);
                Ok(())
            }
            Err(why) => {
                faults.insert(id, why.clone());
                Err(Reason::new(ApiErrorKind::Conflict, why)
                    .hint("no data was lost; restart the node to search for the device again"))
            }
        }
    }

    /// Why `operation` did not do what it says it has: it was to empty a device, and that holds something.
    pub async fn not_drained(&self, state: &State, operation: u64) -> Option<String> {
        let device = state.operations().get(&operation)?.kind.drained_device()?;
        let check = move |home: Rc<Home>| async move { home.check_drained(device) };
        self.seats.run(check).await.unwrap_or_else(|reason| Err(reason.cause)).err()
    }

    /// The groups with something on `device`.
    async fn groups_on<'a>(&self, state: &'a State, device: Uuid) -> Result<Vec<&'a Group>, Reason> {
        let on = move |home: Rc<Home>| async move { home.groups.pool().lanes_on(device) };
        let on = self.seats.run(on).await?;
        let is_on = |group: &&Group| group.lanes().any(|lane| on.contains(&LaneKey(lane.0)));
        Ok(state.groups().values().filter(is_on).collect())
    }

    /// A volume came or went, perhaps with its group.
    async fn settle_place(&self, group: LaneKey) {
        // One that is only closed is opened again where its volumes are served.
        if self.seats.reactors().len() == 1 || self.away().contains(&GroupId(group.0)) {
            return;
        }
        let is_open = |home: Rc<Home>, lane: Lane| async move { (lane, home.groups.is_open(lane.group)) };
        for (lane, is_open) in self.seats.run_in_lanes(group, is_open).await.unwrap_or_default() {
            if !is_open {
                self.seats.forget(lane.group);
            }
        }
        self.seats.tell().await;
    }

    /// Makes all that was completed durable, and closes the devices.
    pub fn stop(&self) {
        let closed = self.seats.run_on_all(|home| async move { home.groups.close().await });
        let _ = futures_lite::future::block_on(closed);
    }
}
