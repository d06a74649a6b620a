//! Hung reactors, hung or slow devices, and owners that cannot complete I/O.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::codes;
use ashlar_env::timeout::within;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, DiskFaults, LinkFault, Profile, Rate};
use ashlar_state::{
    Action, DiskIdentity, MoveCause, Name, NewDevice, NodeChange, NodeId, NodeRole, SnapshotName, StoreKind,
};
use futures_lite::future::zip;

use crate::cluster::directed::{Measured, Script, Victim, run, run_adjusted};
use crate::cluster::stores::await_vacated;
use crate::host::{Answer, Host, Link, Multipath, Request, Tolerance};
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// The time within which a command must be answered during a hang.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The time within which I/O must resume under a slow or combined fault.
pub const RESUMPTION_MAX: Duration = Duration::from_secs(45);

/// A way in which the only device of a node stops working.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceFault {
    /// It completes nothing.
    Hang,
    /// It hangs while its node recovers the group.
    HangInTakeover,
    /// Each operation takes up to a minute.
    Crawl,
}

/// The packets of an owner that are lost if they are large.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drops {
    /// Those that it sends. Forwarded writes arrive, and are stuck in the log.
    Outbound,
    /// All. The owner sees no operation.
    Both,
}

fn node_id(machine: &Machine) -> NodeId {
    machine.state().expect("the node is up").local_node()
}

impl Script {
    /// Takes a snapshot through `machine`, which must answer in time. Returns the cause if it fails.
    async fn try_snapshot(&self, machine: &Machine, label: &str) -> Result<(), String> {
        let snapshot = SnapshotName::parse(&format!("{}@{label}", self.tenant.name())).expect("a valid name");
        let action = Action::CreateSnapshot { snapshot, id: None };
        let answer = machine.call(async |control| control.submit(action).await.map(drop));
        match within(&self.bed.env, COMMAND_TIMEOUT, answer).await.flatten() {
            Some(result) => result.map_err(|error| error.cause),
            None => self.bed.fail("command", format!("{} does not answer", machine.name)).await,
        }
    }

    /// Takes a snapshot through each node.
    async fn snapshot_everywhere(&self, label: &str) {
        for machine in &self.bed.machines {
            let result = self.try_snapshot(machine, &format!("{label}-{}", machine.name)).await;
            self.ensure("command", result.is_ok(), format!("through {}: {result:?}", machine.name)).await;
        }
    }

    /// Waits until the status on `machine` blames a device of that machine for the health.
    async fn await_device_finding(&self, machine: &Machine) {
        let state = machine.state().expect("the node is up");
        let is_blamed = |it: &ashlar_api::Finding| {
            it.severity > ashlar_api::Severity::Warning
                && state.local_devices().any(|device| device.id.to_string() == it.subject.name)
        };
        let named = async {
            while !machine.status().await.is_some_and(|it| it.findings.iter().any(is_blamed)) {
                self.bed.sleep(Duration::from_millis(300)).await;
            }
        };
        self.bed.in_time("waiting for a finding about the device", named).await;
    }

    fn incarnations(&self) -> Vec<Option<u64>> {
        let state = self.bed.state().expect("a node is up");
        self.bed.machines.iter().map(|machine| state.membership().incarnation_of(node_id(machine))).collect()
    }

    fn hang_disk(&self, machine: &Machine, is_hung: bool) {
        machine.log(format_args!("a disk hangs: {is_hung}"));
        self.bed.control.set_disk_hung(machine.bays.disks()[0], is_hung);
    }

    /// Returns a host that outwaits the timeout of a device.
    async fn patient_host(&self) -> Host {
        self.host().await.with(Multipath { timeout: Some(Duration::from_secs(120)), ..Multipath::default() })
    }

