//! The findings about pools that are low on space.

use std::collections::BTreeMap;

use ashlar_api::{Finding, codes};
use ashlar_state::{Device, DeviceClass, Group, NodeId, OperationKind, State};

use super::listing;
use crate::service::space::of_class;
use crate::service::{IoSymptom, Live, PoolSpace};

/// Deleting data is advised only if data takes at least this share of the cluster's devices, in percent.
const DATA_PERCENT_MIN: u64 = 33;

/// Returns a finding for each node whose pool is low on space.
pub(super) fn space_findings(state: &State, live: &Live) -> Vec<(NodeId, Finding)> {
    // This visits every group, which a cluster with enough space does not pay for.
    let mut percents = BTreeMap::new();
    let mut findings = Vec::new();
    for (&node, pool) in live.storage.pools.iter().filter(|(_, it)| it.is_low || it.spare_bytes() == 0) {
        let class = pool.class;
        let of_class = of_class(state, pool.class);
        let devices = || {
            state.devices().of_node(node).filter(|device| device.is_open() && class.includes(device.class))
        };
        let is_faulty = |device: &Device| live.device_fault(device).is_some();
        let has_faulty_device = devices().any(is_faulty);
        let waiting = if pool.spare_bytes() == 0 { waiting_work(state, node) } else { Vec::new() };
        // The operator may have lowered the threshold of the warning, but must still learn why something has stopped.
        let needs_attention = pool.is_low || !waiting.is_empty() || has_failed_writes(state, live, node);
        // The figures of a node without a working device are those from before the fault.
        if !needs_attention || (has_faulty_device && devices().all(is_faulty)) {
            continue;
        }
        let other_cause = if has_faulty_device {
            Some("A device of the node cannot be used.".to_owned())
        } else if live
            .storage
            .free_bytes(node, class)
            .is_some_and(|it| it.saturating_sub(pool.free_bytes) > pool.total_bytes / 2)
        {
            Some("Each replica needs its own device, and the smaller devices are full.".to_owned())
        } else {
            let percent = *percents.entry(class).or_insert_with(|| data_percent(state, live, class));
            (percent < DATA_PERCENT_MIN).then(|| {
                format!("The data of the groups that are online takes only {percent} % of the cluster's devices{of_class}.")
            })
        };
        let name = state.membership().node_name(node);
        let free = format!(
            "Only {} % of the pool{of_class} of node {name} is free ({} MiB).",
            pool.free_bytes / (pool.total_bytes / 100).max(1),
            pool.free_bytes >> 20
        );
        let finding = match other_cause {
            Some(cause) => Finding::new(&codes::space::POOL_TOO_SMALL, name, format!("{free} {cause}")),
            None => Finding::new(&codes::space::SPACE_LOW, name, free),
        };
        let finding = finding.impact(format!(
            "Background work stops at {} %, and writes to thin volumes fail when the pool is full.",
            PoolSpace::HOST_RESERVE_PERCENT
        ));
        findings.push((node, waiting.into_iter().fold(finding, Finding::impact)));
    }
    findings
}

/// Returns the share of the cluster's devices of `class` that live data takes with its redundancy, in percent.
fn data_percent(state: &State, live: &Live, class: DeviceClass) -> u64 {
    let stored = live.storage.live_bytes.iter().filter_map(|(id, bytes)| {
        let policy =
            state.catalog().group_by_id(*id).filter(|(_, group)| group.class.overlaps(class))?.1.policy;
        Some(
            bytes.saturating_mul(policy.width().into())
                / policy.erasure_code.map_or(1, |code| u64::from(code.data())),
        )
    });
    let sizes = state
        .devices()
        .all()
        .values()
        .filter(|it| it.is_open() && class.includes(it.class))
        .map(|device| device.size_bytes);
    stored.fold(0, u64::saturating_add) / (sizes.fold(0, u64::saturating_add) / 100).max(1)
}

/// Returns true if hosts get errors for lack of space from a volume that is stored on `node`.
fn has_failed_writes(state: &State, live: &Live, node: NodeId) -> bool {
    let failing = live.symptoms.iter().filter(|(_, all)| all.iter().any(|(it, _)| *it == IoSymptom::NoSpace));
    let mut volumes = failing.filter_map(|(id, _)| state.catalog().volumes().get(id));
    volumes.any(|volume| state.catalog().groups()[&volume.group()].is_stored_on(node))
}

/// Describes the work that waits while `node` has only its host reserve left, in one sentence for each kind.
fn waiting_work(state: &State, node: NodeId) -> Vec<String> {
    let catalog = state.catalog();
    let operations =
        state.operations().running().filter(|it| it.failure().is_some()).filter_map(|operation| {
            let OperationKind::MirrorTransfer { group, .. } = &operation.kind else { return None };
            catalog.groups().get(group)?.is_stored_on(node).then(|| operation.id.to_string())
        });
    let is_converting =
        |group: &Group| group.conversion_demands().iter().any(|demand| demand.nodes == [node]);
    let groups = catalog.stored_groups_of(node).filter(|(_, group)| is_converting(group));
    let kinds: [(_, Vec<_>); 2] = [
        ("operation", operations.collect()),
        ("the new replicas of group", groups.map(|(name, _)| name.to_string()).collect()),
    ];
    let kinds = kinds.into_iter().filter(|(_, names)| !names.is_empty());
    kinds.map(|(noun, names)| format!("The lack of space delays {}.", listing(noun, names))).collect()
}
