//! Health of volume groups and of the cluster, derived from the control state and the data path's report.
//!
//! The summary of the cluster starts from the faults, so that its cost does not depend on the number of healthy
//! volumes. `docs/design/health.md` has the design.

mod causes;
mod dependencies;
mod devices;
mod loss;
mod paths;
mod redundancy;
mod single_points;
mod space;
mod symptoms;
#[cfg(test)]
mod tests;
mod upkeep;

use std::fmt::Display;

pub(super) use self::causes::fault_warnings;
pub use self::causes::omit_effects_of_lost_quorum;
pub(super) use self::dependencies::{dependency_warnings, weak_base_warning};
pub use self::loss::node_loss;
pub(super) use self::loss::{device_loss, erasure_loss, no_loss};
pub use self::paths::sole_paths;
pub(super) use self::redundancy::Redundancy;
pub(super) use self::single_points::consequences_of_loss;
pub use self::single_points::{single_points_of_failure, sole_relays};
pub(super) use self::symptoms::io_warning;
use self::symptoms::{io_health, suspects};
pub(super) use self::upkeep::{host_findings, recovery_findings, upkeep_findings};
use super::Live;
use ashlar_api::Health;
use ashlar_state::{Device, Group, Name, NodeId, State, Volume};

/// The impairment of a node that has had no lease for a while.
pub const NO_LEASE_WARNING: &str =
    "the node has no lease; its paths to log-structured volumes and to other nodes' volumes are inaccessible";

/// The problem of a node that has no path for full-size packets to most others.
pub const CUT_OFF_WARNING: &str = "most other nodes do not answer its full-size probes; check the cables, the MTU and the \
     error counters of its network interfaces and switch ports";

/// Maximum number of names in a [`listing`].
const NAMES_MAX: usize = 5;

/// Formats the first few of `names` after their `noun`, as in `groups a, b and 7 more`.
fn listing<T: Display>(noun: &str, names: impl IntoIterator<Item = T>) -> String {
    let mut names = names.into_iter();
    let listed: Vec<_> = names.by_ref().take(NAMES_MAX).map(|name| name.to_string()).collect();
    let (plural, listed) = (if listed.len() == 1 { "" } else { "s" }, listed.join(", "));
    match names.count() {
        0 => format!("{noun}{plural} {listed}"),
        more => format!("{noun}s {listed} and {more} more"),
    }
}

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
    state.devices().of_node(node).filter(|device| device.is_open() && !is_faulty(live, device)).count()
}

/// Returns true if the replicas on `node` can be written.
fn has_usable_replicas(state: &State, live: &Live, node: NodeId) -> bool {
    state.membership().incarnation_of(node).is_some() && usable_devices(state, live, node) > 0
}

/// Returns the health of a group as far as its nodes and devices tell. A group that is idle or was never
/// written does not notice that it has too few of them.
fn placement_health(state: &State, live: &Live, name: &Name, group: &Group) -> Health {
    let (is_available, is_full) = if group.spans_nodes() {
        let redundancy = Redundancy::of(state, live, group);
        (redundancy.outage().is_none(), redundancy.is_full() && !group.is_spreading())
    } else if state.catalog().has_log_volume(name) {
        let usable = usable_devices(state, live, group.owner);
        (usable >= group.policy.min_replicas.into(), usable >= group.policy.width().into())
    } else {
        return Health::Ok;
    };
    match is_available && state.master_keys().can_open(group.owner, group) {
        false => Health::Unavailable,
        true if is_full => Health::Ok,
        true => Health::Degraded,
    }
}

/// Returns the health of one group, which is no better than its hosts find it, and than that of the groups that
/// it depends on.
pub(super) fn group_health(state: &State, live: &Live, name: &Name, group: &Group) -> Health {
    let needed = state.catalog().dependencies(name).into_keys();
    let needed = needed.map(|name| own_health(state, live, &name, &state.catalog().groups()[&name]));
    let observed = state.catalog().volumes_of(name).map(|volume| io_health(state, live, volume));
    needed.chain(observed).fold(own_health(state, live, name, group), Health::max)
}

/// Explains why the nodes, devices and keys of a group do not suffice, if that is so.
pub(super) fn explain_outage(state: &State, live: &Live, name: &Name, group: &Group) -> Option<String> {
    let outage = group.spans_nodes().then(|| Redundancy::of(state, live, group).explain_outage(name));
    outage.flatten().or_else(|| {
        let owner = state.membership().node_name(group.owner);
        (!state.master_keys().can_open(group.owner, group))
            .then(|| format!("node {owner} lacks its master key; see `ashlar master-key status`"))
    })
}

