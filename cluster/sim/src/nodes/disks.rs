//! Disk faults and disk maintenance of one node.
//!
//! The two belong together because faults must stay within the replica count: after each fault, the
//! administrator follows `docs/replacing-a-disk.md` and waits until the node is healthy again.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::service::{Live, Scope};
use ashlar_env::Rng;
use ashlar_env::timeout::within;
use ashlar_sim::conformance::sleep;
use ashlar_sim::{Control, DiskFaults, DiskId, Rate, SimEnv};
use ashlar_state::{
    Action, ApiErrorKind, DeviceClass, DeviceState, DiskIdentity, Event, NewDevice, NodeReport, State,
};
use uuid::Uuid;

use super::machine::Machine;
use super::operator::{Object, Operator};
use crate::agenda::turns;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A disk fault with its repair, or a maintenance task.
#[derive(Clone, Copy, Debug)]
pub enum DiskEvent {
    Loss,
    Absence { changes_path: bool },
    Slowness,
    WriteErrors(Rate),
    Replacement,
    Check,
}

pub struct DiskAdmin {
    control: Control,
    operator: Rc<Operator>,
    machine: Rc<Machine>,
    env: SimEnv,
    /// The behaviour of a disk without a fault.
    normal: DiskFaults,
    devices: BTreeMap<Uuid, DiskId>,
    /// The device of class `hdd`, if there is or was one.
    hard_disk: Option<Uuid>,
    /// The devices whose disks are gone, and that the control state still lists.
    lost: Vec<Uuid>,
    /// The disks of other nodes that were connected, but not added yet.
    arrived: Vec<(Uuid, DiskId)>,
    last_path: u32,
    /// The last health problem that the node reported.
    problem: String,
}

impl DiskAdmin {
    pub fn new(control: Control, operator: Rc<Operator>, normal: DiskFaults) -> Self {
        let (machine, env) = (Rc::clone(operator.machine()), operator.env.clone());
        let (devices, hard_disk, lost, arrived, problem) = Default::default();
        Self {
            control,
            operator,
            machine,
            env,
            normal,
            devices,
            hard_disk,
            lost,
            arrived,
            last_path: 0,
            problem,
        }
    }

    pub fn operator(&self) -> &Rc<Operator> {
        &self.operator
    }

    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns what the administrator was last waiting for.
    pub fn problem(&self) -> &str {
        &self.problem
    }

    pub async fn add_initial_devices(&mut self) {
        for _ in 0..self.machine.plan.devices {
            self.add_device().await;
        }
    }

    /// Injects the planned number of faults and maintenance tasks, one after the other.
    pub async fn run(&mut self, scripted: &[DiskEvent]) {
        for event in turns(scripted, self.machine.plan.disk_events) {
            while event.is_some()
                && self.machine.state().is_none_or(|state| state.catalog().volumes().is_empty())
            {
                sleep(&self.env, POLL_INTERVAL / 10).await;
            }
            let commands = self.operator.commands.wait(2 + self.env.random_below(8));
            within(&self.env, Duration::from_secs(2), commands).await;
            self.pause(Duration::from_millis(5)).await;
            self.run_event(event).await;
        }
    }

    /// Performs `event`, or a random one.
    pub async fn run_event(&mut self, event: Option<DiskEvent>) {
        match event.unwrap_or_else(|| self.any_event()) {
            DiskEvent::Loss => self.destroy().await,
            DiskEvent::Absence { changes_path } => self.unplug(changes_path).await,
            DiskEvent::Slowness => self.slow_down().await,
            DiskEvent::WriteErrors(rate) => self.fail_writes(rate).await,
            DiskEvent::Replacement => self.replace(self.any_device()).await,
            DiskEvent::Check => self.check().await,
        }
    }

    pub fn any_event(&self) -> DiskEvent {
        match self.env.random_below(8) {
            0 if self.machine.plan.redundancy > 0 => DiskEvent::Loss,
            0..3 => DiskEvent::Absence { changes_path: self.env.random_below(3) == 0 },
            3 => DiskEvent::Slowness,
            4 | 5 => DiskEvent::WriteErrors(Rate::percent(20)),
            6 => DiskEvent::Replacement,
            _ => DiskEvent::Check,
        }
    }

