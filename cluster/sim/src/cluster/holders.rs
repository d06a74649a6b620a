//! Scripted runs for the owner's side of self-healing: changes of a group's holders, and following a host.

use std::rc::Rc;
use std::time::Duration;

use ashlar_config::Bytes;
use ashlar_control::service::{LiveStorage, Scope};
use ashlar_env::timeout::within;
use ashlar_sim::Crash;
use ashlar_state::{Action, MoveCause, NodeId};

use super::admin::set_replicas;
use super::directed::{Measured, Script, run, run_adjusted};
use super::lifecycle::await_empty;
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// The value of `placement.follow_after`.
pub(super) const FOLLOW_AFTER: Duration = Duration::from_millis(1_200);

pub(super) fn node_of(machine: &Machine) -> NodeId {
    machine.state().expect("the node is up").local_node()
}

/// Returns the nodes that are not holders of the group.
pub(super) fn spares(script: &Script) -> Vec<Rc<Machine>> {
    let holders: Vec<_> = script.group().nodes().filter_map(|node| script.bed.machine_of(node)).collect();
    script.all_but(&holders)
}

fn replacement(script: &Script, from: NodeId, to: &Machine, cause: MoveCause) -> Action {
    Action::ReplaceHolder { group: script.tenant.name().clone(), from, to: node_of(to), cause }
}

pub(super) async fn await_release(script: &Script) {
    let released = script.bed.wait_until(|| script.group().draining_indexes() == 0);
    script.bed.in_time("releasing the draining holders", released).await;
}

/// Replaces `from`, and waits until it has deleted its chunks and may become a holder again.
async fn replace(script: &Script, from: &Machine, to: &Machine, cause: MoveCause) {
    let node = node_of(from);
    script.submit(replacement(script, node, to, cause)).await;
    await_release(script).await;
    await_empty(script, from).await;
    let is_cleared = || script.bed.state().is_some_and(|state| state.tombstones().of(node).next().is_none());
    script.bed.in_time("clearing the tombstone", script.bed.wait_until(is_cleared)).await;
}

async fn storage_of(machine: &Machine) -> LiveStorage {
    let live = machine.call(async |control| control.live_without_timeout(&control.state(), Scope::All).await);
    live.await.flatten().expect("the node is up").storage
}

/// Checks that `survivor` alone has all data.
async fn audit_on(script: &Script, survivor: &Rc<Machine>) {
    script.bed.await_health().await;
    let (group, replicas) = (script.tenant.name().clone(), None);
    let min_replicas = Some(1);
    script
        .submit(Action::SetGroupPolicy {
            group,
            compression: None,
            replicas,
            erasure_code: None,
            min_replicas,
            failure_domain: None,
        })
        .await;
    // Without their disks, the other nodes still vote.
    for machine in script.all_but(std::slice::from_ref(survivor)) {
        machine.bays.unplug_all(&script.bed.control);
    }
    script.bed.sleep(Duration::from_secs(3)).await;
    script.audit().await;
}

/// Replaces a replica node and the owner, and extends a replica, under load. The log must be idle afterwards.
///
/// # Errors
/// Returns the first checker failure.
pub fn moves(test: &str, seed: u64) -> Measured {
    run(test, seed, 5, Planted::default(), async |script| {
        let (bed, owner, replica, spares) =
            (&script.bed, script.owner(), script.replicas().remove(0), spares(script));
        script.fill(&owner, 100).await;
        let probes = script.probes(&[Rc::clone(&owner), Rc::clone(&spares[1])]).await;
        let changes = async {
            replace(script, &replica, &spares[0], MoveCause::Drain).await;
            replace(script, &owner, &spares[1], MoveCause::Locality).await;
            script
                .ensure("command", script.owner().id == spares[1].id, "the new node is not the owner")
                .await;
            let index = script.group().replica_index(node_of(&spares[0])).expect("it is a holder") as u8;
            let (group, node) = (script.tenant.name().clone(), node_of(&replica));
            script.submit(Action::ExtendReplica { group, index, node }).await;
        };
        let gap = probes.during(changes).await;
        bed.await_health().await;
        // The owner commits recovery metadata once more, about 10 s after it has opened the group.
        bed.sleep(Duration::from_secs(17)).await;
        let applied = || bed.state().map(|state| state.applied());
        let before = applied();
        bed.sleep(Duration::from_secs(7)).await;
        script.ensure("usage", applied() == before, "an idle cluster changes its control state").await;
        audit_on(script, &spares[1]).await;
        gap
    })
}

