//! The findings about groups and the cluster, derived from the control state and the nodes' reports.
//!
//! The findings of the cluster start from the faults, so that their cost does not depend on the number of healthy
//! volumes. `docs/design/health.md` has the design.

mod causes;
mod dependencies;
mod devices;
mod groups;
mod loss;
mod nodes;
mod paths;
mod redundancy;
mod single_points;
mod space;
mod symptoms;
#[cfg(test)]
mod tests;
mod upkeep;

use std::fmt::Display;

pub(super) use self::causes::fault_findings;
pub(super) use self::groups::{group_findings, has_full_redundancy, volume_findings};
pub(super) use self::loss::{
    check_accepted, copy_loss, device_loss, erasure_loss, is_within, no_loss, node_loss,
};
pub(super) use self::nodes::outlook;
pub use self::paths::sole_paths;
pub(super) use self::redundancy::{Redundancy, replica_count};
pub(super) use self::single_points::consequences_of_loss;
pub(super) use self::single_points::single_points_of_failure;
pub use self::single_points::sole_relays;
pub(super) use self::upkeep::{host_findings, recovery_findings, upkeep_findings};
use super::Live;
use ashlar_api::Health;
use ashlar_state::{Device, DeviceClass, Group, Name, NodeId, State, Volume};

/// Maximum number of names in a [`listing`].
const NAMES_MAX: usize = 5;

/// Formats the first few of `names` after their `noun`, as in `groups a, b and 7 more`.
fn listing<T: Display>(noun: &str, names: impl IntoIterator<Item = T>) -> String {
    let mut names = names.into_iter();
    let listed: Vec<_> = names.by_ref().take(NAMES_MAX).map(|name| name.to_string()).collect();
    let plural = if listed.len() == 1 { "" } else { "s" };
    let listed = listed.join(", ");
    match names.count() {
        0 => format!("{noun}{plural} {listed}"),
        more => format!("{noun}s {listed} and {more} more"),
    }
}

/// Formats a reason that a node has reported as a sentence.
fn sentence(reason: &str) -> String {
    let mut text = format!("{reason}.");
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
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

fn usable_devices(state: &State, live: &Live, node: NodeId, class: DeviceClass) -> usize {
    let members = state.devices().of_node(node).filter(|device| class.includes(device.class));
    members.filter(|device| device.is_open() && !is_faulty(live, device)).count()
}

/// Returns true if the replicas of `class` on `node` can be written.
fn has_usable_replicas(state: &State, live: &Live, node: NodeId, class: DeviceClass) -> bool {
    state.membership().incarnation_of(node).is_some() && usable_devices(state, live, node, class) > 0
}

/// Returns the health of a group as far as its nodes and devices tell. A group that is idle or was never
/// written does not notice that it has too few of them.
fn placement_health(state: &State, live: &Live, name: &Name, group: &Group) -> Health {
    let (is_available, is_full) = if !group.is_only_on(group.owner) {
        let redundancy = Redundancy::of(state, live, group);
        (redundancy.outage().is_none(), redundancy.is_full() && !group.is_spreading())
    } else if state.catalog().has_log_volume(name) {
        let usable = usable_devices(state, live, group.owner, group.class_on(group.owner));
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

/// Returns the state of a group without its I/O and its dependencies, which decides what its finding is.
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

/// Returns true if `node` has replicas of groups that other nodes store too, but cannot write them.
fn has_failed_replicas(state: &State, live: &Live, node: NodeId) -> bool {
    !has_usable_replicas(state, live, node, DeviceClass::ANY)
        && state.catalog().stored_groups_of(node).any(|(_, group)| !group.is_only_on(node))
}
