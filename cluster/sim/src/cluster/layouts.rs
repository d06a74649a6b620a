//! Scripted runs that change a group's failure domain, replica count and erasure code under load.

use std::time::Duration;

use ashlar_env::Rng;
use ashlar_sim::Crash;
use ashlar_state::{Action, ErasureCode, FailureDomain, State};

use super::directed::{Measured, Script, run_adjusted};
use super::lifecycle::await_empty;
use crate::nodes::Planted;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// A failure domain, and a replica count or an erasure code.
type Layout = (&'static str, &'static str);

/// The changes of the first seeds, which start from 3 replicas on 3 nodes. Further seeds choose at random.
const TOURS: [&[Layout]; 3] = [
    &[("device", "2"), ("node", "3")],
    &[("device", "2+1"), ("node", "2+1"), ("device", "2")],
    &[("device", "3"), ("device", "1"), ("device", "2"), ("node", "2")],
];

fn tour(script: &Script, seed: u64) -> Vec<Layout> {
    let choose = |options: &[&'static str]| *script.bed.choose(options).expect("there are options");
    // A group with stripes cannot go straight to 1 replica.
    let random = || (0..4).map(|_| (choose(&["device", "node"]), choose(&["2", "3", "2+1"]))).collect();
    TOURS.get(seed as usize).map_or_else(random, |tour| tour.to_vec())
}

fn with_three_devices(nodes: &mut [NodePlan], group: &mut GroupPlan) {
    nodes.iter_mut().for_each(|node| node.devices = 3);
    group.is_thin = true;
}

/// Commits `layout`, once the nodes have deleted what the previous one left.
async fn change(script: &Script, (domain, form): Layout) {
    let is_clear = |state: &State| {
        state.membership().nodes().keys().all(|node| state.tombstones().of(*node).next().is_none())
    };
    let cleared = script.bed.wait_until(|| script.bed.state().is_some_and(|state| is_clear(&state)));
    script.bed.in_time("clearing the tombstones", cleared).await;
    script
        .submit(Action::SetGroupPolicy {
            group: script.tenant.name().clone(),
            compression: None,
            replicas: form.parse().ok(),
            erasure_code: ErasureCode::parse(form).ok(),
            min_replicas: None,
            failure_domain: FailureDomain::parse(domain).ok(),
        })
        .await;
}

async fn await_rest(script: &Script) {
    // After a crash, a heal may begin only while the cluster becomes healthy.
    for _ in 0..2 {
        script.bed.in_time("the move", script.bed.wait_until(|| !script.group().is_moving())).await;
        script.bed.await_health().await;
    }
}

/// Checks that the group survives the loss of one failure domain, and that no other node has kept a chunk.
async fn check_redundancy(script: &mut Script) {
    let (group, owner) = (script.group(), script.owner());
    if group.can_fail_over() {
        owner.crash(Crash::Power);
        script.audit().await;
        owner.start();
    } else {
        for machine in script.all_but(std::slice::from_ref(&owner)) {
            await_empty(script, &machine).await;
        }
        if group.policy.replicas > 1 {
            let mut disks = script.take_disks(&owner);
            disks.lose_disk();
            script.audit().await;
            script.bed.in_time("replacing the disk", disks.replace_lost_devices()).await;
            owner.set_faulty_disks(0);
            script.disks.push(disks);
        }
    }
    await_rest(script).await;
}

/// Changes the layout of a group while hosts use all nodes. None of them may see an error.
///
/// # Errors
/// Returns the first checker failure.
pub fn changes(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), with_three_devices, async move |script| {
        let mut gap = Duration::ZERO;
        script.fill(&script.owner(), 200).await;
        for layout in tour(script, seed) {
            let probes = script.probes(&script.bed.machines).await;
            let moved = async {
                change(script, layout).await;
                await_rest(script).await;
            };
            gap = gap.max(probes.during(moved).await);
            check_redundancy(script).await;
        }
        gap
    })
}

/// Changes the layout of a group, and cuts the power of a node while its data moves.
///
/// # Errors
/// Returns the first checker failure.
pub fn interrupted_changes(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), with_three_devices, async move |script| {
        for layout in tour(script, seed) {
            script.fill(&script.owner(), 80).await;
            // A lane that was idle during the last restart loses its open chunks on that node only when it writes.
            await_rest(script).await;
            change(script, layout).await;
            script.fill(&script.owner(), script.bed.env.random_below(20)).await;
            script.bed.sleep_below(Duration::from_millis(1_500)).await;
            let victim = script.bed.choose(script.bed.machines.iter()).expect("there are nodes");
            victim.crash(Crash::Power);
            script.bed.sleep_below(Duration::from_secs(3)).await;
            victim.start();
            await_rest(script).await;
            script.audit().await;
        }
        check_redundancy(script).await;
        Duration::ZERO
    })
}

/// Checks that health is not ok while one node has both copies of a group whose failure domain is the node.
///
/// # Errors
/// Returns the first checker failure.
pub fn health_while_spreading(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), with_three_devices, async |script| {
        script.fill(&script.owner(), 200).await;
        change(script, ("device", "2")).await;
        await_rest(script).await;
        let home = script.owner();
        change(script, ("node", "2")).await;
        script.bed.await_health().await;
        home.crash(Crash::Power);
        script.audit().await;
        Duration::ZERO
    })
}

/// Spreads a mirrored group, loses the only destination, and gathers the group again.
///
/// # Errors
/// Returns the first checker failure.
pub fn reversed_spread(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), with_three_devices, async |script| {
        script.fill(&script.owner(), 200).await;
        change(script, ("device", "2")).await;
        await_rest(script).await;
        let others = script.all_but(&[script.owner()]);
        let node = others[0].state().expect("the node is up").local_node();
        script.submit(Action::DrainNode { node, draining: true }).await;
        change(script, ("node", "2")).await;
        others[1].crash(Crash::Power);
        script.fill(&script.owner(), 20).await;
        change(script, ("device", "2")).await;
        script.bed.in_time("the move", script.bed.wait_until(|| !script.group().is_moving())).await;
        script.submit(Action::DrainNode { node, draining: false }).await;
        others[1].start();
        await_rest(script).await;
        check_redundancy(script).await;
        Duration::ZERO
    })
}
