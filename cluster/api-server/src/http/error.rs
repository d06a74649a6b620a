//! Conversion of errors to HTTP responses.

use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};

use ashlar_api::ErrorBody;
use ashlar_control::service::CommittedSteps;
use ashlar_state::ApiError;

/// An error response.
#[derive(Debug, Clone)]
pub struct HttpError {
    status: StatusCode,
    error: ApiError,
}

impl HttpError {
    /// Creates an error with an explicit status, for cases where the status of its kind is too coarse.
    pub fn with_status(status: StatusCode, error: ApiError) -> Self {
        HttpError { status, error }
    }
}

impl From<ApiError> for HttpError {
    fn from(error: ApiError) -> Self {
        let status = StatusCode::from_u16(error.kind.http_status()).expect("every kind has a valid status");
        HttpError { status, error }
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        // RFC 9110, section 15.5.2.
        let challenge =
            (self.status == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        let retry = (self.status == StatusCode::SERVICE_UNAVAILABLE).then_some([(header::RETRY_AFTER, "1")]);
        (self.status, challenge, retry, Extension(self.clone()), Json(ErrorBody { error: self.error }))
            .into_response()
    }
}

/// Records the changes that a handler commits through its `Caller`, and names those changes in the handler's error.
pub async fn report_partial_effects(mut request: Request, next: Next) -> Response {
    let steps = CommittedSteps::default();
    request.extensions_mut().insert(steps.clone());
    let mut response = next.run(request).await;
    let Some(HttpError { status, error }) = response.extensions_mut().remove::<HttpError>() else {
        return response;
    };
    let effect = error.effect;
    let error = steps.amend(error);
    if error.effect == effect { response } else { HttpError { status, error }.into_response() }
}
