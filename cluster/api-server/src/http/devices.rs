//! `/v1/devices`, and the data that would be lost with a device, a disk or a node

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use super::cluster::{self, named_node};
use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use super::{operations, parse, report};
use ashlar_api::{
    AddDeviceRequest, DataLossView, DeviceBackend, DeviceList, DeviceRemovalView, DeviceView, ErrorBody,
    OperationView, ReopenDeviceRequest, ReplaceDeviceRequest, ReplacementView, UpdateDeviceRequest,
};
use ashlar_control::service::{ControlHandle, Scope, device_view, find_device};
use ashlar_state::{Action, ApiError, Device, DeviceClass};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(list, add))
        .routes(routes!(show, update, remove))
        .routes(routes!(replace))
        .routes(routes!(reopen))
        .routes(routes!(show_device_loss))
        .routes(routes!(show_disk_loss))
        .routes(routes!(show_node_loss))
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct NodeParams {
    /// Name of the node on which to look up the path.
    node: Option<String>,
}

/// Looks up a device by UUID, or by a path that only one device of `node`, or of the cluster, has.
fn find(control: &ControlHandle, name: &str, node: Option<&str>, what: &str) -> Result<Device, ApiError> {
    let node = named_node(control, node, what)?;
    find_device(&control.state(), name, node).cloned().map_err(|reason| reason.into_error(what))
}

