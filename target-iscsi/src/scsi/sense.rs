//! Sense data (SPC-4, section 4.5) and command failures.

use super::{Completion, Data, Status};

/// Sense keys (SPC-4, table 48).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Key {
    /// There is nothing to report.
    NoSense = 0x0,
    /// The logical unit is not accessible.
    NotReady = 0x2,
    /// A read or write of the medium failed.
    MediumError = 0x3,
    /// The device failed.
    HardwareError = 0x4,
    /// The CDB or parameter list is invalid.
    IllegalRequest = 0x5,
    /// A unit attention condition was established.
    UnitAttention = 0x6,
    /// The blocks are protected.
    DataProtect = 0x7,
    /// A third-party copy was aborted.
    CopyAborted = 0xA,
    /// The device server aborted the command.
    AbortedCommand = 0xB,
    /// The data did not match the medium.
    Miscompare = 0xE,
}

/// An additional sense code and its qualifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Asc(pub u8, pub u8);

impl Asc {
    /// NO ADDITIONAL SENSE INFORMATION
    pub const NONE: Self = Self(0x00, 0x00);
    /// LOGICAL UNIT NOT ACCESSIBLE, ASYMMETRIC ACCESS STATE TRANSITION
    pub const IN_TRANSITION: Self = Self(0x04, 0x0A);
    /// LOGICAL UNIT NOT ACCESSIBLE, TARGET PORT IN UNAVAILABLE STATE
    pub const PORT_UNAVAILABLE: Self = Self(0x04, 0x0C);
    /// PERIPHERAL DEVICE WRITE FAULT
    pub const WRITE_FAULT: Self = Self(0x03, 0x00);
    /// WRITE ERROR
    pub const WRITE_ERROR: Self = Self(0x0C, 0x00);
    /// THIRD PARTY DEVICE FAILURE
    pub const THIRD_PARTY_FAILURE: Self = Self(0x0D, 0x01);
    /// COPY TARGET DEVICE NOT REACHABLE
    pub const COPY_TARGET_NOT_REACHABLE: Self = Self(0x0D, 0x02);
    /// INVALID FIELD IN COMMAND INFORMATION UNIT: the Data-Out length does not match the CDB
    pub const INFORMATION_UNIT: Self = Self(0x0E, 0x03);
    /// UNRECOVERED READ ERROR
    pub const READ_ERROR: Self = Self(0x11, 0x00);
    /// PARAMETER LIST LENGTH ERROR
    pub const PARAMETER_LENGTH: Self = Self(0x1A, 0x00);
    /// MISCOMPARE DURING VERIFY OPERATION
    pub const MISCOMPARE: Self = Self(0x1D, 0x00);
    /// INVALID COMMAND OPERATION CODE
    pub const OPERATION_CODE: Self = Self(0x20, 0x00);
    /// LOGICAL BLOCK ADDRESS OUT OF RANGE
    pub const LBA_RANGE: Self = Self(0x21, 0x00);
    /// INVALID FIELD IN CDB
    pub const CDB_FIELD: Self = Self(0x24, 0x00);
    /// LOGICAL UNIT NOT SUPPORTED
    pub const NO_UNIT: Self = Self(0x25, 0x00);
    /// INVALID FIELD IN PARAMETER LIST
    pub const PARAMETER_FIELD: Self = Self(0x26, 0x00);
    /// INVALID RELEASE OF PERSISTENT RESERVATION
    pub const INVALID_RELEASE: Self = Self(0x26, 0x04);
    /// TOO MANY TARGET DESCRIPTORS
    pub const TOO_MANY_CSCDS: Self = Self(0x26, 0x06);
    /// UNSUPPORTED TARGET DESCRIPTOR TYPE CODE
    pub const CSCD_TYPE: Self = Self(0x26, 0x07);
    /// TOO MANY SEGMENT DESCRIPTORS
    pub const TOO_MANY_SEGMENTS: Self = Self(0x26, 0x08);
    /// UNSUPPORTED SEGMENT DESCRIPTOR TYPE CODE
    pub const SEGMENT_TYPE: Self = Self(0x26, 0x09);
    /// WRITE PROTECTED
    pub const WRITE_PROTECTED: Self = Self(0x27, 0x00);
    /// LOGICAL UNIT SOFTWARE WRITE PROTECTED
    pub const SOFTWARE_PROTECTED: Self = Self(0x27, 0x02);
    /// SPACE ALLOCATION FAILED WRITE PROTECT
    pub const NO_SPACE: Self = Self(0x27, 0x07);
    /// POWER ON, RESET, OR BUS DEVICE RESET OCCURRED
    pub const POWER_ON: Self = Self(0x29, 0x00);
    /// BUS DEVICE RESET FUNCTION OCCURRED: LOGICAL UNIT RESET
    pub const DEVICE_RESET: Self = Self(0x29, 0x03);
    /// I_T NEXUS LOSS OCCURRED
    pub const NEXUS_LOSS: Self = Self(0x29, 0x07);
    /// MODE PARAMETERS CHANGED
    pub const MODE_CHANGED: Self = Self(0x2A, 0x01);
    /// RESERVATIONS PREEMPTED
    pub const RESERVATIONS_PREEMPTED: Self = Self(0x2A, 0x03);
    /// RESERVATIONS RELEASED
    pub const RESERVATIONS_RELEASED: Self = Self(0x2A, 0x04);
    /// REGISTRATIONS PREEMPTED
    pub const REGISTRATIONS_PREEMPTED: Self = Self(0x2A, 0x05);
    /// ASYMMETRIC ACCESS STATE CHANGED
    pub const ALUA_CHANGED: Self = Self(0x2A, 0x06);
    /// CAPACITY DATA HAS CHANGED
    pub const CAPACITY_CHANGED: Self = Self(0x2A, 0x09);
    /// COMMANDS CLEARED BY ANOTHER INITIATOR
    pub const COMMANDS_CLEARED: Self = Self(0x2F, 0x00);
    /// THIN PROVISIONING SOFT THRESHOLD REACHED
    pub const SOFT_THRESHOLD: Self = Self(0x38, 0x07);
    /// SAVING PARAMETERS NOT SUPPORTED
    pub const NO_SAVING: Self = Self(0x39, 0x00);
    /// INQUIRY DATA HAS CHANGED
    pub const INQUIRY_CHANGED: Self = Self(0x3F, 0x03);
    /// REPORTED LUNS DATA HAS CHANGED
    pub const LUNS_CHANGED: Self = Self(0x3F, 0x0E);
    /// INTERNAL TARGET FAILURE
    pub const TARGET_FAILURE: Self = Self(0x44, 0x00);
    /// INVALID MESSAGE ERROR
    pub const INVALID_MESSAGE: Self = Self(0x49, 0x00);
    /// SYSTEM RESOURCE FAILURE
    pub const NO_RESOURCES: Self = Self(0x55, 0x00);
    /// INSUFFICIENT REGISTRATION RESOURCES
    pub const NO_REGISTRATION_RESOURCES: Self = Self(0x55, 0x04);
    /// INSUFFICIENT RESOURCES TO CREATE ROD TOKEN
    pub const NO_TOKEN_RESOURCES: Self = Self(0x55, 0x0D);
    /// SET TARGET PORT GROUPS COMMAND FAILED
    pub const SET_GROUPS_FAILED: Self = Self(0x67, 0x0A);
}

