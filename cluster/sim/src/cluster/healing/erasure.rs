//! The healing scenario with erasure-coded groups, which are converted while the faults last. Half of the runs have
//! the disk faults of the cluster scenario in place of changes of the nodes.

use std::time::Duration;

use ashlar_env::Rng;
use ashlar_sim::{Crash, Failure, Report};
use ashlar_state::{Action, ErasureCode, FailureDomain, Name};

use super::admin::Event::NodeLoss;
use super::checks::{await_exact_chunks, await_repair};
use super::plan::HealingPlan;
use super::scripts::destroy;
use crate::agenda::row_of;
use crate::cluster::admin::{Event, set_replicas};
use crate::cluster::directed::run_adjusted;
use crate::cluster::plan::Agenda;
use crate::cluster::testbed::Testbed;
use crate::nodes::Planted;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "admin: disk event",
    "damage: Shard chunk rebuilt",
    "erasure: converted to a code",
    "erasure: converted to replicas",
    "erasure: parity checked",
    "healing: node lost",
    "shard: Convert",
    "shard: Heal",
];

const AGENDAS: [Agenda; 2] = [
    Agenda { healing: &[NodeLoss { is_declared: false }], ..Agenda::NONE },
    Agenda { admin: &[Event::Disk], ..Agenda::TOUR },
];

/// Runs one seed.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64) -> Result<Report, Failure> {
    let mut plan = HealingPlan::erasure_coded(seed);
    plan.cluster.agenda = row_of(&AGENDAS, seed);
    super::simulate_plan("erasure_at_random", seed, if seed % 4 == 2 { plan.with_classes() } else { plan })
}

fn set_code(group: &Name, code: ErasureCode) -> Action {
    Action::SetGroupPolicy {
        group: group.clone(),
        compression: None,
        replicas: None,
        erasure_code: Some(code),
        min_replicas: Some(2),
        failure_domain: None,
    }
}

/// Converts random groups to a planned code, or to as many replicas as those have. A conversion may be refused.
pub(super) async fn convert_at_random(bed: &Testbed, plan: &HealingPlan) {
    let codes = &plan.codes;
    for turn in 0..codes.len().min(1) * 4 {
        bed.sleep_below(Duration::from_secs(8)).await;
        let Some(group) = bed.state().and_then(|state| bed.choose(state.catalog().groups().keys().cloned()))
        else {
            continue;
        };
        let choice = match plan.cluster.agenda.is_tour {
            true => (turn + 1) % (codes.len() + 1),
            false => bed.env.random_below(codes.len() as u64 + 1) as usize,
        };
        let (action, mark) = match codes.get(choice) {
            Some(code) => (set_code(&group, *code), "erasure: converted to a code"),
            None => (
                set_replicas(&group, codes[0].replicas(&FailureDomain::Node), 2),
                "erasure: converted to replicas",
            ),
        };
        if bed.submit(action).await == Some(Ok(())) {
            bed.env.marks().hit(mark);
        }
    }
}

/// Cuts the power of 4 nodes with a 2+2 group, as soon as it has stripes. The node with its first data shard returns
/// only after the data has been read. The group is then converted to 3+1 and to replicas.
///
/// # Errors
/// Returns the first checker failure.
pub fn power_failure(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    let code = |text| ErasureCode::parse(text).expect("a valid code");
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (group.erasure_code, group.is_thin) = (Some(code("2+2")), true);
        nodes.iter_mut().for_each(|node| node.lanes.checkpoint_bytes = 512 << 10);
    };
    let measured = run_adjusted(test, seed, 4, planted, adjust, async move |script| {
        let (bed, group) = (&script.bed, script.tenant.name());
        let filler = script.filler(3 << 20).await;
        bed.in_time("encoding", bed.wait_until(|| script.group().usage.shard_bytes > 0)).await;
        let lost = bed.machine_of(script.group().shard_layout.stores[0].node).expect("the node exists");
        bed.machines.iter().for_each(|machine| machine.crash(Crash::Power));
        script.all_but(std::slice::from_ref(&lost)).iter().for_each(|machine| machine.start());
        filler.verify().await;
        lost.start();
        for conversion in [set_code(group, code("3+1")), set_replicas(group, 3, 2)] {
            await_repair(bed).await;
            await_exact_chunks(bed).await;
            while bed.submit(conversion.clone()).await != Some(Ok(())) {
                bed.sleep(Duration::from_secs(1)).await;
            }
            filler.verify().await;
        }
        await_repair(bed).await;
        await_exact_chunks(bed).await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Converts a 2+2 group on 4 nodes to 2+1, and loses its first node with shards at once. The only possible successor
/// is the node that the conversion drains.
///
/// # Errors
/// Returns the first checker failure.
pub fn loss_while_narrowing(test: &str, seed: u64) -> Result<Report, Failure> {
    let code = |text| ErasureCode::parse(text).expect("a valid code");
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (group.erasure_code, group.is_thin) = (Some(code("2+2")), true);
        for node in nodes {
            (node.lanes.checkpoint_bytes, node.repair.grace) = (512 << 10, Duration::from_secs(3));
        }
    };
    let measured = run_adjusted(test, seed, 4, Planted::default(), adjust, async move |script| {
        let (bed, filler) = (&script.bed, script.filler(3 << 20).await);
        bed.in_time("encoding", bed.wait_until(|| script.group().usage.shard_bytes > 0)).await;
        script.submit(set_code(script.tenant.name(), code("2+1"))).await;
        destroy(&bed.machine_of(script.group().shard_layout.stores[0].node).expect("the node exists"));
        await_repair(bed).await;
        filler.verify().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}
