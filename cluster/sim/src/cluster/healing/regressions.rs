//! Scripts of the situations in which random runs have found defects.

use std::rc::Rc;
use std::time::Duration;

use ashlar_sim::{Crash, Failure, Rate, Report};
use ashlar_state::{Action, ErasureCode, MoveCause, SnapshotName, State};
use futures_lite::future::zip;

use super::checks::{await_exact_chunks, await_repair, chunks_on};
use crate::cluster::dedup::optimize;
use crate::cluster::directed::{Loss, Script, group_plan, run_adjusted};
use crate::cluster::testbed::Cut;
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::disks::{DiskAdmin, DiskEvent};
use crate::nodes::machine::Machine;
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
    /// The disk with the log's next segment is lost. That must not block the drain of a node.
    DrainAfterDiskLoss,
    /// A disk of the owner fails during compaction. The checkpoints must stay valid.
    FailureDuringCompaction,
    /// The owner crashes during a rebuild. No chunk may be left behind.
    InterruptedRebuild,
    /// The former owner of a block store loses a disk, and must close it.
    LossUnderBlockStore,
    /// A node gets another store while a disk is missing. The chunks of the former store must be deleted.
    ReturnWithOtherStore,
    /// A node misses a recovery from one replica, and returns without a disk. It must take writes and be rebuilt.
    ReturnWithoutDisk,
    /// A node with a replica and a shard returns like that. It must keep both, without an operator.
    ShardNodeWithoutDisk,
}

/// Runs `case` on nodes with 2 devices. The cluster must then heal, with all data and without a stray chunk.
///
/// # Errors
/// Returns the first checker failure.
pub fn run(test: &str, seed: u64, case: Case) -> Result<Report, Failure> {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        group.is_thin = true;
        if case == Case::ShardNodeWithoutDisk {
            group.erasure_code = Some(ErasureCode::parse("2+2").expect("a valid code"));
        }
        for node in nodes {
            (node.devices, node.redundancy, node.lanes.dedup.shares_unique_blocks) = (2, 1, true);
            if case == Case::ReturnWithOtherStore {
                node.placement.rebalance = false;
            }
            if case == Case::ReturnWithoutDisk {
                node.repair.grace = Duration::from_secs(15);
            }
            if case == Case::ShardNodeWithoutDisk {
                (node.lanes.checkpoint_bytes, node.repair.grace) = (512 << 10, Duration::from_secs(15));
                node.placement.rebalance = false;
            }
            if case == Case::FailureDuringCompaction {
                (node.lanes.checkpoint_bytes, node.lanes.free_share_min) = (64 << 10, 255);
            }
        }
    };
    let nodes = match case {
        Case::DrainAfterDiskLoss | Case::InterruptedRebuild | Case::ReturnWithOtherStore => 4,
        Case::ShardNodeWithoutDisk => 5,
        _ => 3,
    };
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
                    let is_faulty = || replica.fault_generation().is_none();
                    script.ensure("model", is_faulty(), "the fault ends before the disk is reopened").await;
                    bed.await_health().await;
                    bed.in_time("reopening the disk", bed.wait_until(|| !is_faulty())).await;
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
            Case::ReturnWithOtherStore => return_with_other_store(script).await,
            Case::ReturnWithoutDisk => {
                return_without_disk(script, &mut disks).await;
                await_repair(bed).await;
                write_without(script, &script.all_but(&[owner.clone(), replica.clone()])[0]).await;
                let is_unread = |state: &State| state.unchecked_cuts().next().is_some();
                let has_cut = bed.state().is_some_and(|state| is_unread(&state));
                script.ensure("cut", has_cut, "the cut has ended although a disk is missing").await;
            }
            Case::ShardNodeWithoutDisk => {
                let filler = script.filler(3 << 20).await;
                bed.wait_until(|| script.group().usage.shard_bytes > 0).await;
                let node = script.id_of(&replica);
                return_without_disk(script, &mut disks).await;
                await_repair(bed).await;
                let has_shards = script.group().shard_layout.regular_store(node).is_some();
                script.ensure("healing", has_shards, "the node has lost its shard").await;
                filler.verify().await;
            }
        }
    };
    bed.in_time("the script", steps).await;
}

