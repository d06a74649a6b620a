//! The findings about a device that cannot be used, or has not left its pool.

use crate::service::{DeviceFaultKind, Live};
use ashlar_api::{Finding, codes};
use ashlar_state::{Device, DeviceState, State};

/// Returns the finding about `device`, if it has a fault of its own. The caller adds the consequences for groups.
pub(in crate::service) fn device_finding(state: &State, live: &Live, device: &Device) -> Option<Finding> {
    if !device.is_open() || live.is_replaced(device.node) {
        return None;
    }
    // If a failed device has gone missing since, the current fault has the remedy that still applies.
    let (kind, detail) = match live.storage.faults.get(&device.id) {
        Some(fault) => (fault.kind, &fault.cause),
        None => (DeviceFaultKind::Failed, device.failure.as_ref()?),
    };
    let (definition, condition) = match kind {
        DeviceFaultKind::Missing => (&codes::devices::DEVICE_MISSING, "is missing"),
        DeviceFaultKind::Failed => (&codes::devices::DEVICE_FAILED, "has failed"),
        DeviceFaultKind::Hung => (&codes::devices::DEVICE_HUNG, "is offline"),
        DeviceFaultKind::Unconfirmed => (&codes::devices::DEVICE_UNCONFIRMED, "is not in use"),
        DeviceFaultKind::Ahead => (&codes::devices::DEVICE_AHEAD, "is not in use"),
    };
    let node = state.membership().node_name(device.node);
    let cause = format!("Device {} of node {node} {condition}.", device.path);
    Some(Finding::new(definition, device.id, cause).detail(detail))
}

/// Returns a finding if `device` works and is to leave its pool, but no drain is running.
pub(super) fn undrained_finding(state: &State, live: &Live, device: &Device) -> Option<Finding> {
    if !device.is_leaving
        || device.state != DeviceState::Active
        || live.storage.faults.contains_key(&device.id)
    {
        return None;
    }
    let node = state.membership().node_name(device.node);
    let cause = format!("Device {} of node {node} was not drained, and is still in use.", device.path);
    let mut finding = Finding::new(&codes::devices::DEVICE_NOT_DRAINED, device.id, cause);
    let drain = state.operations().all().values().rfind(|it| it.kind.drained_device() == Some(device.id));
    finding.detail = drain.and_then(|drain| drain.failure()).map(str::to_owned);
    Some(finding)
}