/// The location of an invalid field (SPC-4, section 4.5.2.4.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FieldPointer {
    /// True if the field is in the CDB, false if it is in the parameter list.
    pub in_cdb: bool,
    /// The byte offset of the field.
    pub byte: u16,
    /// The most significant bit of the field; `None` if it consists of whole bytes.
    pub bit: Option<u8>,
}

/// Sense data, independent of its format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sense {
    /// The sense key.
    pub key: Key,
    /// The additional sense code.
    pub asc: Asc,
    /// The INFORMATION field, if valid.
    pub information: Option<u64>,
    /// The invalid field, if known.
    pub field: Option<FieldPointer>,
}

impl Sense {
    /// Creates sense data without INFORMATION or a field pointer.
    #[must_use]
    pub const fn new(key: Key, asc: Asc) -> Self {
        Self { key, asc, information: None, field: None }
    }

    /// Creates ILLEGAL REQUEST with `asc`.
    #[must_use]
    pub const fn illegal(asc: Asc) -> Self {
        Self::new(Key::IllegalRequest, asc)
    }

    /// Creates INVALID FIELD IN CDB, pointing at `byte`.
    #[must_use]
    pub const fn cdb(byte: u16) -> Self {
        let field = FieldPointer { in_cdb: true, byte, bit: None };
        Self { field: Some(field), ..Self::illegal(Asc::CDB_FIELD) }
    }

    /// Creates INVALID FIELD IN CDB, pointing at `bit` of `byte`.
    #[must_use]
    pub const fn cdb_bit(byte: u16, bit: u8) -> Self {
        let field = FieldPointer { in_cdb: true, byte, bit: Some(bit) };
        Self { field: Some(field), ..Self::illegal(Asc::CDB_FIELD) }
    }

    /// Creates INVALID FIELD IN PARAMETER LIST, pointing at `byte`.
    #[must_use]
    pub const fn parameter(byte: u16) -> Self {
        let field = FieldPointer { in_cdb: false, byte, bit: None };
        Self { field: Some(field), ..Self::illegal(Asc::PARAMETER_FIELD) }
    }

    /// Encodes the sense data in descriptor format if `descriptor` is set, else in fixed format (18 bytes).
    #[must_use]
    pub fn bytes(&self, descriptor: bool) -> Box<[u8]> {
        if descriptor { self.descriptor_bytes().into() } else { Box::from(self.fixed_bytes()) }
    }

