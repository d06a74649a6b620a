//! Status, health check and Prometheus metrics endpoints.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use tokio::task::{AbortHandle, JoinHandle};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::extract::ApiQuery;
use super::healing::{now_ms, spawn_planner};
use super::protection::mirror::MirrorHandle;
use super::security::tenant::Tenant;
use super::{REPORT_TIMEOUT, cluster, report};
use ashlar_api::{ErrorBody, LoadHistoryView, LoadRange, LoadView, Phase, StatusView};
use ashlar_control::load_history::{GatewayLoad, LoadQuery, history_view};
use ashlar_control::metrics::CONTENT_TYPE;
use ashlar_control::service::Unanswered;
use ashlar_control::service::{ControlHandle, Live, Scope, load_view, status_view};

/// How long a reactor may leave a probe unanswered before the node counts as hung.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// That limit during startup and shutdown, when recovery or a checkpoint may occupy a reactor for long.
const PROBE_TIMEOUT_NOT_READY: Duration = Duration::from_secs(120);

/// How long `/v1/status` waits for a quorum. Longer than an election.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long a scrape waits for the data path.
const METRICS_TIMEOUT: Duration = Duration::from_secs(1);

/// The least time between two reports of all nodes for the metrics, however often the leader is scraped.
const FINDINGS_INTERVAL: Duration = Duration::from_secs(5);

/// The age at which the last known figures are refreshed, for each node of the cluster. Every node asks all others,
/// so each answers about one report in this time.
const REFRESH_INTERVAL_PER_NODE: Duration = Duration::from_secs(3);

/// Keeps the last known space figures recent while no request does, as long as the cluster has several nodes.
pub(super) async fn refresh_space_history(control: ControlHandle) {
    loop {
        let is_needed = || control.phase() == Phase::Ready && control.state().membership().nodes().len() > 1;
        control.wait_for(|| is_needed().then_some(())).await;
        let state = control.state();
        let interval =
            REFRESH_INTERVAL_PER_NODE * u32::try_from(state.membership().nodes().len()).unwrap_or(u32::MAX);
        if Duration::from_millis(now_ms().abs_diff(control.space_history().recorded_ms())) >= interval {
            report(&control, &state, Scope::Summary).await;
        }
        drop(state);
        tokio::time::sleep(REFRESH_INTERVAL_PER_NODE).await;
    }
}

/// Liveness probes and metrics of the node. They bypass the control task, so they work while it hangs. The
/// methods must not block.
pub trait Diagnostics: Send + Sync + 'static {
    /// Probes the reactors that have not answered at or after `since`, and returns the one that has been
    /// silent longest, or `None` once all have answered. `/healthz` polls it.
    fn probe(&self, since: Instant) -> Option<Unanswered>;

    /// Renders the metrics as OpenMetrics text. `live` is `None` if the data path did not answer.
    fn metrics(&self, state: &ashlar_state::State, live: Option<&Live>) -> String;
}

/// State of the health and metrics endpoints.
pub(super) struct Monitoring {
    diagnostics: Arc<dyn Diagnostics>,
    /// A report that timed out. Until it completes, scrapes do not wait for the data path.
    overdue: Mutex<Option<JoinHandle<Option<Live>>>>,
    /// The latest task that has refreshed `status`, and when it began.
    refresh: Mutex<Option<(AbortHandle, Instant)>>,
    /// The status of the cluster, if this node was the leader at the latest refresh.
    status: Mutex<Option<StatusView>>,
}

impl Monitoring {
    pub fn new(diagnostics: Arc<dyn Diagnostics>) -> Arc<Self> {
        Arc::new(Self {
            diagnostics,
            overdue: Mutex::default(),
            refresh: Mutex::default(),
            status: Mutex::default(),
        })
    }

    /// Refreshes `status` if that is due. A refresh that takes too long continues, and serves the next scrape.
    ///
    /// Only the leader gathers the status, so a scrape of all nodes costs each node one report, not one per node.
    async fn refresh_status(self: &Arc<Self>, mirror: &MirrorHandle, control: &ControlHandle) {
        let task = {
            let mut refresh = self.refresh.lock().expect("no panic while held");
            if refresh
                .as_ref()
                .is_some_and(|(task, began)| !task.is_finished() || began.elapsed() < FINDINGS_INTERVAL)
            {
                return;
            }
            let task = tokio::spawn(Arc::clone(self).gather_status(mirror.clone(), control.clone()));
            *refresh = Some((task.abort_handle(), Instant::now()));
            task
        };
        let _ = tokio::time::timeout(METRICS_TIMEOUT, task).await;
    }

