//! `/v1/master-key`

use axum::Json;
use axum::extract::State;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::http::error::HttpError;
use crate::http::extract::{ApiJson, Caller};
use ashlar_api::{AbandonMasterKeyRequest, ErrorBody, MasterKeyView, RotateMasterKeyRequest};
use ashlar_control::service::ControlHandle;
use ashlar_state::{Action, ApiError, ApiErrorKind, KeyAction, KeyId};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(show)).routes(routes!(rotate)).routes(routes!(abandon))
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

/// Give up the secrets that a lost master key wraps
///
/// The key must not be current, no node may have it, and the groups that it protects must have been deleted.
#[utoipa::path(
    post, path = "/v1/master-key/abandon", operation_id = "abandon_master_key",
    tag = "cluster", request_body = AbandonMasterKeyRequest,
    responses((status = 200, body = MasterKeyView), (status = 400, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn abandon(
    Caller(control): Caller,
    ApiJson(AbandonMasterKeyRequest { key }): ApiJson<AbandonMasterKeyRequest>,
) -> Result<Json<MasterKeyView>, HttpError> {
    let key = key.parse::<KeyId>();
    let key = key.map_err(|cause| ApiError::new(ApiErrorKind::Invalid, "abandon a master key", cause))?;
    Ok(Json(MasterKeyView::of(&control.submit(Action::MasterKey(KeyAction::Abandon(key))).await?.state)))
}
