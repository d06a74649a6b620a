//! `/v1/groups`

use std::collections::BTreeSet;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::cluster::named_node;
use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use super::paging::{self, TotalCount, list_params};
use super::security::tenant::Tenant;
use super::{optional, parse, report};
use ashlar_api::{
    ErrorBody, GroupList, GroupView, MoveGroupRequest, OperationView, PinGroupRequest, RenameGroupRequest,
    UpdateGroupRequest,
};
use ashlar_control::service::{ControlHandle, Scope, check_conversion_space, group_view};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, DeviceClass, ErasureCode, FailureDomain, Name, NodeSelector,
    OperationKind, Selector,
};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(show, update, delete))
        .routes(routes!(rename))
        .routes(routes!(move_group))
        .routes(routes!(optimize))
        .routes(routes!(pin, unpin))
}

list_params! {
    struct ListParams {
        /// Conditions on the labels of the group, which must all hold: `KEY=VALUE`, `KEY!=VALUE`, `KEY` or `!KEY`,
        /// separated by commas.
        selector: Option<String>,
        /// Lists only these groups, separated by commas. Names that do not exist are ignored.
        names: Option<String>,
        /// Lists only the groups that have neither a completed backup nor a mirror that has completed a transfer.
        without_copy: Option<bool>,
    }
}

/// List volume groups
#[utoipa::path(
    get, path = "/v1/groups", operation_id = "list_groups",
    tag = "groups", params(ListParams),
    responses((status = 200, body = GroupList), (status = 400, body = ErrorBody))
)]
async fn list(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
    ApiQuery(params): ApiQuery<ListParams>,
) -> Result<(TotalCount, Json<GroupList>), HttpError> {
    let selector = optional(params.selector.as_deref(), Selector::parse, "list groups")?;
    let names = params.names.as_deref().map(|names| names.split(',').collect::<BTreeSet<_>>());
    let state = control.state();
    let groups = state.catalog().groups().iter();
    let groups = groups.filter(|(name, _)| names.as_ref().is_none_or(|it| it.contains(name.as_str())));
    let groups = groups.filter(|(_, group)| selector.as_ref().is_none_or(|it| it.matches(&group.labels)));
    let groups = groups.filter(|(name, _)| tenant.sees(name.as_str()));
    let groups =
        groups.filter(|(name, group)| params.without_copy != Some(true) || lacks_copy(&state, name, group));
    // A group has no volume while it is being created.
    let groups = groups.filter(|(name, _)| state.catalog().volumes_of(name).next().is_some());
    let (total, page) = params.page("list groups")?.select(groups, |(name, _)| name.to_string());
    let volumes =
        page.iter().flat_map(|(name, _)| state.catalog().volumes_of(name)).map(|volume| volume.id).collect();
    let scope = paging::scope(volumes, page.iter().map(|(_, group)| group.id).collect());
    let live = report(&control, &state, scope).await;
    let groups = page.into_iter().map(|(name, group)| group_view(&state, &live, name, group)).collect();
    Ok((total, Json(GroupList { groups })))
}

/// Returns true if the loss of this cluster would destroy the only copy of a group.
fn lacks_copy(state: &ashlar_state::State, name: &Name, group: &ashlar_state::Group) -> bool {
    let mut series =
        state.backups().repositories().values().filter_map(|repository| repository.series.get(&group.id));
    // The data of a block store or of a base is in the backups of the groups that use it.
    let has_own_data =
        !group.is_block_store() && state.catalog().volumes_of(name).any(|it| state.catalog().is_listed(it));
    // Even an incomplete replica has all its data on the primary.
    let is_mirrored =
        state.mirrors().all().get(name).is_some_and(|it| it.role.is_receiver() || it.progress.is_confirmed);
    has_own_data && !is_mirrored && !series.any(|it| it.last_success_ms.is_some())
}

pub(super) async fn view(
    control: &ControlHandle,
    name: &Name,
    what: &str,
) -> Result<Json<GroupView>, HttpError> {
    let state = control.state();
    let group = state.catalog().find_group(name).map_err(|reason| reason.into_error(what))?;
    let volumes = state.catalog().volumes_of(name).map(|volume| volume.id).collect();
    let scope = Scope::Objects { volumes, groups: vec![group.id] };
    let live = report(control, &state, scope).await;
    Ok(Json(group_view(&state, &live, name, group)))
}

