//! Error classification: the effect of a failed command on the disk and on the caller.

use ashlar_env::disk::DiskError;

use super::types::{EndReason, IoError};
use crate::operation::Operation;
use crate::status::{Status, StatusClass};

/// The consequence of a failed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Disposition {
    /// The disk remains usable and the caller gets this error. On [`DiskError::Unsupported`] the caller uses
    /// a fallback or skips the operation.
    Rejected(DiskError),
    /// The command failed, but the disk remains usable.
    Failed,
    /// The disk's contents are unknown, so it must accept no further writes.
    Latched,
}

impl Operation {
    /// Returns true if a retry may succeed after `status`.
    ///
    /// A flush that failed with an internal error is never retried. It may have lost the data it was writing
    /// back, and a retry would then succeed without that data.
    #[must_use]
    pub fn may_retry(self, status: Status) -> bool {
        status.may_retry() && (self != Self::Flush || status.class() != StatusClass::Internal)
    }
}

impl IoError {
    /// Returns the consequence of `operation` failing with this error.
    #[must_use]
    pub fn disposition(&self, operation: Operation) -> Disposition {
        let class = match self {
            // A removed disk cannot be written, and it holds all flushed data when it is reopened.
            Self::Ended(EndReason::Gone) => return Disposition::Rejected(DiskError::Gone),
            Self::Status(status) => Some(status.class()),
            Self::Ended(_) | Self::TimedOut(_) => None,
        };
        match class {
            Some(StatusClass::NoSpace) if operation.modifies() => {
                return Disposition::Rejected(DiskError::NoSpace);
            }
            Some(StatusClass::ReadOnly) if operation != Operation::Flush => {
                return Disposition::Rejected(DiskError::ReadOnly);
            }
            Some(StatusClass::Unsupported) if operation != Operation::Flush => {
                return Disposition::Rejected(DiskError::Unsupported);
            }
            _ => {}
        }
        let driver_ended = matches!(self, Self::Ended(_));
        match operation {
            // No caller relies on deallocated contents, and a failed Write Zeroes is redone as a data write.
            operation if operation.is_optional() && !driver_ended => {
                Disposition::Rejected(DiskError::Unsupported)
            }
            Operation::Write { .. } | Operation::WriteZeroes { .. } | Operation::Flush => {
                Disposition::Latched
            }
            Operation::Deallocate | Operation::Read | Operation::Compare | Operation::Verify => {
                Disposition::Failed
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZEROES: Operation = Operation::WriteZeroes { fua: true, deallocate: true };
    const WRITE: Operation = Operation::Write { fua: false };

    fn errors() -> Vec<IoError> {
        let every_status = (1..0x800).map(|bits| IoError::Status(Status::from_bits(bits)));
        every_status.chain([IoError::TimedOut(3)]).collect()
    }

    #[test]
    fn a_failed_optional_command_never_fails_the_disk() {
        for error in errors() {
            for operation in [Operation::Deallocate, ZEROES] {
                assert!(matches!(error.disposition(operation), Disposition::Rejected(_)), "{error}");
            }
        }
        let error = IoError::Status(Status::from_bits(0x4002));
        assert_eq!(error.disposition(ZEROES), Disposition::Rejected(DiskError::Unsupported));
        assert_eq!(error.disposition(Operation::Deallocate), Disposition::Rejected(DiskError::Unsupported));
    }

    #[test]
    fn a_flush_with_an_internal_error_is_not_retried() {
        let (internal, protected) = (Status::new(0, 0x06), Status::new(0, 0x20));
        assert!(WRITE.may_retry(internal) && !Operation::Flush.may_retry(internal));
        // Aborted, not ready or a path error: the flush never started.
        for status in [Status::new(0, 0x07), Status::new(0, 0x82), Status::new(3, 0x70)] {
            assert!(Operation::Flush.may_retry(status), "{status}");
        }
        for status in [internal, protected] {
            assert_eq!(
                IoError::Status(status).disposition(Operation::Flush),
                Disposition::Latched,
                "{status}"
            );
        }
        assert_eq!(IoError::Status(protected).disposition(WRITE), Disposition::Rejected(DiskError::ReadOnly));
    }

    #[test]
    fn a_failed_write_or_flush_latches_unless_the_disk_is_gone_or_full() {
        let fault = IoError::Status(Status::new(2, 0x80));
        for operation in [WRITE, Operation::Flush] {
            for error in [&fault, &IoError::TimedOut(3), &IoError::Ended(EndReason::LostCache)] {
                assert_eq!(error.disposition(operation), Disposition::Latched, "{error}");
            }
            assert_eq!(
                IoError::Ended(EndReason::Gone).disposition(operation),
                Disposition::Rejected(DiskError::Gone)
            );
        }
        assert_eq!(fault.disposition(Operation::Read), Disposition::Failed);
        let full = IoError::Status(Status::new(0, 0x81));
        assert_eq!(full.disposition(WRITE), Disposition::Rejected(DiskError::NoSpace));
        assert_eq!(IoError::Ended(EndReason::LostCache).disposition(ZEROES), Disposition::Latched);
    }
}
