//! `/v1/operations`

use std::sync::Arc;

use ashlar_api::{ErrorBody, OperationList, OperationView, Role};
use ashlar_control::service::{ControlHandle, Live, Scope, operation_view};
use ashlar_state::{self as state, Action, ApiError, ApiErrorKind, Operation, OperationKind};
use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::error::HttpError;
use super::extract::{ApiPath, Caller};
use super::report;
use super::security::tenant::Tenant;

/// The response to a request that continues in the background.
pub type Accepted = (StatusCode, Json<OperationView>);

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(list_operations)).routes(routes!(show_operation, cancel_operation))
}

/// Returns true if only the runners know the progress. Asking them takes seconds if a node is unresponsive.
fn has_live_progress(operation: &Operation) -> bool {
    use OperationKind::{CheckGroups, DrainDevice, RebuildReplicas};
    operation.is_running()
        && matches!(operation.kind, CheckGroups { .. } | DrainDevice { .. } | RebuildReplicas {})
}

async fn live(control: &ControlHandle, state: &Arc<state::State>, is_needed: bool) -> Live {
    if is_needed { report(control, state, Scope::NONE).await } else { Live::default() }
}

async fn view(
    control: &ControlHandle,
    state: &Arc<state::State>,
    operation: &Operation,
) -> Json<OperationView> {
    Json(operation_view(state, &live(control, state, has_live_progress(operation)).await, operation))
}

/// Responds with the newest operation for which `is_this` holds. It may have ended already.
pub async fn started(
    control: &ControlHandle,
    state: &Arc<state::State>,
    is_this: impl Fn(&OperationKind) -> bool,
) -> Accepted {
    let operation = state.operations().all().values().rfind(|operation| is_this(&operation.kind));
    let operation = operation.expect("the command's resulting state contains the operation");
    (StatusCode::ACCEPTED, view(control, state, operation).await)
}

async fn show(
    control: &ControlHandle,
    state: &Arc<state::State>,
    number: u64,
) -> Result<Json<OperationView>, ApiError> {
    let operation =
        state.operations().find(number).map_err(|it| it.into_error(format!("show operation {number}")))?;
    Ok(view(control, state, operation).await)
}

/// List running and recently ended operations
#[utoipa::path(
    get, path = "/v1/operations", tag = "operations", responses((status = 200, body = OperationList))
)]
async fn list_operations(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
) -> Json<OperationList> {
    let state = control.state();
    let is_needed = state.operations().running().any(has_live_progress);
    let live = live(&control, &state, is_needed).await;
    let is_visible = |it: &&Operation| tenant.project().is_none_or(|project| project.contains_operation(it));
    let operations = state
        .operations()
        .all()
        .values()
        .filter(is_visible)
        .map(|it| operation_view(&state, &live, it))
        .collect();
    Json(OperationList { operations })
}

/// Get an operation
#[utoipa::path(
    get, path = "/v1/operations/{number}", tag = "operations",
    params(("number" = u64, Path, description = "Number of the operation")),
    responses((status = 200, body = OperationView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn show_operation(
    State(control): State<ControlHandle>,
    ApiPath(number): ApiPath<u64>,
) -> Result<Json<OperationView>, HttpError> {
    Ok(show(&control, &control.state(), number).await?)
}

/// Cancel an operation
///
/// A backup ends once it has deleted its snapshot, a restore once it has deleted its volumes, and a flattening once it has
/// freed its copies. Rebuilds, drains of devices and the transfers of mirrors cannot be cancelled.
#[utoipa::path(
    delete, path = "/v1/operations/{number}", tag = "operations",
    params(("number" = u64, Path, description = "Number of the operation")),
    responses(
        (status = 202, body = OperationView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn cancel_operation(
    Caller(control): Caller,
    role: Option<Extension<Role>>,
    ApiPath(number): ApiPath<u64>,
) -> Result<Accepted, HttpError> {
    if !matches!(role, Some(Extension(Role::Admin))) {
        // An unknown number is refused too, because this node may not have applied the start of a drain yet.
        let state = control.state();
        let what = format!("cancel operation {number}");
        let operation = state.operations().find(number).map_err(|reason| reason.into_error(what.clone()))?;
        if matches!(operation.kind, OperationKind::DrainNode { .. }) {
            let cause = "only the admin role may cancel the drain of a node";
            return Err(ApiError::new(ApiErrorKind::Forbidden, what, cause)
                .hint("use an admin token")
                .into());
        }
    }
    let applied = control.submit(Action::CancelOperation { operation: number }).await?;
    Ok((StatusCode::ACCEPTED, show(&control, &applied.state, number).await?))
}
