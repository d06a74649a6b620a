//! The node's log-structured storage.
//!
//! Every data reactor has an engine with some of the node's lanes, and the last one also owns the
//! devices. Everything else runs on the control reactor and calls the engines through `dispatch`.
//! [`NodeStorage`] wires these components together and implements [`Storage`], which documents when each
//! method is called.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `ownership` | the devices and groups that this node is responsible for |
//! | `placement`, `dispatch` | the reactor of each lane, and calls to it |
//! | `devices` | adding, opening, losing and reopening devices |
//! | `inventory` | whether the pool lists every chunk |
//! | `lanes` | opening and closing the lanes of a group, on its owner |
//! | `replicas` | deleting the replicas that this node no longer stores |
//! | `recorder` | the copies of the control state on the devices |
//! | `describer` | the descriptions of the groups on the devices |
//! | `audit` | comparing the stored data with a state that was recovered |
//! | `volumes`, `lane_limit` | creating, opening, growing and deleting volumes |
//! | `reservations` | the space of thick volumes across a restart |
//! | `snapshots`, `multi_lane`, `diff` | snapshots, restores and changed-block queries |
//! | `transfer` | reads of snapshots and writes of imports |
//! | `clones` | flattening clones, and deleting unused bases |
//! | `operations` | drains, rebuilds, checks and optimizations |
//! | `monitor` | polling for device failures |
//! | `healing` | polling for replicas to rebuild, stores to give up and usage to report |
//! | `report`, `findings`, `free_space`, `counters` | status and metrics |

mod audit;
mod clones;
mod corruption;
mod counters;
mod describer;
mod devices;
mod diff;
mod dispatch;
mod error;
mod findings;
mod free_space;
mod healing;
mod inventory;
mod lane_limit;
mod lanes;
mod monitor;
mod multi_lane;
mod operations;
mod placement;
mod recorder;
mod replicas;
mod report;
mod reservations;
mod snapshots;
mod transfer;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::service::{
    CheckedGroup, ControlHandle, DeviceFault, DeviceSurvey, Diff, DiffQuery, DiskContents, DiskSurvey,
    FoundCopy, Live, LiveStorage, LocalBoxFuture, LogClone, LogVolume, PoolSpace, Scope, SnapshotSpace,
    Storage, Transfers,
};
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::RebuildBudget;
use ashlar_env::join::join;
use ashlar_env::units::VolumeId as EngineVolumeId;
use ashlar_env::{ReactorId, Spawn};
use ashlar_state::{
    DeviceClass, Group, GroupId, NewDevice, NewVolume, OperationKind, Policy, Reason, State, Volume, VolumeId,
};
use uuid::Uuid;

use super::disks::Disks;
use super::storage::clones::CloneMonitor;
use super::storage::devices::{Devices, MissingDevices};
use super::storage::dispatch::Dispatcher;
use super::storage::free_space::FreeSpace;
use super::storage::healing::ReplicaMonitor;
use super::storage::inventory::PoolInventory;
use super::storage::lane_limit::LaneLimit;
use super::storage::monitor::DeviceMonitor;
use super::storage::operations::{Checker, Drainer, Optimizer, Rebuilder};
use super::storage::recorder::Recorder;
use super::storage::replicas::StoredReplicas;
use super::storage::snapshots::Snapshots;
use super::storage::transfer::LaneTransfers;
use super::storage::volumes::LogVolumes;
pub(crate) use crate::control::storage::lanes::{CloseMode, GroupLanes, Status};
use crate::counters::EngineCounters;
use crate::data::engine::{EngineSetup, SharedInventory};
use crate::data::{Part, Reactors, VolumeSpec};
use crate::platform::Platform;
use crate::settings::{Planted, Settings};

/// The node's devices and the groups on them. Lives on the control reactor.
pub(crate) struct NodeStorage<P: Platform> {
    env: P::Env,
    control: ControlHandle,
    disks: Rc<Disks<P>>,
    engine_setup: EngineSetup,
    dispatcher: Rc<Dispatcher>,
    missing_devices: MissingDevices,
    devices: Rc<Devices<P>>,
    device_timeout: Duration,
    /// How long a missing device is awaited. `None` if only an operator may decide that.
    grace: Option<Duration>,
    recorder: Rc<Recorder<P>>,
    /// The paths of the devices in the configuration at startup.
    configured: Vec<String>,
    inventory: Rc<PoolInventory>,
    lanes: Rc<GroupLanes<P>>,
    replicas: Rc<StoredReplicas>,
    volumes: LogVolumes,
    lane_limit: LaneLimit,
    snapshots: Snapshots<P>,
    transfers: LaneTransfers<P>,
    drainer: Rc<Drainer<P>>,
    rebuilder: Rc<Rebuilder<P>>,
    checker: Rc<Checker<P>>,
    free_space: Rc<FreeSpace<P>>,
    counters: Arc<EngineCounters>,
    planted: Planted,
}

