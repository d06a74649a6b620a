//! A sans-IO iSCSI session with a single connection (RFC 7143). It turns received bytes into commands and
//! their Data-Out, and completions into bytes to send. It handles login, PDUs, digests, sequence numbers and
//! data transfer, but does not interpret SCSI commands.
//!
//! The caller runs this loop:
//!
//! * Receive into [`Session::recv_slices`] and report the length to [`Session::received`].
//! * Drain [`Session::next_event`], and call [`Session::admit`] with each command's Data-Out length.
//! * Execute a command once it has its data and [`Session::is_enabled`], then call [`Session::complete`].
//! * Supply buffers while [`Session::wants_buffer`] requests them.
//! * Send [`Session::send_slices`] and report the length to [`Session::sent`].
//! * Call [`Session::handle_timeout`] at [`Session::deadline`].
//!
//! **Memory.** Before login completes, a connection holds [`STAGING_BYTES_BEFORE_LOGIN`] of receive buffer
//! and at most 16 KiB of text. Afterwards it holds its staging buffer, about 300 bytes per command at the
//! peak queue depth, and these pool buffers:
//!
//! * up to [`UNSOLICITED_BYTES_MAX`] (or one command's data) for unsolicited data;
//! * in addition, up to [`RECEIVING_BYTES_MAX`] (or one command's data) for Data-Out that is in flight or
//!   whose command is dormant;
//! * those of commands that are executing or waiting to be sent. The caller keeps executing reads and queued
//!   replies within [`SENDING_BYTES_MAX`] together.
//!
//! Text and NOP-In responses are allocated outside the pool. Request processing pauses while more than
//! [`TEXT_NOP_BYTES_MAX`] of them are unsent. A discovery session, which any peer may open, pauses at
//! [`SENDING_BYTES_DISCOVERY`] of replies of any kind. The pool enforces the limit across all sessions of a
//! host ([`ashlar_env::buf::BufOwner`]).
//!
//! **Deadlock avoidance.** Unsolicited data precedes, in the TCP stream, data that other commands are waiting
//! for. If no buffer is available for it, receiving pauses only if no other command of this session is
//! waiting for data, and no confirmation for a response. Otherwise the command fails with BUSY and its data is
//! discarded. No R2T is sent during a pause.
//!
//! A write that is dormant, or waits for the buffer for its R2T, holds no buffer of that pool: its first burst is
//! in a separate pool. Conversely, a write that has buffers for its whole transfer never queues for its R2T.
//! Otherwise waiting writes could hold all the buffers that they are waiting for.

mod admission;
mod command;
mod confirmation;
mod data_out;
mod data_out_buffer;
mod incoming;
mod login_phase;
mod order;
mod receive;
mod reply;
mod request;
mod send;
mod task_management;
mod tasks;
#[cfg(test)]
pub(crate) mod tests;
mod text;
mod timers;
mod window;

use std::collections::VecDeque;
use std::net::SocketAddr;

use ashlar_env::clock::Instant;
use ashlar_env::memcpy::CopyPath;
use ashlar_env::{BufPool, Rng};
use ashlar_target_common::staging::Staging;

use crate::limits::{IMMEDIATE_COMMANDS_MAX, Limits, QUEUE_DEPTH_MAX};
use crate::login::chap::Challenge;
use crate::login::parameters::Parameters;
use crate::login::{Established, Login, LoginFailure};
use crate::scsi::{Completion, Data, Request};
use crate::view::CurrentTargets;
use crate::wire::Bhs;
use crate::wire::response::RejectReason;
pub use admission::Admission;
use confirmation::Probes;
use login_phase::LoginState;
use order::R2tQueue;
pub use order::TaskOrder;
use receive::Receive;
use reply::{Done, Reply, Residual};
pub use send::BATCH_SLICES as SEND_SLICES_MAX;
use send::{CommandNumbers, Sender};
use task_management::Drain;
use tasks::{State, Tasks};
use text::Texts;
use timers::Timeouts;
use window::Window;

