//! Requests about devices. This file has the steps that run on the device's node, which alone knows whether the device
//! is missing. `commands` and `loss` run on any node.

mod commands;
mod loss;
mod names;

use std::sync::Arc;

use uuid::Uuid;

pub use self::names::find_device;
use super::{ControlHandle, DiskContents, Presence, Scope, Storage};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Device, DeviceClass, DeviceState, DiskIdentity, NewDevice, NodeReport,
    State,
};

/// Marks `device` as failed if its disk is missing, rejects writes or cannot be drained, and returns it in that case. Closes
/// an unplugged device first.
pub(super) async fn fail_if_missing(
    control: &ControlHandle,
    storage: &dyn Storage,
    device: Uuid,
) -> Result<Option<Uuid>, ApiError> {
    let survey = storage.survey_device(device).await;
    let survey = survey.map_err(|reason| reason.into_error(format!("examine device {device}")))?;
    let fail = async |cause: String| {
        control.submit(Action::Report(NodeReport::FailDevice { device, cause })).await.map(|_| Some(device))
    };
    match survey.presence {
        Presence::Present => {
            let Some(cause) = survey.defect() else { return Ok(None) };
            return fail(cause.to_owned()).await;
        }
        Presence::Unplugged => drop(control.submit(Action::Report(NodeReport::LoseDevice { device })).await?),
        Presence::Missing => {}
    }
    let Some(cause) = storage.report().await.faults.remove(&device).map(|fault| fault.cause) else {
        return Ok(None);
    };
    fail(cause).await
}

/// Implements [`ControlHandle::add_device`] on the disk's node. A new device gets the id `new_id`.
pub(super) async fn add(
    control: &ControlHandle,
    storage: &dyn Storage,
    new_id: Uuid,
    path: String,
    size_bytes: Option<u64>,
    class: Option<DeviceClass>,
    force: bool,
) -> Result<Uuid, ApiError> {
    let state = control.state();
    let faults = storage.report().await.faults;
    let is_missing =
        |id: &Uuid| faults.contains_key(id) && state.devices().all().get(id).is_some_and(|it| it.is_open());
    let mut known = state.device_at(&path).filter(|device| device.is_open());
    let contents =
        match faults.keys().any(is_missing) || (known.is_none() && state.membership().nodes().len() > 1) {
            true => storage.inspect(&path).await,
            false => DiskContents::Unknown,
        };
    let foreign =
        |id| state.devices().all().get(id).filter(|it| it.is_open() && it.node != state.local_node());
    let moved = if let DiskContents::Device { device, .. } = &contents { foreign(device) } else { None };
    if let Some(device) = moved {
        check_unused(control, &state, device, &path).await?;
    }
    match contents {
        DiskContents::Device { device, path, identity } if is_missing(&device) => {
            let locate = Action::LocateDisk { disk: device, path: path.clone(), identity: Some(identity) };
            if let Err(error) = control.submit(locate).await {
                // The node looks for missing devices too, and may have opened this disk in the meantime.
                let is_back = !storage.report().await.faults.contains_key(&device);
                if !is_back || control.state().device_at(&path).is_none_or(|found| found.id != device) {
                    return Err(error);
                }
            }
            known = state.devices().all().get(&device);
        }
        DiskContents::Device { .. } | DiskContents::Other => {
            // A replacement often gets the name of the disk that it replaces.
            if let Some(device) = known.take_if(|device| is_missing(&device.id)) {
                control.submit(Action::Report(NodeReport::DisplaceDisk { disk: device.id })).await?;
            }
        }
        DiskContents::Unknown => {}
    }
    let unused = known.filter(|device| device.state == DeviceState::Failed || is_missing(&device.id));
    let (id, action) = match unused {
        Some(device) => (device.id, Action::ReopenDevice { device: device.id, clear_failure: true }),
        None => {
            let id = moved.map_or(new_id, |device| device.id);
            let identity = DiskIdentity::default();
            (
                id,
                Action::AddDevice(NewDevice {
                    id,
                    path,
                    size_bytes,
                    class,
                    force,
                    identity,
                    secret_hash: None,
                    replaces: None,
                }),
            )
        }
    };
    let state = control.submit(action).await?.state;
    if let Some(class) =
        class.filter(|class| state.devices().all().get(&id).is_some_and(|it| it.class != *class))
    {
        control.submit(Action::SetDeviceClass { device: id, class }).await?;
    }
    Ok(id)
}

/// Parses the class of a request for a device.
fn parse_class(text: Option<&str>) -> Result<Option<DeviceClass>, ashlar_state::Reason> {
    text.map(DeviceClass::parse)
        .transpose()
        .map_err(|error| ashlar_state::Reason::new(ApiErrorKind::Invalid, error.to_string()))
}

/// Checks that the node of `device` is not using it. Otherwise the disk at `path` is a copy, which may be outdated.
async fn check_unused(
    control: &ControlHandle,
    state: &Arc<State>,
    device: &Device,
    path: &str,
) -> Result<(), ApiError> {
    if state.membership().incarnation_of(device.node).is_none()
        || control.live(state, Scope::Summary).await.storage.faults.contains_key(&device.id)
    {
        return Ok(());
    }
    let node = state.membership().node_name(device.node);
    let cause =
        format!("it is device {} of node {node}, or a copy of it, and that node has not lost it", device.id);
    Err(ApiError::new(ApiErrorKind::InUse, format!("add device {path}"), cause).hint(format!(
        "to move the disk with its data, stop node {node}, or wait until it reports the device as missing"
    )))
}
