//! Scripted recoveries, in which something that the cluster needs is outdated or absent.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::codes;
use ashlar_control::service::Startup;
use ashlar_engine::format::store::{SUPERBLOCK_BYTES, Superblock};
use ashlar_env::timeout::within;
use ashlar_sim::{Crash, Failure, Report};

use super::procedure::{await_ready, begin, clean_up, join, power_off, resume, wipe};
use super::rollback::roll_back;
use crate::cluster::directed::{Script, group_plan, run, run_adjusted};
use crate::cluster::encryption::{FIRST_KEY, rotate};
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// Longer than the delay of a sweep, and than any attempt to open a group.
const OBSERVATION_TIME: Duration = Duration::from_secs(15);

/// Gives all nodes the first master key, so that the groups are encrypted.
pub(super) fn with_master_key(nodes: &mut [NodePlan], _: &mut GroupPlan) {
    nodes.iter_mut().for_each(|node| node.master_key = Some(FIRST_KEY));
}

/// Returns the tolerance of hosts that live through a recovery.
pub(super) fn forgiving() -> Tolerance {
    Tolerance { path_errors: true, ..Tolerance::default() }
}

impl Script {
    /// Returns a backup of the control state.
    pub(super) async fn backup(&self) -> Vec<u8> {
        let backup = self.bed.machines[0].call(async |control| control.backup().await).await;
        backup.and_then(Result::ok).expect("the cluster is healthy")
    }

    /// Cuts the power of all machines, and destroys their data directories.
    pub(super) fn lose_data_directories(&self) {
        self.volume.tolerance.set(forgiving());
        for machine in &self.bed.machines {
            power_off(&self.bed, machine);
            wipe(machine);
        }
    }

    /// Recovers the cluster on `machines`, and does not wait for further devices.
    pub(super) async fn recover_on(&self, machines: &[Rc<Machine>], startup: Startup) {
        let recover = async {
            begin(&self.bed, &machines[0], startup, 0).await;
            join(&self.bed, &machines[0], &machines[1..], 0).await;
            resume(&self.bed, &machines[0]).await;
            await_ready(&self.bed, machines).await;
        };
        self.bed.in_time("the recovery", recover).await;
    }

    pub async fn add_devices(&self, machine: &Machine, paths: Vec<String>) {
        for path in paths {
            let added =
                machine.call(async |control| control.add_device(path, None, false).await.map(drop)).await;
            self.ensure("command", matches!(added, Some(Ok(()))), format!("{added:?}")).await;
        }
    }
}

