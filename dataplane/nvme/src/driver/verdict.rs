//! What a failed command means for the disk and for whoever asked.

use ashlar_env::disk::DiskError;

use super::types::{EndReason, IoError, Operation};
use crate::status::{Class, Status};

/// What a failed command means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The disk goes on; this is the answer. [`DiskError::Unsupported`]: it is to be done in another way, or left.
    Refused(DiskError),
    /// The disk goes on, and could not do this.
    Failed,
    /// What the disk holds is unknown: no more may be written to it.
    Latched,
}

impl Operation {
    /// Whether it may succeed when it is sent again after this status. A flush that the controller itself failed may have lost what it was to
    /// write back: the next one would succeed without that.
    #[must_use]
    pub fn may_retry(self, status: Status) -> bool {
        status.may_retry() && (self != Self::Flush || status.class() != Class::Internal)
    }
}

impl IoError {
    /// What it means that `operation` ended so.
    #[must_use]
    pub fn verdict(&self, operation: Operation) -> Verdict {
        let class = match self {
            // It cannot be written any more, and whoever opens it when it is back finds what had been flushed.
            Self::Ended(EndReason::Gone) => return Verdict::Refused(DiskError::Gone),
            Self::Status(status) => Some(status.class()),
            Self::Ended(_) | Self::TimedOut(_) => None,
        };
        match class {
            Some(Class::NoSpace) if operation.changes() => return Verdict::Refused(DiskError::NoSpace),
            Some(Class::ReadOnly) if operation != Operation::Flush => {
                return Verdict::Refused(DiskError::ReadOnly);
            }
            Some(Class::Unsupported) if operation != Operation::Flush => {
                return Verdict::Refused(DiskError::Unsupported);
            }
            _ => {}
        }
        let has_ended = matches!(self, Self::Ended(_));
        match operation {
            // Nobody relies on what a deallocated block reads as; and whatever Write Zeroes left, zeros are written over it as data.
            operation if operation.is_optional() && !has_ended => Verdict::Refused(DiskError::Unsupported),
            Operation::Write { .. } | Operation::WriteZeroes { .. } | Operation::Flush => Verdict::Latched,
            Operation::Deallocate | Operation::Read | Operation::Compare | Operation::Verify => {
                Verdict::Failed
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
                assert!(matches!(error.verdict(operation), Verdict::Refused(_)), "{error}");
            }
        }
        let refused = IoError::Status(Status::from_bits(0x4002));
        assert_eq!(refused.verdict(ZEROES), Verdict::Refused(DiskError::Unsupported));
        assert_eq!(refused.verdict(Operation::Deallocate), Verdict::Refused(DiskError::Unsupported));
    }

    #[test]
    fn a_flush_with_an_internal_error_is_not_retried() {
        let (internal, protected) = (Status::new(0, 0x06), Status::new(0, 0x20));
        assert!(WRITE.may_retry(internal) && !Operation::Flush.may_retry(internal));
        // Aborted, not ready, a path error: it was not begun.
        for status in [Status::new(0, 0x07), Status::new(0, 0x82), Status::new(3, 0x70)] {
            assert!(Operation::Flush.may_retry(status), "{status}");
        }
        for status in [internal, protected] {
            assert_eq!(IoError::Status(status).verdict(Operation::Flush), Verdict::Latched, "{status}");
        }
        assert_eq!(IoError::Status(protected).verdict(WRITE), Verdict::Refused(DiskError::ReadOnly));
    }

    #[test]
    fn a_failed_write_or_flush_latches_unless_the_disk_is_gone_or_full() {
        let fault = IoError::Status(Status::new(2, 0x80));
        for operation in [WRITE, Operation::Flush] {
            for error in [&fault, &IoError::TimedOut(3), &IoError::Ended(EndReason::LostCache)] {
                assert_eq!(error.verdict(operation), Verdict::Latched, "{error}");
            }
            assert_eq!(IoError::Ended(EndReason::Gone).verdict(operation), Verdict::Refused(DiskError::Gone));
        }
        assert_eq!(fault.verdict(Operation::Read), Verdict::Failed);
        let full = IoError::Status(Status::new(0, 0x81));
        assert_eq!(full.verdict(WRITE), Verdict::Refused(DiskError::NoSpace));
        assert_eq!(IoError::Ended(EndReason::LostCache).verdict(ZEROES), Verdict::Latched);
    }
}
