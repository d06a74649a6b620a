//! The loss of a node after a pause or a shutdown of another, and the spares that make it harmless.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_config::Bytes;
use ashlar_env::timeout::within;
use ashlar_sim::{Crash, Failure, LinkFault, Report};
use ashlar_state::{Action, NodeRole, SnapshotName, State, StoreRole};
use futures_lite::future::{or, zip};

use crate::cluster::directed::{Loss, Measured, Script, run, run_adjusted};
use crate::cluster::lifecycle::{await_empty, volume_name};
use crate::cluster::stores::add_copyset;
use crate::host::{Answer, Request, Tolerance};
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{DEFAULT_MINIMUM, GroupPlan, NodePlan};

/// The orders of 3 nodes.
const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [1, 0, 2], [0, 2, 1], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

fn two_replicas(nodes: &mut [NodePlan], group: &mut GroupPlan) {
    (group.replicas, group.min_replicas) = (2, DEFAULT_MINIMUM);
    // Frequent checkpoints leave map segments open.
    nodes.iter_mut().for_each(|node| node.lanes.checkpoint_bytes = 96 << 10);
}

fn two_replicas_and_a_witness(nodes: &mut [NodePlan], group: &mut GroupPlan) {
    two_replicas(nodes, group);
    nodes[2].roles = &[NodeRole::Control];
}

impl Script {
    /// Returns the owner, the other replica node, and the third node.
    fn roles(&self) -> [Rc<Machine>; 3] {
        let (owner, replica) = (self.owner(), self.replicas().remove(0));
        let third = self.all_but(&[Rc::clone(&owner), Rc::clone(&replica)]).remove(0);
        [owner, replica, third]
    }

    fn is_replica_node(&self, machine: &Machine) -> bool {
        self.group()
            .replica_nodes()
            .filter_map(|node| self.bed.machine_of(node))
            .any(|it| it.id == machine.id)
    }

    fn has_spare(&self) -> bool {
        self.group().layout.spares().next().is_some()
    }

    /// Checks that a lane has moved its log to one of the stores in the bit mask `wanted`, and that none has continued on
    /// one replica.
    async fn ensure_log_on(&self, witness: &Machine, wanted: u64) {
        let (state, group) = (witness.state().expect("the node is up"), self.group());
        let records = group.lanes().filter_map(|lane| state.lanes().record(lane, 0));
        let runs: Vec<_> = records.filter_map(|record| Some(record.runs.last()?.replicas)).collect();
        let is_safe = runs.iter().all(|it| it.count_ones() >= 2) && runs.iter().any(|it| it & wanted != 0);
        self.ensure("spare", is_safe, format!("the logs are on the stores {runs:x?} of {:?}", group.layout))
            .await;
    }

    async fn ensure_on_spare(&self, witness: &Machine) {
        self.ensure_log_on(witness, self.group().layout.mask_of(|store| store.role == StoreRole::Spare))
            .await;
    }

    /// Writes and reads through `gateway`, regardless of errors, until `is_over`.
    async fn load(&self, gateway: &Machine, is_over: &Cell<bool>) {
        let (host, extent) = (self.host().await, self.volume.extents()[0].clone());
        while !is_over.get() {
            let link = self.link(&host, gateway).await;
            while !is_over.get() {
                let lba = self.bed.choose(extent.clone()).expect("the extent is not empty");
                if link.write(lba).await.is_err() || link.read(lba).await.is_err() {
                    break;
                }
                self.bed.sleep_below(Duration::from_millis(40)).await;
            }
        }
    }

    /// Lets hosts get errors from now on.
    fn tolerate_errors(&self) {
        self.volume.tolerance.set(Tolerance { path_errors: true, resent_writes: true, stale_reads: false });
    }

    async fn stop(&self, machine: &Machine) {
        self.bed.in_time("shutting down", machine.shut_down()).await;
        machine.crash(Crash::Power);
    }
}

