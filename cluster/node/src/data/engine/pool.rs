//! The node's devices, on the pool's reactor: formatting, opening and refreshing their stores.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::store::pool::Pool;
use ashlar_engine::store::reserve_slots;
use ashlar_engine::store::{ChunkStore, FormatError, FormatOptions, OpenError, OpenOptions};
use ashlar_env::{Disk, ReactorId, Spawn};
use ashlar_state::{ApiErrorKind, Device, Map, Reason, State};
use uuid::Uuid;

use super::backing::BackingMonitor;
use super::drivers::Drivers;
use super::generation::has_newer_history;
use super::{DeviceDisk, Lanes};
use crate::data::hangs::{HangWatch, WatchedDisk};
use crate::platform::{DiskAccess, OpenDisk, Platform};

/// Fences that every device can hold.
pub(crate) const FENCES_MIN: usize = 4032;

/// Maximum size of a new fence table, which then takes 4 MiB of the device.
const FENCES_MAX: u64 = 128 << 10;

/// Device bytes per entry of a new fence table. A device needs a fence for every lane of the pool, also for
/// those whose chunks are all on other devices.
const BYTES_PER_FENCE: u64 = 1 << 20;

/// Response timeout for a disk that is opened while the node runs. Other control-plane changes queue behind
/// the attempt.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);

type Store<P> = ChunkStore<<P as DiskAccess>::Env, DeviceDisk<P>>;

/// The pool of open devices.
pub(crate) struct DevicePool<P: Platform> {
    env: P::Env,
    lanes: Lanes<P>,
    drivers: Rc<Drivers<P>>,
    /// The slot size of devices that are formatted from now on.
    slot_bytes: u32,
    backing: Rc<BackingMonitor>,
    /// The latest attachment of each device, for as long as it has a handle or an operation.
    watches: RefCell<BTreeMap<Uuid, Rc<HangWatch>>>,
}

impl<P: Platform> DevicePool<P> {
    pub(super) fn new(
        env: P::Env,
        lanes: Lanes<P>,
        drivers: Rc<Drivers<P>>,
        slot_bytes: u32,
        warn_below_percent: u8,
    ) -> Self {
        let backing = Rc::new(BackingMonitor::new(warn_below_percent));
        Self { env, lanes, drivers, slot_bytes, backing, watches: RefCell::default() }
    }

    /// Attaches the disk of device `id` to reactor `driver`, and watches it for hangs.
    async fn attach(&self, disk: P::OpenDisk, driver: ReactorId, id: Uuid) -> std::io::Result<DeviceDisk<P>> {
        if self.hung_devices().contains(&id) {
            return Err(std::io::Error::other("the disk has not completed its outstanding I/O yet"));
        }
        let (disk, watch) = (self.drivers.attach(disk, driver).await?, HangWatch::new(self.env.clone()));
        self.watches.borrow_mut().insert(id, Rc::clone(&watch));
        Ok(WatchedDisk::new(disk, &watch))
    }

