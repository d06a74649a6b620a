//! Headers of PDUs that the target sends. All carry StatSN, ExpCmdSN and MaxCmdSN at the same offset; see
//! [`Numbers`].

use zerocopy::big_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::bhs::{BHS_BYTES, Length};
use super::request::Isid;

/// StatSN, ExpCmdSN and MaxCmdSN (RFC 7143, section 4.2.2): bytes 24 to 35.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned,
)]
#[repr(C)]
pub struct Numbers {
    /// StatSN: the number of this status, or of the next one if the PDU carries none.
    pub stat_sn: U32,
    /// ExpCmdSN: the next CmdSN expected.
    pub exp_cmd_sn: U32,
    /// MaxCmdSN: the highest CmdSN that the initiator may send.
    pub max_cmd_sn: U32,
}

/// SCSI Response (section 11.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct ScsiResponse {
    /// 21h.
    pub opcode: u8,
    /// 80h, O and U.
    pub flags: u8,
    /// 0: the command completed at the target.
    pub response: u8,
    /// The SCSI status.
    pub status: u8,
    /// TotalAHSLength and DataSegmentLength. The data segment holds SenseLength and the sense data.
    pub length: Length,
    /// Reserved.
    pub reserved: [u8; 8],
    /// The initiator task tag.
    pub itt: U32,
    /// The SNACK tag: 0.
    pub snack_tag: U32,
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub numbers: Numbers,
    /// ExpDataSN: the number of Data-In and R2T PDUs sent for the command.
    pub exp_data_sn: U32,
    /// Bidirectional Read Residual Count.
    pub bidirectional_residual: U32,
    /// The residual count, bytes.
    pub residual: U32,
}

/// O: residual overflow; the command needed more than the expected transfer length.
pub const OVERFLOW: u8 = 0x04;
/// U: residual underflow; the command transferred less than the expected transfer length.
pub const UNDERFLOW: u8 = 0x02;

/// SCSI Task Management Function Response (section 11.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct TaskManagementResponse {
    /// 22h.
    pub opcode: u8,
    /// 80h.
    pub flags: u8,
    /// See [`TmfStatus`].
    pub response: u8,
    /// Reserved.
    pub reserved: u8,
    /// TotalAHSLength and DataSegmentLength: both 0.
    pub length: Length,
    /// Reserved.
    pub reserved2: [u8; 8],
    /// The initiator task tag of the function.
    pub itt: U32,
    /// Reserved.
    pub reserved3: [u8; 4],
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub numbers: Numbers,
    /// Reserved.
    pub reserved4: [u8; 12],
}

/// The response to a task management function (section 11.6.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum TmfStatus {
    /// Function complete.
    Complete = 0,
    /// Task does not exist.
    NoTask = 1,
    /// LUN does not exist.
    NoUnit = 2,
    /// Task allegiance reassignment not supported; it needs ErrorRecoveryLevel 2.
    ReassignNotSupported = 4,
    /// Task management function not supported.
    NotSupported = 5,
    /// Function rejected.
    Rejected = 0xFF,
}

/// SCSI Data-In (section 11.7).
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct DataIn {
    /// 25h.
    pub opcode: u8,
    /// F, A, O, U and S.
    pub flags: u8,
    /// Reserved.
    pub reserved: u8,
    /// The SCSI status; valid only if S is set.
    pub status: u8,
    /// TotalAHSLength and DataSegmentLength.
    pub length: Length,
    /// The logical unit number; 0 because A is never set.
    pub lun: U64,
    /// The initiator task tag.
    pub itt: U32,
    /// All ones: no SNACK is expected.
    pub ttt: U32,
    /// The sequence numbers. StatSN is valid only if S is set.
    pub numbers: Numbers,
    /// DataSN: the number of the PDU within its command.
    pub data_sn: U32,
    /// Buffer Offset, in bytes from the start of the transfer.
    pub offset: U32,
    /// The residual count; always 0, because a residual is reported in a SCSI Response.
    pub residual: U32,
}

impl DataIn {
    /// S: the PDU also carries the status.
    pub const STATUS: u8 = 0x01;
}

