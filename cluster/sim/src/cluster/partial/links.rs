//! Links that are broken, or that work only partly.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{Health, StatusView, codes};
use ashlar_engine::dedup::DedupConfig;
use ashlar_env::Instant;
use ashlar_sim::LinkFault;
use ashlar_sim::conformance::join_all;
use ashlar_state::{Action, Name, SnapshotName};
use futures_lite::future::or;

use crate::cluster::dedup::optimize;
use crate::cluster::directed::{Measured, Script, Victim, group_plan, run_adjusted};
use crate::cluster::remedies::PendingRemedy;
use crate::cluster::testbed::Testbed;
use crate::host::{Multipath, Tolerance};
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// The time within which the status must name a bad link.
const WARNING_DELAY_MAX: Duration = Duration::from_secs(5);

/// A way in which a link fails. All but a cut affect one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Nothing passes.
    Cut,
    /// Nothing passes in one direction.
    OneWay,
    /// Full-size packets are lost.
    DropsLarge,
    /// 100 kB/s pass.
    Crawls,
}

impl Fault {
    /// Returns the fault of `seed`. Consecutive seeds have all kinds.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        [Self::Cut, Self::OneWay, Self::DropsLarge, Self::Crawls][(seed % 4) as usize]
    }

    /// Waits until the status on `machine` gives the advice that fits the fault.
    async fn remedy(self, bed: &Testbed, machine: &Machine) -> PendingRemedy {
        match self {
            Self::Cut | Self::OneWay => bed.await_remedy(machine, &codes::node::LINK_DOWN, 1).await,
            Self::DropsLarge => bed.await_remedy(machine, &codes::node::LINK_DROPS_LARGE_PACKETS, 1).await,
            Self::Crawls => bed.await_remedy(machine, &codes::node::LINK_SLOW, 1).await,
        }
    }
}

/// The links that fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Links {
    /// Between the Raft leader and the owner, of 3 nodes.
    LeaderToOwner,
    /// Between the owner and a gateway without a replica, of 4 nodes.
    GatewayToOwner,
    /// Between the owner and both other replica nodes, of 5 nodes.
    OwnerToReplicas,
}

/// Breaks the links between `node` and `others`, and repairs them. With `relays`, checks the status and the commands in
/// between.
async fn break_and_repair(
    script: &Script,
    (node, others): (&Machine, &[Rc<Machine>]),
    (fault, relays): (Fault, bool),
    meanwhile: impl Future<Output = ()>,
) {
    let (bed, control) = (&script.bed, &script.bed.control);
    bed.sleep_below(Duration::from_secs(1)).await;
    for other in others {
        let (from, to) = bed.choose([(node.id, other.id), (other.id, node.id)]).expect("there are two");
        node.log(format_args!("link fault from {} to {}: {fault:?}", from.ip(0), to.ip(0)));
        match fault {
            Fault::Cut => control.set_partition(from, to, true),
            Fault::OneWay => control.set_path_down(from, to, None, true),
            Fault::DropsLarge => {
                control.set_link_fault(from, to, Some(LinkFault::DropsAbove { bytes: 1400 }))
            }
            Fault::Crawls => {
                control.set_link_fault(from, to, Some(LinkFault::Crawls { bytes_per_second: 100_000 }));
            }
        }
    }
    let deadline = bed.now().plus(WARNING_DELAY_MAX);
    meanwhile.await;
    if relays {
        let remedy = fault.remedy(bed, node).await;
        check_relayed(script, (node, others), &remedy.finding.code, deadline).await;
        control.heal_network();
        bed.follow(node, remedy, &[]).await;
    } else {
        control.heal_network();
    }
    bed.await_health().await;
    // The connections return after the status does.
    bed.sleep(Duration::from_millis(500)).await;
}

/// Checks that the status names the relayed links under `code` by `deadline`, and that each node accepts a command.
async fn check_relayed(
    script: &Script,
    (node, others): (&Machine, &[Rc<Machine>]),
    code: &str,
    deadline: Instant,
) {
    let bed = &script.bed;
    loop {
        let witness = bed.any_ready().expect("all nodes are up");
        let StatusView { health, findings, .. } = witness.status().await.expect("all nodes are up");
        let relayed_links = |from: &Machine| {
            let finding = findings.iter().find(|it| it.code == code && it.subject.name == from.name.as_str());
            finding.map_or(0, |finding| finding.impact.len())
        };
        if health == Health::Degraded
            && relayed_links(node) == others.len()
            && others.iter().all(|other| relayed_links(other) == 1)
        {
            break;
        }
        script.ensure("health", bed.now() < deadline, format!("expected {code}: {findings:#?}")).await;
        bed.sleep(Duration::from_millis(200)).await;
    }
    // Until then, a client may still be on the old path.
    bed.sleep(Duration::from_millis(700)).await;
    for machine in &bed.machines {
        let snapshot = SnapshotName::parse(&format!("{}@{}", script.tenant.name(), machine.name));
        let action = Action::CreateSnapshot { snapshot: snapshot.expect("a valid name"), id: None };
        let result = machine.call(async |control| control.submit(action).await.map(drop)).await;
        script
            .ensure("command", matches!(result, Some(Ok(()))), format!("{}: {result:?}", machine.name))
            .await;
    }
}

