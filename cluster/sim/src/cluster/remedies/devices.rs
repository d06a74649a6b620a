//! The replacement of disks, and the remedies of the findings about devices.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{LossVerdict, RemovalMethod, ReplaceDeviceRequest, ReplacementView, codes};
use ashlar_env::timeout::within;
use ashlar_sim::{Crash, DiskFaults, DiskId, Profile, Rate};
use ashlar_state::{Action, ApiError, ApiErrorKind, Device, DeviceState, ErrorCode, NodeReport};
use futures_lite::future::{or, zip};
use uuid::Uuid;

use crate::cluster::directed::{Measured, Script, group_plan, run_adjusted};
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

const SPARE_BAY: &str = "/dev/spare";

/// The condition of the disk that is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The disk has vanished.
    Dead,
    /// The disk fails all writes, and stays open.
    Failing,
    /// The disk works. If it is swapped, its idle node does not notice.
    Healthy,
}

/// Where the new disk goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bay {
    /// It takes the place and the path of the old disk.
    Same,
    /// The old disk stays connected, unless it is dead.
    Other,
}

/// The node whose disk is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The group's owner, in a cluster of 3.
    Owner,
    /// A node that stores a replica, and owns no group.
    Replica,
    /// A single node with 2 devices, both of which have a replica.
    SingleNode,
}

/// A disk with data, its node, and the node that gets the commands. In a cluster, those nodes differ.
struct Scene<'a> {
    script: &'a Script,
    machine: Rc<Machine>,
    api: Rc<Machine>,
    disk: DiskId,
    old: Device,
}

fn run_at(test: &str, seed: u64, place: Place, steps: impl AsyncFnOnce(&Script) + 'static) -> Measured {
    let is_single = place == Place::SingleNode;
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        if is_single {
            nodes[0].devices = 2;
            (group.replicas, group.min_replicas, group.label) = (2, 1, Some("device"));
        }
    };
    run_adjusted(test, seed, if is_single { 1 } else { 3 }, Planted::default(), adjust, async move |script| {
        steps(script).await;
        Duration::ZERO
    })
}

impl<'a> Scene<'a> {
    async fn new(script: &'a Script, place: Place) -> Self {
        script.fill(&script.owner(), 30).await;
        let machine = if place == Place::Replica { script.replicas().remove(0) } else { script.owner() };
        let api = script.all_but(std::slice::from_ref(&machine)).pop().unwrap_or_else(|| Rc::clone(&machine));
        let disk = machine.bays.disks()[0];
        let state = machine.state().expect("the node is up");
        let old = state.device_at(&machine.bays.path_of(disk)).expect("the disk is a device").clone();
        Self { script, machine, api, disk, old }
    }

    fn unplug(&self) {
        if self.machine.bays.disks().contains(&self.disk) {
            self.machine.bays.unplug(&self.script.bed.control, self.disk);
        }
    }

    async fn fail_writes(&self) {
        let faults = DiskFaults { write_error: Rate::percent(100), ..Profile::fault_free().disk };
        self.script.bed.control.set_disk_faults(self.disk, Some(faults));
        self.write().await;
    }

    async fn write(&self) {
        self.script.bed.in_time("a write", self.script.write_eventually(&self.api)).await;
    }

    /// Inserts a blank disk, and returns its path.
    fn insert(&self, bay: Bay) -> &str {
        if bay == Bay::Same {
            self.unplug();
        }
        let path = if bay == Bay::Same { self.old.path.as_str() } else { SPARE_BAY };
        self.machine.bays.plug(path, self.script.bed.control.disk("new disk", self.machine.plan.disk));
        path
    }

    fn request(&self, path: &str) -> ReplaceDeviceRequest {
        let node = Some(self.machine.name.to_string());
        ReplaceDeviceRequest { path: path.to_owned(), node, ..ReplaceDeviceRequest::default() }
    }

    /// Replaces the old device by its path. Returns `None` if the node that gets the command goes down.
    async fn replace(&self, request: ReplaceDeviceRequest) -> Option<Result<ReplacementView, ApiError>> {
        let old = self.old.path.clone();
        let new_id = self.script.tenant.operator().new_id();
        self.api.call(async move |control| control.replace_device(&old, new_id, &request).await).await
    }

