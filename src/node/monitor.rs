//! The thread that picks up disks and listen addresses when they appear.
//!
//! Examining a disk can block for minutes, so this runs on neither a reactor nor the control thread.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use ashlar_config::Device;
use ashlar_control::api::Phase;
use ashlar_control::service::{ControlHandle, Node};
use ashlar_env::units::VolumeId;
use ashlar_state::{self as state, Action, Command, State};
use futures_lite::future::block_on;
use uuid::Uuid;

use super::RunningNode;
use super::devices::ConfiguredDevices;
use super::listen::UnassignedAddress;
use super::locate::{Location, Locator, Wanted};
use super::probe::identity_of;
use super::returning::{LOOK, Tries};

/// Why a disk is not in use whose path leads nowhere.
const ABSENT: &str = "the disk is missing; it comes back online when it is reconnected";

/// Tracks the disks and addresses that the node should have and does not.
pub(crate) struct Monitor {
    node: Arc<RunningNode>,
    control: ControlHandle,
    locator: Locator,
    configured: ConfiguredDevices,
    addresses: Vec<UnassignedAddress>,
    tries: Tries<Uuid>,
    /// Disks whose reported fault is that the search refused what it found.
    refused: BTreeSet<Uuid>,
}

impl Monitor {
    /// Creates the monitor of `node`, whose control plane must be connected. `embedded`: the configured
    /// file may be created smaller, where less fits.
    pub fn new(node: &Arc<RunningNode>, devices: &[Device], embedded: bool) -> Self {
        let configured = ConfiguredDevices::new(devices, embedded);
        Self {
            node: Arc::clone(node),
            control: node.control.get().expect("the control plane is connected").for_startup(),
            locator: Locator::new(configured.paths()),
            configured,
            addresses: Vec::new(),
            tries: Tries::default(),
            refused: BTreeSet::new(),
        }
    }

    /// Finds the disks of `state` at startup, before any is opened, and records where they are.
    ///
    /// Returns the state to open them by, and the disks that must not be opened, each with the reason.
    pub fn locate_all(&mut self, state: &State) -> (State, BTreeMap<Uuid, String>) {
        let wanted: Vec<_> = Wanted::all(state).collect();
        let (mut located, mut refused) = (state.clone(), BTreeMap::new());
        for (&disk, location) in wanted.iter().zip(self.locator.locate(state, &wanted)) {
            if let Some(action) = change_of(disk, &location) {
                // The disk is served even if the control state cannot be written now.
                let _ = located.apply(&Command { time_ms: 0, action: action.clone() });
                let _ = block_on(self.control.submit(action));
            }
            if let Location::Refused { why, .. } = location {
                refused.insert(disk.id(), why);
            }
        }
        self.refused = refused.keys().copied().collect();
        (located, refused)
    }

    /// Adds the configured devices and reports those that cannot be added, as well as `addresses`. Extends
    /// the device files whose size was raised in `sized`. The node is ready afterwards.
    pub fn finish_startup(&mut self, addresses: Vec<UnassignedAddress>, sized: &[Device]) {
        self.addresses = addresses;
        self.pick_up_configured();
        self.node.grow_devices(sized);
        self.learn_identities();
    }

    /// Polls once per second until the node stops.
    pub fn run(mut self) {
        loop {
            std::thread::sleep(LOOK);
            if self.node.phase() != Phase::Ready {
                return;
            }
            self.take_back_missing();
            self.pick_up_configured();
            self.learn_identities();
        }
    }

    fn now(&self) -> ashlar_env::Instant {
        ashlar_env::Instant(0).plus(Instant::now() - self.node.started)
    }

    fn pick_up_configured(&mut self) {
        self.addresses.retain_mut(|address| !address.try_listen(&self.node));
        let (missing, now) = (self.node.storage.missing_devices(), self.now());
        self.configured.add_pending(&self.control, &self.locator, &missing, now);
        let warnings =
            self.addresses.iter().map(UnassignedAddress::warning).chain(self.configured.warnings());
        self.node.book.lock().expect("no panic while held").pending = warnings.collect();
    }

    fn take_back_missing(&mut self) {
        let state = self.control.state();
        let devices =
            self.node.storage.missing_devices().into_iter().filter_map(|id| state.devices().get(&id));
        let volumes = self.node.images.missing().into_iter();
        let volumes = volumes.filter_map(|id| state.volumes().get(&state::VolumeId(id.0)));
        let devices = devices.filter(|device| device.is_open()).map(Wanted::Device);
        let wanted: Vec<_> = devices.chain(volumes.filter_map(Wanted::image)).collect();
        let locations = self.locator.locate(&state, &wanted);
        for (&disk, location) in wanted.iter().zip(locations) {
            let is_there = matches!(location, Location::At { .. } | Location::Unverified);
            let is_due = self.tries.is_due(disk.id(), is_there, self.now());
            let change = change_of(disk, &location).filter(|_| is_due || !is_there);
            // The control plane logs refusals.
            let is_recorded = change.is_none_or(|action| block_on(self.control.submit(action)).is_ok());
            match location {
                Location::Refused { why, .. } => {
                    self.refused.insert(disk.id());
                    self.explain(disk, why);
                }
                Location::Absent if self.refused.remove(&disk.id()) => self.explain(disk, ABSENT.to_owned()),
                _ if is_due && is_recorded => self.reopen(disk),
                _ => {}
            }
        }
    }

    fn reopen(&self, disk: Wanted<'_>) {
        let action = match disk {
            Wanted::Device(device) => Action::ReopenDevice { device: device.id, clear_failure: false },
            Wanted::Image(volume, _) if self.node.images.is_awaited(VolumeId(volume.id.0)) => {
                Action::ReopenVolume { volume: volume.id }
            }
            // It has lost writes, which an operator must accept.
            Wanted::Image(..) => return,
        };
        if block_on(self.control.submit(action)).is_ok() {
            tracing::info!(disk = %disk.id(), "missing disk is back online");
        }
    }

    /// Replaces the reported fault of `disk`, if it still has one.
    fn explain(&self, disk: Wanted<'_>, why: String) {
        let id = VolumeId(disk.id());
        match disk {
            Wanted::Device(device) => self.node.storage.explain_fault(device.id, why),
            Wanted::Image(..) if self.node.images.is_awaited(id) => {
                if let Some(fault) = self.node.book.lock().expect("no panic while held").faults.get_mut(&id) {
                    *fault = why;
                }
            }
            Wanted::Image(..) => {}
        }
    }

    /// Records the identity of served images that have none: an NVMe controller shows its own only once open.
    fn learn_identities(&mut self) {
        let state = self.control.state();
        for (volume, device) in self.node.images.unidentified(&state) {
            let (identity, Some(disk)) = (identity_of(device.names()), Wanted::image(volume)) else {
                continue;
            };
            drop(device);
            if !identity.is_unknown() && self.tries.is_time(disk.id(), self.now()) {
                let (disk, path) = (disk.id(), disk.path().to_owned());
                let _ = block_on(self.control.submit(Action::LocateDisk {
                    disk,
                    path,
                    identity: Some(identity),
                }));
            }
        }
    }
}

/// Returns the action that records `location`, unless the control state has it already.
fn change_of(disk: Wanted<'_>, location: &Location) -> Option<Action> {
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
            let (disk, path, identity) = (disk.id(), path.clone(), Some(identity.clone()));
            (!is_recorded).then_some(Action::LocateDisk { disk, path, identity })
        }
        Location::Refused { displaced: true, .. } if !disk.is_displaced() => {
            Some(Action::DisplaceDisk { disk: disk.id() })
        }
        _ => None,
    }
}