    fn fixed_bytes(&self) -> [u8; 18] {
        let mut out = [0; 18];
        out[0] = 0x70;
        out[2] = self.key as u8;
        // INFORMATION has 32 bits here. A larger value is omitted and VALID stays 0.
        if let Some(Ok(information)) = self.information.map(u32::try_from) {
            out[0] |= 0x80;
            out[3..7].copy_from_slice(&information.to_be_bytes());
        }
        out[7] = 10;
        out[12] = self.asc.0;
        out[13] = self.asc.1;
        if let Some(field) = self.field {
            out[15..18].copy_from_slice(&field.bytes());
        }
        out
    }

    fn descriptor_bytes(&self) -> Vec<u8> {
        let mut out = vec![0x72, self.key as u8, self.asc.0, self.asc.1, 0, 0, 0, 0];
        if let Some(information) = self.information {
            out.extend([0x00, 0x0A, 0x80, 0x00]);
            out.extend(information.to_be_bytes());
        }
        if let Some(field) = self.field {
            let [a, b, c] = field.bytes();
            out.extend([0x02, 0x06, 0, 0, a, b, c, 0]);
        }
        out[7] = (out.len() - 8) as u8;
        out
    }
}

impl FieldPointer {
    fn bytes(self) -> [u8; 3] {
        let bit = self.bit.map_or(0, |bit| 0x08 | (bit & 0x07));
        let [high, low] = self.byte.to_be_bytes();
        [0x80 | if self.in_cdb { 0x40 } else { 0 } | bit, high, low]
    }
}

/// The status of a failed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// CHECK CONDITION
    Check(Sense),
    /// Any other status, without sense data
    Status(Status),
}

impl From<Sense> for Failure {
    fn from(sense: Sense) -> Self {
        Self::Check(sense)
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

impl Failure {
    /// Builds the completion, with sense data in descriptor format if `descriptor` is set, else in fixed
    /// format.
    #[must_use]
    pub fn completion(self, descriptor: bool) -> Completion {
        let (status, sense) = match self {
            Self::Check(sense) => (Status::CheckCondition, Some(sense.bytes(descriptor))),
            Self::Status(status) => (status, None),
        };
        Completion { status, sense, data: Data::None }
    }
}

/// Returns the sense key and the additional sense code of sense data in either format.
pub(super) fn key_and_asc(bytes: &[u8]) -> Option<(u8, Asc)> {
    match *bytes {
        [0x72, key, code, qualifier, ..] => Some((key, Asc(code, qualifier))),
        _ => Some((*bytes.get(2)?, Asc(*bytes.get(12)?, *bytes.get(13)?))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_are_io_errors() {
        use crate::scsi::{Completion, Data, Status};
        // Whether it is an error for another command, and for a read or write.
        for (key, asc, expected) in [
            (Key::UnitAttention, Asc::POWER_ON, [false, false]),
            (Key::Miscompare, Asc::MISCOMPARE, [false, false]),
            (Key::NotReady, Asc::IN_TRANSITION, [false, false]),
            (Key::NotReady, Asc::PORT_UNAVAILABLE, [false, true]),
            (Key::IllegalRequest, Asc::CDB_FIELD, [false, true]),
            (Key::MediumError, Asc::READ_ERROR, [true, true]),
            (Key::DataProtect, Asc::NO_SPACE, [true, true]),
        ] {
            for is_descriptor in [false, true] {
                let sense = Some(Sense::new(key, asc).bytes(is_descriptor));
                let completion = Completion { status: Status::CheckCondition, sense, data: Data::None };
                assert_eq!([false, true].map(|it| completion.is_io_error(it)), expected, "{key:?} {asc:?}");
            }
        }
    }

    #[test]
    fn fixed_format_has_the_field_and_the_information() {
        let sense = Sense { information: Some(0x0102_0304), ..Sense::cdb_bit(9, 3) };
        let bytes = sense.bytes(false);
        assert_eq!(&bytes[..8], &[0xF0, 0, 5, 1, 2, 3, 4, 10]);
        assert_eq!(&bytes[12..], &[0x24, 0, 0, 0xCB, 0, 9]);
    }

    #[test]
    fn information_beyond_32_bits_needs_descriptors() {
        let sense = Sense { information: Some(1 << 40), ..Sense::new(Key::Miscompare, Asc::MISCOMPARE) };
        assert_eq!(sense.bytes(false)[0], 0x70);
        let want = [0x72, 0xE, 0x1D, 0, 0, 0, 0, 12, 0, 10, 0x80, 0, 0, 0, 1, 0, 0, 0, 0, 0];
        assert_eq!(&sense.bytes(true)[..], &want);
        let want = [0x72, 5, 0x26, 0, 0, 0, 0, 8, 2, 6, 0, 0, 0x80, 1, 2, 0];
        assert_eq!(&Sense::parameter(0x102).bytes(true)[..], &want);
    }
}
