//! Health of volume groups and of the node, derived from the control state and the data path's report.

use super::Live;
use crate::api::Health;
use ashlar_state::{Device, Group, Name, State, Volume};

/// Returns true unless the volume is known to be served.
fn is_down(live: &Live, volume: &Volume) -> bool {
    live.faults.contains_key(&volume.id) || (live.storage.is_incomplete && volume.backing.is_log())
}

/// Returns true if the device has failed or is missing.
fn is_faulty(live: &Live, device: &Device) -> bool {
    device.failure.is_some() || live.storage.faults.contains_key(&device.id)
}

/// Returns the health of one group.
pub(super) fn group_health(state: &State, live: &Live, name: &Name, group: &Group) -> Health {
    // A group that is idle or was never written does not notice that it has too few devices.
    let devices =
        state.devices().values().filter(|device| device.is_open() && !is_faulty(live, device)).count();
    let has_fewer_devices_than =
        |needed: u8| devices < needed.into() && state.volumes_of(name).any(|volume| volume.backing.is_log());
    if live.storage.unavailable.contains_key(&group.id)
        || state.volumes_of(name).any(|volume| is_down(live, volume))
        || has_fewer_devices_than(1)
    {
        Health::Unavailable
    } else if live.storage.degraded.contains_key(&group.id) || has_fewer_devices_than(group.policy.replicas) {
        Health::Degraded
    } else {
        Health::Ok
    }
}

/// Returns the health of the node: that of its worst group, and at best degraded while a device is unusable.
pub(super) fn node_health(state: &State, live: &Live) -> Health {
    let storage = &live.storage;
    let devices = || state.devices().values().filter(|device| device.is_open());
    if state.groups().values().any(|group| storage.unavailable.contains_key(&group.id))
        || state.volumes().values().any(|volume| is_down(live, volume))
        || (devices().all(|device| is_faulty(live, device)) && state.log_volumes().next().is_some())
    {
        Health::Unavailable
    } else if !storage.degraded.is_empty()
        || storage.is_incomplete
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
