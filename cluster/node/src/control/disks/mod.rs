//! Finding, identifying and opening the disks of pool devices and pass-through volumes.
//!
//! Everything here runs on the control reactor and reaches the machine through
//! [`DiskAccess`](crate::platform::DiskAccess).
//!
//! | Module | Contents |
//! |---|---|
//! | `probe` | reading a disk's identity and superblocks without locking it |
//! | `locate` | deciding which disk belongs to a device or volume |
//! | `host_disks` | recognising the disks that hosts can write to |
//! | `admit` | checks on a disk that an operator names |
//! | `configured` | the `[[device]]` entries of the configuration |
//! | `monitor` | the task that brings missing disks online when they appear |
//! | `hardware` | the model, the wear and the alarms of a disk |
//! | `backoff` | retry intervals |

mod admit;
mod backoff;
mod configured;
mod hardware;
mod host_disks;
mod locate;
pub(super) mod monitor;
mod probe;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{DeviceBackend, SelectedBackend};
use ashlar_control::service::{DiskContents, DiskSurvey, PathKind};
use ashlar_env::{Clock, Instant};
use ashlar_state::{ApiErrorKind, Device, NewDevice, Reason, State, Volume, is_same_disk};
use uuid::Uuid;

use super::disks::host_disks::{Exposure, HostDisks};
use super::disks::locate::{RecordedDisk, image_mismatch, possible_copy};
use super::disks::probe::{Contents, Probe, Prober};
pub(crate) use crate::control::disks::admit::admit;
pub(crate) use crate::control::disks::backoff::{Backoff, POLL_INTERVAL};
use crate::platform::{OpenDisk, OpenError, OpenErrorKind, OpenMode, Platform, is_pci_path};
use ashlar_env::timeout::within;

/// The timeout for opening or reading a disk. Other control-plane changes queue behind such a call.
const DISK_TIMEOUT: Duration = Duration::from_secs(30);

/// The duration of [`Wait::ForClose`].
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The duration of [`Wait::ForPredecessor`], counted from startup.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval between attempts to open a disk that is in use.
const IN_USE_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// How long to retry opening a disk that is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Fail immediately.
    No,
    /// This node may still be closing the disk. Stopping an NVMe controller takes a moment.
    ForClose,
    /// At startup. The kernel releases the disks of a killed process only when its last I/O has completed,
    /// which may be after the process has exited.
    ForPredecessor,
}

/// A disk that may be a device.
pub(crate) struct FoundDisk {
    pub path: String,
    /// True if the node's configuration lists it.
    pub is_configured: bool,
    /// The device of the control state whose recorded identity it has.
    pub recorded: Option<Uuid>,
}

/// Opens disks with timeouts, and tracks which are open.
pub(crate) struct Disks<P> {
    platform: Rc<P>,
    started: Instant,
    /// The backend of each open disk, by the id of its device or volume.
    open: RefCell<BTreeMap<Uuid, SelectedBackend>>,
    samples: hardware::Samples,
}

impl<P: Platform> Disks<P> {
    pub fn new(platform: Rc<P>) -> Rc<Self> {
        let started = platform.env().now();
        Rc::new(Self { platform, started, open: RefCell::default(), samples: hardware::Samples::default() })
    }

    /// Opens the disk of a pool device.
    pub async fn open_device(&self, path: &str, wait: Wait) -> Result<P::OpenDisk, OpenError> {
        self.open(path, OpenMode::Device, wait).await
    }

    /// Opens the disk of a new device, creating its file if necessary, and stores the disk's normalized path,
    /// size and identity in `new`. Also returns whether the file was created.
    pub async fn open_new_device(&self, new: &mut NewDevice) -> Result<(P::OpenDisk, bool), Reason> {
        new.path = self
            .normalize_path(&new.path)
            .map_err(|error| Reason::new(ApiErrorKind::NotFound, format!("{}: {error}", new.path)))?;
        let path = &new.path;
        self.path_kind(path).await.ok_or_else(|| unresponsive(path))?.check(path)?;
        let exists = is_pci_path(path) || {
            let exists = self.with_timeout(self.platform.exists(path)).await;
            exists.ok_or_else(|| unresponsive(path))?.unwrap_or(false)
        };
        let disk = match (exists, new.size_bytes) {
            // A controller may still be closing after its superblock was inspected.
            (true, _) if is_pci_path(path) => self.open_device(path, Wait::ForClose).await?,
            (true, _) => self.open_device(path, Wait::No).await?,
            (false, Some(size_bytes)) => {
                let created = self.with_timeout(self.platform.create(path, size_bytes)).await;
                created.ok_or_else(|| unresponsive(path))??
            }
            (false, None) => {
                let cause = format!("{path} does not exist, and no size was given to create it");
                return Err(Reason::new(ApiErrorKind::NotFound, cause).hint(
                    "check that the disk is connected or its file system is mounted; to create a new file, \
                     specify a size, such as --size 100GiB",
                ));
            }
        };
        new.size_bytes = Some(disk.info().size_bytes);
        new.identity = disk.identity().await;
        Ok((disk, !exists))
    }

