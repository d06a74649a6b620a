//! A single node, while a device is missing or slow, or the control state is unwritable.

use std::time::Duration;

use ashlar_api::codes;
use ashlar_env::timeout::with_deadline;
use ashlar_sim::{Crash, DiskFaults, Profile, Rate};
use ashlar_state::{Action, DiskIdentity, FailureDomain, NewDevice, NewVolume, VolumeId};
use futures_lite::future::zip;

use crate::cluster::directed::{Measured, Script, run_adjusted};
use crate::host::{Protocol, Tolerance};
use crate::nodes::Planted;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// A time in which the node repeats whatever has failed at least twice.
const RETRY_TIME: Duration = Duration::from_secs(12);

fn unreplicated(_: &mut [NodePlan], group: &mut GroupPlan) {
    (group.replicas, group.min_replicas, group.lanes, group.label) = (1, 1, 1, Some("device"));
    group.is_thin = true;
}

fn mirrored(nodes: &mut [NodePlan], group: &mut GroupPlan) {
    unreplicated(nodes, group);
    (group.replicas, nodes[0].devices) = (2, 2);
}

async fn add_device(script: &Script, path: &str) {
    let machine = script.owner();
    machine.bays.plug(path, script.bed.control.disk(path, machine.plan.disk));
    let (id, path) = (script.tenant.operator().new_id(), path.to_owned());
    let new = NewDevice {
        id,
        path,
        size_bytes: None,
        class: None,
        force: false,
        identity: DiskIdentity::default(),
        secret_hash: None,
        replaces: None,
    };
    script.submit(Action::AddDevice(new)).await;
}

/// Restarts the node without one of two devices. The attempts to open the group must commit no epoch.
///
/// # Errors
/// Returns the first checker failure.
pub fn refused_group(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 1, Planted::default(), unreplicated, async |script| {
        add_device(script, "/dev/sim2").await;
        let (bed, machine, group) = (&script.bed, script.owner(), script.group().id);
        script.fill(&machine, 20).await;
        let epoch = || machine.state().expect("the node is up").lanes().writer(group, 0).epoch;
        let (before, disk) = (epoch(), machine.bays.disks()[1]);
        machine.crash(Crash::Power);
        let path = machine.bays.unplug(&bed.control, disk);
        machine.start();
        bed.await_finding(&machine, &codes::devices::DEVICE_MISSING).await;
        let health = machine.why(script.tenant.name()).await.map(|why| why.health);
        script.ensure("health", health == Some(ashlar_api::Health::Unavailable), format!("{health:?}")).await;
        bed.sleep(RETRY_TIME).await;
        script.ensure("epochs", epoch() == before, format!("epoch {before} became {}", epoch())).await;
        machine.bays.plug(&path, disk);
        bed.await_health().await;
        script.audit().await;
        Duration::ZERO
    })
}

/// Crashes the node between the fence and the commit of a lane's first write, and restarts it without one device. The
/// group has 2 replicas, so it must open.
///
/// # Errors
/// Returns the first checker failure.
pub fn interrupted_first_write(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 1, Planted::default(), mirrored, async move |script| {
        let (bed, machine, host) = (&script.bed, script.owner(), script.host().await);
        let (disks, group) = (machine.bays.disks(), script.group().id);
        script.volume.tolerance.set(Tolerance { path_errors: true, ..Tolerance::default() });
        let (disruption, link) = (bed.disrupt(), script.link(&host, &machine).await);
        disks.iter().for_each(|disk| bed.control.set_disk_hung(*disk, true));
        let interrupt = async {
            let has_epoch = || machine.state().is_some_and(|state| state.lanes().writer(group, 0).epoch > 0);
            bed.in_time("the lane's first epoch", bed.wait_until(has_epoch)).await;
            machine.set_control_store_full(true);
            disks.iter().for_each(|disk| bed.control.set_disk_hung(*disk, false));
            bed.sleep(Duration::from_secs(1)).await;
            script.ensure("script", !script.group().unwritten_lanes.is_empty(), "the lane is written").await;
            machine.crash(Crash::Power);
        };
        let write = async {
            let _ = link.write(0).await;
            std::future::pending::<()>().await;
        };
        with_deadline(interrupt, write).await;
        drop((link, disruption));
        machine.set_control_store_full(false);
        machine.set_faulty_disks(1);
        machine.bays.unplug(&bed.control, disks[seed as usize % disks.len()]);
        machine.start();
        bed.in_time("writing after the restart", script.write_eventually(&machine)).await;
        script.audit().await;
        Duration::ZERO
    })
}

/// Keeps the control state unwritable until the commit of a lane's first write has timed out. No disk of the group is
/// faulty, so a write that waits for that commit must get no medium error, and must succeed after the fault.
///
/// # Errors
/// Returns the first checker failure.
pub fn uncommitted_first_write(test: &str, seed: u64) -> Measured {
    // The commit times out after 30 s, and the iSCSI host after 40 s.
    const FAULT_TIME: Duration = Duration::from_secs(35);
    run_adjusted(test, seed, 1, Planted::default(), unreplicated, async |script| {
        let (bed, machine, host) = (&script.bed, script.owner(), script.host_of(Protocol::Iscsi).await);
        let (disruption, link) = (bed.disrupt(), script.link(&host, &machine).await);
        script.ensure("script", !script.group().unwritten_lanes.is_empty(), "the lane is written").await;
        machine.set_control_store_full(true);
        let end_fault = async {
            bed.sleep(FAULT_TIME).await;
            machine.set_control_store_full(false);
        };
        zip(script.write(&link, 0), end_fault).await;
        drop((link, disruption));
        script.audit().await;
        Duration::ZERO
    })
}

