//! A cluster that is too large for a full mesh: its idle traffic, and its I/O during the loss of a rack.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::Health;
use ashlar_control::service::Scope;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, Failure, Prng, Profile, Rate, Report};
use ashlar_state::testing::{name, new_target};
use ashlar_state::{Action, NewTarget};

use super::directed::group_plan;
use super::many_groups::under_load;
use super::probe::Probes;
use super::testbed::{Testbed, simulate};
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::machine::{Machine, join_cluster};
use crate::nodes::operator::{Operator, Site};
use crate::nodes::plan::{GroupPlan, NodePlan};
use crate::nodes::tenant::Tenant;

const RACKS: usize = 8;
const NODES_PER_GROUP: usize = 4;

/// Longer than the control plane keeps the connections of its last request.
const SETTLING_TIME: Duration = Duration::from_secs(12);
/// At least one period of every regular request between nodes.
const MEASURED_SECONDS: u64 = 7;

/// The messages per second that the idle nodes of one kind send, where a message is one send on a socket.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rates {
    /// The rate of the median node.
    pub median: u64,
    /// The rate of the busiest node.
    pub max: u64,
}

/// The results of [`rack_loss`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Figures {
    /// The idle traffic of the voters.
    pub voters: Rates,
    /// The idle traffic of all other nodes.
    pub others: Rates,
    /// The number of nodes to which a node that does not vote connects only in order to perform some commands.
    pub connections_of_commands: usize,
    /// The duration of the slowest command during the loss.
    pub slowest_command: Duration,
}

/// Forms a cluster of `nodes` in 8 racks, all of them gateways, with one written and exported group for every 4 nodes.
/// Measures its idle traffic. Then cuts the power of the leader's rack under load, and reads all data without that rack.
///
/// # Errors
/// Returns the first checker failure.
pub fn rack_loss(test: &str, seed: u64, nodes: usize) -> Result<(Report, Figures), Failure> {
    let (rng, mut profile) = (&mut Prng::split(seed, "plan", 0), Profile::fault_free());
    profile.schedule.steps_max *= nodes.div_ceil(RACKS) as u64;
    // A send that the simulator cuts short would count as several messages.
    profile.net.partial = Rate::NEVER;
    let node = |index: usize| {
        let mut plan =
            NodePlan { label: Some(("rack", (index % RACKS) as u8)), ..NodePlan::without_groups(rng, 1) };
        plan.lanes.free_share_min = 1;
        // The script decides where each group is. A node that is still moving data is not idle.
        (plan.placement.rebalance, plan.placement.follow_hosts) = (false, false);
        plan
    };
    let figures = Rc::new(Cell::new(Figures::default()));
    let (result, plans) = (Rc::clone(&figures), (0..nodes).map(node).collect());
    let report = simulate(test, seed, &profile, plans, Planted::default(), async move |bed| {
        bed.form_with(join_in_waves(&bed)).await;
        let leader = bed.leader().await.expect("there are no faults");
        let (lost, survivors): (Vec<_>, Vec<_>) =
            bed.machines.iter().cloned().partition(|machine| machine.plan.label == leader.plan.label);
        let (mut tenants, mut probes) = (Vec::new(), Vec::new());
        for number in 0..nodes / NODES_PER_GROUP {
            // Half of the groups will lose their owner.
            let owner = if number % 2 == 0 { &lost[number / 2] } else { &survivors[number] };
            let gateway = [Rc::clone(&survivors[number + 1])];
            let mut tenant = tenant_on(&bed, owner, &gateway[0], &format!("g{number}"));
            let volume = bed.in_time("creating a group", tenant.set_up()).await;
            bed.in_time("moving the group", take_ownership(&bed, owner, &tenant)).await;
            probes.push(Probes::new(&bed, &tenant, &volume, &gateway).await);
            bed.in_time("writing", tenant.write_once()).await;
            tenants.push(tenant);
        }
        bed.await_health().await;
        let voting = bed.voters().await.expect("there are no faults");
        let (voters, others) = idle_rates(&bed, &voting).await;
        let submitter = survivors.iter().rfind(|it| !is_among(it, &voting)).expect("at most 5 nodes vote");
        let connections_of_commands = connections_of_commands(&bed, submitter).await;

        let loss = async {
            lost.iter().for_each(|machine| machine.crash(Crash::Power));
            join_all(probes.iter().map(Probes::progress)).await;
        };
        let slowest_command = under_load(&bed, &probes, loss).await;
        bed.in_time("reading all blocks", join_all(tenants.iter().map(Tenant::audit))).await;
        // A voter passes on the reports of most survivors, and the silence of most lost nodes.
        let unknown = submitter
            .call(async |control| control.live(&control.state(), Scope::Summary).await.unknown)
            .await;
        if unknown.as_ref().is_none_or(|nodes| nodes.len() != lost.len()) {
            bed.fail::<()>("health", format!("these nodes have not reported: {unknown:?}")).await;
        }
        result.set(Figures { voters, others, connections_of_commands, slowest_command });
    })?;
    Ok((report, figures.get()))
}

