//! `/v1/cluster/ca`, `/v1/cluster/rotation`, `/v1/nodes/{name}/rotate-key`

use axum::Json;
use axum::extract::State;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::http::cluster::find;
use crate::http::error::HttpError;
use crate::http::extract::{ApiJson, ApiPath, Caller};
use crate::http::keyring::{ca_bundle, random_bytes};
use ashlar_api::{CaBundleView, CaStep, ErrorBody, RotateCaRequest, RotationView};
use ashlar_control::service::ControlHandle;
use ashlar_state::{Action, RotationAction};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(bundle))
        .routes(routes!(show))
        .routes(routes!(rotate_ca))
        .routes(routes!(rotate_key))
}

/// Get the CA certificates that clients should trust
#[utoipa::path(
    get, path = "/v1/cluster/ca", operation_id = "show_ca",
    tag = "cluster", responses((status = 200, body = CaBundleView))
)]
async fn bundle(State(control): State<ControlHandle>) -> Json<CaBundleView> {
    Json(CaBundleView { pem: ca_bundle(&control.state()) })
}

/// Get the fingerprints of the CA and of the nodes' keys, and the progress of their rotations
#[utoipa::path(
    get, path = "/v1/cluster/rotation", operation_id = "show_rotation",
    tag = "cluster", responses((status = 200, body = RotationView))
)]
async fn show(State(control): State<ControlHandle>) -> Json<RotationView> {
    Json(RotationView::of(&control.state()))
}

/// Take one step in the rotation of the CA
///
/// `switch` and `retire` fail while a node has not confirmed the previous step.
#[utoipa::path(
    post, path = "/v1/cluster/ca/rotation", operation_id = "rotate_ca",
    tag = "cluster", request_body = RotateCaRequest,
    responses((status = 200, body = RotationView), (status = 400, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn rotate_ca(
    Caller(control): Caller,
    ApiJson(RotateCaRequest { step, force }): ApiJson<RotateCaRequest>,
) -> Result<Json<RotationView>, HttpError> {
    let action = match step {
        CaStep::Prepare => {
            return Ok(Json(RotationView::of(&control.prepare_ca(random_bytes()).await?.state)));
        }
        CaStep::Switch => RotationAction::SwitchCa { force },
        CaStep::Retire => RotationAction::RetireCa,
        CaStep::Cancel => RotationAction::CancelCa,
    };
    Ok(Json(RotationView::of(&control.submit(Action::Rotation(action)).await?.state)))
}

/// Make a node replace its key
///
/// The rotation continues in the background, while all nodes are up. It revokes all join tokens.
#[utoipa::path(
    post, path = "/v1/nodes/{name}/rotate-key", operation_id = "rotate_node_key", tag = "cluster",
    params(("name" = String, Path)),
    responses((status = 200, body = RotationView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn rotate_key(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<RotationView>, HttpError> {
    let node = find(&control.state(), &name, &format!("rotate the key of node {name}"))?.node_id;
    let applied = control.submit(Action::Rotation(RotationAction::RequestKey(node))).await?;
    Ok(Json(RotationView::of(&applied.state)))
}
