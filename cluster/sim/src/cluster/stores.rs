//! Scripted runs for the owner's side of self-healing: changes of a group's stores, and following a host.

use std::rc::Rc;
use std::time::Duration;

use ashlar_config::Bytes;
use ashlar_control::service::{LiveStorage, Scope};
use ashlar_env::timeout::within;
use ashlar_sim::Crash;
use ashlar_state::{Action, Group, MoveCause, NodeId, StoreRole};

use super::admin::set_replicas;
use super::directed::{Measured, Script, Victim, run, run_adjusted};
use super::healing::checks::await_exact_chunks;
use super::lifecycle::await_empty;
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// The value of `placement.follow_after`.
pub(super) const FOLLOW_AFTER: Duration = Duration::from_millis(1_200);

pub(super) fn node_of(machine: &Machine) -> NodeId {
    machine.state().expect("the node is up").local_node()
}

/// Returns true if `node` has a store of `group` that is not a spare.
pub(super) fn has_replica(group: &Group, node: NodeId) -> bool {
    group.layout.stores.iter().any(|store| store.is_on(node) && store.role != StoreRole::Spare)
}

/// Returns the nodes that store nothing of the group.
pub(super) fn spares(script: &Script) -> Vec<Rc<Machine>> {
    let used: Vec<_> = script.group().nodes().filter_map(|node| script.bed.machine_of(node)).collect();
    script.all_but(&used)
}

/// Adds a copyset that differs from the first one in having `node` in place of `instead_of`.
pub(super) async fn add_copyset(script: &Script, instead_of: NodeId, node: NodeId) {
    let nodes = script.group().replica_nodes().map(|it| if it == instead_of { node } else { it }).collect();
    script
        .submit(Action::AddCopyset {
            kind: ashlar_state::StoreKind::Replicas,
            group: script.tenant.name().clone(),
            nodes,
        })
        .await;
}

fn replacement(script: &Script, from: NodeId, to: &Machine, cause: MoveCause) -> Action {
    Action::ReplaceStore {
        kind: ashlar_state::StoreKind::Replicas,
        group: script.tenant.name().clone(),
        from,
        skip: 0,
        to: node_of(to),
        cause,
    }
}

/// Waits until the stores that are leaving have been removed from the group.
pub(super) async fn await_vacated(script: &Script) {
    let vacated = script.bed.wait_until(|| !script.group().layout.is_moving());
    script.bed.in_time("vacating the leaving stores", vacated).await;
}

/// Waits until `machine` has lost its leaving store, has deleted its chunks, and may get a store again.
pub(super) async fn await_departure(script: &Script, machine: &Machine) {
    let node = node_of(machine);
    await_vacated(script).await;
    await_empty(script, machine).await;
    let is_cleared = || script.bed.state().is_some_and(|state| state.tombstones().of(node).next().is_none());
    script.bed.in_time("clearing the tombstone", script.bed.wait_until(is_cleared)).await;
}

async fn replace(script: &Script, from: &Machine, to: &Machine, cause: MoveCause) {
    script.submit(replacement(script, node_of(from), to, cause)).await;
    await_departure(script, from).await;
}

pub(super) async fn storage_of(machine: &Machine) -> LiveStorage {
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

/// Replaces a replica node and the owner, and adds a copyset, under load. The log must be idle afterwards.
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
            add_copyset(script, node_of(&spares[0]), node_of(&replica)).await;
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

/// Drains a replica node that is not the owner under load or, if `is_lost`, cuts its power until it has been replaced.
/// The data must move and the node must become empty, while the group and its lanes stay open.
///
/// # Errors
/// Returns the first checker failure.
pub fn move_within_an_epoch(test: &str, seed: u64, is_lost: bool) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        group.is_thin = true;
        for node in nodes {
            (node.repair.grace, node.placement.rebalance) = (Duration::from_secs(2), false);
        }
    };
    run_adjusted(test, seed, 4, Planted::default(), adjust, async move |script| {
        let (bed, old) = (&script.bed, script.arrange(Victim::Replica).await);
        let (owner, new, node) = (script.owner(), spares(script).remove(0), node_of(&old));
        let filler = script.filler(2 << 20).await;
        script.fill(&owner, 100).await;
        let epochs = || {
            let (state, group) = (bed.state().expect("the owner is up"), script.group());
            let writers: Vec<_> = group.lanes().map(|lane| state.lanes().writer(lane, 0).epoch).collect();
            (group.epoch, writers)
        };
        let (before, probes) = (epochs(), script.probes(&[Rc::clone(&owner), Rc::clone(&new)]).await);
        let moved = async {
            match is_lost {
                true => old.crash(Crash::Power),
                false => script.submit(Action::DrainNode { node, draining: true }).await,
            }
            bed.in_time("the move", bed.wait_until(|| !script.group().is_stored_on(node))).await;
            if is_lost {
                old.start();
            }
            await_empty(script, &old).await;
            if !is_lost {
                script.submit(Action::DrainNode { node, draining: false }).await;
            }
            bed.await_health().await;
        };
        let gap = probes.during(moved).await;
        let has_moved = script.group().is_replica_node(node_of(&new));
        script.ensure("healing", has_moved, format!("{:?}", script.group().layout)).await;
        await_exact_chunks(bed).await;
        let after = epochs();
        script.ensure("epochs", after == before, format!("the epochs {before:?} became {after:?}")).await;
        audit_on(script, &new).await;
        filler.verify().await;
        gap
    })
}