    /// Writes a block to each of two lanes, and returns the requests that read them.
    async fn write_both_lanes(&self, link: &Link<'_>) -> Vec<Request> {
        let (extent, blocks) = (self.volume.extents()[0].clone(), 4096 / self.volume.block_bytes);
        let mut reads = Vec::new();
        for lba in [extent.start, extent.end - 1] {
            self.write(link, lba).await;
            reads.push(Request::ReadBlocks(lba - lba % u64::from(blocks), blocks));
        }
        reads
    }

    /// Writes through `gateway` until a write succeeds, reconnecting after each error.
    pub(in crate::cluster) async fn write_eventually(&self, gateway: &Machine) {
        let host = self.host().await;
        while self.link(&host, gateway).await.write(0).await.is_err() {
            self.bed.sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Hangs one data reactor of `victim`, while hosts use the other nodes. Commands must work through all nodes.
///
/// # Errors
/// Returns the first checker failure.
pub fn hung_reactor(test: &str, seed: u64, victim: Victim) -> Measured {
    run(test, seed, 3, Planted::default(), async move |script| {
        let (bed, victim) = (&script.bed, script.arrange(victim).await);
        let reactor = bed.choose(0..victim.plan.reactors).expect("there is a reactor");
        let healthy = script.all_but(std::slice::from_ref(&victim));
        let probes = script.probes(&healthy).await;
        let hang = async {
            bed.sleep_below(Duration::from_millis(300)).await;
            victim.log(format_args!("reactor {reactor} hangs"));
            bed.control.set_reactor_hung(victim.id, reactor, true);
            // It may fail with the owner's lease.
            let _ = script.try_snapshot(&healthy[0], "early").await;
            let has_lapsed =
                || bed.state().is_some_and(|it| it.membership().incarnation_of(node_id(&victim)).is_none());
            bed.in_time("the resignation", bed.wait_until(has_lapsed)).await;
            probes.progress().await;
            script.snapshot_everywhere("hung").await;
            let restart = bed.await_remedy(&healthy[0], &codes::node::REACTOR_HUNG, 1).await;
            let wait = bed.await_remedy(&healthy[0], &codes::node::NODE_WITHOUT_LEASE, 1).await;
            let is_named = [&restart, &wait].iter().all(|it| it.finding.subject.name == victim.name.as_str());
            script.ensure("status", is_named, "the findings name another node").await;
            // The other seeds cover a hang that ends by itself.
            let restarts = seed.is_multiple_of(2);
            if restarts {
                victim.crash(Crash::Process);
            }
            bed.control.set_reactor_hung(victim.id, reactor, false);
            if restarts {
                victim.start();
                bed.in_time("the restart", bed.wait_until(|| victim.is_ready())).await;
            }
            bed.follow(&victim, restart, &[]).await;
            bed.follow(&victim, wait, &[]).await;
            bed.await_health().await;
        };
        let gap = probes.during(hang).await;
        script.audit().await;
        gap
    })
}

/// Hangs the owner's reactors while another replica node is down, so that the third needs a spare. Measures the time
/// until a write succeeds.
///
/// # Errors
/// Returns the first checker failure.
pub fn hung_owner_without_a_replica(test: &str, seed: u64) -> Measured {
    run(test, seed, 5, Planted::default(), async move |script| {
        let (bed, owner, replicas) = (&script.bed, script.owner(), script.replicas());
        let _disruption = bed.disrupt();
        replicas[0].crash(Crash::Power);
        bed.sleep(Duration::from_secs(3)).await;
        script.fill(&owner, 5).await;
        let began = bed.now();
        (0..owner.plan.reactors).for_each(|reactor| bed.control.set_reactor_hung(owner.id, reactor, true));
        bed.in_time("writing", script.write_eventually(&replicas[1])).await;
        bed.now().since(began)
    })
}

/// Hangs the reactors of an owner that cannot ask the others about their fitness, because its large packets are lost.
/// Measures the time until a write succeeds.
///
/// # Errors
/// Returns the first checker failure.
pub fn hung_owner_with_bad_links(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async move |script| {
        let (bed, owner) = (&script.bed, script.arrange(Victim::Owner).await);
        let leader = bed.leader().await.expect("a healthy cluster has a leader");
        let third = script.all_but(&[Rc::clone(&owner), Rc::clone(&leader)]).remove(0);
        let (_disruption, began) = (bed.disrupt(), bed.now());
        (0..owner.plan.reactors).for_each(|reactor| bed.control.set_reactor_hung(owner.id, reactor, true));
        bed.control.set_partition(owner.id, third.id, true);
        bed.control.set_link_fault(leader.id, owner.id, Some(LinkFault::DropsAbove { bytes: 600 }));
        bed.in_time("writing", script.write_eventually(&third)).await;
        bed.now().since(began)
    })
}

/// Hangs a reactor of every node at once, as an overload would. No node may lose its lease.
///
/// # Errors
/// Returns the first checker failure.
pub fn all_reactors_stall(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async |script| {
        let (bed, before) = (&script.bed, script.incarnations());
        for is_hung in [true, false] {
            bed.machines.iter().for_each(|machine| bed.control.set_reactor_hung(machine.id, 0, is_hung));
            bed.sleep(Duration::from_secs(if is_hung { 8 } else { 2 })).await;
        }
        script.ensure("liveness", script.incarnations() == before, "a node has resigned").await;
        bed.await_health().await;
        Duration::ZERO
    })
}

/// Disables the device of `victim`, one of 4 nodes. Commands must work, the replica must move to the spare node, and
/// the device must return by itself.
///
/// # Errors
/// Returns the first checker failure.
pub fn faulty_device(test: &str, seed: u64, victim: Victim, fault: DeviceFault) -> Measured {
    let short_grace = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes.iter_mut().for_each(|node| node.repair.grace = Duration::from_secs(2));
    };
    run_adjusted(test, seed, 4, Planted::default(), short_grace, async move |script| {
        let (bed, victim) = (&script.bed, script.arrange(victim).await);
        let (node, disk) = (node_id(&victim), victim.bays.disks()[0]);
        let probes = script.probes(&[Rc::clone(&victim), script.replicas().remove(1)]).await;
        let inject = async {
            match fault {
                DeviceFault::Hang => script.hang_disk(&victim, true),
                DeviceFault::HangInTakeover => {
                    let hang = async {
                        while script.group().owner != node {
                            bed.sleep(Duration::from_micros(200)).await;
                        }
                        bed.sleep_below(Duration::from_millis(12)).await;
                        script.hang_disk(&victim, true);
                    };
                    zip(script.move_to(&victim), hang).await;
                }
                DeviceFault::Crawl => {
                    let (slow, slow_max) = (Rate::percent(100), Duration::from_secs(60));
                    let faults = DiskFaults { slow, slow_max, ..Profile::fault_free().disk };
                    bed.control.set_disk_faults(disk, Some(faults));
                }
            }
            script.snapshot_everywhere("early").await;
            script.await_device_finding(&victim).await;
            bed.in_time("the healing", bed.wait_until(|| script.group().nodes().all(|it| it != node))).await;
            script.snapshot_everywhere("late").await;
        };
        let gap = probes.during(inject).await;
        script.hang_disk(&victim, false);
        bed.control.set_disk_faults(disk, None);
        // The last slow operation may take another minute.
        if fault != DeviceFault::Crawl {
            bed.await_health().await;
        }
        script.audit().await;
        gap
    })
}

