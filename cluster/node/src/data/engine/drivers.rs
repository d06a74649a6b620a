//! The devices that one reactor drives: formatting and opening their stores, and watching them for hangs.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::state_copy::position_of;
use ashlar_engine::chunks::Chunks;
use ashlar_engine::debug::{ControlState, StoreCheck, check_overlays};
use ashlar_engine::format::store::PAGE_BYTES;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::store::{
    Attachment, ChunkStore, Driver, FormatError, FormatOptions, OpenError, OpenOptions, StateArea,
    StateError, StoredState, read_state_area, read_superblock, reserve_slots,
};
use ashlar_env::join::join;
use ashlar_env::overlay::Overlaid;
use ashlar_env::timeout::within;
use ashlar_env::{Disk, Env, Spawn};
use ashlar_state::{
    ApiErrorKind, Device, ErrorCode, ErrorEffect, History, Position, Reason, State, state_area_bytes,
};
use uuid::Uuid;

use super::DeviceDisk;
use super::claim::DeviceClaim;
use crate::counters::StorageCounters;
use crate::data::hangs::{HangWatch, WatchedDisk};
use crate::platform::{OpenDisk, Platform};

/// The alignment of all devices, so that any device can join any pool.
const ALIGN_BYTES: u32 = 4096;

/// Maximum size of a new fence table, which then takes 4 MiB of the device.
const FENCES_MAX: u64 = 128 << 10;

/// Device bytes per entry of a new fence table. A device needs a fence for every lane of the pool, also for
/// those whose chunks are all on other devices.
const BYTES_PER_FENCE: u64 = 1 << 20;

/// Response timeout for a disk that is opened while the node runs. Other control-plane changes queue behind
/// the attempt.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for reading the state area of a disk.
const STATE_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The hint for a disk that is added although it imitates a device.
const ERASE_IMITATION: &str = "reconnect the real disk. If nothing on this one is needed, --force erases it";

/// A lane with the encoded description of its group, or with `None` if the node no longer stores it.
pub(crate) type LaneDescription = (LaneKey, Option<Arc<[u8]>>);

/// The devices that this reactor drives.
pub(in crate::data) struct DrivenDevices<P: Platform> {
    env: P::Env,
    driver: Rc<Driver<P::Env, DeviceDisk<P>>>,
    /// The slot size of devices that are formatted from now on.
    slot_bytes: u32,
    /// The latest attachment of each device, for as long as it has a handle or an operation.
    watches: RefCell<BTreeMap<Uuid, Rc<HangWatch>>>,
    counters: Arc<StorageCounters>,
    /// The state area of each open device, unless it is being written.
    areas: RefCell<BTreeMap<Uuid, Option<Area<P>>>>,
}

type Area<P> = StateArea<<P as crate::platform::DiskAccess>::Env, DeviceDisk<P>>;

impl<P: Platform> DrivenDevices<P> {
    pub(super) fn new(
        env: P::Env,
        driver: Rc<Driver<P::Env, DeviceDisk<P>>>,
        slot_bytes: u32,
        counters: Arc<StorageCounters>,
    ) -> Self {
        Self { env, driver, slot_bytes, watches: RefCell::default(), counters, areas: RefCell::default() }
    }

    /// Attaches the disk of device `id` to this reactor, and watches it for hangs. It must not be among the
    /// [`Self::hung_devices`] of any reactor.
    pub fn attach(&self, disk: P::OpenDisk, id: Uuid) -> std::io::Result<DeviceDisk<P>> {
        let disk = disk.attach(&self.env)?;
        let watch = HangWatch::new(self.env.clone());
        watch.measure(self.env.clone(), &self.counters);
        self.watches.borrow_mut().insert(id, Rc::clone(&watch));
        Ok(WatchedDisk::new(disk, &watch))
    }

    /// Returns the I/O of each device since it was attached.
    pub fn measured_io(&self) -> Vec<(Uuid, ashlar_api::DeviceIoView)> {
        self.watches.borrow().iter().filter_map(|(id, watch)| Some((*id, watch.measured_io()?))).collect()
    }

    /// Counts one tick for [`Self::stalled_devices`].
    pub fn tick(&self) {
        let mut watches = self.watches.borrow_mut();
        watches.retain(|_, watch| Rc::strong_count(watch) > 1);
        watches.values().for_each(|watch| watch.tick());
        // A store that had failed before its hang stays in the pool, and its drain must be able to read it.
        for store in self.driver.stores().iter().filter(|store| store.failure().is_some() && !store.is_gone())
        {
            if let Some(watch) = watches.get(&store.device()) {
                watch.resume_reads();
            }
        }
    }