/// Ready To Transfer (section 11.8).
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct R2t {
    /// 31h.
    pub opcode: u8,
    /// 80h.
    pub flags: u8,
    /// Reserved.
    pub reserved: [u8; 2],
    /// TotalAHSLength and DataSegmentLength: both 0.
    pub length: Length,
    /// The logical unit number of the command.
    pub lun: U64,
    /// The initiator task tag.
    pub itt: U32,
    /// The target transfer tag.
    pub ttt: U32,
    /// The sequence numbers. StatSN is not advanced.
    pub numbers: Numbers,
    /// R2TSN: the number of the R2T within its command.
    pub r2t_sn: U32,
    /// Buffer Offset, in bytes from the start of the transfer.
    pub offset: U32,
    /// Desired Data Transfer Length, in bytes.
    pub wanted_bytes: U32,
}

/// Asynchronous Message (section 11.9).
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct Async {
    /// 32h.
    pub opcode: u8,
    /// 80h.
    pub flags: u8,
    /// Reserved.
    pub reserved: [u8; 2],
    /// TotalAHSLength and DataSegmentLength: both 0.
    pub length: Length,
    /// The logical unit number of a SCSI event.
    pub lun: U64,
    /// All ones.
    pub itt: U32,
    /// Reserved.
    pub reserved2: [u8; 4],
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub numbers: Numbers,
    /// AsyncEvent. 1: the target requests a logout; 2: it drops the connection; 3: it drops all connections.
    pub event: u8,
    /// AsyncVCode, vendor specific.
    pub vendor_code: u8,
    /// Specific to the event.
    pub parameter1: U16,
    /// Specific to the event.
    pub parameter2: U16,
    /// Specific to the event. For event 1, the time allowed for the logout, in seconds.
    pub parameter3: U16,
    /// Reserved.
    pub reserved3: [u8; 4],
}

/// Text Response (section 11.11).
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct TextResponse {
    /// 24h.
    pub opcode: u8,
    /// F and C.
    pub flags: u8,
    /// Reserved.
    pub reserved: [u8; 2],
    /// TotalAHSLength and DataSegmentLength.
    pub length: Length,
    /// 0.
    pub lun: U64,
    /// The initiator task tag.
    pub itt: U32,
    /// The target transfer tag; all ones if F is set.
    pub ttt: U32,
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub numbers: Numbers,
    /// Reserved.
    pub reserved2: [u8; 12],
}

/// Login Response (section 11.13).
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct LoginResponse {
    /// 23h.
    pub opcode: u8,
    /// T, C, CSG and NSG.
    pub flags: u8,
    /// The highest version that the target supports: 0.
    pub version_max: u8,
    /// The active version: 0.
    pub version_active: u8,
    /// TotalAHSLength and DataSegmentLength.
    pub length: Length,
    /// Copied from the request.
    pub isid: Isid,
    /// TSIH: assigned in the final response of a successful login.
    pub tsih: U16,
    /// The initiator task tag.
    pub itt: U32,
    /// Reserved.
    pub reserved: [u8; 4],
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub numbers: Numbers,
    /// Status-Class and Status-Detail.
    pub status: U16,
    /// Reserved.
    pub reserved2: [u8; 10],
}

/// Status-Class and Status-Detail of a Login Response (section 11.13.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum LoginStatus {
    /// The login is proceeding or has succeeded.
    Success = 0x0000,
    /// The target has temporarily moved to another address.
    MovedTemporarily = 0x0101,
    /// The initiator violated the protocol.
    InitiatorError = 0x0200,
    /// The initiator could not be authenticated.
    AuthenticationFailed = 0x0201,
    /// The initiator is not allowed to access the target.
    NotAuthorized = 0x0202,
    /// The target does not exist at this address.
    TargetNotFound = 0x0203,
    /// The target has been removed.
    TargetRemoved = 0x0204,
    /// The target supports none of the initiator's versions.
    UnsupportedVersion = 0x0205,
    /// The session already has the maximum number of connections.
    TooManyConnections = 0x0206,
    /// A required key is missing.
    MissingParameter = 0x0207,
    /// SessionType is neither Normal nor Discovery.
    SessionTypeNotSupported = 0x0209,
    /// The session does not exist.
    NoSuchSession = 0x020A,
    /// The PDU type is invalid during login.
    InvalidDuringLogin = 0x020B,
    /// The target is temporarily unavailable.
    ServiceUnavailable = 0x0301,
    /// The target has no resources for another session.
    OutOfResources = 0x0302,
}