/// Hangs one of the two devices of a single node, both of which have a replica of the group.
///
/// # Errors
/// Returns the first checker failure.
pub fn hung_mirror(test: &str, seed: u64) -> Measured {
    let mirror = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (nodes[0].devices, group.replicas, group.min_replicas, group.label) = (2, 2, 1, Some("device"));
    };
    run_adjusted(test, seed, 1, Planted::default(), mirror, async |script| {
        let (bed, machine) = (&script.bed, script.owner());
        let probes = script.probes(&[Rc::clone(&machine), Rc::clone(&machine)]).await;
        let disk = bed.choose(machine.bays.disks()).expect("there are disks");
        let hang = async {
            bed.control.set_disk_hung(disk, true);
            bed.await_finding(&machine, &codes::devices::DEVICE_HUNG).await;
            script.snapshot_everywhere("hung").await;
            bed.control.set_disk_hung(disk, false);
            bed.await_health().await;
        };
        let gap = probes.during(hang).await;
        script.audit().await;
        gap
    })
}

/// Hangs one device of a single node, and the reactor that drives the other. The node must give up the first
/// meanwhile. Measures the time from the return of the reactor until the status shows that.
///
/// # Errors
/// Returns the first checker failure.
pub fn hung_device_beside_a_hung_driver(test: &str, seed: u64) -> Measured {
    let mirror = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (nodes[0].reactors, nodes[0].devices) = (3, 2);
        (group.replicas, group.min_replicas, group.label) = (2, 1, Some("device"));
    };
    run_adjusted(test, seed, 1, Planted::default(), mirror, async |script| {
        let (bed, machine) = (&script.bed, script.owner());
        script.fill(&machine, 5).await;
        let disruption = bed.disrupt();
        // The first device is on reactor 2, and the second on reactor 1.
        script.hang_disk(&machine, true);
        script.fill(&machine, 1).await;
        bed.control.set_reactor_hung(machine.id, 1, true);
        bed.sleep(Duration::from_secs(40)).await;
        // The status needs every reactor.
        bed.control.set_reactor_hung(machine.id, 1, false);
        let began = bed.now();
        bed.await_finding(&machine, &codes::devices::DEVICE_HUNG).await;
        let took = bed.now().since(began);
        script.hang_disk(&machine, false);
        bed.await_health().await;
        drop(disruption);
        script.audit().await;
        took
    })
}

