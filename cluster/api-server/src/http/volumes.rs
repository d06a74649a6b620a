//! `/v1/volumes`

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use super::cluster::{named_node, preferred_owner};
use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use super::health::{HistoryParams, gather_history};
use super::paging::{self, TotalCount, list_params};
use super::security::tenant::Tenant;
use super::{optional, parse, report};
use ashlar_api::{
    CreateVolumeRequest, ErrorBody, LoadHistoryView, OperationView, RedundancyView, ReopenVolumeRequest,
    UpdateVolumeRequest, VolumeList, VolumeView,
};
use ashlar_control::service::{Applied, ControlHandle, Scope, volume_view};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Backing, DedupRole, DeviceClass, ErasureCode, FailureDomain, Name,
    NewVolume, NodeSelector, Reason, Selector, VolumeId, VolumeName, round_up_to_block,
};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(list, create))
        .routes(routes!(show, update, delete))
        .routes(routes!(load))
        .routes(routes!(reopen))
        .routes(routes!(flatten))
}

async fn view(
    control: &ControlHandle,
    applied: &Applied,
    id: VolumeId,
) -> Result<Json<VolumeView>, HttpError> {
    let live = report(control, &applied.state, Scope::volume(id)).await;
    let volume = applied
        .state
        .catalog()
        .volumes()
        .get(&id)
        .expect("the command's resulting state contains the volume");
    Ok(Json(volume_view(&applied.state, &live, volume)))
}

/// Returns true if `new` creates a group, and leaves it to the cluster on how many nodes that is stored.
pub(super) fn has_default_redundancy(control: &ControlHandle, new: &NewVolume) -> bool {
    new.replicas.is_none()
        && new.erasure_code.is_none()
        && new.failure_domain != Some(FailureDomain::Device)
        && !control.state().catalog().groups().contains_key(&new.name.group())
}

/// Notes in the reply if the default redundancy of a new group is lower than usual, or than that of the `source` of a
/// clone. The notes also go to the event log, because nobody reads the replies that a driver gets.
pub(super) async fn report_low_redundancy(
    control: &ControlHandle,
    state: &ashlar_state::State,
    view: &mut VolumeView,
    source: Option<&Name>,
) {
    let Some(redundancy) = &mut view.redundancy else { return };
    let groups = state.catalog().groups();
    let group = &groups[&state.catalog().volumes()[&VolumeId(view.id)].group()];
    redundancy.notes =
        RedundancyView::notes_on_default(state, &view.group, group, source.and_then(|name| groups.get(name)));
    for note in &redundancy.notes {
        control.log_event(ashlar_state::Severity::Warning, "low_redundancy", note.clone()).await;
    }
}

/// Notes in the reply if the group of a new volume has less redundancy than its policy says.
pub(super) async fn report_outage(
    control: &ControlHandle,
    state: &ashlar_state::State,
    view: &mut VolumeView,
) {
    let Some(redundancy) = &mut view.redundancy else { return };
    let members = control.cluster_status().await.map(|status| status.members).unwrap_or_default();
    let unreachable: Vec<_> =
        members.iter().filter(|(_, it)| it.unreachable.is_some()).map(|(node, _)| *node).collect();
    let group = &state.catalog().groups()[&state.catalog().volumes()[&VolumeId(view.id)].group()];
    redundancy.notes.extend(RedundancyView::note_on_outage(state, &view.group, group, &unreachable));
}

/// Notes in the reply that the volume is larger than requested, if it is.
fn report_rounding(Json(view): Json<VolumeView>, requested_bytes: Option<u64>) -> Json<VolumeView> {
    let rounded_up_from_bytes = requested_bytes.filter(|requested| *requested < view.size_bytes);
    Json(VolumeView { rounded_up_from_bytes, ..view })
}

