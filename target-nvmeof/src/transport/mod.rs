//! Sans-IO state machine of one NVMe/TCP connection (TCP specification, section 3). It turns received bytes
//! into command and data events, and completions into bytes to send. It handles PDUs, digests and data
//! transfers, but does not interpret commands. [`rdma`] is its counterpart for NVMe/RDMA, and [`QueueTransport`]
//! is what command execution needs of either.
//!
//! The caller loops: fill [`Transport::recv_slices`] and call [`Transport::received`]; drain
//! [`Transport::next_event`]; for each command, call [`Transport::admit`] with its data transfer or
//! [`Transport::complete`] it immediately; supply buffers while [`Transport::wants_buffer`] requests them;
//! send [`Transport::send_slices`] and call [`Transport::sent`]; call [`Transport::handle_timeout`] at
//! [`Transport::deadline`].
//!
//! **Memory.** Before Connect succeeds, a connection holds [`STAGING_BYTES_BEFORE_CONNECT`] for received
//! bytes, 2x to 3x that for completions the host has not read, at most one 4 KiB buffer, and under 2 KiB of
//! other state. An admin queue has the same bounds with [`STAGING_BYTES_ADMIN`], plus the data of its
//! completions. An I/O queue holds its staging buffer, about 150 bytes per queue entry, an 8 KiB bitmap of
//! CIDs in use, and pool buffers: at most [`RECEIVING_BYTES_MAX`] for outstanding R2Ts, plus those of
//! commands that are executing or waiting to be sent. The caller keeps in-flight reads and unsent replies
//! within [`SENDING_BYTES_MAX`] in total. The pool limits the combined usage of all connections of a host
//! ([`ashlar_env::buf::BufOwner`]).
//!
//! ```text
//! command:  Free -> Arrived -+-> Executing -> Free            no data, or data to the host
//!                            +-> Executing                    in-capsule data, buffer available
//!                            +-> WaitBuffer -> Executing      in-capsule data, pool empty, no R2T (receive stalls)
//!                            +-> WaitBuffer -> Receiving -> Executing       R2T sent, H2CData arriving
//! ```

mod commands;
mod interface;
pub mod rdma;
mod receive;
mod send;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use ashlar_env::clock::Instant;
use ashlar_env::memcpy::CopyPath;
use ashlar_env::{Buf, BufMut, BufPool};
use ashlar_target_common::staging::Staging;

use crate::limits::{IN_CAPSULE_BYTES, Limits};
use crate::wire::pdu::FatalError;
use crate::wire::{Cqe, Sqe, Status};
use commands::{Commands, State};
pub use interface::QueueTransport;
use receive::Receive;
pub use send::BATCH_SLICES as SEND_SLICES_MAX;
use send::{Reply, Sender};

/// Staging buffer size in bytes before Connect succeeds: the largest capsule and its digests.
pub const STAGING_BYTES_BEFORE_CONNECT: usize = 8704;
/// Staging buffer size in bytes of an admin queue.
pub const STAGING_BYTES_ADMIN: usize = 16 << 10;
/// Staging buffer size in bytes of an I/O queue: about 30 writes of 4 KiB per system call.
pub const STAGING_BYTES_IO: usize = 128 << 10;
/// Maximum total size in bytes of the buffers for outstanding R2Ts.
pub const RECEIVING_BYTES_MAX: u32 = 8 << 20;
/// Backpressure threshold in bytes of an I/O queue. No command is accepted while more reply bytes than this
/// are unsent. A read that would exceed it, counting unsent replies, starts only if it is the only one.
pub const SENDING_BYTES_MAX: usize = 4 << 20;
/// Transfers of at least this many bytes are received directly into their buffer, with separate system calls
/// and no copy. At 16 KiB on loopback the extra calls cost more than the copy.
const LARGE_BYTES: u32 = 64 << 10;
/// Timeout for a stalled host: one that leaves a PDU incomplete, an R2T unanswered, or sent bytes unread.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for sending a C2HTermReq.
const TERM_REQ_TIMEOUT: Duration = Duration::from_secs(5);

