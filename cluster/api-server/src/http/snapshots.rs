//! `/v1/snapshots`, `/v1/clones`

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::Deserialize;
use tokio::time::Instant;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use super::cluster::{named_node, preferred_owner};
use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use super::paging::{TotalCount, list_params};
use super::security::tenant::Tenant;
use super::volumes::{has_default_redundancy, report_low_redundancy, report_outage};
use super::{optional, parse, report};
use ashlar_api::{
    CloneVolumeRequest, CreateSnapshotRequest, DiffView, ErrorBody, RedundancyView, RestoreSnapshotRequest,
    SnapshotList, SnapshotView, VolumeView,
};
use ashlar_control::service::{
    Applied, ControlHandle, DiffQuery, Scope, SnapshotSpace, snapshot_view, volume_view,
};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, DedupRole, DeviceClass, ErasureCode, FailureDomain, Group, Name,
    NewVolume, NodeSelector, Schedule, Snapshot, SnapshotName, SnapshotVolumeName, VolumeId, VolumeName,
};

/// Timeout for snapshot space usage, after which the response omits it. Longer than the engine needs to
/// report the values that it already has.
const SPACE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of extents in one response.
const EXTENTS_MAX: usize = 4096;

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(list, create))
        .routes(routes!(show, delete))
        .routes(routes!(restore))
        .routes(routes!(diff))
        .routes(routes!(clone))
}

list_params! {
    struct ListParams {
        /// The group whose snapshots are listed; by default all groups.
        group: Option<String>,
        /// Lists only the snapshots that contain this volume.
        volume: Option<String>,
        /// Whether to reverse the order.
        newest_first: Option<bool>,
    }
}

