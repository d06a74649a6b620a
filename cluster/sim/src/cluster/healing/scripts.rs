//! Scripted runs of self-healing, in an otherwise faultless cluster.

use std::rc::Rc;
use std::time::Duration;

use ashlar_config::Bytes;
use ashlar_sim::{Crash, DiskGeometry, Failure, Report};
use ashlar_state::{Action, NodeId, NodeRole};

use super::admin::id_in;
use super::checks::{await_exact_chunks, await_quiet, await_repair};
use super::filler::{Filler, PIECE_BYTES};
use crate::cluster::directed::{Loss, Measured, Script, run_adjusted};
use crate::cluster::stores::has_replica;
use crate::cluster::testbed::Cut;
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan, SLOT_BYTES};

const GRACE: Duration = Duration::from_secs(3);
/// The number of slots of a small device, and its size in bytes.
const SMALL_SLOTS: u64 = 96;
const SMALL_BYTES: u64 = SMALL_SLOTS * SLOT_BYTES as u64;
/// The pause between two writes of filler that fills a small device by 1.25 % per second. Owners report their
/// usage only every 5 s.
const FILL_PAUSE: Duration = Duration::from_millis(80_000 * PIECE_BYTES / SMALL_BYTES);

/// Runs `script` with a thin volume, because filler makes it larger than some nodes.
fn run(
    test: &str,
    seed: u64,
    nodes: usize,
    planted: Planted,
    adjust: impl FnOnce(&mut [NodePlan], &mut GroupPlan),
    script: impl AsyncFnOnce(&mut Script) -> Duration + 'static,
) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        group.is_thin = true;
        adjust(nodes, group);
    };
    run_adjusted(test, seed, nodes, planted, adjust, script)
}

fn set_grace(nodes: &mut [NodePlan], grace: Duration) {
    for node in nodes {
        node.repair.grace = grace;
    }
}

fn shrink(node: &mut NodePlan) {
    node.disk = DiskGeometry { size_bytes: SMALL_BYTES, ..node.disk };
}

impl Script {
    pub(in crate::cluster) async fn filler(&self, bytes: u64) -> Filler<'_> {
        let write = Filler::write(&self.bed, &self.tenant, &self.volume, bytes);
        self.bed.in_time("writing the filler", write).await
    }

    pub(in crate::cluster) fn id_of(&self, machine: &Machine) -> NodeId {
        self.bed.state().and_then(|state| id_in(&state, machine)).expect("the node is in the cluster")
    }

    /// Returns a storage node that has no replica of the group.
    pub(super) fn outsider(&self) -> Rc<Machine> {
        let mut nodes = self.bed.with_role(NodeRole::Storage).into_iter();
        nodes.find(|it| !has_replica(&self.group(), self.id_of(it))).expect("a node is left")
    }

    async fn await_owner(&self, machine: &Machine) {
        let moved = self.bed.wait_until(|| self.owner().id == machine.id);
        self.bed.in_time(&format!("the move to {}", machine.name), moved).await;
    }
}

pub(in crate::cluster) fn destroy(machine: &Machine) {
    machine.set_member(false);
    machine.crash(Crash::Power);
}

/// Loses a node that has a replica and a vote, out of 4. Both must be replaced, so that the cluster survives the
/// loss of a second such node.
///
/// # Errors
/// Returns the first checker failure.
pub fn lost_voter(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan], _: &mut GroupPlan| set_grace(nodes, GRACE);
    run(test, seed, 4, Planted::default(), adjust, async |script| {
        let bed = &script.bed;
        let filler = script.filler(2 << 20).await;
        let mut victims = bed.voters().await.expect("the cluster is healthy");
        victims.retain(|voter| has_replica(&script.group(), script.id_of(voter)));
        victims.truncate(2);
        let probes = script.probes(&script.all_but(&victims)).await;
        let losses = async {
            destroy(&victims[0]);
            await_repair(bed).await;
            destroy(&victims[1]);
        };
        let gap = probes.during(losses).await;
        filler.verify().await;
        script.audit().await;
        gap
    })
}