/// The lane that is not on the reactor of the only device reads through a handle of its own.
fn with_a_direct_reader(nodes: &mut [NodePlan], group: &mut GroupPlan) {
    (nodes[0].reactors, group.lanes) = (2, 2);
    (group.replicas, group.min_replicas, group.label) = (1, 1, Some("device"));
}

/// Hangs the only device of a single node after it has failed its lanes. They still serve reads, which must end.
///
/// # Errors
/// Returns the first checker failure.
pub fn hung_failed_device(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 1, Planted::default(), with_a_direct_reader, async |script| {
        let (bed, machine) = (&script.bed, script.owner());
        let host = script.patient_host().await;
        let link = script.link(&host, &machine).await;
        let reads = script.write_both_lanes(&link).await;
        let _disruption = bed.disrupt();
        let faults = DiskFaults { write_error: Rate::ALWAYS, ..Profile::fault_free().disk };
        bed.control.set_disk_faults(machine.bays.disks()[0], Some(faults));
        let extent = script.volume.extents()[0].clone();
        let writes = join_all([extent.start, extent.end - 1].map(|lba| link.write(lba))).await;
        script.ensure("fault", writes.iter().all(Result::is_err), "a write has succeeded").await;
        drop(link);
        // The watchdog of a lane that has just stopped would still be running.
        bed.sleep(Duration::from_secs(20)).await;
        let (link, began) = (script.link(&host, &machine).await, bed.now());
        script.hang_disk(&machine, true);
        let answers = bed.in_time("the reads", join_all(reads.iter().map(|read| link.send(read)))).await;
        script.ensure("liveness", !answers.contains(&Answer::Lost), "a read was never answered").await;
        bed.now().since(began)
    })
}