    /// Sets the behaviour of all disks.
    pub fn set_faults(&self, faults: DiskFaults) {
        self.devices.values().for_each(|disk| self.control.set_disk_faults(*disk, Some(faults)));
    }

    /// Sleeps for a random time below `max`.
    async fn pause(&self, max: Duration) {
        sleep(&self.env, Duration::from_micros(self.env.random_below(max.as_micros() as u64))).await;
    }

    fn any_device(&self) -> Uuid {
        let index = self.env.random_below(self.devices.len() as u64) as usize;
        *self.devices.keys().nth(index).expect("the index is in range")
    }

    fn new_path(&mut self) -> String {
        self.last_path += 1;
        format!("/dev/sim{}", self.last_path)
    }

    pub async fn add_device(&mut self) {
        self.add_device_with(None).await;
    }

    /// Adds a device whose disk has `faults`, or else the normal behaviour.
    pub async fn add_device_with(&mut self, faults: Option<DiskFaults>) {
        let (id, path) = (self.operator.new_id(), self.new_path());
        let disk = self.control.disk(&format!("{} {path}", self.machine.name), self.machine.plan.disk);
        self.control.set_disk_faults(disk, faults);
        self.control.record_writes(disk);
        self.machine.bays.plug(&path, disk);
        let lacks_hard_disk = self.hard_disk.is_none_or(|it| !self.devices.contains_key(&it));
        if self.machine.plan.has_hard_disk && lacks_hard_disk && !self.devices.is_empty() {
            self.hard_disk = Some(id);
        }
        let new = NewDevice {
            id,
            path,
            size_bytes: None,
            class: (self.hard_disk == Some(id)).then_some(DeviceClass::HDD),
            force: false,
            identity: DiskIdentity::default(),
            secret_hash: None,
            replaces: None,
        };
        self.operator.create(Object::Device(id), Action::AddDevice(new)).await;
        self.devices.insert(id, disk);
    }

    /// Returns the actions by which the hard disk and another device exchange their classes. The caller must submit them.
    pub fn swap_classes(&mut self) -> Vec<Action> {
        let former = self.hard_disk.filter(|it| self.devices.contains_key(it));
        let Some((former, new)) = former.zip(self.devices.keys().copied().find(|it| Some(*it) != former))
        else {
            return Vec::new();
        };
        self.hard_disk = Some(new);
        [(new, DeviceClass::HDD), (former, DeviceClass::SSD)]
            .map(|(device, class)| Action::SetDeviceClass { device, class })
            .into()
    }

    /// Hot-removes disks for a while. They may return at other paths. A group without a replica elsewhere
    /// becomes unavailable, but must lose nothing.
    async fn unplug(&mut self, changes_path: bool) {
        let mut disks = vec![self.devices[&self.any_device()]];
        if self.machine.plan.redundancy > 1 {
            disks.push(self.devices[&self.any_device()]);
            disks.dedup();
        }
        self.machine.set_faulty_disks(disks.len() as u8);
        let paths: Vec<_> = disks.iter().map(|&disk| self.machine.bays.unplug(&self.control, disk)).collect();
        self.pause(Duration::from_secs(6)).await;
        for (disk, mut path) in disks.into_iter().zip(paths) {
            if changes_path {
                self.env.marks().hit("disks: returned at another path");
                path = self.new_path();
            }
            self.machine.bays.plug(&path, disk);
        }
        self.repair().await;
        self.env.marks().hit("disks: recovered from an absence");
    }

    /// Removes a disk for good, abandons its device and adds a new one.
    async fn destroy(&mut self) {
        self.lose_disk();
        self.pause(Duration::from_secs(3)).await;
        self.replace_lost_devices().await;
        self.repair().await;
        self.env.marks().hit("disks: recovered from a loss");
    }

    /// Removes a disk for good. The caller must reset the machine's count of faulty disks.
    pub fn lose_disk(&mut self) {
        let device = self.any_device();
        self.machine.set_faulty_disks(1);
        self.machine.bays.unplug(&self.control, self.devices.remove(&device).expect("chosen above"));
        self.lost.push(device);
    }

