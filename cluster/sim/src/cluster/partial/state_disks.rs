//! Slow disks below the control state, slow computations on it, and the grace period across leaders.

use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{Definition, codes};
use ashlar_sim::Crash;
use ashlar_state::{Action, NodeId, SecretHash};
use futures_lite::future::or;

use crate::cluster::directed::{Measured, Script, Victim, run, run_adjusted};
use crate::cluster::healing::scripts::destroy;
use crate::cluster::probe::connect;
use crate::host::{Path, Tolerance};
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// The pause between two commands of the operator.
const COMMAND_INTERVAL: Duration = Duration::from_millis(100);

fn incarnations(script: &Script, machines: &[Rc<Machine>]) -> Vec<Option<u64>> {
    let state = script.bed.state().expect("a node is up");
    machines.iter().map(|machine| state.membership().incarnation_of(script.id_of(machine))).collect()
}

/// Commits commands through any node, each of which must succeed.
async fn command_stream(script: &Script) -> Infallible {
    for number in 0..=u8::MAX {
        let hash = SecretHash([number; 32]);
        script.submit(Action::CreateJoinToken { hash, expires_at_ms: u64::MAX, reusable: false }).await;
        script.bed.sleep(COMMAND_INTERVAL).await;
    }
    std::future::pending().await
}

/// Runs hosts on all nodes and a stream of commands for `time`. No node may lose its lease. Returns the duration
/// of the slowest host command.
async fn keep_serving(script: &Script, time: Duration) -> Duration {
    let (bed, before) = (&script.bed, incarnations(script, &script.bed.machines));
    let commands = or(bed.sleep(time), async { match command_stream(script).await {} });
    let gap = script.probes(&bed.machines).await.during(commands).await;
    let after = incarnations(script, &bed.machines);
    script.ensure("liveness", before == after, format!("the incarnations {before:?} became {after:?}")).await;
    gap
}

/// Returns the nodes about which the status on `machine` has a finding of `definition`.
async fn accused(script: &Script, machine: &Machine, definition: &Definition) -> Vec<NodeId> {
    let findings = machine.status().await.expect("the node is up").findings;
    let is_accused = |node: &&Rc<Machine>| {
        findings.iter().any(|it| it.is(definition) && it.subject.name == node.name.as_str())
    };
    script.bed.machines.iter().filter(is_accused).map(|it| script.id_of(it)).collect()
}

/// Slows the state disks of all nodes, of a majority or of one, and then loses the leader, which owns the group.
/// Until then, hosts may see no error. Returns the time until writes resume.
///
/// # Errors
/// Returns the first checker failure.
pub fn slow_disks(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async move |script| {
        let (bed, leader) = (&script.bed, script.arrange(Victim::LeadingOwner).await);
        let others = script.all_but(std::slice::from_ref(&leader));
        let (write_ms, mut slow) = match seed % 4 {
            0 => (1000, bed.machines.clone()),
            1 => (250, bed.machines.clone()),
            2 => (1000, vec![Rc::clone(&leader), Rc::clone(&others[0])]),
            _ => (1000, vec![Rc::clone(&others[1])]),
        };
        slow.sort_by_key(|machine| machine.name.clone());
        let write_time = Duration::from_millis(write_ms);
        slow.iter().for_each(|machine| machine.slow_control_store(Some(write_time)));
        let gap = keep_serving(script, 3 * write_time + Duration::from_secs(2)).await;
        script.ensure("liveness", gap < Duration::from_secs(1), format!("a host waited {gap:?}")).await;
        script
            .ensure("liveness", bed.leader().await.is_some_and(|it| it.id == leader.id), "a new leader")
            .await;
        let named = accused(script, &others[0], &codes::node::STATE_DISK_SLOW).await;
        let expected: Vec<_> = slow.iter().map(|machine| script.id_of(machine)).collect();
        script.ensure("status", named == expected, format!("{named:?} are said to be slow")).await;
        let remedy = bed.await_remedy(&others[0], &codes::node::STATE_DISK_SLOW, 1).await;

        // A gateway fails the commands that have waited for 10 s, and hosts repeat them.
        script.volume.tolerance.set(Tolerance { path_errors: true, ..Tolerance::default() });
        let (_disruption, host, before) = (bed.disrupt(), script.host().await, incarnations(script, &others));
        let began = bed.now();
        leader.crash(Crash::Power);
        let path = Path { node: others[0].id, network: 0 };
        let write = async { while connect(bed, &host, path).await.write(0).await.is_err() {} };
        bed.in_time("writing after the loss of the leader", write).await;
        let took = bed.now().since(began);
        script.ensure("liveness", incarnations(script, &others) == before, "a survivor lost its lease").await;
        slow.iter().for_each(|machine| machine.slow_control_store(None));
        leader.start();
        bed.await_health().await;
        bed.follow(&others[0], remedy, &[]).await;
        script.audit().await;
        took
    })
}