impl<P: Platform> NodeStorage<P> {
    /// Creates the storage without devices. Each of `reactors` needs an engine before [`Self::start`].
    pub fn new(
        platform: Rc<P>,
        disks: Rc<Disks<P>>,
        reactors: Reactors,
        control: ControlHandle,
        settings: &Settings,
    ) -> Rc<Self> {
        let env = platform.env().clone();
        let dispatcher = Rc::new(Dispatcher::new(reactors));
        let missing = MissingDevices::default();
        let inventory = SharedInventory::default();
        let budget =
            RebuildBudget::new(settings.config.repair.bandwidth.map_or(0, ashlar_config::Bytes::get));
        let engine_setup = EngineSetup::new(
            dispatcher.reactors().clone(),
            dispatcher.device_reactor(),
            dispatcher.directory().clone(),
            settings,
            control.clone(),
            inventory.clone(),
            budget.clone(),
        );
        let recorder = Rc::new(Recorder::new(env.clone(), dispatcher.clone(), control.clone()));
        let inventory = Rc::new(PoolInventory::new(dispatcher.clone(), control.clone(), inventory));
        let lanes = Rc::new(GroupLanes::new(
            dispatcher.clone(),
            recorder.clone(),
            control.clone(),
            inventory.clone(),
        ));
        let devices = Devices::new(
            dispatcher.clone(),
            disks.clone(),
            inventory.clone(),
            lanes.clone(),
            recorder.clone(),
            control.clone(),
            missing.clone(),
        );
        let warn_below_percent = settings.config.space.warn_below_percent;
        let free_space = FreeSpace::new(env.clone(), dispatcher.clone(), control.clone(), warn_below_percent);
        Rc::new(Self {
            replicas: Rc::new(StoredReplicas::new(
                dispatcher.clone(),
                inventory.clone(),
                control.clone(),
                settings.planted,
            )),
            volumes: LogVolumes::new(dispatcher.clone(), settings.planted),
            lane_limit: LaneLimit::new(dispatcher.clone(), missing.clone()),
            snapshots: Snapshots::new(env.clone(), dispatcher.clone(), control.clone()),
            transfers: LaneTransfers::new(env.clone(), dispatcher.clone(), control.clone()),
            drainer: Rc::new(Drainer::new(env.clone(), dispatcher.clone(), control.clone())),
            rebuilder: Rc::new(Rebuilder::new(env.clone(), dispatcher.clone(), control.clone(), budget)),
            checker: Rc::new(Checker::new(env.clone(), dispatcher.clone(), control.clone())),
            free_space: Rc::new(free_space),
            counters: Arc::default(),
            grace: settings.config.repair.automatic.then_some(settings.config.repair.grace),
            planted: settings.planted,
            missing_devices: missing,
            env,
            control,
            disks,
            engine_setup,
            dispatcher,
            devices: Rc::new(devices),
            device_timeout: settings.config.repair.device_timeout,
            recorder,
            configured: settings
                .config
                .devices
                .iter()
                .map(|it| it.path().to_string_lossy().into_owned())
                .collect(),
            inventory,
            lanes,
        })
    }

    /// Changes the bandwidth of rebuilds; 0 is unlimited.
    pub fn set_rebuild_bandwidth(&self, bytes_per_second: u64) {
        self.rebuilder.set_bandwidth(bytes_per_second);
    }

    /// Returns the parameters for the engine of each data reactor.
    pub fn engine_setup(&self) -> EngineSetup {
        self.engine_setup.clone()
    }

    /// Returns the reactor that has the pool, and drives the NVMe controllers of pass-through volumes.
    pub fn device_reactor(&self) -> ReactorId {
        self.dispatcher.device_reactor()
    }

    /// Returns the lanes of the node's groups.
    pub fn lanes(&self) -> &GroupLanes<P> {
        &self.lanes
    }

