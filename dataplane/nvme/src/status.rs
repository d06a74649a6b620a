//! Completion status codes (Base 2.0, 3.3.3.2.1) and their classification.

use std::fmt;

/// The status field without the phase tag.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Status {
    bits: u16,
}

/// The category of a status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StatusClass {
    /// The command succeeded.
    Success,
    /// A media or data integrity error.
    Medium,
    /// No space is left.
    NoSpace,
    /// The namespace cannot be written.
    ReadOnly,
    /// The controller does not support the command.
    Unsupported,
    /// The range or another field is invalid.
    Invalid,
    /// A Compare found different data.
    Miscompare,
    /// The command was aborted, on request or because its queue was deleted.
    Aborted,
    /// A temporary failure. A later retry may succeed.
    Transient,
    /// An internal controller error.
    Internal,
}

/// Generic command status (SCT 0).
mod generic {
    pub(super) const INVALID_OPCODE: u8 = 0x01;
    pub(super) const INVALID_FIELD: u8 = 0x02;
    pub(super) const CID_CONFLICT: u8 = 0x03;
    pub(super) const TRANSFER_ERROR: u8 = 0x04;
    pub(super) const POWER_LOSS: u8 = 0x05;
    pub(super) const INTERNAL: u8 = 0x06;
    pub(super) const ABORTED: u8 = 0x07;
    pub(super) const SQ_DELETED: u8 = 0x08;
    pub(super) const WRITE_PROTECTED: u8 = 0x20;
    pub(super) const INTERRUPTED: u8 = 0x21;
    pub(super) const TRANSIENT: u8 = 0x22;
    pub(super) const CAPACITY: u8 = 0x81;
    pub(super) const NOT_READY: u8 = 0x82;
}

impl Status {
    /// Creates a status from its 15 bits: SC 7:0, SCT 10:8, CRD 12:11, M 13, DNR 14.
    #[must_use]
    pub const fn from_bits(bits: u16) -> Self {
        Self { bits: bits & 0x7FFF }
    }

    /// Creates a status from a status code type and a status code.
    #[must_use]
    pub const fn new(kind: u8, code: u8) -> Self {
        Self::from_bits(((kind as u16 & 7) << 8) | code as u16)
    }

    /// Returns the raw 15 bits.
    #[must_use]
    pub const fn bits(self) -> u16 {
        self.bits
    }

    /// Returns the status code type: 0 generic, 1 command specific, 2 media and data integrity, 3 path, 7
    /// vendor.
    #[must_use]
    pub const fn kind(self) -> u8 {
        (self.bits >> 8) as u8 & 7
    }

    /// Returns the status code.
    #[must_use]
    pub const fn code(self) -> u8 {
        self.bits as u8
    }

    /// Returns the index of the retry delay that applies (CRD): 1 to 3, or 0 for none.
    #[must_use]
    pub const fn retry_delay(self) -> u8 {
        (self.bits >> 11) as u8 & 3
    }

    /// Returns true if the controller expects a retry to fail too (DNR).
    #[must_use]
    pub const fn do_not_retry(self) -> bool {
        self.bits & (1 << 14) != 0
    }

    /// Returns true if the command succeeded.
    #[must_use]
    pub const fn is_success(self) -> bool {
        self.bits & 0x7FF == 0
    }

    /// Returns the category of this status.
    #[must_use]
    pub const fn class(self) -> StatusClass {
        match (self.kind(), self.code()) {
            (0, 0) => StatusClass::Success,
            (0, generic::INVALID_OPCODE) => StatusClass::Unsupported,
            (0, generic::ABORTED | generic::SQ_DELETED) => StatusClass::Aborted,
            (0, generic::POWER_LOSS | generic::INTERRUPTED | generic::TRANSIENT | generic::NOT_READY) => {
                StatusClass::Transient
            }
            (0, generic::WRITE_PROTECTED) | (1, 0x82) => StatusClass::ReadOnly,
            (0, generic::CAPACITY) => StatusClass::NoSpace,
            (0, generic::INTERNAL | generic::TRANSFER_ERROR) => StatusClass::Internal,
            (0 | 1, _) => StatusClass::Invalid,
            (2, 0x85) => StatusClass::Miscompare,
            (2, _) => StatusClass::Medium,
            (3, _) => StatusClass::Transient,
            _ => StatusClass::Internal,
        }
    }

    /// Returns true if a retry may succeed: the error class is temporary and DNR is clear.
    #[must_use]
    pub const fn may_retry(self) -> bool {
        let is_transient =
            matches!(self.class(), StatusClass::Transient | StatusClass::Aborted | StatusClass::Internal);
        is_transient && !self.do_not_retry()
    }

    /// Returns the specification's name for a common status, and the name of its type otherwise.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match (self.kind(), self.code()) {
            (0, 0) => "success",
            (0, generic::INVALID_OPCODE) => "invalid command opcode",
            (0, generic::INVALID_FIELD) => "invalid field in command",
            (0, generic::CID_CONFLICT) => "command ID conflict",
            (0, generic::TRANSFER_ERROR) => "data transfer error",
            (0, generic::POWER_LOSS) => "aborted due to power loss",
            (0, generic::INTERNAL) => "internal error",
            (0, generic::ABORTED) => "command abort requested",
            (0, generic::SQ_DELETED) => "aborted due to SQ deletion",
            (0, 0x0B) => "invalid namespace or format",
            (0, 0x0C) => "command sequence error",
            (0, 0x13) => "PRP offset invalid",
            (0, generic::WRITE_PROTECTED) => "namespace is write protected",
            (0, generic::INTERRUPTED) => "command interrupted",
            (0, generic::TRANSIENT) => "transient transport error",
            (0, 0x80) => "LBA out of range",
            (0, generic::CAPACITY) => "capacity exceeded",
            (0, generic::NOT_READY) => "namespace not ready",
            (0, 0x83) => "reservation conflict",
            (1, 0x82) => "attempted write to read only range",
            (2, 0x80) => "write fault",
            (2, 0x81) => "unrecovered read error",
            (2, 0x82..=0x84) => "end-to-end check error",
            (2, 0x85) => "compare failure",
            (2, 0x86) => "access denied",
            (2, 0x87) => "deallocated or unwritten block",
            (0, _) => "generic error",
            (1, _) => "command specific error",
            (2, _) => "media or data integrity error",
            (3, _) => "path error",
            _ => "vendor specific error",
        }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (type {}, code {:#04x})", self.name(), self.kind(), self.code())
    }
}

impl fmt::Debug for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_and_retries() {
        assert_eq!(Status::new(0, 0).class(), StatusClass::Success);
        assert_eq!(Status::new(2, 0x81).class(), StatusClass::Medium);
        assert_eq!(Status::new(2, 0x85).class(), StatusClass::Miscompare);
        assert_eq!(Status::new(0, 0x80).class(), StatusClass::Invalid);
        assert!(!Status::new(2, 0x81).may_retry(), "a retry does not fix a media error");
        assert!(Status::new(0, 0x22).may_retry());
        let final_one = Status::from_bits(Status::new(0, 0x22).bits() | (1 << 14));
        assert!(final_one.do_not_retry() && !final_one.may_retry());
        assert_eq!(Status::from_bits(0x22 | (2 << 11)).retry_delay(), 2);
    }

    #[test]
    fn every_pattern_has_a_class_and_a_name() {
        for bits in 0..0x8000 {
            let status = Status::from_bits(bits);
            assert_eq!(status.class() == StatusClass::Success, status.is_success());
            assert!(!status.name().is_empty());
            assert!(!(status.is_success() && status.may_retry()));
        }
    }
}
