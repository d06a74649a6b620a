//! The remedies of the findings about the quorum and the membership.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{Severity, codes};
use ashlar_env::Clock;
use ashlar_sim::{Crash, DiskGeometry};
use ashlar_state::{Action, NodeRole, SecretHash};
use futures_lite::future::zip;

use crate::cluster::directed::{Measured, Script, Victim, run_adjusted};
use crate::cluster::healing::scripts::destroy;
use crate::cluster::testbed::Cut;
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, Membership, NodePlan, SLOT_BYTES};

/// The path of the disk that a script connects.
const NEW_DISK: &str = "/dev/new";

/// Runs `script` on a group with data. The cluster must then become healthy, and must have all that data.
fn run(
    test: &str,
    seed: u64,
    nodes: usize,
    adjust: impl FnOnce(&mut [NodePlan]),
    script: impl AsyncFnOnce(&mut Script) + 'static,
) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        group.is_thin = true;
        nodes.iter_mut().for_each(|node| node.placement.rebalance = false);
        adjust(nodes);
    };
    run_adjusted(test, seed, nodes, Planted::default(), adjust, async move |it| {
        it.fill(&it.owner(), 10).await;
        script(it).await;
        // After a short partition, a node answers the status before TCP has retransmitted the renewal of its lease. The
        // node then still closes its paths, which is correct, but would fail the audit.
        for machine in it.bed.members() {
            it.bed.in_time("renewing the lease", machine.await_lease()).await;
        }
        it.bed.await_health().await;
        it.audit().await;
        Duration::ZERO
    })
}

/// Connects an empty disk of the usual size at [`NEW_DISK`].
fn connect_disk(script: &Script, machine: &Machine) {
    let disk =
        script.bed.control.disk(&format!("{} {NEW_DISK}", machine.name), script.bed.machines[0].plan.disk);
    machine.bays.plug(NEW_DISK, disk);
}

/// Lets the last machine, a spare, join without a disk.
async fn join_spare(script: &Script) -> &Rc<Machine> {
    let bed = &script.bed;
    let spare = bed.machines.last().expect("there is a spare");
    spare.join(script.owner().create_join_token().await.expect("the cluster has a quorum"));
    bed.in_time("joining", bed.wait_until(|| spare.is_ready())).await;
    spare.set_member(true);
    spare
}

/// Stops one of 3 nodes, and then a second.
///
/// # Errors
/// Returns the first checker failure.
pub fn outages(test: &str, seed: u64) -> Measured {
    run(
        test,
        seed,
        3,
        |_| {},
        async |script| {
            let bed = &script.bed;
            let owner = script.arrange(Victim::LeadingOwner).await;
            let others = script.replicas();
            others[0].crash(Crash::Power);
            script.fill(&owner, 5).await;
            let down = bed.await_remedy(&owner, &codes::cluster::NODE_DOWN, 1).await;
            let degraded =
                bed.why(script.tenant.name()).await_remedy(&owner, &codes::data::GROUP_DEGRADED, 1).await;
            let findings = owner.status().await.expect("the node is up").findings;
            script
                .ensure("status", findings.len() == 1, format!("one cause has the findings {findings:#?}"))
                .await;
            others[0].start();
            bed.follow(&owner, down, &[]).await;
            bed.follow(&owner, degraded, &[]).await;
            bed.await_health().await;

            others.iter().for_each(|machine| machine.crash(Crash::Power));
            // The node notices meanwhile that it has no lease, and that its probes get no answers.
            bed.sleep(Duration::from_secs(15)).await;
            let remedy = bed.await_remedy(&owner, &codes::cluster::NO_QUORUM, 1).await;
            let findings = owner.status().await.expect("the node is up").findings;
            script
                .ensure("status", findings.len() == 1, format!("one cause has the findings {findings:#?}"))
                .await;
            others.iter().for_each(Machine::start);
            bed.follow(&owner, remedy, &[]).await;
        },
    )
}