/// Hangs the only device of a single node twice. A short hang must be a mere pause. After a long one, the group must
/// return without a restart, and the late write must do no harm.
///
/// # Errors
/// Returns the first checker failure.
pub fn hung_only_device(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 1, Planted::default(), with_a_direct_reader, async |script| {
        let (bed, machine) = (&script.bed, script.owner());
        script.fill(&machine, 20).await;
        let host = script.patient_host().await;
        let link = script.link(&host, &machine).await;
        let reads = script.write_both_lanes(&link).await;
        script.hang_disk(&machine, true);
        let resume = async {
            bed.sleep(Duration::from_secs(20)).await;
            script.hang_disk(&machine, false);
        };
        zip(script.write(&link, 0), resume).await;

        script.hang_disk(&machine, true);
        let reads = join_all(reads.iter().map(|read| link.send(read)));
        let (answers, _) = bed.in_time("the failure of the commands", zip(reads, link.write(0))).await;
        script.ensure("liveness", !answers.contains(&Answer::Lost), "a read was never answered").await;
        drop(link);
        bed.await_finding(&machine, &codes::devices::DEVICE_HUNG).await;
        bed.sleep(Duration::from_secs(5)).await;
        script.hang_disk(&machine, false);
        let began = bed.now();
        bed.await_health().await;
        let took = bed.now().since(began);
        script.fill(&machine, 20).await;
        script.audit().await;
        took
    })
}

/// Drops the large packets of an owner, to which the group is pinned. Measures the time until a write through another
/// node succeeds. The group must then stay away until the links are repaired.
///
/// # Errors
/// Returns the first checker failure.
pub fn owner_drops_large_packets(test: &str, seed: u64, drops: Drops, planted: Planted) -> Measured {
    run(test, seed, 3, planted, async move |script| {
        let (bed, owner) = (&script.bed, script.arrange(Victim::Owner).await);
        let (node, others) = (node_id(&owner), script.replicas());
        script.submit(Action::PinGroup { group: script.tenant.name().clone(), node: Some(node) }).await;
        script.fill(&others[0], 10).await;
        let set_fault = |fault| {
            for other in &others {
                bed.control.set_link_fault(owner.id, other.id, fault);
                bed.control.set_link_fault(other.id, owner.id, fault.filter(|_| drops == Drops::Both));
            }
        };
        let host = script.host().await;
        let link = script.link(&host, &others[0]).await;
        let (disruption, began) = (bed.disrupt(), bed.now());
        set_fault(Some(LinkFault::DropsAbove { bytes: 600 }));
        let resumed = async {
            if link.write(0).await.is_err() {
                drop(link);
                script.write_eventually(&others[0]).await;
            }
        };
        let is_resumed = within(&bed.env, RESUMPTION_MAX, resumed).await.is_some();
        script.ensure("liveness", is_resumed, "writes do not resume").await;
        let took = bed.now().since(began);
        for _ in 0..30 {
            script.ensure("liveness", script.group().owner != node, "the group has returned").await;
            bed.sleep(Duration::from_secs(1)).await;
        }
        if drops == Drops::Outbound {
            let remedy = bed.await_remedy(&owner, &codes::node::NODE_CUT_OFF, 1).await;
            set_fault(None);
            bed.follow(&owner, remedy, &[]).await;
        }
        // A node that cannot receive the leader's larger entries reports that it has no quorum instead.
        set_fault(None);
        bed.in_time("the return of the group", bed.wait_until(|| script.group().owner == node)).await;
        bed.await_health().await;
        drop(disruption);
        script.audit().await;
        took
    })
}

