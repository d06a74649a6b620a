//! Completion status (Base, section 3.3.3.2.1 and figures "Status Code").

use std::fmt;

/// A completion status, laid out like the CQE's 15-bit status field: SC in bits 7:0, SCT in bits 10:8, and Do
/// Not Retry in bit 14.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Status(u16);

const DNR: u16 = 1 << 14;

impl Status {
    const fn generic(sc: u8) -> Self {
        Self(sc as u16 | DNR)
    }

    const fn specific(sc: u8) -> Self {
        Self(0x100 | sc as u16 | DNR)
    }

    const fn media(sc: u8) -> Self {
        Self(0x200 | sc as u16 | DNR)
    }

    const fn path(sc: u8) -> Self {
        Self(0x300 | sc as u16)
    }

    /// 0/00h. Success.
    pub const SUCCESS: Self = Self(0);
    /// 0/01h. Invalid Command Opcode.
    pub const INVALID_OPCODE: Self = Self::generic(0x01);
    /// 0/02h. Invalid Field in Command.
    pub const INVALID_FIELD: Self = Self::generic(0x02);
    /// 0/03h. Command ID Conflict.
    pub const COMMAND_ID_CONFLICT: Self = Self::generic(0x03);
    /// 0/04h. Data Transfer Error.
    pub const DATA_TRANSFER_ERROR: Self = Self(0x04);
    /// 0/06h. Internal Error.
    pub const INTERNAL_ERROR: Self = Self(0x06);
    /// 0/07h. Command Abort Requested.
    pub const ABORTED_BY_REQUEST: Self = Self::generic(0x07);
    /// 0/08h. Command Aborted due to SQ Deletion.
    pub const ABORTED_SQ_DELETION: Self = Self::generic(0x08);
    /// 0/09h. Command Aborted due to Failed Fused Command.
    pub const ABORTED_FAILED_FUSED: Self = Self::generic(0x09);
    /// 0/0Ah. Command Aborted due to Missing Fused Command.
    pub const ABORTED_MISSING_FUSED: Self = Self::generic(0x0A);
    /// 0/0Bh. Invalid Namespace or Format.
    pub const INVALID_NAMESPACE: Self = Self::generic(0x0B);
    /// 0/0Ch. Command Sequence Error.
    pub const COMMAND_SEQUENCE_ERROR: Self = Self::generic(0x0C);
    /// 0/0Fh. Data SGL Length Invalid.
    pub const DATA_SGL_LENGTH_INVALID: Self = Self::generic(0x0F);
    /// 0/11h. SGL Descriptor Type Invalid.
    pub const SGL_TYPE_INVALID: Self = Self::generic(0x11);
    /// 0/16h. SGL Offset Invalid.
    pub const SGL_OFFSET_INVALID: Self = Self::generic(0x16);
    /// 0/18h. Host Identifier Inconsistent Format.
    pub const HOST_ID_INCONSISTENT: Self = Self::generic(0x18);
    /// 0/1Ah. Keep Alive Timeout Invalid.
    pub const KEEP_ALIVE_INVALID: Self = Self::generic(0x1A);
    /// 0/1Bh. Command Aborted due to Preempt and Abort.
    pub const ABORTED_PREEMPT: Self = Self::generic(0x1B);
    /// 0/20h. Namespace is Write Protected.
    pub const WRITE_PROTECTED: Self = Self::generic(0x20);
    /// 0/22h. Transient Transport Error. Do Not Retry is clear, because a retry may succeed.
    pub const TRANSIENT_TRANSPORT: Self = Self(0x22);
    /// 0/80h. LBA Out of Range.
    pub const LBA_OUT_OF_RANGE: Self = Self::generic(0x80);
    /// 0/81h. Capacity Exceeded: the backing storage is out of space.
    pub const CAPACITY_EXCEEDED: Self = Self::generic(0x81);
    /// 0/82h. Namespace Not Ready.
    pub const NAMESPACE_NOT_READY: Self = Self(0x82);
    /// 0/83h. Reservation Conflict.
    pub const RESERVATION_CONFLICT: Self = Self::generic(0x83);

