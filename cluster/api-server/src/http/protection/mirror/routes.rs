//! `/v1/pairing-tokens`, `/v1/remotes` and `/v1/replications`

use std::net::SocketAddr;

use ashlar_api::{
    AddRemoteRequest, CreatePairingTokenRequest, EnableReplicationRequest, ErrorBody, PairingTokenView,
    RemoteList, RemoteView, ReplicationCommand, ReplicationList, ReplicationView, TestFailoverRequest,
    TestFailoverView, UpdateRemoteRequest,
};
use ashlar_control::service::ControlHandle;
use ashlar_state::{Name, REMOTE_ADDRESSES_MAX};
use axum::http::{HeaderMap, StatusCode, header};
use axum::{Extension, Json};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{MirrorHandle, link};
use crate::http::error::HttpError;
use crate::http::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use crate::http::parse;

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(create_pairing_token))
        .routes(routes!(list_remotes, add_remote))
        .routes(routes!(update_remote, remove_remote))
        .routes(routes!(list_replications, enable_replication))
        .routes(routes!(show_replication, disable_replication))
        .routes(routes!(command_replication))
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
    let peers =
        state.nodes().values().filter(|node| !node.removed).filter_map(|node| node.profile.peer_address);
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
    post, path = "/v1/pairing-tokens", tag = "replication",
    request_body = CreatePairingTokenRequest,
    responses((status = 201, body = PairingTokenView), (status = 409, body = ErrorBody))
)]
async fn create_pairing_token(
    Extension(mirror): Extension<MirrorHandle>,
    Caller(control): Caller,
    headers: HeaderMap,
    ApiJson(mut request): ApiJson<CreatePairingTokenRequest>,
) -> Result<(StatusCode, Json<PairingTokenView>), HttpError> {
    if request.addresses.is_empty() {
        request.addresses = default_addresses(&control, &headers);
    }
    let job =
        mirror.call(move |it| async move { it.with_control(control).create_pairing_token(request).await });
    Ok((StatusCode::CREATED, Json(job.await??)))
}

/// List paired clusters, with their health and replication lag
#[utoipa::path(
    get, path = "/v1/remotes", tag = "replication",
    responses((status = 200, body = RemoteList))
)]
async fn list_remotes(Extension(mirror): Extension<MirrorHandle>) -> Result<Json<RemoteList>, HttpError> {
    let job = mirror.call(move |it| async move { it.remotes().await });
    Ok(Json(job.await?))
}

/// Pair with the cluster that has issued a token
#[utoipa::path(
    post, path = "/v1/remotes", tag = "replication",
    request_body = AddRemoteRequest,
    responses((status = 201, body = RemoteView), (status = 409, body = ErrorBody))
)]
async fn add_remote(
    Extension(mirror): Extension<MirrorHandle>,
    Caller(control): Caller,
    headers: HeaderMap,
    ApiJson(mut request): ApiJson<AddRemoteRequest>,
) -> Result<(StatusCode, Json<RemoteView>), HttpError> {
    if request.addresses.is_empty() {
        request.addresses = default_addresses(&control, &headers);
    }
    let job = mirror.call(move |it| async move { it.with_control(control).add_remote(request).await });
    Ok((StatusCode::CREATED, Json(job.await??)))
}

/// Change the addresses of a paired cluster
#[utoipa::path(
    patch, path = "/v1/remotes/{name}", tag = "replication",
    request_body = UpdateRemoteRequest,
    params(("name" = String, Path, description = "Name of the remote")),
    responses((status = 200, body = RemoteView), (status = 404, body = ErrorBody))
)]
async fn update_remote(
    Extension(mirror): Extension<MirrorHandle>,
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<UpdateRemoteRequest>,
) -> Result<Json<RemoteView>, HttpError> {
    let name = parse(Name::parse(&name), "find a remote")?;
    let job = mirror.call(move |it| async move {
        it.with_control(control).set_addresses(&name, request.addresses).await
    });
    Ok(Json(job.await??))
}

/// Revoke the access of a paired cluster, or its unused token
#[utoipa::path(
    delete, path = "/v1/remotes/{name}", tag = "replication",
    params(
        ("name" = String, Path, description = "Name of the remote"),
        ("force" = Option<bool>, Query, description = "Proceed even if it has replications")
    ),
    responses((status = 204), (status = 409, body = ErrorBody))
)]
async fn remove_remote(
    Extension(mirror): Extension<MirrorHandle>,
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiQuery(Removal { force }): ApiQuery<Removal>,
) -> Result<StatusCode, HttpError> {
    let name = parse(Name::parse(&name), "find a remote")?;
    let job =
        mirror.call(move |it| async move { it.with_control(control).remove_remote(&name, force).await });
    job.await??;
    Ok(StatusCode::NO_CONTENT)
}