list_params! {
    struct ListParams {
        /// Conditions on the labels of the group, which must all hold: `KEY=VALUE`, `KEY!=VALUE`, `KEY` or `!KEY`,
        /// separated by commas.
        selector: Option<String>,
        /// The group whose volumes are listed; by default all groups.
        group: Option<String>,
        /// Only the volume with this UUID.
        id: Option<String>,
    }
}

/// List volumes
#[utoipa::path(
    get, path = "/v1/volumes", operation_id = "list_volumes",
    tag = "volumes", params(ListParams),
    responses((status = 200, body = VolumeList), (status = 400, body = ErrorBody))
)]
async fn list(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
    ApiQuery(params): ApiQuery<ListParams>,
) -> Result<(TotalCount, Json<VolumeList>), HttpError> {
    let selector = optional(params.selector.as_deref(), Selector::parse, "list volumes")?;
    let group = optional(params.group.as_deref(), Name::parse, "list volumes")?;
    let id = params.id.as_deref().map(Uuid::try_parse).transpose();
    let id = id.map_err(|_| ApiError::new(ApiErrorKind::Invalid, "list volumes", "the id is not a UUID"))?;
    let state = control.state();
    let all = id
        .is_none()
        .then(|| state.catalog().volume_names().values().map(|id| &state.catalog().volumes()[id]));
    let by_name = (all.into_iter().flatten())
        .chain(id.and_then(|id| state.catalog().volumes().get(&VolumeId(id))))
        .filter(|it| state.catalog().is_listed(it) && tenant.sees(it.name.as_str()))
        .filter(|it| group.as_ref().is_none_or(|group| *group == it.group()))
        .filter(|it| {
            selector
                .as_ref()
                .is_none_or(|wanted| wanted.matches(&state.catalog().groups()[&it.group()].labels))
        });
    let (total, page) = params.page("list volumes")?.select(by_name, |it| it.name.to_string());
    let scope = paging::scope(page.iter().map(|volume| volume.id).collect(), Vec::new());
    let live = report(&control, &state, scope).await;
    let volumes = page.into_iter().map(|volume| volume_view(&state, &live, volume)).collect();
    Ok((total, Json(VolumeList { volumes })))
}