/// Starts the first node, and then lets every member admit one node at the same time, until all have joined.
async fn join_in_waves(bed: &Testbed) {
    bed.machines[0].start();
    let mut joined = 1;
    while joined < bed.machines.len() {
        let (members, others) = bed.machines.split_at(joined);
        let admit = async |(member, other): (&Rc<Machine>, &Rc<Machine>)| {
            join_cluster(&bed.env, &[Rc::clone(member), Rc::clone(other)]).await;
        };
        join_all(members.iter().zip(others).map(admit)).await;
        joined *= 2;
    }
}

/// Returns a tenant whose commands and hosts use only two nodes.
fn tenant_on(bed: &Testbed, first: &Rc<Machine>, second: &Rc<Machine>, name: &str) -> Tenant {
    let operator = Operator::new(bed.env.clone(), Site::Cluster(vec![Rc::clone(first), Rc::clone(second)]));
    let plan = GroupPlan { label: Some("rack"), is_thin: true, ..group_plan(3, 2, 1) };
    Tenant::new(operator, Rc::clone(&bed.clients), name, plan, Tolerance::default())
}

/// Makes `machine` the owner of the group of `tenant`.
async fn take_ownership(bed: &Testbed, machine: &Machine, tenant: &Tenant) {
    let group = tenant.name().clone();
    let moved = machine
        .call(async move |control| control.move_group(&group, control.state().local_node()).await.map(drop))
        .await;
    if !matches!(moved, Some(Ok(()))) {
        bed.fail::<()>("command", format!("{moved:?}")).await;
    }
}

/// Returns the idle traffic of the voters, and that of the other nodes.
async fn idle_rates(bed: &Testbed, voters: &[Rc<Machine>]) -> (Rates, Rates) {
    bed.sleep(SETTLING_TIME).await;
    bed.machines.iter().for_each(|machine| drop(bed.control.take_send_counts(machine.id)));
    bed.sleep(Duration::from_secs(MEASURED_SECONDS)).await;
    let rates = |of_voters: bool| {
        let selected = bed.machines.iter().filter(|machine| is_among(machine, voters) == of_voters);
        let rate = |machine: &Rc<Machine>| {
            let counts = bed.control.take_send_counts(machine.id);
            let by_receiver = counts.iter().map(|(node, count)| (node.0, count / MEASURED_SECONDS));
            machine
                .log(format_args!("idle sends per second, by node: {:?}", BTreeMap::from_iter(by_receiver)));
            counts.values().sum::<u64>() / MEASURED_SECONDS
        };
        let mut rates: Vec<_> = selected.map(rate).collect();
        rates.sort_unstable();
        Rates { median: rates[rates.len() / 2], max: rates[rates.len() - 1] }
    };
    (rates(true), rates(false))
}

/// Submits a change, a revocation and a request for the status through the idle `machine`. Returns the number of nodes to
/// which only those commands have made `machine` send.
async fn connections_of_commands(bed: &Testbed, machine: &Machine) -> usize {
    bed.sleep(Duration::from_secs(1)).await;
    let idle = bed.control.take_send_counts(machine.id);
    let target = NewTarget { any_host: true, ..new_target("open") };
    for action in [Action::CreateTarget(target), Action::SetAnyHost { target: name("open"), any_host: false }]
    {
        let result = machine.call(async move |control| control.submit(action).await.map(drop)).await;
        if !matches!(result, Some(Ok(()))) {
            return bed.fail("command", format!("{result:?}")).await;
        }
    }
    if machine.status().await.is_none_or(|status| status.health != Health::Ok) {
        return bed.fail("health", "a node is missing from the status").await;
    }
    bed.control.take_send_counts(machine.id).keys().filter(|node| !idle.contains_key(node)).count()
}

fn is_among(machine: &Machine, machines: &[Rc<Machine>]) -> bool {
    machines.iter().any(|other| other.id == machine.id)
}
