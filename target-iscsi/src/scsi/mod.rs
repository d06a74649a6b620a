//! The SCSI device server: SAM-5, SPC-4 and SBC-3 for direct-access units.
//!
//! It is independent of iSCSI except for port names. The session drives a command in three steps:
//!
//! 1. A [`Request`] carries the CDB and the initiator's expected transfer lengths. The device server returns
//!    the Data-Out length it needs. The session fetches that much (less if the initiator expects to send
//!    less) and computes the residual from the two lengths.
//! 2. Given the Data-Out, the device server returns a [`Step`].
//! 3. The command ends with a [`Completion`]. The session truncates its Data-In to the expected length and
//!    computes the residual.
//!
//! The server that runs the sessions must also:
//!
//! * call [`Units::set_env`], or token copies are unavailable;
//! * run [`reservation::end_session`] whenever a session ends and await [`reservation::reset`] on a logical
//!   unit reset, or RESERVE reservations are never released;
//! * [stop](copy::registry::Registry::stop) the affected copies before either of these, or they keep writing
//!   afterwards;
//! * connect [`Shared::set_notice_forwarder`] and [`Shared::notify`] to the node's other targets, or hosts
//!   miss reservation changes made through another protocol.

mod alua;
mod block;
pub mod copy;
mod diagnostic;
mod finish;
#[cfg(test)]
mod hostile;
mod inquiry;
pub mod lun;
mod mode;
mod mode_select;
mod multi_step;
pub mod nexus;
mod opcodes;
mod report;
pub mod reservation;
pub mod sense;
pub mod shared;
pub mod space;
pub mod table;
#[cfg(test)]
mod testing;
pub mod token;
pub mod units;
mod unmap;
mod vpd;

use std::future::Future;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};

use ashlar_env::Buf;
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::volume::Operation;

pub use finish::Finish;
pub(crate) use finish::failure;
pub use nexus::{Nexus, NexusName};
pub use shared::Shared;
pub use units::Units;

/// Locks `mutex`, ignoring poisoning: critical sections are a few assignments, so a panic leaves no partial
/// update.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Status codes (SAM-5, section 5.3.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Status {
    /// The command succeeded.
    Good = 0x00,
    /// The command failed; the sense data gives the reason.
    CheckCondition = 0x02,
    /// The logical unit is temporarily busy; the initiator should retry.
    Busy = 0x08,
    /// A reservation held by another nexus denies the command.
    ReservationConflict = 0x18,
    /// The initiator has too many commands outstanding.
    TaskSetFull = 0x28,
    /// Another nexus aborted the command.
    TaskAborted = 0x40,
}

/// Task attributes (SAM-5, section 8.9), with iSCSI's codes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Attribute {
    /// No attribute specified.
    Untagged = 0,
    /// May run in any order.
    #[default]
    Simple = 1,
    /// Runs after all earlier commands and before all later ones.
    Ordered = 2,
    /// Runs ahead of all queued commands.
    HeadOfQueue = 3,
    /// Auto contingent allegiance; not supported.
    Aca = 4,
}

/// A SCSI command as received by the session.
#[derive(Clone, Debug)]
pub struct Request {
    /// The logical unit number, as its eight bytes on the wire read big-endian (SAM-5, section 4.7).
    pub lun: u64,
    /// The command descriptor block: 16 bytes, or more with an additional header segment; at most 260.
    pub cdb: Cdb,
    /// The task attribute.
    pub attribute: Attribute,
    /// The session's task number for the command, used to abort it.
    pub task: u16,
    /// Expected Data-Out length in bytes; 0 if the initiator sends no data.
    pub out_bytes: u32,
    /// Expected Data-In length in bytes; 0 if the initiator expects no data.
    pub in_bytes: u32,
}

/// A command descriptor block. The first 16 bytes are stored inline, any others on the heap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cdb {
    /// The first 16 bytes, zero-padded if the CDB is shorter.
    pub head: [u8; 16],
    /// The remaining bytes of a variable-length CDB; otherwise empty.
    pub rest: Box<[u8]>,
}

/// The work that remains after a command has been started with its Data-Out.
pub enum Step<V> {
    /// The command completed without a volume operation.
    Done(Completion),
    /// The command needs one volume operation. This is the path of reads and writes, and it does not
    /// allocate.
    Operate {
        /// The volume to operate on.
        volume: V,
        /// The operation, to be executed with the nexus's issuer.
        operation: Operation,
        /// Converts the outcome into a completion.
        finish: Finish,
    },
    /// The command needs several operations or has to wait: reservations, copies, patterns.
    Long(Pin<Box<dyn Future<Output = Completion>>>),
}