async fn view(control: &ControlHandle, device: &Device) -> Json<DeviceView> {
    let state = control.state();
    let live = report(control, &state, Scope::NONE).await;
    Json(device_view(&state, &live, state.devices().all().get(&device.id).unwrap_or(device)))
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
    params(
        ("device" = String, Path, description = "UUID or path of the device, with `/` encoded as `%2F`"),
        NodeParams
    ),
    responses((status = 200, body = DeviceView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn show(
    State(control): State<ControlHandle>,
    ApiPath(device): ApiPath<String>,
    ApiQuery(params): ApiQuery<NodeParams>,
) -> Result<Json<DeviceView>, HttpError> {
    let found = find(&control, &device, params.node.as_deref(), &format!("show device {device}"))?;
    Ok(view(&control, &found).await)
}

/// Change the class of a device
///
/// The groups whose class does not include the new one move their data off the device in the background.
#[utoipa::path(
    patch, path = "/v1/devices/{device}", operation_id = "update_device",
    tag = "devices", request_body = UpdateDeviceRequest,
    params(("device" = String, Path, description = "UUID or path of the device, with `/` encoded as `%2F`")),
    responses(
        (status = 200, body = DeviceView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn update(
    Caller(control): Caller,
    ApiPath(device): ApiPath<String>,
    ApiJson(UpdateDeviceRequest { class }): ApiJson<UpdateDeviceRequest>,
) -> Result<Json<DeviceView>, HttpError> {
    let what = format!("change device {device}");
    let class = parse(DeviceClass::parse(&class), &what)?;
    let found = find(&control, &device, None, &what)?;
    control.submit(Action::SetDeviceClass { device: found.id, class }).await?;
    Ok(view(&control, &found).await)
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
    let node = named_node(&control, request.node.as_deref(), &format!("add device {}", request.path))?;
    let node = node.unwrap_or(control.state().local_node());
    let (id, state) = control.add_requested_device(node, request).await?;
    let live = report(&control, &state, Scope::NONE).await;
    let device = state.devices().all().get(&id).expect("the command's resulting state contains the device");
    let mut view = device_view(&state, &live, device);
    if view.backend == Some(DeviceBackend::File) {
        view.warning = control.device_file_warning(device).await;
    }
    Ok((StatusCode::CREATED, Json(view)))
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct RemoveParams {
    /// Whether to abandon a device that has failed, is missing, or cannot be drained.
    #[serde(default)]
    force: bool,
    /// The token from `GET /v1/devices/{device}/loss`. Without it, a removal that may lose data is refused.
    accept_loss: Option<Uuid>,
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
    let found = find(&control, &device, None, &format!("remove device {device}"))?;
    let Some(state) = control.remove_device(&found, params.force, params.accept_loss).await? else {
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    Ok(operations::started(&control, &state, |kind| kind.drained_device() == Some(found.id))
        .await
        .into_response())
}

/// Replace a dead, failing or healthy device by another disk
///
/// Adds the new disk, and then drains the old device, or abandons it if its disk is missing or has failed that drain.
/// The request may be repeated after any interruption. It is refused if data may be lost, unless it has
/// the token of that loss from a dry run.
#[utoipa::path(
    post, path = "/v1/devices/{device}/replace", operation_id = "replace_device",
    tag = "devices", request_body = ReplaceDeviceRequest,
    params(("device" = String, Path, description = "UUID or path of the device, with `/` encoded as `%2F`")),
    responses(
        (status = 200, body = ReplacementView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody), (status = 507, body = ErrorBody)
    )
)]
async fn replace(
    Caller(control): Caller,
    ApiPath(device): ApiPath<String>,
    ApiJson(request): ApiJson<ReplaceDeviceRequest>,
) -> Result<Json<ReplacementView>, HttpError> {
    Ok(Json(control.replace_device(&device, Uuid::new_v4(), &request).await?))
}

/// Bring a missing or failed device back online with its data; never formats a disk
#[utoipa::path(
    post, path = "/v1/devices/{device}/reopen", operation_id = "reopen_device",
    tag = "devices", request_body = ReopenDeviceRequest,
    params(("device" = String, Path, description = "UUID or path of the device, with `/` encoded as `%2F`")),
    responses((status = 200, body = DeviceView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn reopen(
    Caller(control): Caller,
    ApiPath(device): ApiPath<String>,
    ApiJson(request): ApiJson<ReopenDeviceRequest>,
) -> Result<Json<DeviceView>, HttpError> {
    let found = find(&control, &device, None, &format!("reopen device {device}"))?;
    control.reopen_device(&found, &request).await?;
    Ok(view(&control, &found).await)
}

/// Get the data that the forced removal of a device would lose; changes nothing
#[utoipa::path(
    get, path = "/v1/devices/{device}/loss", tag = "devices",
    params(("device" = String, Path, description = "UUID or path of the device, with `/` encoded as `%2F`")),
    responses(
        (status = 200, body = DeviceRemovalView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)
    )
)]
async fn show_device_loss(
    State(control): State<ControlHandle>,
    ApiPath(device): ApiPath<String>,
) -> Result<Json<DeviceRemovalView>, HttpError> {
    let what = format!("examine device {device}");
    let found = find(&control, &device, None, &what)?;
    Ok(Json(control.plan_forced_removal(&found).await.map_err(|reason| reason.into_error(what))?))
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct DiskLossParams {
    /// Name of the node on which to look up the path.
    node: Option<String>,
    /// Whether to assess a request that erases nothing, such as reopening a device.
    #[serde(default)]
    keep_contents: bool,
}

/// Get the data that adding a disk by force, or reopening a device from it, would lose; changes nothing
///
/// That is the contents of the disk, or the writes that it lacks if it is an outdated copy of a device.
/// Without `node`, the disk is one of the responding node.
#[utoipa::path(
    get, path = "/v1/disks/{path}/loss", tag = "devices",
    params(("path" = String, Path, description = "Path of the disk, with `/` encoded as `%2F`"), DiskLossParams),
    responses((status = 200, body = DataLossView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn show_disk_loss(
    State(control): State<ControlHandle>,
    ApiPath(path): ApiPath<String>,
    ApiQuery(params): ApiQuery<DiskLossParams>,
) -> Result<Json<DataLossView>, HttpError> {
    let what = format!("examine disk {path}");
    let node = named_node(&control, params.node.as_deref(), &what)?.unwrap_or(control.state().local_node());
    Ok(Json(
        control
            .disk_loss(node, &path, !params.keep_contents)
            .await
            .map_err(|reason| reason.into_error(what))?,
    ))
}

/// Get the data that the forced removal of a node would lose; changes nothing
#[utoipa::path(
    get, path = "/v1/nodes/{name}/loss", tag = "cluster",
    params(("name" = String, Path, description = "Name of the node")),
    responses((status = 200, body = DataLossView), (status = 404, body = ErrorBody))
)]
async fn show_node_loss(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<DataLossView>, HttpError> {
    let state = control.state();
    let node = cluster::find(&state, &name, &format!("examine node {name}"))?.node_id;
    Ok(Json(control.node_loss(node).await))
}