    /// Connects one of the disks to the machine of `other`. The caller must reset this machine's count of faulty disks.
    pub fn give_disk(&mut self, other: &mut Self) {
        let device = self.any_device();
        let (disk, path) = (self.devices.remove(&device).expect("chosen above"), other.new_path());
        self.machine.set_faulty_disks(1);
        self.machine.bays.unplug(&self.control, disk);
        other.machine.bays.plug(&path, disk);
        other.arrived.push((device, disk));
    }

    /// Adds the disks that other nodes have given, with their data.
    pub async fn add_arrived_devices(&mut self) {
        while let Some((device, disk)) = self.arrived.pop() {
            while self.machine.state().is_none_or(|state| state.local_devices().all(|it| it.id != device)) {
                let path = self.machine.bays.path_of(disk);
                let added =
                    self.machine.call(async |control| control.add_device(path, None, false).await.map(drop));
                self.machine.log(format_args!("adding the moved disk: {:?}", added.await));
                sleep(&self.env, POLL_INTERVAL / 5).await;
            }
            self.devices.insert(device, disk);
        }
    }

    /// Abandons each device whose disk is gone, and adds a new one.
    pub async fn replace_lost_devices(&mut self) {
        while let Some(device) = self.lost.pop() {
            self.add_device().await;
            self.problem = format!("device {device} is not reported as missing");
            while self.fail_if_missing(device).await.is_none() {
                sleep(&self.env, POLL_INTERVAL).await;
            }
            self.operator.delete(Object::Device(device), Action::RemoveDevice { device, force: true }).await;
        }
    }

    /// Marks `device` as failed if the node reports it as missing, as `ashlar device remove --force` does.
    async fn fail_if_missing(&self, device: Uuid) -> Option<()> {
        let cause = self.status().await?.1.storage.faults.remove(&device)?.cause;
        let fail = Action::Report(NodeReport::FailDevice { device, cause });
        self.machine.call(async |control| control.submit(fail).await.map(drop)).await?.ok()
    }

    /// Makes a disk slower than the engine's timeouts for a while.
    async fn slow_down(&mut self) {
        self.inject(DiskFaults { slow: Rate::percent(30), slow_max: Duration::from_secs(8), ..self.normal })
            .await;
        self.env.marks().hit("disks: recovered from a slow disk");
    }

    async fn fail_writes(&mut self, rate: Rate) {
        self.inject(DiskFaults { write_error: rate, flush_error: rate, ..self.normal }).await;
    }

    async fn inject(&mut self, faults: DiskFaults) {
        let disk = self.devices[&self.any_device()];
        self.machine.set_faulty_disks(1);
        self.machine.log(format_args!("{} now has {faults:?}", self.machine.bays.path_of(disk)));
        self.control.set_disk_faults(disk, Some(faults));
        self.pause(Duration::from_secs(4)).await;
        self.control.set_disk_faults(disk, None);
        // Operations that are in flight keep their fate.
        sleep(&self.env, faults.slow_max).await;
        self.repair().await;
    }

    /// Replaces failed devices, and waits until the node is healthy.
    async fn repair(&mut self) {
        // The node looks at its devices once per second, so one report may predate the fault.
        let mut healthy_reports = 0;
        while healthy_reports < 4 {
            sleep(&self.env, POLL_INTERVAL).await;
            healthy_reports += 1;
            let Some((state, live)) = self.status().await else {
                healthy_reports = 0;
                continue;
            };
            let failed =
                self.devices.keys().find(|id| state.devices().all()[*id].state == DeviceState::Failed);
            if let Some(&device) = failed {
                self.replace(device).await;
                self.env.marks().hit("disks: failed device replaced");
                healthy_reports = 0;
            } else if let Some(problem) = problem_of(&live) {
                if !live.storage.degraded.is_empty() {
                    self.env.marks().hit("disks: group degraded");
                }
                (self.problem, healthy_reports) = (problem, 0);
            }
        }
        self.problem.clear();
        self.machine.set_faulty_disks(0);
    }

