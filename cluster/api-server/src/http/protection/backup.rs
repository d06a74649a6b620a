//! `/v1/backup`

use std::time::Duration;

use ashlar_api::ErrorBody;
use ashlar_api::{
    AddRepositoryRequest, BackupJobRequest, BackupList, OperationView, RepositoryList, RepositoryView,
    SelectorScheduleRequest,
};
use ashlar_backup::views::{repository_list, repository_view};
use ashlar_backup::{LATEST, Repository, check_shared};
use ashlar_control::service::ControlHandle;
use ashlar_state::{
    self as state, Action, ApiError, ApiErrorKind, BackupAction, BackupSchedule, BackupTask, DeviceClass,
    ErasureCode, FailureDomain, Labels, Name, NodeSelector, RestoreOptions, Retention, ScheduleId, Selector,
    SnapshotName,
};
use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::Deserialize;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use crate::http::error::HttpError;
use crate::http::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use crate::http::security::tenant::Tenant;
use crate::http::{operations, optional, parse};

/// Shorter than the timeout of a request, so that the error names the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(repositories, add_repository))
        .routes(routes!(remove_repository))
        .routes(routes!(backups))
        .routes(routes!(set_schedule, remove_schedule))
        .routes(routes!(set_selector_schedule, remove_selector_schedule))
        .routes(routes!(start_job))
}

async fn ask_store<T>(
    what: &str,
    work: impl Future<Output = ashlar_backup::Result<T>>,
) -> Result<T, ApiError> {
    let cause = format!("the store did not answer within {} s", STORE_TIMEOUT.as_secs());
    let result = tokio::time::timeout(STORE_TIMEOUT, work).await;
    result.unwrap_or(Err(ashlar_backup::Error::Unavailable(cause))).map_err(|error| error.into_api(what))
}

async fn open(control: &ControlHandle, name: &Name) -> Result<Repository, ApiError> {
    let state = control.state();
    let what = format!("open backup repository {name}");
    let record = state.backups().find_repository(name).map_err(|reason| reason.into_error(&what))?;
    let location = record.location.revealed(control.keys()).map_err(|reason| reason.into_error(&what))?;
    ask_store(&what, Repository::open(&location, Some(record.id))).await
}

fn show_repository(state: &state::State, name: &Name, what: &str) -> Result<Json<RepositoryView>, ApiError> {
    let record = state.backups().find_repository(name).map_err(|reason| reason.into_error(what))?;
    Ok(Json(repository_view(state, name, record)))
}

/// List backup repositories, with the schedules and last backups of their groups
#[utoipa::path(
    get, path = "/v1/backup/repositories", operation_id = "list_backup_repositories",
    tag = "backup", responses((status = 200, body = RepositoryList))
)]
async fn repositories(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
) -> Json<RepositoryList> {
    let mut list = repository_list(&control.state());
    list.repositories.iter_mut().for_each(|repository| reduce(repository, &tenant));
    Json(list)
}

/// Removes what a confined token may not know.
fn reduce(repository: &mut RepositoryView, tenant: &Tenant) {
    if tenant.project().is_none() {
        return;
    }
    (repository.url, repository.endpoint) = (String::new(), None);
    repository.groups.retain(|it| tenant.sees(&it.group));
    // `backup=NAME` is on offer to all. Any other selector may name the labels of another project.
    let is_offer = |selector: &str| selector.starts_with("backup=") && !selector.contains(',');
    let groups = &repository.groups;
    let is_used = |selector: &String| groups.iter().any(|group| group.selectors.contains(selector));
    repository.selectors.retain(|it| is_offer(&it.selector) || is_used(&it.selector));
}

