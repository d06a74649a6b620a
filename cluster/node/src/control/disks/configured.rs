//! The `[[device]]` entries of the configuration. Each is added to the control state once, when its disk is
//! present.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

use ashlar_api::{Finding, codes};
use ashlar_config::{Bytes, Device};
use ashlar_control::service::ControlHandle;
use ashlar_env::Clock;
use ashlar_state::{Action, ApiError, ApiErrorKind, DeviceClass, State};
use uuid::Uuid;

use super::Disks;
use super::backoff::Backoff;
use super::locate::Locator;
use super::probe::{Contents, Probe};
use crate::data::engine::is_transient;
use crate::platform::{DiskMetadata, Platform, is_pci_path};

/// The size of an embedded node's file is a nonzero multiple of this.
const EMBEDDED_GRANULE_BYTES: u64 = 1 << 30;

/// The bits of a volume's UUID that end its WWID, over both NVMe and iSCSI.
const WWID_MASK: u128 = (1 << 100) - 1;

/// The configured devices, and the progress of adding them.
pub(super) struct ConfiguredDevices<P> {
    disks: Rc<Disks<P>>,
    entries: Vec<Entry>,
    backoff: RefCell<Backoff<String>>,
    /// Whether a file may be created smaller than configured, to fit its file system.
    embedded: bool,
}

struct Entry {
    /// The normalized path.
    path: String,
    /// The size of the file to create, for a `file` entry.
    size: Option<Bytes>,
    /// The class that it sets, until its device is known to have that class.
    class: Cell<Option<DeviceClass>>,
    /// True until the entry is known to be a device.
    is_pending: Cell<bool>,
    /// Why the last attempt to add it failed.
    failure: RefCell<Option<String>>,
    /// The disk that was last rejected as unsuitable. It is not opened again, since it may belong to another
    /// program.
    unsuitable: RefCell<Option<DiskMetadata>>,
}

impl<P: Platform> ConfiguredDevices<P> {
    pub fn new(disks: Rc<Disks<P>>, devices: &[Device], embedded: bool) -> Self {
        let entry = |device: &Device| {
            let path = device.path().to_string_lossy();
            Entry {
                path: disks.normalize_path(&path).unwrap_or_else(|_| path.into_owned()),
                size: match device {
                    Device::File { size, .. } => Some(*size),
                    Device::Path { .. } => None,
                },
                class: Cell::new(device.class().and_then(|class| DeviceClass::parse(class).ok())),
                is_pending: Cell::new(true),
                failure: RefCell::default(),
                unsuitable: RefCell::default(),
            }
        };
        Self { entries: devices.iter().map(entry).collect(), disks, backoff: RefCell::default(), embedded }
    }

    /// Returns a replacement whose entries are `devices`, all pending.
    pub fn with_entries(&self, devices: &[Device]) -> Self {
        Self::new(Rc::clone(&self.disks), devices, self.embedded)
    }

    /// Returns the normalized paths of all entries.
    pub fn paths(&self) -> Vec<String> {
        self.entries.iter().map(|entry| entry.path.clone()).collect()
    }

    /// Returns a finding for each entry that could not be added.
    pub fn findings(&self, state: &State) -> Vec<Finding> {
        let finding = |entry: &Entry| {
            let failure = entry.failure.borrow().clone()?;
            let node = state.membership().node_name(state.local_node());
            if let Some(new) = replacement_of(state, &entry.path) {
                let cause = format!(
                    "The configured device {} of node {node} was replaced by {}.",
                    entry.path, new.path
                );
                return Some(Finding::new(&codes::devices::DEVICE_ENTRY_OUTDATED, node, cause));
            }
            let cause = format!("The configured device {} was not added to node {node}.", entry.path);
            Some(Finding::new(&codes::devices::DEVICE_NOT_ADDED, node, cause).detail(failure))
        };
        self.pending().filter_map(finding).collect()
    }

    /// Returns the size in bytes to which the device file at `path` should be extended; 0 if there is none.
    pub async fn size_bytes_min(&self, path: &str) -> u64 {
        // An embedded node's file was sized to fit its file system; the configured size is only a limit.
        let files = || self.entries.iter().filter(|entry| entry.size.is_some() && !self.embedded);
        let alias = self.disks.find_alias(files().map(|entry| &*entry.path), path).await;
        files().find(|entry| Some(&*entry.path) == alias).and_then(|entry| entry.size).map_or(0, Bytes::get)
    }

