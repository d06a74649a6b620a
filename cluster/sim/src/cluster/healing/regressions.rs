//! Scripts of the situations in which random runs have found defects.

use std::rc::Rc;
use std::time::Duration;

use ashlar_sim::{Crash, Failure, Rate, Report};
use ashlar_state::{Action, SnapshotName};
use futures_lite::future::zip;

use super::checks::{await_exact_chunks, await_repair};
use crate::cluster::dedup::optimize;
use crate::cluster::directed::{Loss, Script, group_plan, run_adjusted};
use crate::cluster::testbed::Cut;
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::disks::DiskEvent;
use crate::nodes::operator::Object;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// A situation, and what the cluster must do in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    /// Connections are reset and a node crashes while a group is created. The retry must succeed.
    InterruptedCreation,
    /// An owner is cut off as it takes a snapshot. The error must be one that clients retry.
    SnapshotWithoutLease,
    /// A check is the first to use a removed disk, and must not report corruption.
    CheckOfRemovedDisk,
    /// A disk returns with unsealed chunks that have been rebuilt. They must not block its drain.
    DrainOfReturnedDisk,
    /// A disk returns like that, and stays. Those chunks must be deleted.
    ReturnedDisk,
    /// A node that owns no group loses a disk, and must notice that.
    LossOnIdleNode,
    /// The disk with the log's next segment is lost. That must not block the release of a draining node.
    DrainAfterDiskLoss,
    /// A disk of the owner fails during compaction. The checkpoints must stay valid.
    FailureDuringCompaction,
    /// The owner crashes during a rebuild. No chunk may be left behind.
    InterruptedRebuild,
    /// The former owner of a block store loses a disk, and must close it.
    LossUnderBlockStore,
}

/// Runs `case` on nodes with 2 devices. The cluster must then heal, with all data and without a stray chunk.
///
/// # Errors
/// Returns the first checker failure.
pub fn run(test: &str, seed: u64, case: Case) -> Result<Report, Failure> {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        group.is_thin = true;
        for node in nodes {
            (node.devices, node.redundancy, node.lanes.dedup.shares_unique_blocks) = (2, 1, true);
            if case == Case::FailureDuringCompaction {
                (node.lanes.checkpoint_bytes, node.lanes.free_share_min) = (64 << 10, 255);
            }
        }
    };
    let nodes = if matches!(case, Case::DrainAfterDiskLoss | Case::InterruptedRebuild) { 4 } else { 3 };
    let measured = run_adjusted(test, seed, nodes, Planted::default(), adjust, async move |script| {
        script.fill(&script.owner(), 40).await;
        play(script, case).await;
        await_repair(&script.bed).await;
        await_exact_chunks(&script.bed).await;
        script.audit().await;
        Duration::ZERO
    });
    let with_case =
        |failure: Failure| Failure { message: format!("{case:?}: {}", failure.message), ..failure };
    measured.map(|(report, _)| report).map_err(with_case)
}

