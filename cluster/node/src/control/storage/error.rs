//! Translation of the engine's errors into API errors.

use ashlar_config::Bytes;
use ashlar_engine::chunks::StoreError;
use ashlar_engine::lane::LaneError;
use ashlar_engine::log::LogError;
use ashlar_engine::segment::ReplicaError;
use ashlar_env::disk::DiskError;
use ashlar_state::{ApiErrorKind, ErrorCode, Reason};

use crate::data::Stopped;

const MIB: u64 = 1 << 20;

/// Translates a lane's error.
pub(super) fn reason(error: LaneError) -> Reason {
    let kind = match &error {
        LaneError::Store(StoreError::NoDevice) => {
            return Reason::new(ErrorCode::NotEnoughDevices, "there are fewer usable devices than replicas")
                .hint(
                    "check `ashlar device list`, or add a device with `ashlar device add PATH --node NODE`",
                );
        }
        LaneError::ReservationRefused { what, bytes, bytes_max } => {
            let needed = Bytes::new(*bytes).rounded();
            let available = Bytes::new(*bytes_max).rounded();
            let cause = format!(
                "{needed} must be reserved {what}, but only {available} is available outside the compaction \
                 reserve"
            );
            return Reason::new(ApiErrorKind::NoSpace, cause)
                .hint("delete or unmap data, or add a device with `ashlar device add PATH --node NODE`");
        }
        error if error.is_outage() => {
            return Reason::new(ApiErrorKind::Unavailable, error.to_string())
                .hint("see `ashlar status`, then retry");
        }
        error if is_disk_error(error) => return Reason::new(ErrorCode::DiskIoError, error.to_string()),
        LaneError::NoVolume | LaneError::NoSnapshot => ApiErrorKind::NotFound,
        LaneError::InUse(_) => ApiErrorKind::InUse,
        LaneError::Exists => ApiErrorKind::Exists,
        LaneError::Full => ApiErrorKind::NoSpace,
        LaneError::OutOfRange => ApiErrorKind::Invalid,
        _ => ApiErrorKind::Failed,
    };
    Reason::new(kind, error.to_string())
}

/// Describes a lane's error for the status, without the advice that the error has for a failed command.
pub(super) fn detail(error: &LaneError) -> String {
    match error {
        LaneError::Full => "its devices are out of space".to_owned(),
        LaneError::Unavailable(what) | LaneError::Corrupt(what) => what.clone(),
        error => error.to_string(),
    }
}

/// Returns true if a disk has reported an I/O error, or has timed out.
pub(super) fn is_disk_error(error: &LaneError) -> bool {
    let (LaneError::Store(error) | LaneError::Log(LogError::Failed(ReplicaError { error, .. }))) = error
    else {
        return false;
    };
    matches!(error, StoreError::Disk(DiskError::Medium(_) | DiskError::Latched(_)))
}

/// Translates the error of growing a volume from `old_size_bytes`, and suggests a size that fits.
pub(super) fn growth_reason(error: LaneError, lane_count: usize, old_size_bytes: u64) -> Reason {
    match error {
        // In a striped group, a lane knows only the limit of its own part.
        LaneError::ReservationRefused { bytes_max, .. } if lane_count == 1 && bytes_max >= MIB => {
            // Not rounded for display, so that the user can request exactly this size.
            let largest = Bytes::new((old_size_bytes + bytes_max) / MIB * MIB);
            let reason = reason(error);
            let hint = format!("request a size of at most {largest}; or {}", reason.hint);
            reason.hint(hint)
        }
        _ => reason(error),
    }
}

/// Returns the first error among the results of a group's lanes. A stopped reactor is not an error, because
/// the node is shutting down.
pub(super) fn first_error(results: Result<Vec<Result<(), LaneError>>, Stopped>) -> Option<LaneError> {
    results.ok()?.into_iter().find_map(Result::err)
}

/// Returns true if a lane failed because its coordinator could not write the control state.
pub(super) fn is_commit_failure(error: &LaneError) -> bool {
    match error {
        LaneError::Log(LogError::Commit(_)) => true,
        LaneError::Store(cause) => *cause == StoreError::NoSegmentNumber,
        LaneError::Log(LogError::Failed(failed)) => failed.error == StoreError::NoSegmentNumber,
        _ => false,
    }
}
