//! The devices of the configuration: each is added to the control state once, when it is there.

use std::collections::BTreeSet;
use std::path::Path;

use ashlar_config::{Bytes, Device};
use ashlar_control::service::ControlHandle;
use ashlar_env::Instant;
use ashlar_runtime::{DiskProbe, PCI_PREFIX};
use ashlar_state::{self as state, ApiError, ApiErrorKind, State};
use uuid::Uuid;

use super::RunningNode;
use super::locate::Locator;
use super::paths::{kept, known_as, pending_mount};
use super::probe::{Contents, Sighting};
use super::returning::Tries;

/// An embedded node's file is a multiple of this, and as large at least.
const EMBEDDED_GRANULE: u64 = 1 << 30;

impl RunningNode {
    /// Extends device files whose size was raised in `configured`, and uses all devices in their current size.
    pub(super) fn grow_devices(&self, configured: &[Device]) {
        let Some(control) = self.control.get() else { return };
        for device in control.state().devices().values() {
            let wanted = configured.iter().find_map(|entry| {
                let Device::File { size, .. } = entry else { return None };
                let path = kept(entry.path()).ok()?;
                known_as([&*device.path].into_iter(), path.to_str()?).map(|_| size.get())
            });
            futures_lite::future::block_on(self.storage.grow_device(device.id, wanted.unwrap_or(0)));
        }
    }
}

/// The `[[device]]` entries of the configuration.
pub(super) struct ConfiguredDevices {
    /// The paths of all entries, as the control state would record them.
    paths: Vec<String>,
    /// The entries that are not devices yet.
    pending: Vec<Entry>,
    tries: Tries<String>,
    embedded: bool,
}

struct Entry {
    path: String,
    /// The size of the file to create, for a `file` entry.
    size: Option<Bytes>,
    /// Why it was not added.
    warning: Option<String>,
    /// The disk that was last refused as unsuitable. It is not opened again, since it may be another
    /// program's.
    unsuitable: Option<DiskProbe>,
}

impl ConfiguredDevices {
    /// `embedded`: a file may be created smaller than configured, where less fits.
    pub fn new(devices: &[Device], embedded: bool) -> Self {
        let entry = |device: &Device| Entry {
            path: kept(device.path()).unwrap_or_else(|_| device.path().into()).to_string_lossy().into_owned(),
            size: match device {
                Device::File { size, .. } => Some(*size),
                Device::Path { .. } => None,
            },
            warning: None,
            unsuitable: None,
        };
        let pending: Vec<_> = devices.iter().map(entry).collect();
        let paths = pending.iter().map(|entry| entry.path.clone()).collect();
        Self { paths, pending, tries: Tries::default(), embedded }
    }

    pub fn paths(&self) -> Vec<String> {
        self.paths.clone()
    }