/// Staging buffer size in bytes before login completes: enough for headers and some text.
pub const STAGING_BYTES_BEFORE_LOGIN: usize = 4096;
/// Staging buffer size in bytes of a discovery session.
pub const STAGING_BYTES_DISCOVERY: usize = 8192;
/// Staging buffer size in bytes of a normal session: about 30 writes of 4 KiB per system call.
pub const STAGING_BYTES: usize = 128 << 10;
/// Limit in bytes on the buffers of commands with Data-Out in flight. Above it, no further R2Ts are sent.
pub const RECEIVING_BYTES_MAX: usize = 16 << 20;
/// Limit in bytes on the unsolicited data of commands that are still receiving or waiting. A command that
/// would exceed it fails with BUSY.
pub const UNSOLICITED_BYTES_MAX: usize = 16 << 20;
/// Receiving pauses while more than this many reply bytes are unsent. A read is not started if its data plus
/// the unsent bytes would exceed the limit, unless it is the only one.
pub const SENDING_BYTES_MAX: usize = 4 << 20;

/// Request processing pauses while more than this many bytes of Text and NOP-In responses are unsent.
pub const TEXT_NOP_BYTES_MAX: usize = 256 << 10;
/// A discovery session pauses request processing while more than this many reply bytes are unsent.
pub const SENDING_BYTES_DISCOVERY: usize = 16 << 10;

/// Identifies a command within its session, from arrival to completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskId(pub u16);

/// An event for the caller to handle.
#[derive(Debug)]
pub enum Event {
    /// Login negotiation has succeeded. Register the session, then call [`Session::establish`] or
    /// [`Session::refuse`].
    LoggedIn(Box<Established>),
    /// The login failed; the connection is about to close.
    LoginFailed(Box<LoginFailure>),
    /// A command arrived; see [`Session::request`]. Commands are announced in arrival order.
    Command(TaskId),
    /// The Data-Out of an admitted command is complete.
    Data(TaskId, Data),
    /// An executing command was aborted and need not take effect. Only the task management function still
    /// waits for it.
    Aborted(TaskId),
    /// A task management function affects more than this session's tasks, which have been handled already.
    /// See [`Session::finish_management`].
    Manage(Management),
    /// The [`Session::quiesce`] request with this job number has completed.
    Quiesced(u64),
    /// The initiator has proved the confirmations up to this number; see [`Session::confirm`].
    Confirmed(u64),
    /// The initiator is active but has never responded to a ping, so it cannot prove a confirmation.
    IgnoresPings,
    /// Nothing more will be received. Send the remaining output, then close the connection.
    Closed(Closed),
}

/// A task management function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Management {
    /// Its initiator task tag.
    pub tag: u32,
    /// The function code; see [`crate::wire::request::function`].
    pub function: u8,
    /// The logical unit.
    pub lun: u64,
}

/// The reason why a connection closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closed {
    /// The initiator closed the connection.
    ByInitiator,
    /// The target dropped the session.
    ByTarget,
    /// The initiator logged out.
    LoggedOut,
    /// The login failed.
    LoginFailed,
    /// The initiator violated the protocol.
    ProtocolError,
    /// The initiator timed out.
    TimedOut,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Login Requests are being processed.
    Login,
    /// The final Login Response, success or failure, is being held back.
    Held,
    Full,
    /// The Logout Response waits for the remaining tasks.
    LoggingOut {
        tag: u32,
    },
    /// Nothing more is received.
    Closing,
}

/// The protocol state of one iSCSI connection. The module documentation describes how to drive it.
pub struct Session {
    phase: Phase,
    buffers: BufPool,
    /// The pool handle for writes whose data is all unsolicited.
    unsolicited_buffers: BufPool,
    /// The separate pool for the first bursts of writes that wait for an R2T.
    first_burst_buffers: BufPool,
    depth: u16,
    staging: Staging,
    receive: Receive,
    /// Non-zero while large data segments are expected. Counts down with each small PDU, unless large data
    /// has been solicited.
    large: u8,
    /// The header of the current PDU.
    current: Bhs,
    /// True if staged PDUs may be unprocessed because of send backpressure.
    input_deferred: bool,
    /// The data segment of the current PDU, unless it is command data.
    collected: Vec<u8>,
    events: VecDeque<Event>,
    login_state: Option<Box<LoginState>>,
    parameters: Parameters,
    discovery: bool,
    cid: u16,
    texts: Texts,
    window: Window,
    tasks: Tasks,
    waiting: R2tQueue,
    /// The command that is waiting for a buffer for its unsolicited data.
    awaiting_buffer: Option<TaskId>,
    /// Buffer bytes of commands that are receiving Data-Out or are dormant.
    incoming_bytes: usize,
    /// The part of `incoming_bytes` that is unsolicited data of commands without an R2T so far.
    unsolicited_bytes: usize,
    drains: Vec<Drain>,
    sender: Sender,
    closed: Option<Closed>,
    timeouts: Timeouts,
    probes: Probes,
    /// PDUs received since the last [`Self::take_pdu_counts`].
    received_pdus: u64,
}

