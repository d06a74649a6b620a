//! `/v1/events`

use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::http::extract::ApiQuery;
use crate::http::healing::now_ms;
use crate::http::security::tenant::Tenant;
use ashlar_api::{ErrorBody, EventList, EventQuery, EventView, Phase};
use ashlar_control::service::ControlHandle;
use ashlar_state::{Action, LogAction, Name};

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1000;
/// How long an event may wait for another proposal to supply its time, and the delay after a failure to do so.
const TIMESTAMP_DELAY: Duration = Duration::from_millis(500);
const TIMESTAMP_RETRY_DELAY: Duration = Duration::from_secs(10);

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new().routes(routes!(list))
}

/// List recent changes and failures, newest first
///
/// A node without a quorum answers with the events that it has.
#[utoipa::path(
    get, path = "/v1/events", operation_id = "list_events", tag = "status", params(EventQuery),
    responses((status = 200, body = EventList), (status = 400, body = ErrorBody))
)]
async fn list(
    State(control): State<ControlHandle>,
    Extension(tenant): Extension<Tenant>,
    ApiQuery(query): ApiQuery<EventQuery>,
) -> Json<EventList> {
    let _ = tokio::time::timeout(crate::http::health::QUORUM_TIMEOUT, control.read_barrier()).await;
    let state = control.state();
    let limit = query.limit.unwrap_or(LIMIT_DEFAULT).clamp(1, LIMIT_MAX);
    let mut selected = state
        .event_log()
        .before(query.before.unwrap_or(u64::MAX))
        .take_while(|(id, _)| Some(*id) > query.after)
        .filter(|(_, entry)| Some(entry.severity) >= query.severity)
        .filter(|(_, entry)| tenant.sees_event(&state, entry))
        .filter(|(_, entry)| {
            query.actor.is_none() || entry.actor.as_ref().map(Name::as_str) == query.actor.as_deref()
        })
        .map(|(id, entry)| EventView {
            id,
            time_ms: entry.time_ms.unwrap_or_else(now_ms),
            severity: entry.severity,
            kind: entry.kind.clone(),
            actor: entry.actor.as_ref().map(ToString::to_string),
            node: entry.node.clone(),
            message: entry.message.clone(),
            evicted_before: state.event_log().evicted_before(id),
        });
    let events: Vec<_> = selected.by_ref().take(limit).collect();
    let next_before = selected.next().and(events.last()).map(|last| last.id);
    Json(EventList { events, next_before })
}

/// Supplies the time of events that consensus has reported, if this node is the leader and the cluster is too idle
/// for another proposal to do so.
pub async fn supply_timestamps(control: ControlHandle) {
    loop {
        control.wait_for_state(|state| state.event_log().needs_timestamp().then_some(())).await;
        tokio::time::sleep(TIMESTAMP_DELAY).await;
        let leader = control.cluster_status().await.ok().and_then(|status| status.leader);
        if leader == Some(control.state().local_node())
            && control.phase() == Phase::Ready
            && control.submit(Action::Log(LogAction::Timestamp)).await.is_err()
        {
            tokio::time::sleep(TIMESTAMP_RETRY_DELAY).await;
        }
    }
}