    async fn expect_success(&self, request: ReplaceDeviceRequest) -> ReplacementView {
        match self.replace(request).await {
            Some(Ok(view)) => view,
            other => self.script.bed.fail("command", format!("the replacement ended with {other:?}")).await,
        }
    }

    async fn expect_refusal(&self, request: ReplaceDeviceRequest, kind: ApiErrorKind) {
        let before = self.devices();
        let result = self.replace(request).await;
        let is_refused = matches!(&result, Some(Err(error)) if error.kind == kind);
        self.script.ensure("command", is_refused, format!("expected {kind:?}, got {result:?}")).await;
        self.script.ensure("command", self.devices() == before, "a refusal has changed the devices").await;
    }

    fn devices(&self) -> Vec<(Uuid, DeviceState)> {
        let state = self.script.bed.state().expect("a node is up");
        state.devices().of_node(self.old.node).map(|device| (device.id, device.state)).collect()
    }

    fn is_replaced(&self) -> bool {
        self.devices().iter().all(|(id, _)| *id != self.old.id)
    }

    /// Checks that the disk at `path` has taken the place of the old one, and that repeating the command does nothing.
    async fn verify(&self, path: &str) {
        let bed = &self.script.bed;
        bed.in_time("the end of the replacement", bed.wait_until(|| self.is_replaced())).await;
        self.unplug();
        bed.await_health().await;
        let repeated = self.expect_success(self.request(path)).await;
        let devices = self.devices();
        let is_complete = repeated.method == RemovalMethod::None
            && devices.len() == self.machine.bays.disks().len()
            && devices.iter().all(|(_, state)| *state == DeviceState::Active);
        self.script.ensure("replacement", is_complete, format!("{repeated:?} leaves {devices:?}")).await;
        self.script.audit().await;
    }
}

/// Replaces a disk, as the status advises if the disk is faulty.
///
/// # Errors
/// Returns the first checker failure.
pub fn replacement(test: &str, seed: u64, condition: Condition, bay: Bay, place: Place) -> Measured {
    run_at(test, seed, place, async move |script| {
        let scene = Scene::new(script, place).await;
        let bed = &script.bed;
        let _disruption = bed.disrupt();
        let remedy = match condition {
            Condition::Dead => {
                scene.unplug();
                scene.write().await;
                Some(bed.await_remedy(&scene.api, &codes::devices::DEVICE_MISSING, 2).await)
            }
            Condition::Failing => {
                scene.fail_writes().await;
                Some(bed.await_remedy(&scene.api, &codes::devices::DEVICE_FAILED, 1).await)
            }
            Condition::Healthy => {
                scene.expect_refusal(scene.request(&scene.old.path), ApiErrorKind::InUse).await;
                None
            }
        };
        let path = scene.insert(bay);
        match remedy {
            Some(remedy) => bed.follow(&scene.api, remedy, &[("NEW_DISK", path)]).await,
            None => drop(scene.expect_success(scene.request(path)).await),
        }
        scene.verify(path).await;
        if place == Place::SingleNode {
            // The new disk alone must have all data.
            let bays = &scene.machine.bays;
            let other = bays.disks().into_iter().find(|disk| bays.path_of(*disk) != path);
            bays.unplug(&bed.control, other.expect("the node has 2 disks"));
            script.audit().await;
        }
    })
}

/// Cuts the power of a node as soon as its new device is recorded, or at a random moment before, and repeats the command.
///
/// # Errors
/// Returns the first checker failure.
pub fn interrupted_replacement(test: &str, seed: u64, bay: Bay) -> Measured {
    run_at(test, seed, Place::SingleNode, async move |script| {
        let scene = Scene::new(script, Place::SingleNode).await;
        let bed = &script.bed;
        let _disruption = bed.disrupt();
        let path = scene.insert(bay);
        let crash = async {
            if seed.is_multiple_of(2) {
                bed.sleep_below(Duration::from_millis(20)).await;
            } else {
                while scene.devices().len() == 2 && !scene.is_replaced() {
                    bed.sleep(Duration::from_micros(20)).await;
                }
            }
            scene.machine.crash(Crash::Power);
        };
        let _ = bed.in_time("the first attempt", zip(scene.replace(scene.request(path)), crash)).await;
        scene.machine.start();
        bed.in_time("the restart", bed.wait_until(|| scene.machine.is_ready())).await;
        scene.write().await;
        scene.expect_success(scene.request(path)).await;
        scene.verify(path).await;
    })
}

