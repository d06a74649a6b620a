//! `/v1/pairing-tokens`, `/v1/remotes` and `/v1/mirrors`

use std::net::SocketAddr;

use ashlar_api::{
    AddRemoteRequest, CreatePairingTokenRequest, EnableMirrorRequest, ErrorBody, MirrorCommand, MirrorList,
    MirrorView, PairingTokenView, RemoteList, RemoteView, TestFailoverRequest, TestFailoverView,
    UpdateRemoteRequest,
};
use ashlar_control::service::ControlHandle;
use ashlar_state::{Name, REMOTE_ADDRESSES_MAX, Role};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::{Extension, Json};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{MirrorHandle, link};
use crate::http::auth::{Actor, authorize_mirror_end};
use crate::http::error::HttpError;
use crate::http::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use crate::http::parse;
use crate::http::security::tenant::Tenant;

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(create_pairing_token))
        .routes(routes!(list_remotes, add_remote))
        .routes(routes!(update_remote, remove_remote))
        .routes(routes!(list_mirrors, enable_mirror))
        .routes(routes!(show_mirror, disable_mirror))
        .routes(routes!(command_mirror))
        .routes(routes!(test_failover))
        .route(link::PATH, axum::routing::post(link::serve))
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Removal {
    #[serde(default)]
    force: bool,
}

/// Guesses the API addresses of this cluster: that of the request, and the nodes' peer addresses with its port. A
/// wrong guess is harmless, because the other cluster verifies the certificate.
fn default_addresses(control: &ControlHandle, headers: &HeaderMap) -> Vec<String> {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let Some(port) = host.rsplit_once(':').and_then(|(_, port)| port.parse().ok()) else { return Vec::new() };
    let state = control.state();
    let peers = state
        .membership()
        .nodes()
        .values()
        .filter(|node| !node.removed)
        .filter_map(|node| node.profile.peer_address);
    let peers = peers
        .filter(|peer| !peer.ip().is_loopback())
        .map(|peer| SocketAddr::new(peer.ip(), port).to_string());
    let mut addresses: Vec<_> =
        peers.filter(|address| address != host).take(REMOTE_ADDRESSES_MAX - 1).collect();
    if addresses.is_empty() || !host.parse::<SocketAddr>().is_ok_and(|host| host.ip().is_loopback()) {
        addresses.insert(0, host.to_owned());
    }
    addresses
}

/// Create a one-time token with which another cluster can pair with this one
#[utoipa::path(
    post, path = "/v1/pairing-tokens", tag = "mirror",
    request_body = CreatePairingTokenRequest,
    responses((status = 201, body = PairingTokenView), (status = 409, body = ErrorBody))
)]
async fn create_pairing_token(
    Extension(service): Extension<MirrorHandle>,
    Caller(control): Caller,
    headers: HeaderMap,
    ApiJson(mut request): ApiJson<CreatePairingTokenRequest>,
) -> Result<(StatusCode, Json<PairingTokenView>), HttpError> {
    if request.addresses.is_empty() {
        request.addresses = default_addresses(&control, &headers);
    }
    let job =
        service.call(move |it| async move { it.with_control(control).create_pairing_token(request).await });
    Ok((StatusCode::CREATED, Json(job.await??)))
}

/// List paired clusters, with their health and mirror lag
#[utoipa::path(
    get, path = "/v1/remotes", tag = "mirror",
    responses((status = 200, body = RemoteList))
)]
async fn list_remotes(Extension(service): Extension<MirrorHandle>) -> Result<Json<RemoteList>, HttpError> {
    let job = service.call(move |it| async move { it.remotes().await });
    Ok(Json(job.await?))
}

/// Pair with the cluster that has issued a token
#[utoipa::path(
    post, path = "/v1/remotes", tag = "mirror",
    request_body = AddRemoteRequest,
    responses((status = 201, body = RemoteView), (status = 409, body = ErrorBody))
)]
async fn add_remote(
    Extension(service): Extension<MirrorHandle>,
    Caller(control): Caller,
    headers: HeaderMap,
    ApiJson(mut request): ApiJson<AddRemoteRequest>,
) -> Result<(StatusCode, Json<RemoteView>), HttpError> {
    if request.addresses.is_empty() {
        request.addresses = default_addresses(&control, &headers);
    }
    let job = service.call(move |it| async move { it.with_control(control).add_remote(request).await });
    Ok((StatusCode::CREATED, Json(job.await??)))
}

/// Change the addresses or the limits of a paired cluster
#[utoipa::path(
    patch, path = "/v1/remotes/{name}", tag = "mirror",
    request_body = UpdateRemoteRequest,
    params(("name" = String, Path, description = "Name of the remote")),
    responses((status = 200, body = RemoteView), (status = 404, body = ErrorBody))
)]
async fn update_remote(
    Extension(service): Extension<MirrorHandle>,
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<UpdateRemoteRequest>,
) -> Result<Json<RemoteView>, HttpError> {
    let name = parse(Name::parse(&name), "find a remote")?;
    let job =
        service.call(move |it| async move { it.with_control(control).update_remote(&name, request).await });
    Ok(Json(job.await??))
}

