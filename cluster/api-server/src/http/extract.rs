//! Request extractors that report malformed requests in the API's standard error format.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::rejection::{JsonRejection, PathRejection, QueryRejection};
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::{StatusCode, header, request::Parts};
use serde::de::DeserializeOwned;

use super::auth::{Actor, RequestBody, authorize_body};
use super::error::HttpError;
use super::security::tenant::Tenant;
use super::slots::{Sender, Slot};
use ashlar_control::service::ControlHandle;
use ashlar_state::{ApiError, ApiErrorKind, contains_nvme_key};

/// Maximum size of a request body, in bytes.
pub const BODY_BYTES_MAX: usize = 64 * 1024;
/// Timeout for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle whose actions the event log attributes to the request's token, and which is confined like that token.
/// Every handler of a change uses it.
#[derive(Debug)]
pub struct Caller(pub ControlHandle);

impl FromRequestParts<ControlHandle> for Caller {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, control: &ControlHandle) -> Result<Self, Self::Rejection> {
        let control = control.recording(parts.extensions.get().cloned().unwrap_or_default());
        let control = match parts.extensions.get::<Tenant>().and_then(Tenant::project) {
            Some(project) => control.confined_to(project.clone()),
            None => control,
        };
        Ok(Self(match parts.extensions.get::<Actor>() {
            Some(Actor(name)) => control.acting_as(name.clone()),
            None => control,
        }))
    }
}

/// A JSON request body.
#[derive(Debug)]
pub struct ApiJson<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + RequestBody> FromRequest<S> for ApiJson<T> {
    type Rejection = HttpError;

    async fn from_request(request: Request, _: &S) -> Result<Self, HttpError> {
        let what = format!("{} {}", request.method(), request.uri().path());
        let role = request.extensions().get().copied();
        let project = request.extensions().get::<Tenant>().and_then(Tenant::project).cloned();
        let bytes = read_json_body(request, &what).await?;
        let axum::Json(value) =
            axum::Json::from_bytes(&bytes).map_err(|error| malformed_body(&what, &error))?;
        authorize_body(role, project.as_ref(), &value, &what)?;
        Ok(ApiJson(value))
    }
}

/// Receives the body of the request `what`, within the limits on its size and time.
async fn read_json_body(request: Request, what: &str) -> Result<Bytes, HttpError> {
    let bad = |status, cause| Err(invalid_body(status, what, cause));
    // CSRF protection: a web page can send other content types to this port without a CORS preflight.
    if !is_json(request.headers()) {
        let cause = "the body must be sent with the header `content-type: application/json`";
        return bad(StatusCode::UNSUPPORTED_MEDIA_TYPE, cause.into());
    }
    let too_large = || format!("the body is larger than {BODY_BYTES_MAX} bytes");
    if content_length(request.headers()).is_some_and(|bytes| bytes > BODY_BYTES_MAX as u64) {
        return bad(StatusCode::PAYLOAD_TOO_LARGE, too_large());
    }
    // A client that withholds its body must be as evictable as an idle one.
    let slot = request.extensions().get::<Arc<Slot>>().cloned();
    let uri = request.uri().clone();
    if let Some(slot) = &slot {
        slot.await_client();
    }
    let refusal = async {
        match &slot {
            Some(slot) => slot.refusal(what).await,
            None => std::future::pending().await,
        }
    };
    let read = tokio::select! {
        biased;
        error = refusal => return Err(error),
        read = tokio::time::timeout(BODY_TIMEOUT, Bytes::from_request(request, &())) => read,
    };
    let bytes = match read {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(rejection)) => {
            let status = rejection.status();
            let cause = match status {
                StatusCode::PAYLOAD_TOO_LARGE => {
                    format!("the body is larger than {BODY_BYTES_MAX} bytes")
                }
                _ => format!("the body cannot be read: {}", rejection.body_text()),
            };
            return bad(status, cause);
        }
        Err(_) => {
            let cause = format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs());
            return bad(StatusCode::REQUEST_TIMEOUT, cause);
        }
    };
    if let Some(slot) = &slot {
        slot.begin_work(what, uri.path(), Sender::Authenticated)?;
    }
    Ok(bytes)
}

fn malformed_body(what: &str, error: &JsonRejection) -> HttpError {
    let prefix =
        if matches!(error, JsonRejection::JsonDataError(_)) { "" } else { "the body is not valid JSON: " };
    invalid_body(StatusCode::BAD_REQUEST, what, format!("{prefix}{}", cause(error)))
}

fn invalid_body(status: StatusCode, what: &str, cause: String) -> HttpError {
    let error = ApiError::new(ApiErrorKind::Invalid, what, cause);
    HttpError::with_status(status, error.hint("see /v1/openapi.json"))
}

/// Returns the innermost cause, which is the JSON parser's message.
fn cause(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    let mut message = innermost.to_string();
    // The parser quotes unexpected names and values, which may be secrets.
    // architecture: allows wording, because the errors of serde have nothing but their text
    if let Some((before, quoted)) = message.split_once("invalid type: string \"")
        && let Some((_, expected)) = quoted.rsplit_once("\", expected ")
    {
        message = format!("{before}invalid type: string, expected {expected}");
    }
    if contains_nvme_key(&message) { "the request has a key in the wrong place".into() } else { message }
}

/// Returns the `Content-Length` in bytes, if the client sent one.
fn content_length(headers: &axum::http::HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

fn is_json(headers: &axum::http::HeaderMap) -> bool {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    value.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json"))
}

/// Path parameters.
#[derive(Debug)]
pub struct ApiPath<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for ApiPath<T> {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, HttpError> {
        let what = format!("{} {}", parts.method, parts.uri.path());
        match Path::<T>::from_request_parts(parts, state).await {
            Ok(Path(value)) => Ok(ApiPath(value)),
            Err(
                e @ (PathRejection::FailedToDeserializePathParams(_) | PathRejection::MissingPathParams(_)),
            ) => Err(ApiError::new(ApiErrorKind::Invalid, what, e.body_text()).into()),
            Err(e) => Err(ApiError::new(ApiErrorKind::Failed, what, e.body_text()).into()),
        }
    }
}

/// Query parameters.
#[derive(Debug)]
pub struct ApiQuery<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for ApiQuery<T> {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, HttpError> {
        let what = format!("{} {}", parts.method, parts.uri.path());
        match Query::<T>::from_request_parts(parts, state).await {
            Ok(Query(value)) => Ok(ApiQuery(value)),
            Err(QueryRejection::FailedToDeserializeQueryString(e)) => {
                Err(ApiError::new(ApiErrorKind::Invalid, what, cause(&e)).into())
            }
            Err(e) => Err(ApiError::new(ApiErrorKind::Invalid, what, e.body_text()).into()),
        }
    }
}