    async fn gather_status(self: Arc<Self>, mirror: MirrorHandle, control: ControlHandle) {
        let leader = cluster::status(&control).await.and_then(|cluster| cluster.leader);
        let status = match leader.is_some_and(|leader| leader == control.state().local_node()) {
            true => Some(cluster_status(&mirror, &control).await),
            false => None,
        };
        *self.status.lock().expect("no panic while held") = status;
    }

    /// Returns the data plane's report, or `None` if the data path hangs.
    async fn live(&self, control: &ControlHandle) -> Option<Live> {
        let overdue = || self.overdue.lock().expect("no panic while held");
        if overdue().as_ref().is_some_and(|report| !report.is_finished()) {
            return None;
        }
        let control = control.clone();
        let mut report =
            tokio::spawn(async move { control.live_without_timeout(&control.state(), Scope::All).await });
        match tokio::time::timeout(METRICS_TIMEOUT, &mut report).await {
            Ok(live) => live.ok().flatten().filter(|live| live.unknown.is_empty()),
            Err(_) => {
                if let Some(previous) = overdue().replace(report) {
                    previous.abort();
                }
                None
            }
        }
    }
}

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(status))
        .routes(routes!(load))
        .routes(routes!(load_history))
        .routes(routes!(healthz))
        .routes(routes!(readyz))
        .routes(routes!(metrics))
}

/// Get the cluster's health summary
#[utoipa::path(get, path = "/v1/status", tag = "status", responses((status = 200, body = StatusView)))]
async fn status(
    Extension(mirror): Extension<MirrorHandle>,
    Extension(tenant): Extension<Tenant>,
    State(control): State<ControlHandle>,
) -> Json<StatusView> {
    let view = cluster_status(&mirror, &control).await;
    Json(tenant.reduce_status(&control.state(), view))
}

async fn cluster_status(mirror: &MirrorHandle, control: &ControlHandle) -> StatusView {
    let barrier = tokio::time::timeout(QUORUM_TIMEOUT, control.read_barrier()).await;
    let state = control.state();
    let (live, cluster) = tokio::join!(report(control, &state, Scope::Summary), cluster::status(control));
    let live = Live { lacks_quorum: !matches!(barrier, Ok(Ok(()))), ..live };
    let phase = control.phase();
    let mirror_findings = mirror.findings().await;
    spawn_planner(move || {
        let mut view = status_view(&state, &live, cluster.as_ref(), phase);
        view.add_findings(super::protection::schedules::findings(&state, now_ms()));
        view.add_findings(ashlar_backup::status::findings(&state));
        view.add_findings(mirror_findings);
        view
    })
    .await
}

/// Get cumulative load counters per reactor and volume
#[utoipa::path(get, path = "/v1/load", tag = "status", responses((status = 200, body = LoadView)))]
async fn load(State(control): State<ControlHandle>, Extension(tenant): Extension<Tenant>) -> Json<LoadView> {
    let state = control.state();
    let live = report(&control, &state, Scope::All).await;
    Json(visible_load(&tenant, &state, &live))
}

fn visible_load(tenant: &Tenant, state: &ashlar_state::State, live: &Live) -> LoadView {
    let mut load = load_view(state, live);
    load.volumes.retain(|volume| tenant.sees(&volume.name));
    // The reactors serve all projects.
    load.reactors.retain(|_| tenant.project().is_none());
    load
}

#[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct HistoryParams {
    /// The period; by default the last hour.
    #[param(inline)]
    range: Option<LoadRange>,
}

/// Get the IOPS, throughput and latency of the last hour, summed over all volumes
#[utoipa::path(
    get, path = "/v1/load/history", tag = "status", params(HistoryParams),
    responses((status = 200, body = LoadHistoryView), (status = 400, body = ErrorBody))
)]
async fn load_history(
    State(control): State<ControlHandle>,
    ApiQuery(params): ApiQuery<HistoryParams>,
) -> Json<LoadHistoryView> {
    Json(gather_history(&control, None, params).await)
}