    /// Returns the devices that make no progress, each with the number of ticks for which that has lasted.
    pub fn stalled_devices(&self) -> Vec<(Uuid, u64)> {
        let watches = self.watches.borrow();
        watches.iter().map(|(id, it)| (*id, it.stalled_ticks())).filter(|(_, ticks)| *ticks > 0).collect()
    }

    /// Fails the I/O of `device`, which then counts as hot-removed.
    pub fn abandon(&self, device: Uuid) {
        if let Some(watch) = self.watches.borrow().get(&device) {
            watch.abandon();
        }
        // The store ignores the errors of some operations.
        self.driver.stores().iter().for_each(|store| self.env.spawn(store.probe()));
    }

    /// Returns the abandoned devices on which I/O may still take effect.
    pub fn hung_devices(&self) -> BTreeSet<Uuid> {
        self.watches.borrow().iter().filter(|(_, watch)| watch.is_hung()).map(|(id, _)| *id).collect()
    }

    /// Formats `disk` as device `id`, with at least `fences_min` fences. `state` is the control state that includes it.
    /// Also returns what the disk claims from now on.
    pub async fn format(
        &self,
        disk: DeviceDisk<P>,
        id: Uuid,
        force: bool,
        fences_min: usize,
        state: &State,
    ) -> Result<(Attachment, DeviceClaim), Reason> {
        if force {
            match self.claim_of(&disk).await {
                Ok(found) => check_not_member(found.device_in(state))?,
                Err(error @ OpenError::Unresponsive) => {
                    return Err(Reason::new(ErrorCode::DiskIoError, error.to_string()));
                }
                _ => {}
            }
        }
        // A standalone node is a cluster of its own.
        let cluster = state.node().expect("a node has its identity before it accepts changes").id;
        let lanes_max = disk.info().size_bytes / BYTES_PER_FENCE;
        let options = FormatOptions {
            overwrite: force || self.is_interrupted_add(&disk, id, cluster, state).await,
            align_bytes_min: ALIGN_BYTES,
            fence_entries: (lanes_max.min(FENCES_MAX) as u32).max(fences_min as u32),
            slot_bytes: self.slot_bytes,
            state_bytes: state_area_bytes(disk.info().size_bytes).next_multiple_of(PAGE_BYTES),
            ..FormatOptions::new(id, cluster)
        };
        let store = match ChunkStore::format(self.env.clone(), disk.clone(), options).await {
            Err(error @ FormatError::AlreadyFormatted { .. }) => {
                let found = self.claim_of(&disk).await.map_err(failed)?;
                check_not_member(found.device_in(state))?;
                if found.is_imitation_in(state) {
                    return Err(Reason::new(ErrorCode::DiskNotBlank, found.describe_imitation())
                        .hint(ERASE_IMITATION));
                }
                return Err(format_reason(&error));
            }
            formatted => formatted.map_err(|error| format_reason(&error))?,
        };
        let claim = DeviceClaim::of(&store.superblock());
        let (area, _) = self.open_area(&store).await.map_err(|error| {
            Reason::new(ErrorCode::DiskIoError, format!("the disk was formatted, but {error}"))
                .effect(ErrorEffect::Partial)
        })?;
        Ok((self.take_over(store, area), claim))
    }

    /// Returns true if this node formatted `disk` but stopped before committing the device, which is then
    /// empty. A disk that another node formatted may be in use there. The interrupted command may have
    /// been the one that is now adding device `id`.
    async fn is_interrupted_add(&self, disk: &DeviceDisk<P>, id: Uuid, cluster: Uuid, state: &State) -> bool {
        let options = OpenOptions {
            cluster: Some(cluster),
            response_timeout: Some(REOPEN_TIMEOUT),
            ..OpenOptions::default()
        };
        let store = ChunkStore::open_with(self.env.clone(), disk.clone(), options).await;
        let is_committed = |device| device != id && state.devices().all().contains_key(&device);
        store.is_ok_and(|store| !is_committed(store.device()) && !store.has_chunks())
    }

    /// Reads the superblock of `disk`, without writing to it. Returns `None` if the disk cannot be attached.
    pub async fn read_claim(&self, disk: P::OpenDisk) -> Option<Result<DeviceClaim, OpenError>> {
        let disk = disk.attach(&self.env).ok()?;
        Some(self.claim_of(&WatchedDisk::unwatched(disk)).await)
    }