/// Interrupts one replica node of a default group with 2 replicas under load, and then loses another of the 3 nodes
/// for good. The others must serve all data unaided.
///
/// # Errors
/// Returns the first checker failure.
pub fn pause_then_loss(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    let measured = run_adjusted(test, seed, 3, planted, two_replicas, async move |script| {
        let (bed, [owner, replica, third]) = (&script.bed, script.roles());
        script.fill(&owner, 60).await;
        let (paused, other) = if seed.is_multiple_of(2) { (replica, owner) } else { (owner, replica) };
        let (lost, gateway) = if seed % 5 == 4 { (third, other) } else { (other, third) };
        let pause = Duration::from_millis([2_500, 500, 2_000, 1_400, 4_000][(seed / 2 % 5) as usize]);
        script.tolerate_errors();
        let (_disruption, is_over) = (bed.disrupt(), Cell::new(false));
        let interrupt = async {
            if seed % 3 < 2 {
                return bed.pause(&paused, pause);
            }
            paused.crash(Crash::Power);
            bed.sleep(pause).await;
            paused.start();
        };
        let lose = async {
            within(&bed.env, pause, bed.wait_until(|| script.has_spare())).await;
            // During the switch to the spare, before the next checkpoint, or at any later step.
            let latest = Duration::from_millis([400, 60, 400, 4_000, 400, 60, 8_000][(seed % 7) as usize]);
            bed.sleep_below(latest).await;
            lost.crash(Crash::Power);
        };
        let faults = async {
            bed.sleep(Duration::from_millis(300)).await;
            zip(interrupt, lose).await;
            bed.sleep(pause).await;
            is_over.set(true);
        };
        zip(script.load(&gateway, &is_over), faults).await;
        script.audit().await;
        bed.in_time("writing after the loss", script.tenant.probe()).await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Loses a replica node of a default group with 2 replicas. Hosts must continue on a spare. Unless the owner is
/// lost, the group is not reopened for that.
///
/// # Errors
/// Returns the first checker failure.
pub fn spare_for_a_lost_node(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), two_replicas, async move |script| {
        let victim = Rc::clone(&script.roles()[(seed % 2) as usize]);
        let loss = [Loss::Power, Loss::Crash, Loss::Pause, Loss::Partition][(seed / 2 % 4) as usize];
        let others = script.all_but(std::slice::from_ref(&victim));
        let (probes, epoch) = (script.probes(&others).await, script.group().epoch);
        let check = async {
            script.bed.sleep(Duration::from_millis(300)).await;
            probes.progress().await;
            script.ensure_on_spare(&others[0]).await;
            script
                .ensure(
                    "spare",
                    seed.is_multiple_of(2) || script.group().epoch == epoch,
                    "the group was reopened",
                )
                .await;
        };
        let outage = async {
            zip(script.lose(&victim, loss), check).await;
            script.bed.await_health().await;
        };
        let gap = probes.during(outage).await;
        script.audit().await;
        gap
    })
}

/// Loses the owner of a default group with 2 replicas, so that the recovery commits a cut. The lost node must keep it,
/// although its place has gone to another node, which has been read.
///
/// # Errors
/// Returns the first checker failure.
pub fn cut_with_a_spare(test: &str, seed: u64) -> Result<Report, Failure> {
    let measured = run_adjusted(test, seed, 3, Planted::default(), two_replicas, async move |script| {
        let (bed, [owner, _, third]) = (&script.bed, script.roles());
        script.fill(&owner, 20).await;
        let lost = owner.state().expect("the node is up").local_node();
        script.tolerate_errors();
        let _disruption = bed.disrupt();
        owner.crash(Crash::Power);
        script.audit().await;
        bed.in_time("writing after the loss", script.tenant.probe()).await;
        bed.in_time("the heal", bed.wait_until(|| script.is_replica_node(&third))).await;
        let is_only_lost = |state: &State| {
            state.unchecked_cuts().map(|(_, cut)| cut.node).collect::<BTreeSet<_>>() == [lost].into()
        };
        let is_read = || third.state().is_some_and(|state| is_only_lost(&state));
        bed.in_time("ending all other cuts", bed.wait_until(is_read)).await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Hangs the disk of a replica node, or the data reactors of the one that is not the owner. Its lease continues.
///
/// # Errors
/// Returns the first checker failure.
pub fn spare_for_a_hung_node(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), two_replicas, async move |script| {
        let [owner, replica, third] = script.roles();
        let (victim, control) = (if seed % 3 == 2 { owner } else { replica }, &script.bed.control);
        let probes = script.probes(std::slice::from_ref(&third)).await;
        let outage = async {
            match seed % 3 {
                1 => (0..victim.plan.reactors).for_each(|at| control.set_reactor_hung(victim.id, at, true)),
                _ => victim.bays.disks().into_iter().for_each(|disk| control.set_disk_hung(disk, true)),
            }
            probes.progress().await;
            script.ensure_on_spare(&third).await;
            // The log must not return to a node that still hangs.
            script.bed.sleep(Duration::from_secs(3)).await;
        };
        probes.during(outage).await
    })
}

/// Stalls the large packets on all links of an owner, with short breaks, as a rate limit that drops packets does. No
/// spare can help it. Measures the time until it has resigned and a write has succeeded.
///
/// # Errors
/// Returns the first checker failure.
pub fn owner_with_slow_links(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), two_replicas, async move |script| {
        let (bed, [owner, replica, third]) = (&script.bed, script.roles());
        let node = owner.state().expect("the node is up").local_node();
        script.tolerate_errors();
        let (_disruption, began) = (bed.disrupt(), bed.now());
        let limit = async {
            loop {
                for (fault, time_ms) in [(Some(LinkFault::DropsAbove { bytes: 600 }), 3_500), (None, 500)] {
                    for other in [&replica, &third] {
                        bed.control.set_link_fault(owner.id, other.id, fault);
                        bed.control.set_link_fault(other.id, owner.id, fault);
                    }
                    bed.sleep(Duration::from_millis(time_ms)).await;
                }
            }
        };
        let resumed = async {
            // Its next incarnation may begin between two looks at the state.
            let incarnation = || third.state().map(|it| it.membership().incarnation_of(node));
            let first = incarnation();
            let has_resigned = || incarnation().is_some_and(|it| Some(it) != first);
            or(bed.wait_until(has_resigned), script.load(&owner, &Cell::new(false))).await;
            script.write_eventually(&third).await;
        };
        bed.in_time("resuming", or(resumed, limit)).await;
        bed.now().since(began)
    })
}

