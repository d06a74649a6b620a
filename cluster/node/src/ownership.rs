//! The devices and lanes of the control state that this node is responsible for.

use ashlar_engine::ids::LaneKey;
use ashlar_state::{Device, Group, State};

/// Returns the node's devices, including removed ones.
pub(crate) fn devices(state: &State) -> impl Iterator<Item = &Device> {
    state.local_devices()
}

/// Returns the keys of a group's lanes, in order.
pub(crate) fn lane_keys(group: &Group) -> impl Iterator<Item = LaneKey> + use<> {
    group.lanes().map(|lane| LaneKey(lane.0))
}
