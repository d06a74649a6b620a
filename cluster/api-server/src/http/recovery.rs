//! The operator's decisions in a recovery: `/v1/cluster/resume`, `/v1/groups/{name}/salvage`

use axum::Json;
use axum::http::StatusCode;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::cluster::named_node;
use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, Caller};
use super::{parse, report};
use ashlar_api::{ErrorBody, SalvageRequest, SalvageView};
use ashlar_control::service::{ControlHandle, Scope, plan_salvage};
use ashlar_state::{Action, Name, RecoveryAction};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(resume)).routes(routes!(salvage))
}

/// End a recovery without the devices that it still waits for
///
/// Changes that only those devices know of are lost.
#[utoipa::path(
    post, path = "/v1/cluster/resume", operation_id = "resume_cluster", tag = "cluster",
    responses((status = 204), (status = 409, body = ErrorBody))
)]
async fn resume(Caller(control): Caller) -> Result<StatusCode, HttpError> {
    control.submit(Action::Recovery(RecoveryAction::Resume)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Open a group from the replicas that are reachable, even if they lack acknowledged writes
///
/// A group that is served is refused.
#[utoipa::path(
    post, path = "/v1/groups/{name}/salvage", operation_id = "salvage_group",
    tag = "groups", request_body = SalvageRequest,
    params(("name" = String, Path, description = "Name of the group")),
    responses((status = 200, body = SalvageView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn salvage(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(SalvageRequest { keep, dry_run }): ApiJson<SalvageRequest>,
) -> Result<Json<SalvageView>, HttpError> {
    let what = format!("salvage group {name}");
    let name = parse(Name::parse(&name), &what)?;
    let keep = named_node(&control, keep.as_deref(), &what)?;
    let state = control.state();
    let live = report(&control, &state, Scope::All).await;
    let (view, actions) = plan_salvage(&state, &live, &name, keep)?;
    for action in actions.into_iter().filter(|_| !dry_run) {
        control.submit(action).await?;
    }
    Ok(Json(view))
}
