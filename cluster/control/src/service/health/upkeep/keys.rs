//! The findings about master keys, and about rotations of the CA and of the nodes' keys.

use std::collections::BTreeSet;

use ashlar_api::codes::security;
use ashlar_api::{Finding, RotationView, Severity, master_key_problem};
use ashlar_state::{Node, State};

use crate::service::health::listing;

/// Returns the findings about the nodes' key sources, and about secrets that the current key does not wrap.
pub(super) fn master_key_findings(state: &State) -> Vec<Finding> {
    let nodes = state.membership().nodes().values();
    let mut findings: Vec<_> = nodes.filter_map(|node| key_source_finding(state, node)).collect();
    match state.master_keys().current() {
        Some(key) if state.master_keys().is_rewrapping() => {
            let cause = format!("Master key {key} does not wrap all secrets yet.");
            findings.push(Finding::of_cluster(&security::MASTER_KEY_REWRAPPING, cause));
        }
        Some(_) => {}
        None => findings.extend(state.newest_master_key().map(|key| {
            let cause = format!("Secrets stay unwrapped until every gateway has master key {key}.");
            Finding::of_cluster(&security::MASTER_KEY_NOT_SHARED, cause)
        })),
    }
    findings
}

fn key_source_finding(state: &State, node: &Node) -> Option<Finding> {
    let keys = state.master_keys();
    let name = &node.name;
    let problem = master_key_problem(state, node).map(|problem| format!("the node {problem}"));
    if keys.used().into_iter().all(|key| keys.has_key(node.node_id, Some(key))) {
        let cause = format!("Node {name} would lack a master key after a restart.");
        return Some(Finding::new(&security::MASTER_KEY_SOURCE_FAULTY, name, cause).detail(problem?));
    }
    let owned = state.catalog().groups_of(node.node_id);
    let locked: Vec<_> = owned
        .filter(|(name, group)| !keys.can_open(group.owner, group) && state.catalog().has_log_volume(name))
        .map(|(name, _)| name)
        .collect();
    let mut finding =
        Finding::new(&security::MASTER_KEY_MISSING, name, format!("Node {name} lacks a master key."));
    if locked.is_empty() {
        return Some(finding.detail(problem?));
    }
    // A node that is no gateway needs a key source only because it owns these groups.
    finding.detail = problem;
    Some(
        finding
            .at_least(Severity::Unavailable)
            .impact(format!("The node cannot open {}.", listing("group", locked))),
    )
}

/// Returns a finding for each node and each remote that a rotation waits for.
pub(super) fn rotation_findings(state: &State) -> Vec<Finding> {
    let view = RotationView::of(state);
    let for_keys = view.nodes.iter().flat_map(|node| &node.waiting_for_nodes);
    let nodes: BTreeSet<_> = for_keys.chain(&view.waiting_for_nodes).collect();
    let of_nodes = nodes.into_iter().map(|node| {
        let rotated = if view.waiting_for_nodes.contains(node) { "the CA" } else { "a node's key" };
        let cause = format!("The rotation of {rotated} waits for node {node}.");
        Finding::new(&security::ROTATION_WAITS_FOR_NODE, node, cause)
    });
    let of_remotes = view.waiting_for_remotes.iter().map(|remote| {
        let cause =
            format!("Remote {remote} has not confirmed that it trusts this cluster's new certificates.");
        Finding::new(&security::ROTATION_WAITS_FOR_REMOTE, remote, cause)
    });
    of_nodes.chain(of_remotes).collect()
}
