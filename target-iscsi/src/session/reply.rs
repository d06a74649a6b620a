//! Replies queued for the initiator.

use crate::scsi::{Data, Status};
use crate::wire::Bhs;
use crate::wire::response::{LoginResponse, OVERFLOW, RejectReason, TmfStatus, UNDERFLOW};

/// A completed command.
pub(super) struct Done {
    pub tag: u32,
    pub status: Status,
    pub sense: Option<Box<[u8]>>,
    /// Data-In, of which at most `in_bytes` are sent.
    pub data: Data,
    pub in_bytes: u32,
    pub residual: Residual,
    /// The number of R2Ts sent for the command.
    pub r2ts: u32,
}

/// The difference between the command's transfer length and the expected one (RFC 7143, section 11.4.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Residual {
    None,
    /// The command needed this many bytes more than expected.
    Overflow(u32),
    /// The command transferred this many bytes fewer than expected.
    Underflow(u32),
}

impl Residual {
    /// Returns the residual of a command that needed `needed` bytes when the initiator expected `expected`.
    pub fn from_lengths(needed: u32, expected: u32) -> Self {
        match needed.cmp(&expected) {
            std::cmp::Ordering::Equal => Self::None,
            std::cmp::Ordering::Greater => Self::Overflow(needed - expected),
            std::cmp::Ordering::Less => Self::Underflow(expected - needed),
        }
    }

    pub fn fields(self) -> (u8, u32) {
        match self {
            Self::None => (0, 0),
            Self::Overflow(bytes) => (OVERFLOW, bytes),
            Self::Underflow(bytes) => (UNDERFLOW, bytes),
        }
    }
}

/// A reply that has not been encoded into PDUs yet.
pub(super) enum Reply {
    Done(Done),
    R2t { lun: u64, tag: u32, ttt: u32, number: u32, offset: u32, bytes: u32 },
    Login { header: Box<LoginResponse>, text: Vec<u8> },
    TaskManagement { tag: u32, status: TmfStatus },
    Nop { tag: u32, ttt: u32, data: Box<[u8]> },
    Text { tag: u32, ttt: u32, flags: u8, text: Vec<u8> },
    Logout { tag: u32, response: u8, wait: u16, retain: u16 },
    Async { event: u8, seconds: u16 },
    Reject { reason: RejectReason, header: Box<Bhs> },
}
