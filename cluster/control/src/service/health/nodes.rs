//! The findings about the quorum, and about nodes that are down, draining or in maintenance.

use super::devices::device_finding;
use super::{has_failed_replicas, listing, own_health};
use crate::service::data_plane::duration;
use crate::service::space::of_class;
use crate::service::{ClusterStatus, Live};
use ashlar_api::codes::cluster;
use ashlar_api::{Finding, Health, Severity};
use ashlar_state::{DeviceClass, Group, NodeId, State};

/// Formats the first few of `nodes`, as in `nodes a, b`.
pub(super) fn node_listing<'a>(state: &State, nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    listing("node", nodes.into_iter().map(|node| state.membership().node_name(*node)))
}

/// Returns true if `node` has not reported, or has data but no lease.
pub(super) fn is_node_down(state: &State, live: &Live, node: NodeId) -> bool {
    let owns_lanes = || state.catalog().groups_of(node).any(|(_, group)| group.has_lanes());
    live.unknown.contains_key(&node)
        || live.storage.is_incomplete && node == state.local_node()
        || state.membership().incarnation_of(node).is_none()
            && (has_failed_replicas(state, live, node) || owns_lanes())
}

/// Describes the loss of the quorum.
pub(super) fn no_quorum_finding(state: &State, live: &Live) -> Finding {
    let local = state.local_node();
    let mut cause = format!("Node {} has no quorum.", state.membership().node_name(local));
    let silent: Vec<_> = live.unknown.keys().filter(|node| **node != local).collect();
    if !silent.is_empty() {
        cause += &format!(" There is no report from {}.", node_listing(state, silent));
    }
    Finding::of_cluster(&cluster::NO_QUORUM, cause)
        .impact("The node accepts no changes, and this status may be out of date.")
}

/// Returns a finding if hung state disks leave too few voters. Such voters still renew leases and confirm reads.
pub(super) fn stalled_quorum_finding(state: &State, live: &Live, status: &ClusterStatus) -> Option<Finding> {
    (!live.hung_stores.is_empty() && status.working_voters(live).count() < status.majority()).then(|| {
        let nodes = node_listing(state, &live.hung_stores);
        let cause =
            format!("The control state cannot be written on {nodes}, and too few other voters are left.");
        Finding::of_cluster(&cluster::QUORUM_STALLED, cause)
            .impact("No command and no failover can complete.")
    })
}

/// Describes a node that [is down](is_node_down). `is_only` is true if no other node is.
pub(super) fn down_finding(state: &State, live: &Live, node: NodeId, is_only: bool) -> Finding {
    let record = &state.membership().nodes()[&node];
    let name = &record.name;
    if record.maintenance_until_ms.is_some() && !record.removed {
        let cause = format!("Node {name} is in maintenance, and is down.");
        return Finding::new(&cluster::NODE_IN_MAINTENANCE, name, cause).at_least(Severity::Degraded);
    }
    let is_silent_here = node == state.local_node() && live.unknown.contains_key(&node);
    if state.membership().incarnation_of(node).is_some() || is_silent_here {
        let reason = live.unknown.get(&node).map_or("its storage engine did not answer", String::as_str);
        let cause = format!("The state of node {name} is unknown.");
        return Finding::new(&cluster::NODE_UNRESPONSIVE, name, cause).detail(reason);
    }
    let cause = match (record.removed, live.unknown.contains_key(&node)) {
        (true, _) => format!("Node {name} has data, but is no longer a member. The node must join again."),
        (false, true) => format!("Node {name} is down."),
        (false, false) => format!("Node {name} is running, but has no lease."),
    };
    let mut groups = state.catalog().stored_groups_of(node).chain(state.catalog().groups_of(node));
    if !is_only || groups.any(|(name, group)| own_health(state, live, name, group) == Health::Unavailable) {
        return Finding::new(&cluster::NEEDED_NODE_DOWN, name, cause);
    }
    let mut finding = Finding::new(&cluster::NODE_DOWN, name, cause);
    finding.impact.extend(outlook(state, live, node));
    finding
}

