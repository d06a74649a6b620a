//! Health of volume groups and of the node, derived from the control state and the data path's report.

use super::Live;
use crate::api::Health;
use crate::state::{Device, Group, Name, State, Volume};

/// Returns true unless the volume is known to be served.
fn is_down(live: &Live, volume: &Volume) -> bool {
    live.faults.contains_key(&volume.id) || (live.storage.is_incomplete && volume.backing.is_log())
}

/// Returns the health of one group.
pub(super) fn group_health(state: &State, live: &Live, name: &Name, group: &Group) -> Health {
    let has_outage = live.storage.unavailable.contains_key(&group.id);
    if has_outage || state.volumes_of(name).any(|volume| is_down(live, volume)) {
        Health::Unavailable
    } else if live.storage.degraded.contains_key(&group.id) {
        Health::Degraded
    } else {
        Health::Ok
    }
}

/// Returns the health of the node: that of its worst group, and at best degraded while a device is unusable.
pub(super) fn node_health(state: &State, live: &Live) -> Health {
    let storage = &live.storage;
    let is_faulty = |device: &Device| device.failure.is_some() || storage.faults.contains_key(&device.id);
    if state.groups().values().any(|group| storage.unavailable.contains_key(&group.id))
        || state.volumes().values().any(|volume| is_down(live, volume))
    {
        Health::Unavailable
    } else if !storage.degraded.is_empty()
        || storage.is_incomplete
        || state.devices().values().any(|device| device.is_open() && is_faulty(device))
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
                group.policy.copies
            ));
        }
    }
    warnings
}
