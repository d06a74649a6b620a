//! Conversion of errors to HTTP responses.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use ashlar_api::ErrorBody;
use ashlar_state::ApiError;

/// An error response.
#[derive(Debug)]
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
        (self.status, challenge, retry, Json(ErrorBody { error: self.error })).into_response()
    }
}
