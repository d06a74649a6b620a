//! Erasure-coded groups with nodes down.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::codes;
use ashlar_sim::{Crash, DiskGeometry, Failure, Report};
use ashlar_state::ErasureCode;

use crate::cluster::directed::{Measured, run_adjusted};
use crate::cluster::healing::checks::{await_exact_chunks, await_repair};
use crate::cluster::healing::scripts::destroy;
use crate::cluster::stores::{add_copyset, has_replica};
use crate::nodes::Planted;
use crate::nodes::plan::{GroupPlan, Membership, NodePlan, SLOT_BYTES};

/// Longer than a replica may lag, and shorter than a lease.
const HICCUP: Duration = Duration::from_millis(600);

/// The number of slots of a device that a test fills, and the data of one shard index, which fills it to about 2/3.
const SMALL_SLOTS: u64 = 64;
const SHARD_BYTES: u64 = 6 << 20;

fn code(text: &str) -> ErasureCode {
    ErasureCode::parse(text).expect("a valid code")
}

/// Pauses a replica node of a k+1 group during a write, and destroys the owner before that node has caught up. With an
/// even seed, the cluster has only k+1 nodes.
///
/// # Errors
/// Returns the first checker failure.
pub fn loss_after_a_pause(test: &str, seed: u64) -> Result<Report, Failure> {
    let (code, nodes) = if seed.is_multiple_of(2) { (code("2+1"), 3) } else { (code("3+1"), 5) };
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (group.erasure_code, group.is_thin) = (Some(code), true);
        nodes.iter_mut().for_each(|node| node.lanes.checkpoint_bytes = 512 << 10);
    };
    let measured = run_adjusted(test, seed, nodes, Planted::default(), adjust, async |script| {
        let (bed, filler) = (&script.bed, script.filler(3 << 20).await);
        bed.in_time("encoding", bed.wait_until(|| script.group().usage.shard_bytes > 0)).await;
        // Excluding a replica takes a commit.
        let leader = bed.leader().await.expect("a healthy cluster has a leader");
        let paused = bed.choose(script.replicas().into_iter().filter(|it| it.id != leader.id));
        let (owner, paused) = (script.owner(), paused.expect("the group has two other replicas"));
        let (host, lba) = (script.host().await, script.volume.extents()[0].start);
        let (link, began) = (script.link(&host, &owner).await, bed.now());
        bed.pause(&paused, HICCUP);
        script.write(&link, lba).await;
        script
            .ensure("liveness", bed.now().since(began) < HICCUP, "the write has waited for the pause")
            .await;
        drop(link);
        destroy(&owner);
        bed.in_time("the takeover", bed.wait_until(|| script.owner().id != owner.id)).await;
        filler.verify().await;
        script.audit().await;
        script.fill(&paused, 10).await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}

/// The nodes that are down while a group is overwritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Any one of the 3 nodes of a 2+1 group. It returns.
    OneReturns,
    /// Any one of the 3 nodes of a 2+1 group. A new node takes its place.
    OneIsReplaced,
    /// One replica node and one other of the 5 nodes of a 3+2 group. They return.
    TwoReturn,
    /// Like [`Self::TwoReturn`], but the group has just got a copyset with the second of those nodes.
    TwoReturnWithCopyset,
}

/// Overwrites more of a group than fits as replicas while m nodes are down, and then follows the advice of the
/// finding. Measures the slowest write after the loss has been noticed.
///
/// # Errors
/// Returns the first checker failure.
pub fn overwrites(test: &str, seed: u64, outage: Outage) -> Measured {
    let code = code(match outage {
        Outage::OneReturns | Outage::OneIsReplaced => "2+1",
        Outage::TwoReturn | Outage::TwoReturnWithCopyset => "3+2",
    });
    let (width, data_bytes) = (usize::from(code.shards()), SHARD_BYTES * u64::from(code.data()));
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (group.erasure_code, group.is_thin, group.lanes) = (Some(code), true, 1);
        nodes[width].membership = Membership::Spare;
        for node in nodes {
            node.disk = DiskGeometry { size_bytes: SMALL_SLOTS * u64::from(SLOT_BYTES), ..node.disk };
            node.repair.grace = Duration::from_secs(10);
            let lanes = &mut node.lanes;
            (lanes.checkpoint_bytes, lanes.free_share_min, lanes.encode_live_percent_min) = (1 << 20, 8, 25);
        }
    };
    run_adjusted(test, seed, width + 1, Planted::default(), adjust, async move |script| {
        let (bed, mut filler) = (&script.bed, script.filler(data_bytes).await);
        bed.sleep(Duration::from_secs(3)).await;
        let shard_nodes: Vec<_> =
            script.group().shard_layout.nodes().filter_map(|it| bed.machine_of(it)).collect();
        let mut down = vec![Rc::clone(&shard_nodes[(seed % 3) as usize])];
        down.extend(shard_nodes.get(3).cloned());
        if outage == Outage::TwoReturnWithCopyset {
            let (group, node) = (script.group(), script.id_of(&down[1]));
            // The planner may have chosen the same node for a full replica.
            if !has_replica(&group, node) {
                let survivor = group.replica_nodes().nth(((seed + 1) % 3) as usize).expect("there are 3");
                add_copyset(script, survivor, node).await;
            }
        }
        down.iter().for_each(|machine| machine.crash(Crash::Power));
        bed.sleep(Duration::from_secs(3)).await;

        filler.overwrite(512 << 10).await;
        let observer = bed.any_ready().expect("a node is up");
        let early = observer.status().await.expect("the node stays up").findings;
        let is_premature = early.iter().any(|it| it.is(&codes::data::STRIPES_UNDERSIZED));
        script.ensure("status", !is_premature, format!("replicas would fit: {early:?}")).await;
        let slowest = filler.overwrite(data_bytes).await;
        let remedy = bed.await_remedy(observer, &codes::data::STRIPES_UNDERSIZED, 1).await;
        filler.verify().await;

        if outage == Outage::OneIsReplaced {
            destroy(&down[0]);
            let (issuer, spare) = (bed.any_ready().expect("two nodes are up"), &bed.machines[width]);
            spare.join(issuer.create_join_token().await.expect("the cluster has a quorum"));
            bed.in_time("joining", bed.wait_until(|| spare.is_ready())).await;
            spare.set_member(true);
            bed.disk_admin(spare).add_initial_devices().await;
        } else {
            down.iter().for_each(|machine| machine.start());
        }
        filler.overwrite(1 << 20).await;
        await_repair(bed).await;
        await_exact_chunks(bed).await;
        bed.follow(observer, remedy, &[]).await;
        filler.verify().await;
        slowest
    })
}