/// Writes several times `placement.spread_size` to a group on 6 nodes, and then destroys one of them. Every node must get a
/// part of the group, and several nodes must receive what the lost one had, while the group stays open.
///
/// # Errors
/// Returns the first checker failure.
pub fn wide_group(test: &str, seed: u64) -> Measured {
    const SPREAD_BYTES: u64 = 2 << 20;
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        group.is_thin = true;
        for node in nodes {
            (node.repair.grace, node.placement.rebalance) = (Duration::from_secs(2), false);
            node.placement.spread_size = Bytes::new(SPREAD_BYTES);
        }
    };
    run_adjusted(test, seed, 6, Planted::default(), adjust, async move |script| {
        let (bed, owner, epoch) = (&script.bed, script.owner(), script.group().epoch);
        let filler = script.filler(6 * SPREAD_BYTES).await;
        let others: Vec<_> = script.all_but(std::slice::from_ref(&owner));
        let bytes_on = |machine: &Rc<Machine>| {
            let (state, node) = (bed.state().expect("the owner is up"), script.id_of(machine));
            let group = script.group();
            if group.layout.regular_store(node).is_some() {
                state.catalog().share_bytes(&group, ashlar_state::StoreKind::Replicas, node)
            } else {
                0
            }
        };
        let is_spread = || {
            script.group().layout.copysets.len() >= 6
                && script.group().usage.rebuild_bytes == 0
                && others.iter().all(|it| bytes_on(it) >= SPREAD_BYTES)
        };
        let probes = script.probes(&[Rc::clone(&owner)]).await;
        let gap = probes.during(bed.in_time("spreading the group", bed.wait_until(is_spread))).await;
        await_exact_chunks(bed).await;

        // A takeover would start another epoch, so the leader stays.
        let leader = bed.leader().await.map(|it| it.id);
        let candidates = others.iter().filter(|it| Some(it.id) != leader);
        let lost = candidates.max_by_key(|it| bytes_on(it)).expect("there are other nodes");
        let (node, before) = (node_of(lost), others.iter().map(bytes_on).collect::<Vec<_>>());
        lost.crash(Crash::Power);
        bed.in_time("the heal", bed.wait_until(|| !script.group().is_stored_on(node))).await;
        let receivers = || others.iter().zip(&before).filter(|(it, bytes)| bytes_on(it) > **bytes).count();
        script.ensure("healing", receivers() >= 2, format!("{before:?}, then {:?}", script.group())).await;
        script.ensure("epochs", script.group().epoch == epoch, "the group was opened again").await;
        lost.start();
        await_empty(script, lost).await;
        filler.verify().await;
        script.audit().await;
        gap
    })
}

/// Writes several times `placement.spread_size` to a 2+1 group on 7 nodes, and then destroys one of them. Stripes must be on
/// several copysets, and the lost shards must be rebuilt while the group stays open. The data must then survive another loss.
///
/// # Errors
/// Returns the first checker failure.
pub fn wide_stripes(test: &str, seed: u64) -> Measured {
    const SPREAD_BYTES: u64 = 2 << 20;
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (group.erasure_code, group.is_thin) = ("2+1".parse().ok(), true);
        for node in nodes {
            (node.repair.grace, node.placement.rebalance) = (Duration::from_secs(2), false);
            // A shard has half of the data.
            (node.placement.spread_size, node.lanes.checkpoint_bytes) =
                (Bytes::new(SPREAD_BYTES / 2), 512 << 10);
        }
    };
    run_adjusted(test, seed, 7, Planted::default(), adjust, async move |script| {
        let (bed, owner, epoch) = (&script.bed, script.owner(), script.group().epoch);
        let mut filler = script.filler(3 * SPREAD_BYTES).await;
        let copysets = || script.group().shard_layout.copysets.len();
        bed.in_time("gaining copysets", bed.wait_until(|| copysets() >= 3)).await;
        // The owner reports no change of less than 4 MiB of shards.
        filler.append(5 * SPREAD_BYTES, Duration::ZERO).await;
        let is_spread =
            || script.group().usage.further_shard_bytes.iter().filter(|bytes| **bytes > 0).count() >= 2;
        bed.in_time("spreading the stripes", bed.wait_until(is_spread)).await;

        // A takeover would start another epoch, so the leader stays.
        let (leader, layout) = (bed.leader().await.map(|it| it.id), script.group().shard_layout);
        let candidates = layout.copyset_nodes(1).filter_map(|node| bed.machine_of(node));
        let lost =
            candidates.filter(|it| it.id != owner.id && Some(it.id) != leader).last().expect("there are 3");
        let (node, probes) = (node_of(&lost), script.probes(&[Rc::clone(&owner)]).await);
        lost.crash(Crash::Power);
        let gap = probes
            .during(bed.in_time("the heal", bed.wait_until(|| !script.group().is_stored_on(node))))
            .await;
        script.ensure("epochs", script.group().epoch == epoch, "the group was opened again").await;
        lost.start();
        await_empty(script, &lost).await;
        await_exact_chunks(bed).await;
        script.all_but(&[owner, lost]).remove(0).crash(Crash::Power);
        filler.verify().await;
        gap
    })
}

