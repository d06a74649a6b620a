//! The capacity and the usable free space of the cluster. `docs/design/health.md` has the design.

mod host_reserve;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use super::dedup::cluster_space;
use super::{LastKnown, Live};
use ashlar_api::{CapacityView, ClassCapacityView, LastKnownClusterSpaceView, SpaceView, usable_bytes};
use ashlar_state::{Device, DeviceClass, DeviceState, NodeId, State};

fn active_devices<'a>(state: &'a State, live: &'a Live) -> impl Iterator<Item = &'a Device> {
    state.devices().all().values().filter(|it| it.state == DeviceState::Active && !live.is_replaced(it.node))
}

/// Returns the words that restrict a statement to `class`, or none if that class has all devices of the cluster.
pub(super) fn of_class(state: &State, class: DeviceClass) -> String {
    match state.devices().classes().all(|own| class.includes(own)) {
        true => String::new(),
        false => format!(" of class {class}"),
    }
}

/// Returns the nodes that new replicas of `class` go to. As in the placer, a draining node counts only for lack of others.
fn storage_nodes(state: &State, live: &Live, class: DeviceClass) -> Vec<NodeId> {
    let works = |it: &Device| {
        it.state == DeviceState::Active
            && class.includes(it.class)
            && !live.storage.faults.contains_key(&it.id)
    };
    let nodes = state.membership().nodes().values().filter(|node| {
        !node.removed && !live.is_replaced(node.node_id) && state.devices().of_node(node.node_id).any(works)
    });
    let mut nodes: Vec<_> = nodes.collect();
    if nodes.iter().filter(|node| !node.draining).count() >= state.default_replica_counts(class).0.into() {
        nodes.retain(|node| !node.draining);
    }
    nodes.into_iter().map(|node| node.node_id).collect()
}

/// Returns the usable space of nodes with `free_bytes` of `class`. Too few of them store fewer replicas, down to the minimum.
fn usable_on(state: &State, class: DeviceClass, free_bytes: &[u64]) -> u64 {
    let (replicas, min_replicas) = state.default_replica_counts(class);
    let nodes = u8::try_from(free_bytes.len()).unwrap_or(u8::MAX);
    usable_bytes(free_bytes, 1, nodes.clamp(min_replicas, replicas))
}

/// Returns the capacity and usage of the devices of `class`, from present figures alone.
fn class_view(state: &State, live: &Live, class: DeviceClass) -> ClassCapacityView {
    let nodes = storage_nodes(state, live, class);
    let free = nodes.iter().filter_map(|node| {
        Some((state.membership().node_name(*node), live.storage.free_bytes(*node, class)?))
    });
    let node_free_bytes: BTreeMap<_, _> = free.collect();
    let free_bytes: Vec<_> = node_free_bytes.values().copied().collect();
    let devices = || active_devices(state, live).filter(|device| class.includes(device.class));
    ClassCapacityView {
        device_bytes: devices().map(|device| device.size_bytes).sum(),
        used_bytes: devices()
            .map(|device| live.storage.devices.get(&device.id).and_then(|space| space.used_bytes))
            .sum(),
        usable_free_bytes: (nodes.is_empty() || !free_bytes.is_empty())
            .then(|| usable_on(state, class, &free_bytes)),
        default_replicas: state.default_replica_counts(class).0,
        node_free_bytes,
    }
}

/// Returns the classes of the cluster's devices, and the composite classes that include any of them.
pub fn available_classes(state: &State) -> impl Iterator<Item = DeviceClass> {
    let is_used = |class: &DeviceClass| state.devices().classes().any(|own| class.includes(own));
    state.devices().classes().chain([DeviceClass::FLASH, DeviceClass::ANY].into_iter().filter(is_used))
}