    /// 1/09h. Invalid Log Page.
    pub const INVALID_LOG_PAGE: Self = Self::specific(0x09);
    /// 1/03h. Abort Command Limit Exceeded.
    pub const ABORT_LIMIT: Self = Self::specific(0x03);
    /// 1/05h. Asynchronous Event Request Limit Exceeded.
    pub const AER_LIMIT: Self = Self::specific(0x05);
    /// 1/0Dh. Feature Identifier Not Saveable.
    pub const FEATURE_NOT_SAVEABLE: Self = Self::specific(0x0D);
    /// 1/0Eh. Feature Not Changeable.
    pub const FEATURE_NOT_CHANGEABLE: Self = Self::specific(0x0E);
    /// 1/80h (Fabrics). Incompatible Format: RECFMT is not supported.
    pub const CONNECT_FORMAT: Self = Self::specific(0x80);
    /// 1/81h (Fabrics). Controller Busy; a retry may succeed.
    pub const CONNECT_BUSY: Self = Self(0x181);
    /// 1/82h (Fabrics). Connect Invalid Parameters; DW0 identifies the parameter.
    pub const CONNECT_PARAMETER: Self = Self::specific(0x82);
    /// 1/84h (Fabrics). Connect Invalid Host: the host is not allowed.
    pub const CONNECT_HOST: Self = Self::specific(0x84);
    /// 1/91h (Fabrics). Authentication Required.
    pub const AUTHENTICATION_REQUIRED: Self = Self::specific(0x91);
    /// 1/82h (NVM). Attempted Write to Read Only Range.
    pub const WRITE_TO_READ_ONLY: Self = Self::specific(0x82);
    /// 1/83h (NVM). Command Size Limit Exceeded.
    pub const COMMAND_SIZE_LIMIT: Self = Self::specific(0x83);

    /// 2/80h. Write Fault.
    pub const WRITE_FAULT: Self = Self::media(0x80);
    /// 2/81h. Unrecovered Read Error.
    pub const UNRECOVERED_READ: Self = Self::media(0x81);
    /// 2/85h. Compare Failure.
    pub const COMPARE_FAILURE: Self = Self::media(0x85);

    /// 3/00h. Internal Path Error; another path may succeed.
    pub const PATH_INTERNAL: Self = Self::path(0x00);
    /// 3/01h. Asymmetric Access Persistent Loss.
    pub const ANA_PERSISTENT_LOSS: Self = Self::path(0x01);
    /// 3/02h. Asymmetric Access Inaccessible.
    pub const ANA_INACCESSIBLE: Self = Self::path(0x02);
    /// 3/03h. Asymmetric Access Transition.
    pub const ANA_TRANSITION: Self = Self::path(0x03);

    /// Returns true if the command succeeded.
    #[must_use]
    pub const fn is_success(self) -> bool {
        self.0 & !DNR == 0
    }

    /// Returns true for a failure that a healthy host and volume do not cause. Failed comparisons, reservation
    /// conflicts, aborts, probes for a command and path transitions belong to normal operation.
    #[must_use]
    pub const fn is_io_error(self) -> bool {
        let is_normal = matches!(
            self,
            Self::COMPARE_FAILURE
                | Self::ABORTED_FAILED_FUSED
                | Self::RESERVATION_CONFLICT
                | Self::ABORTED_PREEMPT
                | Self::ABORTED_BY_REQUEST
                | Self::ABORTED_SQ_DELETION
                | Self::INVALID_OPCODE
                | Self::ANA_TRANSITION
        );
        !self.is_success() && !is_normal
    }

    /// Encodes the CQE status field, with the phase tag (bit 0) clear.
    #[must_use]
    pub const fn field(self) -> u16 {
        self.0 << 1
    }

    /// Decodes a CQE status field.
    #[must_use]
    pub const fn from_field(field: u16) -> Self {
        Self(field >> 1)
    }

    /// Returns the status code type.
    #[must_use]
    pub const fn sct(self) -> u8 {
        (self.0 >> 8) as u8 & 7
    }

    /// Returns the status code.
    #[must_use]
    pub const fn sc(self) -> u8 {
        self.0 as u8
    }

    /// Returns this status with the More bit (bit 13) set, which indicates an Error Information log entry.
    #[must_use]
    pub const fn more(self) -> Self {
        Self(self.0 | 1 << 13)
    }
}

impl fmt::Debug for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:02X}h", self.sct(), self.sc())?;
        if self.0 & DNR != 0 { f.write_str(" DNR") } else { Ok(()) }
    }
}
