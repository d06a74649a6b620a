//! `/v1/hosts`

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use super::cluster::find;
use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use super::paging::{TotalCount, list_params};
use super::security::tenant::Tenant;
use super::{optional, parse, report};
use ashlar_api::{ChapRequest, CreateHostRequest, ErrorBody, HostList, HostView, UpdateHostRequest};
use ashlar_control::service::{ControlHandle, Scope, host_view};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Chap, ChapUser, Iqn, Name, NewHost, NodeId, Nqn, QosChange,
};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(list, create))
        .routes(routes!(show, update, delete))
        .routes(routes!(set_chap, clear_chap))
}

pub(super) async fn view(
    control: &ControlHandle,
    name: &Name,
    what: &str,
) -> Result<Json<HostView>, HttpError> {
    let state = control.state();
    let host = state.exports().find_host(name).map_err(|reason| reason.into_error(what))?;
    let live = report(control, &state, Scope::NONE).await;
    Ok(Json(host_view(&state, &live, host)))
}

/// Returns the id of the node `name`, which must still be in the cluster.
fn member(control: &ControlHandle, name: &str, what: &str) -> Result<NodeId, ApiError> {
    let state = control.state();
    let node = find(&state, name, what)?;
    if node.removed {
        return Err(ApiError::new(ApiErrorKind::NotFound, what, format!("node {name} was removed"))
            .hint("run `ashlar node list` to see the existing nodes"));
    }
    Ok(node.node_id)
}

list_params! {
    struct ListParams {}
}

/// List hosts
#[utoipa::path(
    get, path = "/v1/hosts", operation_id = "list_hosts",
    tag = "hosts", params(ListParams),
    responses((status = 200, body = HostList), (status = 400, body = ErrorBody))
)]
async fn list(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
    ApiQuery(params): ApiQuery<ListParams>,
) -> Result<(TotalCount, Json<HostList>), HttpError> {
    let state = control.state();
    let visible = state.exports().hosts().values().filter(|host| tenant.sees(host.name.as_str()));
    let (total, page) = params.page("list hosts")?.select(visible, |it| it.name.to_string());
    let live = report(&control, &state, Scope::NONE).await;
    let hosts = page.into_iter().map(|host| host_view(&state, &live, host)).collect();
    Ok((total, Json(HostList { hosts })))
}