/// Get a volume group
#[utoipa::path(
    get, path = "/v1/groups/{name}", operation_id = "show_group",
    tag = "groups",
    params(("name" = String, Path, description = "Name of the group")),
    responses((status = 200, body = GroupView), (status = 404, body = ErrorBody))
)]
async fn show(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<GroupView>, HttpError> {
    let what = format!("show group {name}");
    view(&control, &parse(Name::parse(&name), &what)?, &what).await
}

/// Change a group's compression, replication, erasure code, device class, node selector, dedup domain or labels
#[utoipa::path(
    patch, path = "/v1/groups/{name}", operation_id = "update_group",
    tag = "groups", request_body = UpdateGroupRequest,
    params(("name" = String, Path, description = "Name of the group")),
    responses(
        (status = 200, body = GroupView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn update(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<UpdateGroupRequest>,
) -> Result<Json<GroupView>, HttpError> {
    let what = format!("change group {name}");
    let group = parse(Name::parse(&name), &what)?;
    if request == UpdateGroupRequest::default() {
        return Err(ApiError::new(ApiErrorKind::Invalid, what, "the request changes nothing").into());
    }
    let domain = optional(request.dedup.as_deref(), Name::parse, &what)?;
    let changes_layout =
        request.replicas.is_some() || request.erasure_code.is_some() || request.failure_domain.is_some();
    let changes_policy = changes_layout || request.compression.is_some() || request.min_replicas.is_some();
    let changes_devices = request.class.is_some() || request.node_selector.is_some() || request.any_node;
    let devices = Action::SetGroupDevices {
        group: group.clone(),
        class: optional(request.class.as_deref(), DeviceClass::parse, &what)?,
        node_selector: optional(request.node_selector.as_deref(), NodeSelector::parse, &what)?,
        any_node: request.any_node,
    };
    let policy = Action::SetGroupPolicy {
        group: group.clone(),
        compression: request.compression,
        replicas: request.replicas,
        erasure_code: optional(request.erasure_code.as_deref(), ErasureCode::parse, &what)?,
        min_replicas: request.min_replicas,
        failure_domain: optional(request.failure_domain.as_deref(), FailureDomain::parse, &what)?,
    };
    let state = control.state();
    let mut actions = Vec::from_iter(
        changes_devices.then_some(devices).into_iter().chain(changes_policy.then_some(policy)),
    );
    // More replicas may need the new devices first, and the new devices may need fewer replicas first.
    if actions.len() > 1 && state.check_sequence(&actions, None).is_err() {
        actions.reverse();
    }
    if let Some(id) =
        state.catalog().groups().get(&group).filter(|_| changes_layout || changes_devices).map(|it| it.id)
    {
        // Only a full report has the space of each class, which a single node does not record in the control state.
        let is_single = changes_devices && state.membership().nodes().len() == 1;
        let scope =
            if is_single { Scope::All } else { Scope::Objects { volumes: Vec::new(), groups: vec![id] } };
        let live = report(&control, &state, scope).await;
        check_conversion_space(&state, &live, &group, &actions)
            .map_err(|reason| reason.into_error(what.clone()))?;
    }
    if !request.labels.is_empty() {
        actions.push(Action::SetGroupLabels { group: group.clone(), labels: request.labels });
    }
    // Last, because it cannot be undone.
    if let Some(domain) = domain {
        actions.push(Action::JoinDedupDomain { group: group.clone(), domain });
    }
    control.submit_all(actions).await?;
    view(&control, &group, &what).await
}

#[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct DeleteParams {
    /// Whether to detach its volumes and snapshots instead of refusing.
    #[serde(default)]
    force: bool,
}

/// Delete a group with all its volumes, snapshots and schedules
///
/// Either all or none are deleted. Clones in other groups, and backups in repositories, stay.
#[utoipa::path(
    delete, path = "/v1/groups/{name}", operation_id = "delete_group",
    tag = "groups",
    params(("name" = String, Path, description = "Name of the group"), DeleteParams),
    responses((status = 204), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn delete(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiQuery(params): ApiQuery<DeleteParams>,
) -> Result<StatusCode, HttpError> {
    let group = parse(Name::parse(&name), &format!("delete group {name}"))?;
    control.submit(Action::DeleteGroup { group, force: params.force }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Rename a group with all its volumes and snapshots
#[utoipa::path(
    post, path = "/v1/groups/{name}/rename", operation_id = "rename_group",
    tag = "groups", request_body = RenameGroupRequest,
    params(("name" = String, Path, description = "Name of the group")),
    responses(
        (status = 200, body = GroupView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn rename(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(RenameGroupRequest { to }): ApiJson<RenameGroupRequest>,
) -> Result<Json<GroupView>, HttpError> {
    let what = format!("rename group {name} to {to}");
    let group = parse(Name::parse(&name), &what)?;
    let to = parse(Name::parse(&to), &what)?;
    control.submit(Action::RenameGroup { group, to: to.clone() }).await?;
    view(&control, &to, &what).await
}

/// Deduplicate, defragment, compact and encode a group now, instead of in the background
///
/// Returns the operation. The other groups of its dedup domain take part in the deduplication.
#[utoipa::path(
    post, path = "/v1/groups/{name}/optimize", operation_id = "optimize_group", tag = "groups",
    params(("name" = String, Path, description = "Name of the group")),
    responses((status = 202, body = OperationView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn optimize(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<(StatusCode, Json<OperationView>), HttpError> {
    let name = parse(Name::parse(&name), &format!("optimize group {name}"))?;
    let applied = control.submit(Action::OptimizeGroup { group: name.clone() }).await?;
    let group = applied.state.catalog().groups()[&name].id;
    let is_this =
        |kind: &OperationKind| matches!(kind, OperationKind::OptimizeGroup { id, .. } if *id == group);
    Ok(super::operations::started(&control, &applied.state, is_this).await)
}

/// Make another node the owner of a group
///
/// Responds when the new owner serves the group. If it had no replica, the data follows in the background.
#[utoipa::path(
    post, path = "/v1/groups/{name}/move", operation_id = "move_group",
    tag = "groups", request_body = MoveGroupRequest,
    params(("name" = String, Path, description = "Name of the group")),
    responses(
        (status = 200, body = GroupView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
async fn move_group(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(MoveGroupRequest { to }): ApiJson<MoveGroupRequest>,
) -> Result<Json<GroupView>, HttpError> {
    let what = format!("move group {name}");
    let group = parse(Name::parse(&name), &what)?;
    let to = named_node(&control, Some(&to), &what)?.expect("a name was given");
    control.move_group(&group, to).await?;
    view(&control, &group, &what).await
}

/// Keep a group on one node whenever that node is up
///
/// The group moves there in the background.
#[utoipa::path(
    put, path = "/v1/groups/{name}/pin", operation_id = "pin_group",
    tag = "groups", request_body = PinGroupRequest,
    params(("name" = String, Path, description = "Name of the group")),
    responses((status = 200, body = GroupView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn pin(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(PinGroupRequest { node }): ApiJson<PinGroupRequest>,
) -> Result<Json<GroupView>, HttpError> {
    let what = format!("pin group {name}");
    let group = parse(Name::parse(&name), &what)?;
    let owner =
        control.state().catalog().find_group(&group).map_err(|reason| reason.into_error(&what))?.owner;
    let node = named_node(&control, node.as_deref(), &what)?.or(Some(owner));
    control.submit(Action::PinGroup { group: group.clone(), node }).await?;
    view(&control, &group, &what).await
}

/// Let a pinned group move again
#[utoipa::path(
    delete, path = "/v1/groups/{name}/pin", operation_id = "unpin_group", tag = "groups",
    params(("name" = String, Path, description = "Name of the group")),
    responses((status = 200, body = GroupView), (status = 404, body = ErrorBody))
)]
async fn unpin(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<GroupView>, HttpError> {
    let what = format!("unpin group {name}");
    let group = parse(Name::parse(&name), &what)?;
    control.submit(Action::PinGroup { group: group.clone(), node: None }).await?;
    view(&control, &group, &what).await
}