impl Session {
    /// Creates the session for a connection accepted at address `local`. `first_bursts` must be a different
    /// pool than `buffers`; see [`Limits::first_burst_plan`]. Both are charged to the owner of `buffers`.
    #[must_use]
    pub fn new(
        limits: &Limits,
        targets: CurrentTargets,
        local: SocketAddr,
        buffers: BufPool,
        first_bursts: &BufPool,
        rng: &impl Rng,
        now: Instant,
    ) -> Self {
        let depth = limits.queue_depth.clamp(1, QUEUE_DEPTH_MAX);
        let login = Login::new(targets.get(), local, Challenge::generate(rng))
            .with_unsolicited_data(limits.unsolicited_data);
        Self {
            phase: Phase::Login,
            unsolicited_buffers: buffers.for_owner(buffers.owner().urgent()),
            first_burst_buffers: first_bursts.for_owner(buffers.owner().urgent()),
            buffers,
            depth,
            staging: Staging::new(STAGING_BYTES_BEFORE_LOGIN, CopyPath::IscsiReceive),
            receive: Receive::Header,
            large: 0,
            current: zerocopy::FromZeros::new_zeroed(),
            input_deferred: false,
            collected: Vec::new(),
            events: VecDeque::new(),
            login_state: Some(Box::new(LoginState::new(login, limits.chap_failure_delay))),
            parameters: Parameters::default(),
            discovery: false,
            cid: 0,
            texts: Texts::new(targets, local),
            window: Window::new(0, depth),
            tasks: Tasks::new(usize::from(depth + IMMEDIATE_COMMANDS_MAX)),
            waiting: R2tQueue::default(),
            awaiting_buffer: None,
            incoming_bytes: 0,
            unsolicited_bytes: 0,
            drains: Vec::new(),
            sender: Sender::default(),
            closed: None,
            timeouts: Timeouts::new(now, limits.login_timeout),
            probes: Probes::default(),
            received_pdus: 0,
        }
    }

    /// Returns the request of an outstanding command.
    #[must_use]
    pub fn request(&self, id: TaskId) -> &Request {
        &self.tasks.get(id).request
    }