const _: () = assert!(STAGING_BYTES_BEFORE_CONNECT > 72 + 4 + 256 + IN_CAPSULE_BYTES as usize + 4);

/// A command's index in the connection's command table, valid from arrival to completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub u16);

/// The data transfer that a command's fields imply. The SGL must match it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// No data.
    None,
    /// Controller to host, with the length in bytes.
    ToHost(u32),
    /// Host to controller, with the length in bytes.
    FromHost(u32),
}

/// An event on the connection.
#[derive(Debug)]
pub enum Event {
    /// A command has arrived; commands are reported in submission order. [`Transport::sqe`] returns its SQE.
    Command(Slot),
    /// All data of an admitted command has been received.
    Data(Slot, Buf),
    /// An admitted command's data digest was wrong. Complete it with Transient Transport Error (0/22h).
    DataDigestError(Slot),
    /// The host has reused this identifier of a parked command ([`Transport::park`]). That command is gone
    /// and must not be completed; the new one is the next event.
    Abandoned(u16),
    /// Nothing more will be received. Send the remaining output, then close.
    Closed(Closed),
}

/// Why a connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closed {
    /// The host closed the connection.
    ByHost,
    /// The host sent an H2CTermReq.
    HostTerminated,
    /// The host violated the protocol and is sent a C2HTermReq.
    ProtocolError(FatalError),
    /// The host timed out.
    TimedOut,
}

/// Whether an admitted command may start.
#[derive(Debug)]
pub enum Admission {
    /// The command may start now, with its data, if any.
    Ready(Option<Buf>),
    /// The command may start on [`Event::Data`].
    Waiting,
    /// The command is rejected. Complete it with this status.
    Rejected(Status),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waiting for the ICReq.
    Initial,
    /// Waiting for Connect to succeed.
    Connecting,
    Running,
    /// Nothing is received any more.
    Closing,
}

/// The state machine of one NVMe/TCP connection. See the module documentation.
pub struct Transport {
    phase: Phase,
    buffers: BufPool,
    /// Buffer pool handle with the urgent quota, for in-capsule data.
    urgent_buffers: BufPool,
    staging: Staging,
    receive: Receive,
    commands: Commands,
    sender: Sender,
    /// Commands that wait for a buffer before their R2T, oldest first.
    waiting: VecDeque<Slot>,
    /// A command whose in-capsule data has just been copied into a buffer.
    in_capsule_ready: Option<(Slot, Buf)>,
    /// Buffer bytes of commands in `Receiving`.
    receiving_bytes: u32,
    /// Number of commands in `Receiving` with a transfer of at least [`LARGE_BYTES`].
    receiving_large: usize,
    header_digest: bool,
    data_digest: bool,
    /// No command is accepted while more reply bytes than this are unsent.
    sending_bytes_max: usize,
    max_transfer_bytes: u32,
    step_timeout: Duration,
    closed: Option<Closed>,
    timeouts: Timeouts,
}

/// Timeout state. A field is `None` while its timeout is not running.
#[derive(Default)]
struct Timeouts {
    /// Deadline of the current handshake step, or for sending the final output when closing.
    step_deadline: Option<Instant>,
    /// When the incomplete PDU began to arrive.
    pdu_since: Option<Instant>,
    /// When the host last made progress on an outstanding R2T.
    data_since: Option<Instant>,
    /// When sending last made progress while output was pending.
    unread_since: Option<Instant>,
}

impl Transport {
    /// Creates the transport for a newly accepted connection.
    #[must_use]
    pub fn new(limits: &Limits, buffers: BufPool, now: Instant) -> Self {
        let step_deadline = Some(now.plus(limits.handshake_timeout));
        Self {
            phase: Phase::Initial,
            urgent_buffers: buffers.for_owner(buffers.owner().urgent()),
            buffers,
            staging: Staging::new(STAGING_BYTES_BEFORE_CONNECT, CopyPath::NvmeReceive),
            receive: Receive::Header,
            commands: Commands::before_connect(),
            sender: Sender::default(),
            waiting: VecDeque::new(),
            in_capsule_ready: None,
            receiving_bytes: 0,
            receiving_large: 0,
            header_digest: false,
            data_digest: false,
            sending_bytes_max: STAGING_BYTES_BEFORE_CONNECT,
            max_transfer_bytes: limits.max_transfer_bytes,
            step_timeout: limits.handshake_timeout,
            closed: None,
            timeouts: Timeouts { step_deadline, ..Timeouts::default() },
        }
    }

