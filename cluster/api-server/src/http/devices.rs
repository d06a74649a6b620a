//! `/v1/devices`

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use super::cluster::named_node;
use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use super::{operations, report};
use ashlar_api::{AddDeviceRequest, DeviceList, DeviceView, ErrorBody, OperationView};
use ashlar_control::service::{ControlHandle, Scope, device_view};
use ashlar_state::{Action, ApiError, ApiErrorKind, Device, DeviceState};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(list, add)).routes(routes!(show, remove))
}

/// Looks up a device by UUID, or by its path on this node.
fn find<'a>(state: &'a ashlar_state::State, text: &str, what: &str) -> Result<&'a Device, ApiError> {
    let found = match Uuid::parse_str(text) {
        Ok(id) => state.devices().find(id).map_err(|reason| reason.into_error(what))?,
        Err(_) => state.device_at(text).ok_or_else(|| {
            ApiError::new(ApiErrorKind::NotFound, what, format!("this node has no device {text}"))
                .hint("run `ashlar device list` to see the existing devices")
        })?,
    };
    Ok(found)
}

/// List devices
#[utoipa::path(
    get, path = "/v1/devices", operation_id = "list_devices",
    tag = "devices", responses((status = 200, body = DeviceList))
)]
async fn list(State(control): State<ControlHandle>) -> Json<DeviceList> {
    let state = control.state();
    let live = report(&control, &state, Scope::NONE).await;
    let mut devices: Vec<_> = state.devices().all().values().map(|d| device_view(&state, &live, d)).collect();
    devices.sort_by(|a, b| (&a.node, &a.path, a.id).cmp(&(&b.node, &b.path, b.id)));
    Json(DeviceList { devices })
}

/// Get a device
#[utoipa::path(
    get, path = "/v1/devices/{device}", operation_id = "show_device",
    tag = "devices",
    params(("device" = String, Path, description = "UUID or path of the device, with `/` encoded as `%2F`")),
    responses((status = 200, body = DeviceView), (status = 404, body = ErrorBody))
)]
async fn show(
    State(control): State<ControlHandle>,
    ApiPath(device): ApiPath<String>,
) -> Result<Json<DeviceView>, HttpError> {
    let state = control.state();
    let found = find(&state, &device, &format!("show device {device}"))?;
    let live = report(&control, &state, Scope::NONE).await;
    Ok(Json(device_view(&state, &live, found)))
}

/// Add a disk, or bring a known device that was missing or failed back online
#[utoipa::path(
    post, path = "/v1/devices", operation_id = "add_device",
    tag = "devices", request_body = AddDeviceRequest,
    responses(
        (status = 201, body = DeviceView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody), (status = 507, body = ErrorBody)
    )
)]
async fn add(
    Caller(control): Caller,
    ApiJson(request): ApiJson<AddDeviceRequest>,
) -> Result<(StatusCode, Json<DeviceView>), HttpError> {
    let AddDeviceRequest { path, size_bytes, force, node } = request;
    let node = named_node(&control, node.as_deref(), &format!("add device {path}"))?;
    let (id, state) = control.add_device_on(node, path, size_bytes, force).await?;
    let live = report(&control, &state, Scope::NONE).await;
    let device = state.devices().all().get(&id).expect("the command's resulting state contains the device");
    Ok((StatusCode::CREATED, Json(device_view(&state, &live, device))))
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct RemoveParams {
    /// Whether to accept the loss of data that has no other replica. For failed or missing devices.
    #[serde(default)]
    force: bool,
}

/// Drain and close a device, or remove the record of a closed one
///
/// An active or failed device is drained: the response names the operation, and the device is closed when it
/// completes. A drained device is removed from the list. With `force`, a failed or missing device is removed
/// from the list and its data is abandoned.
#[utoipa::path(
    delete, path = "/v1/devices/{device}", operation_id = "remove_device",
    tag = "devices",
    params(
        ("device" = String, Path, description = "UUID or path of the device, with `/` encoded as `%2F`"),
        RemoveParams
    ),
    responses(
        (status = 202, body = OperationView), (status = 204), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody), (status = 507, body = ErrorBody)
    )
)]
async fn remove(
    Caller(control): Caller,
    ApiPath(device): ApiPath<String>,
    ApiQuery(params): ApiQuery<RemoveParams>,
) -> Result<Response, HttpError> {
    let state = control.state();
    let found = find(&state, &device, &format!("remove device {device}"))?;
    let id = found.id;
    let may_abandon = params.force || state.catalog().usage_of(found.node).log_volumes == 0;
    let mut has_failed = found.state == DeviceState::Failed;
    if found.state == DeviceState::Active && may_abandon {
        // A missing device may never return, so mark it as failed.
        has_failed = control.fail_missing_device(id).await?;
    }
    if found.state == DeviceState::Removed || has_failed && may_abandon {
        control.submit(Action::RemoveDevice { device: id, force: params.force }).await?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let applied = control.submit(Action::DrainDevice { device: id }).await?;
    Ok(operations::started(&control, &applied.state, |kind| kind.drained_device() == Some(id))
        .await
        .into_response())
}