/// Get a volume
#[utoipa::path(
    get, path = "/v1/volumes/{name}", operation_id = "show_volume",
    tag = "volumes",
    params(("name" = String, Path, description = "Name of the volume, with `/` encoded as `%2F`")),
    responses((status = 200, body = VolumeView), (status = 404, body = ErrorBody))
)]
async fn show(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<VolumeView>, HttpError> {
    let what = format!("show volume {name}");
    let name = parse(VolumeName::parse(&name), &what)?;
    let state = control.state();
    let volume = state.catalog().find_volume(&name).map_err(|reason| reason.into_error(what))?;
    let live = report(&control, &state, Scope::volume(volume.id)).await;
    Ok(Json(volume_view(&state, &live, volume)))
}

/// Get a volume's IOPS, throughput and latency of the last hour
#[utoipa::path(
    get, path = "/v1/volumes/{name}/load", operation_id = "volume_load_history",
    tag = "volumes",
    params(("name" = String, Path, description = "Name of the volume, with `/` encoded as `%2F`"), HistoryParams),
    responses((status = 200, body = LoadHistoryView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn load(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
    ApiQuery(params): ApiQuery<HistoryParams>,
) -> Result<Json<LoadHistoryView>, HttpError> {
    let what = format!("show the load of volume {name}");
    let name = parse(VolumeName::parse(&name), &what)?;
    let id = control.state().catalog().find_volume(&name).map_err(|reason| reason.into_error(what))?.id;
    Ok(Json(gather_history(&control, Some(id), params).await))
}

/// Create a volume
#[utoipa::path(
    post, path = "/v1/volumes", operation_id = "create_volume",
    tag = "volumes", request_body = CreateVolumeRequest,
    responses(
        (status = 201, body = VolumeView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody), (status = 507, body = ErrorBody)
    )
)]
async fn create(
    Caller(control): Caller,
    ApiJson(request): ApiJson<CreateVolumeRequest>,
) -> Result<(StatusCode, Json<VolumeView>), HttpError> {
    let what = format!("create volume {}", request.name);
    let node = named_node(&control, request.node.as_deref(), &what)?;
    let size_bytes = match request.backing {
        // An image keeps its actual size, without rounding.
        Backing::Image { .. } => request.size_bytes,
        _ => request.size_bytes.map(|size_bytes| round_up_to_block(size_bytes, request.block_size_bytes)),
    };
    let new = NewVolume {
        id: VolumeId(Uuid::new_v4()),
        name: parse(VolumeName::parse(&request.name), &what)?,
        lazy: request.backing == Backing::Log { thick: false },
        backing: request.backing,
        size_bytes,
        block_size_bytes: request.block_size_bytes,
        read_only: request.read_only,
        compression: request.compression,
        replicas: request.replicas,
        erasure_code: optional(request.erasure_code.as_deref(), ErasureCode::parse, &what)?,
        min_replicas: request.min_replicas,
        failure_domain: optional(request.failure_domain.as_deref(), FailureDomain::parse, &what)?,
        class: optional(request.class.as_deref(), DeviceClass::parse, &what)?,
        node_selector: optional(request.node_selector.as_deref(), NodeSelector::parse, &what)?,
        lanes: request.lanes,
        dedup: optional(request.dedup.as_deref(), Name::parse, &what)?.map(DedupRole::Participant),
        limits: request.limits,
        labels: parse(request.labels.try_into(), &what)?,
        force: request.force,
        identity: ashlar_state::DiskIdentity::default(),
        parent: None,
        encrypt: request.encrypt,
        data_key: None,
    };
    let id = new.id;
    let is_default = has_default_redundancy(&control, &new);
    let node = node.or(preferred_owner(&control, request.preferred_node.as_deref(), &new).await);
    let applied = control.submit_on(Action::CreateVolume(new), node).await?;
    let mut reply = report_rounding(view(&control, &applied, id).await?, request.size_bytes);
    if is_default {
        report_low_redundancy(&control, &applied.state, &mut reply.0, None).await;
    }
    report_outage(&control, &applied.state, &mut reply.0).await;
    Ok((StatusCode::CREATED, reply))
}

/// Resize or rename a volume, or change its limits
#[utoipa::path(
    patch, path = "/v1/volumes/{name}", operation_id = "update_volume",
    tag = "volumes", request_body = UpdateVolumeRequest,
    params(("name" = String, Path, description = "Name of the volume, with `/` encoded as `%2F`")),
    responses(
        (status = 200, body = VolumeView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody), (status = 507, body = ErrorBody)
    )
)]
async fn update(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<UpdateVolumeRequest>,
) -> Result<Json<VolumeView>, HttpError> {
    let what = format!("change volume {name}");
    let volume = parse(VolumeName::parse(&name), &what)?;
    let requested_bytes = request.size_bytes;
    let action = match request {
        UpdateVolumeRequest { size_bytes: Some(size_bytes), allow_shrink, name: None, limits: None } => {
            let block_size_bytes =
                control.state().catalog().volume(&volume).map(|volume| volume.block_size_bytes);
            let size_bytes = round_up_to_block(size_bytes, block_size_bytes);
            Action::ResizeVolume { volume: volume.clone(), size_bytes, allow_shrink }
        }
        UpdateVolumeRequest { size_bytes: None, allow_shrink: false, name: Some(to), limits: None } => {
            let to = parse(VolumeName::parse(&to), &what)?;
            Action::RenameVolume { volume: volume.clone(), to }
        }
        UpdateVolumeRequest { size_bytes: None, allow_shrink: false, name: None, limits: Some(change) } => {
            Action::SetVolumeLimits { volume: volume.clone(), change }
        }
        _ => {
            let cause = "a request must change exactly one of the volume's size, name and limits";
            return Err(ApiError::new(ApiErrorKind::Invalid, what, cause).into());
        }
    };
    // Look up the id first, because a rename invalidates the name.
    let found = control.state().catalog().find_volume(&volume).map(|volume| volume.id);
    let id = found.map_err(|reason: Reason| reason.into_error(action.describe()))?;
    let applied = control.submit(action).await?;
    Ok(report_rounding(view(&control, &applied, id).await?, requested_bytes))
}

