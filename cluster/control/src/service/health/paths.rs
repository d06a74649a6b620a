//! The hosts whose access to volumes depends on one gateway, according to their present connections.

use std::collections::BTreeSet;

use super::listing;
use crate::service::Live;
use ashlar_api::{SolePathList, SolePathView};
use ashlar_state::{NodeId, State};

/// Returns the hosts that would lose access to volumes if `node` stopped. `live` must cover all gateways.
///
/// Another path counts if the same initiator has it to the same target, through a gateway that has a lease and is
/// neither draining nor in maintenance.
pub fn sole_paths(state: &State, live: &Live, node: NodeId) -> SolePathList {
    let in_service: BTreeSet<_> = state
        .membership()
        .gateways()
        .map(|gateway| gateway.node_id)
        .filter(|it| {
            *it != node
                && state.membership().incarnation_of(*it).is_some()
                && !state.membership().is_leaving(*it)
        })
        .collect();
    let host_of = |initiator: &str| {
        let host = state.exports().hosts().values().find(|host| {
            host.nqn.as_ref().is_some_and(|it| it.as_str() == initiator)
                || host.iqn.as_ref().is_some_and(|it| it.as_str().eq_ignore_ascii_case(initiator))
        });
        host.map(|host| host.name.to_string())
    };
    let mut paths = Vec::new();
    for (name, hosts) in &live.targets {
        let Some(target) = state.exports().targets().get(name).filter(|it| !it.namespaces.is_empty()) else {
            continue;
        };
        // A controller without I/O queues cannot take over.
        let controllers = hosts.controllers.iter().filter(|it| it.io_queues > 0 || it.gateway == node);
        let connections: Vec<_> = controllers
            .map(|it| (it.host_nqn.as_str(), it.gateway))
            .chain(hosts.sessions.iter().map(|it| (it.initiator.as_str(), it.gateway)))
            .collect();
        let through = |is_wanted: &dyn Fn(NodeId) -> bool| -> BTreeSet<_> {
            connections.iter().filter(|it| is_wanted(it.1)).map(|it| it.0).collect()
        };
        let working = through(&|it| in_service.contains(&it));
        let others = through(&|it| it != node);
        let volumes = target.namespaces.values().map(|id| &state.catalog().volumes()[id]);
        let bound: Vec<_> =
            volumes.filter(|it| state.catalog().bound_node(it) == Some(node)).map(|it| &it.name).collect();
        for initiator in through(&|it| it == node) {
            let reason = if !others.contains(initiator) {
                "it has no other known path".to_owned()
            } else if !working.contains(initiator) {
                "its other gateways are draining, in maintenance or without a lease".to_owned()
            } else if !bound.is_empty() {
                format!("no other node exports {}", listing("volume", &bound))
            } else {
                continue;
            };
            let target = name.to_string();
            let host = host_of(initiator);
            paths.push(SolePathView { target, initiator: initiator.to_owned(), host, reason });
        }
        let guests = hosts.vhost_devices.iter().filter(|it| it.gateway == node);
        for host in guests.map(|it| &it.host).collect::<BTreeSet<_>>() {
            let target = name.to_string();
            let reason = "it uses vhost-user-blk on this node".to_owned();
            paths.push(SolePathView { target, initiator: host.clone(), host: Some(host.clone()), reason });
        }
    }
    let unreported =
        state.membership().gateways().filter(|gateway| live.unknown.contains_key(&gateway.node_id));
    let unreported_nodes = unreported.map(|gateway| gateway.name.to_string()).collect();
    SolePathList { node: state.membership().node_name(node), paths, unreported_nodes }
}