    /// Adds the entries that can be added now. `missing`: the known devices that are not open.
    pub async fn add_pending(&self, control: &ControlHandle, locator: &Locator<P>, missing: &BTreeSet<Uuid>) {
        // This includes devices that were removed: they stay out, and may be pulled at any time.
        let state = control.state();
        for entry in self.pending().filter(|entry| state.device_at(&entry.path).is_some()) {
            entry.is_pending.set(false);
        }
        let scan = locator.scan(self.pending().map(|entry| &*entry.path)).await;
        for entry in self.pending() {
            let found = scan.get(&entry.path);
            let added = match self.is_new(&control.state(), locator, entry, found, missing).await {
                Ok(true) if self.is_due(entry, found).await => self.add(control, entry, found).await,
                Ok(true) => continue,
                known => known.map(drop),
            };
            let Err(ApiError { cause, hint, .. }) = added else {
                entry.is_pending.set(false);
                continue;
            };
            if entry.failure.replace(Some(cause.clone())).as_ref() != Some(&cause) {
                let separator = if hint.is_empty() { "" } else { "; " };
                tracing::error!("device {} was not added: {cause}{separator}{hint}", entry.path);
            }
        }
        self.set_classes(control).await;
    }

    /// Gives the device of each entry the class that the entry sets.
    async fn set_classes(&self, control: &ControlHandle) {
        for entry in self.entries.iter().filter(|entry| !entry.is_pending.get()) {
            let (Some(class), state) = (entry.class.take(), control.state()) else { continue };
            let known = || state.local_devices().filter(|device| device.is_open());
            let path = self.disks.find_alias(known().map(|device| &*device.path), &entry.path).await;
            let Some(device) = known().find(|it| Some(&*it.path) == path && it.class != class) else {
                continue;
            };
            if let Err(error) = control.submit(Action::SetDeviceClass { device: device.id, class }).await {
                tracing::error!("device {} has not got the class {class}: {}", entry.path, error.cause);
                entry.class.set(is_transient(&error).then_some(class));
            }
        }
    }

    fn pending(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.is_pending.get())
    }

    /// Returns whether `entry` names a new disk, and not a known one under another name. `found` is its entry
    /// in a scan.
    ///
    /// # Errors
    /// Only an operator can decide.
    async fn is_new(
        &self,
        state: &State,
        locator: &Locator<P>,
        entry: &Entry,
        found: Option<&Option<Probe>>,
        missing: &BTreeSet<Uuid>,
    ) -> Result<bool, ApiError> {
        let path = &entry.path;
        let devices = || state.local_devices();
        let conflict =
            |cause, hint| Err(ApiError::new(ApiErrorKind::Conflict, "add a device", cause).hint(hint));
        let is_absent = matches!(found, Some(None));
        let probe = found.and_then(Option::as_ref);
        if let Some(probe) = probe {
            // A volume that this machine connects can get the kernel name of a disk that is absent.
            if let Some(bits) = probe.disk.identity.names.iter().find_map(|name| wwid_bits(name))
                && let Some(volume) =
                    state.catalog().volumes().values().find(|it| it.id.0.as_u128() & WWID_MASK == bits)
            {
                let cause = format!("it is volume {} of this cluster", volume.name);
                return conflict(cause, "name the disk by its path in /dev/disk/by-id".to_owned());
            }
            if let Some(exposure) = locator.host_disks(state).await.exposure(probe) {
                // The former path of a device may have passed to an image, which is no mistake of the operator.
                if devices().any(|device| device.former_paths.contains(path))
                    && self.disks.find_alias(state.disks(), path).await.is_some()
                {
                    return Ok(false);
                }
                return conflict(
                    exposure.into_cause(),
                    "correct the configuration; the disk was not modified".to_owned(),
                );
            }
            if let Contents::Device(claim) = probe.contents
                && let Some(device) = claim.device_in(state)
            {
                let id = device.id;
                // The search for missing devices covers the configured paths, except for controllers.
                if missing.contains(&id) && is_pci_path(&device.path) {
                    return Ok(true);
                }
                let is_same = device.identity.matches(&probe.disk.identity) == Some(true)
                    || self.disks.find_alias([&*device.path], path).await.is_some();
                if is_same || missing.contains(&id) || !device.is_open() {
                    return Ok(false);
                }
                let cause = format!("it is a copy of device {id}, which is in use at {}", device.path);
                return conflict(cause, "correct the configuration; the copy was not modified".to_owned());
            }
            if self.disks.find_alias(devices().map(|device| &*device.path), path).await.is_some() {
                return Ok(false);
            }
        }
        // An embedded node has no entry that an operator could delete, and needs its file only as a first device.
        if self.embedded && devices().next().is_some() {
            return Ok(false);
        }
        // A drained disk is empty, so it would otherwise join the pool again.
        if let Some(new) = replacement_of(state, path) {
            return conflict(
                format!("it was replaced by {}", new.path),
                "correct the configuration".to_owned(),
            );
        }
        if let Some(device) = devices().find(|device| device.former_paths.contains(path)) {
            if is_pci_path(path) && missing.contains(&device.id) {
                return Ok(true);
            }
            if probe.is_none() || self.disks.find_alias(state.disks(), path).await.is_some() {
                return Ok(false);
            }
            let cause =
                format!("this path belonged to device {}, which is now at {}", device.id, device.path);
            let hint = format!(
                "correct the configuration, or add the new disk at that path: `ashlar device add {path}`"
            );
            return conflict(cause, hint);
        }
        if is_absent && let Some(mount_point) = self.disks.platform.pending_mount(path).await {
            let cause = format!("{mount_point} is in /etc/fstab and not mounted");
            return conflict(cause, "the device will be added once that file system is mounted".to_owned());
        }
        // The entry may be the new location of a missing device, on a file system that is not mounted yet.
        let has_entry = |path: &str| self.entries.iter().any(|entry| entry.path == path);
        if is_absent
            && entry.size.is_some()
            && let Some(device) = devices().find(|it| missing.contains(&it.id) && !has_entry(&it.path))
        {
            let cause = format!("the file does not exist, and may be the missing device {}", device.path);
            let hint = format!("to create a new device, run `ashlar device add {path} --size SIZE`");
            return conflict(cause, hint);
        }
        Ok(true)
    }

    /// Returns true for the first attempt, as soon as a disk appears, and otherwise with exponential backoff.
    async fn is_due(&self, entry: &Entry, found: Option<&Option<Probe>>) -> bool {
        let platform = &self.disks.platform;
        let is_present = match found {
            Some(Some(probe)) => entry.unsuitable.borrow().as_ref() != Some(&probe.disk),
            Some(None) => entry.size.is_some() && platform.exists(parent(&entry.path)).await.unwrap_or(false),
            None => !is_pci_path(&entry.path) || platform.is_controller_bound(&entry.path).await,
        };
        self.backoff.borrow_mut().is_due_if_present(entry.path.clone(), is_present, platform.env().now())
            || entry.failure.borrow().is_none()
    }

    async fn add(
        &self,
        control: &ControlHandle,
        entry: &Entry,
        found: Option<&Option<Probe>>,
    ) -> Result<(), ApiError> {
        let size = match entry.size {
            Some(size) if self.embedded && matches!(found, Some(None)) => {
                let free_bytes = self.disks.platform.free_bytes(parent(&entry.path)).await;
                Some(embedded_size(&entry.path, size, free_bytes)?)
            }
            size => size,
        };
        let added = control
            .add_device_on(None, entry.path.clone(), size.map(Bytes::get), entry.class.get(), false)
            .await
            .map(drop);
        if added.as_ref().is_err_and(|error| error.kind == ApiErrorKind::Invalid) {
            entry.unsuitable.replace(found.and_then(|probe| Some(probe.as_ref()?.disk.clone())));
        }
        added
    }
}

