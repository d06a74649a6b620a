//! Checks that every group has its full redundancy at the moment at which `ashlar status --watch` succeeds.
//!
//! The disks are the judge, not a node. They also hold obsolete chunks, whose replicas nobody restores, so counting the
//! replicas of each segment would raise false alarms. Instead, no chunk that is on the disks some time later may belong
//! to a segment that was sealed at that moment, and that lacked this replica or shard.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{StatusView, codes};
use ashlar_config::Bytes;
use ashlar_engine::ids::SegmentKind;
use ashlar_env::Clock;
use ashlar_sim::Crash;
use ashlar_state::{Action, GroupId, NodeRole, State, StoreRole, store_mask};

use super::scripts::destroy;
use crate::cluster::damage::survey::{Stored, Survey, survey};
use crate::cluster::directed::{Measured, run_adjusted};
use crate::cluster::testbed::{SERVICE_TIMEOUT, Testbed};
use crate::host::Tolerance;
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// Much shorter than the interval of the command, so that a brief false report is seen.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// The time within which an outstanding rebuild writes its next chunk.
const REBUILD_DELAY: Duration = Duration::from_secs(4);

/// The condition on which a watch ends.
pub type IsDone = fn(&StatusView) -> bool;

/// Polls random nodes until the status of one satisfies `is_done`.
async fn watch(bed: &Testbed, is_done: IsDone) {
    let deadline = bed.now().plus(2 * SERVICE_TIMEOUT);
    loop {
        let status = match bed.any_ready() {
            Some(machine) => machine.status().await,
            None => None,
        };
        if status.as_ref().is_some_and(is_done) {
            return;
        }
        if bed.now() > deadline {
            let status = status.map(|it| (it.has_full_redundancy, it.rebuild, it.findings));
            let groups = bed.state().map(|state| {
                let groups = state.catalog().groups().values();
                groups
                    .map(|it| format!("{:?}, stale: {}", it.usage, state.lanes().stale_replicas(it)))
                    .collect::<Vec<_>>()
            });
            return bed.fail("liveness", format!("the watch does not end: {status:?}; {groups:?}")).await;
        }
        bed.sleep(POLL_INTERVAL).await;
    }
}

/// Watches the status, and fails the run if a replica or shard was missing when the watch ended.
pub(in crate::cluster) async fn check_watch(bed: &Testbed, is_done: IsDone) {
    watch(bed, is_done).await;
    let (at_end, state) = (survey(bed), bed.state().expect("the nodes are running"));
    bed.sleep(REBUILD_DELAY).await;
    if let Some(chunk) = survey(bed).values().flatten().find(|chunk| was_missing(&state, &at_end, chunk)) {
        let message =
            format!("{chunk:?} was rebuilt after the watch had ended with {:?}", at_end[&chunk.key()]);
        bed.fail::<()>("watch", message).await;
    }
}

/// Returns true if the segment of `chunk` was sealed in `earlier`, but lacked it. A replica that has only moved to
/// another store was not lacking. `state` is as old as `earlier`.
fn was_missing(state: &State, earlier: &Survey, chunk: &Stored) -> bool {
    let Some(chunks) = earlier.get(&chunk.key()) else { return false };
    let is_shard = chunk.id.kind == SegmentKind::Shard;
    let was_sealed = chunks.iter().any(|it| it.seal.is_some() && (is_shard || it.seal == chunk.seal));
    // Only the log makes its data durable on all replicas before it seals any.
    let is_whole = |it: &Stored| chunk.id.kind != SegmentKind::Log || it.length >= chunk.length;
    let had_all_replicas =
        state.catalog().group_of_lane(GroupId(chunk.id.lane.key.0)).is_some_and(|(_, group)| {
            let whole = store_mask(chunks.iter().filter(|it| is_whole(it)).map(|it| it.id.store_number));
            let replicas = whole & group.layout.mask_of(|store| store.role != StoreRole::Spare);
            !is_shard && replicas.count_ones() >= group.policy.replicas.into()
        });
    chunk.length > 0
        && was_sealed
        && !had_all_replicas
        && !chunks.iter().any(|it| it.position() == chunk.position() && is_whole(it))
}

/// Takes each replica node in turn through a maintenance during which it misses writes. When the last watch ends,
/// destroys both other replicas, and reads all data from the node that has just returned.
///
/// # Errors
/// Returns the first checker failure.
pub fn rolling_maintenance(test: &str, seed: u64, is_done: IsDone) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        group.is_thin = true;
        nodes.iter_mut().for_each(|node| node.repair.bandwidth = Some(Bytes::from_kib(512)));
        nodes[3..].iter_mut().for_each(|node| node.roles = &[NodeRole::Control, NodeRole::Gateway]);
    };
    run_adjusted(test, seed, 5, Planted::default(), adjust, async move |script| {
        let bed = &script.bed;
        let _disruption = bed.disrupt();
        script.volume.tolerance.set(Tolerance { path_errors: true, ..Default::default() });
        let mut filler = script.filler(256 << 10).await;
        let mut maintain = async |machine: &Rc<Machine>| {
            let node = script.id_of(machine);
            script
                .submit(Action::SetMaintenance { node, until_ms: Some(bed.env.wall_ms() + 3_600_000) })
                .await;
            bed.in_time("the handover", bed.wait_until(|| script.owner().id != machine.id)).await;
            machine.crash(Crash::Process);
            bed.in_time("writing", filler.append(1 << 20, Duration::ZERO)).await;
            machine.start();
            bed.in_time("the restart", bed.wait_until(|| machine.is_ready())).await;
            script.submit(Action::SetMaintenance { node, until_ms: None }).await;
        };
        maintain(&bed.machines[0]).await;
        check_watch(bed, is_done).await;

        maintain(&bed.machines[1]).await;
        let remedy = bed.await_remedy(&bed.machines[3], &codes::data::GROUP_REBUILDING, 1).await;
        bed.follow(&bed.machines[3], remedy, &[]).await;
        watch(bed, is_done).await;

        maintain(&bed.machines[2]).await;
        watch(bed, is_done).await;
        bed.machines[..2].iter().for_each(|machine| destroy(machine));
        let survivor = &bed.machines[2];
        bed.await_finding(survivor, &codes::cluster::NEEDED_NODE_DOWN).await;
        let is_alone =
            || bed.state().is_some_and(|it| it.membership().live_stores(&script.group()).count_ones() == 1);
        bed.in_time("the takeover", bed.wait_until(|| is_alone() && script.owner().id == survivor.id)).await;
        let remedy =
            bed.why(script.tenant.name()).await_remedy(survivor, &codes::data::TOO_FEW_REPLICAS, 1).await;
        bed.follow(survivor, remedy, &[]).await;
        filler.verify().await;
        Duration::ZERO
    })
}
