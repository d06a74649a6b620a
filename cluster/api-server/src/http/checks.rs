//! `/v1/checks`

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, Caller};
use super::optional;
use ashlar_api::{CheckRequest, CheckView, ErrorBody, OperationView};
use ashlar_control::service::{ControlHandle, check_view};
use ashlar_state::{Action, ApiError, ApiErrorKind, Name, OperationKind};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(start)).routes(routes!(show))
}

/// Verify log-structured volumes and their snapshots, concurrently with host I/O
///
/// Reads every replica of every block and verifies its checksum. Returns the operation. If the same check is
/// already running, no second one is started.
#[utoipa::path(
    post, path = "/v1/checks", operation_id = "start_check",
    tag = "operations", request_body = CheckRequest,
    responses(
        (status = 202, body = OperationView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn start(
    Caller(control): Caller,
    ApiJson(request): ApiJson<CheckRequest>,
) -> Result<(StatusCode, Json<OperationView>), HttpError> {
    let group = optional(request.group.as_deref(), Name::parse, "verify a group")?;
    let applied = control.submit(Action::CheckGroups { group: group.clone() }).await?;
    let kind = OperationKind::CheckGroups { group };
    Ok(super::operations::started(&control, &applied.state, |it| *it == kind).await)
}

/// Get the results of a check so far
#[utoipa::path(
    get, path = "/v1/checks/{number}", operation_id = "show_check",
    tag = "operations",
    params(("number" = u64, Path, description = "Number of the check's operation")),
    responses((status = 200, body = CheckView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn show(
    State(control): State<ControlHandle>,
    ApiPath(number): ApiPath<u64>,
) -> Result<Json<CheckView>, HttpError> {
    let what = format!("show the results of operation {number}");
    // Read the state before the results, so that a check reported as ended has complete results.
    let state = control.state();
    let operation = state.operations().find(number).map_err(|reason| reason.into_error(what.clone()))?;
    let found = control.check_result(number).await.map_err(|reason| reason.into_error(&what))?;
    let Some(found) = found else {
        let cause = match operation.kind {
            OperationKind::CheckGroups { .. } => {
                "the results have expired; the node retains only the most recent ones, until it restarts"
            }
            _ => "it is not a check",
        };
        return Err(ApiError::new(ApiErrorKind::NotFound, what, cause)
            .hint("run `ashlar debug check` to start a new check")
            .into());
    };
    Ok(Json(check_view(&state, operation, &found)))
}
