//! Errors, classified so that a driver can map them to the codes of its specification.

use std::fmt;

use ashlar_client::ClientError;
use ashlar_state::{ApiError, ApiErrorKind};

/// The result of a call to the cluster or the host.
pub type Result<T> = std::result::Result<T, Error>;

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// A name or an option is invalid.
    Invalid,
    /// The size is too small or too large.
    OutOfRange,
    /// The volume, snapshot or mount does not exist.
    NotFound,
    /// The object exists with other parameters.
    Exists,
    /// Another host, target, mount or snapshot uses the volume.
    InUse,
    /// A precondition does not hold; for example, the volume contains unexpected data.
    Conflict,
    /// The cluster is full, or has reached a limit.
    Exhausted,
    /// The API token is invalid, or its role is insufficient.
    Denied,
    /// The cluster does not answer. The call may have had a partial effect, and should be repeated.
    Unavailable,
    /// Any other failure.
    Failed,
}

/// A failed call: the request, the cause, the impact and the suggested action.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    source: ClientError,
}

impl Error {
    /// Creates an error that reads "cannot `request`: `cause`".
    pub fn new(kind: ErrorKind, request: impl fmt::Display, cause: impl fmt::Display) -> Self {
        let api_kind = match kind {
            ErrorKind::Invalid | ErrorKind::OutOfRange => ApiErrorKind::Invalid,
            ErrorKind::NotFound => ApiErrorKind::NotFound,
            ErrorKind::Exists => ApiErrorKind::Exists,
            ErrorKind::InUse => ApiErrorKind::InUse,
            ErrorKind::Conflict => ApiErrorKind::Conflict,
            ErrorKind::Exhausted => ApiErrorKind::Limit,
            ErrorKind::Denied => ApiErrorKind::Forbidden,
            ErrorKind::Unavailable => ApiErrorKind::Unavailable,
            ErrorKind::Failed => ApiErrorKind::Failed,
        };
        Self {
            kind,
            source: ApiError::new(api_kind, request.to_string(), cause.to_string())
                .outcome_unknown("")
                .into(),
        }
    }

    /// Creates an error for a failed operation on a file, such as `read`.
    pub fn io(verb: &str, path: &std::path::Path, cause: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Failed, format_args!("{verb} {}", path.display()), cause)
    }

    /// Sets the suggested action.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.source.detail.hint = hint.into();
        self
    }

    /// Sets the description of the data that was preserved.
    #[must_use]
    pub fn impact(mut self, impact: impl Into<String>) -> Self {
        self.source.detail.impact = impact.into();
        self
    }

    /// Returns the category.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl From<ClientError> for Error {
    fn from(mut source: ClientError) -> Self {
        // A call has several steps, in the cluster and on the host. The refusal of one says nothing about the others.
        if source.detail.is_refusal() {
            *source.detail = source.detail.outcome_unknown("");
        }
        let kind = match source.detail.kind {
            ApiErrorKind::Conflict => ErrorKind::Conflict,
            ApiErrorKind::Exists => ErrorKind::Exists,
            ApiErrorKind::Failed => ErrorKind::Failed,
            ApiErrorKind::Forbidden | ApiErrorKind::Unauthenticated => ErrorKind::Denied,
            ApiErrorKind::InUse => ErrorKind::InUse,
            ApiErrorKind::Invalid => ErrorKind::Invalid,
            ApiErrorKind::Limit | ApiErrorKind::NoSpace => ErrorKind::Exhausted,
            ApiErrorKind::NotFound => ErrorKind::NotFound,
            ApiErrorKind::Unavailable => ErrorKind::Unavailable,
        };
        Self { kind, source }
    }
}

impl From<Error> for ClientError {
    fn from(error: Error) -> Self {
        error.source
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ApiError { request, cause, impact, hint, .. } = &*self.source.detail;
        write!(f, "cannot {request}: {cause}")?;
        [impact, hint].iter().filter(|text| !text.is_empty()).try_for_each(|text| write!(f, "; {text}"))
    }
}

impl std::error::Error for Error {}

/// Turns an error of `kind` into `None`.
pub(crate) fn unless<T>(
    kind: ErrorKind,
    result: std::result::Result<T, impl Into<Error>>,
) -> Result<Option<T>> {
    match result.map_err(Into::into) {
        Err(error) if error.kind == kind => Ok(None),
        result => result.map(Some),
    }
}
