//! Health of volume groups and of the cluster, derived from the control state and the data path's report.

use super::Live;
use crate::api::Health;
use ashlar_state::{Device, Group, Name, NodeId, State, Volume};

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
    let is_usable = |device: &&Device| device.node == node && device.is_open() && !is_faulty(live, device);
    state.devices().values().filter(is_usable).count()
}

/// Returns the health of one group.
pub(super) fn group_health(state: &State, live: &Live, name: &Name, group: &Group) -> Health {
    // A group that is idle or was never written does not notice that it has too few devices.
    let devices = usable_devices(state, live, group.owner);
    let has_fewer_devices_than =
        |needed: u8| devices < needed.into() && state.volumes_of(name).any(|volume| volume.backing.is_log());
    if live.storage.unavailable.contains_key(&group.id)
        || state.volumes_of(name).any(|volume| is_down(state, live, volume))
        || has_fewer_devices_than(1)
    {
        Health::Unavailable
    } else if live.storage.degraded.contains_key(&group.id) || has_fewer_devices_than(group.policy.replicas) {
        Health::Degraded
    } else {
        Health::Ok
    }
}

/// Returns the health of the cluster: that of its worst group, and at best degraded while a device is
/// unusable or a node does not answer.
pub(super) fn node_health(state: &State, live: &Live) -> Health {
    let storage = &live.storage;
    let devices = || state.devices().values().filter(|device| device.is_open());
    let lacks_devices =
        |node: &NodeId| state.usage_of(*node).log_volumes > 0 && usable_devices(state, live, *node) == 0;
    if state.groups().values().any(|group| storage.unavailable.contains_key(&group.id))
        || state.volumes().values().any(|volume| is_down(state, live, volume))
        || state.nodes().keys().any(lacks_devices)
    {
        Health::Unavailable
    } else if !storage.degraded.is_empty()
        || storage.is_incomplete
        || !live.unknown.is_empty()
        || devices().any(|device| is_faulty(live, device))
    {
        Health::Degraded
    } else {
        Health::Ok
    }
}

/// Returns one warning for each group that the storage engine reports as unavailable or degraded.
pub(super) fn group_warnings(state: &State, live: &Live) -> Vec<String> {
    let storage = &live.storage;
    let mut warnings = Vec::new();
    if storage.is_incomplete {
        warnings.push("the storage engine did not report its state: the health of groups is unknown".into());
    }
    for (name, group) in state.groups() {
        if let Some(why) = storage.unavailable.get(&group.id) {
            warnings.push(format!("group {name} is unavailable: {why}"));
        } else if let Some(bytes) = storage.degraded.get(&group.id) {
            warnings.push(format!(
                "group {name} is degraded: {bytes} bytes of its data have fewer than {} replicas. Reconnect the \
                 missing device, or add another: `ashlar device add PATH`",
                group.policy.replicas
            ));
        }
    }
    warnings
}