/// Loses two replica nodes of a group with 3 replicas, in a cluster of 5. One of them may be the owner.
///
/// # Errors
/// Returns the first checker failure.
pub fn spare_for_two_lost_nodes(test: &str, seed: u64) -> Measured {
    run(test, seed, 5, Planted::default(), async move |script| {
        let mut victims = script.replicas();
        if seed % 2 == 1 {
            victims[0] = script.owner();
        }
        let probes = script.probes(&script.all_but(&victims)).await;
        let gap = probes.during(async { victims.iter().for_each(|it| it.crash(Crash::Power)) }).await;
        script.audit().await;
        gap
    })
}

/// Checks that the data which a spare has taken during a short outage returns to its replica, without a copy of the older
/// data. The spare must then leave the group.
///
/// # Errors
/// Returns the first checker failure.
pub fn short_outage(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), two_replicas, async |script| {
        let (bed, [owner, replica, third]) = (&script.bed, script.roles());
        let filler = script.filler(1 << 20).await;
        let copysets = script.group().layout.copysets;
        replica.crash(Crash::Power);
        script.fill(&owner, 40).await;
        script.ensure_on_spare(&owner).await;
        replica.start();
        bed.await_health().await;
        bed.in_time("vacating the spare", bed.wait_until(|| !script.has_spare())).await;
        script.ensure("spare", script.group().layout.copysets == copysets, "a replica has moved").await;
        await_empty(script, &third).await;
        script.tolerate_errors();
        let _disruption = bed.disrupt();
        owner.crash(Crash::Power);
        filler.verify().await;
        script.audit().await;
        Duration::ZERO
    })
}

/// Loses the owner A of a group with 2 replicas on 3 nodes, while the replica of B is being rebuilt on C, and B has
/// returned. B must become a spare, so that writes continue with two copies, whatever the minimum is.
///
/// # Errors
/// Returns the first checker failure.
pub fn loss_during_a_heal(test: &str, seed: u64) -> Measured {
    let slow_rebuilds = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        let min_replicas = if seed.is_multiple_of(2) { 2 } else { DEFAULT_MINIMUM };
        (group.replicas, group.min_replicas, group.lanes, group.is_thin) = (2, min_replicas, 1, true);
        nodes.iter_mut().for_each(|node| node.repair.bandwidth = Some(Bytes::from_kib(32)));
    };
    run_adjusted(test, seed, 3, Planted::default(), slow_rebuilds, async move |script| {
        let (bed, [owner, replica, third]) = (&script.bed, script.roles());
        let filler = script.filler(1 << 20).await;
        replica.crash(Crash::Power);
        script.fill(&owner, 5).await;
        bed.in_time("the heal", bed.wait_until(|| script.is_replica_node(&third))).await;
        script.fill(&owner, 5).await;
        script.tolerate_errors();
        let _disruption = bed.disrupt();
        owner.crash(Crash::Power);
        replica.start();
        bed.in_time("the restart", bed.wait_until(|| replica.is_ready())).await;
        let began = bed.now();
        bed.in_time("writing", script.write_eventually(&third)).await;
        let time = bed.now().since(began);
        script.ensure_on_spare(&third).await;
        filler.verify().await;
        script.audit().await;
        time
    })
}

