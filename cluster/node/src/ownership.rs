//! The devices and groups of the control state that this node is responsible for.
//!
//! The storage modules enumerate devices and groups through these functions.

use ashlar_engine::ids::LaneKey;
use ashlar_state::{Device, Group, Name, State};

/// Returns the node's devices, including removed ones.
pub(crate) fn devices(state: &State) -> impl Iterator<Item = &Device> {
    state.local_devices()
}

/// Returns the groups that never leave this node.
pub(crate) fn groups(state: &State) -> impl Iterator<Item = (&Name, &Group)> {
    state.local_groups().filter(|(_, group)| !group.is_shared())
}

/// Returns those of [`groups`] that contain a log-structured volume.
pub(crate) fn log_groups(state: &State) -> impl Iterator<Item = (&Name, &Group)> {
    state.log_groups().filter(|(_, group)| !group.is_shared())
}

/// Returns the shared groups that this node owns, except those whose first volume is still being created.
pub(crate) fn shared_groups(state: &State) -> impl Iterator<Item = (&Name, &Group)> {
    state.owned_shared_groups().filter(|(name, _)| state.has_log_volume(name))
}

/// Returns the keys of a group's lanes, in order.
pub(crate) fn lane_keys(group: &Group) -> impl Iterator<Item = LaneKey> + use<> {
    group.lanes().map(|lane| LaneKey(lane.0))
}
