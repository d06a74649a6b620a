//! Gathers the nodes' reports into one report of the cluster.

use std::collections::BTreeSet;

use super::peer::{Peers, Request, Response, unexpected_response};
use super::{Live, LiveStorage, Scope};
use ashlar_env::Env;
use ashlar_env::join::join;
use ashlar_state::{NodeId, State};

/// Returns the report of the nodes that `scope` concerns. The fields that describe a single node, such as
/// its uptime, are those of the local node.
pub(super) async fn gather<E: Env>(peers: &Peers<'_, E>, state: &State, scope: &Scope) -> Live {
    let local = state.local_node();
    let nodes = responsible_nodes(state, scope);
    let responses = join(nodes.iter().map(|node| peers.ask(*node, Request::Live(scope.clone())))).await;
    let mut reports: Vec<_> = nodes.into_iter().zip(responses).collect();
    reports.sort_by_key(|(node, _)| *node != local);
    let mut total = Live::default();
    for (node, response) in reports {
        match response.and_then(|response| match response {
            Response::Live(live) => Ok(*live),
            _ => Err(unexpected_response()),
        }) {
            Ok(live) if node == local => total = live,
            Ok(live) => add(&mut total, state, node, live),
            Err(reason) => total.set_unknown(node, reason.cause),
        }
    }
    total
}

fn responsible_nodes(state: &State, scope: &Scope) -> BTreeSet<NodeId> {
    match scope {
        Scope::Objects { volumes, groups } if *scope != Scope::NONE => {
            let volumes = volumes.iter().filter_map(|id| Some(state.owner_of(state.volumes().get(id)?)));
            volumes.chain(groups.iter().filter_map(|id| Some(state.group_by_id(*id)?.1.owner))).collect()
        }
        _ => {
            let has_storage =
                |node| state.usage_of(node).volumes > 0 || state.devices_of(node).any(|it| it.is_open());
            let nodes = state.nodes().values().filter(|node| !node.removed || has_storage(node.node_id));
            nodes.map(|node| node.node_id).collect()
        }
    }
}

/// Adds the report of another node to `total`.
fn add(total: &mut Live, state: &State, node: NodeId, live: Live) {
    let name = state.node_name(node);
    if live.storage.is_incomplete {
        return total
            .set_unknown(node, format!("the storage engine of node {name} did not report its state"));
    }
    total.connections = total.connections.saturating_add(live.connections);
    total.controllers = total.controllers.saturating_add(live.controllers);
    total.sessions = total.sessions.saturating_add(live.sessions);
    for (name, target) in live.targets {
        let sum = total.targets.entry(name).or_default();
        sum.connections = sum.connections.saturating_add(target.connections);
        sum.controllers.extend(target.controllers);
        sum.sessions.extend(target.sessions);
    }
    total.remote_io.extend(live.remote_io);
    total.faults.extend(live.faults);
    total.warnings.extend(live.warnings.iter().map(|warning| format!("node {name}: {warning}")));
    add_storage(&mut total.storage, live.storage);
}

fn add_storage(total: &mut LiveStorage, storage: LiveStorage) {
    let LiveStorage {
        volumes,
        groups,
        devices,
        backends,
        faults,
        operations,
        degraded,
        unavailable,
        is_incomplete: _,
        scrubs,
        reclaimable_bytes,
        low_space_percent,
    } = storage;
    total.volumes.extend(volumes);
    total.groups.extend(groups);
    total.devices.extend(devices);
    total.backends.extend(backends);
    total.faults.extend(faults);
    total.degraded.extend(degraded);
    total.unavailable.extend(unavailable);
    total.scrubs.extend(scrubs);
    for (operation, progress) in operations {
        let sum = total.operations.entry(operation).or_default();
        sum.done_bytes = sum.done_bytes.saturating_add(progress.done_bytes);
        sum.total_bytes = sum.total_bytes.saturating_add(progress.total_bytes);
    }
    total.reclaimable_bytes = total.reclaimable_bytes.saturating_add(reclaimable_bytes);
    total.low_space_percent = total.low_space_percent.into_iter().chain(low_space_percent).min();
}