/// Get a host
#[utoipa::path(
    get, path = "/v1/hosts/{name}", operation_id = "show_host",
    tag = "hosts",
    params(("name" = String, Path, description = "Name of the host")),
    responses((status = 200, body = HostView), (status = 404, body = ErrorBody))
)]
async fn show(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<HostView>, HttpError> {
    let what = format!("show host {name}");
    view(&control, &parse(Name::parse(&name), &what)?, &what).await
}

/// Add a host
#[utoipa::path(
    post, path = "/v1/hosts", operation_id = "create_host",
    tag = "hosts", request_body = CreateHostRequest,
    responses(
        (status = 201, body = HostView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn create(
    Caller(control): Caller,
    ApiJson(request): ApiJson<CreateHostRequest>,
) -> Result<(StatusCode, Json<HostView>), HttpError> {
    let what = format!("add host {}", request.name);
    let name = parse(Name::parse(&request.name), &what)?;
    let node = request.node.as_deref().map(|node| member(&control, node, &what)).transpose()?;
    let user = optional(request.chap_user.as_deref(), ChapUser::parse, &what)?;
    let chap = match (request.chap_secret, request.mutual_chap_secret) {
        (Some(secret), mutual) => Some(Chap { secret: secret.into(), mutual: mutual.map(Into::into), user }),
        (None, None) if user.is_none() => None,
        (None, mutual) => {
            let field = if mutual.is_some() { "mutual_chap_secret" } else { "chap_user" };
            let cause = format!("`{field}` was given without `chap_secret`");
            return Err(ApiError::new(ApiErrorKind::Invalid, what, cause).hint("specify both").into());
        }
    };
    let new = NewHost {
        id: Uuid::new_v4(),
        name: name.clone(),
        nqn: optional(request.nqn.as_deref(), Nqn::parse, &what)?,
        iqn: optional(request.iqn.as_deref(), Iqn::parse, &what)?,
        chap,
        limits: request.limits,
    };
    let mut actions = vec![Action::CreateHost(new)];
    if node.is_some() {
        actions.push(Action::LocateHost { host: name.clone(), node });
    }
    control.submit_all(actions).await?;
    Ok((StatusCode::CREATED, view(&control, &name, &what).await?))
}

/// Change a host's QoS limits or node, or add its missing NQN or IQN
#[utoipa::path(
    patch, path = "/v1/hosts/{name}", operation_id = "update_host",
    tag = "hosts", request_body = UpdateHostRequest,
    params(("name" = String, Path, description = "Name of the host")),
    responses(
        (status = 200, body = HostView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn update(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<UpdateHostRequest>,
) -> Result<Json<HostView>, HttpError> {
    let what = format!("change host {name}");
    let host = parse(Name::parse(&name), &what)?;
    let nqn = optional(request.nqn.as_deref(), Nqn::parse, &what)?;
    let iqn = optional(request.iqn.as_deref(), Iqn::parse, &what)?;
    let node = match request.node.as_deref() {
        None | Some("") => None,
        Some(node) => Some(member(&control, node, &what)?),
    };
    let mut actions = Vec::new();
    if nqn.is_some() || iqn.is_some() {
        actions.push(Action::SetHostNames { host: host.clone(), nqn, iqn });
    }
    if request.limits != QosChange::default() {
        actions.push(Action::SetHostLimits { host: host.clone(), change: request.limits });
    }
    if request.node.is_some() {
        actions.push(Action::LocateHost { host: host.clone(), node });
    }
    control.submit_all(actions).await?;
    view(&control, &host, &what).await
}

/// Remove a host that no target allows
#[utoipa::path(
    delete, path = "/v1/hosts/{name}", operation_id = "delete_host",
    tag = "hosts",
    params(("name" = String, Path, description = "Name of the host")),
    responses((status = 204), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn delete(Caller(control): Caller, ApiPath(name): ApiPath<String>) -> Result<StatusCode, HttpError> {
    let host = parse(Name::parse(&name), &format!("remove host {name}"))?;
    control.submit(Action::DeleteHost { host }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Set a host's CHAP secrets or CHAP user name
///
/// The new credentials apply from the next login. Existing sessions stay connected.
#[utoipa::path(
    put, path = "/v1/hosts/{name}/chap", tag = "hosts", request_body = ChapRequest,
    params(("name" = String, Path, description = "Name of the host")),
    responses((status = 200, body = HostView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn set_chap(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<ChapRequest>,
) -> Result<Json<HostView>, HttpError> {
    let what = format!("change the CHAP credentials of host {name}");
    let host = parse(Name::parse(&name), &what)?;
    let ChapRequest { chap_secret: secret, mutual_chap_secret: mutual, chap_user } = request;
    let user = optional(chap_user.as_deref(), ChapUser::parse, &what)?;
    if secret.is_none() && mutual.is_none() && user.is_none() {
        let cause = "none of `chap_secret`, `mutual_chap_secret` and `chap_user` was given";
        return Err(ApiError::new(ApiErrorKind::Invalid, what, cause).into());
    }
    let secret = secret.map(Into::into);
    let mutual = mutual.map(Into::into);
    control.submit(Action::SetChap { host: host.clone(), secret, mutual, user }).await?;
    view(&control, &host, &what).await
}

/// Disable CHAP for a host
#[utoipa::path(
    delete, path = "/v1/hosts/{name}/chap", tag = "hosts",
    params(("name" = String, Path, description = "Name of the host")),
    responses((status = 204), (status = 404, body = ErrorBody))
)]
async fn clear_chap(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<StatusCode, HttpError> {
    let host = parse(Name::parse(&name), &format!("disable CHAP for host {name}"))?;
    control.submit(Action::ClearChap { host }).await?;
    Ok(StatusCode::NO_CONTENT)
}