    /// Starts the monitors and opens the devices of `state`. Groups can then use the pool.
    ///
    /// A device that cannot be opened is reported as a fault, and the others are used. One that is ahead of `state`
    /// is used only with `drop_newer`.
    pub async fn start(&self, state: &State, drop_newer: bool) {
        let env = &self.env;
        let dispatcher = &self.dispatcher;
        let monitor = DeviceMonitor::new(
            env.clone(),
            dispatcher.clone(),
            self.control.clone(),
            self.free_space.clone(),
            self.rebuilder.clone(),
        );
        env.spawn(monitor.run());
        env.spawn(self.disks.clone().sample_hardware(self.control.clone()));
        let devices = self.devices.clone();
        let clock = env.clone();
        let timeout = self.device_timeout;
        env.spawn(async move { devices.watch_hangs(&clock, timeout).await });
        let lanes = self.lanes.clone();
        let rebuilder = self.rebuilder.clone();
        env.spawn(
            ReplicaMonitor::new(env.clone(), dispatcher.clone(), self.control.clone(), lanes, rebuilder)
                .run(),
        );
        let clones =
            CloneMonitor::<P>::new(env.clone(), dispatcher.clone(), self.control.clone(), self.planted);
        env.spawn(clones.clone().release_ancestors());
        env.spawn(clones.run());
        env.spawn(counters::sample::<P>(env.clone(), dispatcher.clone(), self.counters()));
        env.spawn(corruption::watch::<P>(env.clone(), dispatcher.clone(), self.control.clone()));
        self.recorder.start_describing();
        reservations::restore(dispatcher, state).await;
        self.devices.open_all(state, drop_newer).await;
        // Abandoned devices may have been forgotten.
        let state = &self.control.state();
        self.devices.enable_failed_if_needed(state).await;
        self.inventory.update(state).await;
        env.spawn(audit::audit_pool::<P>(
            env.clone(),
            dispatcher.clone(),
            self.inventory.clone(),
            self.replicas.clone(),
            self.control.clone(),
        ));
        env.spawn(audit::list_found_groups(env.clone(), self.control.clone()));
        env.spawn(audit::check_cuts::<P>(env.clone(), dispatcher.clone(), self.control.clone(), self.grace));
        // The recovery of a group may need the space.
        self.replicas.sweep(&BTreeSet::new()).await;
        env.spawn(self.replicas.clone().run_sweeps(env.clone()));
        env.spawn(self.free_space.clone().watch_cluster());
        env.spawn(Optimizer::<P>::new(env.clone(), dispatcher.clone(), self.control.clone()).run());
    }

    /// Resumes the operations of `state` that this node performs.
    pub fn resume_operations(&self, state: &State) {
        for operation in state.local_operations() {
            match operation.kind {
                OperationKind::DrainDevice { device, .. } => self.drainer.start(device, operation.id),
                OperationKind::RebuildReplicas {} => _ = self.rebuilder.resume(),
                OperationKind::CheckGroups { .. } => self.checker.fail_interrupted(operation.id),
                // The runners of the other kinds watch the state.
                _ => {}
            }
        }
    }

    /// Lets a delayed rebuild start, because a node or a device has returned.
    pub fn retry_rebuild(&self) {
        self.rebuilder.reset_delays(|_| true);
    }

    /// Lets the delayed rebuilds of `lanes` start, because their stores may have changed.
    pub fn retry_rebuild_of(&self, lanes: &BTreeSet<LaneKey>) {
        self.rebuilder.reset_delays(|key| lanes.contains(&key));
    }

    /// Counts the lanes of `group` that this node may store since its latest reassignment.
    pub fn count_replicas(&self, group: &Group) {
        self.lane_limit.add_replicas(group.policy.lanes.into());
    }

    /// Checkpoints and closes all lanes, and then closes all devices at the same time.
    pub async fn stop(&self) {
        let _ = self.dispatcher.on_all(async |engine| engine.lanes().close().await).await;
        let close = |id| self.dispatcher.on_engine(id, async |engine| engine.devices().close_all().await);
        join(self.dispatcher.reactors().ids().map(close)).await;
    }

    /// Serves a log-structured volume on the reactors of its lanes, and returns its parts in order. A volume
    /// whose stored size differs is resized, unless its group is unconfirmed.
    ///
    /// # Errors
    /// The cause, for the operator.
    pub async fn open_volume(&self, state: &State, volume: &Volume) -> Result<Vec<Part>, String> {
        let group = &state.catalog().groups()[&volume.group()];
        let may_resize = !group.is_unconfirmed && !self.lanes.is_size_outdated(volume, group);
        self.volumes.open(group.id, VolumeSpec::of(state, volume)?, may_resize).await
    }

