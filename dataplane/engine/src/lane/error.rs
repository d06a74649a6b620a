//! Why a lane did not do what it was asked.

use ashlar_env::disk::DiskError;

use crate::chunks::StoreError;
use crate::log::LogError;
use crate::segment::ShardError;

/// Why a lane did not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LaneError {
    /// no such volume
    #[error("there is no such volume")]
    NoVolume,
    /// no such snapshot
    #[error("there is no such snapshot")]
    NoSnapshot,
    /// something hangs on it
    #[error("{0}")]
    InUse(String),
    /// it exists already
    #[error("a volume of this identity exists already")]
    Exists,
    /// the range reaches beyond the end
    #[error("the range reaches beyond the end of the volume")]
    OutOfRange,
    /// no space
    #[error("no space is left; nothing stored was lost. Delete or unmap data, or add a device")]
    Full,
    /// no space can be reserved
    #[error("{bytes} bytes cannot be reserved, so that {what}, only {bytes_max}; nothing was changed")]
    Unreserved {
        /// what for
        what: &'static str,
        /// how much, in bytes
        bytes: u64,
        /// how much could be now, in bytes
        bytes_max: u64,
    },
    /// stored data or metadata is not what was written
    #[error("stored data is damaged: {0}; nothing wrong was returned")]
    Damaged(String),
    /// data that the group needs is unreachable for now
    #[error("{0}; no data was lost. The group opens when its devices and the control state are available")]
    Absent(String),
    /// a store failed
    #[error(transparent)]
    Store(#[from] StoreError),
    /// the log failed
    #[error(transparent)]
    Log(LogError),
    /// the lane was closed
    #[error("the group is closed")]
    Closed,
}

impl LaneError {
    /// Whether it says of what was to be read that it is not there, or not what was written: all else can be used.
    pub(super) const fn is_of_data(&self) -> bool {
        matches!(
            self,
            Self::Damaged(_) | Self::Store(StoreError::NotFound | StoreError::Disk(DiskError::Medium(_)))
        )
    }
}

impl From<LogError> for LaneError {
    fn from(error: LogError) -> Self {
        if error == LogError::Full { Self::Full } else { Self::Log(error) }
    }
}

impl From<ShardError> for LaneError {
    fn from(failed: ShardError) -> Self {
        if failed.error == StoreError::Full { Self::Full } else { Self::Store(failed.error) }
    }
}