    /// Returns a sentence for each entry that is not a device yet.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.pending.iter().filter_map(|entry| entry.warning.clone())
    }

    /// Adds the entries that can be added now. `missing`: the known devices that are not open. Blocks.
    pub fn add_pending(
        &mut self,
        control: &ControlHandle,
        locator: &Locator,
        missing: &BTreeSet<Uuid>,
        now: Instant,
    ) {
        let mut pending = std::mem::take(&mut self.pending);
        // This includes devices that were removed: they stay out, and may be pulled at any time.
        let state = control.state();
        pending.retain(|entry| state.device_at(&entry.path).is_none());
        let survey = locator.survey(pending.iter().map(|entry| &*entry.path));
        pending.retain_mut(|entry| {
            let seen = survey.get(&entry.path);
            let added = match self.is_new(&control.state(), entry, seen, missing) {
                Ok(true) if self.is_due(entry, seen, now) => self.add(control, entry, seen),
                Ok(true) => return true,
                known => known.map(drop),
            };
            let Err(ApiError { cause: why, hint: next, .. }) = added else { return false };
            let separator = if next.is_empty() { "" } else { "; " };
            let warning = format!("device {} was not added: {why}{separator}{next}", entry.path);
            if entry.warning.as_ref() != Some(&warning) {
                tracing::error!("{warning}");
            }
            entry.warning = Some(warning);
            true
        });
        self.pending = pending;
    }

    /// Returns whether `entry` names a new disk, and not a known one under another name. `seen` is its entry
    /// in a survey.
    ///
    /// # Errors
    /// Only an operator can tell.
    fn is_new(
        &self,
        state: &State,
        entry: &Entry,
        seen: Option<&Option<Sighting>>,
        missing: &BTreeSet<Uuid>,
    ) -> Result<bool, ApiError> {
        let (path, devices) = (&entry.path, || state.devices().values());
        let refuse = |why, next| Err(ApiError::new(ApiErrorKind::Conflict, "add a device", why).hint(next));
        let (is_absent, seen) = (matches!(seen, Some(None)), seen.and_then(Option::as_ref));
        if let Some(seen) = seen {
            if let Contents::Device(id) = seen.contents
                && let Some(device) = state.devices().get(&id)
            {
                // The search for missing devices covers the configured paths, except for controllers.
                if missing.contains(&id) && device.path.starts_with(PCI_PREFIX) {
                    return Ok(true);
                }
                let is_same = device.identity.matches(&seen.identity) == Some(true)
                    || known_as([&*device.path].into_iter(), path).is_some();
                if is_same || missing.contains(&id) || !device.is_open() {
                    return Ok(false);
                }
                let why = format!("it is a copy of device {id}, which is in use at {}", device.path);
                return refuse(why, "correct the configuration; the copy was not modified".to_owned());
            }
            if known_as(devices().map(|device| &*device.path), path).is_some() {
                return Ok(false);
            }
        }
        if let Some(device) = devices().find(|device| device.former_paths.contains(path)) {
            if path.starts_with(PCI_PREFIX) && missing.contains(&device.id) {
                return Ok(true);
            }
            if seen.is_none() || known_as(state.disks(), path).is_some() {
                return Ok(false);
            }
            let why = format!("this path belonged to device {}, which is now at {}", device.id, device.path);
            let next = format!(
                "correct the configuration, or add the new disk at that path: `ashlar device add {path}`"
            );
            return refuse(why, next);
        }
        if is_absent && let Some(point) = pending_mount(Path::new(path)) {
            let why = format!("{} is in /etc/fstab and not mounted", point.display());
            return refuse(why, "the device will be added once that file system is mounted".to_owned());
        }
        // The entry may be the new place of a missing device, on a file system that is not mounted yet.
        let has_entry = |device: &state::Device| self.paths.contains(&device.path);
        if is_absent
            && entry.size.is_some()
            && let Some(device) = devices().find(|device| missing.contains(&device.id) && !has_entry(device))
        {
            let why = format!("the file does not exist, and may be the missing device {}", device.path);
            let next = format!("to create a new device, run `ashlar device add {path} --size SIZE`");
            return refuse(why, next);
        }
        Ok(true)
    }

    /// Returns true for the first attempt, as soon as a disk appears, and otherwise with exponential backoff.
    fn is_due(&mut self, entry: &Entry, seen: Option<&Option<Sighting>>, now: Instant) -> bool {
        let is_there = match seen {
            Some(Some(seen)) => entry.unsuitable.as_ref() != Some(&seen.disk),
            Some(None) => entry.size.is_some() && Path::new(&entry.path).parent().is_some_and(Path::exists),
            None => super::locate::may_be_there(&entry.path),
        };
        self.tries.is_due(entry.path.clone(), is_there, now) || entry.warning.is_none()
    }

    fn add(
        &self,
        control: &ControlHandle,
        entry: &mut Entry,
        seen: Option<&Option<Sighting>>,
    ) -> Result<(), ApiError> {
        let size = match entry.size {
            Some(size) if self.embedded && matches!(seen, Some(None)) => {
                Some(fitting(size, Path::new(&entry.path))?)
            }
            size => size,
        };
        let added = control.add_device(entry.path.clone(), size.map(Bytes::get), false);
        let added = futures_lite::future::block_on(added).map(drop);
        if added.as_ref().is_err_and(|refusal| refusal.kind == ApiErrorKind::Invalid) {
            entry.unsuitable = seen.and_then(|seen| Some(seen.as_ref()?.disk.clone()));
        }
        added
    }
}

/// `size`, or what fits into the file system where `file` is to be, with a tenth left.
fn fitting(size: Bytes, file: &Path) -> Result<Bytes, ApiError> {
    let what = || format!("create the file {}", file.display());
    let folder = file.parent().unwrap_or(Path::new("/"));
    let free = ashlar_runtime::free_bytes(folder)
        .map_err(|error| ApiError::new(ApiErrorKind::Failed, what(), error.to_string()))?;
    match size.get().min(free / 10 * 9) / EMBEDDED_GRANULE {
        0 => {
            let why = format!("the file system has only {} free", Bytes::new(free).rounded());
            Err(ApiError::new(ApiErrorKind::NoSpace, what(), why)
                .hint("free some space, or add a disk: ashlar device add PATH"))
        }
        granules => Ok(Bytes::new(granules * EMBEDDED_GRANULE)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_embedded_file_is_no_larger_than_what_fits() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("disk0");
        let free = ashlar_runtime::free_bytes(folder.path()).unwrap();
        let all = fitting(Bytes::new(u64::MAX), &file).unwrap().get();
        assert!(all < free && all.is_multiple_of(EMBEDDED_GRANULE), "{all} of {free}");
        assert_eq!(fitting(Bytes::from_mib(1024), &file).unwrap(), Bytes::from_mib(1024));
        let refusal = fitting(Bytes::from_mib(1023), &file).unwrap_err();
        assert_eq!(refusal.kind, ApiErrorKind::NoSpace);
        assert!(fitting(Bytes::from_mib(1024), &file.join("none")).is_err());
    }
}