    /// Grows a log-structured volume to `size_bytes`, if it is smaller.
    ///
    /// # Errors
    /// [`ashlar_state::ApiErrorKind::NoSpace`] if the volume is thick and the space cannot be reserved.
    pub async fn grow_volume(&self, group: GroupId, volume: VolumeId, size_bytes: u64) -> Result<(), Reason> {
        self.volumes.grow(group, EngineVolumeId(volume.0), size_bytes).await
    }

    /// Rejects a volume whose group would need more lanes than the devices have fences for. Must be called
    /// for every new volume.
    pub async fn check_lane_limit(&self, state: &State, new: &NewVolume) -> Result<(), Reason> {
        self.lane_limit.admit(state, new).await
    }

    /// Returns why `operation` must not be recorded as successful: it is a drain, and its device is not
    /// empty.
    pub async fn drain_failure(&self, state: &State, operation: u64) -> Option<String> {
        let device = state.operations().all().get(&operation)?.kind.drained_device()?;
        self.drainer.confirm_empty(device).await.err()
    }

    /// Returns the devices that could not be opened or were hot-removed.
    pub fn missing_devices(&self) -> BTreeSet<Uuid> {
        self.missing_devices.ids()
    }

    /// Returns true if a missing device cannot be opened yet, because it has I/O outstanding.
    pub fn is_device_hung(&self, device: Uuid) -> bool {
        self.devices.is_hung(device)
    }

    /// Marks a device as missing before [`Self::start`], which then does not open its path.
    pub fn skip_device(&self, device: Uuid, cause: DeviceFault) {
        self.missing_devices.insert(device, cause);
    }

    /// Replaces the reported fault of `device`, if it is still missing.
    pub fn explain_fault(&self, device: Uuid, cause: DeviceFault) {
        self.missing_devices.update_cause(device, cause);
    }

    /// Extends the file of an open `device` to `size_bytes_min` if it is smaller, and uses all of its size.
    pub async fn grow_device(&self, device: Uuid, size_bytes_min: u64) {
        self.devices.grow(device, size_bytes_min).await;
    }

    #[cfg(feature = "testing")]
    pub async fn scrub(&self, key: LaneKey) {
        let scrubbed = self.dispatcher.on_all(async move |engine| {
            if let Some(lane) = engine.lanes().lane(key) {
                lane.scrub(u64::MAX).await;
            }
        });
        let _ = scrubbed.await;
    }

    #[cfg(feature = "testing")]
    pub async fn sealed_bytes(&self, key: LaneKey, segment: ashlar_engine::ids::SegmentId) -> Option<u32> {
        let lengths =
            self.dispatcher.on_all(async move |engine| engine.lanes().lane(key)?.sealed_bytes(segment));
        lengths.await.ok()?.into_iter().flatten().next()
    }

    /// Returns the objects of the engine, or `None` if the node is stopping.
    #[cfg(feature = "testing")]
    pub async fn objects(&self) -> Option<crate::objects::Objects> {
        let lanes = self.dispatcher.on_all(async |engine| engine.lanes().reports().await).await.ok()?;
        let pool = self.dispatcher.on_pool(async |pool| {
            (pool.stored_lanes(), pool.devices().iter().map(|it| it.device()).collect::<Vec<_>>())
        });
        let (stored_lanes, devices) = pool.await.ok()?;
        Some(crate::objects::Objects {
            open_lanes: lanes.into_iter().flatten().collect(),
            stored_lanes,
            devices,
            ..Default::default()
        })
    }

    pub fn counters(&self) -> Arc<EngineCounters> {
        Arc::clone(&self.counters)
    }

    /// Adds the findings about devices and groups to `live`. Visits every lane.
    pub async fn add_findings(&self, state: &State, live: &mut Live) {
        live.findings.extend(self.recorder.findings(state));
        live.findings.extend(findings::collect(&self.dispatcher, state).await);
        live.findings.extend(self.devices.stall_findings(state).await);
        live.findings.extend(self.disks.hardware_findings(state));
    }

