//! Telling pool devices from other disks before anything is written to them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use ashlar_control::service::DiskContents;
use ashlar_engine::store::{ChunkStore, FormatError, OpenError, OpenOptions};
use ashlar_runtime::{Device, PCI_PREFIX};
use ashlar_state::{self as state, ApiErrorKind, DiskIdentity, Reason};
use uuid::Uuid;

use super::NodeStorage;
use super::home::Home;
use crate::node::paths::kept;
use crate::node::probe::{Contents, Sighting};

impl Home {
    /// Returns the device id in the superblock of `disk`. Writes nothing.
    pub(super) async fn read_device_id(&self, disk: Device) -> Result<Uuid, OpenError> {
        // No device has the nil id, so opening stops right after the superblock.
        let options = OpenOptions { device: Some(Uuid::nil()), ..OpenOptions::default() };
        match ChunkStore::open_with(self.env().clone(), disk, options).await {
            Ok(store) => Ok(store.device()),
            Err(OpenError::OtherDevice { found, .. }) => Ok(found),
            Err(error) => Err(error),
        }
    }
}

/// Refuses to overwrite a disk with the superblock of device `id`, if that is in use among `devices`.
pub(in crate::node) fn check_not_member(
    devices: &state::Map<Uuid, state::Device>,
    id: Uuid,
) -> Result<(), Reason> {
    let Some(device) = devices.get(&id).filter(|device| device.is_open()) else { return Ok(()) };
    let why = format!("it is device {id} of this node, recorded at {}, or a copy of it", device.path);
    Err(Reason::new(ApiErrorKind::InUse, why).hint(
        "Ashlar never overwrites such a disk; `ashlar device add PATH` brings a missing device back online \
         with its data, and `ashlar device list` shows the devices in use",
    ))
}

/// Explains why a disk was not formatted. `--force` is mentioned last, and not at all where the data is
/// likely to be wanted.
pub(super) fn not_formatted(error: &FormatError, devices: &state::Map<Uuid, state::Device>) -> Reason {
    let next = match error {
        FormatError::AlreadyFormatted { device, .. } => match check_not_member(devices, *device) {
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
        FormatError::Unresponsive => return Reason::new(ApiErrorKind::Failed, error.to_string()),
        _ => "",
    };
    Reason::new(ApiErrorKind::Invalid, error.to_string()).hint(next)
}

impl NodeStorage {
    /// Returns the devices that could not be opened or were hot-removed.
    pub fn missing_devices(&self) -> BTreeSet<Uuid> {
        self.faults.lock().expect("no panic while held").keys().copied().collect()
    }

    /// Marks a device as missing before [`Self::start`], which then does not open its path.
    pub fn skip_device(&self, device: Uuid, why: String) {
        self.faults.lock().expect("no panic while held").insert(device, why);
    }

    /// Replaces the reported fault of `device`, if it is still missing.
    pub fn explain_fault(&self, device: Uuid, why: String) {
        if let Some(fault) = self.faults.lock().expect("no panic while held").get_mut(&device) {
            *fault = why;
        }
    }

    /// Examines and reads the file or block device at `path`. Returns `None` if that fails or takes 30 s.
    pub(in crate::node) async fn examine(&self, path: &str) -> Option<Sighting> {
        let path = path.to_owned();
        self.in_time(move || Sighting::at(&path).map(Sighting::read).ok()).await.flatten()
    }

    /// See [`ashlar_control::service::Storage::inspect`].
    pub(super) async fn contents_of(&self, path: &str) -> Option<DiskContents> {
        let path = kept(Path::new(path)).ok()?.into_os_string().into_string().ok()?;
        if path.starts_with(PCI_PREFIX) {
            return self.contents_of_namespace(path).await;
        }
        let seen = self.examine(&path).await?;
        match seen.contents {
            Contents::Device(device) => Some(DiskContents::Device { device, path, identity: seen.identity }),
            Contents::Container(_) | Contents::Other => Some(DiskContents::Other),
            Contents::Unread | Contents::UnusableSuperblock => None,
        }
    }

    /// A controller can only be read by driving it. It is closed again afterwards, which takes a moment.
    async fn contents_of_namespace(&self, path: String) -> Option<DiskContents> {
        let (backends, at) = (Arc::clone(&self.roads), PathBuf::from(&path));
        let opened = self.once_closed(Path::new(&path), move || backends.open(&at)).await.ok()?;
        let read = move |home: Rc<Home>| async move {
            Some(home.read_device_id(opened.attach(home.env()).ok()?).await)
        };
        match self.seats.run(read).await.ok()?? {
            Ok(device) => Some(DiskContents::Device { device, path, identity: DiskIdentity::default() }),
            Err(OpenError::NotFormatted | OpenError::Foreign) => Some(DiskContents::Other),
            Err(_) => None,
        }
    }
}