/// Unplugs the only disk with the latest writes of a mirrored group. Its replacement must be refused, and the disk must
/// bring those writes back at another path.
///
/// # Errors
/// Returns the first checker failure.
pub fn last_current_replica(test: &str, seed: u64) -> Measured {
    run_at(test, seed, Place::SingleNode, async |script| {
        let scene = Scene::new(script, Place::SingleNode).await;
        let bed = &script.bed;
        let bays = &scene.machine.bays;
        let _disruption = bed.disrupt();
        let stale = bays.disks()[1];
        let stale_path = bays.unplug(&bed.control, stale);
        script.fill(&scene.api, 10).await;
        scene.machine.crash(Crash::Power);
        let path = scene.insert(Bay::Same);
        bays.plug(&stale_path, stale);
        scene.machine.start();
        bed.in_time("the restart", bed.wait_until(|| scene.machine.is_ready())).await;

        let remedy = bed.await_remedy(&scene.api, &codes::devices::DEVICE_MISSING, 1).await;
        let plan = scene.expect_success(ReplaceDeviceRequest { dry_run: true, ..scene.request(path) }).await;
        let is_stated = plan.loss.verdict != LossVerdict::None && plan.loss.groups.len() == 1;
        script.ensure("replacement", is_stated, format!("the loss is not stated: {plan:?}")).await;
        for accept_loss in [None, Some(Uuid::nil())] {
            scene
                .expect_refusal(
                    ReplaceDeviceRequest { accept_loss, ..scene.request(path) },
                    ApiErrorKind::InUse,
                )
                .await;
        }
        bays.plug(SPARE_BAY, scene.disk);
        bed.follow(&scene.api, remedy, &[("PATH", SPARE_BAY)]).await;
        bed.await_health().await;
        script.audit().await;
    })
}

/// Unplugs the last replica of a group while the replacement of the other one is being formatted. The first disk must stay
/// a device, and bring the data back.
///
/// # Errors
/// Returns the first checker failure.
pub fn second_fault_during_replacement(test: &str, seed: u64) -> Measured {
    run_at(test, seed, Place::SingleNode, async |script| {
        let scene = Scene::new(script, Place::SingleNode).await;
        let bed = &script.bed;
        let bays = &scene.machine.bays;
        let _disruption = bed.disrupt();
        let mirror = bays.disks()[1];
        let mirror_path = bays.path_of(mirror);
        scene.unplug();
        bed.await_finding(&scene.api, &codes::devices::DEVICE_MISSING).await;
        let new = bed.control.disk("new disk", scene.machine.plan.disk);
        bed.control.record_writes(new);
        bays.plug(SPARE_BAY, new);
        let second_fault = async {
            while bed.control.last_write(new, 0).is_none() {
                bed.sleep(Duration::from_micros(5)).await;
            }
            bed.control.set_disk_hung(new, true);
            bays.unplug(&bed.control, mirror);
            // An idle device notices its removal with its next patrol.
            bed.sleep(Duration::from_secs(12)).await;
            bed.control.set_disk_hung(new, false);
        };
        let (result, ()) =
            bed.in_time("the replacement", zip(scene.replace(scene.request(SPARE_BAY)), second_fault)).await;
        let has_stopped = matches!(&result, Some(Err(error)) if error.code == ErrorCode::LossNotAccepted);
        script
            .ensure("replacement", has_stopped && !scene.is_replaced(), format!("it ended with {result:?}"))
            .await;
        bays.plug(&scene.old.path, scene.disk);
        bays.plug(&mirror_path, mirror);
        bed.await_health().await;
        script.audit().await;
    })
}

