//! Errors, classified by what a job does about them.

use std::io::ErrorKind;

use ashlar_state::{ApiError, ApiErrorKind, Reason};

/// The result of an operation on a repository.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation on a repository failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The store or the cluster is down, slow or full. A job retries.
    #[error("{0}")]
    Unavailable(String),
    /// An object is missing, truncated or altered.
    #[error("{0}")]
    Corrupt(String),
    /// A retry would fail in the same way.
    #[error("{1}")]
    Refused(ApiErrorKind, String),
}

impl Error {
    pub(crate) fn invalid(cause: impl Into<String>) -> Self {
        Self::Refused(ApiErrorKind::Invalid, cause.into())
    }

    pub(crate) fn corrupt(object: &object_store::path::Path, fault: &str) -> Self {
        Self::Corrupt(format!("object {object} {fault}"))
    }

    /// Classifies the `error` of a repository's directory. A missing permission is like a bucket that denies access.
    pub(crate) fn of_directory(error: &std::io::Error, cause: String) -> Self {
        match error.kind() {
            ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied => {
                Self::Refused(ApiErrorKind::Failed, cause)
            }
            _ => Self::Unavailable(cause),
        }
    }

    /// Converts the error to that of the API for `request`.
    pub fn into_api(self, request: impl Into<String>) -> ApiError {
        let (kind, hint) = match &self {
            Self::Unavailable(_) => {
                (ApiErrorKind::Unavailable, "check the URL, and that the store is up and has free space")
            }
            Self::Corrupt(_) => (ApiErrorKind::Failed, "`ashlar backup list` marks the affected backups"),
            Self::Refused(kind, _) => (*kind, ""),
        };
        ApiError::new(kind, request, self.to_string()).hint(hint)
    }
}

/// Returns `None` for a corrupt object. Other errors say nothing about the object, and remain errors.
pub(crate) fn if_intact<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::Corrupt(_)) => Ok(None),
        other => other.map(Some),
    }
}

/// Returns the error code in the reply of an S3 server, if it has the form of one.
fn code_of(error: &object_store::Error) -> Option<String> {
    // Shorter than a secret access key.
    const CODE_BYTES_MAX: usize = 39;
    let text = error.to_string();
    let (code, _) = text.split_once("<Code>")?.1.split_once('<')?;
    (code.len() <= CODE_BYTES_MAX && code.bytes().all(|byte| byte.is_ascii_alphabetic()))
        .then(|| code.to_owned())
}

/// Returns true if `error` says that an object does not exist. A missing bucket says nothing about the object.
pub(crate) fn is_missing_object(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. }) && code_of(error).as_deref() != Some("NoSuchBucket")
}

impl From<object_store::Error> for Error {
    fn from(error: object_store::Error) -> Self {
        use object_store::Error::{Generic, PermissionDenied, Unauthenticated};
        // The server's reply may quote the request's credentials.
        if matches!(error, PermissionDenied { .. } | Unauthenticated { .. }) {
            let code = code_of(&error);
            let advice = match code.as_deref() {
                Some("InvalidObjectState") => {
                    "an object is archived, so restore the repository to a readable storage class"
                }
                _ => "check the credentials, their permissions and the clock",
            };
            let code = code.map(|code| format!(" ({code})")).unwrap_or_default();
            return Self::Refused(ApiErrorKind::Failed, format!("the store denied access{code}: {advice}"));
        }
        // Only the innermost error has the cause, such as a refused connection.
        let mut cause: &(dyn std::error::Error + 'static) = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        if matches!(error, Generic { store: "LocalFileSystem", .. })
            && let Some(error) = cause.downcast_ref::<std::io::Error>()
        {
            return Self::of_directory(error, format!("a request to the store failed: {error}"));
        }
        let text = cause.to_string().replace(char::is_control, " ");
        let element = |tag: &str| text.split_once(tag)?.1.split('<').next();
        let cause = match element("<Code>") {
            Some(code) => format!("{code}: {}", element("<Message>").unwrap_or_default()),
            None => text.clone(),
        };
        Self::Unavailable(format!("a request to the store failed: {cause:.400}"))
    }
}

impl From<Reason> for Error {
    fn from(reason: Reason) -> Self {
        match reason.kind {
            ApiErrorKind::Unavailable => Self::Unavailable(reason.cause),
            kind => Self::Refused(kind, reason.cause),
        }
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        let cause = match error.kind {
            ApiErrorKind::Limit if !error.hint.is_empty() => format!("cannot {error}; {}", error.hint),
            _ => format!("cannot {error}"),
        };
        Reason::new(error.kind, cause).into()
    }
}