/// Takes a replica node down for less than the grace period, although another node could take its place. It
/// must receive no more than was written meanwhile and its open segments, and the other node nothing.
///
/// # Errors
/// Returns the first checker failure.
pub fn short_outage(test: &str, seed: u64) -> Measured {
    const GRACE: Duration = Duration::from_secs(10);
    let adjust = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        set_grace(nodes, GRACE);
        nodes.iter_mut().for_each(|node| node.placement.rebalance = false);
    };
    run(test, seed, 4, Planted::default(), adjust, async |script| {
        let (bed, owner, outsider) = (&script.bed, script.owner(), script.outsider());
        let filler = script.filler(8 << 20).await;
        let victim = script.replicas().remove(0);
        let written = || [&owner, &victim, &outsider].map(|machine| machine.bays.written_bytes());
        bed.await_health().await;
        let (before, back) = (written(), bed.now().plus(GRACE * 3 / 4));
        victim.crash(Crash::Power);
        script.fill(&owner, 50).await;
        bed.wait_until(|| bed.now() >= back).await;
        let missed = written()[0] - before[0];
        victim.start();
        bed.await_health().await;
        await_exact_chunks(bed).await;
        let [_, received, elsewhere] = std::array::from_fn(|index| written()[index] - before[index]);
        // A lane has one open segment of each of the 4 kinds.
        let open = 4 * u64::from(script.group().policy.lanes) * u64::from(SLOT_BYTES);
        let message = format!("the node missed {missed} bytes and received {received}; another, {elsewhere}");
        tracing::info!("{message}");
        script.ensure("catch-up", (1..=missed + open).contains(&received) && elsewhere == 0, message).await;
        filler.verify().await;
        Duration::ZERO
    })
}

/// Pins the group to a node that has no replica, while a host uses another node. The group must move to the
/// first node, stay there, return after a failover, and follow the host only once the pin is removed.
///
/// # Errors
/// Returns the first checker failure.
pub fn pin(test: &str, seed: u64) -> Measured {
    const FOLLOW_AFTER: Duration = Duration::from_secs(2);
    let adjust = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes.iter_mut().for_each(|node| node.placement.follow_after = FOLLOW_AFTER);
    };
    run(test, seed, 4, Planted::default(), adjust, async |script| {
        let (bed, home, group) = (&script.bed, script.outsider(), script.tenant.name());
        script.fill(&script.owner(), 20).await;
        script.submit(Action::PinGroup { group: group.clone(), node: Some(script.id_of(&home)) }).await;
        script.await_owner(&home).await;
        await_repair(bed).await;
        let placement = || (script.group().epoch, script.group().layout.copysets);
        let (gateway, before) = (script.replicas().remove(0), placement());
        let probes = script.probes(std::slice::from_ref(&gateway)).await;
        let steps = async {
            bed.sleep(4 * FOLLOW_AFTER).await;
            script.ensure("pin", placement() == before, "the pinned group has moved").await;
            script.lose(&home, Loss::Power).await;
            script.await_owner(&home).await;
            script.submit(Action::PinGroup { group: group.clone(), node: None }).await;
            script.await_owner(&gateway).await;
        };
        probes.during(steps).await
    })
}

/// Loses each of two sites in turn, for longer than the grace period, while hosts use the other site. Odd seeds
/// cut the power, and even ones the network. Measures the slowest command.
///
/// # Errors
/// Returns the first checker failure.
pub fn site_loss(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        set_grace(nodes, GRACE);
        for (node, site) in nodes.iter_mut().zip([1, 2, 1, 2, 3]) {
            node.label = Some(("site", site));
        }
        nodes[4].roles = &[NodeRole::Control];
        (group.replicas, group.label) = (4, Some("site"));
    };
    run(test, seed, 5, Planted::default(), adjust, async move |script| {
        let bed = &script.bed;
        let filler = script.filler(1 << 20).await;
        let mut gap = Duration::ZERO;
        // First the owner's site, and then the site that has taken over.
        for _ in 0..2 {
            let nodes = bed.with_role(NodeRole::Storage).into_iter();
            let (lost, left): (Vec<_>, Vec<_>) =
                nodes.partition(|it| it.plan.label == script.owner().plan.label);
            let probes = script.probes(&left).await;
            let outage = async {
                // For a while, the owner's site alone could acknowledge writes.
                bed.set_cut(&lost, Some(Cut::Both));
                bed.sleep_below(Duration::from_secs(1)).await;
                if seed % 2 == 1 {
                    lost.iter().for_each(|machine| machine.crash(Crash::Power));
                }
                probes.progress().await;
                bed.sleep(2 * GRACE).await;
                bed.set_cut(&lost, None);
                lost.iter().filter(|machine| !machine.is_ready()).for_each(|machine| machine.start());
                bed.await_health().await;
            };
            gap = gap.max(probes.during(outage).await);
        }
        await_repair(bed).await;
        filler.verify().await;
        script.audit().await;
        gap
    })
}

