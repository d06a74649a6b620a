//! The single mapping from volume errors to NVMe status codes.

use ashlar_env::volume::VolumeError;

use crate::view::AnaState;
use crate::wire::{Cqe, Status};

/// Returns the status for a failed operation.
#[must_use]
pub fn status(error: &VolumeError) -> Status {
    match error {
        VolumeError::OutOfRange => Status::LBA_OUT_OF_RANGE,
        VolumeError::ReadOnly => Status::WRITE_PROTECTED,
        VolumeError::NoSpace => Status::CAPACITY_EXCEEDED,
        VolumeError::Miscompare { .. } => Status::COMPARE_FAILURE,
        VolumeError::ReservationConflict => Status::RESERVATION_CONFLICT,
        VolumeError::Invalid | VolumeError::TooManyRegistrants => Status::INVALID_FIELD,
        VolumeError::Unsupported => Status::INVALID_OPCODE,
        VolumeError::Aborted => Status::ABORTED_PREEMPT,
        // The host would pass a generic error on a seemingly healthy path up to its file system.
        VolumeError::NotServed => Status::ANA_INACCESSIBLE,
        VolumeError::ReadFault => Status::UNRECOVERED_READ,
        VolumeError::WriteFault => Status::WRITE_FAULT,
    }
}

/// Builds a CQE without command-specific results. The transport fills in the CID.
#[must_use]
pub fn completion(status: Status) -> Cqe {
    Cqe::new(0, status, 0, 0)
}

/// Checks that a namespace in ANA state `state` accepts I/O on this path.
///
/// # Errors
/// A path-related status, which makes the host use another path.
pub fn check_path(state: AnaState) -> Result<(), Status> {
    match state {
        AnaState::Optimized | AnaState::NonOptimized => Ok(()),
        AnaState::Inaccessible => Err(Status::ANA_INACCESSIBLE),
        AnaState::PersistentLoss => Err(Status::ANA_PERSISTENT_LOSS),
        AnaState::Change => Err(Status::ANA_TRANSITION),
    }
}