    /// Counts one tick for [`Self::stalled_devices`].
    pub fn tick(&self) {
        let mut watches = self.watches.borrow_mut();
        watches.retain(|_, watch| Rc::strong_count(watch) > 1);
        watches.values().for_each(|watch| watch.tick());
        // A store that had failed before its hang stays in the pool, and its drain must be able to read it.
        for store in self.stores().iter().filter(|store| store.failure().is_some() && !store.is_gone()) {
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
        self.start_probes();
    }

    /// Returns the abandoned devices on which I/O may still take effect.
    pub fn hung_devices(&self) -> BTreeSet<Uuid> {
        self.watches.borrow().iter().filter(|(_, watch)| watch.is_hung()).map(|(id, _)| *id).collect()
    }

    /// Returns the engine's pool of chunk stores.
    pub fn chunks(&self) -> &Pool<P::Env, DeviceDisk<P>> {
        self.lanes.pool()
    }

    /// Returns the store of each open device.
    pub fn stores(&self) -> Vec<Store<P>> {
        self.chunks().stores()
    }

    /// Returns the lanes that have chunks in the pool, whether or not they are open.
    pub fn stored_lanes(&self) -> BTreeSet<LaneKey> {
        self.lanes.stored_lanes()
    }

    /// Returns the bytes of live data that the devices which accept chunks can hold.
    pub fn usable_bytes(&self) -> u64 {
        let infos = self.stores().into_iter().map(|store| store.info());
        let infos = infos.filter(|info| self.chunks().accepts_chunks(info.device));
        infos
            .map(|it| u64::from(it.slots.saturating_sub(reserve_slots(it.slots))) * u64::from(it.chunk_bytes))
            .sum()
    }

    /// Returns the capacity of the smallest fence table among the open devices.
    pub fn fences_max(&self) -> usize {
        self.stores().iter().map(|store| store.fences_max()).min().unwrap_or(FENCES_MIN)
    }

    /// Formats `disk` as device `id` and adds it to the pool. `state` is the control state that includes it.
    ///
    /// The device takes no chunks until [`Self::enable_writes`], because a restart would not find them before
    /// that state is committed.
    pub async fn format(
        &self,
        disk: P::OpenDisk,
        driver: ReactorId,
        id: Uuid,
        force: bool,
        state: &State,
    ) -> Result<(), Reason> {
        let disk = self.attach(disk, driver, id).await.map_err(failed)?;
        if force {
            match self.read_superblock_id(disk.clone()).await {
                Ok(found) if found != id => check_not_member(state.devices(), found)?,
                Err(error @ OpenError::Unresponsive) => return Err(failed(error)),
                _ => {}
            }
        }
        // A standalone node is a cluster of its own.
        let cluster = state.node().expect("a node has its identity before it accepts changes").id;
        let lanes_max = disk.info().size_bytes / BYTES_PER_FENCE;
        let options = FormatOptions {
            overwrite: force || self.is_interrupted_add(&disk, id, cluster, state).await,
            // All devices use the same alignment, so that any device can join the pool later.
            align_bytes_min: 4096,
            // A small device must not lower the node's limit on lanes.
            fence_entries: (lanes_max.min(FENCES_MAX) as u32).max(self.fences_max() as u32),
            slot_bytes: self.slot_bytes,
            ..FormatOptions::new(id, cluster)
        };
        let store = ChunkStore::format(self.env.clone(), disk, options).await;
        let store = store.map_err(|error| format_reason(&error, state))?;
        self.lanes.add(store).await.map_err(failed)?;
        self.chunks().close(id).map_err(failed)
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
        let is_committed = |device| device != id && state.devices().contains_key(&device);
        store.is_ok_and(|store| !is_committed(store.device()) && store.list(None).is_empty())
    }

    /// Reads the device id in the superblock of `disk`, without writing to it. Returns `None` if the disk
    /// cannot be attached.
    pub async fn read_device_id(&self, disk: P::OpenDisk) -> Option<Result<Uuid, OpenError>> {
        let disk = self.drivers.local(disk.attach(&self.env).ok()?);
        Some(self.read_superblock_id(WatchedDisk::unwatched(disk)).await)
    }

    async fn read_superblock_id(&self, disk: DeviceDisk<P>) -> Result<Uuid, OpenError> {
        // No device has the nil id, so opening stops right after the superblock.
        let options = OpenOptions { device: Some(Uuid::nil()), ..OpenOptions::default() };
        match ChunkStore::open_with(self.env.clone(), disk, options).await {
            Ok(store) => Ok(store.device()),
            Err(OpenError::OtherDevice { found, .. }) => Ok(found),
            Err(error) => Err(error),
        }
    }

    /// Adds device `id` to the pool at startup. A device that `has_failed` takes no new chunks.
    pub async fn open(
        &self,
        disk: P::OpenDisk,
        driver: ReactorId,
        id: Uuid,
        has_failed: bool,
    ) -> Result<(), String> {
        let disk = self.attach(disk, driver, id).await.map_err(|error| error.to_string())?;
        let store = ChunkStore::open(self.env.clone(), disk).await.map_err(|error| error.to_string())?;
        self.add(store, id, has_failed).await
    }

    /// Adds the previously missing device `id` to the pool, where the owners sort out its chunks. `open_lanes` are
    /// the lanes that are open on any reactor.
    pub async fn reopen(
        &self,
        disk: P::OpenDisk,
        driver: ReactorId,
        id: Uuid,
        has_failed: bool,
        open_lanes: &BTreeSet<LaneKey>,
    ) -> Result<(), String> {
        let disk = self.attach(disk, driver, id).await.map_err(|error| error.to_string())?;
        let options = OpenOptions { response_timeout: Some(REOPEN_TIMEOUT), ..OpenOptions::default() };
        let store = ChunkStore::open_with(self.env.clone(), disk, options).await;
        let store = store.map_err(|error| error.to_string())?;
        // `add` rejects any other device, which must remain unmodified.
        if store.device() == id && has_newer_history(self.chunks(), &store, open_lanes) {
            return Err(
                "it holds newer data than the open groups, probably because the control state was restored \
                 from a backup. Stop the node, and restore the latest control state"
                    .into(),
            );
        }
        self.add(store, id, has_failed).await
    }

    async fn add(&self, store: Store<P>, id: Uuid, has_failed: bool) -> Result<(), String> {
        if store.device() != id {
            return Err(format!(
                "a different disk is now at its path (device {}, not {id}). Nothing was changed; `ashlar \
                 device add PATH` brings each disk back online with its data",
                store.device()
            ));
        }
        self.lanes.add(store).await.map_err(|error| error.to_string())?;
        if has_failed {
            self.chunks().close(id).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Lets `device` take new chunks. Returns false if it has failed since it was opened.
    pub fn enable_writes(&self, device: Uuid) -> bool {
        let _ = self.chunks().reopen(device);
        self.chunks().accepts_chunks(device)
    }

    /// Lets `failed` devices take new chunks until `writable_min` devices do. Returns the enabled ones.
    pub fn enable_failed(&self, failed: &[Uuid], writable_min: usize) -> Vec<Uuid> {
        let pool = self.chunks();
        let enable = |device: &Uuid| pool.writable_devices() < writable_min && pool.reopen(*device).is_ok();
        failed.iter().copied().filter(enable).collect()
    }

    /// Removes `device` from the pool, whatever chunks it holds.
    pub fn remove(&self, device: Uuid) {
        if let Err(error) = self.chunks().remove(device, true) {
            tracing::warn!(%device, "cannot close device: {error}");
        }
    }

    /// Waits until other reactors have released the idle disks that the pool no longer uses.
    pub async fn wait_for_release(&self) {
        self.drivers.wait_for_release().await;
    }

    /// Extends the file of `device` to `size_bytes_min` if it is smaller, and uses all of its size. Returns
    /// that size in bytes, or `None` if the device is not in the pool.
    pub async fn grow(&self, device: Uuid, size_bytes_min: u64) -> Option<u64> {
        let store = self.stores().into_iter().find(|store| store.device() == device)?;
        self.refresh(store.clone(), size_bytes_min).await;
        Some(store.size_bytes())
    }

    /// Starts to probe the size and the underlying storage of every healthy device. Each device has its own
    /// task, so an unresponsive one does not delay the caller.
    pub fn start_refresh(&self) {
        for store in self.stores() {
            if !store.is_refreshing() && store.failure().is_none() {
                self.env.spawn(self.refresh(store, 0));
            }
        }
    }

    /// Starts a read from every device, which reveals the removal of an idle one.
    pub fn start_probes(&self) {
        self.stores().iter().for_each(|store| self.env.spawn(store.probe()));
    }

    fn refresh(&self, store: Store<P>, size_bytes_min: u64) -> impl Future<Output = ()> + use<P> {
        let (lanes, backing) = (self.lanes.clone(), Rc::clone(&self.backing));
        async move {
            let error = lanes.refresh(&store, size_bytes_min).await.err();
            backing.log(store.device(), &store.backing(), error.map(|error| error.to_string()));
        }
    }

    /// Returns a warning for each device whose underlying storage is full or nearly full.
    pub fn backing_warnings(&self) -> Vec<(Uuid, String)> {
        let warning = |store: &Store<P>| Some((store.device(), self.backing.warning(&store.backing())?));
        self.stores().iter().filter_map(warning).collect()
    }
}

fn failed(error: impl Display) -> Reason {
    Reason::new(ApiErrorKind::Failed, error.to_string())
}

/// Explains why a disk was not formatted. `--force` is mentioned last, and not at all if the data is likely
/// to be needed.
fn format_reason(error: &FormatError, state: &State) -> Reason {
    let hint = match error {
        FormatError::AlreadyFormatted { device, .. } => match check_not_member(state.devices(), *device) {
            Err(reason) => return reason,
            Ok(()) => {
                "its volumes belong to the node whose data directory (control.redb) it was used with; check \
                 that the right directory is mounted and configured. If none of them is needed, --force \
                 erases the disk"
            }
        },
        FormatError::Occupied(OpenError::Foreign) => {
            "check that this is the right disk (`lsblk -f`), because device names can change between boots. \
             If nothing on it is needed, --force erases it"
        }
        FormatError::Occupied(OpenError::Older { found }) => {
            let cause = format!("the device has format version {found}, which this release no longer reads");
            return Reason::new(ApiErrorKind::Invalid, cause).hint(
                "back up its volumes with the build that wrote it (`ashlar backup create`), and restore them \
                 into this cluster. Once nothing on it is needed, --force erases it",
            );
        }
        FormatError::Unresponsive => return failed(error),
        _ => "",
    };
    Reason::new(ApiErrorKind::Invalid, error.to_string()).hint(hint)
}

/// Refuses to overwrite a disk with the superblock of device `id`, if that is in use among `devices`.
pub(crate) fn check_not_member(devices: &Map<Uuid, Device>, id: Uuid) -> Result<(), Reason> {
    let Some(device) = devices.get(&id).filter(|device| device.is_open()) else { return Ok(()) };
    let cause = format!("it is device {id} of this node, recorded at {}, or a copy of it", device.path);
    Err(Reason::new(ApiErrorKind::InUse, cause).hint(
        "Ashlar never overwrites such a disk; `ashlar device add PATH` brings a missing device back online \
         with its data, and `ashlar device list` shows the devices in use",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_device_has_the_minimum_of_fences() {
        assert_eq!(FormatOptions::new(Uuid::nil(), Uuid::nil()).fence_entries as usize, FENCES_MIN);
    }
}