    async fn claim_of(&self, disk: &DeviceDisk<P>) -> Result<DeviceClaim, OpenError> {
        Ok(DeviceClaim::of(&read_superblock(self.env.clone(), disk).await?))
    }

    /// Reads the state area of `disk`, which is not open.
    pub async fn read_state_area(&self, disk: P::OpenDisk) -> Result<StoredState, String> {
        let disk = WatchedDisk::unwatched(disk.attach(&self.env).map_err(|error| error.to_string())?);
        let read = within(&self.env, STATE_READ_TIMEOUT, read_state_area(&disk)).await;
        read.unwrap_or(Err(OpenError::Unresponsive)).map_err(|error| error.to_string())
    }

    /// Appends `payload` to the state area of device `id`, or makes it the first. Returns `None` if the device is closed.
    pub async fn write_state(
        &self,
        id: Uuid,
        payload: &[u8],
        is_first: bool,
    ) -> Option<Result<(), StateError>> {
        let mut area = self.areas.borrow_mut().get_mut(&id)?.take()?;
        let written = if is_first { area.replace(payload).await } else { area.append(payload).await };
        // The device may have been closed meanwhile. It is not opened again while it has I/O outstanding.
        if let Some(vacant @ None) = self.areas.borrow_mut().get_mut(&id) {
            *vacant = Some(area);
        }
        Some(written)
    }

    /// Sets the description of each of the `lanes` on `device`, or forgets it.
    pub async fn describe(&self, device: Uuid, lanes: Vec<LaneDescription>) {
        let Some(store) = self.driver.stores().into_iter().find(|store| store.device() == device) else {
            return;
        };
        let mut writes = Vec::new();
        for (key, description) in lanes {
            match description {
                Some(description) => writes.push(store.describe(key, description)),
                None => store.forget_description(key),
            }
        }
        // An error has failed the device, and is reported as such.
        join(writes).await;
    }

    /// Returns the description of lane `key` from each device that has one.
    pub fn descriptions(&self, key: LaneKey) -> Vec<Arc<[u8]>> {
        self.driver.stores().iter().filter_map(|store| store.description(key)).collect()
    }

    /// Opens `device`, and returns it with the position of its copy of the state. It `is_returning` unless the node
    /// is starting. Returns `None`, and leaves it closed, if the copy is ahead of `history`.
    pub async fn open(
        &self,
        disk: DeviceDisk<P>,
        device: &Device,
        is_returning: bool,
        is_resized: bool,
        history: Option<&History>,
    ) -> Result<Option<(Attachment, Option<Position>)>, String> {
        let options = OpenOptions {
            device: Some(device.id),
            response_timeout: is_returning.then_some(REOPEN_TIMEOUT),
            is_resized,
            uses_saved_table: true,
            ..OpenOptions::default()
        };
        let store = ChunkStore::open_with(self.env.clone(), disk, options).await;
        let store = store.map_err(|error| match error {
            OpenError::OtherDevice { found, .. } => {
                format!("a different disk is now at its path (device {found})")
            }
            error => error.to_string(),
        })?;
        // The search for the disk held no lock and cannot read a controller, so this check is the authoritative one.
        let claim = DeviceClaim::of(&store.superblock());
        if !claim.proves(device) {
            return Err(claim.describe_imitation());
        }
        let slots = store.info().slots;
        let headers_read = store.headers_read();
        tracing::info!(device = %device.id, slots, headers_read, "loaded the slot table");
        let (area, position) = self.open_area(&store).await?;
        let is_ahead = position.zip(history).is_some_and(|(position, history)| !history.includes(&position));
        Ok((!is_ahead).then(|| (self.take_over(store, area), position.filter(|_| history.is_some()))))
    }

    async fn open_area(
        &self,
        store: &ChunkStore<P::Env, DeviceDisk<P>>,
    ) -> Result<(Area<P>, Option<Position>), String> {
        let opened = within(&self.env, STATE_READ_TIMEOUT, StateArea::open(store)).await;
        let (area, payloads) = opened.ok_or_else(|| OpenError::Unresponsive.to_string())?;
        Ok((area, position_of(&payloads)))
    }