/// Creates a thin volume with 2 replicas while one of two devices has missed a timeout. That device has not failed, and
/// the new group needs it only for its first write, so the creation must succeed.
///
/// # Errors
/// Returns the first checker failure.
pub fn creation_beside_slow_device(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 1, Planted::default(), mirrored, async move |script| {
        let (bed, machine) = (&script.bed, script.owner());
        let disk = machine.bays.disks()[seed as usize % 2];
        let disruption = bed.disrupt();
        bed.control.set_disk_hung(disk, true);
        // This first write completes only after its fence has timed out on the hung disk.
        script.fill(&machine, 1).await;
        let id = VolumeId(script.tenant.operator().new_id());
        let new = NewVolume {
            size_bytes: Some(1 << 20),
            replicas: Some(2),
            failure_domain: Some(FailureDomain::Device),
            lazy: true,
            ..NewVolume::thin(id, "other".parse().expect("the name is valid"))
        };
        let volume = new.name.clone();
        script.submit(Action::CreateVolume(new)).await;
        bed.control.set_disk_hung(disk, false);
        script.submit(Action::DeleteVolume { volume }).await;
        bed.await_health().await;
        drop(disruption);
        script.audit().await;
        Duration::ZERO
    })
}

/// Exhausts the reserve of the control state during a check, which must end once there is space again.
///
/// # Errors
/// Returns the first checker failure.
pub fn exhausted_reserve(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 1, Planted::default(), unreplicated, async |script| {
        let (bed, machine) = (&script.bed, script.owner());
        script.fill(&machine, 20).await;
        let state = || machine.state().expect("the node is up");
        let is_running = || state().operations().all().values().any(|it| it.is_running());
        // The check must not end before the fault begins.
        let disk = machine.bays.disks()[0];
        bed.control.set_disk_hung(disk, true);
        script.submit(Action::CheckGroups { group: None }).await;
        machine.set_control_store_full(true);
        bed.control.set_disk_hung(disk, false);
        bed.sleep(RETRY_TIME).await;
        script.ensure("operation", is_running(), "the check has ended without a commit").await;
        script.audit().await;
        machine.set_control_store_full(false);
        bed.in_time("the end of the check", bed.wait_until(|| !is_running())).await;
        bed.await_health().await;
        Duration::ZERO
    })
}

/// Lets the lane fail while a device without any of its chunks is missing. It could not be opened again, so it must
/// keep serving reads, except of the block whose failed write the next recovery may replay. Writes must resume when that
/// device returns.
///
/// # Errors
/// Returns the first checker failure.
pub fn failed_lane(test: &str, seed: u64) -> Measured {
    // With either block size, this is outside the 4 KiB that contain blocks 0 and 1.
    const FAILED_LBA: u64 = 8;
    run_adjusted(test, seed, 1, Planted::default(), unreplicated, async |script| {
        let (machine, host) = (script.owner(), script.host().await);
        script.write(&script.link(&host, &machine).await, 1).await;
        add_device(script, "/dev/sim2").await;
        let [used, missing] = [0, 1].map(|at| machine.bays.disks()[at]);
        machine.set_faulty_disks(1);
        let path = machine.bays.unplug(&script.bed.control, missing);
        // The new device lets the log continue. Adding it writes to the others, which reveals the removal.
        add_device(script, "/dev/sim3").await;
        let bed = &script.bed;
        let is_idle = || machine.state().is_some_and(|state| state.intents().all().is_empty());
        let is_released = || machine.bays.stale_handles() == 0 && is_idle();
        bed.in_time("releasing the disk", bed.wait_until(is_released)).await;

        // The log cannot commit its move to the new device.
        script.volume.tolerance.set(Tolerance { path_errors: true, ..Tolerance::default() });
        let (_disruption, link) = (bed.disrupt(), script.link(&host, &machine).await);
        machine.set_control_store_full(true);
        let faults = DiskFaults { write_error: Rate::percent(100), ..Profile::fault_free().disk };
        bed.control.set_disk_faults(used, Some(faults));
        let written = link.write(FAILED_LBA).await;
        drop(link);
        script.ensure("status", written.is_err(), "a write has succeeded without a commit").await;
        bed.await_finding(&machine, &codes::node::STATE_COMMIT_FAILED).await;
        machine.set_control_store_full(false);
        bed.sleep(RETRY_TIME).await;
        let read = script.link(&host, &machine).await.read(1).await;
        script.ensure("status", read.is_ok(), format!("a read of the failed lane: {read:?}")).await;
        let read = script.link(&host, &machine).await.read(FAILED_LBA).await;
        script.ensure("status", read.is_err(), "a block was read that a recovery may still change").await;

        machine.bays.plug(&path, missing);
        bed.in_time("writing after the return of the disk", script.write_eventually(&machine)).await;
        script.audit().await;
        Duration::ZERO
    })
}