/// Returns the local device that has replaced the one at `path`.
fn replacement_of<'a>(state: &'a State, path: &str) -> Option<&'a ashlar_state::Device> {
    state
        .local_devices()
        .find(|new| new.replaces.as_ref().is_some_and(|old| ashlar_state::is_same_disk(&old.path, path)))
}

/// Returns the [`WWID_MASK`] bits of a disk's name, if that is a hexadecimal WWID such as `wwid naa.6001...`.
fn wwid_bits(name: &str) -> Option<u128> {
    let (_, digits) = name.strip_prefix("wwid ")?.split(' ').next()?.split_once('.')?;
    Some(u128::from_str_radix(&digits.replace('-', ""), 16).ok()? & WWID_MASK)
}

/// Returns the directory that contains `path`.
fn parent(path: &str) -> &str {
    Path::new(path).parent().and_then(Path::to_str).unwrap_or("/")
}

/// Returns the size of an embedded node's file at `path`: `limit`, or 90 % of `free_bytes` if that is less.
fn embedded_size(path: &str, limit: Bytes, free_bytes: std::io::Result<u64>) -> Result<Bytes, ApiError> {
    let error = |kind, cause| ApiError::new(kind, format!("create the file {path}"), cause);
    let free_bytes = free_bytes.map_err(|cause| error(ApiErrorKind::Failed, cause.to_string()))?;
    match limit.get().min(free_bytes / 10 * 9) / EMBEDDED_GRANULE_BYTES {
        0 => {
            let cause = format!("the file system has only {} free", Bytes::new(free_bytes).rounded());
            Err(error(ApiErrorKind::NoSpace, cause)
                .hint("free some space, or add a disk: ashlar device add PATH"))
        }
        granules => Ok(Bytes::new(granules * EMBEDDED_GRANULE_BYTES)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_embedded_file_fits_its_file_system() {
        let size = |limit_mib, free_bytes| {
            embedded_size("/disk0", Bytes::from_mib(limit_mib), free_bytes).map_err(|error| error.kind)
        };
        assert_eq!(size(1 << 20, Ok(5 << 30)), Ok(Bytes::from_mib(4096)));
        assert_eq!(size(1024, Ok(5 << 30)), Ok(Bytes::from_mib(1024)));
        assert_eq!(size(1023, Ok(5 << 30)), Err(ApiErrorKind::NoSpace));
        assert_eq!(size(1024, Ok(1 << 30)), Err(ApiErrorKind::NoSpace));
        assert_eq!(size(1024, Err(std::io::ErrorKind::NotFound.into())), Err(ApiErrorKind::Failed));
    }
}