/// List the groups that are replicated to or from other clusters
#[utoipa::path(
    get, path = "/v1/replications", tag = "replication",
    responses((status = 200, body = ReplicationList))
)]
async fn list_replications(
    Extension(mirror): Extension<MirrorHandle>,
) -> Result<Json<ReplicationList>, HttpError> {
    let job = mirror.call(move |it| async move { it.replications().await });
    Ok(Json(job.await?))
}

/// Replicate a group to a paired cluster, or change the interval
#[utoipa::path(
    post, path = "/v1/replications", tag = "replication",
    request_body = EnableReplicationRequest,
    responses((status = 200, body = ReplicationView), (status = 409, body = ErrorBody))
)]
async fn enable_replication(
    Extension(mirror): Extension<MirrorHandle>,
    Caller(control): Caller,
    ApiJson(request): ApiJson<EnableReplicationRequest>,
) -> Result<Json<ReplicationView>, HttpError> {
    let job = mirror.call(move |it| async move { it.with_control(control).enable(request).await });
    Ok(Json(job.await??))
}

/// Get the role, state and lag of a replicated group
#[utoipa::path(
    get, path = "/v1/replications/{group}", tag = "replication",
    params(("group" = String, Path, description = "Name of the group")),
    responses((status = 200, body = ReplicationView), (status = 404, body = ErrorBody))
)]
async fn show_replication(
    Extension(mirror): Extension<MirrorHandle>,
    ApiPath(group): ApiPath<String>,
) -> Result<Json<ReplicationView>, HttpError> {
    let group = parse(Name::parse(&group), "find a group")?;
    let job = mirror.call(move |it| async move { it.replication(&group).await });
    Ok(Json(job.await??))
}

/// End this cluster's side of a replication, and leave an ordinary group
#[utoipa::path(
    delete, path = "/v1/replications/{group}", tag = "replication",
    params(("group" = String, Path, description = "Name of the group")),
    responses((status = 204), (status = 409, body = ErrorBody))
)]
async fn disable_replication(
    Extension(mirror): Extension<MirrorHandle>,
    Caller(control): Caller,
    ApiPath(group): ApiPath<String>,
) -> Result<StatusCode, HttpError> {
    let group = parse(Name::parse(&group), "find a group")?;
    let job = mirror.call(move |it| async move { it.with_control(control).disable(&group).await });
    job.await??;
    Ok(StatusCode::NO_CONTENT)
}

/// Synchronize, pause, resume, fail over, promote or demote a replicated group
#[utoipa::path(
    post, path = "/v1/replications/{group}/commands", tag = "replication",
    request_body = ReplicationCommand,
    params(("group" = String, Path, description = "Name of the group")),
    responses((status = 200, body = ReplicationView), (status = 409, body = ErrorBody))
)]
async fn command_replication(
    Extension(mirror): Extension<MirrorHandle>,
    Caller(control): Caller,
    ApiPath(group): ApiPath<String>,
    ApiJson(request): ApiJson<ReplicationCommand>,
) -> Result<Json<ReplicationView>, HttpError> {
    let group = parse(Name::parse(&group), "find a group")?;
    let job = mirror.call(move |it| async move { it.with_control(control).command(&group, request).await });
    Ok(Json(job.await??))
}

/// Clone the last complete snapshot of a replica into a new group
#[utoipa::path(
    post, path = "/v1/replications/{group}/test", tag = "replication",
    request_body = TestFailoverRequest,
    params(("group" = String, Path, description = "Name of the group")),
    responses((status = 201, body = TestFailoverView), (status = 409, body = ErrorBody))
)]
async fn test_failover(
    Extension(mirror): Extension<MirrorHandle>,
    Caller(control): Caller,
    ApiPath(group): ApiPath<String>,
    ApiJson(request): ApiJson<TestFailoverRequest>,
) -> Result<(StatusCode, Json<TestFailoverView>), HttpError> {
    let group = parse(Name::parse(&group), "find a group")?;
    let to = parse(Name::parse(&request.group), "test a failover")?;
    let job = mirror.call(move |it| async move { it.with_control(control).test_failover(&group, &to).await });
    Ok((StatusCode::CREATED, Json(job.await??)))
}
