//! The task that brings missing and configured disks online when they appear.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_api::{Finding, Phase};
use ashlar_control::service::{ControlHandle, DeviceFault};
use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Instant};
use ashlar_state::{Action, Command, NodeReport, State};
use uuid::Uuid;

use super::Disks;
use super::backoff::{Backoff, POLL_INTERVAL};
use super::configured::ConfiguredDevices;
use super::locate::{Location, Locator, RecordedDisk};
use crate::control::storage::NodeStorage;
use crate::control::volumes::Volumes;
use crate::platform::{OpenDisk, Platform};
use crate::settings::Settings;

/// The fault that is reported for a disk that is absent.
const ABSENT: &str = "the disk is not connected";

/// Tracks the disks that the node should have open and does not.
pub(crate) struct Monitor<P: Platform> {
    platform: Rc<P>,
    storage: Rc<NodeStorage<P>>,
    volumes: Rc<Volumes<P>>,
    control: ControlHandle,
    locator: Locator<P>,
    configured: RefCell<Rc<ConfiguredDevices<P>>>,
    /// The entries of a reloaded configuration, until the next poll adopts them.
    reloaded: RefCell<Option<ConfiguredDevices<P>>>,
    backoff: RefCell<Backoff<Uuid>>,
    /// Disks whose reported fault is that the search rejected its candidates.
    rejected: RefCell<BTreeSet<Uuid>>,
}

impl<P: Platform> Monitor<P> {
    pub fn new(
        disks: Rc<Disks<P>>,
        storage: Rc<NodeStorage<P>>,
        volumes: Rc<Volumes<P>>,
        control: &ControlHandle,
        settings: &Settings,
    ) -> Self {
        let platform = Rc::clone(&disks.platform);
        let configured = ConfiguredDevices::new(disks, &settings.config.devices, settings.embedded);
        Self {
            locator: Locator::new(Rc::clone(&platform), configured.paths()),
            platform,
            storage,
            volumes,
            control: control.for_startup(),
            configured: RefCell::new(Rc::new(configured)),
            reloaded: RefCell::default(),
            backoff: RefCell::default(),
            rejected: RefCell::default(),
        }
    }

    /// Finds the disks of `state` at startup, before any is opened, and records their locations.
    ///
    /// Returns the state to open them by, and the disks that must not be opened, each with the reason.
    pub async fn locate_all(&self, state: &State) -> (State, BTreeMap<Uuid, DeviceFault>) {
        let wanted: Vec<_> = RecordedDisk::all(state).collect();
        let mut located = state.clone();
        let mut rejected = BTreeMap::new();
        for (&disk, location) in wanted.iter().zip(self.locator.locate(state, &wanted).await) {
            if let Some(action) = change_of(disk, &location) {
                // The disk is served even if the control state cannot be written now.
                let _ = located.apply(&Command { time_ms: 0, action: action.clone() });
                let _ = self.control.submit(action).await;
            }
            if let Location::Rejected { fault, .. } = location {
                rejected.insert(disk.id(), fault);
            }
        }
        self.rejected.replace(rejected.keys().copied().collect());
        (located, rejected)
    }

    /// Adds the configured devices, extends the device files whose configured size was raised, and records
    /// missing identities. The disks are ready afterwards.
    pub async fn finish_startup(&self) {
        self.add_configured().await;
        self.grow_devices().await;
        self.record_identities().await;
    }

    /// Replaces the configured devices at the next poll. A device that is no longer listed stays in the pool.
    pub fn reload(&self, devices: &[ashlar_config::Device]) {
        self.reloaded.replace(Some(self.configured().with_entries(devices)));
    }

    /// Polls once per second until the node stops. May be delayed indefinitely by a disk that hangs.
    pub async fn run(&self) {
        loop {
            self.platform.env().sleep_until(P::next_poll(self.now(), POLL_INTERVAL)).await;
            if self.control.phase() != Phase::Ready {
                return;
            }
            if let Some(configured) = self.reloaded.take() {
                self.locator.set_configured(configured.paths());
                self.configured.replace(Rc::new(configured));
                self.grow_devices().await;
            }
            self.reopen_missing().await;
            self.add_configured().await;
            self.record_identities().await;
        }
    }

    /// Returns a finding for each configured device that could not be added.
    pub fn findings(&self, state: &State) -> Vec<Finding> {
        self.configured().findings(state)
    }

    fn now(&self) -> Instant {
        self.platform.env().now()
    }

    fn configured(&self) -> Rc<ConfiguredDevices<P>> {
        Rc::clone(&self.configured.borrow())
    }

