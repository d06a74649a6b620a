//! Serves the files of the web console. They are public, and contain nothing about the cluster.

use axum::Router;
use axum::http::{HeaderValue, Method, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use ashlar_control::service::ControlHandle;

/// The relative path and the contents of each file of the console.
pub type Assets = &'static [(&'static str, &'static str)];

/// Permits only this node's own files and API. Without a Trusted Types policy, browsers also refuse to parse
/// any string as markup.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

pub fn routes(assets: Assets) -> Router<ControlHandle> {
    let serve = move |method: Method, uri: Uri| async move {
        let path = uri.path().strip_prefix("/console/").unwrap_or("index.html");
        match assets.iter().find(|(name, _)| *name == path) {
            Some((name, text)) => ([(header::CONTENT_TYPE, content_type(name))], *text).into_response(),
            None => super::no_such_path(method, uri).await.into_response(),
        }
    };
    Router::new().route("/", get(serve)).route("/console/{*file}", get(serve))
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}

/// Restricts what a browser may do with a response. Applies to the API too, whose errors quote requests.
pub async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in [
        ("cache-control", "no-store"),
        ("content-security-policy", CONTENT_SECURITY_POLICY),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("referrer-policy", "no-referrer"),
        ("x-content-type-options", "nosniff"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