/// Loses the other replica node of a group with 2 replicas while a snapshot of the group is being restored. Measures the
/// time that the restore takes.
///
/// # Errors
/// Returns the first checker failure.
pub fn loss_during_a_restore(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), two_replicas, async move |script| {
        let (bed, [owner, replica, _]) = (&script.bed, script.roles());
        let (target, volume) = (script.tenant.name().clone(), volume_name(script));
        let snapshot = SnapshotName::parse(&format!("{target}@s")).expect("a valid name");
        let block = |byte| vec![byte; script.volume.block_bytes as usize];
        let expect = async |request: Request, expected: Answer| {
            let host = script.host().await;
            let answer = script.link(&host, &owner).await.send(&request).await;
            script.ensure("data", answer == expected, format!("{request:?}: {answer:?}")).await;
        };
        expect(Request::Write(1, block(1)), Answer::Done).await;
        script.submit(Action::CreateSnapshot { snapshot: snapshot.clone(), id: None }).await;
        expect(Request::Write(1, block(2)), Answer::Done).await;
        script.submit(Action::DetachVolume { target: target.clone(), volume: volume.clone() }).await;

        // The node keeps its vote, so that the restore begins, and only then finds the replica unresponsive.
        replica.bays.disks().into_iter().for_each(|disk| bed.control.set_disk_hung(disk, true));
        let began = bed.now();
        script.submit(Action::RestoreSnapshot { snapshot, volume: None, force: false }).await;
        let time = bed.now().since(began);
        script.ensure_on_spare(&owner).await;
        script.submit(Action::AttachVolume { target, volume, nsid: Some(1) }).await;
        expect(Request::Read(1), Answer::Data(block(1))).await;
        time
    })
}

/// Fails the three replica nodes of a group in quick succession under load, in a cluster of 5. The first two return, and the
/// last, which is the owner, does not. The group must serve all data unaided.
///
/// # Errors
/// Returns the first checker failure.
pub fn three_failures(test: &str, seed: u64) -> Measured {
    let frequent_checkpoints = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes.iter_mut().for_each(|node| node.lanes.checkpoint_bytes = 96 << 10);
    };
    run_adjusted(test, seed, 5, Planted::default(), frequent_checkpoints, async move |script| {
        let (bed, owner, replicas) = (&script.bed, script.owner(), script.replicas());
        let gateway = script.all_but(&[replicas.clone(), vec![Rc::clone(&owner)]].concat()).remove(0);
        script.fill(&owner, 60).await;
        script.tolerate_errors();
        let (_disruption, is_over) = (bed.disrupt(), Cell::new(false));
        let faults = async {
            for replica in &replicas {
                bed.sleep(Duration::from_millis(400)).await;
                replica.crash(Crash::Power);
            }
            if seed % 2 == 1 {
                // The next opening finds a tail that only the owner has.
                bed.sleep_below(Duration::from_millis(100)).await;
                owner.crash(Crash::Process);
                owner.start();
            }
            within(&bed.env, Duration::from_secs(8), bed.wait_until(|| script.has_spare())).await;
            bed.sleep_below(Duration::from_millis([30, 300, 3_000][(seed % 3) as usize])).await;
            owner.crash(Crash::Power);
            replicas.iter().for_each(|replica| replica.start());
            is_over.set(true);
        };
        zip(script.load(&gateway, &is_over), faults).await;
        script.audit().await;
        bed.in_time("writing after the loss", script.tenant.probe()).await;
        Duration::ZERO
    })
}

/// Hangs the disks of the other replica node of a group with two copysets, and then those of the node that has taken
/// its place. The log must continue on the second copyset, and only then on a spare.
///
/// # Errors
/// Returns the first checker failure.
pub fn spare_after_a_further_copyset(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 4, Planted::default(), two_replicas, async move |script| {
        let [owner, replica, third] = script.roles();
        let node = script.id_of(&third);
        add_copyset(script, script.id_of(&replica), node).await;
        script.bed.await_health().await;
        let probes = script.probes(std::slice::from_ref(&owner)).await;
        let hang = async |machine: &Machine| {
            machine.bays.disks().into_iter().for_each(|disk| script.bed.control.set_disk_hung(disk, true));
            probes.progress().await;
        };
        let outage = async {
            hang(&replica).await;
            script.ensure_log_on(&owner, script.group().layout.stores_on(node)).await;
            hang(&third).await;
            script.ensure_on_spare(&owner).await;
        };
        probes.during(outage).await
    })
}

