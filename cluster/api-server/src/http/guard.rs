//! Middleware for all requests: `Host` header validation, the read barrier, timeout and metrics.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::error::HttpError;
use super::keyring::Keyring;
use super::slots::{Sender, Slot};
use ashlar_api::timeout::server_timeout;
use ashlar_control::service::ControlHandle;
use ashlar_state::{ApiError, ApiErrorKind};

/// The paths under `/v1` that are answered without a quorum, so that an operator can diagnose its loss.
const LOCAL_PATHS: &[&str] =
    &["/v1/status", "/v1/events", "/v1/whoami", "/v1/load", "/v1/load/history", "/v1/openapi.json"];

/// State of the middleware.
#[derive(Clone)]
pub struct Guard {
    pub control: ControlHandle,
    pub keyring: Arc<Keyring>,
    /// Host names accepted in addition to IP addresses and `localhost`.
    pub names: Arc<[String]>,
}

/// Validates one request, enforces its timeout and records it in the metrics.
pub async fn guard(
    State(Guard { control, keyring, names }): State<Guard>,
    request: Request,
    next: Next,
) -> Response {
    let method = label(request.method());
    let what = format!("{method} {}", request.uri().path());
    let slot = request.extensions().get::<Arc<Slot>>().cloned();
    let is_known = super::auth::is_known(&keyring, request.headers());
    let sender = if is_known { Sender::Authenticated } else { Sender::Anonymous };
    if let Some(slot) = &slot {
        slot.set_project(super::auth::project_of(&keyring, request.headers()));
    }
    let mut response = if let Some(host) =
        host_header(request.headers()).filter(|host| !is_allowed_host(host, &names))
    {
        let cause = format!("the request is addressed to {host:?}, which is not a known name of this node");
        let hint = "use the node's IP address, or add the name to `names` in [api] of the configuration and \
                    restart the node";
        let error = ApiError::new(ApiErrorKind::Invalid, what, cause).hint(hint);
        HttpError::with_status(StatusCode::MISDIRECTED_REQUEST, error).into_response()
    } else if let Some(Err(overloaded)) =
        slot.as_ref().map(|slot| slot.begin_work(&what, request.uri().path(), sender))
    {
        overloaded.into_response()
    } else {
        let timeout = server_timeout(request.uri().path());
        match tokio::time::timeout(timeout, run_current(&control, &what, request, next)).await {
            Ok(response) => response,
            Err(_) => {
                let cause = format!("the request timed out after {} s", timeout.as_secs());
                HttpError::from(
                    ApiError::new(ApiErrorKind::Unavailable, what, cause)
                        .outcome_unknown(
                            "the requested change may still be applied; earlier changes are intact",
                        )
                        .hint("check the current state before you retry"),
                )
                .into_response()
            }
        }
    };
    if let Some(slot) = slot {
        slot.await_client();
        // Clients that send back-to-back requests are never idle and would hold their slots indefinitely.
        if slot.is_contended() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
    }
    control.metrics().count_request(method, response.status().as_u16());
    response
}

/// Runs a request once the local state has every change that any node has acknowledged. Handlers can therefore
/// read that state directly.
async fn run_current(control: &ControlHandle, what: &str, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let needs_barrier = path.starts_with("/v1/") && !LOCAL_PATHS.contains(&path);
    if needs_barrier && let Err(reason) = control.read_barrier().await {
        return HttpError::from(reason.into_error(what)).into_response();
    }
    next.run(request).await
}

/// Returns the `Host` header without the port, or `None` if it is absent. HTTP/1.0 has no such header, but
/// browsers do not use that version.
fn host_header(headers: &HeaderMap) -> Option<&str> {
    let host = headers.get(header::HOST)?.to_str().unwrap_or_default();
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    };
    Some(name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name))
}

/// Returns true if `host` names this node. Defends against DNS rebinding: a web page can point its own name
/// at this node after loading, but its requests still carry that name.
fn is_allowed_host(host: &str, names: &[String]) -> bool {
    let matches = |name: &str| host.eq_ignore_ascii_case(name);
    host.parse::<IpAddr>().is_ok() || matches("localhost") || names.iter().any(|name| matches(name))
}

/// The method as a label, from a fixed set.
fn label(method: &Method) -> &'static str {
    match method.as_str() {
        "DELETE" => "DELETE",
        "GET" => "GET",
        "HEAD" => "HEAD",
        "PATCH" => "PATCH",
        "POST" => "POST",
        "PUT" => "PUT",
        _ => "OTHER",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_header_must_be_an_address_or_an_allowed_name() {
        let names = ["rack1".to_owned(), "Store.example.com".to_owned()];
        for (host, expected) in [
            ("127.0.0.1", true),
            ("127.0.0.1:7070", true),
            ("10.0.0.11:7070", true),
            ("localhost:7070", true),
            ("LocalHost", true),
            ("[::1]:7070", true),
            ("[fd00::11]", true),
            ("rack1:7070", true),
            ("store.example.com", true),
            ("evil.example", false),
            ("evil.example:7070", false),
            ("localhost.evil.example", false),
            ("rack1.evil.example:7070", false),
            ("example.com", false),
            ("", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, host.parse().unwrap());
            assert_eq!(is_allowed_host(host_header(&headers).unwrap(), &names), expected, "{host:?}");
        }
        assert_eq!(host_header(&HeaderMap::new()), None);
    }
}
