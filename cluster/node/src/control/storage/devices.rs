//! The life cycle of the node's devices: adding, opening, losing, reopening and closing them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{Finding, codes};
use ashlar_control::service::{
    ControlHandle, DeviceFault, DeviceFaultKind, DeviceSurvey, DiskContents, DiskSurvey, FoundCopy, Presence,
};
use ashlar_engine::format::store::Geometry;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::LaneError;
use ashlar_engine::store::{Attachment, OpenError};
use ashlar_env::join::join;
use ashlar_env::{Clock, ReactorId};
use ashlar_state::{
    Action, ApiErrorKind, Device, DeviceClass, DeviceFinding, DeviceState, ErrorEffect, Group, GroupId,
    History, NewDevice, NodeReport, Position, Reason, RecoveryAction, State,
};
use uuid::Uuid;

use super::dispatch::Dispatcher;
use super::inventory::PoolInventory;
use super::lanes::GroupLanes;
use super::placement::DevicePlacement;
use super::recorder::Recorder;
use crate::control::disks::{Disks, FoundDisk, POLL_INTERVAL, Wait};
use crate::data::Stopped;
use crate::data::engine::claim::DeviceClaim;
use crate::data::hangs::LOCAL_DATA_FACTOR;
use crate::data::interface::{AnyDisk, AttachedDisk, DynDevices};
use crate::ownership;
use crate::ownership::lane_keys;
use crate::platform::{OpenDisk, Platform, is_pci_path};

/// The number of polls, one per second, after which a device without progress is reported.
const STALL_POLLS: u64 = 3;

/// The fault of a device that was abandoned because it hung.
const HUNG: &str = "the disk stopped completing I/O";

/// The fault of a device whose disk has left while it was open.
pub(super) const GONE: &str = "the disk was hot-removed, or has died";

/// The fault of a device whose copy of the control state is not included in the current one.
const AHEAD: &str = "it has a newer control state than this cluster";

/// The devices that could not be opened or were hot-removed, each with the cause. Clones share state.
#[derive(Clone, Default)]
pub(super) struct MissingDevices(Rc<RefCell<BTreeMap<Uuid, DeviceFault>>>);

impl MissingDevices {
    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    pub fn contains(&self, device: Uuid) -> bool {
        self.0.borrow().contains_key(&device)
    }

    pub fn ids(&self) -> BTreeSet<Uuid> {
        self.0.borrow().keys().copied().collect()
    }

    pub fn causes(&self) -> BTreeMap<Uuid, DeviceFault> {
        self.0.borrow().clone()
    }

    pub fn insert(&self, device: Uuid, cause: DeviceFault) {
        self.0.borrow_mut().insert(device, cause);
    }

    /// Replaces the cause of a device that is still missing.
    pub fn update_cause(&self, device: Uuid, cause: DeviceFault) {
        if let Some(current) = self.0.borrow_mut().get_mut(&device) {
            *current = cause;
        }
    }

    fn remove(&self, device: Uuid) {
        self.0.borrow_mut().remove(&device);
    }
}

/// Moves devices into and out of the pool, and closes the groups that cannot do without one.
pub(super) struct Devices<P: Platform> {
    dispatcher: Rc<Dispatcher>,
    disks: Rc<Disks<P>>,
    inventory: Rc<PoolInventory>,
    lanes: Rc<GroupLanes<P>>,
    recorder: Rc<Recorder<P>>,
    control: ControlHandle,
    missing: MissingDevices,
    placement: RefCell<DevicePlacement>,
    /// The abandoned devices that have I/O outstanding, by driver.
    hung: RefCell<BTreeMap<ReactorId, BTreeSet<Uuid>>>,
    /// The devices whose chunks the pool lists. A device that is joining the pool is a member before that.
    listed: RefCell<BTreeSet<Uuid>>,
    /// The groups that each missing device had chunks of when it left the pool.
    last_groups: RefCell<BTreeMap<Uuid, BTreeSet<GroupId>>>,
    /// True if `--drop-newer` has applied to a device that was ahead of the state.
    has_overruled_device: Cell<bool>,
}