/// Replaces a node that is down, and crashes the owner at some point of the release. The node must delete its chunks
/// when it returns.
///
/// # Errors
/// Returns the first checker failure.
pub fn interrupted_release(test: &str, seed: u64) -> Measured {
    run(test, seed, 5, Planted::default(), async |script| {
        let (bed, owner, lost, spare) =
            (&script.bed, script.owner(), script.replicas().remove(0), spares(script).remove(0));
        script.fill(&owner, 100).await;
        let heal = replacement(script, node_of(&lost), &spare, MoveCause::Heal);
        lost.crash(Crash::Power);
        script.fill(&owner, 20).await;
        bed.sleep(Duration::from_secs(3)).await;
        script.submit(heal).await;
        let is_releasing = || {
            let is_release = |action: &Action| matches!(action, Action::ReleaseDraining { .. });
            bed.state().is_some_and(|state| state.intents().all().values().any(|it| is_release(&it.action)))
        };
        let release = async {
            while !is_releasing() {
                bed.sleep(Duration::from_millis(1)).await;
            }
        };
        bed.in_time("the rebuild", release).await;
        bed.sleep_below(Duration::from_millis(20)).await;
        owner.crash(Crash::Power);
        await_release(script).await;
        owner.start();
        lost.start();
        await_empty(script, &lost).await;
        audit_on(script, &spare).await;
        Duration::ZERO
    })
}

/// Moves the only replica of a group within a small bandwidth budget. The group must count as moving, and not as
/// degraded.
///
/// # Errors
/// Returns the first checker failure.
pub fn throttled_move(test: &str, seed: u64) -> Measured {
    const BYTES_PER_SECOND: u64 = 512 << 10;
    let throttle = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        group.is_thin = true;
        nodes.iter_mut().for_each(|node| node.repair.bandwidth = Some(Bytes::new(BYTES_PER_SECOND)));
    };
    run_adjusted(test, seed, 3, Planted::default(), throttle, async |script| {
        let (bed, id) = (&script.bed, script.group().id);
        script.submit(set_replicas(script.tenant.name(), 1, 1)).await;
        let (from, to) = (script.owner(), spares(script).remove(0));
        let filler = script.filler(3 << 20).await;
        await_empty(script, &to).await;
        script.submit(replacement(script, node_of(&from), &to, MoveCause::Balance)).await;
        let (began, mut has_progress) = (bed.now(), false);
        let watch = async {
            while script.group().draining_indexes() != 0 {
                let storage = storage_of(&to).await;
                script.ensure("health", !storage.degraded.contains_key(&id), "a move is degraded").await;
                has_progress |= storage.moving.contains_key(&id)
                    && storage.rebuilds.get(&id).is_some_and(|it| it.done_bytes > 0 && it.left_bytes() > 0);
                bed.sleep(Duration::from_millis(200)).await;
            }
        };
        bed.in_time("the move", watch).await;
        let (took, bytes) = (bed.now().since(began), storage_of(&to).await.rebuilt_bytes);
        let is_paced = bytes > 3 * BYTES_PER_SECOND && bytes <= BYTES_PER_SECOND * (took.as_secs() + 1);
        let message = format!("{bytes} bytes in {took:?}; progress: {has_progress}");
        script.ensure("budget", is_paced && has_progress, message).await;
        await_empty(script, &from).await;
        filler.verify().await;
        script.audit().await;
        Duration::ZERO
    })
}

/// Has a host with one path use `gateway` until the group is there, or for `time`. Returns the time of the move.
async fn use_gateway(script: &Script, gateway: &Rc<Machine>, time: Duration) -> Option<Duration> {
    let (bed, probes) = (&script.bed, script.probes(std::slice::from_ref(gateway)).await);
    let (began, mut moved) = (bed.now(), None);
    let arrived = async {
        bed.wait_until(|| script.owner().id == gateway.id).await;
        moved = Some(bed.now().since(began));
    };
    probes.during(async { _ = within(&bed.env, time, arrived).await }).await;
    moved
}

/// Lets a host migrate to a replica node or, for odd seeds, to a spare node. The group must follow it, but not follow
/// two hosts that take turns, nor leave at once where an operator has put it. Measures the time to follow.
///
/// # Errors
/// Returns the first checker failure.
pub fn locality(test: &str, seed: u64) -> Measured {
    let follow_soon = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes.iter_mut().for_each(|node| node.placement.follow_after = FOLLOW_AFTER);
    };
    run_adjusted(test, seed, 4, Planted::default(), follow_soon, async move |script| {
        let host =
            if seed.is_multiple_of(2) { script.replicas().remove(1) } else { spares(script).remove(0) };
        let took = use_gateway(script, &host, 20 * FOLLOW_AFTER).await;
        script
            .ensure("locality", took.is_some_and(|it| it > FOLLOW_AFTER / 2), format!("followed: {took:?}"))
            .await;
        await_release(script).await;
        let other = script.replicas().remove(0);
        for _ in 0..2 {
            let moved = use_gateway(script, &other, 2 * FOLLOW_AFTER).await;
            script.ensure("locality", moved.is_none(), "the group flaps").await;
            script.fill(&host, 20).await;
        }
        script.move_to(&other).await;
        let moved = use_gateway(script, &host, 20 * FOLLOW_AFTER).await;
        let is_patient = moved.is_some_and(|it| it > 8 * FOLLOW_AFTER);
        script.ensure("locality", is_patient, format!("an operator's move was undone: {moved:?}")).await;
        script.audit().await;
        took.unwrap_or_default()
    })
}
