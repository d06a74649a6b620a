//! The receive path: parses the byte stream into PDUs.

use std::io::IoSliceMut;

use ashlar_codec::{crc32c, crc32c_append};
use ashlar_env::clock::Instant;
use ashlar_env::memcpy::{self, CopyPath};
use zerocopy::FromBytes;

use super::{Closed, Event, Phase, Session, TaskId};
use crate::limits::{PING_BYTES_MAX, RECV_SEGMENT_BYTES, TEXT_BYTES_MAX};
use crate::wire::response::RejectReason;
use crate::wire::{BHS_BYTES, Bhs, DIGEST_BYTES, LoginStatus, opcode, padding};

/// The receiver's position in the PDU stream.
pub(super) enum Receive {
    /// At the start of a PDU.
    Header,
    /// Paused after the header of an announced command; `len` bytes of immediate data follow.
    Command { id: TaskId, len: u32 },
    /// In a data segment with `remaining` of `len` bytes left; `crc` covers the bytes received so far.
    Payload { sink: Sink, len: u32, remaining: u32, crc: u32 },
    /// Before the padding and digest of a data segment of `len` bytes.
    Trailer { sink: Sink, len: u32, crc: u32 },
    /// Nothing more is received. `reported` is true once [`Event::Closed`] has been emitted.
    Closed { reported: bool },
}

/// The destination of a PDU's data segment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sink {
    /// A command's buffers. `ends` is true if the PDU ends its sequence.
    Task { id: TaskId, ends: bool },
    /// A heap buffer for the opcode's handler, which gets at most `keep` bytes.
    Collect { keep: u32 },
    /// The data is discarded.
    Discard,
}

impl Receive {
    /// Discards the rest of the current data segment if it belongs to task `ended`.
    pub fn forget(&mut self, ended: TaskId) {
        match self {
            Self::Payload { sink, .. } | Self::Trailer { sink, .. } => {
                if matches!(sink, Sink::Task { id, .. } if *id == ended) {
                    *sink = Sink::Discard;
                }
            }
            Self::Command { id, len } if *id == ended => {
                *self = Self::payload(Sink::Discard, *len);
            }
            _ => {}
        }
    }

    /// Returns the state at the start of a data segment of `len` bytes.
    pub const fn payload(sink: Sink, len: u32) -> Self {
        Self::Payload { sink, len, remaining: len, crc: 0 }
    }
}

/// From this size in bytes, receiving a data segment without a copy is worth the extra system calls.
pub(super) const LARGE_BYTES: u32 = 16 << 10;
/// After a large data segment, more are expected until this many small PDUs have arrived.
pub(super) const PDUS_BETWEEN_LARGE: u8 = 4;

impl Session {
    /// Returns the slices to receive into, in order: a command's buffer, then the staging buffer. Both are
    /// empty once receiving has stopped.
    pub fn recv_slices(&mut self) -> [IoSliceMut<'_>; 2] {
        let before_data = if self.large > 0 { self.bytes_before_data() } else { usize::MAX };
        let mut direct: &mut [u8] = &mut [];
        match self.receive {
            Receive::Closed { .. } => return [IoSliceMut::new(&mut []), IoSliceMut::new(&mut [])],
            Receive::Payload { sink: Sink::Task { id, .. }, remaining, .. } => {
                assert_eq!(self.staging.len(), 0, "staged bytes must be consumed before more are received");
                if let Some(incoming) = self.tasks.incoming(id) {
                    let free = incoming.buffer.from(incoming.at as usize);
                    let len = free.len().min(remaining as usize);
                    direct = &mut free[..len];
                }
            }
            _ => {}
        }
        let dropped = direct.is_empty() && matches!(self.receive, Receive::Payload { .. });
        let limit = if dropped { usize::MAX } else { before_data };
        let spare = self.staging.spare();
        let behind = limit.min(spare.len());
        [IoSliceMut::new(direct), IoSliceMut::new(&mut spare[..behind])]
    }

    /// Returns how many bytes can be staged without including data of the next PDU, which would then need a
    /// copy.
    fn bytes_before_data(&self) -> usize {
        let next = BHS_BYTES + self.header_digest_bytes();
        let digest = if self.has_data_digest() { DIGEST_BYTES } else { 0 };
        let staged = self.staging.len();
        match self.receive {
            Receive::Payload { len, .. } | Receive::Trailer { len, .. } => {
                (padding(len as usize) + digest + next).saturating_sub(staged)
            }
            Receive::Header => {
                let segments = Bhs::read_from_prefix(self.staging.staged());
                let segments = segments.map_or(0, |(header, _)| header.length.ahs_bytes());
                (next + segments).saturating_sub(staged).max(1)
            }
            // A command is waiting for a buffer, which is rare.
            Receive::Command { .. } | Receive::Closed { .. } => usize::MAX,
        }
    }

