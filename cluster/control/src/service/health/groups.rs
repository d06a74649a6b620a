//! The findings about one group or volume. They describe its state; `causes` relates that state to nodes and devices.

use std::collections::BTreeSet;

use super::dependencies::{dependency_findings, weak_base_finding};
use super::redundancy::{Outage, Redundancy};
use super::symptoms::io_finding;
use super::{listing, own_health};
use crate::service::{DataFault, DataFaultKind, Live};
use ashlar_api::codes::data;
use ashlar_api::{Definition, Finding, Health, bound_findings, codes};
use ashlar_state::{Group, Name, State, Volume};

/// Returns the findings about a group, about its volumes, and about the groups that it reads from.
pub(in crate::service) fn group_findings(
    state: &State,
    live: &Live,
    name: &Name,
    group: &Group,
) -> Vec<Finding> {
    let mut findings = Vec::from_iter(own_finding(state, live, name, group));
    findings.extend(live.storage.unreadable.get(&group.id).and_then(|fault| damage_finding(name, fault)));
    findings.dedup_by(|a, b| a.code == b.code);
    findings.extend(undersized_finding(state, live, name, group));
    findings.extend(misplaced_finding(state, name, group));
    findings.extend(dependency_findings(state, live, name));
    findings.extend(state.catalog().volumes_of(name).flat_map(|volume| volume_findings(state, live, volume)));
    bound_findings(&mut findings, &mut Vec::new());
    findings
}

/// Returns the findings about one volume. Those about its redundancy belong to its group.
pub(in crate::service) fn volume_findings(state: &State, live: &Live, volume: &Volume) -> Vec<Finding> {
    io_finding(state, live, volume).into_iter().chain(weak_base_finding(state, volume)).collect()
}

fn own_finding(state: &State, live: &Live, name: &Name, group: &Group) -> Option<Finding> {
    match own_health(state, live, name, group) {
        Health::Ok => None,
        Health::Degraded => Some(degraded_finding(live, name, group)),
        Health::Unavailable => Some(outage_finding(state, live, name, group)),
    }
}

/// Describes a `fault` of the group `name` if that fault concerns the stored data.
fn damage_finding(name: &Name, fault: &DataFault) -> Option<Finding> {
    let (definition, predicate) = match fault.kind {
        DataFaultKind::Incomplete => {
            (&data::GROUP_INCOMPLETE, "is closed, because its reachable replicas may lack writes")
        }
        DataFaultKind::Lost => (&data::GROUP_LOST, "has no usable replica left"),
        DataFaultKind::BlocksCorrupt => (&codes::integrity::BLOCKS_CORRUPT, "has unreadable blocks"),
        DataFaultKind::MetadataCorrupt => (&codes::integrity::GROUP_METADATA_CORRUPT, "has corrupt metadata"),
        _ => return None,
    };
    Some(Finding::new(definition, name, format!("Group {name} {predicate}.")).detail(fault))
}

/// Describes an unavailable group whose outage may need a decision about the group itself. No finding about a node or a
/// device can stand for this one.
pub(super) fn decision_finding(state: &State, live: &Live, name: &Name, group: &Group) -> Option<Finding> {
    let membership = state.membership();
    if let Some(cut) = state.divergence(group) {
        let other = membership.node_name(cut.node);
        let owner = membership.node_name(group.owner);
        let cause = format!(
            "Group {name} has continued on node {owner} without writes that node {other} has acknowledged."
        );
        let mut finding = Finding::new(&data::GROUP_DIVERGED, name, cause);
        if cut.is_mixed {
            finding = finding.impact(format!(
                "These writes cannot be kept while their disk is in node {other}, which also has data of the current history."
            ));
        } else if !state.can_return_to(group, cut) {
            finding = finding.impact(format!(
                "These writes cannot be kept, because their disk was missing from node {other} for longer than repair.grace."
            ));
        }
        return Some(finding);
    }
    let is_abandoned = |node| membership.nodes().get(&node).is_some_and(|it| it.abandoned);
    if is_abandoned(group.owner) && group.nodes().all(is_abandoned) {
        return damage_finding(name, &DataFaultKind::Lost.because("all its nodes were removed by force"));
    }
    let fault = live.storage.unavailable.get(&group.id)?;
    damage_finding(name, fault).or_else(|| {
        // The owner cannot tell a node that is down from one that will never return.
        let redundancy = Redundancy::of(state, live, group);
        let is_lost = |copyset| {
            redundancy.complete_stores(copyset).all(|store| redundancy.data_nodes(store).any(is_abandoned))
        };
        let is_final = group.nodes().any(is_abandoned) && redundancy.unreadable_copysets().any(is_lost);
        let detail = "a node with its latest writes was removed by force";
        damage_finding(name, &is_final.then(|| DataFaultKind::Incomplete.because(detail))?)
    })
}