    /// Returns how suitable `path` is for a new device, or `None` after a timeout.
    async fn path_kind(&self, path: &str) -> Option<PathKind> {
        if is_pci_path(path) {
            return Some(PathKind::Ordinary);
        }
        self.with_timeout(self.platform.path_kind(path)).await
    }

    /// Removes a file that [`Self::open_new_device`] created.
    pub async fn remove_file(&self, path: &str) {
        self.with_timeout(self.platform.remove_file(path)).await;
    }

    /// Opens the disk of a pass-through volume, read-only if requested or if it is not writable. Also returns
    /// whether it is read-only.
    pub async fn open_image(
        &self,
        path: &str,
        read_only: bool,
        wait: Wait,
    ) -> Result<(P::OpenDisk, bool), OpenError> {
        if !read_only {
            match self.open(path, OpenMode::Image, wait).await {
                Err(error) if error.kind == OpenErrorKind::NotWritable => {}
                opened => return opened.map(|disk| (disk, false)),
            }
        }
        Ok((self.open(path, OpenMode::ReadOnlyImage, wait).await?, true))
    }

    /// Checks that an image exists at `path`, and returns the normalized path.
    pub async fn find_image(&self, path: &str) -> Result<String, Reason> {
        let error = |kind, error: io::Error| Reason::new(kind, format!("{path}: {error}"));
        let normalized = self.normalize_path(path).map_err(|cause| error(ApiErrorKind::Invalid, cause))?;
        if is_pci_path(path) {
            return Ok(normalized);
        }
        match self.with_timeout(self.platform.exists(path)).await.ok_or_else(|| unresponsive(path))? {
            Ok(true) => Ok(normalized),
            Ok(false) => {
                Err(Reason::new(ApiErrorKind::NotFound, format!("{path} does not exist on this node")))
            }
            Err(cause) => Err(error(ApiErrorKind::Failed, cause)),
        }
    }

    /// Checks that `disk`, just opened at `path`, is the disk of `volume`. The search that found the path
    /// held no lock, so this check is the authoritative one.
    pub async fn verify_image(
        &self,
        state: &State,
        volume: &Volume,
        path: &str,
        disk: &P::OpenDisk,
    ) -> Result<(), String> {
        let is_first_open = volume.identity.is_unknown();
        let found = disk.identity().await;
        let probe = match Probe::at(&*self.platform, path).await {
            Ok(probe) if is_first_open => Some(probe.read(&*self.platform).await),
            probe => probe.ok(),
        };
        let is_path_trusted = is_first_open || probe.as_ref().is_none_or(|probe| !probe.disk.is_kernel_name);
        let cause = match probe.as_ref().map(|probe| probe.contents) {
            Some(Contents::Device(claim)) if claim.device_in(state).is_some_and(Device::is_open) => {
                format!("{path} is now a different disk (device {} of this node)", claim.id)
            }
            _ if volume.identity.matches(&found).unwrap_or(is_path_trusted) => {
                let recorded: Vec<_> = RecordedDisk::all(state).collect();
                match probe.and_then(|probe| RecordedDisk::Image(volume, path).ambiguity(&probe, &recorded)) {
                    Some(cause) => cause,
                    None => return Ok(()),
                }
            }
            _ => image_mismatch(path, &volume.identity, &found),
        };
        Err(cause)
    }

    /// Returns `path` as the control state records it.
    pub fn normalize_path(&self, path: &str) -> io::Result<String> {
        self.platform.normalize_path(path)
    }

