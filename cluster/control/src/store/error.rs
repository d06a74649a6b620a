//! Errors of the store.

use std::io;
use std::path::{Path, PathBuf};

use ashlar_state::{ApiError, ApiErrorKind};

/// Error from opening the control state or persisting a change.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The file is corrupt or is not a control state.
    #[error("the control state in {} is corrupt: {cause}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Description of the corruption.
        cause: String,
    },
    /// A system call failed.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The failed operation, as a verb.
        operation: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another process has the control state open.
    #[error("the control state in {} is open in another process{holder}", path.display())]
    Locked {
        /// The file.
        path: PathBuf,
        /// Which process, as ` (process 123)`, if that is known.
        holder: String,
    },
    /// The file system or the quota is full.
    #[error("there is no space left for the control state in {}", path.display())]
    NoSpace {
        /// The file.
        path: PathBuf,
    },
    /// The file was written by a release with another format.
    #[error("the control state in {} was written by an incompatible release: {cause}", path.display())]
    Version {
        /// The file.
        path: PathBuf,
        /// The version found and the supported version.
        cause: String,
    },
}

impl StoreError {
    /// Classifies an I/O error of `operation` on `path`.
    pub(super) fn io(path: &Path, operation: &'static str, source: io::Error) -> Self {
        let path = path.to_owned();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
                StoreError::NoSpace { path }
            }
            // redb reports a file that is not a redb database with these kinds.
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                StoreError::Corrupt { path, cause: source.to_string() }
            }
            _ => StoreError::Io { path, operation, source },
        }
    }

    /// Classifies a redb error of `operation` on the database at `path`.
    pub(super) fn redb(path: &Path, operation: &'static str, error: impl Into<redb::Error>) -> Self {
        let owned = path.to_owned();
        match error.into() {
            redb::Error::Io(source) => StoreError::io(path, operation, source),
            redb::Error::DatabaseAlreadyOpen => StoreError::Locked { path: owned, holder: String::new() },
            redb::Error::UpgradeRequired(version) => StoreError::Version {
                path: owned,
                cause: format!("it has redb file format version {version}"),
            },
            redb::Error::PreviousIo => {
                StoreError::Io { path: owned, operation, source: io::Error::other("an earlier write failed") }
            }
            other => StoreError::Corrupt { path: owned, cause: other.to_string() },
        }
    }

    /// Converts the error to an API error for the request `what`. `opening` is true during node startup.
    pub fn to_api_error(&self, what: impl Into<String>, opening: bool) -> ApiError {
        let kind = match self {
            StoreError::NoSpace { .. } => ApiErrorKind::NoSpace,
            StoreError::Locked { .. } => ApiErrorKind::InUse,
            StoreError::Corrupt { .. } | StoreError::Io { .. } | StoreError::Version { .. } => {
                ApiErrorKind::Failed
            }
        };
        let impact = if opening {
            "the file was not modified"
        } else {
            "the change was not applied; all earlier changes are intact"
        };
        let hint = match self {
            StoreError::NoSpace { .. } => "free some space, then retry",
            StoreError::Locked { .. } => {
                "stop the other node, or start this one with another --data directory"
            }
            StoreError::Corrupt { .. } => {
                "restore the file from a backup. Newer volumes and snapshots remain on the devices, and `ashlar \
                 status` then shows how to proceed. Keep this file and do not format the devices, because their \
                 volumes cannot be served without a control state. Pass-through volumes' disks are unaffected"
            }
            StoreError::Version { .. } => {
                "start the release that wrote it, or a later one; the volumes on the devices depend on this file"
            }
            StoreError::Io { .. } => "check the disk and the permissions, then try again",
        };
        ApiError::new(kind, what, self.to_string()).impact(impact).hint(hint)
    }
}
