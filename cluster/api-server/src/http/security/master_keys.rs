//! `/v1/master-key`

use axum::Json;
use axum::extract::State;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::http::auth::RequestBody;
use crate::http::error::HttpError;
use crate::http::extract::{ApiJson, Caller};
use ashlar_api::{ErrorBody, MasterKeyView, RotateMasterKeyRequest};
use ashlar_control::service::ControlHandle;
use ashlar_state::{ApiError, ApiErrorKind, KeyId};

impl RequestBody for RotateMasterKeyRequest {}

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(show)).routes(routes!(rotate))
}

/// Get the fingerprints of the master keys, and the progress of a rotation
#[utoipa::path(
    get, path = "/v1/master-key", operation_id = "show_master_key",
    tag = "cluster", responses((status = 200, body = MasterKeyView))
)]
async fn show(State(control): State<ControlHandle>) -> Json<MasterKeyView> {
    Json(MasterKeyView::of(&control.state()))
}

/// Start to wrap all secrets with another master key
///
/// The key must already be in the key source of every node that needs it.
#[utoipa::path(
    post, path = "/v1/master-key/rotate", operation_id = "rotate_master_key",
    tag = "cluster", request_body = RotateMasterKeyRequest,
    responses((status = 200, body = MasterKeyView), (status = 400, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn rotate(
    Caller(control): Caller,
    ApiJson(RotateMasterKeyRequest { to, force }): ApiJson<RotateMasterKeyRequest>,
) -> Result<Json<MasterKeyView>, HttpError> {
    let to = to.as_deref().map(str::parse::<KeyId>).transpose();
    let to = to.map_err(|cause| ApiError::new(ApiErrorKind::Invalid, "rotate the master key", cause))?;
    Ok(Json(MasterKeyView::of(&control.rotate_master_key(to, force).await?.state)))
}