/// Says what will happen to the replicas of `node`, which is down, unless it has none.
pub(in crate::service) fn outlook(state: &State, live: &Live, node: NodeId) -> Option<String> {
    let groups = || state.catalog().stored_groups_of(node).map(|(_, group)| group);
    groups().next()?;
    let candidates = state.membership().nodes().values().filter(|it| !it.draining).map(|it| it.node_id);
    let candidates: Vec<_> =
        candidates.filter(|it| super::has_usable_replicas(state, live, *it, DeviceClass::ANY)).collect();
    let is_barred =
        |group: &Group, node| group.is_placed_on(node) || !state.placer().suits(node, group.filter());
    let has_no_place =
        groups().all(|group| !group.is_moving() && candidates.iter().all(|it| is_barred(group, *it)));
    let lost = match live.healing.as_ref()?.lost_in_ms.get(&node) {
        None => return Some("No replacement of the node is scheduled.".into()),
        Some(0) => "The node counts as lost".to_owned(),
        Some(ms) => format!("The node counts as lost in {}", duration(*ms)),
    };
    Some(match has_no_place {
        true => format!("{lost}, but no other node can take its replicas."),
        false => format!("{lost}. Its replicas are then rebuilt, if another failure domain has space."),
    })
}

/// Returns a sentence if `node`, which does not answer, may be serving hosts by an outdated state.
pub(super) fn stale_access(state: &State, node: NodeId) -> Option<String> {
    let name = &state.membership().gateways().find(|gateway| gateway.node_id == node)?.name;
    state.catalog().groups_of(node).any(|(_, group)| !group.has_lanes()).then(|| {
        format!("If node {name} is running, it still serves its own volumes to hosts whose access was revoked since.")
    })
}

/// Returns the findings about drains, maintenance, replaced nodes, and the space to heal the loss of a node. Runs the
/// planner for each node that is draining.
pub(super) fn membership_findings(state: &State, live: &Live) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in state.membership().nodes().values().filter(|node| !node.removed) {
        let id = node.node_id;
        let name = &node.name;
        if live.is_replaced(id) {
            let cause = format!("Node {name} is lost, and no data depends on it any more.");
            findings.push(Finding::new(&cluster::NODE_REPLACED, name, cause));
            continue;
        }
        if is_node_down(state, live, id) {
            continue;
        }
        if node.draining && state.catalog().stored_group_count(id) == 0 {
            findings.push(Finding::new(&cluster::NODE_DRAINED, name, format!("Node {name} is drained.")));
        } else if node.draining
            && let Err(reason) = state.check_drain(id)
        {
            let cause = format!("The drain of node {name} cannot complete.");
            findings.push(Finding::new(&cluster::DRAIN_BLOCKED, name, cause).detail(reason.cause));
        }
        if let Some(until_ms) = node.maintenance_until_ms {
            let left = duration(until_ms.saturating_sub(live.time_ms));
            let cause = format!("Node {name} is in maintenance for another {left}.");
            findings.push(Finding::new(&cluster::NODE_IN_MAINTENANCE, name, cause));
        }
    }
    // The space of a node that is full, drained or down does not count, nor that of a faulty device. Each has its own
    // finding.
    let is_explained = live.storage.pools.values().any(|pool| pool.is_low)
        || findings.iter().any(|it| it.is(&cluster::NODE_DRAINED))
        || state.devices().all().values().any(|device| device_finding(state, live, device).is_some())
        || live.unknown.keys().any(|node| !live.is_replaced(*node) && !state.membership().is_removed(*node));
    if !is_explained && let Some((node, class, bytes)) = state.loss_shortfall() {
        let name = state.membership().node_name(node);
        let cause = format!(
            "The cluster could not heal the loss of node {name}. The nodes that could take its replicas lack {} MiB{}.",
            bytes.div_ceil(1 << 20),
            of_class(state, class)
        );
        findings.push(Finding::new(&cluster::NO_SPARE_CAPACITY, name, cause));
    }
    findings
}