/// Describes a group that is unavailable.
pub(super) fn outage_finding(state: &State, live: &Live, name: &Name, group: &Group) -> Finding {
    if let Some(finding) = decision_finding(state, live, name, group) {
        return finding;
    }
    let owner = state.membership().node_name(group.owner);
    let unavailable = |reason: &str| {
        Finding::new(&data::GROUP_UNAVAILABLE, name, format!("Group {name} is unavailable. {reason}"))
    };
    let reported = live.storage.unavailable.get(&group.id);
    let redundancy = Redundancy::of(state, live, group);
    if let Some(outage) = redundancy.outage().filter(|_| !group.is_only_on(group.owner)) {
        let mut finding = unavailable(&redundancy.explain(outage));
        if outage == Outage::BelowMinimum && !group.is_unconfirmed {
            finding = Finding::new(&data::TOO_FEW_REPLICAS, name, finding.cause)
                .parameter("replicas", redundancy.usable_count());
        }
        // The owner may know of a second cause.
        finding.detail = reported.map(ToString::to_string);
        return finding;
    }
    if !state.master_keys().can_open(group.owner, group) {
        let cause = format!("Node {owner} lacks the master key of group {name}.");
        return Finding::new(&codes::security::MASTER_KEY_MISSING, owner, cause)
            .at_least(ashlar_api::Severity::Unavailable);
    }
    if let Some(fault) = reported {
        return unavailable(&format!("Its owner, node {owner}, cannot serve all reads and writes."))
            .detail(fault);
    }
    if live.unknown.contains_key(&group.owner)
        || live.storage.is_incomplete && group.owner == state.local_node()
        || !state.membership().has_live_owner(group)
    {
        return unavailable(&format!("Its owner, node {owner}, is down or has not reported."));
    }
    let mut volumes = state.catalog().volumes_of(name);
    let closed =
        volumes.find_map(|volume| Some(closed_volume_finding(state, volume, live.faults.get(&volume.id)?)));
    closed.unwrap_or_else(|| unavailable(&format!("Node {owner} has too few working devices.")))
}

/// Describes a volume that its node cannot serve because of `fault`.
pub(super) fn closed_volume_finding(state: &State, volume: &Volume, fault: &DataFault) -> Finding {
    let catalog = state.catalog();
    let node = state.membership().node_name(catalog.owner_of(volume));
    let name = &volume.name;
    let of_disk = |definition: &Definition, predicate: &str| {
        Finding::new(definition, name, format!("The disk of volume {name} on node {node} {predicate}."))
    };
    if volume.failure.is_some() && volume.backing.is_log() {
        // A base is hidden, and is deleted with its last clone.
        let clone = catalog.children_of(volume.id).find(|it| volume.is_base() && catalog.is_listed(it));
        if volume.is_base() && catalog.children_of(volume.id).next().is_none() {
            // No command can name the base, and its deletion is already under way.
            let cause = format!("Group {} is still deleting the lost origin of a clone.", volume.group());
            return Finding::new(&data::GROUP_UNAVAILABLE, volume.group(), cause);
        }
        let name = clone.map_or(name, |clone| &clone.name);
        let cause = format!("Group {} has lost the data of volume {name}.", volume.group());
        return Finding::new(&data::VOLUME_LOST, name, cause);
    }
    let kind = if volume.failure.is_some() { DataFaultKind::DiskFailed } else { fault.kind };
    let finding = match kind {
        DataFaultKind::DiskFailed => of_disk(&data::PASS_THROUGH_FAILED, "may have lost writes"),
        DataFaultKind::DiskMissing => of_disk(&data::PASS_THROUGH_MISSING, "was not found"),
        DataFaultKind::DiskUnusable => of_disk(&data::PASS_THROUGH_UNUSABLE, "cannot be used"),
        DataFaultKind::DiskReadOnly => of_disk(&data::PASS_THROUGH_READ_ONLY, "is read-only"),
        DataFaultKind::NoMemory => {
            let cause = format!("Node {node} has too little memory for volume {name}.");
            Finding::new(&data::MEMORY_VOLUME_TOO_LARGE, name, cause)
        }
        _ => {
            let cause = format!("Node {node} does not serve volume {name} of group {} yet.", volume.group());
            Finding::new(&data::GROUP_UNAVAILABLE, volume.group(), cause)
        }
    };
    finding.detail(volume.failure.as_ref().unwrap_or(&fault.detail))
}

