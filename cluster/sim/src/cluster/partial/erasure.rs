//! Erasure-coded groups with nodes down.

use std::time::Duration;

use ashlar_sim::{Failure, Report};
use ashlar_state::ErasureCode;

use crate::cluster::directed::run_adjusted;
use crate::cluster::healing::scripts::destroy;
use crate::nodes::Planted;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// Longer than a replica may lag, and shorter than a lease.
const HICCUP: Duration = Duration::from_millis(600);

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
        let (bed, ballast) = (&script.bed, script.ballast(3 << 20).await);
        bed.in_time("encoding", bed.wait_until(|| script.group().usage.shard_bytes > 0)).await;
        let (owner, paused) = (script.owner(), bed.choose(script.replicas()).expect("it has replicas"));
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
        ballast.verify().await;
        script.audit().await;
        script.fill(&paused, 10).await;
        Duration::ZERO
    });
    measured.map(|(report, _)| report)
}