/// Hangs the state disks of both followers.
///
/// # Errors
/// Returns the first checker failure.
pub fn stalled_quorum(test: &str, seed: u64) -> Measured {
    run(
        test,
        seed,
        3,
        |_| {},
        async |script| {
            let bed = &script.bed;
            let leader = script.arrange(Victim::LeadingOwner).await;
            let followers = script.replicas();
            followers.iter().for_each(|machine| machine.hang_control_store());
            let command = |byte| Action::CreateJoinToken {
                hash: SecretHash([byte; 32]),
                expires_at_ms: u64::MAX,
                reusable: false,
            };
            let repair = async {
                let remedy = bed.await_remedy(&leader, &codes::cluster::QUORUM_STALLED, 1).await;
                followers.iter().for_each(|machine| machine.slow_control_store(None));
                bed.follow(&leader, remedy, &[]).await;
            };
            zip(bed.submit(command(1)), repair).await;
            bed.await_health().await;
            script.submit(command(2)).await;
        },
    )
}

/// Cuts the link to one of 3 gateways, which no node relays, and then cuts all 3 off.
///
/// # Errors
/// Returns the first checker failure.
pub fn partitions(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan]| {
        nodes.iter_mut().for_each(|node| node.relays = false);
        nodes[3..].iter_mut().for_each(|node| node.roles = &[NodeRole::Gateway]);
    };
    run(test, seed, 6, adjust, async |script| {
        let bed = &script.bed;
        let observer = script.arrange(Victim::Replica).await;
        let gateways = &bed.machines[3..];
        // The connections survive the first outage. The second outlasts their timeouts, and the backoff of new ones.
        for outage in [0, 20].map(Duration::from_secs) {
            bed.control.set_path_down(observer.id, gateways[0].id, None, true);
            bed.sleep(outage).await;
            let remedy = bed.await_remedy(&observer, &codes::cluster::NODE_UNRESPONSIVE, 1).await;
            bed.control.set_path_down(observer.id, gateways[0].id, None, false);
            bed.follow(&observer, remedy, &[]).await;
        }

        bed.set_cut(gateways, Some(Cut::Both));
        let remedy = bed.await_remedy(&observer, &codes::cluster::MANY_NODES_DOWN, 1).await;
        bed.set_cut(gateways, None);
        bed.follow(&observer, remedy, &[]).await;
    })
}

/// Loses one of 3 nodes for good, and replaces it by a new node. That node then loses its only disk.
///
/// # Errors
/// Returns the first checker failure.
pub fn loss(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan]| nodes[3].membership = Membership::Spare;
    run(test, seed, 4, adjust, async |script| {
        let bed = &script.bed;
        let owner = script.arrange(Victim::LeadingOwner).await;
        destroy(&script.replicas()[0]);
        let remedy = bed.await_remedy(&owner, &codes::cluster::NODE_DOWN, 2).await;
        bed.follow(&owner, remedy, &[]).await;

        let remedy = bed.await_remedy(&owner, &codes::cluster::NODE_NOT_REPLACED, 1).await;
        let spare = join_spare(script).await;
        connect_disk(script, spare);
        bed.follow(&owner, remedy, &[("NEW_DISK", NEW_DISK), ("NEW_NODE", spare.name.as_str())]).await;
        bed.await_health().await;

        let device =
            spare.state().and_then(|state| state.local_devices().next().cloned()).expect("it was added");
        spare.crash(Crash::Power);
        spare.bays.unplug_all(&bed.control);
        spare.start();
        bed.await_finding(&owner, &codes::devices::DEVICE_MISSING).await;
        let removed = owner
            .call(async move |control| {
                let shown = control.plan_forced_removal(&device).await.ok();
                control.remove_device(&device, true, shown.map(|it| it.loss.token)).await.map(drop)
            })
            .await;
        script.ensure("command", matches!(removed, Some(Ok(()))), format!("{removed:?}")).await;
        let remedy = bed.await_remedy(&owner, &codes::cluster::NODE_WITHOUT_DEVICES, 1).await;
        connect_disk(script, spare);
        bed.follow(&owner, remedy, &[("NEW_DISK", NEW_DISK)]).await;
    })
}