/// Returns the capacity and usage of the cluster, from present figures alone.
pub(super) fn capacity_view(state: &State, live: &Live) -> CapacityView {
    let default_class = state.placer().default_class();
    let [all, default] = [DeviceClass::ANY, default_class].map(|class| class_view(state, live, class));
    CapacityView {
        // A million volumes of 1 EiB do not fit 64 bits; a sum that is off the scale reads as its end.
        provisioned_bytes: state.catalog().total_usage().provisioned_bytes.try_into().unwrap_or(u64::MAX),
        device_bytes: all.device_bytes,
        used_bytes: all.used_bytes,
        reclaimable_bytes: live.storage.reclaimable_bytes,
        usable_free_bytes: default.usable_free_bytes,
        default_replicas: default.default_replicas,
        default_class: default_class.to_string(),
        classes: available_classes(state)
            .map(|class| (class.to_string(), class_view(state, live, class)))
            .collect(),
    }
}

/// Returns the usable free space of `class`, with the last known figures of the nodes that `live` lacks.
pub fn last_known_usable_bytes(state: &State, live: &Live, class: DeviceClass) -> Option<u64> {
    Some(recall_usable_bytes(state, live, live.last_known.as_ref()?, class, &mut Vec::new()))
}

fn recall_usable_bytes(
    state: &State,
    live: &Live,
    last: &LastKnown,
    class: DeviceClass,
    ages_ms: &mut Vec<Option<u64>>,
) -> u64 {
    let free = storage_nodes(state, live, class).into_iter().map(|node| {
        live.storage.free_bytes(node, class).unwrap_or_else(|| {
            let (bytes, age_ms) = last.free_bytes(state, node, class);
            ages_ms.push(age_ms);
            bytes
        })
    });
    usable_on(state, class, &free.collect::<Vec<_>>())
}

fn recall_used_bytes(
    state: &State,
    live: &Live,
    last: &LastKnown,
    ages_ms: &mut Vec<Option<u64>>,
) -> Option<u64> {
    let mut by_node = BTreeMap::new();
    for device in active_devices(state, live) {
        let recalled = last.device(&live.storage, device);
        ages_ms.extend(recalled.map(|it| Some(it.age_ms)));
        let space = live.storage.devices.get(&device.id).copied().or(recalled.map(|it| it.space));
        let sum = by_node.entry(device.node).or_insert(Some(0_u64));
        *sum = sum.zip(space.and_then(|it| it.used_bytes)).map(|(sum, bytes)| sum.saturating_add(bytes));
    }
    let from_state = |node| {
        let load = state.placer().node_load(node);
        live.unknown.contains_key(&node).then_some(load.bytes.saturating_add(load.draining_bytes))
    };
    let used = by_node.into_iter().map(|(node, bytes)| {
        bytes.or_else(|| from_state(node).inspect(|_| ages_ms.push(last.state_age_ms(node))))
    });
    used.sum()
}

/// Returns the space of all groups, from present figures alone.
pub(super) fn present_space(state: &State, live: &Live) -> SpaceView {
    cluster_space(state, &mut |group| live.storage.groups.get(&group.id).copied().unwrap_or_default())
}

/// Returns the space of the cluster with last known figures, or `None` if it needs none.
pub(super) fn last_known_view(state: &State, live: &Live) -> Option<LastKnownClusterSpaceView> {
    let last = live.last_known.as_ref()?;
    let mut ages_ms = Vec::new();
    let usable_free_bytes =
        Some(recall_usable_bytes(state, live, last, state.placer().default_class(), &mut ages_ms));
    let used_bytes = recall_used_bytes(state, live, last, &mut ages_ms);
    let space = cluster_space(state, &mut |group| {
        let recalled = last.group(&live.storage, group);
        ages_ms.extend(recalled.map(|it| it.age_ms));
        live.storage.groups.get(&group.id).copied().or(recalled.map(|it| it.space)).unwrap_or_default()
    });
    let age_ms = ages_ms.into_iter().reduce(|a, b| Some(a?.max(b?)))?;
    Some(LastKnownClusterSpaceView { age_ms, usable_free_bytes, used_bytes, space })
}
