//! Health of volume groups and of the cluster, derived from the control state and the data path's report.
//!
//! The summary of the cluster starts from the faults, so that its cost does not depend on the number of healthy
//! volumes.

use super::Live;
use crate::api::Health;
use ashlar_state::{Device, Group, Name, NodeId, State, Volume};

/// Maximum number of groups that get a warning of their own.
const GROUP_WARNINGS_MAX: usize = 20;

/// Returns true unless the volume is known to be served.
fn is_down(state: &State, live: &Live, volume: &Volume) -> bool {
    live.volume_fault(state, volume).is_some()
        || (live.storage.is_incomplete && volume.backing.is_log() && state.is_local(volume))
}

/// Returns true if the device has failed, is missing, or is on a node that did not answer.
fn is_faulty(live: &Live, device: &Device) -> bool {
    live.device_fault(device).is_some()
}

fn usable_devices(state: &State, live: &Live, node: NodeId) -> usize {
    state.devices_of(node).filter(|device| device.is_open() && !is_faulty(live, device)).count()
}

/// Returns true if the replicas of shared groups on `node` can be written.
fn has_usable_replicas(state: &State, live: &Live, node: NodeId) -> bool {
    state.incarnation_of(node).is_some() && usable_devices(state, live, node) > 0
}

/// Returns the health of a group as far as its nodes and devices tell. A group that is idle or was never
/// written does not notice that it has too few of them.
fn placement_health(state: &State, live: &Live, name: &Name, group: &Group) -> Health {
    let usable = match group.is_shared() {
        true => {
            let is_usable =
                |index: &usize| group.writable_nodes(*index).all(|it| has_usable_replicas(state, live, it));
            (0..group.replica_nodes.len()).filter(is_usable).count()
        }
        false if state.has_log_volume(name) => usable_devices(state, live, group.owner),
        false => return Health::Ok,
    };
    let needed = if group.is_shared() { group.policy.replicas } else { group.policy.width() };
    if usable < group.policy.min_replicas.into() || !state.has_live_owner(group) {
        Health::Unavailable
    } else if usable < needed.into()
        || !group.shard_nodes.iter().all(|it| has_usable_replicas(state, live, *it))
    {
        Health::Degraded
    } else {
        Health::Ok
    }
}

/// Returns the health of one group, which is no better than that of the groups that its clones inherit from, and
/// of the block stores of all these.
pub(super) fn group_health(state: &State, live: &Live, name: &Name, group: &Group) -> Health {
    let with_store = |name: &Name, group: &Group| {
        let store = state.block_store_of(name).map(|(name, store)| own_health(state, live, name, store));
        store.into_iter().fold(own_health(state, live, name, group), Health::max)
    };
    let bases = state.volumes_of(name).flat_map(|volume| state.ancestors_of(volume));
    let parents = bases.map(Volume::group).map(|name| with_store(&name, &state.groups()[&name]));
    parents.fold(with_store(name, group), Health::max)
}

fn own_health(state: &State, live: &Live, name: &Name, group: &Group) -> Health {
    if live.storage.unavailable.contains_key(&group.id)
        || state.volumes_of(name).any(|volume| is_down(state, live, volume))
    {
        return Health::Unavailable;
    }
    match placement_health(state, live, name, group) {
        Health::Ok if live.storage.degraded.contains_key(&group.id) => Health::Degraded,
        health => health,
    }
}

/// Returns the nodes that have replicas of shared groups, but cannot write them.
fn failed_replica_nodes<'a>(state: &'a State, live: &'a Live) -> impl Iterator<Item = NodeId> + 'a {
    let has_failed =
        |node: &NodeId| state.stored_group_count(*node) > 0 && !has_usable_replicas(state, live, *node);
    state.nodes().keys().copied().filter(has_failed)
}

/// Returns the shared groups on `node` that lack an owner or their minimum of replicas.
fn blocked_groups<'a>(state: &'a State, live: &'a Live, node: NodeId) -> impl Iterator<Item = &'a Name> {
    let groups = state.stored_groups_of(node);
    groups
        .filter(|(name, group)| placement_health(state, live, name, group) == Health::Unavailable)
        .map(|it| it.0)
}

