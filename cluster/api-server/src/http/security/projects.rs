//! `/v1/projects`

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::tenant::Tenant;
use crate::http::error::HttpError;
use crate::http::extract::{ApiJson, ApiPath, Caller};
use crate::http::parse;
use ashlar_api::{CreateProjectRequest, ErrorBody, ProjectList, ProjectView, UpdateProjectRequest};
use ashlar_control::service::ControlHandle;
use ashlar_state::{
    self as state, Action, ApiError, ApiErrorKind, ProjectAction, ProjectLimits, ProjectName,
};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(list, create)).routes(routes!(show, update, delete))
}

fn view(state: &state::State, name: &ProjectName) -> Result<Json<ProjectView>, ApiError> {
    let project = state.tenancy().find(name).map_err(|it| it.into_error(format!("show project {name}")))?;
    Ok(Json(ProjectView::of(state, name, project)))
}

/// List projects, with their quotas and usage
#[utoipa::path(
    get, path = "/v1/projects", operation_id = "list_projects",
    tag = "projects", responses((status = 200, body = ProjectList))
)]
async fn list(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
) -> Json<ProjectList> {
    let state = control.state();
    let visible =
        state.tenancy().projects().iter().filter(|(name, _)| tenant.project().is_none_or(|it| it == *name));
    Json(ProjectList { projects: visible.map(|(name, it)| ProjectView::of(&state, name, it)).collect() })
}

/// Get a project, with its quota and usage
#[utoipa::path(
    get, path = "/v1/projects/{name}", operation_id = "show_project", tag = "projects",
    params(("name" = String, Path, description = "Name of the project")),
    responses((status = 200, body = ProjectView), (status = 404, body = ErrorBody))
)]
async fn show(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<ProjectView>, HttpError> {
    Ok(view(&control.state(), &parse(ProjectName::parse(&name), "show a project")?)?)
}

/// Create a project
///
/// Its groups, targets, hosts, dedup domains and backups are those whose names start with its name and a dot.
#[utoipa::path(
    post, path = "/v1/projects", operation_id = "create_project",
    tag = "projects", request_body = CreateProjectRequest,
    responses((status = 201, body = ProjectView), (status = 400, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn create(
    Caller(control): Caller,
    ApiJson(CreateProjectRequest { name, quota_bytes, objects_max, adopt }): ApiJson<CreateProjectRequest>,
) -> Result<(StatusCode, Json<ProjectView>), HttpError> {
    let project = parse(ProjectName::parse(&name), "create a project")?;
    let step = ProjectAction::Create { limits: ProjectLimits { quota_bytes, objects_max }, adopt };
    let applied = control.submit(Action::Project { project: project.clone(), step }).await?;
    Ok((StatusCode::CREATED, view(&applied.state, &project)?))
}

/// Change the limits of a project
#[utoipa::path(
    patch, path = "/v1/projects/{name}", operation_id = "update_project",
    tag = "projects", request_body = UpdateProjectRequest,
    params(("name" = String, Path, description = "Name of the project")),
    responses((status = 200, body = ProjectView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn update(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(UpdateProjectRequest { quota_bytes, objects_max }): ApiJson<UpdateProjectRequest>,
) -> Result<Json<ProjectView>, HttpError> {
    let what = "change a project";
    let project = parse(ProjectName::parse(&name), what)?;
    let limits = ProjectLimits { quota_bytes, objects_max };
    if limits == ProjectLimits::default() {
        return Err(ApiError::new(ApiErrorKind::Invalid, what, "the request changes nothing").into());
    }
    let step = ProjectAction::Set(limits);
    let applied = control.submit(Action::Project { project: project.clone(), step }).await?;
    Ok(view(&applied.state, &project)?)
}

/// Delete a project that has no tokens
///
/// Its objects remain, without a quota.
#[utoipa::path(
    delete, path = "/v1/projects/{name}", operation_id = "delete_project", tag = "projects",
    params(("name" = String, Path, description = "Name of the project")),
    responses((status = 204), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn delete(Caller(control): Caller, ApiPath(name): ApiPath<String>) -> Result<StatusCode, HttpError> {
    let project = parse(ProjectName::parse(&name), "delete a project")?;
    control.submit(Action::Project { project, step: ProjectAction::Delete }).await?;
    Ok(StatusCode::NO_CONTENT)
}
