//! `/v1/groups/{name}/temporaries`

use axum::extract::State;
use axum::http::StatusCode;
use serde::Deserialize;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::http::error::HttpError;
use crate::http::extract::{ApiPath, ApiQuery, Caller};
use crate::http::parse;
use ashlar_api::ErrorBody;
use ashlar_control::service::ControlHandle;
use ashlar_state::{Action, Name, TemporariesStep};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(begin, renew, end))
}

async fn submit(
    control: &ControlHandle,
    (group, tag): (String, String),
    step: TemporariesStep,
) -> Result<StatusCode, HttpError> {
    let what = format!("manage the temporary objects of {tag}");
    let group = parse(Name::parse(&group), &what)?;
    let tag = parse(Name::parse(&tag), &what)?;
    control.submit(Action::Temporaries { group, tag, step }).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct BeginParams {
    /// The time without a renewal after which the objects are deleted, from 1 s to 1 day.
    lifetime_seconds: Option<u32>,
}

/// Register temporary objects, which the cluster deletes unless they are renewed
///
/// These are the target and the host `{tag}`, the snapshot `{name}@{tag}` and the volume `{name}/{tag}.partial`. None
/// may exist yet. If the group's name has a dot, the tag must begin like it, up to the first one.
#[utoipa::path(
    put, path = "/v1/groups/{name}/temporaries/{tag}", operation_id = "begin_temporaries", tag = "groups",
    params(
        ("name" = String, Path, description = "Name of the group, which need not exist"),
        ("tag" = String, Path, description = "A random name"),
        BeginParams
    ),
    responses((status = 204), (status = 400, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn begin(
    Caller(control): Caller,
    ApiPath(names): ApiPath<(String, String)>,
    ApiQuery(params): ApiQuery<BeginParams>,
) -> Result<StatusCode, HttpError> {
    const DEFAULT_LIFETIME_SECONDS: u32 = 120;
    let lifetime_seconds = params.lifetime_seconds.unwrap_or(DEFAULT_LIFETIME_SECONDS);
    submit(&control, names, TemporariesStep::Begin { lifetime_seconds }).await
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct RenewParams {
    /// The data that the client is about to copy into the volume. The request fails with `no_space` if that data would
    /// take the space that is reserved for hosts.
    copy_bytes: Option<u64>,
}

/// Postpone the deletion of temporary objects by their lifetime
#[utoipa::path(
    post, path = "/v1/groups/{name}/temporaries/{tag}", operation_id = "renew_temporaries", tag = "groups",
    params(
        ("name" = String, Path, description = "Name of the group"),
        ("tag" = String, Path, description = "The tag under which they were registered"),
        RenewParams
    ),
    responses((status = 204), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn renew(
    // Without an actor, so that renewals stay out of the event log.
    State(control): State<ControlHandle>,
    ApiPath(names): ApiPath<(String, String)>,
    ApiQuery(params): ApiQuery<RenewParams>,
) -> Result<StatusCode, HttpError> {
    let what = format!("copy data into group {}", names.0);
    let group =
        Name::parse(&names.0).ok().and_then(|name| Some(control.state().catalog().groups().get(&name)?.id));
    let status = submit(&control, names, TemporariesStep::Renew).await?;
    if let Some((group, bytes)) = group.zip(params.copy_bytes) {
        control.admit_copy(group, bytes).await.map_err(|reason| reason.into_error(what))?;
    }
    Ok(status)
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct EndParams {
    /// Whether the volume stays.
    #[serde(default)]
    keep_volume: bool,
}

/// Delete temporary objects now
#[utoipa::path(
    delete, path = "/v1/groups/{name}/temporaries/{tag}", operation_id = "end_temporaries", tag = "groups",
    params(
        ("name" = String, Path, description = "Name of the group"),
        ("tag" = String, Path, description = "The tag under which they were registered"),
        EndParams
    ),
    responses((status = 204), (status = 400, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn end(
    Caller(control): Caller,
    ApiPath(names): ApiPath<(String, String)>,
    ApiQuery(params): ApiQuery<EndParams>,
) -> Result<StatusCode, HttpError> {
    submit(&control, names, TemporariesStep::End { keep_volume: params.keep_volume }).await
}