impl<P: Platform> Devices<P> {
    pub fn new(
        dispatcher: Rc<Dispatcher>,
        disks: Rc<Disks<P>>,
        inventory: Rc<PoolInventory>,
        lanes: Rc<GroupLanes<P>>,
        recorder: Rc<Recorder<P>>,
        control: ControlHandle,
        missing: MissingDevices,
    ) -> Self {
        let placement = RefCell::new(DevicePlacement::new(dispatcher.reactors().count()));
        Self {
            dispatcher,
            disks,
            inventory,
            lanes,
            recorder,
            control,
            missing,
            placement,
            hung: RefCell::default(),
            listed: RefCell::default(),
            last_groups: RefCell::default(),
            has_overruled_device: Cell::new(false),
        }
    }

    /// Abandons the devices that complete no I/O for `timeout`, until the data reactors stop. It waits for no intent,
    /// because that may be waiting for such a device.
    pub async fn watch_hangs(&self, clock: &impl Clock, timeout: Duration) {
        // A reactor that hangs must not keep the devices of the others from being watched.
        join(self.dispatcher.reactors().ids().map(|driver| self.watch_driver(driver, clock, timeout))).await;
    }

    async fn watch_driver(
        &self,
        driver: ReactorId,
        clock: &impl Clock,
        timeout: Duration,
    ) -> Result<(), Stopped> {
        loop {
            clock.sleep_until(P::next_poll(clock.now(), POLL_INTERVAL)).await;
            if !self.placement.borrow().has_driven(driver) {
                continue;
            }
            let polled = self.dispatcher.on_engine(driver, async |engine| {
                engine.devices().tick();
                (engine.devices().stalled_devices(), engine.devices().hung_devices())
            });
            let (stalled, hung) = polled.await?;
            self.hung.borrow_mut().insert(driver, hung);
            for (id, ticks) in stalled {
                let time = POLL_INTERVAL * ticks as u32;
                if time >= timeout * LOCAL_DATA_FACTOR
                    || (time >= timeout && !self.may_have_local_data(id).await?)
                {
                    tracing::error!(device = %id, "device has made no progress for {time:?}; failing its I/O");
                    self.hung.borrow_mut().entry(driver).or_default().insert(id);
                    self.dispatcher
                        .on_engine(driver, async move |engine| engine.devices().abandon(id))
                        .await?;
                }
            }
        }
    }

    /// Returns a finding for each device that is still in use, but makes no progress.
    pub async fn stall_findings(&self, state: &State) -> Vec<Finding> {
        let stalled = self.dispatcher.on_all(async |engine| engine.devices().stalled_devices()).await;
        let finding = |(id, polls): (Uuid, u64)| {
            let device = state
                .devices()
                .all()
                .get(&id)
                .filter(|_| polls >= STALL_POLLS && !self.missing.contains(id))?;
            let node = state.membership().node_name(device.node);
            let cause =
                format!("Device {} of node {node} has had I/O pending for at least {polls} s.", device.path);
            Some(Finding::new(&codes::devices::DEVICE_STALLED, id, cause))
        };
        stalled.unwrap_or_default().into_iter().flatten().filter_map(finding).collect()
    }

    /// Returns true if a device has data of a group that has no replica on another node, or is still being opened.
    async fn may_have_local_data(&self, id: Uuid) -> Result<bool, Stopped> {
        let lanes = self.dispatcher.on_pool(async move |pool| {
            let lanes = pool.chunks().lanes_on(id);
            pool.devices().iter().any(|store| store.device() == id).then_some(lanes)
        });
        let Some(lanes) = lanes.await? else { return Ok(true) };
        let state = self.control.state();
        let mut groups = lanes.iter().filter_map(|key| state.catalog().group_of_lane(GroupId(key.0)));
        Ok(groups.any(|(_, group)| !group.can_fail_over()))
    }

    /// Returns true if a device cannot be opened yet, because writes from before its hang may still take effect.
    pub fn is_hung(&self, id: Uuid) -> bool {
        self.hung.borrow().values().any(|hung| hung.contains(&id))
    }