/// Returns the sum of the gateways' histories of `volume`, or of all volumes.
pub(super) async fn gather_history(
    control: &ControlHandle,
    volume: Option<ashlar_state::VolumeId>,
    params: HistoryParams,
) -> LoadHistoryView {
    let state = control.state();
    let query = LoadQuery::new(volume, params.range.unwrap_or_default(), now_ms());
    let mut answers = Vec::new();
    for gateway in state.membership().gateways() {
        let id = gateway.node_id;
        let node = gateway.name.to_string();
        let created_ms = gateway.created_ms;
        answers.push(async move {
            let series = tokio::time::timeout(REPORT_TIMEOUT, control.load_series(id, query)).await;
            GatewayLoad { node, created_ms, series: series.unwrap_or_default() }
        });
    }
    history_view(query, &futures_util::future::join_all(answers).await)
}

/// Liveness check: 503 if a reactor has not answered for 2 s (120 s during startup and shutdown)
#[utoipa::path(
    get, path = "/healthz", tag = "status",
    responses((status = 200, body = String), (status = 503, body = String))
)]
async fn healthz(
    State(control): State<ControlHandle>,
    Extension(monitoring): Extension<Arc<Monitoring>>,
) -> impl IntoResponse {
    let probed_at = Instant::now();
    while let Some(Unanswered { reactor, waited }) = monitoring.diagnostics.probe(probed_at) {
        let is_ready = control.phase() == Phase::Ready;
        if waited >= if is_ready { PROBE_TIMEOUT } else { PROBE_TIMEOUT_NOT_READY } {
            let cause = format!(
                "the data path hangs: reactor {reactor} has not answered for {} s\n",
                waited.as_secs()
            );
            return (StatusCode::SERVICE_UNAVAILABLE, cause);
        }
        if !is_ready {
            break;
        }
        // Back off in proportion to the wait. A healthy reactor answers during the first sleep.
        tokio::time::sleep((waited / 8).max(Duration::from_millis(1))).await;
    }
    (StatusCode::OK, "ok\n".to_owned())
}

#[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct ReadyParams {
    /// Whether the node must also reach a quorum within 1.5 s. Clients choose a node by this.
    #[serde(default)]
    quorum: bool,
}

/// Readiness check: 503 while the node is starting or draining
#[utoipa::path(
    get, path = "/readyz", tag = "status", params(ReadyParams),
    responses((status = 200, body = String), (status = 503, body = String))
)]
async fn readyz(
    State(control): State<ControlHandle>,
    ApiQuery(params): ApiQuery<ReadyParams>,
) -> impl IntoResponse {
    let phase = control.phase();
    if phase == Phase::Ready
        && params.quorum
        && !matches!(tokio::time::timeout(QUORUM_TIMEOUT, control.read_barrier()).await, Ok(Ok(())))
    {
        return (StatusCode::SERVICE_UNAVAILABLE, "no quorum\n".to_owned());
    }
    let code = if phase == Phase::Ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, format!("{}\n", phase.as_str()))
}

/// Get metrics in OpenMetrics text format; volume I/O counters are omitted if the data path hangs
#[utoipa::path(get, path = "/metrics", tag = "status", responses((status = 200, body = String)))]
async fn metrics(
    Extension(mirror): Extension<MirrorHandle>,
    State(control): State<ControlHandle>,
    Extension(monitoring): Extension<Arc<Monitoring>>,
) -> impl IntoResponse {
    let barrier = tokio::time::timeout(METRICS_TIMEOUT, control.read_barrier());
    let (live, barrier, ()) =
        tokio::join!(monitoring.live(&control), barrier, monitoring.refresh_status(&mirror, &control));
    let last_known = Some(control.space_history().at(&control.state(), now_ms()));
    let live = live.map(|live| Live { last_known, ..live });
    let has_quorum = matches!(barrier, Ok(Ok(())));
    control.metrics().set_status(has_quorum, monitoring.status.lock().expect("no panic while held").as_ref());
    (
        [(header::CONTENT_TYPE, CONTENT_TYPE)],
        mirror.metrics().await + &monitoring.diagnostics.metrics(&control.state(), live.as_ref()),
    )
}
