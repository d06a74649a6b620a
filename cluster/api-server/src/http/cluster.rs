//! `/v1/nodes`, `/v1/cluster`

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use serde::Deserialize;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use super::healing::now_ms;
use super::{REPORT_TIMEOUT, parse};
use ashlar_api::{
    CreateJoinTokenRequest, ErrorBody, JoinTokenList, JoinTokenSummary, JoinTokenView, MemberList,
    MemberView, RemovalView, UpdateNodeRequest,
};
use ashlar_control::service::{ClusterStatus, ControlHandle, member_view, member_views};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, JoinToken, Name, NewVolume, Node, NodeChange, NodeId, SecretHash,
};

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(show, update, remove))
        .routes(routes!(list_join_tokens, create_join_token))
        .routes(routes!(revoke_join_token))
        .routes(routes!(backup))
}

/// Returns the state of consensus, or `None` if the control task hangs or has stopped.
pub(super) async fn status(control: &ControlHandle) -> Option<ClusterStatus> {
    tokio::time::timeout(REPORT_TIMEOUT, control.cluster_status()).await.ok()?.ok()
}

pub(super) fn find<'a>(state: &'a ashlar_state::State, name: &str, what: &str) -> Result<&'a Node, ApiError> {
    state.membership().find_node(&parse(Name::parse(name), what)?).map_err(|reason| reason.into_error(what))
}

/// Returns the id of the node that the request `what` names, if it names one.
pub(super) fn named_node(
    control: &ControlHandle,
    name: Option<&str>,
    what: &str,
) -> Result<Option<NodeId>, ApiError> {
    name.map(|name| Ok(find(&control.state(), name, what)?.node_id)).transpose()
}

/// Returns the node that `hint` names, if it is reachable and a suitable owner for the group of `new`.
pub(super) async fn preferred_owner(
    control: &ControlHandle,
    hint: Option<&str>,
    new: &NewVolume,
) -> Option<NodeId> {
    let hint = hint?;
    let state = control.state();
    let find = |name: &str| state.membership().find_node(&Name::parse(name).ok()?).ok();
    // The default name of a node is the first label of its host name, in lower case.
    let node = find(hint).or_else(|| find(&hint.split('.').next()?.to_lowercase()))?;
    let is_reachable = status(control).await?.members.get(&node.node_id)?.unreachable.is_none();
    (is_reachable && state.placer().is_suitable_owner(node, new)).then_some(node.node_id)
}

/// List nodes
#[utoipa::path(
    get, path = "/v1/nodes", operation_id = "list_nodes",
    tag = "cluster", responses((status = 200, body = MemberList))
)]
async fn list(State(control): State<ControlHandle>) -> Json<MemberList> {
    let cluster = status(&control).await;
    Json(MemberList { nodes: member_views(&control.state(), cluster.as_ref()) })
}

