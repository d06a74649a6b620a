//! Local errors, in the form of the API's errors so that they have the same exit codes.

use std::io;

use ashlar_client::{ClientError, Reply};
use ashlar_state::{ApiError, ApiErrorKind};

use crate::Monitor;

/// Builds an error whose request is filled in by [`in_request`].
pub(crate) fn error(kind: ApiErrorKind, cause: impl Into<String>, hint: &str) -> ClientError {
    ApiError::new(kind, "", cause).hint(hint).into()
}

/// Converts the failure of a local `action`, such as "open the image".
pub(crate) fn io_error(action: &str, cause: impl Into<io::Error>) -> ClientError {
    let cause = cause.into();
    let kind = match cause.kind() {
        io::ErrorKind::NotFound => ApiErrorKind::NotFound,
        io::ErrorKind::AlreadyExists => ApiErrorKind::Exists,
        _ => ApiErrorKind::Failed,
    };
    ApiError::new(kind, action, cause.to_string()).into()
}

/// Presents the failure of a step as the failure of the user's `request`.
pub(crate) fn in_request(mut error: ClientError, request: String) -> ClientError {
    let step = std::mem::replace(&mut error.detail.request, request);
    if !step.is_empty() {
        error.detail.cause = format!("failed to {step}: {}", error.detail.cause);
    }
    error
}

/// Fails if the transfer has been cancelled.
pub(crate) fn check_cancelled(monitor: &dyn Monitor) -> Reply<()> {
    if monitor.is_cancelled() { Err(error(ApiErrorKind::Failed, "interrupted", "")) } else { Ok(()) }
}