    /// Opens the devices of `state` at startup, except those already marked missing. A device that cannot be
    /// opened becomes missing.
    ///
    /// With `drop_newer`, a device is used even if it is ahead of the state.
    pub async fn open_all(&self, state: &State, drop_newer: bool) {
        let devices: Vec<_> = ownership::devices(state).filter(|device| device.is_open()).collect();
        let attach = async |device: &&Device| {
            if self.missing.contains(device.id) {
                return None;
            }
            Some(match self.disks.open_device(&device.path, Wait::ForPredecessor).await {
                Ok(disk) => self.attach(device, &disk, Some(drop_newer)).await.map(|store| (disk, store)),
                Err(error) => Err(error.to_string().into()),
            })
        };
        // Reading the slot headers takes long. The devices join in order, because the first sets the pool's geometry.
        for (device, attached) in devices.iter().zip(join(devices.iter().map(attach)).await) {
            let added = match attached {
                // A failed device that is being drained is not in the state `Failed`.
                Some(Ok((disk, (store, position)))) => self
                    .join_pool(device.id, device.class, disk, store, device.failure.is_some(), position)
                    .await
                    .map_err(DeviceFault::from),
                Some(Err(cause)) => Err(cause),
                None => Ok(()),
            };
            if let Err(fault) = added {
                tracing::error!(path = device.path, "cannot open device: {}", fault.cause);
                self.missing.insert(device.id, fault);
            }
            if device.is_abandoned {
                let is_absent = self.missing.contains(device.id);
                self.report(
                    device.id,
                    if is_absent { DeviceFinding::Absent } else { DeviceFinding::Returned },
                )
                .await;
                if !self.control.state().devices().all().contains_key(&device.id) {
                    self.missing.remove(device.id);
                }
            }
        }
        // A device that was ahead may have groups that can be listed, so that the option must not delete them.
        if drop_newer && !self.has_overruled_device.get() {
            // The control plane logs a failure.
            let _ = self.control.submit(Action::Recovery(RecoveryAction::DropUnlisted)).await;
        }
        self.recorder.set_started();
    }

    /// Opens `disk` as `device`, which has returned, and adds it to the pool.
    async fn open_disk(
        &self,
        device: &Device,
        disk: P::OpenDisk,
        is_closed: bool,
    ) -> Result<(), DeviceFault> {
        let (attachment, position) = self.attach(device, &disk, None).await?;
        Ok(self.join_pool(device.id, device.class, disk, attachment, is_closed, position).await?)
    }

    /// Opens `disk` as `device` on its driver. At startup, `drop_newer` is present.
    async fn attach(
        &self,
        device: &Device,
        disk: &P::OpenDisk,
        drop_newer: Option<bool>,
    ) -> Result<(Attachment, Option<Position>), DeviceFault> {
        let id = device.id;
        let is_returning = drop_newer.is_none();
        let is_resized = is_resized(device, disk);
        self.disks.register(id, disk);
        let open = async |history: Option<History>| {
            let device = device.clone();
            let opened = self.on_driver(id, disk, async move |devices, disk| {
                devices.open(disk, &device, is_returning, is_resized, history.as_ref()).await
            });
            opened.await?
        };
        let mut opened =
            if device.is_ahead { None } else { open(Some(self.control.state().history().clone())).await? };
        if opened.is_none() {
            // Later changes must not let the state pass for the one that the device has seen.
            self.report(id, DeviceFinding::Ahead).await;
            if drop_newer == Some(true) {
                self.has_overruled_device.set(true);
                let overrule = RecoveryAction::OverruleDevices;
                if self.control.submit(Action::Recovery(overrule)).await.is_ok() {
                    opened = open(None).await?;
                }
            }
        }
        opened.ok_or_else(|| DeviceFault::new(DeviceFaultKind::Ahead, AHEAD))
    }

    /// Commits a `finding` about a device. The control plane logs a failure, and the next startup tries again.
    async fn report(&self, device: Uuid, finding: DeviceFinding) {
        let _ = self.control.submit(Action::Recovery(RecoveryAction::ReportDevice { device, finding })).await;
    }

    /// Lets failed devices take writes if there are otherwise fewer devices than replicas. The cause, such as
    /// a full file system, may be gone; if not, the next write fails the device again.
    pub async fn enable_failed_if_needed(&self, state: &State) {
        let node = state.local_node();
        let mut replicas = BTreeMap::new();
        for (_, group) in state.stored_groups() {
            let count = replicas.entry(group.class_on(node)).or_insert(1);
            *count = group.layout.regular_count(node).max(*count);
        }
        for (class, replicas) in replicas {
            let failed = ownership::devices(state)
                .filter(|it| it.state == DeviceState::Failed && class.includes(it.class));
            let failed: Vec<_> = failed.map(|device| device.id).collect();
            let enabled =
                self.dispatcher.on_pool(async move |pool| pool.enable_failed(&failed, class, replicas));
            for device in enabled.await.unwrap_or_default() {
                tracing::warn!(%device, "failed device is back in use because too few other devices remain");
            }
        }
    }