/// Replaces a disk that stays connected, but cannot read the only replica of a group. With `fails_writes`, the device has
/// failed too. The first command tries a drain, and the next one must offer to abandon the device.
///
/// # Errors
/// Returns the first checker failure.
pub fn unreadable_disk(test: &str, seed: u64, fails_writes: bool) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        nodes[0].devices = 1;
        (group.replicas, group.min_replicas, group.label) = (1, 1, Some("device"));
    };
    run_adjusted(test, seed, 1, Planted::default(), adjust, async move |script| {
        let scene = Scene::new(script, Place::SingleNode).await;
        let bed = &scene.script.bed;
        let _disruption = bed.disrupt();
        let write_error = Rate::percent(if fails_writes { 100 } else { 0 });
        bed.control
            .set_disk_faults(scene.disk, Some(DiskFaults { write_error, ..Profile::fault_free().disk }));
        // The superblocks stay readable, so that only failed writes can fail the device.
        bed.control.break_sectors(scene.disk, 4096, scene.old.size_bytes - 2 * 4096);
        let path = scene.insert(Bay::Other);
        scene.expect_success(scene.request(path)).await;
        let expected = (scene.old.id, if fails_writes { DeviceState::Failed } else { DeviceState::Active });
        bed.in_time("the failure of the drain", bed.wait_until(|| scene.devices().contains(&expected))).await;
        scene.expect_refusal(scene.request(path), ApiErrorKind::InUse).await;
        let plan = scene.expect_success(ReplaceDeviceRequest { dry_run: true, ..scene.request(path) }).await;
        scene
            .expect_success(ReplaceDeviceRequest {
                accept_loss: Some(plan.loss.token),
                ..scene.request(path)
            })
            .await;
        let is_complete = plan.loss.verdict == LossVerdict::Certain && scene.is_replaced();
        scene
            .script
            .ensure("replacement", is_complete, format!("{plan:?} leaves {:?}", scene.devices()))
            .await;
        Duration::ZERO
    })
}

/// Replaces a disk that has data of a closed group. The drain must name the group, and succeed once that is open again.
///
/// # Errors
/// Returns the first checker failure.
pub fn closed_group(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        nodes[0].devices = 2;
        (group.replicas, group.min_replicas, group.label) = (1, 1, Some("device"));
    };
    run_adjusted(test, seed, 1, Planted::default(), adjust, async move |script| {
        let scene = Scene::new(script, Place::SingleNode).await;
        let (bed, bays) = (&script.bed, &scene.machine.bays);
        let _disruption = bed.disrupt();
        // A group with 1 replica needs every device to open.
        let (other, other_path) = (bays.disks()[1], bays.path_of(bays.disks()[1]));
        scene.machine.crash(Crash::Power);
        bays.unplug(&bed.control, other);
        scene.machine.start();
        bed.in_time("the restart", bed.wait_until(|| scene.machine.is_ready())).await;
        let path = scene.insert(Bay::Other);
        let drain = scene.expect_success(scene.request(path)).await.operation.expect("the disk is drained");
        let failure = || Some(scene.machine.state()?.operations().all()[&drain].failure()?.to_owned());
        within(&bed.env, Duration::from_secs(120), bed.wait_until(|| failure().is_some())).await;
        let state = scene.machine.state().expect("the node is up");
        let (name, _) = state.catalog().group_by_id(script.group().id).expect("the group exists");
        // architecture: allows wording, because the message is what this script tests
        let is_named = failure().is_some_and(|cause| cause.contains(&format!("{name} (closed)")));
        script.ensure("drain", is_named, format!("it ended with {:?}", failure())).await;

        bays.plug(&other_path, other);
        bed.await_health().await;
        scene.expect_success(scene.request(path)).await;
        scene.verify(path).await;
        Duration::ZERO
    })
}

/// Lets a disk stall, hang and fail for a while, and then hang for good.
///
/// # Errors
/// Returns the first checker failure.
pub fn unreliable_disk(test: &str, seed: u64) -> Measured {
    run_at(test, seed, Place::Replica, async |script| {
        let scene = Scene::new(script, Place::Replica).await;
        let bed = &script.bed;
        let _disruption = bed.disrupt();
        let hang = async || {
            bed.control.set_disk_hung(scene.disk, true);
            scene.write().await;
        };
        let repair = async |remedy| {
            bed.control.set_disk_hung(scene.disk, false);
            bed.control.set_disk_faults(scene.disk, None);
            bed.follow(&scene.api, remedy, &[]).await;
            bed.await_health().await;
            script.audit().await;
        };
        hang().await;
        repair(bed.await_remedy(&scene.api, &codes::devices::DEVICE_STALLED, 1).await).await;
        hang().await;
        repair(bed.await_remedy(&scene.api, &codes::devices::DEVICE_HUNG, 1).await).await;
        scene.fail_writes().await;
        repair(bed.await_remedy(&scene.api, &codes::devices::DEVICE_FAILED, 2).await).await;

        hang().await;
        let remedy = bed.await_remedy(&scene.api, &codes::devices::DEVICE_HUNG, 2).await;
        let path = scene.insert(Bay::Other);
        // Every node has a device at the old path.
        scene
            .expect_refusal(
                ReplaceDeviceRequest { node: None, ..scene.request(path) },
                ApiErrorKind::Conflict,
            )
            .await;
        bed.follow(&scene.api, remedy, &[("NEW_DISK", path)]).await;
        scene.verify(path).await;
    })
}

