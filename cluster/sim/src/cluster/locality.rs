//! Scripted runs in which groups follow multipath hosts that are declared to be on a node.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_sim::conformance::join_all;
use ashlar_state::{Action, Name, NodeId};
use futures_lite::future::zip;

use super::directed::{Loss, Measured, Script, group_plan, run_adjusted};
use super::stores::{FOLLOW_AFTER, await_vacated, node_of, spares};
use super::testbed::Testbed;
use crate::host::{Answer, Host, Link, Path, Tolerance, Volume};
use crate::nodes::Planted;
use crate::nodes::plan::{GroupPlan, NodePlan};
use crate::nodes::tenant::Tenant;

/// The pause of a host between two rounds of commands.
const INTERVAL: Duration = Duration::from_millis(80);

/// Longer than the streak that moves even a contested group.
const CONTESTED_TIME: Duration = FOLLOW_AFTER.saturating_mul(12);

/// The reason for which a node cannot own groups for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// It is in maintenance.
    Maintenance,
    /// It is drained, but not removed.
    Drain,
    /// It fails.
    Failure(Loss),
}

/// A host that uses only the optimized path, as Linux does. Its I/O therefore always arrives at the owner.
struct Hypervisor {
    host: Host,
    lba: u64,
    /// False while it is connected, but does not run the virtual machine.
    is_busy: Cell<bool>,
    tolerates_errors: bool,
}

impl Hypervisor {
    /// Creates a busy host that uses the block at `offset`, 0 or 1, in the volume's extent.
    async fn new(bed: &Testbed, tenant: &Tenant, volume: &Rc<Volume>, offset: u64) -> Self {
        let lba = volume.extents()[0].start + offset;
        let host = tenant.new_host_on(bed.env.clone(), tenant.any_protocol(), volume).await;
        Self { host, lba, is_busy: Cell::new(true), tolerates_errors: false }
    }

    async fn locate(&self, script: &Script, node: NodeId) {
        let host = Name::parse(&format!("host{}", self.host.number())).expect("a valid name");
        script.submit(Action::LocateHost { host, node: Some(node) }).await;
    }

    async fn run(&self, bed: &Testbed, is_over: &Cell<bool>) {
        while !is_over.get() {
            for machine in bed.machines.iter().filter(|machine| machine.is_ready()) {
                let Some(link) = self.host.link(Path { node: machine.id, network: 0 }).await else {
                    continue;
                };
                if let Err(answer) = self.use_while_optimized(bed, &link, is_over).await
                    && !self.tolerates_errors
                {
                    bed.fail::<()>("status", format!("{answer:?} at {}", machine.name)).await;
                }
            }
            bed.sleep(INTERVAL).await;
        }
    }

    async fn use_while_optimized(
        &self,
        bed: &Testbed,
        link: &Link<'_>,
        is_over: &Cell<bool>,
    ) -> Result<(), Answer> {
        while !is_over.get() && link.is_optimized().await == Some(true) {
            if self.is_busy.get() {
                link.write(self.lba).await?;
                for _ in 0..3 {
                    link.read(self.lba).await?;
                }
            }
            bed.sleep(INTERVAL).await;
        }
        Ok(())
    }
}

fn adjust(nodes: &mut [NodePlan], group: &mut GroupPlan) {
    nodes.iter_mut().for_each(|node| node.placement.follow_after = FOLLOW_AFTER);
    // Only the hosts on an allow list count.
    (group.any_host, group.is_thin) = (false, true);
}

/// Runs `steps` while `hosts` are connected. Returns its result, and the successive owners of the script's group.
async fn during<T>(
    script: &Script,
    hosts: &[&Hypervisor],
    steps: impl Future<Output = T>,
) -> (T, Vec<NodeId>) {
    let (bed, is_over, mut owners) = (&script.bed, Cell::new(false), Vec::new());
    let watch = bed.wait_until(|| {
        owners.push(script.group().owner);
        owners.dedup();
        is_over.get()
    });
    let steps = async {
        let result = steps.await;
        is_over.set(true);
        result
    };
    let hosts = join_all(hosts.iter().map(|host| host.run(bed, &is_over)));
    let (result, _) = zip(steps, zip(watch, hosts)).await;
    (result, owners)
}