    /// Reports that `n` bytes were received into [`Self::recv_slices`]. 0 means end of stream.
    pub fn received(&mut self, n: usize, now: Instant) {
        if self.closed.is_some() {
            return;
        }
        if n == 0 {
            if self.refuses_at().is_some() {
                // The authentication failure is still sent after its delay, even on a half-closed connection.
                self.receive = Receive::Closed { reported: true };
                return;
            }
            return self.close(Closed::ByInitiator, now);
        }
        self.timeouts.record_receive(now);
        let mut direct = 0;
        if let Receive::Payload { sink: Sink::Task { id, .. }, remaining, .. } = self.receive
            && let Some(incoming) = self.tasks.incoming(id)
        {
            let free = incoming.buffer.from(incoming.at as usize).len();
            direct = n.min(remaining as usize).min(free);
        }
        if direct > 0 {
            self.payload_arrived(direct, now);
        }
        self.staging.filled(n - direct);
    }

    /// Returns the next event. `None` means that the caller must receive more bytes, supply the requested
    /// buffer, or establish or refuse the login.
    pub fn next_event(&mut self, now: Instant) -> Option<Event> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Some(event);
            }
            let continues = match self.receive {
                Receive::Closed { reported } => {
                    self.receive = Receive::Closed { reported: true };
                    return self.closed.filter(|_| !reported).map(Event::Closed);
                }
                Receive::Command { .. } => false,
                Receive::Payload { sink, remaining, .. } => self.take_payload(sink, remaining, now),
                Receive::Trailer { sink, len, crc } => self.take_trailer(sink, len, crc, now),
                Receive::Header => {
                    self.input_deferred = self.is_backpressured();
                    self.phase != Phase::Held && !self.input_deferred && self.next_pdu(now)
                }
            };
            if !continues
                && self.events.is_empty()
                && !matches!(self.receive, Receive::Closed { reported: false })
            {
                return None;
            }
        }
    }

    /// Moves staged payload bytes to their sink. Returns true on progress.
    fn take_payload(&mut self, sink: Sink, remaining: u32, now: Instant) -> bool {
        let staged = self.staging.len().min(remaining as usize);
        if staged == 0 && remaining > 0 {
            return false;
        }
        let mut n = staged;
        if let Sink::Task { id, .. } = sink
            && let Some(incoming) = self.tasks.incoming(id)
        {
            let free = incoming.buffer.from(incoming.at as usize);
            if !free.is_empty() {
                n = staged.min(free.len());
                memcpy::copy(CopyPath::IscsiReceive, &mut free[..n], self.staging.front(n));
                self.staging.consume(n);
                self.payload_arrived(n, now);
                return true;
            }
        }
        let data = self.staging.front(n);
        let crc = self.has_data_digest();
        if let Sink::Collect { keep } = sink {
            let free = (keep as usize).saturating_sub(self.collected.len());
            // architecture: allows extend_from_slice, because this is text or ping data
            self.collected.extend_from_slice(&data[..free.min(n)]);
        }
        if let Receive::Payload { crc: sum, .. } = &mut self.receive
            && crc
        {
            *sum = crc32c_append(*sum, data);
        }
        self.staging.consume(n);
        self.payload_passed(n, now);
        true
    }

    fn header_digest_bytes(&self) -> usize {
        if self.parameters.header_digest && self.phase != Phase::Login { DIGEST_BYTES } else { 0 }
    }

    fn has_data_digest(&self) -> bool {
        self.parameters.data_digest && self.phase != Phase::Login
    }

    /// Digests and accounts for `n` payload bytes that were written to the command's buffers.
    fn payload_arrived(&mut self, n: usize, now: Instant) {
        let digest = self.has_data_digest();
        if let Receive::Payload { sink: Sink::Task { id, .. }, crc, .. } = &mut self.receive
            && let Some(incoming) = self.tasks.incoming(*id)
            && digest
        {
            *crc = crc32c_append(*crc, &incoming.buffer.from(incoming.at as usize)[..n]);
        }
        self.payload_passed(n, now);
    }

    /// Advances the receive state by `n` payload bytes.
    fn payload_passed(&mut self, n: usize, now: Instant) {
        let Receive::Payload { sink, len, remaining, crc } = self.receive else {
            unreachable!("payload bytes occur only inside a data segment")
        };
        if let Sink::Task { id, .. } = sink
            && let Some(incoming) = self.tasks.incoming(id)
        {
            incoming.at += n as u32;
            self.timeouts.data_since = Some(now);
        }
        let remaining = remaining - n as u32;
        self.receive = match remaining {
            0 => Receive::Trailer { sink, len, crc },
            _ => Receive::Payload { sink, len, remaining, crc },
        };
    }

    /// Consumes the padding and digest of a data segment and dispatches the PDU. Returns false if bytes are
    /// missing.
    fn take_trailer(&mut self, sink: Sink, len: u32, crc: u32, now: Instant) -> bool {
        let pad = padding(len as usize);
        let digest = if self.has_data_digest() && len > 0 { DIGEST_BYTES } else { 0 };
        if self.staging.len() < pad + digest {
            return false;
        }
        let trailer = self.staging.front(pad + digest);
        let crc = if pad > 0 && digest > 0 { crc32c_append(crc, &trailer[..pad]) } else { crc };
        let right = trailer[pad..] == crc.to_le_bytes()[..digest];
        self.staging.consume(pad + digest);
        self.receive = Receive::Header;
        self.timeouts.pdu_since = None;
        if !right {
            // ErrorRecoveryLevel 0 has no recovery from digest errors (section 7.8).
            self.reject_and_close(RejectReason::DataDigest, now);
            return true;
        }
        match sink {
            Sink::Task { id, ends } => self.data_pdu_ended(id, ends, now),
            Sink::Collect { .. } => {
                let data = std::mem::take(&mut self.collected);
                self.pdu(&data, now);
            }
            Sink::Discard => {}
        }
        true
    }

    /// Consumes and dispatches the next PDU header from the staging buffer. Returns false if it is
    /// incomplete.
    fn next_pdu(&mut self, now: Instant) -> bool {
        let digest = self.header_digest_bytes();
        let Ok((header, _)) = Bhs::read_from_prefix(self.staging.staged()) else {
            self.note_partial(now);
            return false;
        };
        let head = BHS_BYTES + header.length.ahs_bytes();
        if self.staging.len() < head + digest {
            self.note_partial(now);
            return false;
        }
        let staged = self.staging.front(head + digest);
        let len = header.length.data_bytes();
        if digest > 0 && staged[head..] != crc32c(&staged[..head]).to_le_bytes() {
            self.close(Closed::ProtocolError, now);
            return true;
        }
        // architecture: allows to_vec, because these are headers
        let segments = if head > BHS_BYTES { staged[BHS_BYTES..head].to_vec() } else { Vec::new() };
        self.staging.consume(head + digest);
        self.current = header;
        self.received_pdus += 1;
        self.large = match self.incoming_bytes - self.unsolicited_bytes {
            _ if len >= LARGE_BYTES => PDUS_BETWEEN_LARGE,
            // Solicited data is still outstanding.
            asked if asked >= LARGE_BYTES as usize => self.large,
            _ => self.large.saturating_sub(1),
        };
        self.timeouts.pdu_since = (!self.staging.is_empty() || len > 0).then_some(now);
        if self.phase == Phase::Login {
            self.login_header(len, &segments, now);
        } else if len > RECV_SEGMENT_BYTES {
            self.reject_and_close(RejectReason::ProtocolError, now);
        } else {
            self.header(len, &segments, now);
        }
        true
    }

    fn note_partial(&mut self, now: Instant) {
        if self.staging.is_empty() {
            self.timeouts.pdu_since = None;
        } else {
            self.timeouts.pdu_since.get_or_insert(now);
        }
    }

    /// Handles a header before full feature phase, where only Login Requests are valid.
    fn login_header(&mut self, len: u32, segments: &[u8], now: Instant) {
        if self.current.kind() != opcode::LOGIN {
            return self.refuse(LoginStatus::InvalidDuringLogin, now);
        }
        if len as usize > TEXT_BYTES_MAX || !segments.is_empty() {
            return self.refuse(LoginStatus::InitiatorError, now);
        }
        self.collect(len, now);
    }

    /// Collects a data segment of `len` bytes for [`Self::pdu`].
    pub(super) fn collect(&mut self, len: u32, now: Instant) {
        self.collected.clear();
        if len == 0 {
            self.timeouts.pdu_since = None;
            return self.pdu(&[], now);
        }
        let is_long = self.current.kind() == opcode::NOP_OUT && !self.discovery;
        let keep = if is_long { PING_BYTES_MAX } else { TEXT_BYTES_MAX };
        self.receive = Receive::payload(Sink::Collect { keep: keep as u32 }, len);
    }

    /// Discards a data segment of `len` bytes.
    pub(super) fn discard(&mut self, len: u32) {
        if self.closed.is_none() && len > 0 {
            self.receive = Receive::payload(Sink::Discard, len);
        }
    }
}
