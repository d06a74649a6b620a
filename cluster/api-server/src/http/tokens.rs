//! `/v1/tokens`

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, Caller};
use super::healing::now_ms;
use super::keyring::{Keyring, create_token, random_bytes};
use super::security::tenant::Tenant;
use super::{optional, parse};
use ashlar_api::{
    CallerView, CreateTokenRequest, CreatedTokenView, ErrorBody, Role, TokenList, TokenSecret, TokenView,
};
use ashlar_control::service::ControlHandle;
use ashlar_state::{self as state, Action, ApiError, ApiErrorKind, ApiToken, Name, ProjectName};

/// The permitted lifetimes of a token.
const VALID_FOR_MS: std::ops::RangeInclusive<u64> = 1000..=3650 * 86_400_000;

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(list, create)).routes(routes!(revoke)).routes(routes!(whoami))
}

fn view(state: &state::State, token: &ApiToken) -> TokenView {
    let node =
        token.node.and_then(|id| state.membership().nodes().get(&id)).map(|node| node.name.to_string());
    TokenView {
        name: token.name.to_string(),
        role: token.role,
        project: token.project.as_ref().map(ToString::to_string),
        node,
        created_ms: token.created_ms,
        expires_at_ms: token.expires_at_ms,
        expired: token.has_expired(now_ms()),
        unconfirmed_nodes: Vec::new(),
    }
}

/// Get the role and the project of the request's token
#[utoipa::path(get, path = "/v1/whoami", tag = "tokens", responses((status = 200, body = CallerView)))]
async fn whoami(Extension(role): Extension<Role>, Extension(tenant): Extension<Tenant>) -> Json<CallerView> {
    Json(CallerView { role, project: tenant.0.map(String::from) })
}

/// List API tokens, without their secrets
#[utoipa::path(
    get, path = "/v1/tokens", operation_id = "list_tokens",
    tag = "tokens", responses((status = 200, body = TokenList))
)]
async fn list(State(control): State<ControlHandle>) -> Json<TokenList> {
    let state = control.state();
    Json(TokenList { tokens: state.tokens().all().values().map(|token| view(&state, token)).collect() })
}

/// Create an API token
///
/// Only this response contains the secret. The cluster stores its hash.
#[utoipa::path(
    post, path = "/v1/tokens", operation_id = "create_token",
    tag = "tokens", request_body = CreateTokenRequest,
    responses(
        (status = 201, body = CreatedTokenView), (status = 400, body = ErrorBody), (status = 409, body = ErrorBody)
    )
)]
async fn create(
    Caller(control): Caller,
    ApiJson(CreateTokenRequest { name, role, project, valid_for_ms }): ApiJson<CreateTokenRequest>,
) -> Result<(StatusCode, Json<CreatedTokenView>), HttpError> {
    let name = optional(name.as_deref(), Name::parse, "create a token")?;
    let confinement = optional(project.as_deref(), ProjectName::parse, "create a token")?;
    if valid_for_ms.is_some_and(|time_ms| !VALID_FOR_MS.contains(&time_ms)) {
        let cause = "its lifetime must be between 1 s and 3650 days";
        return Err(ApiError::new(ApiErrorKind::Invalid, "create a token", cause).into());
    }
    let expires_at_ms = valid_for_ms.map(|time_ms| now_ms() + time_ms);
    let token = TokenSecret::from_random_bytes(random_bytes());
    let (name, action) = create_token(name, role, confinement, token.hash(), None, expires_at_ms);
    control.submit(action).await?;
    Ok((
        StatusCode::CREATED,
        Json(CreatedTokenView { name: name.to_string(), role, project, token, expires_at_ms }),
    ))
}

/// Revoke an API token
///
/// A node whose own admin token is revoked writes a new one to its data directory.
#[utoipa::path(
    delete, path = "/v1/tokens/{name}", operation_id = "revoke_token",
    tag = "tokens",
    params(("name" = String, Path, description = "Name of the token")),
    responses((status = 200, body = TokenView), (status = 404, body = ErrorBody))
)]
async fn revoke(
    Caller(control): Caller,
    Extension(keyring): Extension<Arc<Keyring>>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<TokenView>, HttpError> {
    if TokenSecret::parse(name.as_bytes()).is_ok() {
        let cause = "that is the secret of a token, not its name";
        let error = ApiError::new(ApiErrorKind::NotFound, "revoke the token", cause);
        return Err(error.hint("run `ashlar token list` to see the names").into());
    }
    let what = format!("revoke token {name}");
    let name = parse(Name::parse(&name), &what)?;
    // The control task logs failed actions, and a mistyped secret is a valid name.
    let state = control.state();
    let token = view(&state, state.tokens().find(&name).map_err(|reason| reason.into_error(what))?);
    control.submit(Action::RevokeToken { token: name }).await?;
    // The caller's next command may read the admin token's file.
    let _ = tokio::task::spawn_blocking(move || keyring.update()).await;
    let unconfirmed_nodes = control
        .unconfirmed_nodes()
        .await
        .into_iter()
        .map(|node| state.membership().node_name(node))
        .collect();
    Ok(Json(TokenView { unconfirmed_nodes, ..token }))
}