    /// Opens or creates the disk of `new`, and formats it. `after` is the state that includes the device.
    pub async fn add(&self, after: &State, new: &mut NewDevice) -> Result<(), Reason> {
        let class = self.class_for(new).await?;
        new.class = Some(class);
        let (disk, is_new_file) = self.disks.open_new_device(new).await?;
        let id = new.id;
        self.disks.register(id, &disk);
        let formatted = self.format(disk, id, class, new.force, after.clone()).await;
        if formatted.is_err() {
            self.placement.borrow_mut().remove(id);
            self.disks.unregister(id);
            if is_new_file {
                self.disks.remove_file(&new.path).await;
                // Whatever was written is gone with the file.
                return formatted.map(drop).map_err(|reason| reason.effect(ErrorEffect::None));
            }
        }
        new.secret_hash = Some(formatted?.secret_hash);
        Ok(())
    }

    /// Returns the class of the device `new`: the requested one, or that of the device which it replaces, or the detected one.
    async fn class_for(&self, new: &NewDevice) -> Result<DeviceClass, Reason> {
        let state = self.control.state();
        let replaced = new.replaces.and_then(|old| state.devices().all().get(&old)).map(|old| old.class);
        let class = match (new.class, replaced) {
            (Some(class), _) => class,
            (None, None) => self.disks.detect_class(&new.path).await?,
            (None, Some(old))
                if DeviceClass::FLASH.includes(old)
                    && self.disks.detect_class(&new.path).await? == DeviceClass::HDD =>
            {
                let cause =
                    format!("{} is a hard disk, but the device that it replaces is of class {old}", new.path);
                return Err(Reason::new(ApiErrorKind::Conflict, cause)
                    .hint(format!("choose another disk; to store the groups of class {old} on this one anyway, add --class {old}")));
            }
            (None, Some(old)) => old,
        };
        // The control state would otherwise refuse the device only after the disk has been formatted.
        state.devices().check_class(class, None).map(|()| class)
    }

    /// Opens the disk of `new`, which is `device` of another node, with its chunks. It takes no new ones yet.
    pub async fn adopt(&self, device: &Device, new: &mut NewDevice) -> Result<(), Reason> {
        new.size_bytes = None;
        let (disk, _) = self.disks.open_new_device(new).await?;
        self.open_disk(device, disk, true).await.map_err(|DeviceFault { cause, .. }| {
            self.placement.borrow_mut().remove(device.id);
            self.disks.unregister(device.id);
            Reason::new(ApiErrorKind::Conflict, cause)
        })
    }

    async fn format(
        &self,
        disk: P::OpenDisk,
        id: Uuid,
        class: DeviceClass,
        force: bool,
        after: State,
    ) -> Result<DeviceClaim, Reason> {
        let failed = |cause| Reason::new(ApiErrorKind::Failed, cause);
        // A small device must not lower the node's limit on lanes.
        let fences_min = self.dispatcher.on_pool(async |pool| pool.fences_max()).await?;
        let formatted = self.on_driver(id, &disk, async move |devices, disk| {
            devices.format(disk, id, force, fences_min, &after).await
        });
        let (attachment, claim) = formatted.await.map_err(failed)??;
        // A restart would not find its chunks before `after` is committed.
        let joined = self.join_pool(id, class, disk, attachment, true, None).await;
        joined.map_err(|cause| {
            failed(format!("the disk was formatted, but {cause}")).effect(ErrorEffect::Partial)
        })?;
        Ok(claim)
    }

    /// Lets a device take new chunks. Returns false if it has failed since it was opened.
    pub async fn enable_writes(&self, id: Uuid) -> Result<bool, Stopped> {
        self.dispatcher.on_pool(async move |pool| pool.enable_writes(id)).await
    }

    /// Closes a device whose contents are no longer needed.
    pub async fn close(&self, id: Uuid) {
        let _ = self.detach(id).await;
        self.missing.remove(id);
        self.last_groups.borrow_mut().remove(&id);
        self.placement.borrow_mut().remove(id);
        self.disks.unregister(id);
        self.inventory.update(&self.control.state()).await;
    }

