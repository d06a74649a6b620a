//! Gathers the nodes' reports into one report of the cluster.

use std::collections::BTreeSet;

use super::message::{Request, Response, unexpected_response};
use super::peer::Peers;
use super::{IoReport, Live, LiveStorage, Scope};
use ashlar_api::{Finding, bound_findings};
use ashlar_env::Env;
use ashlar_state::{GroupId, NodeId, NodeRole, State};

/// Returns the report of the nodes that `scope` concerns. The fields that describe a single node, such as
/// its uptime, are those of the local node.
pub(super) async fn gather<E: Env>(peers: &Peers<'_, E>, state: &State, scope: &Scope) -> Live {
    let local = state.local_node();
    let nodes = responsible_nodes(state, scope);
    let mut reports = Vec::from_iter(peers.ask_all(nodes, Request::Live(scope.clone())).await);
    reports.sort_by_key(|(node, _)| *node != local);
    let mut total = Live::default();
    for (node, response) in reports {
        match response.and_then(|response| match response {
            Response::Live(live) => Ok(retain_owned(state, node, *live)),
            _ => Err(unexpected_response()),
        }) {
            Ok(live) if node == local => total = live,
            Ok(live) => add(&mut total, state, node, live),
            Err(reason) => total.set_unknown(node, reason.cause),
        }
    }
    total.time_ms = peers.wall_ms();
    total
}

fn responsible_nodes(state: &State, scope: &Scope) -> BTreeSet<NodeId> {
    match scope {
        Scope::Objects { volumes, groups } if *scope != Scope::NONE => {
            let volumes = || volumes.iter().filter_map(|id| state.catalog().volumes().get(id));
            let owners = volumes().map(|volume| state.catalog().owner_of(volume));
            let groups = || groups.iter().filter_map(|id| Some(state.catalog().group_by_id(*id)?.1));
            let replica_nodes = groups().flat_map(|group| group.nodes());
            // Each gateway counts the I/O of its own hosts.
            let is_forwarded =
                volumes().any(|it| it.backing.is_log() && !state.exports().attachments(it.id).is_empty());
            let gateways = state
                .membership()
                .nodes()
                .values()
                .filter(|it| is_forwarded && it.profile.roles.contains(&NodeRole::Gateway));
            // A node that is known to be down would only delay the report.
            let others = replica_nodes.chain(gateways.map(|node| node.node_id));
            let others = others.filter(|node| state.membership().incarnation_of(*node).is_some());
            owners.chain(groups().map(|group| group.owner)).chain(others).collect()
        }
        _ => {
            let has_storage = |node| {
                state.catalog().usage_of(node).volumes > 0
                    || state.devices().of_node(node).any(|it| it.is_open())
            };
            let nodes =
                state.membership().nodes().values().filter(|node| !node.removed || has_storage(node.node_id));
            nodes.map(|node| node.node_id).collect()
        }
    }
}

/// Drops the entries about groups that `node` does not own, which it may not have closed yet.
fn retain_owned(state: &State, node: NodeId, mut live: Live) -> Live {
    let owns_group =
        |id: &GroupId| state.catalog().group_by_id(*id).is_none_or(|(_, group)| group.owner == node);
    let owns_volume =
        |id| state.catalog().volumes().get(&id).is_none_or(|volume| state.catalog().owner_of(volume) == node);
    live.faults.retain(|id, _| owns_volume(*id));
    live.throttled.retain(|id| owns_volume(*id));
    let storage = &mut live.storage;
    storage.volumes.retain(|id, _| owns_volume(*id));
    storage.groups.retain(|id, _| owns_group(id));
    storage.degraded.retain(|id, _| owns_group(id));
    storage.unavailable.retain(|id, _| owns_group(id));
    storage.unreadable.retain(|id, _| owns_group(id));
    storage.redundancy.retain(|id, _| owns_group(id));
    storage.scrubs.retain(|id, _| owns_group(id));
    storage.corruptions.retain(|id, _| owns_group(id));
    storage.moving.retain(|id, _| owns_group(id));
    storage.outdated_stripes.retain(|id, _| owns_group(id));
    storage.undersized_stripes.retain(|id, _| owns_group(id));
    storage.live_bytes.retain(|id, _| owns_group(id));
    storage.rebuilds.retain(|id, _| owns_group(id));
    live
}