/// Returns the health of the cluster: that of its worst group, and at best degraded while a device is
/// unusable or a node does not answer, unless that node has been replaced.
pub(super) fn node_health(state: &State, live: &Live) -> Health {
    let storage = &live.storage;
    let devices = || state.devices().values().filter(|it| it.is_open() && !live.is_replaced(it.node));
    let lacks_devices = |node: &NodeId| {
        usable_devices(state, live, *node) == 0
            && state.usage_of(*node).log_volumes > 0
            && state.groups_of(*node).any(|(name, group)| !group.is_shared() && state.has_log_volume(name))
    };
    if storage.unavailable.keys().any(|group| state.group_by_id(*group).is_some())
        || live.faults.keys().any(|volume| state.volumes().contains_key(volume))
        || live.unknown.keys().any(|node| state.usage_of(*node).volumes > 0)
        || (storage.is_incomplete && state.usage().log_volumes > 0)
        || state.nodes().keys().any(lacks_devices)
        || failed_replica_nodes(state, live).any(|node| blocked_groups(state, live, node).next().is_some())
    {
        Health::Unavailable
    } else if !storage.degraded.is_empty()
        || storage.is_incomplete
        || live.has_bad_links
        || live.unknown.keys().any(|node| !live.is_replaced(*node))
        || devices().any(|device| is_faulty(live, device))
        || failed_replica_nodes(state, live).next().is_some()
    {
        Health::Degraded
    } else {
        Health::Ok
    }
}

/// Returns the warnings about groups that are unavailable or degraded.
pub(super) fn group_warnings(state: &State, live: &Live) -> Vec<String> {
    let storage = &live.storage;
    let mut warnings = Vec::new();
    if storage.is_incomplete {
        warnings.push("the storage engine did not report its state: the health of groups is unknown".into());
    }
    warnings.extend(failed_replica_nodes(state, live).map(|node| replica_node_warning(state, live, node)));

    let only_degraded = storage.degraded.keys().filter(|group| !storage.unavailable.contains_key(group));
    let mut groups: Vec<_> = storage
        .unavailable
        .keys()
        .chain(only_degraded)
        .filter_map(|group| state.group_by_id(*group))
        .collect();
    // The warning about a failed replica node stands for the groups that it degrades.
    groups.retain(|(name, group)| {
        storage.unavailable.contains_key(&group.id)
            || !group.is_shared()
            || placement_health(state, live, name, group) == Health::Ok
    });
    groups.sort_by_key(|(name, group)| (!storage.unavailable.contains_key(&group.id), *name));
    for (name, group) in groups.iter().take(GROUP_WARNINGS_MAX) {
        if let Some(why) = storage.unavailable.get(&group.id) {
            warnings.push(format!("group {name} is unavailable: {why}"));
        } else if let Some(bytes) = storage.degraded.get(&group.id) {
            let missing = match group.policy.erasure_code {
                Some(_) => format!("{bytes} bytes of its data lack a shard or a replica"),
                None => {
                    format!("{bytes} bytes of its data have fewer than {} replicas", group.policy.replicas)
                }
            };
            warnings.push(match (group.is_shared(), bytes) {
                (true, 1..) if storage.rebuilds.contains_key(&group.id) => {
                    format!("group {name} is degraded: {missing}. They are being rebuilt")
                }
                (true, 0) => format!("group {name} is degraded: a replica does not receive its writes"),
                (true, _) => format!(
                    "group {name} is degraded: {missing}. They are rebuilt while its replica nodes have free space"
                ),
                (false, _) => format!(
                    "group {name} is degraded: {missing}. Reconnect the missing device, or add another: `ashlar \
                     device add PATH`"
                ),
            });
        }
    }
    if groups.len() > GROUP_WARNINGS_MAX {
        let more = groups.len() - GROUP_WARNINGS_MAX;
        warnings.push(format!("{more} more groups are unavailable or degraded; see `ashlar group list`"));
    }
    warnings
}

fn replica_node_warning(state: &State, live: &Live, node: NodeId) -> String {
    let record = &state.nodes()[&node];
    let (name, groups) = (&record.name, state.stored_group_count(node));
    let blocked = match blocked_groups(state, live, node).count() {
        0 => String::new(),
        blocked => format!(", unavailable: {blocked}"),
    };
    let remedy = if record.abandoned && !blocked.is_empty() {
        "A group gets a new replica only while it has its minimum; see `ashlar group set --min-replicas`"
            .to_owned()
    } else if record.abandoned {
        "Add a storage node in another failure domain to take its place".to_owned()
    } else if record.removed {
        format!("If its data is lost for good, run `ashlar node remove --force {name}`")
    } else if live.healing.as_ref().is_some_and(|leader| leader.lost_in_ms.contains_key(&node)) {
        format!("The node is down; {}", live.outlook(node))
    } else {
        format!(
            "Restore the node and its devices; if it is lost for good, run `ashlar node remove --force {name}`"
        )
    };
    format!("the replicas on node {name} cannot be used (groups: {groups}{blocked}). {remedy}")
}
