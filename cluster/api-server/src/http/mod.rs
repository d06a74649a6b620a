//! The HTTP server of a node: `/v1`, health checks, metrics and the web console.
//!
//! The port may be exposed to untrusted clients, so every resource that a client can hold is bounded:
//!
//! | Resource | Bound |
//! |---|---|
//! | connections | at most [`CONNECTIONS_MAX`]; a further one waits, and after 2 s evicts an idle one of the address with the most |
//! | requests in progress | 3/4 of the connections (1/8 without a token), then 503; status and health checks are exempt |
//! | requests in progress of one project | half of what the others leave, then 503 |
//! | a connection's first byte and TLS handshake | 5 s |
//! | a request's head | 16 KiB, 64 headers, 5 s |
//! | a request's body | [`BODY_BYTES_MAX`], 5 s |
//! | answering a request | 30 s |
//! | a client that does not read its reply | 15 s without progress |
//! | a connection | 10 min |
//!
//! Requests need a token, and HTTPS unless they arrive on loopback; `auth.rs` has the policy.
//!
//! Two further rules keep other web pages from using the API. Bodies must have the JSON content type, which browsers
//! do not send cross-origin without a CORS preflight. The node also accepts only its own names and addresses in
//! the `Host` header, which defeats DNS rebinding.

mod auth;
mod checks;
mod cluster;
mod console;
mod devices;
mod error;
mod extract;
mod groups;
mod guard;
mod healing;
mod health;
mod hosts;
mod keyring;
mod operations;
mod paging;
mod protection;
mod recovery;
mod security;
mod server;
mod shares;
mod slots;
mod snapshots;
mod targets;
mod tokens;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::DefaultBodyLimit;
use axum::http::{Method, StatusCode, Uri, header};
use axum::routing::get;
use axum::{Extension, Router};
use utoipa::OpenApi;
use utoipa::openapi::RefOr;
use utoipa_axum::router::OpenApiRouter;

use ashlar_control::service::{ControlHandle, Live, Scope};
use ashlar_state::{ApiError, ApiErrorKind, NameError, State};
use error::HttpError;

pub use ashlar_control::service::Unanswered;
pub use console::Assets;
pub use extract::BODY_BYTES_MAX;
pub use health::Diagnostics;
pub use keyring::Keyring;
pub use security::tls::CertificateOptions;
pub use server::{CONNECTIONS_MAX, Options, Shutdown, ShutdownTrigger, bind, serve, shutdown};

/// Timeout for a report if the control task hangs. Longer than that task's own timeout for the data plane.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Ashlar",
        description = "The control API of an Ashlar node. Sizes are in bytes, and times in milliseconds since 1970 UTC. \
                       Every error response under /v1 has a JSON body with the failed request, its cause, its \
                       impact on the data, and a hint on how to proceed.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    tags(
        (name = "status", description = "Health, load and metrics of the node"),
        (name = "cluster", description = "Nodes, plans, join tokens and backups of the control state"),
        (name = "volumes", description = "Virtual disks"),
        (name = "groups", description = "Volume groups: the unit of snapshots and storage policy"),
        (name = "snapshots", description = "Crash-consistent snapshots of volume groups, and clones"),
        (name = "backup", description = "Backups of volume groups: repositories, schedules and jobs"),
        (name = "mirror", description = "Paired clusters, and asynchronous mirroring between them"),
        (name = "devices", description = "Disks that store log-structured volumes"),
        (name = "operations", description = "Long-running work, such as drains, rebuilds, checks and backups"),
        (name = "targets", description = "NVMe subsystems and iSCSI targets that export volumes"),
        (name = "hosts", description = "Initiators and their credentials"),
        (name = "shares", description = "Volumes whose file system several machines mount at once"),
        (name = "projects", description = "Tenants: name prefixes with quotas, to which tokens can be confined"),
        (name = "tokens", description = "API tokens and their roles")
    )
)]
struct Document;

/// Returns all routes with their OpenAPI document.
fn routes() -> OpenApiRouter<ControlHandle> {
    let mut routes = OpenApiRouter::with_openapi(Document::openapi())
        .merge(health::routes())
        .merge(cluster::routes())
        .merge(recovery::routes())
        .merge(healing::routes())
        .merge(volumes::routes())
        .merge(groups::routes())
        .merge(snapshots::routes())
        .merge(protection::safeguards::routes())
        .merge(protection::schedules::routes())
        .merge(protection::temporaries::routes())
        .merge(protection::events::routes())
        .merge(protection::backup::routes())
        .merge(protection::mirror::routes::routes())
        .merge(devices::routes())
        .merge(operations::routes())
        .merge(checks::routes())
        .merge(targets::routes())
        .merge(hosts::routes())
        .merge(shares::routes())
        .merge(security::nvme::routes())
        .merge(security::master_keys::routes())
        .merge(security::projects::routes())
        .merge(security::rotation::routes())
        .merge(tokens::routes());
    auth::describe(routes.get_openapi_mut());
    describe_responses(routes.get_openapi_mut());
    routes
}

