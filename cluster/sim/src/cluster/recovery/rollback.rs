//! Rollbacks of one of 2 replica nodes, after which the other node returns in a state that makes the proof hard to get.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::codes;
use ashlar_config::Bytes;
use ashlar_engine::ids::SegmentKind;
use ashlar_env::timeout::within;
use ashlar_sim::{Crash, DiskId, Failure, Report};
use ashlar_state::{Action, LaneCut, NodeRole};

use crate::cluster::dedup::optimize;
use crate::cluster::directed::{Script, run_adjusted};
use crate::cluster::encryption::FIRST_KEY;
use crate::cluster::healing::checks::{await_exact_chunks, await_repair, chunks_on};
use crate::cluster::testbed::Testbed;
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::keys::KeyFault;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{DEFAULT_MINIMUM, GroupPlan, NodePlan};

/// The state in which the node with the later writes returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Return {
    /// It lacks the master key, and its store is still in the copyset.
    WithoutKey,
    /// It lacks the master key, and has left the group.
    WithoutKeyAfterRemoval,
    /// Its store is leaving, and it returns without the disk that has the proof, which follows later.
    DiskByDisk,
    /// It takes writes without the disk that has the proof, which returns later.
    WithoutProof,
    /// It has left the group, and lacks the disk that has the proof for longer than the grace period. It must empty its other disk.
    AfterGracePeriod,
}

/// Rolls one of 2 replica nodes back, and has the group continue on it. The group must stop once the other node is back
/// with all its disks. Unless that node has taken writes meanwhile, or a disk was overdue, its history must still be complete.
///
/// # Errors
/// Returns the first checker failure.
pub fn run(test: &str, seed: u64, case: Return) -> Result<Report, Failure> {
    let lacks_key = matches!(case, Return::WithoutKey | Return::WithoutKeyAfterRemoval);
    let has_third_store =
        matches!(case, Return::WithoutKeyAfterRemoval | Return::DiskByDisk | Return::AfterGracePeriod);
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (group.replicas, group.min_replicas, group.lanes, group.is_thin) = (2, DEFAULT_MINIMUM, 1, true);
        for node in &mut *nodes {
            node.master_key = lacks_key.then_some(FIRST_KEY);
            (node.devices, node.placement.rebalance) = (if lacks_key { 1 } else { 2 }, false);
            node.repair.bandwidth = (case == Return::DiskByDisk).then_some(Bytes::from_kib(8));
            if case == Return::AfterGracePeriod {
                node.repair.grace = Duration::from_secs(5);
            }
        }
        if !has_third_store {
            (nodes[2].roles, nodes[2].devices) = (&[NodeRole::Control, NodeRole::Gateway], 0);
        }
    };
    let measured = run_adjusted(test, seed, 3, Planted::default(), adjust, async move |script| {
        let (bed, victim, intact) = (&script.bed, script.owner(), script.replicas().remove(0));
        let (third, node) =
            (script.all_but(&[victim.clone(), intact.clone()]).remove(0), script.id_of(&intact));
        let disruption = bed.disrupt();
        roll_back(script, &victim, &third, 3).await;
        let cut =
            || third.state()?.lanes().cuts_of(script.group().id).iter().find(|it| it.node == node).cloned();
        bed.in_time("the takeover from one replica", bed.wait_until(|| cut().is_some())).await;
        let LaneCut { segment, .. } = cut().expect("it was awaited");
        if has_third_store {
            let is_replaced = || match case {
                Return::DiskByDisk => !script.group().is_replica_node(node),
                _ => !script.group().is_stored_on(node),
            };
            bed.in_time("replacing the absent node", bed.wait_until(is_replaced)).await;
        }
        let mut late = Vec::new();
        if !lacks_key {
            let Some(disk) = only_disk_with_proof(bed, &intact, segment).await else { return Duration::ZERO };
            bed.env.marks().hit(&format!("rollback: {case:?}"));
            late.push((intact.bays.unplug(&bed.control, disk), disk));
        }
        let before = chunks_on(bed, &intact, &intact.bays.disks()).await;
        if case == Return::DiskByDisk {
            // It would otherwise get its replica back.
            script.submit(Action::DrainNode { node, draining: true }).await;
        }
        intact.keys.set_fault(lacks_key.then_some(KeyFault::Missing));
        intact.start();
        if !lacks_key {
            bed.await_finding(&third, &codes::devices::DEVICE_MISSING).await;
            if case == Return::DiskByDisk {
                // The checkpoints leave garbage, and the takeover sweeps.
                optimize(bed, script.tenant.name()).await;
                script.move_to(&third).await;
                let after = chunks_on(bed, &intact, &intact.bays.disks()).await;
                let is_retained = before.iter().all(|it| after.contains(it));
                // The optimization has vacated the store, so a poll of the owner may have removed it. The checks hold either way.
                if script.group().is_stored_on(node) {
                    bed.env.marks().hit("rollback: a takeover has swept a leaving store");
                }
                script.ensure("cut", is_retained, "the node has lost chunks of its history").await;
            } else if case == Return::AfterGracePeriod {
                await_exact_chunks(bed).await;
            } else {
                await_repair(bed).await;
            }
            let is_pending = cut().is_some_and(|cut| !cut.has_diverged);
            script.ensure("cut", is_pending, "the cut was decided without the proof").await;
            late.iter().for_each(|(path, disk)| intact.bays.plug(path, *disk));
            if case == Return::AfterGracePeriod {
                // The sweep of a startup comes before the owner has read the disk.
                intact.crash(Crash::Process);
                intact.start();
            }
        }
        let has_diverged = || cut().is_some_and(|cut| cut.has_diverged);
        bed.in_time("detecting the rollback", bed.wait_until(has_diverged)).await;
        let remedy = bed.await_remedy(&third, &codes::data::GROUP_DIVERGED, 1).await;
        let is_mixed = cut().is_some_and(|cut| cut.is_mixed);
        script.ensure("cut", is_mixed == (case == Return::WithoutProof), format!("mixed: {is_mixed}")).await;
        intact.keys.set_fault(None);
        if case == Return::DiskByDisk {
            script.submit(Action::DrainNode { node, draining: false }).await;
        }
        let has_history = !is_mixed && case != Return::AfterGracePeriod;
        let kept = if has_history { &intact } else { &victim };
        bed.follow(&third, remedy, &[("NODE", kept.name.as_str())]).await;
        if has_history {
            script.audit().await;
        }
        drop(disruption);
        bed.await_health().await;
        Duration::ZERO
    });
    let with_case =
        |failure: Failure| Failure { message: format!("{case:?}: {}", failure.message), ..failure };
    measured.map(|(report, _)| report).map_err(with_case)
}