/// Returns the warnings about one group: why it is not ok, and which of its clones have less redundant bases.
pub(super) fn warnings_of_group(state: &State, live: &Live, name: &Name, group: &Group) -> Vec<String> {
    let volumes = || state.catalog().volumes_of(name);
    let observed = volumes().filter_map(|volume| io_warning(state, live, volume)).take(NAMES_MAX);
    let clones = volumes().filter(|volume| state.catalog().is_listed(volume));
    let weak = clones.filter_map(|volume| weak_base_warning(state, volume)).take(NAMES_MAX);
    let outage = explain_outage(state, live, name, group).into_iter();
    outage.chain(observed).chain(dependency_warnings(state, live, name)).chain(weak).collect()
}

fn own_health(state: &State, live: &Live, name: &Name, group: &Group) -> Health {
    if live.storage.unavailable.contains_key(&group.id)
        || state.catalog().volumes_of(name).any(|volume| is_down(state, live, volume))
    {
        return Health::Unavailable;
    }
    match placement_health(state, live, name, group) {
        Health::Ok if live.storage.degraded.contains_key(&group.id) => Health::Degraded,
        health => health,
    }
}

/// Returns the groups that have replicas on `node` and on other nodes. The warnings about devices stand for the rest.
fn spanning_groups(state: &State, node: NodeId) -> impl Iterator<Item = (&Name, &Group)> {
    state.catalog().stored_groups_of(node).filter(|(_, group)| group.spans_nodes())
}

/// Returns the groups whose data has yet to reach the nodes of their new failure domain.
fn spreading_groups(state: &State) -> impl Iterator<Item = &Name> {
    state.catalog().moving_groups().filter(|(_, group)| group.is_spreading()).map(|(name, _)| name)
}

/// Returns true if `node` has replicas of [`spanning_groups`], but cannot write them.
fn has_failed_replicas(state: &State, live: &Live, node: NodeId) -> bool {
    !has_usable_replicas(state, live, node) && spanning_groups(state, node).next().is_some()
}

fn failed_replica_nodes<'a>(state: &'a State, live: &'a Live) -> impl Iterator<Item = NodeId> + 'a {
    state.membership().nodes().keys().copied().filter(|node| has_failed_replicas(state, live, *node))
}

/// Returns true if the owner of a group lacks its master key.
fn has_locked_group(state: &State) -> bool {
    let keys = state.master_keys().used();
    let lacks_key = |node: &&NodeId| keys.iter().any(|key| !state.master_keys().has_key(**node, Some(*key)));
    let is_locked = |(name, group): (&Name, &Group)| {
        !state.master_keys().can_open(group.owner, group) && state.catalog().has_log_volume(name)
    };
    state
        .membership()
        .nodes()
        .keys()
        .filter(lacks_key)
        .any(|node| state.catalog().groups_of(*node).any(is_locked))
}

/// Returns the groups on `node` that lack an owner, or the replicas or shards that they need.
fn blocked_groups<'a>(state: &'a State, live: &'a Live, node: NodeId) -> impl Iterator<Item = &'a Name> {
    spanning_groups(state, node)
        .filter(|(name, group)| placement_health(state, live, name, group) == Health::Unavailable)
        .map(|it| it.0)
}

/// Returns the health of the cluster: that of its worst group, and at best degraded while a device is
/// unusable, a node is impaired, or a node does not answer and has not been replaced.
pub(super) fn node_health(state: &State, live: &Live) -> Health {
    let storage = &live.storage;
    let devices = || state.devices().all().values().filter(|it| it.is_open() && !live.is_replaced(it.node));
    let lacks_devices = |node: &NodeId| {
        usable_devices(state, live, *node) == 0
            && state.catalog().usage_of(*node).log_volumes > 0
            && state
                .catalog()
                .groups_of(*node)
                .any(|(name, group)| !group.spans_nodes() && state.catalog().has_log_volume(name))
    };
    let observed = suspects(state, live).map(|volume| io_health(state, live, volume)).max();
    if observed == Some(Health::Unavailable)
        || storage.unavailable.keys().any(|group| state.catalog().group_by_id(*group).is_some())
        || has_locked_group(state)
        || live.faults.keys().any(|volume| state.catalog().volumes().contains_key(volume))
        || live.unknown.keys().any(|node| state.catalog().usage_of(*node).volumes > 0)
        || (storage.is_incomplete
            && !live.unknown.contains_key(&state.local_node())
            && state.usage().log_volumes > 0)
        || state.membership().nodes().keys().any(lacks_devices)
        || failed_replica_nodes(state, live).any(|node| blocked_groups(state, live, node).next().is_some())
    {
        Health::Unavailable
    } else if observed == Some(Health::Degraded)
        || !live.impairments.is_empty()
        || !live.hung_stores.is_empty()
        || !storage.degraded.is_empty()
        || storage.is_incomplete
        || live.unknown.keys().any(|node| !live.is_replaced(*node))
        || devices().any(|device| is_faulty(live, device))
        || failed_replica_nodes(state, live).next().is_some()
        || spreading_groups(state).next().is_some()
    {
        Health::Degraded
    } else {
        Health::Ok
    }
}
