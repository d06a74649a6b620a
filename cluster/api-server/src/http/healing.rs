//! Drains and maintenance of nodes, plans, and explanations of placement.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::cluster::{self, find};
use super::error::HttpError;
use super::extract::{ApiJson, ApiPath, ApiQuery, Caller};
use super::{parse, report};
use ashlar_api::{
    ErrorBody, ExplanationView, MaintenanceRequest, MemberView, PlanView, PlannedChange, SolePathList,
};
use ashlar_control::service::{
    ClusterStatus, ControlHandle, Live, Scope, add_loss_to_plan, explanation_view, member_view, plan_view,
    sole_paths, sole_relays,
};
use ashlar_state::{Action, ApiError, ApiErrorKind, Name, NodeId, Reason, Scenario, VolumeName};

/// Default duration of maintenance, in milliseconds.
const MAINTENANCE_MS: u64 = 3_600_000;
/// Permitted durations of maintenance, in milliseconds.
const MAINTENANCE_RANGE_MS: RangeInclusive<u64> = 1000..=7 * 86_400_000;

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(drain, cancel_drain))
        .routes(routes!(start_maintenance, end_maintenance))
        .routes(routes!(list_sole_paths))
        .routes(routes!(plan))
        .routes(routes!(explain))
}

/// Returns the time in milliseconds since 1970 UTC.
pub(super) fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// Runs the planner on a helper thread, so that health checks do not wait for it.
pub(super) async fn spawn_planner<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and drops this task too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Submits an action about `node`, and returns the node's view.
async fn change(
    control: &ControlHandle,
    node: NodeId,
    action: Action,
) -> Result<Json<MemberView>, HttpError> {
    let what = action.describe();
    let state = control.submit(action).await?.state;
    let removed = || ApiError::new(ApiErrorKind::NotFound, what, "the node was removed");
    let node = state.membership().nodes().get(&node).ok_or_else(removed)?;
    Ok(Json(member_view(&state, cluster::status(control).await.as_ref(), node)))
}

