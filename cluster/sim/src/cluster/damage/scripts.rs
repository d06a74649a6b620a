//! Scripted runs in which damage coincides with one other event.

use std::time::Duration;

use ashlar_control::service::{ControlHandle, Scope};
use ashlar_engine::chunks::Seal;
use ashlar_engine::format::store::{Content, HEADER_BYTES, SlotHeader};
use ashlar_engine::ids::{LaneKey, SegmentKind};
use ashlar_env::disk::Durability;
use ashlar_env::{Disk, Env};
use ashlar_sim::{Crash, Damage, Failure, Report};
use ashlar_state::{ErasureCode, Group, State};
use futures_lite::future::zip;

use super::survey::{SECTOR_BYTES, Stored};
use super::{Fault, SCRUB_INTERVAL, await_repair, inject, repair_all, review};
use crate::cluster::admin::set_replicas;
use crate::cluster::directed::{Script, run_adjusted};
use crate::cluster::healing::admin::remove;
use crate::cluster::healing::checks;
use crate::cluster::healing::filler::PIECE_BYTES;
use crate::cluster::healing::scripts::destroy;
use crate::cluster::stores::await_vacated;
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::disks::DiskEvent;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// Runs `script` on 4 nodes, with a group of `replicas` that has had its first scrub.
fn run(
    test: &str,
    seed: u64,
    planted: Planted,
    replicas: u8,
    script: impl AsyncFnOnce(&mut Script) + 'static,
) -> Result<Report, Failure> {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (group.replicas, group.min_replicas, group.lanes, group.is_thin) = (replicas, replicas - 1, 1, true);
        for node in nodes {
            node.repair.grace = Duration::from_secs(if replicas > 2 { 2 } else { 600 });
        }
    };
    let measured = run_adjusted(test, seed, 4, planted, adjust, async move |it| {
        it.fill(&it.owner(), 1).await;
        it.bed.in_time("the first scrub", it.await_scrub()).await;
        script(it).await;
        await_repair(&it.bed).await;
        it.audit().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

impl Script {
    async fn await_scrub(&self) {
        let has_passed = async |control: ControlHandle| {
            let live = control.live(&control.state(), Scope::All).await;
            live.storage.scrubs.values().any(|scrub| scrub.last_pass_age_ms.is_some())
        };
        while self.owner().call(has_passed).await != Some(true) {
            self.bed.sleep(SCRUB_INTERVAL).await;
        }
    }

    /// Injects `fault` into every sealed chunk of the log on `machine`.
    async fn damage_log(&self, machine: &Machine, fault: Fault) {
        let is_target = |_: &Group, it: &Stored| {
            it.node == machine.name && it.id.kind == SegmentKind::Log && it.seal.is_some()
        };
        let count = std::iter::from_fn(|| inject(&self.bed, fault, &is_target)).count();
        self.ensure("script", count > 0, "there is no chunk to damage").await;
    }
}

/// Loses one of 3 replicas while the owner's, which a rebuild reads first, has bit rot.
///
/// # Errors
/// Returns the first checker failure.
pub fn corrupt_source(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    run(test, seed, planted, 3, async |script| {
        let (filler, lost) = (script.filler(1 << 20).await, script.replicas().remove(0));
        script.damage_log(&script.owner(), Fault::BitRot).await;
        destroy(&lost);
        checks::await_repair(&script.bed).await;
        review(&script.bed);
        filler.verify().await;
        script.bed.in_time("removing the lost node", remove(&script.bed, &lost, false)).await;
    })
}

/// Loses writes in one of 2 replicas, and takes the other down. Reads must wait for it instead of failing. Once they
/// have repaired the damage, the cluster must no longer report it.
///
/// # Errors
/// Returns the first checker failure.
pub fn unreachable_intact_replica(test: &str, seed: u64) -> Result<Report, Failure> {
    run(test, seed, Planted::default(), 2, async |script| {
        let (bed, intact, damaged) = (&script.bed, script.owner(), script.replicas().remove(0));
        let (filler, lane) = (script.filler(2 << 20).await, LaneKey(script.group().id.0));
        // A scrub ends with a checkpoint, so the takeover will not replay the damaged segments.
        intact.scrub(lane).await;
        script.damage_log(&damaged, Fault::LostWrite).await;
        // Hosts would not encounter the loss of any record but a piece of the filler.
        for entry in
            bed.damage.entries.borrow_mut().extract_if(.., |it| it.bytes.end - it.bytes.start < PIECE_BYTES)
        {
            bed.control.remove_damage(entry.chunk.disk, entry.on_disk());
        }
        script.volume.tolerance.set(Tolerance { path_errors: true, ..Tolerance::default() });
        let disruption = bed.disrupt();
        intact.crash(Crash::Power);
        script.fill(&damaged, 1).await;
        bed.in_time("the new owner's scrub", script.await_scrub()).await;
        let restart = async {
            bed.sleep(Duration::from_secs(2)).await;
            intact.start();
            drop(disruption);
        };
        zip(filler.verify(), restart).await;
        filler.verify().await;
        bed.await_health().await;
    })
}

/// Restarts all nodes after only a damaged replica of a map segment has been extended and sealed. Recovery must keep
/// the shorter ones, which are intact.
///
/// # Errors
/// Returns the first checker failure.
pub fn corrupt_longest_replica(test: &str, seed: u64) -> Result<Report, Failure> {
    run(test, seed, Planted::default(), 3, async |script| {
        let (bed, owner) = (&script.bed, script.owner());
        let is_target = |_: &Group, it: &Stored| {
            it.node == owner.name && it.id.kind == SegmentKind::Map && it.seal.is_none()
        };
        let chunk = inject(bed, Fault::BadSector, &is_target).expect("the scrub has left a map segment open");
        bed.machines.iter().for_each(|machine| machine.crash(Crash::Power));
        seal_beyond_end(script, &chunk).await;
        bed.machines.iter().for_each(|machine| machine.start());
        bed.await_health().await;
    })
}

/// Damages the open log chunk of one of 2 replicas, and makes the other stale. The rebuild needs both, even
/// if the group `is_reopened` first.
///
/// # Errors
/// Returns the first checker failure.
pub fn stale_intact_replica(test: &str, seed: u64, is_reopened: bool) -> Result<Report, Failure> {
    run(test, seed, Planted::default(), 2, async move |script| {
        let bed = &script.bed;
        // Without a leader, the owner could lose its lease.
        let leader = bed.leader().await.expect("a healthy cluster has a leader");
        if script.replicas()[0].id == leader.id {
            script.move_to(&leader).await;
            bed.await_health().await;
            bed.in_time("the new owner's scrub", script.await_scrub()).await;
        }
        let (owner, stale) = (script.owner(), script.replicas().remove(0));
        let is_target = |_: &Group, it: &Stored| {
            it.node == owner.name && it.id.kind == SegmentKind::Log && it.seal.is_none()
        };
        script.fill(&owner, 4).await;
        inject(bed, Fault::BitRot, &is_target).expect("the writes have left a log segment open");
        let disruption = bed.disrupt();
        stale.crash(Crash::Power);
        script.fill(&owner, 1).await;
        if is_reopened {
            // A scrub ends with a checkpoint, so the takeover will not replay the damaged segment.
            owner.scrub(LaneKey(script.group().id.0)).await;
            owner.crash(Crash::Power);
            stale.start();
            let ready = async {
                while !stale.is_ready() {
                    bed.sleep(Duration::from_millis(100)).await;
                }
            };
            bed.in_time("starting the stale node", ready).await;
            owner.start();
        } else {
            stale.start();
        }
        drop(disruption);
        bed.await_health().await;
    })
}

/// Lowers the replica count to 1 while the replica that remains has bit rot.
///
/// # Errors
/// Returns the first checker failure.
pub fn corrupt_remaining_replica(test: &str, seed: u64) -> Result<Report, Failure> {
    run(test, seed, Planted::default(), 2, async |script| {
        let owner = script.owner();
        let filler = script.filler(1 << 20).await;
        script.damage_log(&owner, Fault::BitRot).await;
        script.submit(set_replicas(script.tenant.name(), 1, 1)).await;
        await_vacated(script).await;
        script.bed.await_health().await;
        review(&script.bed);
        let is_repaired = script.bed.damage.entries.borrow().is_empty();
        script.ensure("repair", is_repaired, "the only replica is damaged").await;
        filler.verify().await;
    })
}

/// Destroys both copies of the slot headers of the log, and restarts all nodes after a scrub. If `is_lowered`, only
/// the owner's replica is damaged, and the count is lowered to 1 instead of the scrub.
///
/// # Errors
/// Returns the first checker failure.
pub fn destroyed_headers(test: &str, seed: u64, is_lowered: bool) -> Result<Report, Failure> {
    run(test, seed, Planted::default(), 2, async move |script| {
        let owner = script.owner();
        let (bed, filler) = (&script.bed, script.filler(1 << 20).await);
        let mut chunks: Vec<_> = review(bed).into_values().flatten().collect();
        chunks.retain(|it| {
            it.id.kind == SegmentKind::Log && it.seal.is_some() && (!is_lowered || it.node == owner.name)
        });
        script.ensure("script", !chunks.is_empty(), "there is no chunk to damage").await;
        for chunk in chunks {
            for copy in [chunk.slot, chunk.slot + SECTOR_BYTES] {
                bed.control.damage(chunk.disk, copy, Damage::BitRot).expect("the header is durable");
            }
        }
        if is_lowered {
            script.submit(set_replicas(script.tenant.name(), 1, 1)).await;
            await_vacated(script).await;
        } else {
            owner.scrub(LaneKey(script.group().id.0)).await;
        }
        script.volume.tolerance.set(Tolerance { path_errors: true, ..Tolerance::default() });
        let _disruption = bed.disrupt();
        bed.machines.iter().for_each(|machine| machine.crash(Crash::Power));
        bed.machines.iter().for_each(|machine| machine.start());
        bed.await_health().await;
        filler.verify().await;
    })
}

/// Drains a device with bad sectors, first on another node than the owner and then on the owner.
///
/// # Errors
/// Returns the first checker failure.
pub fn unreadable_drain_source(test: &str, seed: u64) -> Result<Report, Failure> {
    run(test, seed, Planted::default(), 2, async |script| {
        let admins = [script.replicas().remove(0), script.owner()].map(|it| script.take_disks(&it));
        let filler = script.filler(1 << 20).await;
        for mut admin in admins {
            script.damage_log(admin.machine(), Fault::BadSector).await;
            script.bed.in_time("replacing the disk", admin.run_event(Some(DiskEvent::Replacement))).await;
            await_repair(&script.bed).await;
        }
        filler.verify().await;
    })
}

/// Leaves two shards of each 2+2 stripe intact: another has bit rot, and the node of the fourth is down. One of the two is on
/// a node whose cut stays unchecked, because a device is missing. Reads and repairs must use that shard.
///
/// # Errors
/// Returns the first checker failure.
pub fn shard_on_unseen_node(test: &str, seed: u64) -> Result<Report, Failure> {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        group.erasure_code = Some(ErasureCode::parse("2+2").expect("a valid code"));
        (group.lanes, group.is_thin) = (1, true);
        for node in nodes {
            (node.devices, node.lanes.checkpoint_bytes) = (1, 512 << 10);
            (node.repair.grace, node.placement.rebalance) = (Duration::from_secs(600), false);
        }
    };
    let measured = run_adjusted(test, seed, 4, Planted::default(), adjust, async move |script| {
        let (owner, replicas) = (script.owner(), script.replicas());
        let (unseen, stale, node) = (&replicas[0], &replicas[1], script.id_of(&replicas[0]));
        let down = script.all_but(&[owner.clone(), unseen.clone(), stale.clone()]).remove(0);
        let (mut disks, with_shards) = (script.take_disks(unseen), unseen.bays.disks());
        let (bed, filler) = (&script.bed, script.filler(3 << 20).await);
        bed.in_time("encoding", bed.wait_until(|| script.group().usage.shard_bytes > 0)).await;
        checks::await_repair(bed).await;
        disks.add_device().await;
        let added =
            unseen.bays.disks().into_iter().find(|it| !with_shards.contains(it)).expect("it was added");

        script.volume.tolerance.set(Tolerance { path_errors: true, ..Tolerance::default() });
        let disruption = bed.disrupt();
        stale.crash(Crash::Power);
        script.fill(&owner, 4).await;
        owner.crash(Crash::Power);
        unseen.crash(Crash::Power);
        let path = unseen.bays.unplug(&bed.control, added);
        owner.start();
        stale.start();
        let has_cut = |state: &State| !state.groups_with_unchecked_cuts(node).is_empty();
        let is_unseen = || owner.state().is_some_and(|state| has_cut(&state));
        bed.in_time("the recovery from one replica", bed.wait_until(is_unseen)).await;
        unseen.start();
        bed.in_time("writing", script.fill(&owner, 4)).await;

        down.crash(Crash::Power);
        let is_target = |_: &Group, it: &Stored| it.node == stale.name && it.id.kind == SegmentKind::Shard;
        let count = std::iter::from_fn(|| inject(bed, Fault::BitRot, &is_target)).count();
        script.ensure("script", count > 0, "there is no shard to damage").await;
        filler.verify().await;
        drop(bed.in_time("repairing the shards", repair_all(bed)).await);
        script.ensure("script", is_unseen(), "the cut has ended before the repair").await;

        down.start();
        unseen.bays.plug(&path, added);
        drop(disruption);
        checks::await_repair(bed).await;
        filler.verify().await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// Seals the open `chunk` of a node that is down, as if it had received one more sector.
async fn seal_beyond_end(script: &Script, chunk: &Stored) {
    let (env, mut sector) = (&script.bed.env, chunk.sector(chunk.slot));
    let bytes = sector.first_chunk::<HEADER_BYTES>().expect("a header fits in a sector");
    let header = SlotHeader::decode(bytes).expect("the survey has decoded it");
    let Content::Open(label) = header.content else { panic!("{chunk:?} is not open") };
    let seal = Seal { length: (chunk.length + SECTOR_BYTES) as u32 };
    let sealed = SlotHeader { content: Content::Sealed(label, seal), ..header };
    sector[..HEADER_BYTES].copy_from_slice(&sealed.encode());
    let mut copies = env.buffers().alloc(2 * sector.len()).await;
    copies.copy_from_slice(&sector.repeat(2));
    let written = env.open_disk(chunk.disk).write(chunk.slot, copies.freeze(), Durability::Fua).await;
    written.expect("the disk has no write errors");
}
