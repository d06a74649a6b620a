//! Samples what the disks of the pool report about themselves, and turns their alarms into findings.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{Finding, HardwareView, codes};
use ashlar_control::service::ControlHandle;
use ashlar_env::{Clock, Instant, Spawn};
use ashlar_state::{Device, DeviceClass, Reason, State};
use uuid::Uuid;

use super::{Disks, POLL_INTERVAL, unresponsive};
use crate::platform::{Platform, is_pci_path};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);
/// A disk that is used up in five years has half a year left at this wear.
const WEAR_PERCENT_WARNING: u64 = 90;

struct Sample {
    /// The last figures stay when the disk fails, because the operator needs the serial number to find the disk.
    view: Option<HardwareView>,
    /// `None` while the disk is being read, so that a disk that hangs ties up only one thread.
    due: Option<Instant>,
}

/// The latest sample of each device.
#[derive(Default)]
pub(super) struct Samples(RefCell<BTreeMap<Uuid, Sample>>);

impl<P: Platform> Disks<P> {
    /// Samples the open disks of this node's devices periodically. Never returns.
    pub async fn sample_hardware(self: Rc<Self>, control: ControlHandle) {
        let env = self.platform.env();
        loop {
            env.sleep_until(P::next_poll(env.now(), POLL_INTERVAL)).await;
            let state = control.state();
            let now = env.now();
            self.samples.0.borrow_mut().retain(|id, _| state.devices().all().get(id).is_some());
            for device in state.local_devices().filter(|device| self.is_block_device(device.id)) {
                let mut samples = self.samples.0.borrow_mut();
                let sample = samples.entry(device.id).or_insert(Sample { view: None, due: Some(now) });
                if sample.due.take_if(|due| *due <= now).is_some() {
                    drop(samples);
                    env.spawn(Rc::clone(&self).sample(device.clone()));
                }
            }
        }
    }

    async fn sample(self: Rc<Self>, device: Device) {
        let mut view = self.platform.hardware(&device.path).await;
        // After a swap, the path leads to the new disk although the node still has the old disk open.
        if view.is_some() && !is_pci_path(&device.path) {
            let found = self.platform.metadata(&device.path).await;
            view = view
                .filter(|_| found.is_ok_and(|found| device.identity.matches(&found.identity) != Some(false)));
        }
        if let Some(sample) = self.samples.0.borrow_mut().get_mut(&device.id) {
            sample.view = view.or(sample.view.take());
            sample.due = Some(self.platform.env().now().plus(SAMPLE_INTERVAL));
        }
    }

    /// Returns the class that the disk at `path` has unless the operator gives it another.
    pub async fn detect_class(&self, path: &str) -> Result<DeviceClass, Reason> {
        Ok(self.with_timeout(self.platform.detect_class(path)).await.ok_or_else(|| unresponsive(path))?)
    }

    /// Returns the latest figures of each device that has any.
    pub fn hardware(&self) -> BTreeMap<Uuid, HardwareView> {
        self.samples.0.borrow().iter().filter_map(|(id, sample)| Some((*id, sample.view.clone()?))).collect()
    }

    /// Returns the alarms of the disks that are in use. A failed or missing device has a finding of its own.
    pub fn hardware_findings(&self, state: &State) -> Vec<Finding> {
        let views = self.hardware();
        let node = state.membership().node_name(state.local_node());
        let is_in_use = |it: &&Device| it.is_open() && it.failure.is_none() && self.is_block_device(it.id);
        let mut findings = Vec::new();
        for device in state.local_devices().filter(is_in_use) {
            let Some(view) = views.get(&device.id) else { continue };
            let serial =
                view.serial.as_ref().map(|it| format!(" Its serial number is {it}.")).unwrap_or_default();
            let mut add = |definition, problem: &str| {
                let cause = format!("Disk {} of node {node} {problem}.{serial}", device.path);
                findings.push(Finding::new(definition, device.id, cause));
            };
            if view.predicts_failure == Some(true) {
                add(&codes::hardware::DISK_PREDICTS_FAILURE, "reports that it is no longer reliable");
            } else if let Some(percent @ WEAR_PERCENT_WARNING..) = view.wear_percent {
                add(
                    &codes::hardware::DISK_WEARING_OUT,
                    &format!("has used {percent} % of its rated endurance"),
                );
            }
            if view.temperature_alarm == Some(true) {
                add(&codes::hardware::DISK_TEMPERATURE_ALARM, "reports a temperature outside its limits");
            }
        }
        findings
    }
}
