//! `/v1/schedules` and `/v1/groups/{name}/schedule`

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::http::error::HttpError;
use crate::http::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use crate::http::healing::now_ms;
use crate::http::paging::{TotalCount, list_params};
use crate::http::parse;
use crate::http::security::tenant::Tenant;
use ashlar_api::codes::protection::{SCHEDULED_SNAPSHOT_FAILING, SCHEDULED_SNAPSHOT_OVERDUE};
use ashlar_api::{ErrorBody, Finding, ScheduleList, ScheduleView, SetScheduleRequest};
use ashlar_control::service::ControlHandle;
use ashlar_state::{self as state, Action, ApiError, ApiErrorKind, Name, ScheduleAction, format_utc};

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(set, remove))
}

fn view(state: &state::State, name: &Name) -> Option<ScheduleView> {
    let group = state.catalog().groups().get(name)?;
    let schedule = group.schedule.as_ref()?;
    let last = group.scheduled_snapshots().next_back();
    let paused = state.is_schedule_paused(name);
    Some(ScheduleView {
        group: name.to_string(),
        interval_seconds: schedule.interval_seconds,
        retention: schedule.retention,
        snapshots: group.scheduled_snapshots().count() as u64,
        last_snapshot: last.map(|snapshot| format!("{name}@{}", snapshot.name)),
        last_snapshot_ms: last.map(|snapshot| snapshot.created_ms),
        next_ms: schedule.next_ms(),
        paused,
        overdue: !paused && schedule.is_overdue(now_ms()),
        failure: schedule.failure.clone(),
    })
}

/// Returns the findings about schedules that are overdue or failing.
pub fn findings(state: &state::State, now_ms: u64) -> Vec<Finding> {
    let late = state.catalog().schedules().filter(|(name, _, schedule)| {
        (schedule.failure.is_some() || schedule.is_overdue(now_ms)) && !state.is_schedule_paused(name)
    });
    let findings = late.map(|(name, group, schedule)| {
        let snapshot =
            format!("the snapshot of group {name} that was due at {}", format_utc(schedule.next_ms()));
        let owner = state.membership().node_name(group.owner);
        let (definition, cause) = match &schedule.failure {
            Some(_) => (&SCHEDULED_SNAPSHOT_FAILING, format!("Node {owner} cannot take {snapshot}.")),
            None => (&SCHEDULED_SNAPSHOT_OVERDUE, format!("Node {owner} has not taken {snapshot}.")),
        };
        Finding { detail: schedule.failure.clone(), ..Finding::new(definition, name, cause) }
    });
    findings.collect()
}

list_params! {
    struct ListParams {}
}

/// List snapshot schedules
#[utoipa::path(
    get, path = "/v1/schedules", operation_id = "list_schedules", tag = "snapshots", params(ListParams),
    responses((status = 200, body = ScheduleList), (status = 400, body = ErrorBody))
)]
async fn list(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
    ApiQuery(params): ApiQuery<ListParams>,
) -> Result<(TotalCount, Json<ScheduleList>), HttpError> {
    let state = control.state();
    let mut groups: Vec<_> =
        state.catalog().schedules().map(|(name, ..)| name).filter(|it| tenant.sees(it.as_str())).collect();
    groups.sort();
    let (total, page) = params.page("list schedules")?.select(groups.into_iter(), ToString::to_string);
    let schedules = page.into_iter().filter_map(|name| view(&state, name)).collect();
    Ok((total, Json(ScheduleList { schedules })))
}

/// Create or replace the snapshot schedule of a group
///
/// Scheduled snapshots that the new retention policy does not select are deleted.
#[utoipa::path(
    put, path = "/v1/groups/{name}/schedule", operation_id = "set_schedule", tag = "snapshots",
    params(("name" = String, Path, description = "Name of the group")), request_body = SetScheduleRequest,
    responses(
        (status = 200, body = ScheduleView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn set(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(SetScheduleRequest { interval_seconds, retention }): ApiJson<SetScheduleRequest>,
) -> Result<Json<ScheduleView>, HttpError> {
    let what = format!("schedule snapshots of group {name}");
    let group = parse(Name::parse(&name), &what)?;
    let interval_seconds = interval_seconds.or(retention.shortest_period_seconds()).ok_or_else(|| {
        ApiError::new(
            ApiErrorKind::Invalid,
            &what,
            "neither an interval nor a retention period was specified",
        )
        .hint("specify --every, or one of --keep-hourly, --keep-daily, --keep-weekly and --keep-monthly")
    })?;
    let step = ScheduleAction::Set { interval_seconds, retention };
    let applied = control.submit(Action::Schedule { group: group.clone(), step }).await?;
    let removed = || ApiError::new(ApiErrorKind::Conflict, what, "another request has removed the schedule");
    Ok(Json(view(&applied.state, &group).ok_or_else(removed)?))
}

/// Remove the snapshot schedule of a group
///
/// Its snapshots remain, and no longer expire.
#[utoipa::path(
    delete, path = "/v1/groups/{name}/schedule", operation_id = "remove_schedule", tag = "snapshots",
    params(("name" = String, Path, description = "Name of the group")),
    responses((status = 204), (status = 404, body = ErrorBody))
)]
async fn remove(Caller(control): Caller, ApiPath(name): ApiPath<String>) -> Result<StatusCode, HttpError> {
    let group = parse(Name::parse(&name), &format!("remove the snapshot schedule of group {name}"))?;
    control.submit(Action::Schedule { group, step: ScheduleAction::Remove }).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ashlar_state::Retention;
    use ashlar_state::testing::{TIME_MS, cluster_with_volumes, name, run};

    #[test]
    fn schedule_whose_owner_is_silent_becomes_a_finding() {
        let mut state = cluster_with_volumes();
        let step = ScheduleAction::Set {
            interval_seconds: 60,
            retention: Retention { last: 1, ..Retention::default() },
        };
        run(&mut state, [Action::Schedule { group: name("v2"), step }]);
        assert!(findings(&state, TIME_MS + 60_000).is_empty());
        assert!(findings(&state, TIME_MS + 61_000)[0].is(&SCHEDULED_SNAPSHOT_OVERDUE));
    }
}