/// Splits 4 nodes into halves that lose their large packets to each other, while a host writes through the owner. The owner's
/// half has 1 of the 3 voters and `weaker_replicas` of the 3 replicas, and must resign. The other half must keep its leases, and
/// serve all data. Measures the time until a write through that other half succeeds.
///
/// The owner's small commits still pass. If it used one to move the log to its own half, the other half could not open the group.
///
/// # Errors
/// Returns the first checker failure.
pub fn halves_drop_large_packets(test: &str, seed: u64, weaker_replicas: usize) -> Measured {
    run(test, seed, 4, Planted::default(), async move |script| {
        let (bed, voters) = (&script.bed, script.bed.voters().await.expect("the cluster is healthy"));
        let mut losers = script.all_but(&voters);
        losers.push(Rc::clone(&voters[(seed % 3) as usize]));
        let winners = script.all_but(&losers);
        let has_replica = |machine: &&Rc<Machine>| script.group().is_replica_node(node_id(machine));
        let (full, other) = if weaker_replicas == 2 { (&losers, &winners) } else { (&winners, &losers) };
        if let Some(lacking) = full.iter().find(|it| !has_replica(it)) {
            let (group, from, to) = (script.tenant.name().clone(), node_id(&other[0]), node_id(lacking));
            script
                .submit(Action::ReplaceStore {
                    group,
                    kind: StoreKind::Replicas,
                    skip: 0,
                    from,
                    to,
                    cause: MoveCause::Balance,
                })
                .await;
            await_vacated(script).await;
        }
        script.move_to(losers.iter().find(has_replica).expect("only one node has no replica")).await;
        script.fill(&winners[0], 10).await;
        let host = script.host().await;
        let link = script.link(&host, &script.owner()).await;
        let leases = |half: &[Rc<Machine>]| {
            let state = winners[0].state().expect("the node is up");
            half.iter().map(|it| state.membership().incarnation_of(node_id(it))).collect::<Vec<_>>()
        };

        let (disruption, began, winners_leases) = (bed.disrupt(), bed.now(), leases(&winners));
        script.volume.tolerance.set(Tolerance { path_errors: true, resent_writes: true, stale_reads: false });
        for (winner, loser) in winners.iter().flat_map(|winner| losers.iter().map(move |it| (winner, it))) {
            for (from, to) in [(winner.id, loser.id), (loser.id, winner.id)] {
                bed.control.set_link_fault(from, to, Some(LinkFault::DropsAbove { bytes: 1400 }));
            }
        }
        let resignations = within(&bed.env, RESUMPTION_MAX, bed.wait_until(|| leases(&losers) == [None; 2]));
        let (_, has_resigned) = zip(link.write(0), resignations).await;
        script.ensure("liveness", has_resigned.is_some(), "the weaker half keeps its leases").await;
        bed.in_time("writing", script.write_eventually(&winners[0])).await;
        let took = bed.now().since(began);
        for _ in 0..10 {
            script.fill(&winners[1], 1).await;
            let is_stable = leases(&losers) == [None; 2] && leases(&winners) == winners_leases;
            script.ensure("liveness", is_stable, "a lease has changed").await;
            bed.sleep(Duration::from_secs(1)).await;
        }
        bed.control.heal_network();
        bed.await_health().await;
        drop(disruption);
        script.audit().await;
        took
    })
}

/// Drops the large packets on all links between 3 nodes, as a switch with a wrong MTU does. No node is better placed than the
/// owner of a group with 2 replicas, which must continue alone. Measures the time until a write through that owner succeeds.
///
/// # Errors
/// Returns the first checker failure.
pub fn all_links_drop_large_packets(test: &str, seed: u64) -> Measured {
    let adjust = |_: &mut [NodePlan], group: &mut GroupPlan| (group.replicas, group.min_replicas) = (2, 1);
    run_adjusted(test, seed, 3, Planted::default(), adjust, async move |script| {
        let (bed, owner) = (&script.bed, script.owner());
        script.fill(&owner, 10).await;
        let (disruption, began) = (bed.disrupt(), bed.now());
        script.volume.tolerance.set(Tolerance { path_errors: true, resent_writes: true, stale_reads: false });
        for (from, to) in
            bed.machines.iter().flat_map(|from| bed.machines.iter().map(move |to| (from.id, to.id)))
        {
            // The entries of the control state pass. A cluster that loses those too has no quorum, and stops in any case.
            if from != to {
                bed.control.set_link_fault(from, to, Some(LinkFault::DropsAbove { bytes: 4000 }));
            }
        }
        let is_resumed = within(&bed.env, RESUMPTION_MAX, script.write_eventually(&owner)).await.is_some();
        script.ensure("liveness", is_resumed, "writes do not resume").await;
        let took = bed.now().since(began);
        bed.control.heal_network();
        bed.await_health().await;
        drop(disruption);
        script.audit().await;
        took
    })
}