    /// Returns the number of commands that have arrived and not completed.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.tasks.len()
    }

    /// Returns the current ordering state, for use with [`Self::is_enabled`].
    #[must_use]
    pub fn task_order(&self) -> TaskOrder {
        TaskOrder::of(&self.tasks)
    }

    /// Returns true if the task attributes of the outstanding commands allow command `id` to start.
    #[must_use]
    pub fn is_enabled(&self, id: TaskId, task_order: TaskOrder) -> bool {
        task_order.enables(self.tasks.get(id))
    }

    /// Returns true if receiving should pause because too many replies are unsent.
    #[must_use]
    pub fn is_congested(&self) -> bool {
        self.pending_bytes() > SENDING_BYTES_MAX || self.is_backpressured()
    }

    /// Returns true if request processing must pause until the initiator has read earlier responses.
    fn is_backpressured(&self) -> bool {
        if self.discovery {
            self.pending_bytes() > SENDING_BYTES_DISCOVERY
        } else {
            self.sender.text_nop_bytes() > TEXT_NOP_BYTES_MAX
        }
    }

    /// Returns the number of unsent reply bytes.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.sender.pending_bytes()
    }

    /// Returns true if [`Self::next_event`] can make progress without receiving more bytes.
    #[must_use]
    pub fn has_events(&self) -> bool {
        !self.events.is_empty() || self.input_deferred && !self.is_backpressured()
    }

    /// Returns the numbers of PDUs received and of PDUs encoded for sending since the previous call.
    pub fn take_pdu_counts(&mut self) -> (u64, u64) {
        (std::mem::take(&mut self.received_pdus), self.sender.take_pdus())
    }

    /// Completes a command. An aborted command gets no response.
    ///
    /// # Panics
    /// If the command is still receiving Data-Out.
    pub fn complete(&mut self, id: TaskId, completion: Completion, now: Instant) {
        let state = &self.tasks.get(id).state;
        assert!(
            !matches!(state, State::Incoming(_)),
            "a command must not complete while it is receiving Data-Out"
        );
        self.end(id, self.final_completion(id, completion), now);
    }

    fn end(&mut self, id: TaskId, completion: Completion, now: Instant) {
        let tag = self.tasks.tag(id);
        let task = self.tasks.get(id);
        let aborted = task.aborted;
        let in_bytes = task.request.in_bytes;
        let r2ts = if let State::Incoming(incoming) = &task.state { incoming.r2t_sn } else { task.r2ts };
        let (needed, expected) = match task.request.out_bytes {
            0 if task.wanted > 0 && completion.data.is_none() => (task.wanted, in_bytes),
            0 => (completion.data.bytes() as u32, in_bytes),
            out_bytes => (task.wanted, out_bytes),
        };
        self.release(id);
        if !aborted && self.closed.is_none() {
            let residual = Residual::from_lengths(needed, expected);
            let Completion { status, sense, data } = completion;
            self.push(Reply::Done(Done { tag, status, sense, data, in_bytes, residual, r2ts }), now);
        }
        self.on_task_ended(id, now);
    }

    /// Frees a task and its resources.
    fn release(&mut self, id: TaskId) {
        self.receive.forget(id);
        if self.awaiting_buffer == Some(id) {
            self.awaiting_buffer = None;
        }
        if !self.tasks.get(id).immediate {
            self.window.task_ended();
        }
        self.uncharge(id);
        if let State::Incoming(incoming) = self.tasks.release(id) {
            self.incoming_bytes -= incoming.buffer.len();
            self.unsolicited_bytes -= incoming.unsolicited_bytes;
            self.waiting.remove(id);
        }
    }

    fn push(&mut self, reply: Reply, now: Instant) {
        if !self.sender.has_pending() {
            self.timeouts.unread_since = Some(now);
        }
        self.sender.push(reply);
    }

    /// Rejects the current PDU.
    fn reject(&mut self, reason: RejectReason, now: Instant) {
        let header = Box::new(self.current);
        self.push(Reply::Reject { reason, header }, now);
    }

    /// Rejects the current PDU and closes the connection.
    fn reject_and_close(&mut self, reason: RejectReason, now: Instant) {
        self.reject(reason, now);
        self.close(Closed::ProtocolError, now);
    }

    /// Stops receiving. Queued replies are still sent.
    fn close(&mut self, reason: Closed, now: Instant) {
        if self.closed.is_some() {
            return;
        }
        self.phase = Phase::Closing;
        self.closed = Some(reason);
        self.receive = Receive::Closed { reported: false };
        self.staging.clear();
        self.timeouts.closing(now);
    }

    /// Asks the initiator to log out within `seconds` (RFC 7143, section 11.9.1, event 1).
    pub fn ask_for_logout(&mut self, seconds: u16, now: Instant) {
        if self.phase == Phase::Full {
            self.push(Reply::Async { event: 1, seconds }, now);
        }
    }

    /// Notifies the initiator that the session is being dropped (RFC 7143, section 11.9.1, event 3), and
    /// stops receiving.
    pub fn end_session(&mut self, now: Instant) {
        if self.phase == Phase::Full {
            self.push(Reply::Async { event: 3, seconds: 0 }, now);
        }
        self.close(Closed::ByTarget, now);
    }

    /// Fills `slices` with the next bytes to send. Returns the number of slices used; 0 if there is no
    /// output.
    pub fn send_slices<'a>(&'a mut self, slices: &mut [std::io::IoSlice<'a>]) -> usize {
        let numbers = CommandNumbers { expected: self.window.expected(), last: self.window.last() };
        self.sender.gather(slices, numbers)
    }

    /// Returns true if there are bytes to send.
    #[must_use]
    pub fn has_output(&self) -> bool {
        self.sender.has_pending()
    }

    /// Reports that `n` bytes of [`Self::send_slices`] were sent.
    pub fn sent(&mut self, n: usize, now: Instant) {
        self.sender.advance(n);
        self.timeouts.unread_since = self.sender.has_pending().then_some(now);
    }

    /// Returns true once the session is closed and all output has been sent.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.closed.is_some() && !self.sender.has_pending()
    }
}

impl Data {
    fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }
}