/// List the hosts that would lose their only path if a node stopped; changes nothing
///
/// Neither a drain nor maintenance checks this, so ask before you stop a node.
#[utoipa::path(
    get, path = "/v1/nodes/{name}/sole-paths", tag = "cluster",
    params(("name" = String, Path, description = "Name of the node")),
    responses((status = 200, body = SolePathList), (status = 404, body = ErrorBody))
)]
async fn list_sole_paths(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<SolePathList>, HttpError> {
    let state = control.state();
    let node = find(&state, &name, &format!("list the hosts that depend on node {name}"))?.node_id;
    let live = report(&control, &state, Scope::NONE).await;
    Ok(Json(spawn_planner(move || sole_paths(&state, &live, node)).await))
}

/// Move all replicas off a node
///
/// Responds when the drain has begun. It is complete when the node's `replicas` is 0.
#[utoipa::path(
    put, path = "/v1/nodes/{name}/drain", operation_id = "drain_node", tag = "cluster",
    params(("name" = String, Path, description = "Name of the node")),
    responses((status = 200, body = MemberView), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody))
)]
async fn drain(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<MemberView>, HttpError> {
    let what = format!("drain node {name}");
    let state = control.state();
    let node = find(&state, &name, &what)?.node_id;
    spawn_planner(move || state.check_drain(node)).await.map_err(|reason| reason.into_error(what))?;
    change(&control, node, Action::DrainNode { node, draining: true }).await
}

/// Let a draining node take replicas again
#[utoipa::path(
    delete, path = "/v1/nodes/{name}/drain", operation_id = "cancel_node_drain", tag = "cluster",
    params(("name" = String, Path, description = "Name of the node")),
    responses((status = 200, body = MemberView), (status = 404, body = ErrorBody))
)]
async fn cancel_drain(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<MemberView>, HttpError> {
    let node = find(&control.state(), &name, &format!("cancel the drain of node {name}"))?.node_id;
    change(&control, node, Action::DrainNode { node, draining: false }).await
}

/// Start or extend the maintenance of a node
///
/// The node hands over its groups, and is not replaced while it is down. It may be stopped when its
/// `owned_groups` is 0.
#[utoipa::path(
    put, path = "/v1/nodes/{name}/maintenance", operation_id = "start_node_maintenance", tag = "cluster",
    request_body = MaintenanceRequest,
    params(("name" = String, Path, description = "Name of the node")),
    responses(
        (status = 200, body = MemberView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn start_maintenance(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
    ApiJson(MaintenanceRequest { duration_ms, force }): ApiJson<MaintenanceRequest>,
) -> Result<Json<MemberView>, HttpError> {
    let what = format!("start the maintenance of node {name}");
    let state = control.state();
    let node = find(&state, &name, &what)?.node_id;
    let duration_ms = duration_ms.unwrap_or(MAINTENANCE_MS);
    if !MAINTENANCE_RANGE_MS.contains(&duration_ms) {
        return Err(ApiError::new(ApiErrorKind::Invalid, what, "it must last from 1 s to 7 days").into());
    }
    if !force {
        let (live, cluster) =
            tokio::join!(report(&control, &state, Scope::Summary), control.cluster_status());
        let checked = cluster.and_then(|cluster| check_quorum_without(&state, &live, &cluster, node));
        let checked = checked.and_then(|()| state.check_maintenance(node));
        checked.map_err(|reason| {
            let error = reason.into_error(what);
            let hint = format!("{}; --force accepts an outage", error.hint);
            error.hint(hint)
        })?;
    }
    change(&control, node, Action::SetMaintenance { node, until_ms: Some(now_ms() + duration_ms) }).await
}

/// Checks that a majority of the voters remains if `node` and all others in maintenance are stopped, and that
/// the other nodes still reach each other.
fn check_quorum_without(
    state: &ashlar_state::State,
    live: &Live,
    cluster: &ClusterStatus,
    node: NodeId,
) -> Result<(), Reason> {
    if let Some(path) = sole_relays(state, live).get(&node) {
        let reason = Reason::new(ApiErrorKind::Conflict, format!("it is {path}"));
        return Err(reason.hint("repair the link between them first"));
    }
    let voters = || cluster.members.iter().filter(|(_, member)| member.is_voter);
    let stays = |id: NodeId| {
        id != node && state.membership().nodes().get(&id).is_some_and(|it| it.maintenance_until_ms.is_none())
    };
    let remaining = cluster.working_voters(live).filter(|id| stays(*id)).count();
    let all = voters().count();
    if remaining >= cluster.majority() || voters().all(|(id, _)| *id != node) {
        return Ok(());
    }
    let cause =
        format!("the cluster would have no quorum without it: {remaining} of {all} voters would remain");
    Err(Reason::new(ApiErrorKind::Conflict, cause)
        .hint("restore the other voters and end their maintenance first; `ashlar status` names them"))
}

/// End the maintenance of a node
#[utoipa::path(
    delete, path = "/v1/nodes/{name}/maintenance", operation_id = "end_node_maintenance", tag = "cluster",
    params(("name" = String, Path, description = "Name of the node")),
    responses((status = 200, body = MemberView), (status = 404, body = ErrorBody))
)]
async fn end_maintenance(
    Caller(control): Caller,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<MemberView>, HttpError> {
    let node = find(&control.state(), &name, &format!("end the maintenance of node {name}"))?.node_id;
    change(&control, node, Action::SetMaintenance { node, until_ms: None }).await
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct PlanParams {
    /// The change.
    #[param(inline)]
    change: PlannedChange,
    /// Name of the node.
    node: String,
    /// For `add`: the total size of the node's devices in bytes; by default that of the largest node.
    capacity_bytes: Option<u64>,
    /// For `add`: the node's labels, as `KEY=VALUE` separated by commas.
    labels: Option<String>,
    /// For `add`: the class of the node's devices; by default the most common one.
    class: Option<String>,
}

/// Predict what adding, draining or losing a node would move; changes nothing
#[utoipa::path(
    get, path = "/v1/plan", operation_id = "plan_change", tag = "cluster", params(PlanParams),
    responses(
        (status = 200, body = PlanView), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn plan(
    State(control): State<ControlHandle>,
    ApiQuery(PlanParams { change, node, capacity_bytes, labels, class }): ApiQuery<PlanParams>,
) -> Result<Json<PlanView>, HttpError> {
    let what = format!("plan to {} node {node}", change.as_str());
    let state = control.state();
    let name = parse(Name::parse(&node), &what)?;
    let refuse = |kind, cause: &str| Err(ApiError::new(kind, &what, cause).into());
    let scenario = match change {
        PlannedChange::Add if state.membership().find_node(&name).is_ok() => {
            return refuse(ApiErrorKind::Conflict, "the cluster already has a node of that name");
        }
        PlannedChange::Add => Scenario::Add {
            capacity_bytes: capacity_bytes.unwrap_or_else(|| largest_node_bytes(&state)),
            labels: parse_labels(labels.as_deref().unwrap_or_default(), &what)?,
            class: super::optional(class.as_deref(), ashlar_state::DeviceClass::parse, &what)?,
        },
        _ if capacity_bytes.is_some() || labels.is_some() || class.is_some() => {
            return refuse(ApiErrorKind::Invalid, "only a new node takes a capacity, labels and a class");
        }
        PlannedChange::Drain => Scenario::Drain(find(&state, &node, &what)?.node_id),
        PlannedChange::Lose => Scenario::Lose(find(&state, &node, &what)?.node_id),
    };
    let config = control.healing_config();
    let loss = match scenario {
        Scenario::Lose(node) => {
            Some((node, tokio::join!(report(&control, &state, Scope::Summary), cluster::status(&control))))
        }
        _ => None,
    };
    let view = spawn_planner(move || {
        plan_view(&state, config, &scenario, &name).map(|mut plan| {
            if let Some((node, (live, cluster))) = loss {
                add_loss_to_plan(&mut plan, &state, &live, cluster.as_ref(), node);
            }
            plan
        })
    })
    .await;
    Ok(Json(view.map_err(|reason| reason.into_error(&what))?))
}

/// Returns the total size of the devices of the largest node.
fn largest_node_bytes(state: &ashlar_state::State) -> u64 {
    let sizes =
        |node: &NodeId| state.devices().of_node(*node).filter(|it| it.is_open()).map(|it| it.size_bytes);
    state.membership().nodes().keys().map(|node| sizes(node).fold(0, u64::saturating_add)).max().unwrap_or(0)
}

fn parse_labels(text: &str, what: &str) -> Result<BTreeMap<Name, String>, ApiError> {
    let label = |label: &str| {
        let invalid = || ApiError::new(ApiErrorKind::Invalid, what, "a label must have the form KEY=VALUE");
        let (key, value) = label.split_once('=').ok_or_else(invalid)?;
        Ok((parse(Name::parse(key), what)?, value.to_owned()))
    };
    text.split_terminator(',').map(label).collect()
}

/// Explain the placement and health of a volume or group
#[utoipa::path(
    get, path = "/v1/volumes/{name}/explanation", operation_id = "explain_volume", tag = "volumes",
    params(("name" = String, Path, description = "Name of a volume, with `/` encoded as `%2F`, or of a group")),
    responses((status = 200, body = ExplanationView), (status = 404, body = ErrorBody))
)]
async fn explain(
    State(control): State<ControlHandle>,
    ApiPath(name): ApiPath<String>,
) -> Result<Json<ExplanationView>, HttpError> {
    let what = format!("explain volume {name}");
    let state = control.state();
    let name = parse(VolumeName::parse(&name), &what)?;
    let volume = state.catalog().find_volume(&name);
    let group = Name::parse(name.as_str()).ok().filter(|name| state.catalog().groups().contains_key(name));
    let (volume, group) = match (volume, group) {
        (Ok(volume), _) => (Some(volume.name.to_string()), volume.group()),
        (Err(_), Some(group)) => (None, group),
        (Err(reason), None) => return Err(reason.into_error(what).into()),
    };
    let (live, cluster) = tokio::join!(report(&control, &state, Scope::Summary), cluster::status(&control));
    Ok(Json(ExplanationView { volume, ..explanation_view(&state, &live, cluster.as_ref(), &group) }))
}

#[cfg(test)]
mod tests {
    use ashlar_control::service::MemberStatus;
    use ashlar_state::testing::{N1, N2, N3, storage_cluster_of};

    use super::*;

    #[test]
    fn maintenance_is_refused_while_another_voter_works_only_partly() {
        let members =
            [N1, N2, N3].map(|node| (node, MemberStatus { is_voter: true, unreachable: None })).into();
        let cluster = ClusterStatus { leader: Some(N3), term: 1, commit_index: 1, applied_index: 1, members };
        let state = storage_cluster_of(3);
        let allowed =
            |live| [N1, N2, N3].map(|node| check_quorum_without(&state, &live, &cluster, node).is_ok());
        assert_eq!(allowed(Live::default()), [true; 3]);
        assert_eq!(allowed(Live { hung_stores: [N1].into(), ..Live::default() }), [true, false, false]);
        assert_eq!(allowed(Live { bad_links: [(N2, N1)].into(), ..Live::default() }), [true, true, false]);
    }
}