    fn take_over(&self, store: ChunkStore<P::Env, DeviceDisk<P>>, area: Area<P>) -> Attachment {
        self.areas.borrow_mut().insert(store.device(), Some(area));
        store.set_reserve(reserve_slots(store.info().slots));
        self.driver.attach(store)
    }

    /// Lets this reactor read directly from a device, if another reactor drives it. If the disk cannot be shared, reads
    /// go through its driver.
    pub fn add_read_handle(&self, device: Uuid, disk: P::OpenDisk) {
        if self.driver.stores().iter().any(|store| store.device() == device) {
            return;
        }
        match disk.attach_read_only(&self.env) {
            Ok(disk) => self.driver.set_read_handle(device, Some(WatchedDisk::unwatched(disk))),
            Err(error) => tracing::debug!(
                %device,
                "cannot share a read handle; only the device's own reactor will read it: {error}"
            ),
        }
    }

    /// Closes the stores because the node stops, so that their slot tables are saved for the next start.
    pub async fn close_all(&self) {
        let close = async |store: ChunkStore<P::Env, DeviceDisk<P>>| {
            if let Err(error) = store.close().await {
                tracing::info!(
                    device = %store.device(),
                    "the slot table was not saved, so the next start reads all slot headers: {error}"
                );
            }
        };
        join(self.driver.stores().into_iter().map(close)).await;
    }

    /// Drops this reactor's read handle and state area of a device.
    pub fn release(&self, device: Uuid) {
        self.areas.borrow_mut().remove(&device);
        self.driver.set_read_handle(device, None);
    }
}

/// Verifies the store of a stopped node on `disks`, each given with a display name, without modifying them.
///
/// Uses the disk type of a running node, so that a program with both compiles the engine once.
pub async fn check_offline<E: Env, D: Overlaid>(
    env: &E,
    disks: Vec<(String, D)>,
    known: ControlState,
) -> StoreCheck {
    let overlay = |(name, disk): (String, D)| (name, WatchedDisk::unwatched(disk.overlaid()));
    check_overlays(env, disks.into_iter().map(overlay).collect(), known).await
}

fn failed(error: impl Display) -> Reason {
    Reason::new(ApiErrorKind::Failed, error.to_string())
}

/// Explains why a disk was not formatted. `--force` is mentioned last, and not at all if the data is likely
/// to be needed.
fn format_reason(error: &FormatError) -> Reason {
    let hint = match error {
        FormatError::AlreadyFormatted { .. } => {
            "check that the right data directory is mounted and configured. If that is lost, empty the present one, \
             and start the node with `--join-file` if the disk's cluster is running, or else with `--recover`. If none \
             of its volumes is needed, --force erases the disk"
        }
        FormatError::Occupied(OpenError::Foreign) => {
            "check that this is the right disk (`lsblk -f`), because device names can change between boots. \
             If nothing on it is needed, --force erases it"
        }
        FormatError::Occupied(OpenError::Older { found }) => {
            let cause = format!("the device has format version {found}, which this release no longer reads");
            return Reason::new(ErrorCode::DiskNotBlank, cause).hint(
                "back up its volumes with the build that wrote it (`ashlar backup create`), and restore them \
                 into this cluster. Once nothing on it is needed, --force erases it",
            );
        }
        FormatError::Unresponsive => {
            return Reason::new(ErrorCode::DiskIoError, error.to_string()).effect(ErrorEffect::Partial);
        }
        FormatError::Disk(_) | FormatError::Reopen(_) => {
            return Reason::new(ErrorCode::FormatFailed, error.to_string()).effect(ErrorEffect::Partial);
        }
        FormatError::TooSmall { .. } | FormatError::Sizes { .. } => {
            return Reason::new(ErrorCode::Invalid, error.to_string());
        }
        FormatError::Occupied(_) => "",
    };
    Reason::new(ErrorCode::DiskNotBlank, error.to_string()).hint(hint)
}

/// Refuses to overwrite a disk that is `device` or a copy of it, if that is in use.
pub(crate) fn check_not_member(device: Option<&Device>) -> Result<(), Reason> {
    let Some(Device { id, path, .. }) = device.filter(|device| device.is_open()) else { return Ok(()) };
    let cause = format!("it is device {id} of this cluster, recorded at {path}, or a copy of it");
    Err(Reason::new(ApiErrorKind::InUse, cause).hint(
        "Ashlar never overwrites such a disk; `ashlar device reopen` brings a missing device back online \
         with its data, and `ashlar device list` shows the devices in use",
    ))
}
