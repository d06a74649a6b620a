//! Errors with the gRPC codes of the specification.

use ashlar_attach::{ErrorKind, VolumeGuard, VolumeLocks};
use tonic::{Code, Status};

pub type Result<T> = std::result::Result<T, Error>;

/// A status into which `?` converts the errors of the cluster and the host.
#[derive(Debug)]
pub struct Error(pub Status);

impl Error {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self(Status::new(code, message))
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidArgument, message)
    }

    pub fn missing(field: &str) -> Self {
        Self::invalid(format!("the request has no {field}"))
    }

    pub fn not_found(kind: &str, id: &str) -> Self {
        Self::new(Code::NotFound, format!("there is no {kind} with the ID `{id:.256}`"))
    }
}

impl From<ashlar_attach::Error> for Error {
    fn from(error: ashlar_attach::Error) -> Self {
        let code = match error.kind() {
            ErrorKind::Invalid => Code::InvalidArgument,
            ErrorKind::OutOfRange => Code::OutOfRange,
            ErrorKind::NotFound => Code::NotFound,
            ErrorKind::Exists => Code::AlreadyExists,
            ErrorKind::InUse | ErrorKind::Conflict => Code::FailedPrecondition,
            ErrorKind::Exhausted => Code::ResourceExhausted,
            ErrorKind::Denied => Code::PermissionDenied,
            ErrorKind::Unavailable => Code::Unavailable,
            ErrorKind::Failed => Code::Internal,
        };
        Self::new(code, error.to_string())
    }
}

/// Treats an error of `kind` as success.
pub fn tolerate<T>(kind: ErrorKind, result: ashlar_attach::Result<T>) -> Result<()> {
    match result {
        Err(error) if error.kind() != kind => Err(error.into()),
        _ => Ok(()),
    }
}

/// Locks `subject`, or fails with `ABORTED` if another call for it is in flight.
pub fn lock(locks: &VolumeLocks, subject: impl std::fmt::Display) -> Result<VolumeGuard<'_>> {
    let pending =
        || Error::new(Code::Aborted, format!("an operation on {subject} is in flight; retry later"));
    locks.try_lock(&subject.to_string()).ok_or_else(pending)
}