/// Get a node
#[utoipa::path(
    get, path = "/v1/nodes/{name}", operation_id = "show_node",
    tag = "cluster",
    params(("name" = String, Path, description = "Name of the node")),
    responses((status = 200, body = MemberView), (status = 404, body = ErrorBody))
)]
async fn show(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<MemberView>, HttpError> {
    let state = control.state();
    let node = find(&state, &name, &format!("show node {name}"))?;
    Ok(Json(member_view(&state, status(&control).await.as_ref(), node)))
}

/// Change the roles or labels of a node
#[utoipa::path(
    patch, path = "/v1/nodes/{name}", operation_id = "update_node",
    tag = "cluster", request_body = UpdateNodeRequest,
    params(("name" = String, Path, description = "Name of the node")),
    responses(
        (status = 200, body = MemberView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn update(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(UpdateNodeRequest { roles, labels }): ApiJson<UpdateNodeRequest>,
) -> Result<Json<MemberView>, HttpError> {
    let what = format!("change node {name}");
    let node = find(&control.state(), &name, &what)?.node_id;
    let labels = labels.into_iter().map(|(key, value)| Ok((parse(Name::parse(&key), &what)?, value)));
    let change =
        NodeChange { roles, labels: labels.collect::<Result<_, ApiError>>()?, ..NodeChange::default() };
    let state = control.submit(Action::UpdateNode { node, change }).await?.state;
    let node =
        state.membership().nodes().get(&node).expect("the command's resulting state contains the node");
    Ok(Json(member_view(&state, status(&control).await.as_ref(), node)))
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct RemoveParams {
    /// Whether to remove a node that has data. Other nodes take its place in replicated groups. Groups that only
    /// it has stay listed, and are unavailable.
    #[serde(default)]
    force: bool,
    /// The token from `GET /v1/nodes/{name}/loss`. Without it, a forced removal that may lose data is refused.
    accept_loss: Option<uuid::Uuid>,
}

/// Remove another node from the cluster for good
///
/// A node with devices must be drained first.
#[utoipa::path(
    delete, path = "/v1/nodes/{name}", operation_id = "remove_node",
    tag = "cluster",
    params(("name" = String, Path, description = "Name of the node"), RemoveParams),
    responses((status = 200, body = RemovalView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn remove(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiQuery(params): ApiQuery<RemoveParams>,
) -> Result<Json<RemovalView>, HttpError> {
    let state = control.state();
    let node = find(&state, &name, &format!("remove node {name}"))?.node_id;
    let has_ca_key =
        state.membership().cluster().is_some_and(|it| state.master_keys().can_reveal(node, &it.ca_key));
    match params.force {
        true => control.abandon_node(node, params.accept_loss).await?,
        false => control.remove_node(node, false).await?,
    }
    // Before the confirmations, which then also show that the other nodes have the new issuer.
    let is_issuer_due = !super::security::api_issuer::await_replacement(&control).await;
    let unconfirmed_nodes = control
        .unconfirmed_nodes()
        .await
        .into_iter()
        .map(|node| state.membership().node_name(node))
        .collect();
    Ok(Json(RemovalView { unconfirmed_nodes, has_ca_key, is_issuer_due }))
}

/// Create a token with which nodes can join the cluster
///
/// Only this response contains the token. A node that joins receives all secrets of the cluster.
#[utoipa::path(
    post, path = "/v1/cluster/join-tokens", tag = "cluster", request_body = CreateJoinTokenRequest,
    responses((status = 201, body = JoinTokenView), (status = 400, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn create_join_token(
    Caller(control): Caller,
    ApiJson(request): ApiJson<CreateJoinTokenRequest>,
) -> Result<(StatusCode, Json<JoinTokenView>), HttpError> {
    let (default, days_max) = if request.reusable { (DAY, 365) } else { (HOUR, 7) };
    let valid_for = request.valid_for_ms.map_or(default, Duration::from_millis);
    if !(Duration::from_secs(1)..=DAY * days_max).contains(&valid_for) {
        let cause = format!("its lifetime must be from 1 s to {days_max} days");
        return Err(ApiError::new(ApiErrorKind::Invalid, "create a join token", cause).into());
    }
    let (token, expires_at_ms) = control.create_join_token(valid_for, request.reusable).await?;
    let id = JoinToken::id(&SecretHash(token.hash().0));
    Ok((StatusCode::CREATED, Json(JoinTokenView { id, token: token.to_string(), expires_at_ms })))
}

/// List the join tokens that have not expired, without their secrets
#[utoipa::path(
    get, path = "/v1/cluster/join-tokens", tag = "cluster", responses((status = 200, body = JoinTokenList))
)]
async fn list_join_tokens(State(control): State<ControlHandle>) -> Json<JoinTokenList> {
    let state = control.state();
    let now_ms = now_ms();
    let valid = state.membership().join_tokens().iter().filter(|(_, token)| now_ms < token.expires_at_ms);
    let mut tokens: Vec<_> = valid.map(|(hash, token)| summary(&state, hash, token)).collect();
    tokens.sort_by_key(|token| token.expires_at_ms);
    Json(JoinTokenList { tokens })
}

/// Revoke a join token
///
/// The nodes that have joined with it remain members.
#[utoipa::path(
    delete, path = "/v1/cluster/join-tokens/{id}", tag = "cluster",
    params(("id" = String, Path, description = "Identifier of the token")),
    responses((status = 200, body = JoinTokenSummary), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn revoke_join_token(
    Caller(control): Caller,
    ApiPath(id): ApiPath<String>,
) -> Result<Json<JoinTokenSummary>, HttpError> {
    let state = control.state();
    let (hash, token) =
        state.membership().join_tokens().iter().find(|(hash, _)| JoinToken::id(hash) == id).ok_or_else(
            || {
                // The id is not quoted, because the caller may have passed the secret by mistake.
                ApiError::new(ApiErrorKind::NotFound, "revoke a join token", "no token has this id")
                    .hint("`ashlar cluster join-token list` shows the ids")
            },
        )?;
    control.submit(Action::RevokeJoinToken { hash: *hash }).await?;
    Ok(Json(summary(&state, hash, token)))
}

fn summary(state: &ashlar_state::State, hash: &SecretHash, token: &JoinToken) -> JoinTokenSummary {
    JoinTokenSummary {
        id: JoinToken::id(hash),
        reusable: token.is_reusable(),
        expires_at_ms: token.expires_at_ms,
        nodes: token.nodes().map(|node| state.membership().node_name(node)).collect(),
    }
}

/// Download a backup of the control state
///
/// The backup contains the cluster's private key and the CHAP secrets, but no data of volumes.
#[utoipa::path(
    get, path = "/v1/cluster/backup", operation_id = "back_up_cluster", tag = "cluster",
    responses((status = 200, content_type = "application/octet-stream"), (status = 503, body = ErrorBody))
)]
async fn backup(Caller(control): Caller) -> Result<impl IntoResponse, HttpError> {
    let headers = [(header::CONTENT_TYPE, "application/octet-stream"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, control.backup().await?))
}
