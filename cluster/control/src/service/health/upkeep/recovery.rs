//! The findings about a recovery of the cluster in progress, and about the remains of the last one.

use std::collections::BTreeMap;

use ashlar_api::Finding;
use ashlar_api::codes::protection;
use ashlar_state::{Layout, NodeId, State};

use crate::service::health::listing;

/// Maximum number of groups for which a finding says why they cannot be listed.
const OBSTACLES_SHOWN_MAX: usize = 4;

/// The paths of the devices that a recovery waits for, by their node.
type AwaitedDevices<'a> = BTreeMap<NodeId, Vec<&'a str>>;

/// Returns the findings about recoveries. During a recovery, there is at least one.
pub(in crate::service) fn recovery_findings(state: &State) -> Vec<Finding> {
    let membership = state.membership();
    if !state.history().is_recovering() {
        let findings = state.obstacles_to_listing().into_iter().map(|(node, obstacles)| {
            let name = membership.node_name(node);
            let cause =
                format!("Node {name} retains data of groups that the recovered control state does not list.");
            let finding = Finding::new(&protection::RECOVERY_LEFT_UNKNOWN_GROUPS, name, cause);
            let shown = &obstacles[..obstacles.len().min(OBSTACLES_SHOWN_MAX)];
            if shown.is_empty() { finding } else { finding.detail(shown.join("; ")) }
        });
        return findings.collect();
    }
    let mut awaited = AwaitedDevices::new();
    for device in state.awaited_devices() {
        awaited.entry(device.node).or_default().push(&device.path);
    }
    let mut findings = vec![if state.history().cluster().is_none() {
        let cause = "The cluster is being recovered. No copy of its control state was found yet.";
        Finding::of_cluster(&protection::RECOVERY_WITHOUT_STATE, cause)
    } else {
        let cause = "The cluster is being recovered, and serves nothing until it has seen all devices.";
        Finding {
            impact: data_at_risk(state, &awaited),
            ..Finding::of_cluster(&protection::RECOVERY_INCOMPLETE, cause)
        }
    }];
    for (node, paths) in awaited {
        let name = membership.node_name(node);
        findings.push(if membership.is_removed(node) {
            let cause = format!("Node {name} has not joined the recovery.");
            Finding::new(&protection::RECOVERY_WAITS_FOR_NODE, name, cause)
        } else {
            let cause = format!("Node {name} has not found {}.", listing("device", paths));
            Finding::new(&protection::RECOVERY_WAITS_FOR_DEVICES, name, cause)
        });
    }
    for (node, problem) in state.passed_over_disks() {
        let name = membership.node_name(node);
        let cause = format!("The recovery cannot use a disk of node {name}.");
        findings.push(Finding::new(&protection::RECOVERY_DISK_PASSED_OVER, &name, cause).detail(problem));
    }
    findings
}

/// Returns sentences about the groups that would suffer if the `awaited` devices never returned.
fn data_at_risk(state: &State, awaited: &AwaitedDevices<'_>) -> Vec<String> {
    let mut lost = Vec::new();
    let mut reduced = Vec::new();
    for (name, group) in state.catalog().groups().iter().filter(|(_, group)| group.has_lanes()) {
        // A node that is only in other copysets has none of the data of a copyset.
        let absent_nodes = |layout: &Layout, copyset: u64| {
            let others = layout.mask_of(|it| it.role == ashlar_state::StoreRole::Regular) & !copyset;
            layout
                .nodes()
                .filter(|node| awaited.contains_key(node) && layout.stores_on(*node) & !others != 0)
                .count()
        };
        // A layout without copysets still has the stripes of a former erasure code.
        let most_absent =
            |layout: &Layout| layout.copyset_masks().chain([0]).map(|it| absent_nodes(layout, it)).max();
        let absent_domains = match group.is_only_on(group.owner) {
            false => group.layouts().into_iter().filter_map(most_absent).max().unwrap_or(0),
            true => awaited.get(&group.owner).map_or(0, Vec::len),
        };
        if absent_domains > usize::from(group.policy.tolerated_failures()) {
            lost.push(name);
        } else if absent_domains > 0 {
            reduced.push(name);
        }
    }
    let mut sentences = Vec::new();
    if !lost.is_empty() {
        sentences.push(format!("Data of {} may exist only on the absent devices.", listing("group", lost)));
    }
    if !reduced.is_empty() {
        sentences.push(format!(
            "The absent devices hold only some replicas or shards of {}. A group stays offline if the others may lack \
             its latest writes.",
            listing("group", reduced)
        ));
    }
    if sentences.is_empty() {
        sentences.push("No known group has data on an absent device.".to_owned());
    }
    sentences
}