/// Returns true if a degraded group is being rebuilt, or if nothing is missing but the replicas of its new policy.
pub(super) fn is_rebuilding(live: &Live, group: &Group) -> bool {
    live.storage.rebuilds.contains_key(&group.id)
        || group.usage.converting_from.is_some()
            && live.storage.faults.is_empty()
            && group.nodes().all(|node| !live.unknown.contains_key(&node))
}

/// Describes a group that is degraded.
pub(super) fn degraded_finding(live: &Live, name: &Name, group: &Group) -> Finding {
    if group.is_spreading() {
        let cause = match group.has_moved_disk() {
            true => format!("Group {name} is being copied off a disk that was moved to another node."),
            false => format!("Group {name} is being copied into its new failure domain."),
        };
        Finding::new(&data::GROUP_REBUILDING, name, cause)
    } else if is_rebuilding(live, group) {
        Finding::new(&data::GROUP_REBUILDING, name, format!("Group {name} is being rebuilt."))
    } else {
        Finding::new(&data::GROUP_DEGRADED, name, format!("Group {name} lacks a replica or a shard."))
    }
}

/// Returns a finding if the group has data on a node that does not suit its class or its node selector.
pub(super) fn misplaced_finding(state: &State, name: &Name, group: &Group) -> Option<Finding> {
    let nodes: BTreeSet<_> = group.misplaced_stores().map(|store| store.node).collect();
    let nodes = (!nodes.is_empty()).then(|| super::nodes::node_listing(state, &nodes))?;
    let cause = format!("Group {name} is for {}, but still has data elsewhere, on {nodes}.", group.filter());
    let finding = Finding::new(&data::GROUP_MISPLACED, name, cause);
    Some(match state.placer().check_placeable(group, group.filter()) {
        Ok(()) => finding.impact("The data moves as soon as suitable nodes have space for it."),
        Err(shortage) => finding.impact("The data cannot move.").detail(shortage.cause),
    })
}

/// Returns a finding if the group has written stripes with shards missing.
pub(super) fn undersized_finding(state: &State, live: &Live, name: &Name, group: &Group) -> Option<Finding> {
    let stripes = live.storage.undersized_stripes.get(&group.id)?;
    let mut cause = format!("Group {name} has written {stripes} of its stripes with shards missing.");
    let absent = group
        .shard_layout
        .regular()
        .filter(|it| !super::has_usable_replicas(state, live, it.node, group.class_of(it)));
    let absent: Vec<_> = absent.map(|store| state.membership().node_name(store.node)).collect();
    if !absent.is_empty() {
        cause += &format!(" The shards on {} cannot be written.", listing("node", absent));
    }
    let finding = Finding::new(&data::STRIPES_UNDERSIZED, name, cause);
    Some(finding.impact("These stripes survive fewer failures, possibly none."))
}

/// Returns true if the owner of every group has reported that all replicas and shards are complete.
///
/// The absence of a finding is not enough: a group that changes its owner during the report is in no node's part of it.
pub(in crate::service) fn has_full_redundancy(state: &State, live: &Live) -> bool {
    let mut groups = state.catalog().groups().iter().filter(|(name, _)| state.catalog().has_log_volume(name));
    groups.all(|(name, group)| {
        // A failover and the check before a maintenance go by the control state, which trails the owner.
        let is_recorded = state.lanes().stale_replicas(group) == 0
            && group.usage.incomplete == 0
            && group.usage.incomplete_shards == 0;
        live.storage.groups.contains_key(&group.id)
            && own_health(state, live, name, group) == Health::Ok
            && (is_recorded || !group.can_fail_over())
    })
}