/// Lowers the minimum of a group while its takeover waits for the hung disks of the other replica node, and no node can be a
/// spare. That change starts no new epoch. Measures the time from the change until a write has succeeded.
///
/// # Errors
/// Returns the first checker failure.
pub fn lower_minimum_during_takeover(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), two_replicas_and_a_witness, async move |script| {
        let (bed, former, next) = (&script.bed, script.owner(), script.replicas().remove(0));
        script.fill(&former, 5).await;
        let set_minimum = |min_replicas: u8| Action::SetGroupPolicy {
            group: script.tenant.name().clone(),
            compression: None,
            replicas: None,
            erasure_code: None,
            min_replicas: Some(min_replicas),
            failure_domain: None,
        };
        script.submit(set_minimum(2)).await;
        script.tolerate_errors();
        let (_disruption, epoch, began) = (bed.disrupt(), script.group().epoch, Cell::new(bed.now()));
        let moved =
            bed.submit(Action::MoveGroup { group: script.tenant.name().clone(), to: script.id_of(&next) });
        let lower = async {
            bed.wait_until(|| script.group().epoch > epoch).await;
            former.bays.disks().into_iter().for_each(|disk| bed.control.set_disk_hung(disk, true));
            bed.sleep(Duration::from_millis(200)).await;
            began.set(bed.now());
            script.submit(set_minimum(1)).await;
        };
        zip(moved, lower).await;
        bed.in_time("writing", script.write_eventually(&next)).await;
        bed.now().since(began.get())
    })
}

/// Loses one of two storage nodes. Writes must continue on one replica, status must say so, and after the node's
/// return they must need both replicas again.
///
/// # Errors
/// Returns the first checker failure.
pub fn no_spare(test: &str, seed: u64) -> Measured {
    run_adjusted(test, seed, 3, Planted::default(), two_replicas_and_a_witness, async move |script| {
        let (bed, [owner, replica, _]) = (&script.bed, script.roles());
        let (victim, other) = if seed.is_multiple_of(2) { (replica, owner) } else { (owner, replica) };
        let probes = script.probes(std::slice::from_ref(&other)).await;
        let outage = async {
            victim.crash(Crash::Power);
            probes.progress().await;
            let status = other.status().await.expect("the node is up");
            let is_true = status.health == ashlar_api::Health::Degraded
                && status.findings.iter().any(|it| it.subject.name == victim.name.as_str());
            script.ensure("status", is_true, format!("{:?}", status.findings)).await;
            victim.start();
            bed.await_health().await;
        };
        let gap = probes.during(outage).await;
        // A lane with a minimum of 1 would leave the paused node behind.
        let (owner, replica) = (script.owner(), script.replicas().remove(0));
        bed.pause(&replica, Duration::from_millis(600));
        script.fill(&owner, 1).await;
        owner.crash(Crash::Power);
        script.tolerate_errors();
        let _disruption = bed.disrupt();
        script.audit().await;
        gap
    })
}

/// Shuts 3 nodes down one by one, and starts all but one replica node again. With `has_witness`, that node first
/// serves reads alone for a while. No host writes, so the others must serve all data.
///
/// # Errors
/// Returns the first checker failure.
pub fn shutdown_then_loss(test: &str, seed: u64, has_witness: bool) -> Measured {
    let adjust = if has_witness { two_replicas_and_a_witness } else { two_replicas };
    run_adjusted(test, seed, 3, Planted::default(), adjust, async move |script| {
        let (bed, nodes) = (&script.bed, script.roles());
        script.fill(&nodes[0], 60).await;
        script.tolerate_errors();
        let _disruption = bed.disrupt();
        for at in ORDERS[(seed % 6) as usize] {
            script.stop(&nodes[at]).await;
            bed.sleep(Duration::from_secs(2)).await;
        }
        let at = ((seed + seed / 6) % 2) as usize;
        let (lost, survivor) = (&nodes[at], &nodes[1 - at]);
        nodes[2].start();
        if has_witness {
            lost.start();
            script.audit().await;
            // Long enough for a timed checkpoint.
            bed.sleep(Duration::from_secs(11)).await;
            script.stop(lost).await;
        }
        survivor.start();
        script.audit().await;
        bed.in_time("writing after the loss", script.tenant.probe()).await;
        Duration::ZERO
    })
}
