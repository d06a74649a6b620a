//! Status, health check and Prometheus metrics endpoints.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use ashlar_control::api::{LoadView, Phase, StatusView};
use ashlar_control::metrics::CONTENT_TYPE;
use ashlar_control::service::{ControlHandle, Unanswered, load_view, status_view};

/// How long a reactor may leave a probe unanswered before the node counts as hung.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// That limit during startup and shutdown, when recovery or a checkpoint may occupy a reactor for long.
const PROBE_TIMEOUT_NOT_READY: Duration = Duration::from_secs(120);

pub fn routes() -> OpenApiRouter<ControlHandle> {
    OpenApiRouter::new()
        .routes(routes!(status))
        .routes(routes!(load))
        .routes(routes!(healthz))
        .routes(routes!(readyz))
        .routes(routes!(metrics))
}

/// Get the node's health summary
#[utoipa::path(get, path = "/v1/status", tag = "status", responses((status = 200, body = StatusView)))]
async fn status(State(control): State<ControlHandle>) -> Json<StatusView> {
    let state = control.state();
    let live = control.live(&state).await;
    Json(status_view(&state, &live, control.node().phase()))
}

/// Get cumulative load counters per reactor and volume
#[utoipa::path(get, path = "/v1/load", tag = "status", responses((status = 200, body = LoadView)))]
async fn load(State(control): State<ControlHandle>) -> Json<LoadView> {
    Json(load_of(&control).await)
}

async fn load_of(control: &ControlHandle) -> LoadView {
    let state = control.state();
    let live = control.live(&state).await;
    load_view(&state, &live)
}

/// Liveness check: 503 if a reactor has not answered for 2 s (120 s during startup and shutdown)
#[utoipa::path(
    get, path = "/healthz", tag = "status",
    responses((status = 200, body = String), (status = 503, body = String))
)]
async fn healthz(State(control): State<ControlHandle>) -> impl IntoResponse {
    let (node, probed_at) = (control.node(), Instant::now());
    while let Some(Unanswered { reactor, waited }) = node.probe(probed_at) {
        let is_ready = node.phase() == Phase::Ready;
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

/// Readiness check: 503 while the node is starting or draining
#[utoipa::path(
    get, path = "/readyz", tag = "status",
    responses((status = 200, body = String), (status = 503, body = String))
)]
async fn readyz(State(control): State<ControlHandle>) -> impl IntoResponse {
    let phase = control.node().phase();
    let code = if phase == Phase::Ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, format!("{}\n", phase.as_str()))
}

/// Get metrics in OpenMetrics text format; volume I/O counters are omitted if the data path hangs
#[utoipa::path(get, path = "/metrics", tag = "status", responses((status = 200, body = String)))]
async fn metrics(State(control): State<ControlHandle>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], control.render_metrics().await)
}