    /// Classifies the file or block device at the normalized `path`. Returns `None` if its contents are
    /// unknown.
    pub async fn contents_of(&self, state: &State, path: &str) -> Option<DiskContents> {
        let probe = self.examine(path).await?;
        if self.certain_exposure(state, &probe).await.is_some() {
            return Some(DiskContents::Other);
        }
        let Probe { path, disk, contents } = probe;
        match contents {
            Contents::Device(claim) if claim.is_imitation_in(state) => Some(DiskContents::Other),
            Contents::Device(claim) => {
                Some(DiskContents::Device { device: claim.id, path, identity: disk.identity })
            }
            Contents::Container(_) | Contents::HostData | Contents::Other => Some(DiskContents::Other),
            Contents::Unread | Contents::UnusableSuperblock => None,
        }
    }

    /// Returns why not even an operator can make the disk of `probe` a device, if hosts can write to it.
    async fn certain_exposure(&self, state: &State, probe: &Probe) -> Option<String> {
        match HostDisks::find(&self.prober(), state).await.exposure(probe)? {
            Exposure::Certain(cause) => Some(cause),
            Exposure::Possible(_) => None,
        }
    }

    fn prober(&self) -> Rc<Prober<P>> {
        Prober::new(self.platform.env().clone(), Rc::clone(&self.platform))
    }

    /// Returns each disk that may be a device: among the `configured` paths, those of the devices in `state`, and the
    /// machine's unused block devices. Also returns why configured disks were passed over. Waits at most 10 s for disks.
    pub async fn find_devices(&self, state: &State, configured: &[String]) -> (Vec<FoundDisk>, Vec<String>) {
        let configured: Vec<_> =
            configured.iter().filter_map(|path| self.normalize_path(path).ok()).collect();
        let devices = || state.local_devices().filter(|device| device.is_open());
        let named: BTreeSet<_> =
            configured.iter().chain(devices().map(|device| &device.path)).cloned().collect();
        let (controllers, named): (Vec<_>, Vec<_>) = named.into_iter().partition(|path| is_pci_path(path));
        let paths =
            named.into_iter().chain(self.platform.unclaimed_block_devices().await).map(|path| (path, 0));
        let prober = self.prober();
        let host_disks = HostDisks::find(&prober, state).await;
        let mut probes: Vec<_> = prober.scan(paths.collect()).await.into_values().flatten().collect();
        // Of several paths to one disk, the one that is evidence of its identity is preferred.
        probes.sort_by_key(|it| {
            (!configured.contains(&it.path), devices().all(|device| device.path != it.path))
        });
        let mut found = Vec::new();
        let mut problems = Vec::new();
        let mut targets = BTreeSet::new();
        for probe in probes.into_iter().filter(|it| targets.insert(it.disk.target.clone())) {
            let is_configured = configured.contains(&probe.path);
            let is_vouched_for = |it: &Exposure| {
                matches!(it, Exposure::Possible(_)) && is_configured && probe.has_stable_path()
            };
            if let Some(exposure) = host_disks.exposure(&probe).filter(|it| !is_vouched_for(it)) {
                problems.extend(
                    is_configured.then(|| format!("a disk was passed over: {}", exposure.into_cause())),
                );
                continue;
            }
            let recorded = match probe.contents {
                Contents::Device(claim) => {
                    claim.device_in(state).filter(|it| possible_copy(it, &probe, &configured).is_none())
                }
                Contents::UnusableSuperblock => None,
                _ => continue,
            };
            found.push(FoundDisk { path: probe.path, is_configured, recorded: recorded.map(|it| it.id) });
        }
        for path in
            controllers.into_iter().filter(|it| state.catalog().image_on(state.local_node(), it).is_none())
        {
            let recorded = devices().find(|device| device.path == path).map(|device| device.id);
            found.push(FoundDisk { is_configured: configured.contains(&path), path, recorded });
        }
        (found, problems)
    }

    /// Records that `disk` is open for the device or volume `id`.
    pub fn register(&self, id: Uuid, disk: &P::OpenDisk) {
        self.open.borrow_mut().insert(id, disk.backend());
    }

    /// Records that the disk of the device or volume `id` is closed.
    pub fn unregister(&self, id: Uuid) {
        self.open.borrow_mut().remove(&id);
    }

    /// Returns true if the disk of the device or volume `id` is open.
    pub fn is_open(&self, id: Uuid) -> bool {
        self.open.borrow().contains_key(&id)
    }