    /// Starts the timeout for authentication after Connect. The connection keeps its small buffers until
    /// [`Self::connected`], which describes the arguments.
    pub fn authenticating(&mut self, entries: u16, no_flow_control: bool, now: Instant) {
        if self.phase == Phase::Connecting {
            self.timeouts.step_deadline = Some(now.plus(self.step_timeout));
        }
        self.sender.set_flow_control(entries, no_flow_control);
    }

    /// Sizes the connection for a queue of `entries` after Connect has succeeded. If the host disabled SQ
    /// flow control (`no_flow_control`), SQHD is FFFFh and successful reads need no response capsule. `io` is
    /// true for an I/O queue.
    pub fn connected(&mut self, entries: u16, no_flow_control: bool, io: bool) {
        if self.phase == Phase::Connecting {
            self.phase = Phase::Running;
            self.timeouts.step_deadline = None;
        }
        self.commands.resize(entries);
        let (staging_bytes, sending_bytes_max) = if io {
            (STAGING_BYTES_IO, SENDING_BYTES_MAX)
        } else {
            (STAGING_BYTES_ADMIN, STAGING_BYTES_ADMIN)
        };
        self.staging.grow(staging_bytes);
        self.sending_bytes_max = sending_bytes_max;
        self.sender.connected(entries, no_flow_control);
    }

    /// Returns the SQE of the command in `slot`.
    #[must_use]
    pub fn sqe(&self, slot: Slot) -> &Sqe {
        &self.commands.get(slot).sqe
    }

    /// Returns the slot of the outstanding command with identifier `cid`.
    #[must_use]
    pub fn find(&self, cid: u16) -> Option<Slot> {
        self.commands.find(cid)
    }

