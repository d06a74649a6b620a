//! The cluster scenario with a disaster: while hosts write and tenants change their groups, all nodes lose power, and
//! any of them their data directories. An operator then follows the manual, and is interrupted too. Every acknowledged
//! write and command must survive.

pub mod found_groups;
mod procedure;
pub mod rollback;
pub mod scripts;

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::Startup;
use ashlar_env::Rng;
use ashlar_env::timeout::within;
use ashlar_sim::conformance::join_all;
use ashlar_sim::rng::Prng;
use ashlar_sim::{Crash, Failure, Rate, Report};
use ashlar_state::{ErasureCode, NodeRole};
use futures_lite::future::zip;

use self::procedure::{
    await_ready, begin, begin_elsewhere, clean_up, finish_move, join, power_off, resume, wipe,
};
use super::plan::Plan;
use super::testbed::{Cut, Testbed, simulate};
use super::{Scenario, WORK_TIMEOUT, admin};
use crate::nodes::Planted;
use crate::nodes::disks::DiskAdmin;
use crate::nodes::machine::Machine;
use crate::nodes::tenant::Tenant;

/// The coverage marks that the first seeds must hit.
pub const MARKS: &[&str] = &[
    "recovery: from the devices",
    "recovery: from a survivor",
    "recovery: from a backup",
    "recovery: a node was reinstalled",
    "recovery: a disk was moved",
    "recovery: a step was interrupted",
];

/// Runs one seed.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64) -> Result<Report, Failure> {
    let plan = plan(seed);
    tracing::info!(seed, ?plan);
    let profile = plan.profile;
    simulate("disasters", seed, &profile, plan.nodes.clone(), Planted::default(), async move |bed| {
        let mut scenario = Scenario::new(&bed, &plan).await;
        scenario.calm_disks();
        let (tenants, disks) = (&mut scenario.tenants, &mut scenario.disks);
        let disasters = async {
            for number in 0..1 + u64::from(bed.env.random_below(4) == 0) {
                Box::pin(disaster(&bed, &plan, disks, seed + number)).await;
            }
        };
        let work = zip(
            join_all(tenants.iter_mut().map(Tenant::run)),
            zip(admin::run(&bed, &plan, &mut []), disasters),
        );
        if within(&bed.env, 2 * WORK_TIMEOUT, Box::pin(work)).await.is_none() {
            let commands: Vec<_> = scenario.tenants.iter().flat_map(|it| it.operator().pending()).collect();
            let status = bed.problem().await;
            bed.fail::<()>("liveness", format!("work remains; commands: {commands:?}; status: {status:?}"))
                .await;
        }
        bed.control.heal_network();
        scenario.lossy_network = None;
        scenario.audit().await;
    })
}

/// Returns a plan whose features depend on the seed, and whose only faults are those of the disasters.
fn plan(seed: u64) -> Plan {
    let rng = &mut Prng::split(seed, "recovery", 0);
    let mut plan =
        Plan { faults: vec![0], has_disk_events: false, reserved_group: None, ..Plan::random(seed) };
    plan.profile.disk.slow = Rate::NEVER;
    let storage_nodes = plan.nodes.iter().filter(|node| node.roles.contains(&NodeRole::Storage)).count();
    if rng.hits(Rate::percent(30)) && storage_nodes >= 3 {
        let code = ErasureCode::parse(if storage_nodes >= 5 { "3+2" } else { "2+1" }).expect("a valid code");
        for group in &mut plan.groups {
            (group.erasure_code, group.replicas, group.min_replicas) = (Some(code), 3, 2);
            group.is_thin = true;
        }
        // The administrator would change the replica count.
        plan.admin_events = 0;
    }
    if rng.hits(Rate::percent(30)) {
        plan = plan.with_clones();
    }
    if rng.hits(Rate::percent(25)) {
        plan = plan.with_dedup(seed);
    }
    if rng.hits(Rate::percent(30)) { plan.with_encryption(&NodeRole::ALL) } else { plan }
}