/// Hangs the state disk of one node while hosts use all nodes, and lets it recover. Returns the duration of the
/// slowest host command.
///
/// # Errors
/// Returns the first checker failure.
pub fn hung_disk(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async move |script| {
        let victims = [Victim::LeadingOwner, Victim::Owner, Victim::LeadingReplica, Victim::Replica];
        let victim = script.arrange(victims[(seed % 4) as usize]).await;
        let other = script.all_but(std::slice::from_ref(&victim)).remove(0);
        victim.hang_control_store();
        let gap = keep_serving(script, Duration::from_secs(7)).await;
        let named = accused(script, &other, &codes::node::STATE_DISK_HUNG).await;
        script
            .ensure("status", named == [script.id_of(&victim)], format!("{named:?} are said to hang"))
            .await;
        let remedy = script.bed.await_remedy(&other, &codes::node::STATE_DISK_HUNG, 1).await;
        victim.slow_control_store(None);
        // The quorum now depends on the recovered disk.
        other.hang_control_store();
        script.move_to(&script.replicas()[0]).await;
        script.bed.follow(&other, remedy, &[]).await;
        script.audit().await;
        gap
    })
}

/// Loses a replica node, while each pass of the planner takes longer than a lease. Returns the duration of the
/// slowest host command until the node is replaced.
///
/// # Errors
/// Returns the first checker failure.
pub fn slow_planner(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes.iter_mut().for_each(|node| node.repair.grace = Duration::from_secs(1));
    };
    run_adjusted(test, seed, 4, Planted::default(), adjust, async |script| {
        let (bed, victim) = (&script.bed, script.arrange(Victim::Replica).await);
        let (others, lost) = (script.all_but(std::slice::from_ref(&victim)), script.id_of(&victim));
        let passes = || others.iter().map(|it| it.slow_computations(Duration::from_secs(2))).sum::<u64>();
        let (before, first_pass) = (incarnations(script, &others), passes());
        let healing = async {
            destroy(&victim);
            bed.in_time("healing", bed.wait_until(|| !script.group().is_replica_node(lost))).await;
        };
        let gap = script.probes(&others).await.during(healing).await;
        script.ensure("planner", passes() > first_pass, "the planner has run on the control reactor").await;
        script.ensure("liveness", incarnations(script, &others) == before, "a node lost its lease").await;
        gap
    })
}

/// Loses one of 5 voters, and restarts all others in turn during its grace period, beginning with the leader.
/// Returns by how much the node keeps its vote for longer than that period.
///
/// # Errors
/// Returns the first checker failure.
pub fn grace_across_leaders(test: &str, seed: u64) -> Measured {
    const GRACE: Duration = Duration::from_secs(22);
    let adjust = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes.iter_mut().for_each(|node| node.repair.grace = GRACE);
    };
    run_adjusted(test, seed, 5, Planted::default(), adjust, async |script| {
        let (bed, leader) = (&script.bed, script.bed.leader().await.expect("the cluster is healthy"));
        let mut others = script.all_but(std::slice::from_ref(&leader));
        let victim = others.remove(0);
        let began = bed.now();
        destroy(&victim);
        bed.sleep(Duration::from_secs(6)).await;
        for machine in [&leader].into_iter().chain(&others) {
            machine.crash(Crash::Power);
            machine.start();
            bed.in_time("restarting", bed.wait_until(|| machine.is_ready())).await;
            bed.sleep(Duration::from_secs(2)).await;
        }
        let demotion = async {
            while bed.voters().await.is_none_or(|voters| voters.iter().any(|it| it.id == victim.id)) {
                bed.sleep(COMMAND_INTERVAL).await;
            }
        };
        bed.in_time("replacing the voter", demotion).await;
        let took = bed.now().since(began);
        script.ensure("grace period", took >= GRACE, format!("the node was replaced after {took:?}")).await;
        took - GRACE
    })
}