    /// Continues without a hot-removed device. Replicated groups stay online if their other replicas suffice.
    pub async fn lose(&self, state: &State, id: Uuid) -> Result<(), Reason> {
        // Both the monitor and a command may report the removal.
        if self.missing.contains(id) {
            return Ok(());
        }
        let fault = match self.is_hung(id) {
            true => DeviceFault::new(DeviceFaultKind::Hung, HUNG),
            false => DeviceFault::new(DeviceFaultKind::Missing, GONE),
        };
        self.inventory.invalidate();
        self.lanes.wait_for_recoveries().await;
        let groups = self.groups_on(state, id).await?;
        self.last_groups.borrow_mut().insert(id, groups.iter().map(|group| group.id).collect());
        for group in groups {
            if group.policy.replicas == 1 && group.owner == state.local_node() {
                self.dispatcher.abandon(group.id).await;
            }
        }
        self.detach(id).await?;
        self.disks.unregister(id);
        tracing::error!(device = %id, "device is offline: {}", fault.cause);
        self.missing.insert(id, fault);
        Ok(())
    }

    /// Brings a missing or previously failed device back into use.
    pub async fn reopen(&self, state: &State, id: Uuid) -> Result<(), Reason> {
        let device = &state.devices().all()[&id];
        if self.missing.contains(id) {
            self.rejoin(device).await?;
            self.close_corrupt().await?;
        } else if device.state == DeviceState::Draining {
            // Reopening would close the device while it still holds data that has not been moved.
            return Err(Reason::new(ApiErrorKind::Conflict, "it is being drained")
                .hint("add it again after the drain; `ashlar operation list` shows the progress"));
        } else if device.state != DeviceState::Failed && !self.enable_writes(id).await? {
            // Only closing and reopening a store clears its failure. Closing a deleted file would destroy its data.
            if self.disks.is_other_file(device).await {
                return Err(Reason::new(
                    ApiErrorKind::Conflict,
                    "its file was deleted, moved or replaced, so it stays open",
                )
                .hint("move its data to another disk with `ashlar device replace`"));
            }
            self.lose(state, id).await?;
            self.rejoin(device).await?;
        }
        self.inventory.update(state).await;
        Ok(())
    }

    /// Closes the groups that have found corrupt data, so that they are opened again. A device that has returned may have
    /// an intact replica.
    async fn close_corrupt(&self) -> Result<(), Stopped> {
        let lanes = self.dispatcher.on_all(async |engine| {
            let failure = |key: &LaneKey| engine.lanes().lane(*key)?.failure();
            let lanes = engine.lanes().open_lanes().into_iter();
            lanes.filter(|key| matches!(failure(key), Some(LaneError::Corrupt(_)))).collect::<Vec<_>>()
        });
        for key in lanes.await?.concat() {
            let group = self.dispatcher.placement().lane(key).group;
            self.dispatcher.abandon(group).await;
        }
        Ok(())
    }

    /// Opens a missing device and adds it to the pool.
    async fn rejoin(&self, device: &Device) -> Result<(), Reason> {
        let id = device.id;
        let has_failed = device.state == DeviceState::Failed;
        if self.is_hung(id) {
            return Err(Reason::new(ApiErrorKind::Unavailable, HUNG));
        }
        let disk = self.disks.open_device(&device.path, Wait::ForClose).await?;
        if let Err(fault) = self.open_disk(device, disk, has_failed).await {
            self.missing.insert(id, fault.clone());
            return Err(Reason::new(ApiErrorKind::Conflict, fault.cause)
                .hint("check that this is the right disk, and see `ashlar status`"));
        }
        self.missing.remove(id);
        self.last_groups.borrow_mut().remove(&id);
        Ok(())
    }

    /// Extends the file of an open device to `size_bytes_min` if it is smaller, and uses all of its size.
    /// Does nothing if the device is not in the pool: extending a truncated file would hide the loss.
    pub async fn grow(&self, id: Uuid, size_bytes_min: u64) {
        let grown = self.dispatcher.on_pool(async move |pool| pool.grow(id, size_bytes_min).await);
        if let Ok(Some(size_bytes)) = grown.await
            && self
                .control
                .state()
                .devices()
                .all()
                .get(&id)
                .is_some_and(|device| device.size_bytes < size_bytes)
        {
            // The control plane logs the outcome. After an error the device monitor tries again.
            let _ =
                self.control.submit(Action::Report(NodeReport::GrowDevice { device: id, size_bytes })).await;
        }
    }