/// Gives each response without a description the reason phrase of its status. OpenAPI 3.1 requires one.
fn describe_responses(document: &mut utoipa::openapi::OpenApi) {
    let items = document.paths.paths.values_mut();
    let operations = items
        .flat_map(|item| [&mut item.get, &mut item.put, &mut item.post, &mut item.delete, &mut item.patch]);
    for (status, response) in operations.flatten().flat_map(|operation| &mut operation.responses.responses) {
        if let RefOr::T(response) = response
            && response.description.is_empty()
        {
            let reason = status.parse::<StatusCode>().ok().and_then(|status| status.canonical_reason());
            response.description = reason.unwrap_or(status).to_owned();
        }
    }
}

/// Returns the OpenAPI 3.1 document served at `/v1/openapi.json`.
pub fn openapi_json() -> String {
    let (_, document) = routes().split_for_parts();
    document.to_pretty_json().expect("the document has string keys and no fallible values")
}

fn router(
    control: ControlHandle,
    diagnostics: Arc<dyn Diagnostics>,
    keyring: Arc<Keyring>,
    names: Arc<[String]>,
    assets: Assets,
) -> Router {
    let (router, document) = routes().split_for_parts();
    let document: Arc<str> =
        document.to_json().expect("the document has string keys and no fallible values").into();
    let document = move || {
        let document = document.clone();
        async move { ([(header::CONTENT_TYPE, "application/json")], document.to_string()) }
    };
    let guard = guard::Guard { control: control.clone(), keyring: Arc::clone(&keyring), names };
    router
        .route("/v1/openapi.json", get(document))
        .merge(console::routes(assets))
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method)
        .layer(axum::middleware::from_fn(error::report_partial_effects))
        .layer(axum::middleware::from_fn_with_state(control.clone(), security::tenant::confine))
        .layer(axum::middleware::from_fn_with_state(Arc::clone(&keyring), auth::authorize))
        .layer(axum::middleware::from_fn_with_state(guard, guard::guard))
        .layer(axum::middleware::map_response(console::add_security_headers))
        .layer(axum::middleware::map_response_with_state(control.clone(), security::api_issuer::announce))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(Extension(health::Monitoring::new(diagnostics)))
        .layer(Extension(keyring))
        .with_state(control)
}

async fn no_such_path(method: Method, uri: Uri) -> HttpError {
    ApiError::new(ApiErrorKind::NotFound, format!("{method} {}", uri.path()), "there is no such path")
        .hint("see /v1/openapi.json")
        .into()
}

async fn no_such_method(method: Method, uri: Uri) -> HttpError {
    let cause = "the path does not support this method";
    let error = ApiError::new(ApiErrorKind::Invalid, format!("{method} {}", uri.path()), cause);
    HttpError::with_status(StatusCode::METHOD_NOT_ALLOWED, error.hint("see /v1/openapi.json"))
}

/// Returns the data plane's report, in which a node that hangs or is unreachable counts as unknown, together with
/// the last known space figures.
async fn report(control: &ControlHandle, state: &Arc<State>, scope: Scope) -> Live {
    let is_full = matches!(scope, Scope::All | Scope::Summary);
    let mut live =
        tokio::time::timeout(REPORT_TIMEOUT, control.live(state, scope)).await.unwrap_or_else(|_| {
            Live::all_unknown(
                state,
                &format!("the control task did not answer within {} s", REPORT_TIMEOUT.as_secs()),
            )
        });
    let history = control.space_history();
    let now_ms = healing::now_ms();
    if is_full {
        history.record(state, &live.storage, now_ms);
    }
    live.last_known = Some(history.at(state, now_ms));
    live
}

/// Returns the parsed name, or converts its parse error to an error for the request `what`.
fn parse<T>(name: Result<T, NameError>, what: &str) -> Result<T, ApiError> {
    name.map_err(|e| ApiError::new(ApiErrorKind::Invalid, what, e.to_string()))
}

/// Parses an optional name, with errors as in [`parse`].
fn optional<T>(
    text: Option<&str>,
    parser: impl Fn(&str) -> Result<T, NameError>,
    what: &str,
) -> Result<Option<T>, ApiError> {
    text.map(|text| parse(parser(text), what)).transpose()
}