/// Waits until `node` owns `group`, and the group follows it. Returns the time that this took.
async fn await_following(bed: &Testbed, group: &Name, node: NodeId) -> Duration {
    let began = bed.now();
    let is_there = || bed.group(group).is_some_and(|it| it.owner == node && it.follows == Some(node));
    bed.in_time(&format!("the move of {group} to node {node}"), bed.wait_until(is_there)).await;
    bed.now().since(began)
}

async fn ensure_owners(script: &Script, owners: &[NodeId], expected: &[NodeId]) {
    script
        .ensure("locality", owners == expected, format!("the owners were {owners:?}, not {expected:?}"))
        .await;
}

/// Migrates a virtual machine between two hosts that stay attached, to a replica node or, for odd seeds, to a spare
/// node. The group must move once for that, not at all while the hosts take turns or are both busy, and back only
/// after the longer wait. Measures the time of the first move.
///
/// # Errors
/// Returns the first checker failure.
pub fn live_migration(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 4, Planted::default(), adjust, async move |script| {
        let script = &*script;
        let (bed, group, from) = (&script.bed, script.tenant.name(), script.group().owner);
        let candidates = if seed.is_multiple_of(2) { script.replicas() } else { spares(script) };
        let to = node_of(&candidates[0]);
        let source = Hypervisor::new(bed, &script.tenant, &script.volume, 0).await;
        let destination = Hypervisor::new(bed, &script.tenant, &script.volume, 1).await;
        let set_busy = |on_source: bool, on_destination: bool| {
            source.is_busy.set(on_source);
            destination.is_busy.set(on_destination);
        };
        set_busy(true, false);
        source.locate(script, from).await;
        destination.locate(script, to).await;
        let steps = async {
            await_following(bed, group, from).await;
            bed.sleep(4 * FOLLOW_AFTER).await;
            set_busy(false, true);
            let took = await_following(bed, group, to).await;
            script.ensure("locality", took > FOLLOW_AFTER / 2, format!("followed after {took:?}")).await;
            await_vacated(script).await;
            script.ensure("locality", script.group().is_replica_node(to), "no replica followed").await;
            for on_source in [true, false, true, false] {
                set_busy(on_source, !on_source);
                bed.sleep(2 * FOLLOW_AFTER).await;
            }
            set_busy(true, true);
            bed.sleep(CONTESTED_TIME).await;
            set_busy(true, false);
            let back = await_following(bed, group, from).await;
            let is_in_time = (8 * FOLLOW_AFTER..15 * FOLLOW_AFTER).contains(&back);
            script.ensure("locality", is_in_time, format!("returned after {back:?}")).await;
            took
        };
        let (took, owners) = during(script, &[&source, &destination], steps).await;
        ensure_owners(script, &owners, &[from, to, from]).await;
        script.audit().await;
        took
    })
}

/// Declares a busy host to be on a spare node, in the rack of a replica that is not the owner's. Until then the
/// group must stay. Afterwards that replica, and no other, must move. Measures the time until the owner changes.
///
/// # Errors
/// Returns the first checker failure.
pub fn other_rack(test: &str, seed: u64) -> Measured {
    let in_racks = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        adjust(nodes, group);
        for (node, rack) in nodes.iter_mut().zip([1, 2, 3, 1, 2]) {
            node.label = Some(("rack", rack));
        }
        group.label = Some("rack");
    };
    run_adjusted(test, seed, 5, Planted::default(), in_racks, async |script| {
        let script = &*script;
        let (bed, before, owner) = (&script.bed, script.group(), script.owner());
        let spare = spares(script).into_iter().find(|it| it.plan.label != owner.plan.label);
        let spare = spare.expect("two racks have a spare node");
        let neighbour = script.replicas().into_iter().find(|it| it.plan.label == spare.plan.label);
        let (replaced, to) = (node_of(&neighbour.expect("each rack has a replica")), node_of(&spare));
        let host = Hypervisor::new(bed, &script.tenant, &script.volume, 0).await;
        let steps = async {
            bed.sleep(4 * FOLLOW_AFTER).await;
            script
                .ensure("locality", script.group().follows.is_none(), "it follows an undeclared host")
                .await;
            host.locate(script, to).await;
            let took = await_following(bed, script.tenant.name(), to).await;
            await_vacated(script).await;
            bed.sleep(4 * FOLLOW_AFTER).await;
            took
        };
        let (took, owners) = during(script, &[&host], steps).await;
        ensure_owners(script, &owners, &[before.owner, to]).await;
        let expected: Vec<_> =
            before.replica_nodes().map(|it| if it == replaced { to } else { it }).collect();
        let found: Vec<_> = script.group().replica_nodes().collect();
        script
            .ensure("locality", found == expected, format!("the replicas are on {found:?}, not {expected:?}"))
            .await;
        script.audit().await;
        took
    })
}