    /// Reads the superblock of the disk at `path`. Returns `None` if it is unreadable.
    pub async fn inspect(&self, path: &str) -> Option<DiskContents> {
        let path = self.disks.normalize_path(path).ok()?;
        if !is_pci_path(&path) {
            return self.disks.contents_of(&self.control.state(), &path).await;
        }
        self.read_controller(&mut DiskSurvey { path, ..DiskSurvey::default() }).await
    }

    /// Implements [`Storage::survey_disk`](ashlar_control::service::Storage::survey_disk).
    pub async fn survey_disk(&self, path: &str) -> (DiskSurvey, DiskContents) {
        let mut survey = self.disks.survey(path).await;
        let contents = match is_pci_path(&survey.path) {
            true => self.read_controller(&mut survey).await,
            false => self.inspect(path).await,
        };
        (survey, contents.unwrap_or(DiskContents::Unknown))
    }

    /// Reads the superblock of an NVMe controller, which takes attaching the controller to a reactor. Adds its size and
    /// identity to `survey`.
    async fn read_controller(&self, survey: &mut DiskSurvey) -> Option<DiskContents> {
        let disk = self.disks.open_device(&survey.path, Wait::ForClose).await.ok()?;
        survey.size_bytes = Some(disk.info().size_bytes);
        survey.identity = disk.identity().await;
        let reactor = self.dispatcher.device_reactor();
        let read = self
            .dispatcher
            .on_engine(reactor, async move |engine| engine.devices().read_claim(AnyDisk::new(disk)).await);
        match read.await.ok()?? {
            Ok(claim) if claim.is_imitation_in(&self.control.state()) => Some(DiskContents::Other),
            Ok(claim) => Some(DiskContents::Device {
                device: claim.id,
                path: survey.path.clone(),
                identity: survey.identity.clone(),
            }),
            Err(OpenError::NotFormatted | OpenError::Foreign) => Some(DiskContents::Other),
            Err(_) => None,
        }
    }

    /// Implements [`Storage::survey_device`](ashlar_control::service::Storage::survey_device).
    pub async fn survey(&self, id: Uuid, is_undrainable: bool) -> Result<DeviceSurvey, Reason> {
        let state = self.control.state();
        let device = state.devices().find(id)?;
        let was_listed = self.listed.borrow().contains(&id);
        let groups = self.groups_on(&state, id).await?.iter().map(|group| group.id).collect();
        // After the listing, which is incomplete if the device has left the pool meanwhile.
        let status = self.dispatcher.on_pool(async move |pool| {
            pool.devices().iter().find(|store| store.device() == id).map(|store| store.status())
        });
        let status = status.await?;
        let groups = match was_listed && status.is_some() {
            true => Some(groups),
            false => self.last_groups.borrow().get(&id).cloned(),
        };
        let presence = match status.as_ref().map(|status| status.is_gone) {
            Some(false) if !self.disks.is_unplugged(device).await => Presence::Present,
            None if self.missing.contains(id) => Presence::Missing,
            _ => Presence::Unplugged,
        };
        Ok(DeviceSurvey {
            presence,
            groups,
            is_undrainable,
            failure: status.and_then(|status| status.failure),
        })
    }

