//! Dispatches PDUs in full feature phase, and handles NOP-Out, Text and Logout.

use ashlar_env::clock::Instant;
use zerocopy::{FromBytes, IntoBytes};

use super::reply::Reply;
use super::{Closed, Phase, Receive, Session};
use crate::limits::{PING_BYTES_MAX, TEXT_BYTES_MAX};
use crate::wire::bhs::FINAL;
use crate::wire::request::{Logout, NopOut, Text};
use crate::wire::response::RejectReason;
use crate::wire::{NO_TAG, opcode};

impl Session {
    /// Dispatches a header in full feature phase; `len` bytes of data follow.
    pub(super) fn header(&mut self, len: u32, segments: &[u8], now: Instant) {
        let kind = self.current.kind();
        let scsi = matches!(kind, opcode::SCSI_COMMAND | opcode::TASK_MANAGEMENT | opcode::DATA_OUT);
        if scsi && self.discovery {
            return self.reject_and_close(RejectReason::ProtocolError, now);
        }
        match kind {
            opcode::SCSI_COMMAND => return self.command(len, segments, now),
            opcode::DATA_OUT if segments.is_empty() => return self.data_out(len, now),
            _ => {}
        }
        let reason = match kind {
            opcode::NOP_OUT | opcode::TASK_MANAGEMENT | opcode::TEXT | opcode::LOGOUT
                if !segments.is_empty() =>
            {
                RejectReason::InvalidField
            }
            opcode::NOP_OUT => return self.collect(len, now),
            opcode::TEXT if len as usize <= TEXT_BYTES_MAX => return self.collect(len, now),
            opcode::TASK_MANAGEMENT | opcode::LOGOUT if len == 0 => return self.collect(0, now),
            opcode::SNACK => RejectReason::Snack,
            opcode::TASK_MANAGEMENT..=opcode::LOGOUT => RejectReason::ProtocolError,
            _ => RejectReason::NotSupported,
        };
        self.reject(reason, now);
        self.discard(len);
    }

    /// Dispatches a PDU whose data segment has been collected.
    pub(super) fn pdu(&mut self, data: &[u8], now: Instant) {
        match self.current.kind() {
            opcode::LOGIN => self.login_request(data, now),
            opcode::NOP_OUT => self.nop_out(data, now),
            opcode::TASK_MANAGEMENT => self.task_management(now),
            opcode::TEXT => self.text(data, now),
            opcode::LOGOUT => self.logout(now),
            _ => unreachable!("no other opcode is collected"),
        }
    }

    /// Returns true if the current PDU is immediate or its CmdSN is accepted by the command window.
    pub(super) fn in_window(&mut self, cmd_sn: u32) -> bool {
        self.current.is_immediate() || self.window.record_arrival(cmd_sn)
    }

    /// Rejects the current PDU and makes its CmdSN available again.
    pub(super) fn reject_numbered(&mut self, cmd_sn: u32, reason: RejectReason, now: Instant) {
        if !self.current.is_immediate() {
            self.window.rejected(cmd_sn);
        }
        self.reject(reason, now);
    }

    /// Handles a NOP-Out (RFC 7143, section 11.18).
    fn nop_out(&mut self, data: &[u8], now: Instant) {
        let pdu = NopOut::read_from_bytes(self.current.as_bytes()).expect("every BHS is 48 bytes");
        if pdu.itt.get() == NO_TAG {
            // A response to the target's ping, or a keep-alive.
            if !self.current.is_immediate() || pdu.flags & FINAL == 0 {
                return self.reject(RejectReason::ProtocolError, now);
            }
            if pdu.ttt.get() != NO_TAG {
                self.ping_response(pdu.ttt.get(), now);
            }
            return;
        }
        if !self.in_window(pdu.cmd_sn.get()) {
            return;
        }
        if pdu.flags & FINAL == 0 || pdu.ttt.get() != NO_TAG {
            return self.reject_numbered(pdu.cmd_sn.get(), RejectReason::ProtocolError, now);
        }
        let limit = PING_BYTES_MAX.min(self.parameters.send_segment_bytes as usize);
        let data = data[..data.len().min(limit)].into();
        self.push(Reply::Nop { tag: pdu.itt.get(), ttt: NO_TAG, data }, now);
    }

    /// Handles a complete Text Request.
    fn text(&mut self, data: &[u8], now: Instant) {
        let pdu = Text::read_from_bytes(self.current.as_bytes()).expect("every BHS is 48 bytes");
        if !self.in_window(pdu.cmd_sn.get()) {
            return;
        }
        match self.texts.take(&pdu, data) {
            Ok((ttt, flags, text)) => {
                self.push(Reply::Text { tag: pdu.itt.get(), ttt, flags, text }, now);
            }
            Err(reason) => self.reject_numbered(pdu.cmd_sn.get(), reason, now),
        }
    }

    /// Handles a Logout Request (RFC 7143, section 11.14). The session closes once its tasks have completed.
    fn logout(&mut self, now: Instant) {
        let pdu = Logout::read_from_bytes(self.current.as_bytes()).expect("every BHS is 48 bytes");
        if !self.in_window(pdu.cmd_sn.get()) {
            return;
        }
        let tag = pdu.itt.get();
        let refused = match pdu.reason & !FINAL {
            0 => None,
            1 if pdu.cid.get() == self.cid => None,
            1 => Some(1),
            2 => Some(2),
            _ => return self.reject_numbered(pdu.cmd_sn.get(), RejectReason::InvalidField, now),
        };
        if let Some(response) = refused {
            return self.push_logout(tag, response, now);
        }
        self.phase = Phase::LoggingOut { tag };
        self.receive = Receive::Closed { reported: true };
        self.staging.clear();
        self.timeouts.logging_out(now);
        self.abort_unstarted(now);
        self.maybe_logged_out(now);
    }

    fn push_logout(&mut self, tag: u32, response: u8, now: Instant) {
        let wait = self.parameters.time_to_wait;
        let retain = self.parameters.time_to_retain;
        self.push(Reply::Logout { tag, response, wait, retain }, now);
    }

    /// Sends the Logout Response if a logout is pending and no task is left.
    pub(super) fn maybe_logged_out(&mut self, now: Instant) {
        if let Phase::LoggingOut { tag } = self.phase
            && self.tasks.len() == 0
        {
            self.push_logout(tag, 0, now);
            self.close(Closed::LoggedOut, now);
        }
    }
}