async fn play(script: &mut Script, case: Case) {
    let (owner, replica) = (script.owner(), script.replicas().remove(0));
    let (mut owner_disks, mut disks) = (script.take_disks(&owner), script.take_disks(&replica));
    let script = &*script;
    let bed = &script.bed;
    let drain = || Action::DrainNode { node: script.id_of(&script.replicas()[1]), draining: true };
    let steps = async {
        match case {
            Case::InterruptedCreation => interrupt_creation(script).await,
            Case::SnapshotWithoutLease => snapshot_without_lease(script).await,
            Case::CheckOfRemovedDisk => {
                disks.lose_disk();
                disks.check().await;
            }
            Case::DrainOfReturnedDisk | Case::ReturnedDisk => {
                for disk in replica.bays.disks() {
                    let path = replica.bays.unplug(&bed.control, disk);
                    script.fill(&owner, 10).await;
                    bed.wait_until(|| replica.bays.stale_handles() == 0).await;
                    await_repair(bed).await;
                    replica.bays.plug(&path, disk);
                    bed.await_health().await;
                }
                if case == Case::DrainOfReturnedDisk {
                    disks.run_event(Some(DiskEvent::Replacement)).await;
                }
            }
            Case::DrainAfterDiskLoss => {
                let target = script.outsider();
                let before = target.bays.written_bytes();
                script.submit(drain()).await;
                bed.wait_until(|| target.bays.written_bytes() > before).await;
                target.bays.unplug(&bed.control, bed.choose(target.bays.disks()).expect("it has disks"));
            }
            Case::LossOnIdleNode => {
                disks.lose_disk();
                bed.wait_until(|| replica.bays.stale_handles() == 0).await;
            }
            Case::FailureDuringCompaction => {
                let failure = owner_disks.run_event(Some(DiskEvent::WriteErrors(Rate::percent(10))));
                zip(failure, script.host().await.work(100)).await;
                script.lose(&script.owner(), Loss::Power).await;
            }
            Case::InterruptedRebuild => {
                let target = script.outsider();
                let before = target.bays.written_bytes();
                script.submit(drain()).await;
                while target.bays.written_bytes() < before + (256 << 10) {
                    bed.sleep(Duration::from_micros(500)).await;
                }
                owner.crash(Crash::Power);
                owner.start();
            }
            Case::LossUnderBlockStore => lose_disk_under_block_store(script).await,
        }
    };
    bed.in_time("the script", steps).await;
}

async fn interrupt_creation(script: &Script) {
    let bed = &script.bed;
    let mut tenant = bed.tenant("new", group_plan(3, 2, 1), Tolerance::default());
    let (operator, name) = (Rc::clone(tenant.operator()), tenant.name().clone());
    let faults = async {
        // The first command creates the target.
        operator.commands.wait(2).await;
        bed.sleep_below(Duration::from_millis(8)).await;
        bed.machines.iter().for_each(|machine| bed.control.reset_connections(machine.id));
        bed.sleep_below(Duration::from_millis(8)).await;
        let machine = bed.owner_of(&name).unwrap_or_else(|| script.owner());
        machine.crash(Crash::Power);
        machine.start();
    };
    zip(faults, tenant.set_up()).await;
    bed.await_health().await;
    tenant.probe().await;
}

async fn snapshot_without_lease(script: &Script) {
    let (bed, owner) = (&script.bed, [script.owner()]);
    let snapshot = SnapshotName::parse("g@s").expect("a valid name");
    let create = Action::CreateSnapshot { snapshot: snapshot.clone(), id: None };
    let partition = async {
        bed.sleep_below(Duration::from_millis(4)).await;
        bed.set_cut(&owner, Some(Cut::Both));
        bed.wait_until(|| script.owner().id != owner[0].id).await;
        bed.set_cut(&owner, None);
    };
    zip(script.tenant.operator().create(Object::Snapshot(snapshot), create), partition).await;
}

async fn lose_disk_under_block_store(script: &Script) {
    let bed = &script.bed;
    let mut tenant = bed.tenant("member", group_plan(3, 2, 1), Tolerance::default()).with_dedup();
    tenant.set_up().await;
    tenant.probe().await;
    optimize(bed, tenant.name()).await;
    let state = bed.state().expect("the nodes are running");
    let (name, store) = state.block_store_of(tenant.name()).expect("the group was optimized");
    let to = *store.replica_nodes.iter().find(|node| **node != store.owner).expect("there are 3");
    script.submit(Action::MoveGroup { group: name.clone(), to }).await;
    let former = bed.machine_of(store.owner).expect("the node exists");
    former.bays.unplug(&bed.control, bed.choose(former.bays.disks()).expect("it has disks"));
    bed.wait_until(|| former.bays.stale_handles() == 0).await;
    tenant.audit().await;
}
