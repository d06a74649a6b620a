//! `/v1/targets`

use std::collections::BTreeSet;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::Deserialize;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use super::auth::Transport;
use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use super::paging::{TotalCount, list_params};
use super::security::tenant::Tenant;
use super::{optional, parse, report};
use ashlar_api::{
    AllowHostRequest, AnaStateRequest, AttachVolumeRequest, CreateTargetRequest, ErrorBody, TargetList,
    TargetView, UpdateTargetRequest,
};
use ashlar_client::connect_help::ConnectHelp;
use ashlar_control::service::{ControlHandle, Scope, host_view, target_view};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Iqn, Name, NewTarget, Nqn, SnapshotVolumeName, VolumeId, VolumeName,
};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(list, create))
        .routes(routes!(show, update, delete))
        .routes(routes!(connect_help))
        .routes(routes!(attach))
        .routes(routes!(attach_snapshot))
        .routes(routes!(detach))
        .routes(routes!(allow))
        .routes(routes!(deny))
        .routes(routes!(set_ana_state))
}

/// Returns the current view of a target, or an error for the request `what`.
pub(super) async fn view(
    control: &ControlHandle,
    name: &Name,
    what: &str,
) -> Result<Json<TargetView>, HttpError> {
    let state = control.state();
    let target = state.exports().find_target(name).map_err(|reason| reason.into_error(what))?;
    let live = report(control, &state, Scope::NONE).await;
    Ok(Json(target_view(&state, &live, target)))
}

list_params! {
    struct ListParams {}
}

/// List targets
#[utoipa::path(
    get, path = "/v1/targets", operation_id = "list_targets",
    tag = "targets", params(ListParams),
    responses((status = 200, body = TargetList), (status = 400, body = ErrorBody))
)]
async fn list(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
    ApiQuery(params): ApiQuery<ListParams>,
) -> Result<(TotalCount, Json<TargetList>), HttpError> {
    let state = control.state();
    let visible = state.exports().targets().values().filter(|target| tenant.sees(target.name.as_str()));
    let (total, page) = params.page("list targets")?.select(visible, |it| it.name.to_string());
    let live = report(&control, &state, Scope::NONE).await;
    let targets = page.into_iter().map(|target| target_view(&state, &live, target)).collect();
    Ok((total, Json(TargetList { targets })))
}

/// Get a target
#[utoipa::path(
    get, path = "/v1/targets/{name}", operation_id = "show_target",
    tag = "targets",
    params(("name" = String, Path, description = "Name of the target")),
    responses((status = 200, body = TargetView), (status = 404, body = ErrorBody))
)]
async fn show(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<TargetView>, HttpError> {
    let what = format!("show target {name}");
    view(&control, &parse(Name::parse(&name), &what)?, &what).await
}

/// Get the commands that connect a host to a target
#[utoipa::path(
    get, path = "/v1/targets/{name}/connect-help", operation_id = "connect_help",
    tag = "targets",
    params(("name" = String, Path, description = "Name of the target")),
    responses((status = 200, body = ConnectHelp), (status = 404, body = ErrorBody))
)]
async fn connect_help(
    State(control): State<ControlHandle>,
    Extension(transport): Extension<Transport>,
    Extension(tenant): Extension<Tenant>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<ConnectHelp>, HttpError> {
    let what = format!("show how to connect to target {name}");
    let name = parse(Name::parse(&name), &what)?;
    let state = control.state();
    let target = state.exports().find_target(&name).map_err(|reason| reason.into_error(what))?;
    let live = report(&control, &state, Scope::NONE).await;
    let hosts = state.exports().hosts_of(target).filter(|host| tenant.sees(host.name.as_str()));
    let hosts = hosts.map(|host| host_view(&state, &live, host)).collect();
    let target = target_view(&state, &live, target);
    let peer = state.node().and_then(|node| node.profile.peer_address);
    Ok(Json(ConnectHelp::of(&target, hosts, peer, transport.local_address)))
}

/// Create a target
#[utoipa::path(
    post, path = "/v1/targets", operation_id = "create_target",
    tag = "targets", request_body = CreateTargetRequest,
    responses(
        (status = 201, body = TargetView), (status = 400, body = ErrorBody), (status = 409, body = ErrorBody)
    )
)]
async fn create(
    Caller(control): Caller,
    ApiJson(request): ApiJson<CreateTargetRequest>,
) -> Result<(StatusCode, Json<TargetView>), HttpError> {
    let what = format!("create target {}", request.name);
    let name = parse(Name::parse(&request.name), &what)?;
    let iqn = optional(request.iqn.as_deref(), Iqn::parse, &what)?;
    let new = NewTarget {
        id: Uuid::new_v4(),
        name: name.clone(),
        nqn: optional(request.nqn.as_deref(), Nqn::parse, &what)?,
        iqn,
        listen: request.listen.into_iter().collect(),
        any_host: request.any_host,
        read_only: request.read_only,
    };
    control.submit(Action::CreateTarget(new)).await?;
    Ok((StatusCode::CREATED, view(&control, &name, &what).await?))
}