/// Recovers from a node that has missed writes without knowing it. The group must stay closed until the others join, or
/// until it is salvaged.
///
/// # Errors
/// Returns the first checker failure.
pub fn stale_survivor(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    let adjust = |_: &mut [NodePlan], group: &mut GroupPlan| (group.replicas, group.min_replicas) = (2, 1);
    let measured = run_adjusted(test, seed, 4, planted, adjust, async move |script| {
        let (bed, stale) = (&script.bed, script.replicas().remove(0));
        script.fill(&script.owner(), 20).await;
        let _disruption = bed.disrupt();
        stale.crash(Crash::Power);
        script.fill(&script.owner(), 20).await;
        script.lose_data_directories();
        script.recover_on(std::slice::from_ref(&stale), Startup::Recover).await;
        let is_served = within(&bed.env, OBSERVATION_TIME, script.tenant.audit()).await.is_some();
        script.ensure("stale replica", !is_served, "the group was opened from a stale replica").await;
        if seed % 2 == 1 {
            let remedy = bed.await_remedy(&stale, &codes::data::GROUP_INCOMPLETE, 2).await;
            bed.follow(&stale, remedy, &[]).await;
            bed.in_time("writing", script.write_eventually(&stale)).await;
            return Duration::ZERO;
        }
        let others = script.all_but(std::slice::from_ref(&stale));
        bed.in_time("joining", join(bed, &stale, &others, 0)).await;
        bed.in_time("starting", await_ready(bed, &others)).await;
        script.audit().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Begins a recovery on a node that lists no disk. It must take no state from the disks that it finds, because a host
/// could have written those. It recovers once they are listed.
///
/// # Errors
/// Returns the first checker failure.
pub fn unlisted_disks(test: &str, seed: u64) -> Result<Report, Failure> {
    let measured = run(test, seed, 3, Planted::default(), async |script| {
        let (bed, first) = (&script.bed, &script.bed.machines[0]);
        script.fill(&script.owner(), 5).await;
        let _disruption = bed.disrupt();
        script.lose_data_directories();
        first.lists_disks.set(false);
        bed.in_time("starting", begin(bed, first, Startup::Recover, 0)).await;
        let state = first.call_early(async |control| control.state()).await.expect("the node is up");
        let passed_over: Vec<_> = state.passed_over_disks().collect();
        let is_refused = state.history().cluster().is_none() && !passed_over.is_empty();
        script.ensure("unlisted disk", is_refused, format!("{passed_over:?}")).await;
        script.lose_data_directories();
        script.recover_on(&bed.machines, Startup::Recover).await;
        script.audit().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Makes the copies of the control state on the disks of `machines` unreadable.
pub(super) fn break_state_areas(script: &Script, machines: &[Rc<Machine>]) {
    for disk in machines.iter().flat_map(|machine| machine.bays.disks()) {
        let bytes = script.bed.control.image(disk).read(0, SUPERBLOCK_BYTES);
        let superblock = Superblock::decode(&bytes.try_into().expect("it has this length"));
        for half in 0..2 {
            let start = superblock.as_ref().expect("the disk is a device").geometry.state_start(half);
            script.bed.control.break_sectors(disk, start, 512);
        }
    }
}

/// Restores a backup that lacks a group, while no device has a readable copy of the state. The group cannot be listed,
/// because the backup also predates its master key. A later restore of a newer backup must still find the group's data.
/// Finally, the operator returns to the older backup and drops that data.
///
/// # Errors
/// Returns the first checker failure.
pub fn outdated_backup(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    let measured = run_adjusted(test, seed, 3, planted, with_master_key, async move |script| {
        let (bed, old) = (&script.bed, script.backup().await);
        bed.in_time("rotating", rotate(bed, FIRST_KEY, false)).await;
        bed.machines.iter().for_each(|machine| machine.keys.list(&[FIRST_KEY, FIRST_KEY + 1]));
        let mut late = bed.tenant("late", group_plan(3, 2, 1), forgiving()).with_encryption(true);
        bed.in_time("creating the group", late.set_up()).await;
        bed.in_time("writing", late.probe()).await;
        let _disruption = bed.disrupt();
        let restore = async |backup: Vec<u8>| {
            script.lose_data_directories();
            break_state_areas(script, &bed.machines);
            script.recover_on(&bed.machines, Startup::Restore(backup)).await;
            script.audit().await;
            bed.sleep(OBSERVATION_TIME).await;
        };
        let new = script.backup().await;
        let first = &bed.machines[0];
        restore(old.clone()).await;
        let remedy = bed.await_remedy(first, &codes::protection::RECOVERY_LEFT_UNKNOWN_GROUPS, 1).await;
        restore(new).await;
        bed.follow(first, remedy, &[]).await;
        bed.in_time("reading the group that the first backup lacks", late.audit()).await;

        restore(old).await;
        let remedy = bed.await_remedy(first, &codes::protection::RECOVERY_LEFT_UNKNOWN_GROUPS, 2).await;
        bed.in_time("restarting with --drop-newer", clean_up(bed)).await;
        bed.follow(first, remedy, &[]).await;
        script.audit().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Rolls the disks of one of 2 replica nodes back, and starts it before the other. That one's writes must win, if
/// necessary by the operator's choice.
///
/// # Errors
/// Returns the first checker failure.
pub fn rolled_back_replica(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    let adjust = |_: &mut [NodePlan], group: &mut GroupPlan| {
        (group.replicas, group.min_replicas) = (2, 1 + (seed / 2 % 2) as u8)
    };
    let measured = run_adjusted(test, seed, 3, planted, adjust, async move |script| {
        let (bed, mut pair) = (&script.bed, [script.owner(), script.replicas().remove(0)]);
        pair.rotate_left((seed % 2) as usize);
        let ([victim, intact], third) = (&pair, script.all_but(&pair).remove(0));
        let disruption = bed.disrupt();
        roll_back(script, victim, &third, 40).await;
        bed.sleep(OBSERVATION_TIME).await;
        // The disks with the proof may return after their node.
        let late = intact.bays.disks().into_iter().filter(|_| seed % 3 == 1);
        let late: Vec<_> = late.map(|disk| (intact.bays.unplug(&bed.control, disk), disk)).collect();
        intact.start();
        if !late.is_empty() {
            bed.sleep(OBSERVATION_TIME).await;
            late.iter().for_each(|(path, disk)| intact.bays.plug(path, *disk));
            script.add_devices(intact, late.into_iter().map(|(path, _)| path).collect()).await;
        }
        let has_diverged = || third.state().is_some_and(|state| state.divergence(&script.group()).is_some());
        if within(&bed.env, OBSERVATION_TIME, bed.wait_until(has_diverged)).await.is_some() {
            bed.env.marks().hit("recovery: a group diverged");
            let remedy = bed.await_remedy(&third, &codes::data::GROUP_DIVERGED, 1).await;
            bed.follow(&third, remedy, &[("NODE", intact.name.as_str())]).await;
        }
        script.audit().await;
        drop(disruption);
        bed.await_health().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Gives all nodes new addresses while they are off. Each is told only the new address of the first.
///
/// # Errors
/// Returns the first checker failure.
pub fn renumbering(test: &str, seed: u64) -> Result<Report, Failure> {
    let measured = run(test, seed, 3 + 2 * (seed % 2) as usize, Planted::default(), async |script| {
        let bed = &script.bed;
        script.fill(&script.owner(), 20).await;
        let _disruption = bed.disrupt();
        bed.machines.iter().for_each(|machine| machine.crash(Crash::Power));
        let addresses: Vec<_> = bed.machines.iter().map(|machine| machine.renumber()).collect();
        for machine in &bed.machines {
            machine.seeds.set([addresses[0]]);
            machine.start();
        }
        bed.await_health().await;
        script.audit().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}
