//! `/v1/hosts/{name}/nvme-keys` and `/v1/targets/{name}/tls`

use axum::Json;
use axum::http::StatusCode;
use serde::Deserialize;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::http::error::HttpError;
use crate::http::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use crate::http::{hosts, parse, report, targets};
use ashlar_api::{ErrorBody, HostView, NvmeKeysRequest, TargetView, TlsPolicyRequest};
use ashlar_control::service::{ControlHandle, Scope};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, ErrorCode, Name, NvmeKeyChange, NvmeSecurityAction, Reason,
};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(set_nvme_keys))
        .routes(routes!(finish_key_rotation))
        .routes(routes!(clear_dhchap))
        .routes(routes!(clear_tls_key))
        .routes(routes!(set_tls_policy))
}

async fn submit(control: &ControlHandle, step: NvmeSecurityAction) -> Result<StatusCode, HttpError> {
    control.submit(Action::NvmeSecurity { step }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Set or rotate a host's NVMe keys
///
/// The first key of a kind closes the host's connections. A replaced key stays valid until the rotation is finished.
#[utoipa::path(
    patch, path = "/v1/hosts/{name}/nvme-keys", tag = "hosts", request_body = NvmeKeysRequest,
    params(("name" = String, Path, description = "Name of the host")),
    responses(
        (status = 200, body = HostView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn set_nvme_keys(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<NvmeKeysRequest>,
) -> Result<Json<HostView>, HttpError> {
    let what = format!("change the NVMe keys of host {name}");
    let host = parse(Name::parse(&name), &what)?;
    if request == NvmeKeysRequest::default() {
        return Err(ApiError::new(ApiErrorKind::Invalid, what, "the request changes nothing").into());
    }
    let change = NvmeKeyChange {
        dhchap: request.dhchap_key.map(Into::into),
        controller: request.dhchap_ctrl_key.map(Into::into),
        hash: request.dhchap_hash,
        group: request.dhchap_group,
        tls: request.tls_key.map(Into::into),
        compromised: request.compromised,
    };
    submit(&control, NvmeSecurityAction::SetKeys(host.clone(), change.into())).await?;
    hosts::view(&control, &host, &what).await
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct FinishParams {
    /// Whether to close the connections that still use a previous key instead of refusing.
    #[serde(default)]
    force: bool,
}

/// Finish a rotation by revoking a host's previous NVMe keys
#[utoipa::path(
    delete, path = "/v1/hosts/{name}/nvme-keys/previous", tag = "hosts",
    params(("name" = String, Path, description = "Name of the host"), FinishParams),
    responses((status = 204), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn finish_key_rotation(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiQuery(params): ApiQuery<FinishParams>,
) -> Result<StatusCode, HttpError> {
    let what = format!("finish the key rotation of host {name}");
    let host = parse(Name::parse(&name), &what)?;
    if !params.force {
        check_previous_keys_unused(&control, &host).await.map_err(|reason| reason.into_error(&what))?;
    }
    submit(&control, NvmeSecurityAction::FinishRotation(host)).await
}

async fn check_previous_keys_unused(control: &ControlHandle, name: &Name) -> Result<(), Reason> {
    let state = control.state();
    let Some(nqn) = &state.exports().find_host(name)?.nqn else { return Ok(()) };
    let live = report(control, &state, Scope::NONE).await;
    let controllers = live.targets.values().flat_map(|target| &target.controllers);
    let count = controllers.filter(|it| it.uses_previous_key && it.host_nqn == nqn.as_str()).count();
    let cause = match state.membership().gateways().find(|node| live.unknown.contains_key(&node.node_id)) {
        _ if count > 0 => format!("a previous key is still in use on {count} of its controllers"),
        Some(node) => format!("node {} did not report which keys are in use", node.name),
        None => return Ok(()),
    };
    let code = if count > 0 { ErrorCode::InUse } else { ErrorCode::GatewayReportMissing };
    Err(Reason::new(code, cause)
        .hint("install the new keys on the host; --force closes the connections that use a previous key"))
}

/// Disable DH-HMAC-CHAP for a host
#[utoipa::path(
    delete, path = "/v1/hosts/{name}/nvme-keys/dhchap", tag = "hosts",
    params(("name" = String, Path, description = "Name of the host")),
    responses((status = 204), (status = 404, body = ErrorBody))
)]
async fn clear_dhchap(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<StatusCode, HttpError> {
    let host = parse(Name::parse(&name), &format!("disable DH-HMAC-CHAP for host {name}"))?;
    submit(&control, NvmeSecurityAction::ClearDhchap(host)).await
}

/// Remove a host's TLS key, and close the connections that use it
#[utoipa::path(
    delete, path = "/v1/hosts/{name}/nvme-keys/tls", tag = "hosts",
    params(("name" = String, Path, description = "Name of the host")),
    responses((status = 204), (status = 404, body = ErrorBody))
)]
async fn clear_tls_key(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<StatusCode, HttpError> {
    let host = parse(Name::parse(&name), &format!("remove the TLS key of host {name}"))?;
    submit(&control, NvmeSecurityAction::ClearTls(host)).await
}

/// Set a target's TLS policy, and close the connections that violate it
#[utoipa::path(
    put, path = "/v1/targets/{name}/tls", tag = "targets", request_body = TlsPolicyRequest,
    params(("name" = String, Path, description = "Name of the target")),
    responses((status = 200, body = TargetView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn set_tls_policy(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<TlsPolicyRequest>,
) -> Result<Json<TargetView>, HttpError> {
    let what = format!("set the TLS policy of target {name}");
    let target = parse(Name::parse(&name), &what)?;
    submit(&control, NvmeSecurityAction::SetTlsPolicy(target.clone(), request.policy)).await?;
    targets::view(&control, &target, &what).await
}