/// Takes the node of a busy host out of service. The group must leave once, and return once the node is back.
/// Measures the time of the return.
///
/// # Errors
/// Returns the first checker failure.
pub fn absent_node(test: &str, seed: u64, absence: Absence) -> Measured {
    run_adjusted(test, seed, 4, Planted::default(), adjust, async move |script| {
        let script = &*script;
        let (bed, group, home, node) =
            (&script.bed, script.tenant.name(), script.owner(), script.group().owner);
        let mut host = Hypervisor::new(bed, &script.tenant, &script.volume, 0).await;
        host.tolerates_errors = matches!(absence, Absence::Failure(_));
        host.locate(script, node).await;
        let leave = async |begin: Action, end: Action| {
            script.submit(begin).await;
            bed.in_time("leaving the node", bed.wait_until(|| script.group().owner != node)).await;
            bed.sleep(CONTESTED_TIME).await;
            script.ensure("locality", script.group().owner != node, "it has returned too early").await;
            script.submit(end).await;
        };
        let steps = async {
            await_following(bed, group, node).await;
            match absence {
                Absence::Maintenance => {
                    let set = |until_ms| Action::SetMaintenance { node, until_ms };
                    leave(set(Some(bed.env.wall_ms() + 600_000)), set(None)).await;
                }
                Absence::Drain => {
                    let set = |draining| Action::DrainNode { node, draining };
                    leave(set(true), set(false)).await;
                }
                Absence::Failure(loss) => script.lose(&home, loss).await,
            }
            let took = await_following(bed, group, node).await;
            await_vacated(script).await;
            bed.sleep(4 * FOLLOW_AFTER).await;
            took
        };
        let (took, owners) = during(script, &[&host], steps).await;
        ensure_owners(script, &owners, &[node, owners.get(1).copied().unwrap_or(node), node]).await;
        script.audit().await;
        took
    })
}

/// Has hosts on one node use both groups of the cluster. That node must come to own them, and keep them although
/// the others own none. Measures the time until it has both.
///
/// # Errors
/// Returns the first checker failure.
pub fn against_the_balancer(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), adjust, async |script| {
        let script = &*script;
        let (bed, plan) = (&script.bed, GroupPlan { any_host: false, is_thin: true, ..group_plan(3, 2, 1) });
        let mut other = bed.tenant("h", plan, Tolerance::default());
        let volume = bed.in_time("creating the second group", other.set_up()).await;
        let (node, groups) = (script.group().owner, [script.tenant.name(), other.name()]);
        let first = Hypervisor::new(bed, &script.tenant, &script.volume, 0).await;
        let second = Hypervisor::new(bed, &other, &volume, 0).await;
        first.locate(script, node).await;
        second.locate(script, node).await;
        let placement = || groups.map(|name| bed.group(name).map(|it| (it.owner, it.follows)));
        let epochs = || groups.map(|name| bed.group(name).map(|it| it.epoch));
        let steps = async {
            let (began, wanted) = (bed.now(), [Some((node, Some(node))); 2]);
            bed.in_time("the moves", bed.wait_until(|| placement() == wanted)).await;
            let (took, settled) = (bed.now().since(began), epochs());
            bed.sleep(5 * FOLLOW_AFTER).await;
            script
                .ensure("locality", epochs() == settled, format!("a group has moved: {:?}", placement()))
                .await;
            took
        };
        let (took, _) = during(script, &[&first, &second], steps).await;
        script.audit().await;
        took
    })
}