    /// Returns true if the disk of the device or volume `id` is open and is not a file.
    pub fn is_block_device(&self, id: Uuid) -> bool {
        self.open.borrow().get(&id).is_some_and(|selected| selected.backend != DeviceBackend::File)
    }

    /// Returns true if the open `device` is a file, and its path is not known to lead to that file any more.
    pub async fn is_other_file(&self, device: &Device) -> bool {
        if self.is_block_device(device.id) {
            return false;
        }
        let found = self.with_timeout(self.platform.metadata(&device.path)).await.and_then(Result::ok);
        found.is_none_or(|found| device.identity.matches(&found.identity) == Some(false))
    }

    /// Returns true if the open `device` is a block device or a controller that is no longer at its path. A file stays
    /// readable without its path.
    pub async fn is_unplugged(&self, device: &Device) -> bool {
        if is_pci_path(&device.path) {
            return !self.platform.is_controller_bound(&device.path).await;
        }
        if !self.is_block_device(device.id) {
            return false;
        }
        match self.with_timeout(Probe::at(&*self.platform, &device.path)).await {
            Some(Ok(found)) => {
                device.identity.attachment.is_some()
                    && !device.identity.is_same_attachment(&found.disk.identity)
            }
            Some(Err(error)) => error.kind() == io::ErrorKind::NotFound,
            None => false,
        }
    }

    /// Returns what is known about the disk at `path` without opening it.
    pub async fn survey(&self, path: &str) -> DiskSurvey {
        let path = self.normalize_path(path).unwrap_or_else(|_| path.to_owned());
        let found = match is_pci_path(&path) {
            true => None,
            false => self.with_timeout(self.platform.metadata(&path)).await,
        };
        let is_absent = matches!(&found, Some(Err(error)) if error.kind() == io::ErrorKind::NotFound);
        let (size_bytes, identity) =
            found.and_then(Result::ok).map(|disk| (disk.size_bytes, disk.identity)).unzip();
        let kind = self.path_kind(&path).await.unwrap_or_default();
        DiskSurvey { path, is_absent, kind, size_bytes, identity: identity.unwrap_or_default() }
    }

    /// Returns the backend of each open disk, by the id of its device or volume.
    pub fn backends(&self) -> BTreeMap<Uuid, SelectedBackend> {
        self.open.borrow().clone()
    }

    async fn open(&self, path: &str, mode: OpenMode, wait: Wait) -> Result<P::OpenDisk, OpenError> {
        let env = self.platform.env();
        let deadline = match wait {
            Wait::No => env.now(),
            Wait::ForClose => env.now().plus(CLOSE_TIMEOUT),
            Wait::ForPredecessor => self.started.plus(PREDECESSOR_TIMEOUT),
        };
        loop {
            match self.with_timeout(self.platform.open(path, mode)).await.ok_or_else(|| unresponsive(path))? {
                Err(error) if error.kind == OpenErrorKind::InUse && env.now() < deadline => {
                    env.sleep_until(env.now().plus(IN_USE_RETRY_INTERVAL)).await;
                }
                opened => return opened,
            }
        }
    }

    /// Probes and reads the file or block device at `path`. Returns `None` on failure or timeout.
    async fn examine(&self, path: &str) -> Option<Probe> {
        let platform = &*self.platform;
        self.with_timeout(async { Some(Probe::at(platform, path).await.ok()?.read(platform).await) }).await?
    }

    /// Returns the first of the `known` paths that currently leads to the same disk as `path`.
    async fn find_alias<'a>(&self, known: impl IntoIterator<Item = &'a str>, path: &str) -> Option<&'a str> {
        let known: Vec<_> = known.into_iter().collect();
        if known.is_empty() {
            return None;
        }
        let paths = known.iter().copied().chain([path]).map(str::to_owned).collect();
        let targets = self.platform.resolve_paths(paths).await;
        let target = targets.last()?;
        let mut known = known.into_iter().zip(&targets);
        known.find(|(known, other)| *known == path || is_same_disk(other, target)).map(|(known, _)| known)
    }

    /// Returns the result of `call`, or `None` after [`DISK_TIMEOUT`].
    async fn with_timeout<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        within(self.platform.env(), DISK_TIMEOUT, call).await
    }
}

fn unresponsive(path: &str) -> OpenError {
    let message = format!("{path}: the disk does not respond and was not modified; check the kernel log");
    OpenError { kind: OpenErrorKind::Other, message }
}