    async fn grow_devices(&self) {
        let state = self.control.state();
        let configured = self.configured();
        for device in state.local_devices() {
            self.storage.grow_device(device.id, configured.size_bytes_min(&device.path).await).await;
        }
    }

    async fn add_configured(&self) {
        self.configured().add_pending(&self.control, &self.locator, &self.storage.missing_devices()).await;
    }

    async fn reopen_missing(&self) {
        let state = self.control.state();
        let devices =
            self.storage.missing_devices().into_iter().filter_map(|id| state.devices().all().get(&id));
        let devices = devices.filter(|device| device.is_open() && !self.storage.is_device_hung(device.id));
        let devices = devices.map(RecordedDisk::Device);
        let volumes = self.volumes.missing_images().into_iter();
        let volumes = volumes.filter_map(|id| state.catalog().volumes().get(&ashlar_state::VolumeId(id.0)));
        let wanted: Vec<_> = devices.chain(volumes.filter_map(RecordedDisk::image)).collect();
        for (&disk, location) in wanted.iter().zip(self.locator.locate(&state, &wanted).await) {
            let is_present = matches!(location, Location::At { .. } | Location::Unverified);
            let is_due = self.backoff.borrow_mut().is_due_if_present(disk.id(), is_present, self.now());
            let is_recorded = match change_of(disk, &location).filter(|_| is_due || !is_present) {
                // The control plane logs errors.
                Some(action) => self.control.submit(action).await.is_ok(),
                None => true,
            };
            match location {
                Location::Rejected { fault, .. } => {
                    self.rejected.borrow_mut().insert(disk.id());
                    self.explain_fault(disk, fault);
                }
                Location::Absent if self.rejected.borrow_mut().remove(&disk.id()) => {
                    self.explain_fault(disk, ABSENT.into());
                }
                _ if is_due && is_recorded => self.reopen(disk).await,
                _ => {}
            }
        }
    }

    async fn reopen(&self, disk: RecordedDisk<'_>) {
        let action = match disk {
            RecordedDisk::Device(device) => Action::ReopenDevice { device: device.id, clear_failure: false },
            RecordedDisk::Image(volume, _) if self.volumes.is_awaited(VolumeId(volume.id.0)) => {
                Action::ReopenVolume { volume: volume.id }
            }
            // It has lost writes, which an operator must accept.
            RecordedDisk::Image(..) => return,
        };
        if self.control.submit(action).await.is_ok() {
            tracing::info!(disk = %disk.id(), "missing disk is back online");
        }
    }

    /// Replaces the reported fault of `disk`, if it still has one.
    fn explain_fault(&self, disk: RecordedDisk<'_>, fault: DeviceFault) {
        let id = VolumeId(disk.id());
        match disk {
            RecordedDisk::Device(device) => self.storage.explain_fault(device.id, fault),
            RecordedDisk::Image(..) if self.volumes.is_awaited(id) => {
                self.volumes.explain_fault(id, fault.cause)
            }
            RecordedDisk::Image(..) => {}
        }
    }

    /// Records the identity of open images that have none. An NVMe controller reports it only once open.
    async fn record_identities(&self) {
        let state = self.control.state();
        for (volume, open) in self.volumes.unidentified_images(&state) {
            let Some(disk) = RecordedDisk::image(volume) else { continue };
            let identity = open.identity().await;
            drop(open);
            if !identity.is_unknown() && self.backoff.borrow_mut().is_due(disk.id(), self.now()) {
                let (disk, path) = (disk.id(), disk.path().to_owned());
                let _ =
                    self.control.submit(Action::LocateDisk { disk, path, identity: Some(identity) }).await;
            }
        }
    }
}

/// Returns the action that records `location`, unless the control state has it already.
fn change_of(disk: RecordedDisk<'_>, location: &Location) -> Option<Action> {
    match location {
        Location::At { path, identity } => {
            if path != disk.path() {
                tracing::warn!(disk = %disk.id(), from = disk.path(), to = path, "disk has a new path");
            }
            if disk.identity().matches(identity) == Some(false) {
                tracing::warn!(
                    device = %disk.id(),
                    path,
                    "device was opened from a copy of its original file"
                );
            }
            let is_recorded = path == disk.path() && identity == disk.identity() && !disk.is_displaced();
            let disk = disk.id();
            let path = path.clone();
            let identity = Some(identity.clone());
            (!is_recorded).then_some(Action::LocateDisk { disk, path, identity })
        }
        Location::Rejected { displaced: true, .. } if !disk.is_displaced() => {
            Some(Action::Report(NodeReport::DisplaceDisk { disk: disk.id() }))
        }
        _ => None,
    }
}