/// Replaces a node that is down, and crashes the owner around its report that the store is vacated: for odd seeds when
/// the copies are complete, and for even ones when the first node has applied the report. The node must delete its chunks
/// when it returns.
///
/// # Errors
/// Returns the first checker failure.
pub fn interrupted_vacating(test: &str, seed: u64) -> Measured {
    run(test, seed, 5, Planted::default(), async move |script| {
        let (bed, owner, lost, spare) =
            (&script.bed, script.owner(), script.replicas().remove(0), spares(script).remove(0));
        script.fill(&owner, 100).await;
        let (id, node) = (script.group().id, node_of(&lost));
        let heal = replacement(script, node, &spare, MoveCause::Heal);
        lost.crash(Crash::Power);
        script.fill(&owner, 20).await;
        bed.sleep(Duration::from_secs(3)).await;
        script.submit(heal).await;
        let is_copied = async || {
            let storage = storage_of(&owner).await;
            storage.groups.contains_key(&id) && !storage.degraded.contains_key(&id)
        };
        let rebuild = async {
            while script.group().is_stored_on(node) && (seed.is_multiple_of(2) || !is_copied().await) {
                bed.sleep(Duration::from_millis(1)).await;
            }
        };
        bed.in_time("the rebuild", rebuild).await;
        bed.sleep_below(Duration::from_millis(20)).await;
        owner.crash(Crash::Power);
        await_vacated(script).await;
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
        await_vacated(script).await;
        let (from, to) = (script.owner(), spares(script).remove(0));
        let filler = script.filler(3 << 20).await;
        await_departure(script, &to).await;
        script.submit(replacement(script, node_of(&from), &to, MoveCause::Balance)).await;
        let (began, mut has_progress) = (bed.now(), false);
        let watch = async {
            while script.group().layout.is_moving() {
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

/// Lowers the replica count of a group whose remaining replicas take more than 10 s to verify. The status must show the progress,
/// and the surplus store must stay until the end. Measures how long the command takes.
///
/// # Errors
/// Returns the first checker failure.
pub fn slow_lowering(test: &str, seed: u64) -> Measured {
    let throttle = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        group.is_thin = true;
        nodes.iter_mut().for_each(|node| node.repair.bandwidth = Some(Bytes::from_kib(128)));
    };
    run_adjusted(test, seed, 3, Planted::default(), throttle, async |script| {
        let (bed, filler) = (&script.bed, script.filler(2 << 20).await);
        let began = bed.now();
        script.submit(set_replicas(script.tenant.name(), 2, 1)).await;
        let (took, mut shown) = (bed.now().since(began), Vec::new());
        let watch = async {
            while script.group().layout.is_moving() {
                let status = script.owner().status().await.expect("the node is up");
                shown.extend(status.rebuild.map(|it| (it.done_bytes, it.total_bytes)));
                bed.sleep(Duration::from_secs(1)).await;
            }
        };
        bed.in_time("the verification", watch).await;
        let is_slow = bed.now().since(began) > Duration::from_secs(10);
        shown.retain(|(done_bytes, total_bytes)| (1..*total_bytes).contains(done_bytes));
        let advances = shown.windows(2).filter(|pair| pair[0].0 < pair[1].0).count();
        let message = format!("{:?} in all; the status has shown {shown:?}", bed.now().since(began));
        script.ensure("progress", is_slow && advances >= 3, message).await;
        await_exact_chunks(bed).await;
        filler.verify().await;
        took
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
        await_vacated(script).await;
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