/// Drops the large packets of the Raft leader, whose heartbeats still arrive. Another node must take its office, and no
/// healthy node may lose its lease. Measures the time until a command succeeds.
///
/// # Errors
/// Returns the first checker failure.
pub fn leader_drops_large_packets(test: &str, seed: u64) -> Measured {
    run(test, seed, 3, Planted::default(), async move |script| {
        let (bed, leader) = (&script.bed, script.arrange(Victim::LeadingReplica).await);
        let others = script.all_but(std::slice::from_ref(&leader));
        let leases = || {
            others.iter().map(|it| it.state()?.membership().incarnation_of(node_id(it))).collect::<Vec<_>>()
        };
        let (before, began) = (leases(), bed.now());
        for other in &others {
            bed.control.set_link_fault(leader.id, other.id, Some(LinkFault::DropsAbove { bytes: 600 }));
        }
        let succeeded = async {
            for attempt in 0.. {
                // Its log entry does not fit a small packet.
                let key = |at| Name::parse(&format!("key-{at}")).expect("a valid name");
                let labels = (0..16).map(|at| (key(at), Some(format!("{attempt:060}")))).collect();
                let change = NodeChange { labels, ..NodeChange::default() };
                let action = Action::UpdateNode { node: node_id(&others[0]), change };
                if others[0].call(async |control| control.submit(action).await.is_ok()).await == Some(true) {
                    break;
                }
            }
        };
        bed.in_time("a command", succeeded).await;
        let took = bed.now().since(began);
        script.fill(&others[1], 5).await;
        script.ensure("liveness", leases() == before, "a healthy node has lost its lease").await;
        bed.control.heal_network();
        bed.await_health().await;
        took
    })
}

/// Cuts an owner off from the other replica nodes while a hung disk blocks its intents, so that it cannot hand the group
/// over. Measures the time until a write succeeds.
///
/// # Errors
/// Returns the first checker failure.
pub fn blocked_handover(test: &str, seed: u64) -> Measured {
    let separate_roles = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes
            .iter_mut()
            .for_each(|node| (node.roles, node.relays) = (&[NodeRole::Storage, NodeRole::Gateway], false));
        nodes[0].roles = &[NodeRole::Control, NodeRole::Gateway];
    };
    run_adjusted(test, seed, 4, Planted::default(), separate_roles, async |script| {
        let (bed, owner, others) = (&script.bed, script.owner(), script.replicas());
        let (path, disk) = ("/dev/hung".to_owned(), bed.control.disk("hung", owner.plan.disk));
        bed.control.set_disk_hung(disk, true);
        owner.bays.plug(&path, disk);
        let id = script.tenant.operator().new_id();
        let new = NewDevice {
            id,
            path,
            size_bytes: None,
            class: None,
            force: false,
            identity: DiskIdentity::default(),
            secret_hash: None,
            replaces: None,
        };
        let add = owner.call(async |control| control.submit(Action::AddDevice(new)).await.map(drop));
        let (disruption, began) = (bed.disrupt(), bed.now());
        others.iter().for_each(|other| bed.control.set_partition(owner.id, other.id, true));
        let write = async {
            bed.in_time("writing", script.write_eventually(&bed.machines[0])).await;
            bed.now().since(began)
        };
        let (_, took) = zip(add, write).await;
        others.iter().for_each(|other| bed.control.set_partition(owner.id, other.id, false));
        bed.await_health().await;
        drop(disruption);
        script.audit().await;
        took
    })
}