/// Revoke the access of a paired cluster, or its unused token
#[utoipa::path(
    delete, path = "/v1/remotes/{name}", tag = "mirror",
    params(
        ("name" = String, Path, description = "Name of the remote"),
        ("force" = Option<bool>, Query, description = "Proceed even if it has mirrors")
    ),
    responses((status = 204), (status = 409, body = ErrorBody))
)]
async fn remove_remote(
    Extension(service): Extension<MirrorHandle>,
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiQuery(Removal { force }): ApiQuery<Removal>,
) -> Result<StatusCode, HttpError> {
    let name = parse(Name::parse(&name), "find a remote")?;
    let job =
        service.call(move |it| async move { it.with_control(control).remove_remote(&name, force).await });
    job.await??;
    Ok(StatusCode::NO_CONTENT)
}

/// List the groups that are mirrored to or from other clusters
#[utoipa::path(
    get, path = "/v1/mirrors", tag = "mirror",
    responses((status = 200, body = MirrorList))
)]
async fn list_mirrors(
    Extension(service): Extension<MirrorHandle>,
    Extension(tenant): Extension<Tenant>,
) -> Result<Json<MirrorList>, HttpError> {
    let job = service.call(move |it| async move { it.mirrors().await });
    let visible = job.await?.mirrors.into_iter().filter(|mirror| tenant.sees(&mirror.group));
    Ok(Json(MirrorList { mirrors: visible.map(|mirror| tenant.reduce_mirror(mirror)).collect() }))
}

/// Mirror a group to a paired cluster, or change the interval
#[utoipa::path(
    post, path = "/v1/mirrors", tag = "mirror",
    request_body = EnableMirrorRequest,
    responses((status = 200, body = MirrorView), (status = 409, body = ErrorBody))
)]
async fn enable_mirror(
    Extension(service): Extension<MirrorHandle>,
    Caller(control): Caller,
    ApiJson(request): ApiJson<EnableMirrorRequest>,
) -> Result<Json<MirrorView>, HttpError> {
    let job = service.call(move |it| async move { it.with_control(control).enable(request).await });
    Ok(Json(job.await??))
}

/// Get the role, state and lag of a mirrored group
#[utoipa::path(
    get, path = "/v1/mirrors/{group}", tag = "mirror",
    params(("group" = String, Path, description = "Name of the group")),
    responses((status = 200, body = MirrorView), (status = 404, body = ErrorBody))
)]
async fn show_mirror(
    Extension(tenant): Extension<Tenant>,
    Extension(service): Extension<MirrorHandle>,
    ApiPath(group): ApiPath<String>,
) -> Result<Json<MirrorView>, HttpError> {
    let group = parse(Name::parse(&group), "find a group")?;
    let job = service.call(move |it| async move { it.mirror(&group).await });
    Ok(Json(tenant.reduce_mirror(job.await??)))
}

/// End this cluster's side of a mirror, and leave an ordinary group
///
/// Anywhere but on the primary, this needs the admin role.
#[utoipa::path(
    delete, path = "/v1/mirrors/{group}", tag = "mirror",
    params(("group" = String, Path, description = "Name of the group")),
    responses((status = 204), (status = 409, body = ErrorBody))
)]
async fn disable_mirror(
    Extension(service): Extension<MirrorHandle>,
    State(control): State<ControlHandle>,
    Extension(role): Extension<Role>,
    Extension(Actor(actor)): Extension<Actor>,
    ApiPath(group): ApiPath<String>,
) -> Result<StatusCode, HttpError> {
    let group = parse(Name::parse(&group), "find a group")?;
    if let Some(side) = control.state().mirrors().all().get(&group).map(|mirror| mirror.role) {
        authorize_mirror_end(role, side, &format!("disable the mirror of group {group}"))?;
    }
    // Not confined, because a project may not submit the single steps. The group is the caller's.
    let control = control.acting_as(actor);
    let job = service.call(move |it| async move { it.with_control(control).disable(&group).await });
    job.await??;
    Ok(StatusCode::NO_CONTENT)
}

/// Synchronize, pause, resume, fail over, promote or demote a mirrored group
#[utoipa::path(
    post, path = "/v1/mirrors/{group}/commands", tag = "mirror",
    request_body = MirrorCommand,
    params(("group" = String, Path, description = "Name of the group")),
    responses((status = 200, body = MirrorView), (status = 409, body = ErrorBody))
)]
async fn command_mirror(
    Extension(tenant): Extension<Tenant>,
    Extension(service): Extension<MirrorHandle>,
    Caller(control): Caller,
    ApiPath(group): ApiPath<String>,
    ApiJson(request): ApiJson<MirrorCommand>,
) -> Result<Json<MirrorView>, HttpError> {
    let group = parse(Name::parse(&group), "find a group")?;
    let job = service.call(move |it| async move { it.with_control(control).command(&group, request).await });
    Ok(Json(tenant.reduce_mirror(job.await??)))
}

/// Clone the last complete snapshot of a replica into a new group
#[utoipa::path(
    post, path = "/v1/mirrors/{group}/test", tag = "mirror",
    request_body = TestFailoverRequest,
    params(("group" = String, Path, description = "Name of the group")),
    responses((status = 201, body = TestFailoverView), (status = 409, body = ErrorBody))
)]
async fn test_failover(
    Extension(service): Extension<MirrorHandle>,
    Caller(control): Caller,
    ApiPath(group): ApiPath<String>,
    ApiJson(request): ApiJson<TestFailoverRequest>,
) -> Result<(StatusCode, Json<TestFailoverView>), HttpError> {
    let group = parse(Name::parse(&group), "find a group")?;
    let to = parse(Name::parse(&request.group), "test a failover")?;
    let job =
        service.call(move |it| async move { it.with_control(control).test_failover(&group, &to).await });
    Ok((StatusCode::CREATED, Json(job.await??)))
}
