//! The healing scenario: the cluster scenario with a short grace period, in a cluster whose nodes change.
//!
//! 1. **Safety.** Nodes and devices are lost, and nodes return late, join, drain and leave, while the tenants
//!    and the nemesis run.
//! 2. **Healing.** Without an operator, all groups must return to their replica counts, all obsolete chunks must
//!    be deleted, and the planner must stop.
//! 3. **Audit.** The operator removes the records of lost nodes and devices. The rest is as in the cluster
//!    scenario.
//!
//! [`scripts`] has the directed runs, and [`erasure`] those with erasure coding.

pub(crate) mod admin;
pub(super) mod checks;
pub mod erasure;
pub(super) mod filler;
pub(super) mod plan;
pub mod rebuilds;
pub mod regressions;
pub mod scripts;
pub mod watch;

use std::time::Duration;

use ashlar_sim::conformance::join_all;
use ashlar_sim::{Failure, Report};
use futures_lite::future::{or, zip};

use super::Scenario;
use super::testbed::{Testbed, simulate};
use crate::host::Tolerance;
use crate::nodes::Planted;
use admin::Admin;
use filler::Filler;
use plan::HealingPlan;
pub use plan::MARKS;

/// Runs one seed.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64) -> Result<Report, Failure> {
    simulate_plan("healing_at_random", seed, HealingPlan::with_opening(seed))
}

/// Runs one seed with clones in any group. With an odd seed, the groups are erasure-coded.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run_with_clones(seed: u64) -> Result<Report, Failure> {
    let mut plan =
        if seed % 2 == 1 { HealingPlan::erasure_coded(seed / 2) } else { HealingPlan::random(seed) };
    plan.cluster.has_clones = true;
    simulate_plan("clones_during_healing", seed, plan)
}

/// Runs one seed with a dedup domain.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run_with_dedup(seed: u64) -> Result<Report, Failure> {
    let mut plan = HealingPlan::random(seed);
    plan.cluster = plan.cluster.with_dedup(seed);
    simulate_plan("dedup_during_healing", seed, plan)
}

/// Runs one seed with erasure-coded groups in a dedup domain, whose block store also takes the filler.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run_with_dedup_and_erasure(seed: u64) -> Result<Report, Failure> {
    let mut plan = HealingPlan::erasure_coded(seed);
    plan.cluster = plan.cluster.with_dedup(seed);
    simulate_plan("dedup_with_erasure_coding", seed, plan)
}

pub(super) fn simulate_plan(test: &str, seed: u64, plan: HealingPlan) -> Result<Report, Failure> {
    tracing::info!(seed, ?plan);
    let (profile, nodes) = (plan.cluster.profile, plan.cluster.nodes.clone());
    simulate(test, seed, &profile, nodes, Planted::default(), async move |bed| {
        or(run_plan(&bed, &plan), mark_moves(&bed)).await;
    })
}

async fn run_plan(bed: &Testbed, plan: &HealingPlan) {
    bed.env.marks().hit(&format!("layout: {}", plan.layout));
    let mut scenario = Scenario::new(bed, &plan.cluster).await;
    let filler = join_all((1..).zip(&plan.filler).map(async |(number, (group, bytes))| {
        let tolerance = Tolerance { path_errors: true, ..Tolerance::default() };
        let tenant =
            bed.tenant(&format!("filler{number}"), *group, tolerance).with_encryption(plan.cluster.encrypts);
        let mut tenant =
            if plan.cluster.has_dedup && !plan.codes.is_empty() { tenant.with_dedup() } else { tenant };
        let create = async {
            let volume = tenant.set_up().await;
            Filler::write(bed, &tenant, &volume, 0).await
        };
        let mut filler = bed.in_time("creating the filler", create).await;
        // On the slowest networks of the profiles, a MiB takes 20 s. So the deadline cannot be the same for every size.
        for written_bytes in (0..*bytes).step_by(1 << 20) {
            let part_bytes = (bytes - written_bytes).min(1 << 20);
            bed.in_time("writing 1 MiB of the filler", filler.append(part_bytes, Duration::ZERO)).await;
        }
        filler
    }));
    let mut filler = filler.await;
    super::encryption::check_devices(bed);
    scenario
        .work_under_faults(async |nemesis, disks| {
            let admin = async {
                match plan.cluster.has_disk_events {
                    true => super::admin::run(bed, &plan.cluster, disks).await,
                    false => Admin::new(bed, plan, nemesis, disks).run().await,
                }
            };
            let encoded = filler.iter_mut().filter(|_| !plan.codes.is_empty());
            zip(zip(admin, erasure::convert_at_random(bed, plan)), join_all(encoded.map(Filler::churn)))
                .await;
        })
        .await;
    scenario.calm_disks();
    checks::await_quiet(bed).await;
    checks::await_exact_chunks(bed).await;
    for machine in bed.machines.iter().filter(|machine| !machine.is_member()) {
        bed.in_time("removing a lost node", admin::remove(bed, machine, false)).await;
    }
    for admin in &mut scenario.disks {
        bed.in_time("replacing lost devices", admin.replace_lost_devices()).await;
    }
    checks::await_repair(bed).await;
    scenario.audit().await;
    join_all(filler.iter().map(Filler::verify)).await;
}

/// Records the cause of each move of a store or a shard as a mark. Never returns.
async fn mark_moves(bed: &Testbed) {
    let mut previous = Vec::new();
    loop {
        bed.sleep(Duration::from_millis(200)).await;
        let Some(state) = bed.state() else { continue };
        let groups = state.catalog().groups().values();
        let moves = groups.flat_map(|group| {
            group.layouts().into_iter().zip(["move", "shard"]).flat_map(move |(layout, kind)| {
                layout
                    .moves
                    .iter()
                    .filter_map(move |it| Some((group.id, layout.store(it.from)?.node, kind, it.cause)))
            })
        });
        let current: Vec<_> = moves.collect();
        for (.., kind, cause) in current.iter().filter(|it| !previous.contains(*it)) {
            bed.env.marks().hit(&format!("{kind}: {cause:?}"));
        }
        previous = current;
    }
}