    /// Returns the number of outstanding commands.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.commands.outstanding()
    }

    /// Returns true if unsent replies exceed the limit, so that no commands are accepted.
    #[must_use]
    pub fn is_congested(&self) -> bool {
        self.pending_bytes() > self.sending_bytes_max
    }

    /// Returns the number of unsent reply bytes above which the connection is congested.
    #[must_use]
    pub fn sending_bytes_max(&self) -> usize {
        self.sending_bytes_max
    }

    /// Returns the number of unsent reply bytes.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.sender.pending_bytes()
    }

    /// Validates the SGL of a newly arrived command and starts its data transfer.
    ///
    /// # Panics
    /// If `slot` is not the one from the latest [`Event::Command`].
    pub fn admit(&mut self, slot: Slot, transfer: Transfer, now: Instant) -> Admission {
        let entry = self.commands.get(slot);
        let State::Arrived { in_capsule_bytes, digest_ok } = entry.state else {
            panic!("a command must be admitted only once")
        };
        let transfer = match self.check_sgl(&entry.sqe, in_capsule_bytes, transfer) {
            Ok(checked) => checked,
            Err(SglError::Status(status)) => return Admission::Rejected(status),
            Err(SglError::Fatal(fatal, fei)) => {
                self.terminate(fatal, fei, now);
                return Admission::Waiting;
            }
        };
        if !digest_ok {
            return Admission::Rejected(Status::TRANSIENT_TRANSPORT);
        }
        let Transfer::FromHost(len) = transfer else {
            self.commands.get_mut(slot).state = State::Executing;
            return Admission::Ready(None);
        };
        if in_capsule_bytes > 0 {
            return self.take_in_capsule_data();
        }
        self.commands.get_mut(slot).state = State::WaitBuffer { len };
        self.waiting.push_back(slot);
        self.send_r2ts(now);
        Admission::Waiting
    }

    /// Lets the host abandon the executing command in `slot` by reusing its identifier. For commands without
    /// data or side effects that may never complete.
    pub fn park(&mut self, slot: Slot) {
        self.commands.park(slot);
    }

    /// Sends R2Ts for waiting commands while buffers are available.
    fn send_r2ts(&mut self, now: Instant) {
        while let Some(len) = self.wants_r2t_buffer()
            && let Some(buf) = self.buffers.try_alloc(len)
        {
            self.send_r2t(buf, now);
        }
    }

    /// Validates the SGL against the transfer (Base, section 4.1.2; TCP, section 3.4.1).
    fn check_sgl(&self, sqe: &Sqe, in_capsule_bytes: u32, transfer: Transfer) -> Result<Transfer, SglError> {
        use crate::wire::sqe::{SGL_IN_CAPSULE, SGL_TRANSPORT};
        let reject = |status| Err(SglError::Status(status));
        if !sqe.has_supported_pointers() {
            return reject(Status::INVALID_FIELD);
        }
        let (expected_bytes, from_host) = match transfer {
            Transfer::None | Transfer::ToHost(0) | Transfer::FromHost(0) => return Ok(Transfer::None),
            Transfer::ToHost(len) => (len, false),
            Transfer::FromHost(len) => (len, true),
        };
        let sgl_bytes = sqe.sgl.length.get();
        match sqe.sgl.identifier {
            SGL_IN_CAPSULE if !from_host => reject(Status::INVALID_FIELD),
            SGL_IN_CAPSULE if sqe.sgl.address.get() != 0 => reject(Status::SGL_OFFSET_INVALID),
            SGL_IN_CAPSULE if sgl_bytes > in_capsule_bytes => reject(Status::DATA_SGL_LENGTH_INVALID),
            // The capsule carries more than its SGL describes: the PDU's length is wrong.
            SGL_IN_CAPSULE if sgl_bytes < in_capsule_bytes => {
                Err(SglError::Fatal(FatalError::InvalidHeader, 4))
            }
            SGL_TRANSPORT if in_capsule_bytes > 0 => Err(SglError::Fatal(FatalError::InvalidHeader, 4)),
            SGL_IN_CAPSULE | SGL_TRANSPORT
                if sgl_bytes > self.max_transfer_bytes || sgl_bytes != expected_bytes =>
            {
                reject(Status::DATA_SGL_LENGTH_INVALID)
            }
            SGL_IN_CAPSULE | SGL_TRANSPORT => Ok(transfer),
            _ => reject(Status::SGL_TYPE_INVALID),
        }
    }

    /// Returns the size in bytes of the buffer that in-capsule data or the next R2T is waiting for, if any.
    #[must_use]
    pub fn wants_buffer(&self) -> Option<usize> {
        match self.receive {
            Receive::Capsule { len, wants_buffer: true, .. } => Some(len),
            _ => self.wants_r2t_buffer(),
        }
    }

    /// Returns the pool from which to allocate the buffer for [`Self::wants_buffer`].
    #[must_use]
    pub fn buffers(&self) -> &BufPool {
        let is_urgent = matches!(self.receive, Receive::Capsule { wants_buffer: true, .. });
        if is_urgent { &self.urgent_buffers } else { &self.buffers }
    }

    fn wants_r2t_buffer(&self) -> Option<usize> {
        let State::WaitBuffer { len } = self.commands.get(*self.waiting.front()?).state else {
            unreachable!("a waiting command is in state WaitBuffer")
        };
        let fits = self.receiving_bytes == 0 || self.receiving_bytes + len <= RECEIVING_BYTES_MAX;
        (fits && self.phase != Phase::Closing).then_some(len as usize)
    }

    /// Supplies the buffer requested by [`Self::wants_buffer`].
    pub fn supply_buffer(&mut self, buf: BufMut, now: Instant) {
        if let Receive::Capsule { slot, len, wants_buffer: true, .. } = self.receive {
            if buf.len() == len {
                self.in_capsule_ready = Some((slot, self.copy_in_capsule_data(buf)));
            }
        } else if self.wants_r2t_buffer() == Some(buf.len()) {
            self.send_r2t(buf, now);
        }
    }

    /// Requests all of a command's data with a single R2T (TCP, section 3.4.4).
    fn send_r2t(&mut self, buf: BufMut, now: Instant) {
        let slot = self.waiting.pop_front().expect("a command is waiting for this buffer");
        let len = buf.len() as u32;
        let entry = self.commands.get_mut(slot);
        entry.state = State::Receiving { buf, received: 0, digest_ok: true };
        let cid = entry.sqe.cid.get();
        if self.receiving_bytes == 0 {
            self.timeouts.data_since = Some(now);
        }
        self.receiving_bytes += len;
        self.receiving_large += usize::from(len >= LARGE_BYTES);
        self.push(Reply::R2t { cid, slot: slot.0, len }, now);
    }

    /// Completes a command. `data` is sent first, zero-padded to the command's SGL length.
    pub fn complete(&mut self, slot: Slot, mut cqe: Cqe, data: Option<Buf>, now: Instant) {
        let entry = self.commands.release(slot);
        match entry.state {
            State::WaitBuffer { .. } => self.waiting.retain(|waiting| *waiting != slot),
            State::WaitInCapsuleBuffer => {
                if let Receive::Capsule { wants_buffer, .. } = &mut self.receive {
                    *wants_buffer = false;
                }
            }
            _ => {}
        }
        cqe.cid = entry.sqe.cid;
        if self.closed.is_none() {
            let expected_bytes = entry.sqe.sgl.length.get() as usize;
            let zeroes = data.as_ref().map_or(0, |data| expected_bytes.saturating_sub(data.len()));
            self.push(Reply::Done { cqe, data, zeroes }, now);
        }
    }

    fn push(&mut self, reply: Reply, now: Instant) {
        if !self.sender.has_pending() {
            self.timeouts.unread_since = Some(now);
        }
        self.sender.push(reply);
    }

    /// Terminates the connection with a C2HTermReq (TCP, section 3.5).
    fn terminate(&mut self, fatal: FatalError, fei: u32, now: Instant) {
        if self.closed.is_none() {
            // architecture: allows to_vec, because the connection ends
            let offending = self.staging.front(128).to_vec();
            self.push(Reply::Terminate { fatal, fei, offending }, now);
            self.close(Closed::ProtocolError(fatal), now);
        }
    }

    fn close(&mut self, reason: Closed, now: Instant) {
        self.phase = Phase::Closing;
        self.closed = Some(reason);
        self.receive = Receive::Closed { reported: false };
        self.staging.clear();
        self.timeouts = Timeouts { step_deadline: Some(now.plus(TERM_REQ_TIMEOUT)), ..Timeouts::default() };
    }

    /// Gathers the next bytes to send into `slices`. Returns the number of slices, or 0 if there is no
    /// output.
    pub fn send_slices<'a>(&'a mut self, slices: &mut [std::io::IoSlice<'a>]) -> usize {
        self.sender.gather(slices)
    }

    /// Returns true if there is unsent output.
    #[must_use]
    pub fn has_output(&self) -> bool {
        self.sender.has_pending()
    }

    /// Records that `n` bytes of [`Self::send_slices`] were sent.
    pub fn sent(&mut self, n: usize, now: Instant) {
        self.sender.advance(n);
        self.timeouts.unread_since = self.sender.has_pending().then_some(now);
    }

    /// Returns when to call [`Self::handle_timeout`]. Any other call may change the deadline.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let timeouts = &self.timeouts;
        let stalls = [timeouts.pdu_since, timeouts.data_since, timeouts.unread_since];
        let stall = stalls.into_iter().flatten().min().map(|since| since.plus(STALL_TIMEOUT));
        stall.into_iter().chain(timeouts.step_deadline).min().unwrap_or(Instant::FAR_FUTURE)
    }

    /// Closes the connection if its deadline has passed.
    pub fn handle_timeout(&mut self, now: Instant) {
        if now >= self.deadline() {
            self.sender.clear();
            if self.closed.is_none() {
                self.close(Closed::TimedOut, now);
            }
        }
    }

    /// Returns true if the connection is closed and has no output left.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.closed.is_some() && !self.sender.has_pending()
    }
}

/// Why an SGL is invalid.
enum SglError {
    Status(Status),
    Fatal(FatalError, u32),
}