/// Assesses the forced removal of a failed device again and again while its disk returns. The device has chunks of a group with
/// 1 replica, so every assessment must state the loss.
///
/// # Errors
/// Returns the first checker failure.
pub fn removal_of_a_returning_device(test: &str, seed: u64) -> Measured {
    run_at(test, seed, Place::SingleNode, async |script| {
        let scene = Scene::new(script, Place::SingleNode).await;
        let bed = &script.bed;
        let mut unreplicated = bed.tenant("solo", group_plan(1, 1, 1), Tolerance::default());
        bed.in_time("creating the group", unreplicated.set_up()).await;
        bed.in_time("writing", unreplicated.probe()).await;
        let _disruption = bed.disrupt();
        scene.machine.crash(Crash::Power);
        scene.unplug();
        scene.machine.start();
        bed.in_time("the restart", bed.wait_until(|| scene.machine.is_ready())).await;
        let id = scene.old.id;
        let cause = "it has vanished".to_owned();
        script.submit(Action::Report(NodeReport::FailDevice { device: id, cause })).await;
        // The mirrored group gets a new fence meanwhile, which the disk must store before the pool lists its chunks.
        scene.write().await;
        scene.machine.bays.plug(&scene.old.path, scene.disk);
        let assess = async {
            loop {
                let plan = scene.api.call(async move |control| {
                    let device = control.state().devices().all()[&id].clone();
                    control.plan_forced_removal(&device).await
                });
                let plan = plan.await.expect("the node is up").expect("the device exists");
                let is_stated =
                    plan.method != RemovalMethod::Abandon || plan.loss.verdict != LossVerdict::None;
                script.ensure("removal", is_stated, format!("the loss is not stated: {plan:?}")).await;
                bed.sleep_below(Duration::from_micros(10)).await;
            }
        };
        let reopen = script.add_devices(&scene.machine, vec![scene.old.path.clone()]);
        bed.in_time("reopening", or(reopen, assess)).await;
        bed.await_health().await;
        bed.in_time("reading", unreplicated.audit()).await;
    })
}

/// Restarts a node twice without the disk that it is draining. The operator first keeps the device, and then drains it again.
///
/// # Errors
/// Returns the first checker failure.
pub fn failed_drain(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        nodes[0].devices = 1;
        (group.replicas, group.min_replicas, group.label) = (1, 1, Some("device"));
    };
    run_adjusted(test, seed, 1, Planted::default(), adjust, async move |script| {
        let scene = Scene::new(script, Place::SingleNode).await;
        let bed = &scene.script.bed;
        let _disruption = bed.disrupt();
        let path = scene.insert(Bay::Other);
        let fail_drain = async || {
            scene.expect_success(scene.request(path)).await;
            scene.machine.crash(Crash::Power);
            scene.unplug();
            scene.machine.start();
            bed.in_time("the restart", bed.wait_until(|| scene.machine.is_ready())).await;
            let undrained = (scene.old.id, DeviceState::Active);
            bed.in_time("the failure of the drain", bed.wait_until(|| scene.devices().contains(&undrained)))
                .await;
            scene.machine.bays.plug(&scene.old.path, scene.disk);
            bed.await_health().await;
        };
        fail_drain().await;
        let keep = bed.await_remedy(&scene.api, &codes::devices::DEVICE_NOT_DRAINED, 2).await;
        bed.follow(&scene.api, keep, &[]).await;

        fail_drain().await;
        let repeat = bed.await_remedy(&scene.api, &codes::devices::DEVICE_NOT_DRAINED, 1).await;
        bed.follow(&scene.api, repeat, &[]).await;
        scene.verify(path).await;
        Duration::ZERO
    })
}