/// Returns the disk of `machine` that has the log from `segment` on, unless that is on several. Ignores the newest log
/// segment, which is preallocated.
async fn only_disk_with_proof(bed: &Testbed, machine: &Machine, segment: u64) -> Option<DiskId> {
    let mut log = BTreeMap::new();
    for disk in machine.bays.disks() {
        let ids = chunks_on(bed, machine, &[disk]).await.into_iter().map(|(id, _)| id);
        log.extend(ids.filter(|id| id.kind == SegmentKind::Log).map(|id| (id.segment.0, disk)));
    }
    let (first, newest) = (*log.get(&segment)?, *log.last_key_value()?.0);
    log.range(segment..newest).all(|(_, disk)| *disk == first).then_some(first)
}

/// Writes through `gateway`, cuts the power of all nodes, and takes the last `lost` writes from the disks of `victim`.
/// Starts only those two nodes again.
pub(super) async fn roll_back(script: &Script, victim: &Rc<Machine>, gateway: &Rc<Machine>, lost: u64) {
    let bed = &script.bed;
    script.fill(gateway, 20).await;
    let images: Vec<_> =
        victim.bays.disks().into_iter().map(|disk| (disk, bed.control.image(disk))).collect();
    script.fill(gateway, lost).await;
    bed.machines.iter().for_each(|machine| machine.crash(Crash::Power));
    let mut paths = Vec::new();
    for (disk, image) in images {
        let path = victim.bays.unplug(&bed.control, disk);
        paths.push(path.clone());
        victim.bays.plug(&path, bed.control.disk_from("rolled back", victim.plan.disk, &image));
    }
    script.volume.tolerance.set(Tolerance { path_errors: true, ..Tolerance::default() });
    [victim, gateway].iter().for_each(|machine| machine.start());
    bed.in_time("starting", bed.wait_until(|| victim.is_ready())).await;
    // The copies have other serial numbers.
    script.add_devices(victim, paths).await;
}

/// Rolls one of 2 replica nodes back in one of 2 lanes. The other node returns after it has left the group, and its deletion of
/// that group races with the owner's comparison. Its history must still be complete in both lanes.
///
/// # Errors
/// Returns the first checker failure.
pub fn in_one_lane(test: &str, seed: u64) -> Result<Report, Failure> {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (group.replicas, group.min_replicas, group.lanes) = (2, DEFAULT_MINIMUM, 2);
        for node in nodes {
            (node.devices, node.reactors, node.placement.rebalance) = (1, 2, false);
        }
    };
    let measured = run_adjusted(test, seed, 3, Planted::default(), adjust, async move |script| {
        let (bed, victim, intact) = (&script.bed, script.owner(), script.replicas().remove(0));
        let (third, node) =
            (script.all_but(&[victim.clone(), intact.clone()]).remove(0), script.id_of(&intact));
        let disruption = bed.disrupt();
        roll_back(script, &victim, &third, 3).await;
        bed.in_time("replacing the absent node", bed.wait_until(|| !script.group().is_stored_on(node))).await;
        intact.start();
        while !intact.is_ready() {
            bed.sleep(Duration::from_micros(20)).await;
        }
        // The node has just begun the deletion. Its control reactor stalls until the owner has compared both lanes.
        let set_hung = |is_hung| bed.control.set_reactor_hung(intact.id, intact.plan.reactors, is_hung);
        set_hung(true);
        let has_diverged = || third.state().is_some_and(|it| it.divergence(&script.group()).is_some());
        let compared = within(&bed.env, Duration::from_millis(1500), bed.wait_until(has_diverged)).await;
        ashlar_sim::sometimes!(bed.env.marks(), compared.is_some(), "rollback: compared during the deletion");
        set_hung(false);
        let remedy = bed.await_remedy(&third, &codes::data::GROUP_DIVERGED, 1).await;
        bed.sleep(Duration::from_secs(3)).await;
        bed.follow(&third, remedy, &[("NODE", intact.name.as_str())]).await;
        script.audit().await;
        drop(disruption);
        bed.await_health().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}