/// The status, sense data and Data-In of a completed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The status.
    pub status: Status,
    /// Sense data for CHECK CONDITION, in the unit's current format (fixed or descriptor).
    pub sense: Option<Box<[u8]>>,
    /// Data-In. The session truncates it to the initiator's expected length.
    pub data: Data,
}

/// The Data-In or Data-Out of a command.
#[derive(Clone, Debug, Default)]
pub enum Data {
    /// No data.
    #[default]
    None,
    /// One buffer.
    One(Buf),
    /// Several buffers in order, for transfers larger than the largest buffer.
    Many(Vec<Buf>),
}

impl PartialEq for Data {
    fn eq(&self, other: &Self) -> bool {
        self.pieces().flat_map(|piece| piece.iter()).eq(other.pieces().flat_map(|piece| piece.iter()))
    }
}

impl Eq for Data {}

impl Completion {
    /// Creates a completion with GOOD status and `data`.
    #[must_use]
    pub fn good(data: Data) -> Self {
        Self { status: Status::Good, sense: None, data }
    }

    /// Returns true if the command has failed in a way that a healthy host and volume do not cause.
    ///
    /// Unit attentions, reservation conflicts, miscompares, aborts and requests to retry belong to normal operation.
    /// Hosts also probe features and paths, so such a refusal counts only if the command `is_read_or_write`.
    #[must_use]
    pub fn is_io_error(&self, is_read_or_write: bool) -> bool {
        use sense::{Asc, Key};
        let Some((key, asc)) = self.sense.as_deref().and_then(sense::key_and_asc) else { return false };
        let is = |other: Key| key == other as u8;
        if is(Key::IllegalRequest) || is(Key::NotReady) {
            return is_read_or_write && asc != Asc::IN_TRANSITION;
        }
        !is(Key::UnitAttention) && !is(Key::Miscompare)
    }
}

impl Cdb {
    /// Creates a CDB from bytes of any length.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Self {
        let mut head = [0; 16];
        let (first, rest) = bytes.split_at(bytes.len().min(16));
        head[..first.len()].copy_from_slice(first);
        Self { head, rest: rest.into() }
    }

    /// Returns true for READ and WRITE, in their forms of 6, 10, 12 and 16 bytes.
    pub(crate) fn is_read_or_write(&self) -> bool {
        matches!(self.head[0], 0x08 | 0x28 | 0xA8 | 0x88 | 0x0A | 0x2A | 0xAA | 0x8A)
    }

    /// Reads the big-endian 16-bit field at byte `at`.
    pub(crate) fn u16(&self, at: usize) -> u16 {
        u16::from_be_bytes([self.head[at], self.head[at + 1]])
    }

    /// Reads the big-endian 32-bit field at byte `at`.
    pub(crate) fn u32(&self, at: usize) -> u32 {
        u32::from(self.u16(at)) << 16 | u32::from(self.u16(at + 2))
    }

    /// Reads the big-endian 64-bit field at byte `at`.
    pub(crate) fn u64(&self, at: usize) -> u64 {
        u64::from(self.u32(at)) << 32 | u64::from(self.u32(at + 4))
    }
}

impl Data {
    /// Returns the buffers in order.
    pub fn pieces(&self) -> impl Iterator<Item = &Buf> {
        let (one, many) = match self {
            Self::None => (None, &[][..]),
            Self::One(buf) => (Some(buf), &[][..]),
            Self::Many(bufs) => (None, &bufs[..]),
        };
        one.into_iter().chain(many)
    }

    /// Wraps `bytes` in a heap buffer.
    #[must_use]
    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        if bytes.is_empty() { Self::None } else { Self::One(Buf::from_heap(bytes.into())) }
    }

    /// Returns true if the length is 0.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Returns the data as one contiguous buffer. Copies only if there are several.
    #[must_use]
    pub fn gather(&self) -> Buf {
        let mut pieces = self.pieces();
        match (pieces.next(), pieces.next()) {
            (None, _) => Buf::zeroes(0),
            (Some(one), None) => one.clone(),
            _ => {
                memcpy::count(CopyPath::IscsiReceive, self.bytes());
                Buf::from_heap(self.pieces().flat_map(|piece| piece.iter().copied()).collect())
            }
        }
    }

    /// Gathers the data into one buffer. Returns `None` if it is already split into buffers of `piece_bytes`,
    /// of which only the last may be shorter.
    fn gather_unless_split(&self, piece_bytes: usize) -> Option<Buf> {
        let bytes = self.bytes();
        let fits = |(at, piece): (usize, &Buf)| piece.len() == piece_bytes.min(bytes - at * piece_bytes);
        let split =
            self.pieces().count() == bytes.div_ceil(piece_bytes) && self.pieces().enumerate().all(fits);
        (!split).then(|| self.gather())
    }

    /// Returns the total length in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.pieces().map(|piece| piece.len()).sum()
    }
}