/// Change a target's access control or listen addresses
#[utoipa::path(
    patch, path = "/v1/targets/{name}", operation_id = "update_target",
    tag = "targets", request_body = UpdateTargetRequest,
    params(("name" = String, Path, description = "Name of the target")),
    responses(
        (status = 200, body = TargetView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody)
    )
)]
async fn update(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<UpdateTargetRequest>,
) -> Result<Json<TargetView>, HttpError> {
    let what = format!("change target {name}");
    let target = parse(Name::parse(&name), &what)?;
    // Set the addresses before the access control, so that no host is admitted if they are rejected.
    match request {
        UpdateTargetRequest { any_host: None, listen: None } => {
            let cause = "the request changes nothing";
            return Err(ApiError::new(ApiErrorKind::Invalid, what, cause).into());
        }
        UpdateTargetRequest { any_host, listen } => {
            let mut actions = Vec::new();
            if let Some(listen) = listen {
                let listen: BTreeSet<_> = listen.into_iter().collect();
                actions.push(Action::SetListen { target: target.clone(), listen });
            }
            if let Some(any_host) = any_host {
                actions.push(Action::SetAnyHost { target: target.clone(), any_host });
            }
            control.submit_all(actions).await?;
        }
    }
    view(&control, &target, &what).await
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct DeleteParams {
    /// Whether to detach its volumes and disconnect its hosts instead of refusing.
    #[serde(default)]
    force: bool,
}

/// Delete a target
#[utoipa::path(
    delete, path = "/v1/targets/{name}", operation_id = "delete_target",
    tag = "targets",
    params(("name" = String, Path, description = "Name of the target"), DeleteParams),
    responses((status = 204), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn delete(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiQuery(params): ApiQuery<DeleteParams>,
) -> Result<StatusCode, HttpError> {
    let target = parse(Name::parse(&name), &format!("delete target {name}"))?;
    control.submit(Action::DeleteTarget { target, force: params.force }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Attach a volume
#[utoipa::path(
    post, path = "/v1/targets/{name}/volumes", operation_id = "attach_volume",
    tag = "targets", request_body = AttachVolumeRequest,
    params(("name" = String, Path, description = "Name of the target")),
    responses(
        (status = 201, body = TargetView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn attach(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<AttachVolumeRequest>,
) -> Result<(StatusCode, Json<TargetView>), HttpError> {
    let what = format!("attach volume {} to target {name}", request.volume);
    let target = parse(Name::parse(&name), &what)?;
    let volume = parse(VolumeName::parse(&request.volume), &what)?;
    control.submit(Action::AttachVolume { target: target.clone(), volume, nsid: request.nsid }).await?;
    Ok((StatusCode::CREATED, view(&control, &target, &what).await?))
}

/// Attach a volume of a snapshot, read-only
///
/// Neither the snapshot nor the volume can be deleted until it is detached.
#[utoipa::path(
    post, path = "/v1/targets/{name}/snapshots", operation_id = "attach_snapshot",
    tag = "targets", request_body = AttachVolumeRequest,
    params(("name" = String, Path, description = "Name of the target")),
    responses(
        (status = 201, body = TargetView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn attach_snapshot(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<AttachVolumeRequest>,
) -> Result<(StatusCode, Json<TargetView>), HttpError> {
    let what = format!("attach {} to target {name}", request.volume);
    let target = parse(Name::parse(&name), &what)?;
    let from = parse(SnapshotVolumeName::parse(&request.volume), &what)?;
    control.attach_snapshot(target.clone(), from, VolumeId(Uuid::new_v4()), request.nsid).await?;
    Ok((StatusCode::CREATED, view(&control, &target, &what).await?))
}

/// Detach a volume, or a volume of a snapshot
#[utoipa::path(
    delete, path = "/v1/targets/{name}/volumes/{volume}", operation_id = "detach_volume",
    tag = "targets",
    params(
        ("name" = String, Path, description = "Name of the target"),
        ("volume" = String, Path, description = "Name of the volume or `group@snapshot/volume`, with `/` encoded as `%2F`")
    ),
    responses((status = 204), (status = 404, body = ErrorBody))
)]
async fn detach(
    Caller(control): Caller,
    ApiPath((name, volume)): ApiPath<(String, String)>,
) -> Result<StatusCode, HttpError> {
    let what = format!("detach volume {volume} from target {name}");
    let target = parse(Name::parse(&name), &what)?;
    let action = match volume.contains('@') {
        true => Action::DetachSnapshot { target, from: parse(SnapshotVolumeName::parse(&volume), &what)? },
        false => Action::DetachVolume { target, volume: parse(VolumeName::parse(&volume), &what)? },
    };
    control.submit(action).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Allow hosts to connect
#[utoipa::path(
    post, path = "/v1/targets/{name}/hosts", operation_id = "allow_host",
    tag = "targets", request_body = AllowHostRequest,
    params(("name" = String, Path, description = "Name of the target")),
    responses(
        (status = 200, body = TargetView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody)
    )
)]
async fn allow(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<AllowHostRequest>,
) -> Result<Json<TargetView>, HttpError> {
    let what = format!("allow hosts on target {name}");
    let target = parse(Name::parse(&name), &what)?;
    let hosts = request.host.iter().chain(&request.hosts).map(|host| Name::parse(host));
    let hosts: BTreeSet<_> = parse(hosts.collect(), &what)?;
    if hosts.is_empty() {
        return Err(ApiError::new(ApiErrorKind::Invalid, what, "the request names no host").into());
    }
    control.submit(Action::AllowHosts { target: target.clone(), hosts }).await?;
    view(&control, &target, &what).await
}

/// Revoke a host's access
#[utoipa::path(
    delete, path = "/v1/targets/{name}/hosts/{host}", operation_id = "deny_host",
    tag = "targets",
    params(
        ("name" = String, Path, description = "Name of the target"),
        ("host" = String, Path, description = "Name of the host")
    ),
    responses((status = 204), (status = 404, body = ErrorBody))
)]
async fn deny(
    Caller(control): Caller,
    ApiPath((name, host)): ApiPath<(String, String)>,
) -> Result<StatusCode, HttpError> {
    let what = format!("deny host {host} on target {name}");
    let target = parse(Name::parse(&name), &what)?;
    let host = parse(Name::parse(&host), &what)?;
    control.submit(Action::DenyHost { target, host }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Set the state of the paths to a volume group
#[utoipa::path(
    put, path = "/v1/targets/{name}/ana/{group}", tag = "targets", request_body = AnaStateRequest,
    params(
        ("name" = String, Path, description = "Name of the target"),
        ("group" = String, Path, description = "Name of a group with a volume attached to the target")
    ),
    responses(
        (status = 200, body = TargetView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody)
    )
)]
async fn set_ana_state(
    Caller(control): Caller,
    ApiPath((name, group)): ApiPath<(String, String)>,
    ApiJson(request): ApiJson<AnaStateRequest>,
) -> Result<Json<TargetView>, HttpError> {
    let what = format!("set group {group} of target {name}");
    let target = parse(Name::parse(&name), &what)?;
    let group = parse(Name::parse(&group), &what)?;
    control.submit(Action::SetAnaState { target: target.clone(), group, state: request.state }).await?;
    view(&control, &target, &what).await
}