/// Add a backup repository, or change how it is accessed
#[utoipa::path(
    post, path = "/v1/backup/repositories", operation_id = "add_backup_repository",
    tag = "backup", request_body = AddRepositoryRequest,
    responses(
        (status = 200, body = RepositoryView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn add_repository(
    Caller(control): Caller,
    ApiJson(AddRepositoryRequest { name, mut location, create }): ApiJson<AddRepositoryRequest>,
) -> Result<Json<RepositoryView>, HttpError> {
    let name = parse(Name::parse(&name), "add a backup repository")?;
    let state = control.state();
    let what = format!("add backup repository {name}");
    if let Some(old) = state.backups().repositories().get(&name)
        && create
        && old.location.url.trim_end_matches('/') != location.url.trim_end_matches('/')
    {
        let cause = format!("the repository at {} has that name", old.location.url);
        let hint = "choose another name. If that repository has moved to the new URL, omit --create";
        return Err(ApiError::new(ApiErrorKind::Exists, what, cause).hint(hint).into());
    }
    let unchecked_nodes = ask_store(&what, check_shared(&control, &location, create)).await?;
    let (repository, created) = match state.backups().repositories().contains_key(&name) {
        true => (
            ask_store(&format!("change backup repository {name}"), Repository::open(&location, None)).await?,
            false,
        ),
        false => ask_store(&what, Repository::open_or_create(&location, create)).await?,
    };
    let with_effect = |error: ApiError| match created {
        true => error.partial("an empty repository was created in the store"),
        false => error,
    };
    let old_setting = state.backups().repositories().get(&name).and_then(|it| it.location.append_only);
    if location.append_only.or(old_setting) != Some(true) {
        let hint =
            "check the store, and repeat the request; if the store never deletes objects, add --append-only";
        let may_delete = ask_store(&what, repository.may_delete()).await;
        if !may_delete.map_err(|error| with_effect(error.hint(hint)))? {
            if location.append_only == Some(false) {
                let cause = "the store denies deletions, so the repository can only be append-only";
                let error = ApiError::new(ApiErrorKind::Conflict, &what, cause);
                return Err(with_effect(error.hint("use an access key that may delete objects")).into());
            }
            location.append_only = Some(true);
        }
    }
    let id = repository.id();
    let action = BackupAction::SetRepository { repository: name.clone(), id, location: Box::new(location) };
    let applied = control.submit(Action::Backup(action)).await.map_err(with_effect)?;
    let Json(view) = show_repository(&applied.state, &name, &what)?;
    Ok(Json(RepositoryView { created, unchecked_nodes, ..view }))
}

/// Remove a backup repository from the cluster, without deleting its backups
///
/// Deletes the snapshots that were retained for incremental backups to it.
#[utoipa::path(
    delete, path = "/v1/backup/repositories/{name}", operation_id = "remove_backup_repository",
    tag = "backup", params(("name" = String, Path, description = "Name of the repository")),
    responses((status = 200, body = RepositoryView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn remove_repository(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<RepositoryView>, HttpError> {
    let what = "remove a backup repository";
    let repository = parse(Name::parse(&name), what)?;
    let before = control.state();
    let record = before.backups().find_repository(&repository).map_err(|reason| reason.into_error(what))?;
    let view = repository_view(&before, &repository, record);
    let after = control.submit(Action::Backup(BackupAction::RemoveRepository { repository })).await?.state;
    let remaining_snapshots = after.snapshots_of_repository(record).iter().map(ToString::to_string).collect();
    Ok(Json(RepositoryView { remaining_snapshots, ..view }))
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct ListParams {
    /// The group whose backups are listed; by default all groups.
    group: Option<String>,
    /// Only the groups whose labels matched this selector at their last backup.
    selector: Option<String>,
    /// Only the backups of `group` that a pruning with this retention would delete. JSON, such as `{"daily":7}`.
    expired_under: Option<String>,
}

/// List the backups in a repository
#[utoipa::path(
    get, path = "/v1/backup/repositories/{name}/backups", operation_id = "list_backups",
    tag = "backup", params(("name" = String, Path, description = "Name of the repository"), ListParams),
    responses((status = 200, body = BackupList), (status = 404, body = ErrorBody), (status = 503, body = ErrorBody))
)]
async fn backups(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
    ApiPath(name): ApiPath<String>,
    ApiQuery(ListParams { group, selector, expired_under }): ApiQuery<ListParams>,
) -> Result<Json<BackupList>, HttpError> {
    let what = "list backups";
    let name = parse(Name::parse(&name), what)?;
    let group = optional(group.as_deref(), Name::parse, what)?;
    let selector = optional(selector.as_deref(), Selector::parse, what)?;
    let repository = open(&control, &name).await?;
    if let Some(text) = expired_under {
        let group = group.filter(|group| selector.is_none() && tenant.sees(group.as_str()));
        let Some((group, retention)) = group.zip(serde_json::from_str::<Retention>(&text).ok()) else {
            let cause = "expired_under needs a retention in JSON, one of your groups, and no selector";
            return Err(ApiError::new(ApiErrorKind::Invalid, what, cause).into());
        };
        return Ok(Json(ask_store(what, repository.expired(&group, retention)).await?));
    }
    Ok(Json(ask_store(what, repository.list(group, selector.as_ref(), tenant.project())).await?))
}

/// Set the backup schedule of a group
#[utoipa::path(
    put, path = "/v1/backup/repositories/{name}/schedules/{group}", operation_id = "set_backup_schedule",
    tag = "backup", request_body = BackupSchedule,
    params(
        ("name" = String, Path, description = "Name of the repository"),
        ("group" = String, Path, description = "Name of the group")
    ),
    responses((status = 200, body = RepositoryView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn set_schedule(
    Caller(control): Caller,
    ApiPath(names): ApiPath<(String, String)>,
    ApiJson(schedule): ApiJson<BackupSchedule>,
) -> Result<Json<RepositoryView>, HttpError> {
    Ok(change_schedule(&control, names, Some(schedule)).await?)
}

/// Remove the backup schedule of a group, and the warning about its last failure
#[utoipa::path(
    delete, path = "/v1/backup/repositories/{name}/schedules/{group}", operation_id = "remove_backup_schedule",
    tag = "backup",
    params(
        ("name" = String, Path, description = "Name of the repository"),
        ("group" = String, Path, description = "Name of the group")
    ),
    responses((status = 200, body = RepositoryView), (status = 404, body = ErrorBody))
)]
async fn remove_schedule(
    Caller(control): Caller,
    Extension(tenant): Extension<Tenant>,
    ApiPath(names): ApiPath<(String, String)>,
) -> Result<Json<RepositoryView>, HttpError> {
    let Json(mut repository) = change_schedule(&control, names, None).await?;
    reduce(&mut repository, &tenant);
    Ok(Json(repository))
}

async fn change_schedule(
    control: &ControlHandle,
    (name, group): (String, String),
    schedule: Option<BackupSchedule>,
) -> Result<Json<RepositoryView>, ApiError> {
    let what = "change a backup schedule";
    let name = parse(Name::parse(&name), what)?;
    let group = parse(Name::parse(&group), what)?;
    let action = BackupAction::SetSchedule { repository: name.clone(), group, schedule };
    show_repository(&control.submit(Action::Backup(action)).await?.state, &name, what)
}

/// Set the backup schedule of all groups that match a selector, now or later
///
/// An operator can then have a group backed up by labelling it. Each schedule deletes only its own backups.
#[utoipa::path(
    put, path = "/v1/backup/repositories/{name}/schedules", operation_id = "set_backup_selector_schedule",
    tag = "backup", request_body = SelectorScheduleRequest,
    params(("name" = String, Path, description = "Name of the repository")),
    responses((status = 200, body = RepositoryView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn set_selector_schedule(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<SelectorScheduleRequest>,
) -> Result<Json<RepositoryView>, HttpError> {
    let state = control.state();
    let what = "schedule backups";
    let name = parse(Name::parse(&name), what)?;
    let selector = parse(Selector::parse(&request.selector), what)?;
    let record = state.backups().find_repository(&name).map_err(|reason| reason.into_error(what))?;
    if !request.allow_empty
        && !record.selectors.contains_key(&ScheduleId::of(&selector))
        && !state
            .catalog()
            .groups()
            .values()
            .any(|group| !group.is_block_store() && selector.matches(&group.labels))
    {
        let error =
            ApiError::new(ApiErrorKind::NotFound, what, format!("no group matches the selector {selector}"));
        return Err(error
            .hint("`ashlar group list` shows the labels; add --allow-empty if the groups come later")
            .into());
    }
    let schedule = Some(request.schedule);
    let action = BackupAction::SetSelectorSchedule { repository: name.clone(), selector, schedule };
    Ok(show_repository(&control.submit(Action::Backup(action)).await?.state, &name, what)?)
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct ScheduleParams {
    /// The selector of the schedule.
    selector: String,
}

/// Remove the backup schedule of a selector
///
/// Its backups remain, and no longer expire.
#[utoipa::path(
    delete, path = "/v1/backup/repositories/{name}/schedules", operation_id = "remove_backup_selector_schedule",
    tag = "backup", params(("name" = String, Path, description = "Name of the repository"), ScheduleParams),
    responses((status = 200, body = RepositoryView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody))
)]
async fn remove_selector_schedule(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiQuery(ScheduleParams { selector }): ApiQuery<ScheduleParams>,
) -> Result<Json<RepositoryView>, HttpError> {
    let what = "remove a backup schedule";
    let name = parse(Name::parse(&name), what)?;
    let selector = parse(Selector::parse(&selector), what)?;
    let action = BackupAction::SetSelectorSchedule { repository: name.clone(), selector, schedule: None };
    Ok(show_repository(&control.submit(Action::Backup(action)).await?.state, &name, what)?)
}

/// Start to create, restore, verify, delete or prune backups, or to repair their catalog
#[utoipa::path(
    post, path = "/v1/backup/repositories/{name}/jobs", operation_id = "start_backup_job",
    tag = "backup", request_body = BackupJobRequest,
    params(("name" = String, Path, description = "Name of the repository")),
    responses(
        (status = 202, body = OperationView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody), (status = 503, body = ErrorBody)
    )
)]
async fn start_job(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(request): ApiJson<BackupJobRequest>,
) -> Result<(StatusCode, Json<OperationView>), HttpError> {
    let state = control.state();
    let what = "start a backup job";
    let repository = parse(Name::parse(&name), what)?;
    let task = resolve(&state, &open(&control, &repository).await?, request, what).await?;
    let id = Uuid::new_v4();
    let state = control.submit(Action::Backup(BackupAction::Start { id, repository, task })).await?.state;
    Ok(operations::started(&control, &state, |kind| kind.backup().is_some_and(|job| job.id == id)).await)
}

/// Replaces the names in `request` by identities, so that a resumed job cannot act on another object.
async fn resolve(
    state: &state::State,
    repository: &Repository,
    request: BackupJobRequest,
    what: &str,
) -> Result<BackupTask, ApiError> {
    // A repeated deletion must not take one backup after another.
    let accepts_latest = !matches!(request, BackupJobRequest::Delete { .. });
    let find = |backup: String| async move {
        let mut backup = parse(SnapshotName::parse(&backup), what)?;
        if accepts_latest {
            let own = state.catalog().groups().get(&backup.group).map(|group| group.id);
            backup = ask_store(what, repository.resolve(&backup, own)).await?;
        }
        let id = ask_store(what, repository.backup_id(&backup)).await?;
        Ok::<_, ApiError>((backup, id))
    };
    Ok(match request {
        BackupJobRequest::Create { source, full } => {
            let (group, snapshot) =
                source.split_once('@').map_or((source.as_str(), None), |(group, name)| (group, Some(name)));
            let snapshot = optional(snapshot, Name::parse, what)?;
            let backup = SnapshotName {
                group: parse(Name::parse(group), what)?,
                snapshot: snapshot.clone().unwrap_or_else(ashlar_backup::default_name),
            };
            let group =
                state.catalog().find_group(&backup.group).map_err(|reason| reason.into_error(what))?.id;
            if backup.snapshot.as_str() == LATEST {
                let cause = format!("the name {backup} stands for the group's newest backup");
                return Err(ApiError::new(ApiErrorKind::Invalid, what, cause)
                    .hint("back up a snapshot with another name"));
            }
            if ask_store(what, repository.backup_id(&backup)).await.is_ok() {
                return Err(ApiError::new(
                    ApiErrorKind::Exists,
                    what,
                    format!("backup {backup} already exists"),
                ));
            }
            BackupTask::Create { backup, group, snapshot, full, scheduled: false }
        }
        BackupJobRequest::Restore {
            backup,
            to,
            replicas,
            erasure_code,
            min_replicas,
            failure_domain,
            class,
            node_selector,
            any_node,
            compression,
            thick,
            no_dedup,
            no_limits,
            no_labels,
            labels,
            skip_damaged,
            encrypt,
        } => {
            let options = Box::new(RestoreOptions {
                replicas,
                erasure_code: optional(erasure_code.as_deref(), ErasureCode::parse, what)?,
                min_replicas,
                failure_domain: optional(failure_domain.as_deref(), FailureDomain::parse, what)?,
                class: optional(class.as_deref(), DeviceClass::parse, what)?,
                node_selector: optional(node_selector.as_deref(), NodeSelector::parse, what)?,
                any_node,
                compression,
                encrypt,
                thick,
                no_dedup,
                no_limits,
                no_labels,
                labels: parse(Labels::try_from(labels), what)?,
                skip_damaged,
            });
            let (backup, id) = find(backup).await?;
            let to = optional(to.as_deref(), Name::parse, what)?.unwrap_or_else(|| backup.group.clone());
            BackupTask::Restore { backup, id, to, options }
        }
        BackupJobRequest::Verify { backup } => {
            find(backup).await.map(|(backup, id)| BackupTask::Verify { backup, id })?
        }
        BackupJobRequest::Delete { backup } => {
            find(backup).await.map(|(backup, id)| BackupTask::Delete { backup, id })?
        }
        BackupJobRequest::Prune { group, retention } => {
            BackupTask::Prune { group: parse(Name::parse(&group), what)?, retention }
        }
        BackupJobRequest::Repair { group } => BackupTask::Repair { group: parse(Name::parse(&group), what)? },
    })
}