/// Adds the report of another node to `total`.
fn add(total: &mut Live, state: &State, node: NodeId, mut live: Live) {
    let name = state.membership().node_name(node);
    total.healing = total.healing.take().or(live.healing);
    total.hung_stores.extend(live.hung_stores.contains(&node).then_some(node));
    total.bad_links.extend(live.bad_links.iter().filter(|(from, _)| *from == node));
    let mut findings = live.findings.into_iter().map(Finding::sanitized).collect();
    bound_findings(&mut findings, &mut total.omitted_findings);
    total.findings.append(&mut findings);
    if live.storage.is_incomplete {
        let unreported = || format!("the storage engine of node {name} did not report its state");
        return total.set_unknown(node, live.unknown.remove(&node).unwrap_or_else(unreported));
    }
    for (volume, symptoms) in live.symptoms {
        total.symptoms.entry(volume).or_default().extend(symptoms);
    }
    total.throttled.extend(live.throttled);
    total.connections = total.connections.saturating_add(live.connections);
    total.controllers = total.controllers.saturating_add(live.controllers);
    total.sessions = total.sessions.saturating_add(live.sessions);
    total.vhost_directory = total.vhost_directory.take().or(live.vhost_directory);
    for (name, target) in live.targets {
        let sum = total.targets.entry(name).or_default();
        sum.connections = sum.connections.saturating_add(target.connections);
        sum.controllers.extend(target.controllers);
        sum.sessions.extend(target.sessions);
        sum.vhost_devices.extend(target.vhost_devices);
    }
    for (volume, io) in live.remote_io {
        let sum = total.remote_io.remove(&volume).into_iter().fold(io, IoReport::plus);
        total.remote_io.insert(volume, sum);
    }
    total.faults.extend(live.faults);
    add_storage(&mut total.storage, live.storage);
}

fn add_storage(total: &mut LiveStorage, storage: LiveStorage) {
    let LiveStorage {
        volumes,
        groups,
        devices,
        backends,
        hardware,
        device_io,
        faults,
        operations,
        degraded,
        redundancy,
        unavailable,
        unreadable,
        is_incomplete: _,
        scrubs,
        reclaimable_bytes,
        classes,
        corruptions,
        pools,
        moving,
        outdated_stripes,
        undersized_stripes,
        live_bytes,
        rebuilds,
        rebuilt_bytes,
    } = storage;
    total.volumes.extend(volumes);
    total.groups.extend(groups);
    total.devices.extend(devices);
    total.backends.extend(backends);
    total.hardware.extend(hardware);
    total.device_io.extend(device_io);
    total.faults.extend(faults);
    total.degraded.extend(degraded);
    total.redundancy.extend(redundancy);
    total.unavailable.extend(unavailable);
    total.unreadable.extend(unreadable);
    total.scrubs.extend(scrubs);
    total.classes.extend(classes);
    total.corruptions.extend(corruptions);
    total.moving.extend(moving);
    total.outdated_stripes.extend(outdated_stripes);
    total.undersized_stripes.extend(undersized_stripes);
    total.live_bytes.extend(live_bytes);
    total.rebuilds.extend(rebuilds);
    total.rebuilt_bytes = total.rebuilt_bytes.saturating_add(rebuilt_bytes);
    for (operation, progress) in operations {
        let sum = total.operations.entry(operation).or_default();
        sum.done_bytes = sum.done_bytes.saturating_add(progress.done_bytes);
        sum.total_bytes = sum.total_bytes.saturating_add(progress.total_bytes);
    }
    total.reclaimable_bytes = total.reclaimable_bytes.saturating_add(reclaimable_bytes);
    total.pools.extend(pools);
}
