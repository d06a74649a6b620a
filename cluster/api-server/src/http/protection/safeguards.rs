//! `/v1/templates`, and the protection of groups and snapshots from deletion.

use axum::Json;
use axum::extract::State;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::http::error::HttpError;
use crate::http::extract::{ApiPath, Caller};
use crate::http::{groups, parse, snapshots};
use ashlar_api::{ErrorBody, GroupView, SnapshotView, TemplateList, TemplateView, TemplateVolumeView};
use ashlar_control::service::ControlHandle;
use ashlar_state::{Action, Name, SnapshotName, name_in_group};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(protect_group, unprotect_group))
        .routes(routes!(protect_snapshot, unprotect_snapshot))
        .routes(routes!(offer_template, withdraw_template))
        .routes(routes!(list_templates))
}

async fn change_group(
    control: &ControlHandle,
    name: &str,
    protected: bool,
) -> Result<Json<GroupView>, HttpError> {
    let what = format!("change group {name}");
    let group = parse(Name::parse(name), &what)?;
    control.submit(Action::ProtectGroup { group: group.clone(), protected }).await?;
    groups::view(control, &group, &what).await
}

async fn change_snapshot(
    control: &ControlHandle,
    name: &str,
    action: fn(SnapshotName) -> Action,
) -> Result<Json<SnapshotView>, HttpError> {
    let what = format!("change snapshot {name}");
    let snapshot = parse(SnapshotName::parse(name), &what)?;
    let applied = control.submit(action(snapshot.clone())).await?;
    snapshots::view(control, &applied.state, &snapshot, &what).await
}

/// Protect a group's volumes from being deleted, shrunk or restored
#[utoipa::path(
    put, path = "/v1/groups/{name}/protection", tag = "groups",
    params(("name" = String, Path, description = "Name of the group")),
    responses((status = 200, body = GroupView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn protect_group(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<GroupView>, HttpError> {
    change_group(&control, &name, true).await
}

/// Lift the protection of a group
#[utoipa::path(
    delete, path = "/v1/groups/{name}/protection", tag = "groups",
    params(("name" = String, Path, description = "Name of the group")),
    responses((status = 200, body = GroupView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn unprotect_group(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<GroupView>, HttpError> {
    change_group(&control, &name, false).await
}

/// Protect a snapshot and its volumes from deletion
#[utoipa::path(
    put, path = "/v1/snapshots/{name}/protection", tag = "snapshots",
    params(("name" = String, Path, description = "`group@snapshot`")),
    responses((status = 200, body = SnapshotView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn protect_snapshot(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<SnapshotView>, HttpError> {
    change_snapshot(&control, &name, |snapshot| Action::ProtectSnapshot { snapshot, protected: true }).await
}

/// Lift the protection of a snapshot
#[utoipa::path(
    delete, path = "/v1/snapshots/{name}/protection", tag = "snapshots",
    params(("name" = String, Path, description = "`group@snapshot`")),
    responses((status = 200, body = SnapshotView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn unprotect_snapshot(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<SnapshotView>, HttpError> {
    change_snapshot(&control, &name, |snapshot| Action::ProtectSnapshot { snapshot, protected: false }).await
}

/// Let all projects clone a snapshot
#[utoipa::path(
    put, path = "/v1/templates/{name}", tag = "snapshots",
    params(("name" = String, Path, description = "`group@snapshot`")),
    responses((status = 200, body = SnapshotView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn offer_template(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<SnapshotView>, HttpError> {
    change_snapshot(&control, &name, |snapshot| Action::OfferTemplate { snapshot, offered: true }).await
}

/// Withdraw a template; its clones stay
#[utoipa::path(
    delete, path = "/v1/templates/{name}", tag = "snapshots",
    params(("name" = String, Path, description = "`group@snapshot`")),
    responses((status = 200, body = SnapshotView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn withdraw_template(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<SnapshotView>, HttpError> {
    change_snapshot(&control, &name, |snapshot| Action::OfferTemplate { snapshot, offered: false }).await
}

/// List the snapshots that all projects may clone
#[utoipa::path(get, path = "/v1/templates", tag = "snapshots", responses((status = 200, body = TemplateList)))]
async fn list_templates(State(control): State<ControlHandle>) -> Json<TemplateList> {
    let state = control.state();
    let mut templates = Vec::new();
    for (group_name, group) in state.catalog().groups() {
        for snapshot in state.tenancy().templates_of(group_name) {
            let name = format!("{group_name}@{}", snapshot.name);
            let volumes = snapshot.volumes.iter().map(|(id, size_bytes)| TemplateVolumeView {
                name: format!("{name}/{}", name_in_group(&state.catalog().volumes()[id].name)),
                size_bytes: *size_bytes,
            });
            let mut volumes: Vec<_> = volumes.collect();
            volumes.sort_by(|a, b| a.name.cmp(&b.name));
            templates.push(TemplateView {
                name,
                created_ms: snapshot.created_ms,
                encrypted: group.is_encrypted(),
                volumes,
            });
        }
    }
    Json(TemplateList { templates })
}