    /// Returns the status of the devices, the operations, and the volumes and groups in `scope`.
    ///
    /// With [`Scope::Objects`] the cost does not depend on the number of groups: the reclaimable bytes cover
    /// only the groups in scope, and the free space is that of the last poll.
    pub async fn report_of(&self, scope: &Scope) -> LiveStorage {
        let only = match scope {
            Scope::All | Scope::Summary => {
                // Space can run out between two polls, and the warning must not trail a failed write.
                let _ = self.free_space.measure().await;
                None
            }
            Scope::Objects { volumes, groups } => {
                let state = self.control.state();
                let group_of =
                    |id| Some(state.catalog().groups().get(&state.catalog().volumes().get(id)?.group())?.id);
                Some(volumes.iter().filter_map(group_of).chain(groups.iter().copied()).collect())
            }
        };
        let mut live = report::collect(&self.dispatcher, only.as_ref()).await;
        live.unavailable.extend(self.lanes.outages(only.as_ref()));
        self.rebuilder.report(&mut live);
        live.faults.extend(self.missing_devices.causes());
        live.backends = self.disks.backends();
        live.hardware = self.disks.hardware();
        let node = self.control.state().local_node();
        live.pools.extend(self.free_space.last().map(|pool| (node, pool)));
        if only.is_none() {
            let own: Vec<_> = self.control.state().local_devices().map(|device| device.class).collect();
            let classes = own.into_iter().chain([DeviceClass::FLASH, DeviceClass::ANY]).collect();
            live.classes
                .extend(self.free_space.for_copies(classes, 1).await.ok().map(|classes| (node, classes)));
        }
        live
    }
}

