//! API views of devices, groups, snapshots and operations.

use std::collections::BTreeSet;

use super::health::group_findings;
use super::{Live, SnapshotSpace};
use ashlar_api::{DeviceView, GroupView, Health, OperationView, SnapshotView, SnapshotVolumeView};
use ashlar_state::{Device, Group, Layout, Name, Operation, OperationKind, Snapshot, State, Volume};

/// Returns the view of one device.
pub fn device_view(state: &State, live: &Live, device: &Device) -> DeviceView {
    let drains = |operation: &&Operation| operation.kind.drained_device() == Some(device.id);
    let selected = live.storage.backends.get(&device.id);
    DeviceView {
        id: device.id,
        node: state.membership().node_name(device.node),
        path: device.path.clone(),
        size_bytes: device.size_bytes,
        class: device.class.to_string(),
        hardware: live.storage.hardware.get(&device.id).cloned().unwrap_or_default(),
        io: live.storage.device_io.get(&device.id).copied(),
        state: device.state,
        added_ms: device.added_ms,
        warning: None,
        space: live.storage.devices.get(&device.id).copied().unwrap_or_default(),
        last_known: live.last_known.as_ref().and_then(|last| last.device(&live.storage, device)),
        backend: selected.map(|selected| selected.backend),
        fallback_reason: selected.and_then(|selected| selected.fallback_reason.clone()),
        fault: live.device_fault(device).cloned(),
        operation: state.operations().running().find(drains).map(|operation| operation.id),
    }
}

/// Returns the view of one group.
pub fn group_view(state: &State, live: &Live, name: &Name, group: &Group) -> GroupView {
    let volumes: Vec<_> =
        state.catalog().volumes_of(name).filter(|it| state.catalog().is_listed(it)).collect();
    let clones = state.catalog().volumes_of(name).flat_map(|base| state.catalog().children_of(base.id));
    let layout = &group.layout;
    let node_name = |node| state.membership().node_name(node);
    let leaving_nodes = |layout: &Layout| {
        let nodes = layout.stores.iter().flat_map(|it| it.nodes().skip(usize::from(!it.is_leaving())));
        Vec::from_iter(nodes.map(node_name).collect::<BTreeSet<_>>())
    };
    let further_copysets = |layout: &Layout| -> Vec<Vec<String>> {
        (1..layout.copysets.len()).map(|at| layout.copyset_nodes(at).map(node_name).collect()).collect()
    };
    let findings = group_findings(state, live, name, group);
    GroupView {
        name: name.to_string(),
        labels: group.labels.to_map(),
        owner: state.membership().node_name(group.owner),
        compression: group.policy.compression,
        erasure_code: group.policy.erasure_code.map(String::from),
        replicas: group.policy.replicas,
        min_replicas: group.policy.min_replicas,
        failure_domain: group.failure_domain.to_string(),
        class: group.has_lanes().then(|| group.class.to_string()),
        node_selector: group.node_selector.as_ref().map(ToString::to_string),
        misplaced_nodes: BTreeSet::from_iter(group.misplaced_stores().map(|it| node_name(it.node)))
            .into_iter()
            .collect(),
        moving_bytes: live.storage.moving.get(&group.id).copied().unwrap_or(0),
        replica_nodes: group.replica_nodes().map(node_name).collect(),
        further_copysets: further_copysets(layout),
        draining_nodes: leaving_nodes(layout),
        spare_nodes: layout.spares().map(|store| node_name(store.node)).collect(),
        shard_nodes: group.shard_layout.copyset_nodes(0).map(node_name).collect(),
        further_shard_copysets: further_copysets(&group.shard_layout),
        draining_shard_nodes: leaving_nodes(&group.shard_layout),
        outdated_stripes: live.storage.outdated_stripes.get(&group.id).copied().unwrap_or(0),
        pinned: group.pinned.map(|node| state.membership().node_name(node)),
        lanes: group.policy.lanes,
        dedup: group.dedup.as_ref().map(|role| role.domain().to_string()),
        protected: group.is_protected,
        is_block_store: group.is_block_store(),
        encrypted: group.is_encrypted(),
        health: Health::of(&findings),
        findings,
        volumes: volumes.iter().map(|volume| volume.name.to_string()).collect(),
        size_bytes: volumes.iter().fold(0, |sum, volume| volume.size_bytes.saturating_add(sum)),
        snapshots: group.snapshots.len() as u64,
        clones: sorted_names(clones),
        space: live.storage.groups.get(&group.id).copied().unwrap_or_default(),
        last_known: live.last_known.as_ref().and_then(|last| last.group(&live.storage, group)),
        scrub: live.storage.scrubs.get(&group.id).copied(),
    }
}

/// Returns the view of one snapshot.
pub fn snapshot_view(
    state: &State,
    name: &Name,
    snapshot: &Snapshot,
    space: Option<&SnapshotSpace>,
) -> SnapshotView {
    let volumes = snapshot.volumes.iter().map(|(id, size_bytes)| SnapshotVolumeView {
        volume: state.catalog().volumes()[id].name.to_string(),
        volume_id: id.0,
        size_bytes: *size_bytes,
    });
    let mut volumes: Vec<_> = volumes.collect();
    volumes.sort_by(|a, b| a.volume.cmp(&b.volume));
    SnapshotView {
        name: format!("{name}@{}", snapshot.name),
        expires: state.is_expiring(snapshot),
        group: name.to_string(),
        id: snapshot.id,
        created_ms: snapshot.created_ms,
        protected: snapshot.is_protected,
        template: snapshot.is_template,
        volumes,
        clones: sorted_names(state.catalog().clones_of(name, snapshot.id)),
        exclusive_bytes: space.map(|space| space.exclusive_bytes),
        shared_bytes: space.map(|space| space.shared_bytes),
    }
}

/// Returns the view of one operation. Only drains of devices, rebuilds and checks need `live`.
pub fn operation_view(state: &State, live: &Live, operation: &Operation) -> OperationView {
    let recorded = operation.report.progress;
    let failure = operation.failure();
    let progress = match (&operation.kind, live.storage.operations.get(&operation.id)) {
        (_, Some(live)) => Some((live.done_bytes, live.total_bytes)),
        (OperationKind::DrainNode { .. }, None) => operation.is_running().then(|| {
            let load = state.placer().node_load(operation.runner());
            let left_bytes = load.bytes.saturating_add(load.draining_bytes);
            (recorded.total_bytes.saturating_sub(left_bytes), recorded.total_bytes.max(left_bytes))
        }),
        _ => (recorded.total_bytes > 0).then_some((recorded.done_bytes, recorded.total_bytes)),
    };
    OperationView {
        id: operation.id,
        kind: operation.kind.label().to_owned(),
        description: operation.kind.describe(),
        state: operation.state(),
        nodes: operation.nodes.iter().map(|node| state.membership().node_name(*node)).collect(),
        started_ms: operation.started_ms,
        ended_ms: operation.ended_ms,
        done_bytes: progress.map(|(done_bytes, _)| done_bytes),
        total_bytes: progress.map(|(_, total_bytes)| total_bytes),
        transferred_bytes: recorded.transferred_bytes,
        failure: failure.map(str::to_owned),
        remark: operation.report.message.clone().filter(|_| failure.is_none()),
        loss: operation.report.loss.as_deref().cloned(),
    }
}

fn sorted_names<'a>(volumes: impl Iterator<Item = &'a Volume>) -> Vec<String> {
    let mut names: Vec<_> = volumes.map(|volume| volume.name.to_string()).collect();
    names.sort_unstable();
    names
}