/// Writes a volume with 2 replicas that is larger than each of 5 nodes. No write may fail.
///
/// # Errors
/// Returns the first checker failure.
pub fn large_volume(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        nodes.iter_mut().for_each(shrink);
        group.replicas = 2;
    };
    run(test, seed, 5, Planted::default(), adjust, async |script| overfill(script).await)
}

/// Writes more than the smallest replica node can hold, while a larger node is empty. No write may fail.
///
/// # Errors
/// Returns the first checker failure.
pub fn full_node(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        shrink(&mut nodes[3]);
        nodes.iter_mut().for_each(|node| node.placement.rebalance = false);
    };
    run(test, seed, 4, Planted::default(), adjust, async |script| {
        let (small, group) = (&script.bed.machines[3], script.tenant.name());
        for node in [Some(script.id_of(small)), None] {
            script.submit(Action::PinGroup { group: group.clone(), node }).await;
            script.await_owner(small).await;
        }
        await_repair(&script.bed).await;
        overfill(script).await
    })
}

/// Writes more than a small device can hold, and checks where the data ends up.
async fn overfill(script: &Script) -> Duration {
    let bed = &script.bed;
    let probes = script.probes(&bed.machines[..1]).await;
    let mut filler = script.filler(SMALL_BYTES * 3 / 8).await;
    let gap = probes.during(bed.in_time("filling", filler.append(SMALL_BYTES * 5 / 8, FILL_PAUSE))).await;
    await_quiet(bed).await;
    await_exact_chunks(bed).await;
    filler.verify().await;
    gap
}

/// Runs `during` while the only replica of a group with 4 MiB moves off a draining node, at 512 KiB/s. Then
/// destroys that node once its store has been removed, and reads the data.
fn slow_drain(
    test: &str,
    seed: u64,
    planted: Planted,
    during: impl AsyncFnOnce(&Script, &Rc<Machine>) + 'static,
) -> Result<Report, Failure> {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        nodes.iter_mut().for_each(|node| node.repair.bandwidth = Some(Bytes::new(512 << 10)));
        (group.replicas, group.min_replicas) = (1, 1);
    };
    let measured = run(test, seed, 3, planted, adjust, async move |script| {
        let (bed, drained) = (&script.bed, script.owner());
        let filler = script.filler(4 << 20).await;
        let node = script.id_of(&drained);
        script.submit(Action::DrainNode { node, draining: true }).await;
        bed.in_time("the handover", bed.wait_until(|| script.owner().id != drained.id)).await;
        during(script, &drained).await;
        bed.in_time("the drain", bed.wait_until(|| !has_replica(&script.group(), node))).await;
        destroy(&drained);
        filler.verify().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Drains the only replica of a group, which must be complete when the former store is removed.
///
/// # Errors
/// Returns the first checker failure.
pub fn drain_of_only_replica(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    slow_drain(test, seed, planted, async |_, _| {})
}

/// Restarts the new owner in the middle of such a drain, while the draining node is down. The group must wait
/// for that node.
///
/// # Errors
/// Returns the first checker failure.
pub fn unreachable_source(test: &str, seed: u64) -> Result<Report, Failure> {
    slow_drain(test, seed, Planted::default(), async |script, drained| {
        let (bed, owner) = (&script.bed, script.owner());
        bed.sleep(Duration::from_secs(1)).await;
        bed.sleep_below(Duration::from_secs(4)).await;
        drained.crash(Crash::Power);
        owner.crash(Crash::Power);
        owner.start();
        bed.sleep(Duration::from_secs(8)).await;
        drained.start();
    })
}