/// Logout Response (section 11.15).
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct LogoutResponse {
    /// 26h.
    pub opcode: u8,
    /// 80h.
    pub flags: u8,
    /// 0 closed; 1 no such connection; 2 recovery is not supported.
    pub response: u8,
    /// Reserved.
    pub reserved: u8,
    /// TotalAHSLength and DataSegmentLength: both 0.
    pub length: Length,
    /// Reserved.
    pub reserved2: [u8; 8],
    /// The initiator task tag.
    pub itt: U32,
    /// Reserved.
    pub reserved3: [u8; 4],
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub numbers: Numbers,
    /// Reserved.
    pub reserved4: [u8; 4],
    /// Time2Wait: seconds to wait before logging in again.
    pub time_to_wait: U16,
    /// Time2Retain: seconds for which the target retains tasks.
    pub time_to_retain: U16,
    /// Reserved.
    pub reserved5: [u8; 4],
}

/// Reject (section 11.17).
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct Reject {
    /// 3Fh.
    pub opcode: u8,
    /// 80h.
    pub flags: u8,
    /// See [`RejectReason`].
    pub reason: u8,
    /// Reserved.
    pub reserved: u8,
    /// TotalAHSLength and DataSegmentLength. The data segment holds the rejected header.
    pub length: Length,
    /// Reserved.
    pub reserved2: [u8; 8],
    /// All ones.
    pub itt: U32,
    /// Reserved.
    pub reserved3: [u8; 4],
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub numbers: Numbers,
    /// DataSN or R2TSN; valid only when rejecting a SNACK.
    pub data_sn: U32,
    /// Reserved.
    pub reserved4: [u8; 8],
}

/// The reason for rejecting a PDU (section 11.17.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RejectReason {
    /// Data digest error.
    DataDigest = 0x02,
    /// SNACK is not supported at ErrorRecoveryLevel 0.
    Snack = 0x03,
    /// Protocol error.
    ProtocolError = 0x04,
    /// The opcode is not supported.
    NotSupported = 0x05,
    /// Too many immediate commands.
    ImmediateRejected = 0x06,
    /// The task tag belongs to a task in progress.
    TaskInProgress = 0x07,
    /// Invalid PDU field.
    InvalidField = 0x09,
    /// Out of resources.
    NoResources = 0x0A,
}

/// NOP-In (section 11.19).
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct NopIn {
    /// 20h.
    pub opcode: u8,
    /// 80h.
    pub flags: u8,
    /// Reserved.
    pub reserved: [u8; 2],
    /// TotalAHSLength and DataSegmentLength.
    pub length: Length,
    /// 0.
    pub lun: U64,
    /// The initiator task tag of the NOP-Out that this PDU responds to, or all ones.
    pub itt: U32,
    /// The target transfer tag of a ping, or all ones.
    pub ttt: U32,
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub numbers: Numbers,
    /// Reserved.
    pub reserved2: [u8; 12],
}

const _: () = assert!(size_of::<ScsiResponse>() == BHS_BYTES);
const _: () = assert!(size_of::<TaskManagementResponse>() == BHS_BYTES);
const _: () = assert!(size_of::<DataIn>() == BHS_BYTES);
const _: () = assert!(size_of::<R2t>() == BHS_BYTES);
const _: () = assert!(size_of::<Async>() == BHS_BYTES);
const _: () = assert!(size_of::<TextResponse>() == BHS_BYTES);
const _: () = assert!(size_of::<LoginResponse>() == BHS_BYTES);
const _: () = assert!(size_of::<LogoutResponse>() == BHS_BYTES);
const _: () = assert!(size_of::<Reject>() == BHS_BYTES);
const _: () = assert!(size_of::<NopIn>() == BHS_BYTES);