/// Breaks `links` while a host with one path uses each node. None may see an error. Measures the slowest command.
///
/// # Errors
/// Returns the first checker failure.
pub fn bad_links(test: &str, seed: u64, links: Links, relays: bool) -> Measured {
    let count = match links {
        Links::LeaderToOwner => 3,
        Links::GatewayToOwner => 4,
        Links::OwnerToReplicas => 5,
    };
    let adjust =
        |nodes: &mut [NodePlan], _: &mut GroupPlan| nodes.iter_mut().for_each(|it| it.relays = relays);
    run_adjusted(test, seed, count, Planted::default(), adjust, async move |script| {
        let owner = script.arrange(Victim::Owner).await;
        let others = match links {
            Links::LeaderToOwner => vec![script.bed.leader().await.expect("a healthy cluster has a leader")],
            Links::GatewayToOwner => script.all_but(&[script.replicas(), vec![Rc::clone(&owner)]].concat()),
            Links::OwnerToReplicas => script.replicas(),
        };
        let probes = script.probes(&script.bed.machines).await;
        let gap = probes
            .during(break_and_repair(script, (&owner, &others), (Fault::of(seed), relays), probes.progress()))
            .await;
        script.audit().await;
        gap
    })
}

/// Breaks the link between the owner of a clone and a deduplicated volume, and the owner of the base and the block
/// store, while hosts read both. Measures the slowest read.
///
/// # Errors
/// Returns the first checker failure.
pub fn bad_link_to_shared_blocks(test: &str, seed: u64, relays: bool) -> Measured {
    let adjust = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        for node in nodes {
            node.relays = relays;
            node.lanes.dedup = DedupConfig { shares_unique_blocks: true, ..node.lanes.dedup };
        }
    };
    run_adjusted(test, seed, 3, Planted::default(), adjust, async move |script| {
        let reader = script.arrange(Victim::Replica).await;
        let store_owner = script.owner();
        script.fill(&store_owner, 60).await;
        let (clone_group, clone) = script.tenant.clone_into_new_group().await;
        let (script, bed) = (&*script, &script.bed);
        let mut participant = bed.tenant("d", group_plan(3, 2, 1), Tolerance::default()).with_dedup();
        let deduplicated = participant.set_up().await;
        let host = participant.new_host_on(bed.env.clone(), participant.any_protocol(), &deduplicated).await;
        let link = script.link(&host, &reader).await;
        let extent = deduplicated.extents()[0].clone();
        for lba in extent {
            script.write(&link, lba).await;
        }
        drop(link);
        bed.in_time("optimizing", optimize(bed, participant.name())).await;
        let state = bed.state().expect("the cluster is healthy");
        let store: Name =
            state.catalog().block_store_of(participant.name()).expect("the group is a participant").0.clone();
        for (group, machine) in
            [(clone_group, &reader), (participant.name().clone(), &reader), (store, &store_owner)]
        {
            let to = machine.state().expect("the node is up").local_node();
            if bed.group(&group).is_some_and(|it| it.owner != to) {
                script.submit(Action::MoveGroup { group, to }).await;
            }
        }
        bed.await_health().await;

        let (longest, reads) = (Cell::new(Duration::ZERO), [Cell::new(0_u64), Cell::new(0)]);
        let volumes = [(&script.tenant, &clone), (&participant, &deduplicated)];
        let hosts = join_all(volumes.into_iter().zip(&reads).map(async |((tenant, volume), reads)| {
            let host = tenant.new_host_on(bed.env.clone(), tenant.any_protocol(), volume).await;
            let host =
                host.with(Multipath { timeout: Some(Duration::from_secs(30)), ..Multipath::default() });
            let (link, extent) = (script.link(&host, &reader).await, volume.extents()[0].clone());
            for lba in extent.cycle() {
                let began = bed.now();
                let result = link.read(lba).await;
                script.ensure("status", result.is_ok(), format!("a read failed: {result:?}")).await;
                longest.update(|longest| longest.max(bed.now().since(began)));
                reads.update(|reads| reads + 1);
                bed.sleep(Duration::from_millis(10)).await;
            }
        }));
        // As many reads as the largest extent has blocks.
        let progress = async || {
            let before = reads.each_ref().map(Cell::get);
            let advanced = || reads.iter().zip(before).all(|(reads, before)| reads.get() > before + 32);
            bed.in_time("waiting for reads", bed.wait_until(advanced)).await;
        };
        let faults = async {
            progress().await;
            break_and_repair(
                script,
                (&reader, &[Rc::clone(&store_owner)]),
                (Fault::of(seed), relays),
                progress(),
            )
            .await;
        };
        or(async { drop(hosts.await) }, faults).await;
        longest.get()
    })
}