/// Shrinks a cluster of 5 by a loss and by a drain, and then drains a node whose replica has no other place.
///
/// # Errors
/// Returns the first checker failure.
pub fn shrinking(test: &str, seed: u64) -> Measured {
    let adjust =
        |nodes: &mut [NodePlan]| nodes.iter_mut().for_each(|node| node.repair.grace = Duration::from_secs(2));
    run(test, seed, 5, adjust, async |script| {
        let bed = &script.bed;
        let owner = script.owner();
        let replicas = script.replicas();
        let drain = |machine: &Machine| {
            script.submit(Action::DrainNode { node: script.id_of(machine), draining: true })
        };
        destroy(&replicas[0]);
        let remedy = bed.await_remedy(&owner, &codes::cluster::NODE_REPLACED, 1).await;
        bed.follow(&owner, remedy, &[]).await;

        drain(&replicas[1]).await;
        let remedy = bed.await_remedy(&owner, &codes::cluster::NODE_DRAINED, 2).await;
        bed.follow(&owner, remedy, &[]).await;
        drain(&replicas[1]).await;
        let remedy = bed.await_remedy(&owner, &codes::cluster::NODE_DRAINED, 1).await;
        replicas[1].set_member(false);
        bed.follow(&owner, remedy, &[]).await;
        replicas[1].crash(Crash::Power);

        // The API refuses this drain, but accepts one whose destination disappears afterwards.
        drain(&script.replicas()[0]).await;
        let remedy = bed.await_remedy(&owner, &codes::cluster::DRAIN_BLOCKED, 1).await;
        bed.follow(&owner, remedy, &[]).await;
    })
}

/// Stops a node during its maintenance.
///
/// # Errors
/// Returns the first checker failure.
pub fn maintenance(test: &str, seed: u64) -> Measured {
    run(
        test,
        seed,
        3,
        |_| {},
        async |script| {
            let bed = &script.bed;
            let node = script.arrange(Victim::Replica).await;
            let owner = script.owner();
            let until_ms = Some(bed.env.wall_ms() + 3_600_000);
            script.submit(Action::SetMaintenance { node: script.id_of(&node), until_ms }).await;
            let while_up = bed.await_finding(&owner, &codes::cluster::NODE_IN_MAINTENANCE).await;
            node.crash(Crash::Process);
            script.fill(&owner, 5).await;
            let remedy = bed.await_remedy(&owner, &codes::cluster::NODE_IN_MAINTENANCE, 1).await;
            let severities = [while_up.severity, remedy.finding.severity];
            script
                .ensure(
                    "status",
                    severities == [Severity::Warning, Severity::Degraded],
                    format!("{severities:?}"),
                )
                .await;
            node.start();
            bed.in_time("the restart", bed.wait_until(|| node.is_ready())).await;
            bed.follow(&owner, remedy, &[]).await;
        },
    )
}

/// Adds a fourth node that is too small to take the replica of any other.
///
/// # Errors
/// Returns the first checker failure.
pub fn small_spare(test: &str, seed: u64) -> Measured {
    const SMALL_BYTES: u64 = 48 * SLOT_BYTES as u64;
    let adjust = |nodes: &mut [NodePlan]| {
        nodes[3].membership = Membership::Spare;
        nodes[3].disk = DiskGeometry { size_bytes: SMALL_BYTES, ..nodes[3].disk };
    };
    run(test, seed, 4, adjust, async |script| {
        let bed = &script.bed;
        let filler = script.filler(SMALL_BYTES * 3 / 4).await;
        let spare = join_spare(script).await;
        bed.disk_admin(spare).add_initial_devices().await;
        let remedy = bed.await_remedy(spare, &codes::cluster::NO_SPARE_CAPACITY, 1).await;
        connect_disk(script, spare);
        bed.follow(spare, remedy, &[("NEW_DISK", NEW_DISK), ("OTHER_NODE", spare.name.as_str())]).await;
        filler.verify().await;
    })
}