    /// Returns the groups that have chunks on a device.
    pub async fn groups_on<'a>(&self, state: &'a State, id: Uuid) -> Result<Vec<&'a Group>, Stopped> {
        let lanes = self.dispatcher.on_pool(async move |pool| pool.chunks().lanes_on(id)).await?;
        let groups = state.stored_groups().map(|(_, group)| group);
        Ok(groups.filter(|group| lane_keys(group).any(|key| lanes.contains(&key))).collect())
    }

    /// Attaches `disk` to the reactor that is to drive device `id`, and runs `task` there. If that reactor cannot take
    /// the disk, the pool's does.
    async fn on_driver<T: Send + 'static>(
        &self,
        id: Uuid,
        disk: &P::OpenDisk,
        task: impl AsyncFnOnce(&dyn DynDevices, AttachedDisk) -> T + Clone + Send + 'static,
    ) -> Result<T, String> {
        let pool_reactor = self.dispatcher.device_reactor();
        // The controller's other namespaces may be pass-through volumes, which run on the pool's reactor.
        let mut required = disk.shares_controller().then_some(pool_reactor);
        loop {
            let driver = self.placement.borrow_mut().place(id, required);
            let disk = disk.clone();
            let task = task.clone();
            let outcome =
                self.dispatcher.on_engine(driver, async move |engine| -> std::io::Result<Option<T>> {
                    let devices = engine.devices();
                    if devices.hung_devices().contains(&id) {
                        return Ok(None);
                    }
                    Ok(Some(task(devices, devices.attach(AnyDisk::new(disk), id)?).await))
                });
            match outcome.await? {
                Ok(output) => {
                    return output.ok_or_else(|| "the disk has not completed its outstanding I/O yet".into());
                }
                Err(error) if driver == pool_reactor => return Err(error.to_string()),
                Err(error) => tracing::warn!(reactor = driver.0, "reactor cannot drive a device: {error}"),
            }
            required = Some(pool_reactor);
        }
    }

    /// Adds a device that its driver has opened to the pool, and lets the other reactors read its `disk`.
    async fn join_pool(
        &self,
        id: Uuid,
        class: DeviceClass,
        disk: P::OpenDisk,
        opened: Attachment,
        is_closed: bool,
        position: Option<Position>,
    ) -> Result<(), String> {
        let control = self.control.clone();
        let added = self.dispatcher.on_pool(async move |pool| {
            // The class may have changed while the device was being opened.
            pool.add(opened, id, class, is_closed).await.map(|()| pool.follow_classes(&control.state()))
        });
        if let Err(cause) = added.await? {
            self.release(id).await;
            return Err(cause);
        }
        self.listed.borrow_mut().insert(id);
        self.recorder.attach(id, self.placement.borrow_mut().place(id, None), position);
        let _ = self
            .dispatcher
            .on_all(async move |engine| engine.devices().add_read_handle(id, AnyDisk::new(disk)))
            .await;
        Ok(())
    }

    /// Drops all reactors' references to a device, which releases its disk.
    async fn detach(&self, id: Uuid) -> Result<(), Stopped> {
        self.listed.borrow_mut().remove(&id);
        self.recorder.detach(id);
        self.release(id).await;
        self.dispatcher.on_pool(async move |pool| pool.remove(id).await).await
    }

    async fn release(&self, id: Uuid) {
        let _ = self.dispatcher.on_all(async move |engine| engine.devices().release(id)).await;
    }

    /// Implements [`Storage::find_state_copies`](ashlar_control::service::Storage::find_state_copies). `configured` are
    /// the paths of the configuration.
    pub async fn find_state_copies(
        &self,
        state: &State,
        configured: &[String],
    ) -> (Vec<FoundCopy>, Vec<String>) {
        let (disks, mut problems) = self.disks.find_devices(state, configured).await;
        let mut copies = Vec::new();
        for FoundDisk { path, is_configured, recorded } in disks {
            let read = async {
                let disk =
                    self.disks.open_device(&path, Wait::ForPredecessor).await.map_err(|it| it.to_string())?;
                let reactor = self.dispatcher.device_reactor();
                let device = recorded.and_then(|id| state.devices().all().get(&id));
                let may_be_resized = device.is_none_or(|device| is_resized(device, &disk));
                let read = self.dispatcher.on_engine(reactor, async move |it| {
                    it.devices().read_state_area(AnyDisk::new(disk)).await
                });
                match read.await?? {
                    stored if stored.lacks_first_superblock && may_be_resized => {
                        Err(OpenError::UnprovenSuperblock.to_string())
                    }
                    stored => Ok(stored),
                }
            };
            match read.await {
                Ok(ashlar_engine::store::StoredState { superblock, payloads, is_cut_short, .. }) => {
                    let claim = DeviceClaim::of(&superblock);
                    if claim.is_imitation_in(state) {
                        problems.push(format!("{path} was passed over: {}", claim.describe_imitation()));
                        continue;
                    }
                    let is_identified = is_configured || recorded == Some(claim.id);
                    copies.push(FoundCopy { path, is_identified, device: claim.id, payloads, is_cut_short })
                }
                Err(cause) => problems.push(format!("{path} cannot be read: {cause}")),
            }
        }
        (copies, problems)
    }
}

/// Returns true if `disk` does not end where `device` is recorded to have its second superblock.
fn is_resized(device: &Device, disk: &impl OpenDisk) -> bool {
    Geometry::second_superblock(device.size_bytes) != Geometry::second_superblock(disk.info().size_bytes)
}