async fn return_with_other_store(script: &Script) {
    let (bed, machine, group) = (&script.bed, script.replicas().remove(0), script.tenant.name().clone());
    let (from, to) = (script.id_of(&machine), script.id_of(&script.outsider()));
    let store = || script.group().layout.regular_store(from).map(|store| store.number);
    let (former, disks) = (store(), machine.bays.disks());
    let disk = if chunks_on(bed, &machine, &disks[..1]).await.is_empty() { disks[1] } else { disks[0] };
    let path = machine.bays.unplug(&bed.control, disk);
    script.fill(&script.owner(), 10).await;
    bed.wait_until(|| machine.bays.stale_handles() == 0).await;
    await_repair(bed).await;
    script
        .submit(Action::ReplaceStore {
            kind: ashlar_state::StoreKind::Replicas,
            group: group.clone(),
            from,
            skip: 0,
            to,
            cause: MoveCause::Balance,
        })
        .await;
    let has_left = |state: &State| {
        state.catalog().stored_group_count(from) == 0 && state.tombstones().of(from).next().is_none()
    };
    bed.wait_until(|| bed.machines.iter().all(|it| it.state().is_some_and(|state| has_left(&state)))).await;
    let add_replica = Action::SetGroupPolicy {
        group,
        compression: None,
        replicas: Some(4),
        erasure_code: None,
        min_replicas: Some(2),
        failure_domain: None,
    };
    script.submit(add_replica).await;
    bed.wait_until(|| store().is_some()).await;
    script.ensure("script", store() != former, "the new store has the number of the former one").await;
    machine.bays.plug(&path, disk);
    let has_former =
        chunks_on(bed, &machine, &[disk]).await.iter().any(|(id, _)| Some(id.store_number) == former);
    script.ensure("script", has_former, "the disk has no chunk of the former replica").await;
    bed.await_health().await;
}

/// Lets the first replica node miss a recovery from one replica, and starts it without one of its `disks`. Waits until
/// the status reports the missing device.
async fn return_without_disk(script: &Script, disks: &mut DiskAdmin) {
    let (bed, owner, replicas) = (&script.bed, script.owner(), script.replicas());
    let (absent, stale, node) = (&replicas[0], &replicas[1], script.id_of(&replicas[0]));
    stale.crash(Crash::Power);
    script.host().await.work(40).await;
    owner.crash(Crash::Power);
    absent.crash(Crash::Power);
    disks.lose_disk();
    owner.start();
    stale.start();
    bed.wait_until(|| owner.state().is_some_and(|it| !it.groups_with_unchecked_cuts(node).is_empty())).await;
    absent.start();
    bed.await_finding(&owner, &ashlar_api::codes::devices::DEVICE_MISSING).await;
}

/// Writes while `absent` is down, which needs both other replicas of 3 nodes.
async fn write_without(script: &Script, absent: &Rc<Machine>) {
    absent.crash(Crash::Power);
    let gateway = script.bed.machines.iter().find(|it| it.id != absent.id).expect("there are 3 nodes");
    script.host().await.work(40).await;
    script.fill(gateway, 10).await;
    absent.start();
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
    let mut tenant = bed.tenant("participant", group_plan(3, 2, 1), Tolerance::default()).with_dedup();
    tenant.set_up().await;
    tenant.probe().await;
    optimize(bed, tenant.name()).await;
    let state = bed.state().expect("the nodes are running");
    let (name, store) = state.catalog().block_store_of(tenant.name()).expect("the group was optimized");
    let to = store.replica_nodes().find(|node| *node != store.owner).expect("there are 3");
    script.submit(Action::MoveGroup { group: name.clone(), to }).await;
    let former = bed.machine_of(store.owner).expect("the node exists");
    former.bays.unplug(&bed.control, bed.choose(former.bays.disks()).expect("it has disks"));
    bed.wait_until(|| former.bays.stale_handles() == 0).await;
    tenant.audit().await;
}