/// List snapshots
#[utoipa::path(
    get, path = "/v1/snapshots", operation_id = "list_snapshots",
    tag = "snapshots", params(ListParams),
    responses((status = 200, body = SnapshotList), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn list(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
    ApiQuery(params): ApiQuery<ListParams>,
) -> Result<(TotalCount, Json<SnapshotList>), HttpError> {
    let what = "list snapshots";
    let only = optional(params.group.as_deref(), Name::parse, what)?;
    let state = control.state();
    if let Some(name) = &only {
        state.catalog().find_group(name).map_err(|reason| reason.into_error(what))?;
    }
    let volume = match optional(params.volume.as_deref(), VolumeName::parse, what)? {
        Some(name) => Some(state.catalog().find_volume(&name).map_err(|reason| reason.into_error(what))?.id),
        None => None,
    };
    let end = Instant::now() + SPACE_TIMEOUT;
    let is_listed = |(name, group): &(&Name, &Group)| {
        !group.snapshots.is_empty()
            && tenant.sees(name.as_str())
            && only.as_ref().is_none_or(|only| only == *name)
    };
    let groups = state.catalog().groups().iter().filter(is_listed);
    let all = groups.flat_map(|(name, group)| group.snapshots.values().map(move |it| (name, group, it)));
    let mut all: Vec<_> =
        all.filter(|(.., it)| volume.is_none_or(|id| it.volumes.contains_key(&id))).collect();
    if params.newest_first == Some(true) {
        all.reverse();
    }
    let (total, page) =
        params.page(what)?.select(all.into_iter(), |(name, _, it)| format!("{name}@{}", it.name));
    let by_group: Vec<_> = page.chunk_by(|a, b| a.0 == b.0).collect();
    let ids = |of_group: &[(&Name, &Group, &Snapshot)]| of_group.iter().map(|(.., it)| it.id).collect();
    let queried: Vec<_> = by_group.iter().map(|it| space(&control, it[0].1, ids(it), end)).collect();
    // Query all groups concurrently, so that a slow one does not delay the others.
    let spaces = futures_util::future::join_all(queried).await;
    let mut snapshots = Vec::new();
    for (of_group, space) in by_group.into_iter().zip(spaces) {
        snapshots
            .extend(of_group.iter().map(|(name, _, it)| snapshot_view(&state, name, it, space.get(&it.id))));
    }
    Ok((total, Json(SnapshotList { snapshots })))
}

/// Returns the space usage of `snapshots`, or an empty map if it is not available by `end`.
async fn space(
    control: &ControlHandle,
    group: &Group,
    snapshots: Vec<u64>,
    end: Instant,
) -> BTreeMap<u64, SnapshotSpace> {
    let queried = control.snapshot_space(group.id, snapshots);
    tokio::time::timeout_at(end, queried).await.unwrap_or_default()
}

pub(super) async fn view(
    control: &ControlHandle,
    state: &std::sync::Arc<ashlar_state::State>,
    name: &SnapshotName,
    what: &str,
) -> Result<Json<SnapshotView>, HttpError> {
    let (group, snapshot) = state.catalog().find_snapshot(name).map_err(|reason| reason.into_error(what))?;
    let space = space(control, group, vec![snapshot.id], Instant::now() + SPACE_TIMEOUT).await;
    Ok(Json(snapshot_view(state, &name.group, snapshot, space.get(&snapshot.id))))
}

/// Get a snapshot
#[utoipa::path(
    get, path = "/v1/snapshots/{name}", operation_id = "show_snapshot",
    tag = "snapshots",
    params(("name" = String, Path, description = "`group@snapshot`")),
    responses((status = 200, body = SnapshotView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn show(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<SnapshotView>, HttpError> {
    let what = format!("show snapshot {name}");
    let name = parse(SnapshotName::parse(&name), &what)?;
    view(&control, &control.state(), &name, &what).await
}

/// Create a crash-consistent snapshot of all volumes of a group
#[utoipa::path(
    post, path = "/v1/snapshots", operation_id = "create_snapshot",
    tag = "snapshots", request_body = CreateSnapshotRequest,
    responses(
        (status = 201, body = SnapshotView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody), (status = 507, body = ErrorBody)
    )
)]
async fn create(
    Caller(control): Caller,
    ApiJson(request): ApiJson<CreateSnapshotRequest>,
) -> Result<(StatusCode, Json<SnapshotView>), HttpError> {
    let what = format!("create snapshot {}", request.name);
    let name = match Name::parse(&request.name) {
        Ok(group) => default_name(&control.state(), group),
        Err(_) => parse(SnapshotName::parse(&request.name), &what)?,
    };
    if Schedule::is_reserved(&name.snapshot) {
        let cause = "names of this form are reserved for scheduled snapshots";
        return Err(ApiError::new(ApiErrorKind::Invalid, what, cause).hint("choose another name").into());
    }
    let applied = control.submit(Action::CreateSnapshot { snapshot: name.clone(), id: None }).await?;
    Ok((StatusCode::CREATED, view(&control, &applied.state, &name, &what).await?))
}

/// Returns an unused name for a snapshot of `group`: the time in UTC, with a number for further ones in that second.
fn default_name(state: &ashlar_state::State, group: Name) -> SnapshotName {
    let time = ashlar_state::format_utc(super::healing::now_ms()).replace(['-', ':'], "");
    let existing = state.catalog().groups().get(&group);
    let snapshot = (1..=ashlar_state::SNAPSHOTS_PER_GROUP_MAX + 1)
        .map(|number| if number == 1 { time.clone() } else { format!("{time}-{number}") })
        .map(|text| Name::parse(&text).expect("the characters are valid"))
        .find(|name| existing.is_none_or(|group| group.snapshot(name).is_none()))
        .expect("there are more candidates than snapshots");
    SnapshotName { group, snapshot }
}

/// Delete a snapshot
///
/// The blocks that clones share stay until these are deleted or flattened.
#[utoipa::path(
    delete, path = "/v1/snapshots/{name}", operation_id = "delete_snapshot",
    tag = "snapshots",
    params(("name" = String, Path, description = "`group@snapshot`")),
    responses((status = 204), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn delete(Caller(control): Caller, ApiPath(name): ApiPath<String>) -> Result<StatusCode, HttpError> {
    let snapshot = parse(SnapshotName::parse(&name), &format!("delete snapshot {name}"))?;
    control.submit(Action::DeleteSnapshot { snapshot }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the group id and snapshot id that identify a snapshot in the storage engine.
fn engine_ids(
    control: &ControlHandle,
    name: &SnapshotName,
    what: &str,
) -> Result<(ashlar_state::GroupId, u64), HttpError> {
    let state = control.state();
    let found = state.catalog().find_snapshot(name).map_err(|reason| reason.into_error(what))?;
    Ok((state.catalog().groups()[&name.group].id, found.1.id))
}

/// Restore a group's volumes, or one of them, to one of its snapshots
#[utoipa::path(
    post, path = "/v1/snapshots/{name}/restore", operation_id = "restore_snapshot",
    tag = "snapshots", request_body = RestoreSnapshotRequest,
    params(("name" = String, Path, description = "`group@snapshot`")),
    responses((status = 200, body = SnapshotView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn restore(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<RestoreSnapshotRequest>,
) -> Result<Json<SnapshotView>, HttpError> {
    let what = format!("restore snapshot {name}");
    let name = parse(SnapshotName::parse(&name), &what)?;
    let volume = optional(request.volume.as_deref(), Name::parse, &what)?;
    // Outside the command queue, because it may take minutes.
    let (group, snapshot) = engine_ids(&control, &name, &what)?;
    let prepared = control.prepare_restore(group, snapshot).await;
    prepared.map_err(|reason| reason.into_error(&what))?;
    let action = Action::RestoreSnapshot { snapshot: name.clone(), volume, force: request.force };
    let applied = control.submit(action).await?;
    view(&control, &applied.state, &name, &what).await
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct DiffParams {
    /// The volume's name within its group. Optional if the snapshot has only one volume.
    volume: Option<String>,
    /// A later snapshot of the same group, `group@snapshot`. By default the live volume.
    to: Option<String>,
    /// Start offset in the volume, in bytes.
    #[serde(default)]
    offset_bytes: u64,
    /// Maximum number of extents to return, 1 to 4096.
    extents_max: Option<usize>,
}

/// List the extents of a volume that changed since a snapshot, or between two snapshots
#[utoipa::path(
    get, path = "/v1/snapshots/{name}/diff", operation_id = "diff_snapshot",
    tag = "snapshots",
    params(("name" = String, Path, description = "The earlier snapshot, `group@snapshot`"), DiffParams),
    responses(
        (status = 200, body = DiffView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn diff(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
    ApiQuery(params): ApiQuery<DiffParams>,
) -> Result<Json<DiffView>, HttpError> {
    let what = format!("compare with snapshot {name}");
    let invalid = |cause: String| ApiError::new(ApiErrorKind::Invalid, what.clone(), cause);
    let from = SnapshotVolumeName {
        snapshot: parse(SnapshotName::parse(&name), &what)?,
        volume: optional(params.volume.as_deref(), Name::parse, &what)?,
    };
    let to = optional(params.to.as_deref(), SnapshotName::parse, &what)?;
    let extents_max = params.extents_max.unwrap_or(EXTENTS_MAX);
    if !(1..=EXTENTS_MAX).contains(&extents_max) {
        return Err(invalid(format!("extents_max must be 1 to {EXTENTS_MAX}, not {extents_max}")).into());
    }
    let state = control.state();
    let to_error = |reason: ashlar_state::Reason| reason.into_error(what.clone());
    let (earlier, volume) = state.catalog().find_in_snapshot(&from).map_err(to_error)?;
    let later = match &to {
        None => None,
        Some(to) if to.group != from.snapshot.group => {
            return Err(invalid(format!("{to} belongs to another group")).into());
        }
        Some(to) => Some(state.catalog().find_snapshot(to).map_err(to_error)?.1),
    };
    if let Some(later) = later
        && (later.id <= earlier.id || !later.volumes.contains_key(&volume.id))
    {
        let cause = format!(
            "{}@{} is not a later snapshot that contains {}",
            from.snapshot.group, later.name, volume.name
        );
        return Err(invalid(cause).hint("specify the earlier snapshot first").into());
    }
    let query = DiffQuery {
        group: state.catalog().groups()[&from.snapshot.group].id,
        volume: volume.id,
        from: earlier.id,
        to: later.map(|later| later.id),
        offset_bytes: params.offset_bytes,
        extents_max,
    };
    let found = control.diff(query).await.map_err(to_error)?;
    Ok(Json(DiffView {
        volume: volume.name.to_string(),
        from: from.snapshot.to_string(),
        to: to.map(|to| to.to_string()),
        extents: found.extents,
        next_offset_bytes: found.next_offset_bytes,
    }))
}

enum CloneSource {
    Snapshot(SnapshotVolumeName),
    Volume(VolumeName),
}

/// Clone a volume into any group, as it is now or in a snapshot
#[utoipa::path(
    post, path = "/v1/clones", operation_id = "clone_volume",
    tag = "snapshots", request_body = CloneVolumeRequest,
    responses(
        (status = 201, body = VolumeView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody), (status = 507, body = ErrorBody)
    )
)]
async fn clone(
    Caller(control): Caller,
    Extension(tenant): Extension<Tenant>,
    ApiJson(request): ApiJson<CloneVolumeRequest>,
) -> Result<(StatusCode, Json<VolumeView>), HttpError> {
    let what = format!("clone {} to volume {}", request.from, request.name);
    tenant.check_clone_source(&control.state(), &request.from).map_err(|reason| reason.into_error(&what))?;
    let from = match request.from.contains('@') {
        true => CloneSource::Snapshot(parse(SnapshotVolumeName::parse(&request.from), &what)?),
        false => CloneSource::Volume(parse(VolumeName::parse(&request.from), &what)?),
    };
    let source_group = match &from {
        CloneSource::Snapshot(from) => from.snapshot.group.clone(),
        CloneSource::Volume(from) => from.group(),
    };
    let name = parse(VolumeName::parse(&request.name), &what)?;
    let node = named_node(&control, request.node.as_deref(), &what)?;
    let id = VolumeId(Uuid::new_v4());
    let plain = NewVolume { read_only: request.read_only, ..NewVolume::thin(id, name) };
    let new = NewVolume {
        replicas: request.replicas,
        compression: request.compression,
        erasure_code: optional(request.erasure_code.as_deref(), ErasureCode::parse, &what)?,
        failure_domain: optional(request.failure_domain.as_deref(), FailureDomain::parse, &what)?,
        class: optional(request.class.as_deref(), DeviceClass::parse, &what)?,
        node_selector: optional(request.node_selector.as_deref(), NodeSelector::parse, &what)?,
        dedup: optional(request.dedup.as_deref(), Name::parse, &what)?.map(DedupRole::Participant),
        labels: parse(request.labels.try_into(), &what)?,
        ..plain.clone()
    };
    if new.name.group() == source_group && (node.is_some() || new != plain) {
        let cause = "a clone in the snapshot's group has that group's node, storage policy and labels";
        return Err(ApiError::new(ApiErrorKind::Invalid, what, cause)
            .hint("clone it into another group")
            .into());
    }
    let is_encrypted = control.state().catalog().groups().get(&source_group).map(Group::is_encrypted);
    if request.encrypt && is_encrypted == Some(false) {
        let cause = "its source is not encrypted, and a clone shares the blocks of its source";
        let hint = "copy the data with `ashlar volume import --encrypt` or `ashlar backup restore --encrypt`";
        return Err(ApiError::new(ApiErrorKind::Invalid, what, cause).hint(hint).into());
    }
    // A preferred node without the master key must be passed over.
    let new = NewVolume { encrypt: request.encrypt || is_encrypted == Some(true), ..new };
    let node = node.or(preferred_owner(&control, request.preferred_node.as_deref(), &new).await);
    let is_default = has_default_redundancy(&control, &new);
    let joins_group = control.state().catalog().groups().contains_key(&new.name.group());
    let Applied { state, .. } = match from {
        CloneSource::Snapshot(from) => control.clone_volume(from, new, node).await?,
        CloneSource::Volume(from) => control.clone_current(&from, new, node).await?,
    };
    await_short_chain(&control, id).await;
    let live = report(&control, &state, Scope::volume(id)).await;
    let volume =
        state.catalog().volumes().get(&id).expect("the command's resulting state contains the volume");
    let mut view = volume_view(&state, &live, volume);
    if is_default {
        report_low_redundancy(&control, &state, &mut view, Some(&source_group)).await;
    } else if joins_group && let Some(redundancy) = &mut view.redundancy {
        let groups = state.catalog().groups();
        redundancy.notes.extend(RedundancyView::note_on_source(
            &view.group,
            &groups[&volume.group()],
            groups.get(&source_group),
        ));
    }
    report_outage(&control, &state, &mut view).await;
    Ok((StatusCode::CREATED, Json(view)))
}

/// Waits a limited time for the flattening of a new clone at the end of a long chain. A script that takes its next snapshot
/// at once would otherwise pin the chain every time, until the chain reaches its limit.
async fn await_short_chain(control: &ControlHandle, clone: VolumeId) {
    const TIMEOUT: Duration = Duration::from_secs(5);
    let shortened = control.wait_for_state(move |state| {
        let catalog = state.catalog();
        let volume = catalog.volumes().get(&clone);
        volume.is_none_or(|it| !catalog.ends_long_chain(it) || !catalog.should_flatten(it)).then_some(())
    });
    let _ = tokio::time::timeout(TIMEOUT, shortened).await;
}