/// Bring a failed pass-through volume back online, accepting the loss of unflushed writes
#[utoipa::path(
    post, path = "/v1/volumes/{name}/reopen", operation_id = "reopen_volume",
    tag = "volumes", request_body = ReopenVolumeRequest,
    params(("name" = String, Path, description = "Name of the volume, with `/` encoded as `%2F`")),
    responses((status = 200, body = VolumeView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn reopen(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(ReopenVolumeRequest { image }): ApiJson<ReopenVolumeRequest>,
) -> Result<Json<VolumeView>, HttpError> {
    let what = format!("reopen volume {name}");
    let name = parse(VolumeName::parse(&name), &what)?;
    let id = control.state().catalog().find_volume(&name).map_err(|reason| reason.into_error(what))?.id;
    if let Some(path) = image {
        let located = control.submit(Action::LocateDisk { disk: id.0, path, identity: None }).await;
        located.map_err(|error| ApiError { request: format!("reopen volume {name}"), ..error })?;
    }
    let applied = control.submit(Action::ReopenVolume { volume: id }).await?;
    view(&control, &applied, id).await
}

/// Start to make a clone independent of its origin
///
/// Returns the operation. Nothing happens to a volume that is not a clone. Fails with `no_space` if the copy may not fit.
#[utoipa::path(
    post, path = "/v1/volumes/{name}/flatten", operation_id = "flatten_volume",
    tag = "volumes",
    params(("name" = String, Path, description = "Name of the volume, with `/` encoded as `%2F`")),
    responses(
        (status = 202, body = OperationView), (status = 204), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn flatten(Caller(control): Caller, ApiPath(name): ApiPath<String>) -> Result<Response, HttpError> {
    let what = format!("flatten volume {name}");
    let volume = parse(VolumeName::parse(&name), &what)?;
    let state = control.state();
    if let Some(clone) = state
        .catalog()
        .volume(&volume)
        .filter(|it| state.flattening_of(it.id).is_none_or(|it| it.is_cleaning_up()))
    {
        control.admit_flattening(clone).await.map_err(|reason| reason.into_error(what.clone()))?;
    }
    let applied = control.submit(Action::FlattenVolume { volume: volume.clone() }).await?;
    let id = applied.state.catalog().find_volume(&volume).map_err(|reason| reason.into_error(what))?.id;
    let Some(operation) = applied.state.flattening_of(id) else {
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    Ok(super::operations::started(&control, &applied.state, |it| *it == operation.kind).await.into_response())
}

/// Delete a volume that is not attached
///
/// It also leaves every snapshot that contains it, and a snapshot without volumes is deleted. The last volume deletes its
/// group, with its schedules. Clones, and backups in repositories, stay.
#[utoipa::path(
    delete, path = "/v1/volumes/{name}", operation_id = "delete_volume",
    tag = "volumes",
    params(("name" = String, Path, description = "Name of the volume, with `/` encoded as `%2F`")),
    responses((status = 204), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn delete(Caller(control): Caller, ApiPath(name): ApiPath<String>) -> Result<StatusCode, HttpError> {
    let volume = parse(VolumeName::parse(&name), &format!("delete volume {name}"))?;
    control.submit(Action::DeleteVolume { volume }).await?;
    Ok(StatusCode::NO_CONTENT)
}