/// Waits, strikes, and recovers. `kind` selects the procedure.
async fn disaster(bed: &Testbed, plan: &Plan, disks: &mut [DiskAdmin], kind: u64) {
    let (marks, chance) = (bed.env.marks(), |percent| bed.env.random_below(100) < percent);
    let any = bed.choose(bed.members()).expect("the cluster has nodes");
    let backup = any.call(async |control| control.backup().await).await.and_then(Result::ok);
    bed.sleep_below(Duration::from_millis(100 << bed.env.random_below(7))).await;
    let (_disruption, mut machines, crashes) = (bed.disrupt(), bed.members(), bed.env.random_below(3));
    let mut first = machines.swap_remove(bed.env.random_below(machines.len() as u64) as usize);
    if kind % 4 == 3 && bed.planned_voters() > 1 {
        marks.hit("recovery: a node was reinstalled");
        power_off(bed, &first);
        wipe(&first);
        bed.sleep_below(Duration::from_secs(3)).await;
        let joining = [first];
        bed.in_time("joining", join(bed, &machines[0], &joining, crashes)).await;
        bed.in_time("starting", await_ready(bed, &joining)).await;
        return bed.await_health().await;
    }
    if kind % 8 == 4 && disks.len() > 1 {
        disks.rotate_left(bed.env.random_below(disks.len() as u64) as usize);
        let (source, others) = disks.split_first_mut().expect("there are two");
        source.give_disk(&mut others[0]);
        bed.in_time("moving the disk", finish_move(bed, source, &mut others[0], crashes)).await;
        return bed.await_health().await;
    }
    if chance(60) {
        disturb(bed, &any).await;
    }
    let all: Vec<_> = machines.iter().chain([&first]).cloned().collect();
    all.iter().for_each(|machine| power_off(bed, machine));
    bed.set_cut(&[any], None);
    let share = if chance(50) { 100 } else { 50 };
    let (wiped, kept): (Vec<_>, Vec<_>) = (0..machines.len()).partition(|_| chance(share));
    wiped.into_iter().for_each(|at| wipe(&machines[at]));
    let (startup, mark) = match (kind % 4, backup) {
        (1, _) => (Startup::Rebuild, "recovery: from a survivor"),
        (2, Some(backup)) => (Startup::Restore(backup), "recovery: from a backup"),
        _ => (Startup::Recover, "recovery: from the devices"),
    };
    marks.hit(mark);
    if !matches!(startup, Startup::Rebuild) {
        wipe(&first);
    }
    let can_lose_disk = plan.nodes.iter().all(|node| node.redundancy > 0) && disks.len() > 2;
    disks.rotate_left(bed.env.random_below(disks.len() as u64) as usize);
    let (source, others) = disks.split_first_mut().expect("the cluster has devices");
    let is_lost = can_lose_disk && chance(40);
    let is_moved = !is_lost && !others.is_empty() && source.machine().id != first.id && chance(50);
    if is_lost {
        marks.hit("recovery: a disk was lost");
        source.lose_disk();
    } else if is_moved {
        source.give_disk(&mut others[0]);
    }
    let recover = async {
        let finds_no_state = matches!(startup, Startup::Recover) && first.bays.disks().is_empty();
        begin(bed, &first, startup, crashes).await;
        if let Some(&at) = kept.first().filter(|_| finds_no_state) {
            begin_elsewhere(bed, &first, &machines[at], crashes).await;
            std::mem::swap(&mut first, &mut machines[at]);
        }
        join(bed, &first, &machines, crashes).await;
        if is_lost {
            resume(bed, &first).await;
        }
        await_ready(bed, &all).await;
    };
    bed.in_time("the recovery", recover).await;
    if is_lost {
        bed.in_time("replacing the disk", source.replace_lost_devices()).await;
        source.machine().set_faulty_disks(0);
    } else if is_moved {
        bed.in_time("moving the disk", finish_move(bed, source, &mut others[0], crashes)).await;
    }
    bed.in_time("comparing the devices with the state", clean_up(bed)).await;
    bed.await_health().await;
}

/// Lets `machine` fail shortly before the disaster, so that its replicas and its copy of the state are outdated.
async fn disturb(bed: &Testbed, machine: &Rc<Machine>) {
    match bed.env.random_below(3) {
        0 => machine.crash(Crash::Process),
        1 => bed.set_cut(std::slice::from_ref(machine), Some(Cut::Both)),
        _ => bed.pause(machine, Duration::from_millis(400)),
    }
    bed.sleep_below(Duration::from_millis(100 << bed.env.random_below(6))).await;
}
