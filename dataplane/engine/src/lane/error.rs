//! The error type of lane operations.

use ashlar_env::disk::DiskError;

use crate::chunks::StoreError;
use crate::log::{LogError, Objects};
use crate::segment::ReplicaError;

/// An error from a lane operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LaneError {
    /// The volume does not exist.
    #[error("no such volume")]
    NoVolume,
    /// The snapshot does not exist.
    #[error("no such snapshot")]
    NoSnapshot,
    /// A clone or a later snapshot prevents the operation.
    #[error("{0}")]
    InUse(String),
    /// A volume with this UUID already exists.
    #[error("a volume with this UUID already exists")]
    Exists,
    /// The range extends beyond the end of the volume.
    #[error("the range extends beyond the end of the volume")]
    OutOfRange,
    /// The stores are out of space.
    #[error("out of space; no stored data was lost. Delete or unmap data, or add a device")]
    Full,
    /// A space reservation was refused.
    #[error("cannot reserve {bytes} bytes {what}: only {bytes_max} are available")]
    ReservationRefused {
        /// The purpose of the reservation.
        what: &'static str,
        /// The requested size, in bytes.
        bytes: u64,
        /// The size that could be reserved now, in bytes.
        bytes_max: u64,
    },
    /// Stored data or metadata is corrupt.
    #[error("stored data is corrupt: {0}; no corrupt data was returned")]
    Corrupt(String),
    /// Data that the group needs is temporarily unreachable.
    #[error("{0}. The group needs its devices and the control state to be available")]
    Unavailable(String),
    /// Only a node or a device that does not respond may have the requested data intact. Other data remains usable.
    #[error("no replica of some of the group's data is reachable; nothing is known to be lost")]
    Unreachable,
    /// The lane was not opened, because the reachable replicas may lack acknowledged writes. A salvage accepts that.
    #[error("{0}")]
    Incomplete(String),
    /// A salvage has searched all devices of all replicas in vain.
    #[error("no replica has a checkpoint of the group")]
    Lost,
    /// The lane was not opened, because it lacks these of the objects that its coordinator requires.
    #[error(
        "its stored data lacks {} volume(s) and {} snapshot(s) that the control state lists; nothing was deleted",
        .0.volumes.len(),
        .0.snapshots.len()
    )]
    Lacks(Box<Objects>),
    /// The lane's key is unavailable, or is not the one that it was written with.
    #[error("{0}; no data was changed")]
    Key(String),
    /// A store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The log failed.
    #[error(transparent)]
    Log(LogError),
    /// The lane is closed.
    #[error("the group is closed")]
    Closed,
}

impl LaneError {
    /// Returns true if a newer writer has taken over the lane.
    #[must_use]
    pub const fn is_fenced(&self) -> bool {
        matches!(self, Self::Store(StoreError::Fenced { .. }) | Self::Log(LogError::Fenced { .. }))
    }

    /// Returns true if the request may succeed once the group has reopened, or its nodes and devices are back.
    #[must_use]
    pub const fn is_outage(&self) -> bool {
        match self {
            Self::Store(error) | Self::Log(LogError::Failed(ReplicaError { error, .. })) => matches!(
                error,
                StoreError::Disk(DiskError::Gone)
                    | StoreError::Fenced { .. }
                    | StoreError::NoDevice
                    | StoreError::NoSegmentNumber
            ),
            Self::Log(error) => matches!(
                error,
                LogError::Commit(_) | LogError::Fenced { .. } | LogError::Stopped | LogError::TooFewReplicas
            ),
            error => {
                matches!(error, Self::Closed | Self::Unavailable(_) | Self::Incomplete(_) | Self::Key(_))
            }
        }
    }

    /// Returns true if the error means that the requested data is missing or corrupt. Other data remains
    /// usable.
    #[must_use]
    pub const fn is_data_error(&self) -> bool {
        matches!(
            self,
            Self::Corrupt(_) | Self::Store(StoreError::NotFound | StoreError::Disk(DiskError::Medium(_)))
        )
    }
}

impl From<LogError> for LaneError {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Full => Self::Full,
            LogError::Stopped => Self::Closed,
            error => Self::Log(error),
        }
    }
}

impl From<ReplicaError> for LaneError {
    fn from(failed: ReplicaError) -> Self {
        if failed.error == StoreError::Full { Self::Full } else { Self::Store(failed.error) }
    }
}

/// Converts a lane error to the error that a disk's user sees.
pub(crate) fn disk_error(error: LaneError) -> DiskError {
    match error {
        LaneError::Full => DiskError::NoSpace,
        LaneError::OutOfRange => DiskError::OutOfRange,
        // A path error, which the host retries. A medium error would reach the application, although nothing is damaged.
        LaneError::NoVolume | LaneError::Unreachable => DiskError::Gone,
        error if error.is_outage() => DiskError::Gone,
        LaneError::Store(StoreError::Disk(error)) => error,
        LaneError::Log(LogError::Invalid) => DiskError::Unsupported,
        LaneError::Log(LogError::Failed(ReplicaError {
            error: StoreError::Disk(DiskError::NoSpace),
            ..
        })) => DiskError::NoSpace,
        LaneError::Log(error) => DiskError::Latched(error.to_string()),
        error => DiskError::Medium(error.to_string()),
    }
}