    /// Returns the state and the report of the node, if it is ready.
    async fn status(&self) -> Option<(Arc<State>, Live)> {
        let status = self.machine.call(async |control| {
            let state = control.state();
            let live = control.live_without_timeout(&state, Scope::All).await?;
            Some((state, live))
        });
        if self.machine.is_ready() { status.await.flatten() } else { None }
    }

    /// Adds a new device, drains `device` and removes its disk.
    async fn replace(&mut self, device: Uuid) {
        self.add_device().await;
        self.problem = format!("the drain of {device} does not finish");
        while let Err(cause) = self.drain(device).await {
            if let Some(cause) = cause {
                self.env.fail("command", format!("drain device {device}: {cause}"));
            }
            sleep(&self.env, POLL_INTERVAL).await;
        }
        self.problem.clear();
        // A drained disk holds nothing that is needed, so no volume may notice its removal.
        self.machine.bays.unplug(&self.control, self.devices.remove(&device).expect("a known device"));
        self.operator.delete(Object::Device(device), Action::RemoveDevice { device, force: false }).await;
        self.env.marks().hit("disks: device drained");
    }

    /// Drains `device` and waits for the result. The error has no cause if the node was down or went down.
    async fn drain(&self, device: Uuid) -> Result<(), Option<String>> {
        self.operator.commands.increment();
        let env = self.env.clone();
        let drained = self.machine.call(async move |control| {
            let state_now = || control.state().devices().all()[&device].state;
            if matches!(state_now(), DeviceState::Active | DeviceState::Failed) {
                let started = control.submit(Action::DrainDevice { device }).await;
                started.map_err(|error| (error.kind != ApiErrorKind::Unavailable).then_some(error.cause))?;
            }
            while state_now() == DeviceState::Draining {
                sleep(&env, POLL_INTERVAL).await;
            }
            let state = control.state();
            let mut drains =
                state.operations().all().values().filter(|it| it.kind.drained_device() == Some(device));
            drains
                .next_back()
                .and_then(|drain| drain.failure().map(str::to_owned))
                .map_or(Ok(()), |cause| Err(Some(cause)))
        });
        drained.await.unwrap_or(Err(None))
    }

    /// Verifies all groups with the node's integrity check, which is repeated if a restart interrupts it.
    pub async fn check(&mut self) {
        self.problem = "the integrity check does not finish".into();
        loop {
            self.operator.commands.increment();
            let env = self.env.clone();
            let result = self.machine.call(async move |control| {
                let applied = control.submit(Action::CheckGroups { group: None }).await.ok()?;
                let operation = applied.events.iter().find_map(|event| match event {
                    Event::CheckStarted { operation, .. } => Some(*operation),
                    _ => None,
                })?;
                while control.state().operations().all()[&operation].is_running() {
                    sleep(&env, POLL_INTERVAL).await;
                }
                let is_complete = control.state().operations().all()[&operation].failure().is_none();
                control.check_result(operation).await.ok()?.filter(|_| is_complete)
            });
            let Some(groups) = result.await.flatten() else {
                sleep(&self.env, POLL_INTERVAL).await;
                continue;
            };
            // The check covers the other nodes too, whose disks may be faulty.
            let Some(state) = self.machine.state() else { continue };
            let is_local = |id| {
                state
                    .catalog()
                    .group_by_id(id)
                    .is_some_and(|(_, it)| it.owner == state.local_node() || !it.failure_domain.is_device())
            };
            if let Some(group) = groups.iter().find(|it| is_local(it.group) && !it.corruptions.is_empty()) {
                self.env.fail("integrity", format!("{group:?}"));
            }
            if groups.iter().any(|group| group.blocks > 0) {
                self.env.marks().hit("disks: integrity checked");
            }
            return self.problem.clear();
        }
    }
}

/// Describes why a node is not healthy, if it is not.
fn problem_of(live: &Live) -> Option<String> {
    let storage = &live.storage;
    let is_healthy = !storage.is_incomplete
        && live.faults.is_empty()
        && storage.faults.is_empty()
        && storage.degraded.is_empty()
        && storage.unavailable.is_empty();
    (!is_healthy).then(|| {
        format!(
            "volume faults {:?}, device faults {:?}, degraded groups {:?}, unavailable groups {:?}",
            live.faults, storage.faults, storage.degraded, storage.unavailable
        )
    })
}