impl<P: Platform> Storage for NodeStorage<P> {
    fn await_recorded(&self, revision: u64) -> LocalBoxFuture<'_, bool> {
        Box::pin(self.recorder.await_local(revision))
    }

    fn record_state(&self) -> LocalBoxFuture<'_, bool> {
        Box::pin(self.recorder.flush())
    }

    fn find_state_copies<'a>(
        &'a self,
        state: &'a State,
    ) -> LocalBoxFuture<'a, (Vec<FoundCopy>, Vec<String>)> {
        Box::pin(self.devices.find_state_copies(state, &self.configured))
    }

    fn add_device<'a>(
        &'a self,
        after: &'a State,
        new: &'a mut NewDevice,
    ) -> LocalBoxFuture<'a, Result<(), Reason>> {
        Box::pin(async move {
            let id = new.id;
            if !self.control.state().devices().all().contains_key(&id) {
                return self.devices.add(after, new).await;
            }
            self.replicas.pause_for(id).await;
            self.devices
                .adopt(&after.devices().all()[&id], new)
                .await
                .inspect_err(|_| self.replicas.resume_after(id))
        })
    }

    fn inspect<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, DiskContents> {
        Box::pin(async move { self.devices.inspect(path).await.unwrap_or(DiskContents::Unknown) })
    }

    fn survey_disk<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, (DiskSurvey, DiskContents)> {
        Box::pin(self.devices.survey_disk(path))
    }

    fn survey_device(&self, device: Uuid) -> LocalBoxFuture<'_, Result<DeviceSurvey, Reason>> {
        Box::pin(self.devices.survey(device, self.drainer.is_undrainable(device)))
    }

    fn use_device(&self, device: Uuid) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            self.replicas.resume_after(device);
            // If the device has already failed, the device monitor records that.
            let _ = self.devices.enable_writes(device).await;
        })
    }

    fn close_device(&self, device: Uuid) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            self.devices.close(device).await;
            self.drainer.forget(device);
            self.replicas.resume_after(device);
        })
    }

    fn reopen_device<'a>(&'a self, state: &'a State, device: Uuid) -> LocalBoxFuture<'a, Result<(), Reason>> {
        Box::pin(async move {
            let reopened = self.devices.reopen(state, device).await;
            self.replicas.request_sweep();
            reopened.inspect(|()| self.drainer.forget(device))
        })
    }

    fn lose_device<'a>(&'a self, state: &'a State, device: Uuid) -> LocalBoxFuture<'a, Result<(), Reason>> {
        Box::pin(self.devices.lose(state, device))
    }

    fn check_drain<'a>(&'a self, state: &'a State, device: Uuid) -> LocalBoxFuture<'a, Result<(), Reason>> {
        Box::pin(async move {
            let groups = self.devices.groups_on(state, device).await?;
            let node = state.local_node();
            let width = |it: &Group| it.layout.regular_count(node).max(it.shard_layout.regular_count(node));
            let own = state.devices().find(device)?.class;
            let used = state.catalog().store_classes(node).filter(|class| class.includes(own));
            let replicas =
                |class| groups.iter().filter(|it| it.class_on(node) == class).map(|it| width(it)).max();
            self.drainer
                .admit(device, used.map(|class| (class, replicas(class).unwrap_or(0).max(1))).collect())
                .await
        })
    }

    fn drain_device(&self, device: Uuid, operation: u64) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            // No owner moves the chunks that no longer belong on this node.
            self.replicas.request_sweep();
            self.rebuilder.reset_delays(|_| true);
            self.drainer.start(device, operation);
        })
    }

    fn rebuild_replicas(&self, _operation: u64) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move { _ = self.rebuilder.resume() })
    }

    fn check_groups(&self, operation: u64, group: Option<GroupId>) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.checker.start(operation, group))
    }

    fn check_result(&self, operation: u64) -> LocalBoxFuture<'_, Option<Vec<CheckedGroup>>> {
        Box::pin(self.checker.findings(operation))
    }

    fn create_volume(&self, new: LogVolume) -> LocalBoxFuture<'_, Result<(), Reason>> {
        if !new.is_first {
            return Box::pin(self.volumes.create(new));
        }
        if new.is_lazy {
            return Box::pin(async move { self.volumes.check_lazy(&new).await });
        }
        // The lanes are closed again, so that the group is opened like any other once the volume is committed.
        Box::pin(async move {
            self.lanes.declare(new.group, new.epoch).await?;
            let created = self.volumes.create(new.clone()).await;
            let _ = self.lanes.close(new.group, CloseMode::Abandon).await;
            self.lanes.forget(new.group).await;
            created
        })
    }

    fn await_group(&self, group: GroupId, epoch: u64) -> LocalBoxFuture<'_, Result<(), Reason>> {
        Box::pin(self.lanes.wait_until_served(&self.env, group, epoch))
    }

    fn delete_replicas(&self, group: GroupId, lanes: u8) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.replicas.delete(group, lanes))
    }

    fn delete_volume(&self, group: GroupId, volume: VolumeId) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.lanes.retry_if_refused(group, self.volumes.delete(group, EngineVolumeId(volume.0))))
    }

    fn set_policy(&self, group: GroupId, policy: Policy) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.lanes.retry_if_refused(group, self.lanes.set_policy(group, policy)))
    }

    fn create_snapshot(&self, group: GroupId) -> LocalBoxFuture<'_, Result<u64, Reason>> {
        Box::pin(self.snapshots.create(group))
    }

    fn delete_snapshot(&self, group: GroupId, snapshot: u64) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.lanes.retry_if_refused(group, self.snapshots.delete(group, snapshot)))
    }

    fn persist_snapshot(&self, group: GroupId, snapshot: u64) -> LocalBoxFuture<'_, Result<(), Reason>> {
        Box::pin(self.snapshots.persist(group, snapshot))
    }

    fn prepare_restore(&self, group: GroupId, snapshot: u64) -> LocalBoxFuture<'_, Result<(), Reason>> {
        Box::pin(self.snapshots.prepare_restore(group, snapshot))
    }

    fn restore_snapshot(
        &self,
        group: GroupId,
        snapshot: u64,
        only: Option<VolumeId>,
    ) -> LocalBoxFuture<'_, Result<(), Reason>> {
        Box::pin(self.snapshots.restore(group, snapshot, only.map(|id| ashlar_env::units::VolumeId(id.0))))
    }

    fn clone_volume(&self, new: LogClone) -> LocalBoxFuture<'_, Result<(), Reason>> {
        Box::pin(self.volumes.create_clone(new))
    }

    fn diff(&self, query: DiffQuery) -> LocalBoxFuture<'_, Result<Diff, Reason>> {
        Box::pin(diff::query(&self.dispatcher, query))
    }

    fn transfers(&self) -> Option<&dyn Transfers> {
        Some(&self.transfers)
    }

    fn snapshot_space(
        &self,
        group: GroupId,
        snapshots: Vec<u64>,
    ) -> LocalBoxFuture<'_, BTreeMap<u64, SnapshotSpace>> {
        Box::pin(self.snapshots.space(group, snapshots.into_iter().collect()))
    }

    fn pool_space(&self, class: DeviceClass, devices: u8) -> LocalBoxFuture<'_, Option<PoolSpace>> {
        Box::pin(
            async move { self.free_space.for_copies([class].into(), devices).await.ok()?.remove(&class) },
        )
    }

    fn report(&self) -> LocalBoxFuture<'_, LiveStorage> {
        Box::pin(self.report_of(&Scope::All))
    }
}
