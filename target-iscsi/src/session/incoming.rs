//! The Data-Out of one command: immediate, unsolicited and solicited (RFC 7143, sections 4.2.5.2 and 11.7).

use super::data_out_buffer::DataOutBuffer;
use crate::wire::NO_TAG;
use crate::wire::bhs::FINAL;
use crate::wire::request::DataOut;

/// The receive state of a command's Data-Out. One sequence is open at a time: first the unsolicited one, then
/// one per R2T in order (DataSequenceInOrder). Several R2Ts may be outstanding.
pub(super) struct Incoming {
    pub buffer: DataOutBuffer,
    /// The number of bytes to keep.
    pub take: u32,
    /// The offset of the next byte.
    pub at: u32,
    /// The end offset of the open sequence; an upper bound if it is unsolicited.
    pub burst_end: u32,
    /// True while the unsolicited sequence is open.
    pub unsolicited: bool,
    /// Bytes charged to the session's unsolicited budget; 0 after the first R2T.
    pub unsolicited_bytes: usize,
    /// The next expected DataSN.
    data_sn: u32,
    /// The target transfer tag of the open R2T.
    pub ttt: u32,
    /// The number of outstanding R2Ts after the open one.
    queued: u32,
    /// The end offset of all solicited data.
    solicited_end: u32,
    /// The next R2TSN.
    pub r2t_sn: u32,
    /// True if no memory was available. The command fails with BUSY once its unsolicited data has been
    /// drained.
    pub waited_for_buffer: bool,
}

/// A protocol error in a Data-Out PDU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DataOutError {
    /// The PDU belongs to no open sequence.
    Unexpected,
    /// The PDU is out of order, exceeds its sequence, or has the wrong F bit.
    Sequence,
}

impl Incoming {
    /// Creates the state for a command with `immediate` bytes of immediate data. If `unsolicited` is set,
    /// unsolicited Data-Out follows up to offset `first_end`.
    pub fn new(buffer: DataOutBuffer, take: u32, immediate: u32, unsolicited: bool, first_end: u32) -> Self {
        let burst_end = if unsolicited { first_end } else { immediate };
        Self {
            buffer,
            take,
            at: 0,
            burst_end,
            unsolicited,
            unsolicited_bytes: 0,
            data_sn: 0,
            ttt: NO_TAG,
            queued: 0,
            solicited_end: 0,
            r2t_sn: 0,
            waited_for_buffer: false,
        }
    }

    /// Validates a Data-Out header and advances DataSN. Returns true if the PDU ends its sequence.
    pub fn check(&mut self, pdu: &DataOut) -> Result<bool, DataOutError> {
        let len = pdu.length.data_bytes();
        let is_final = pdu.flags & FINAL != 0;
        let open = if pdu.ttt.get() == NO_TAG { self.unsolicited } else { pdu.ttt.get() == self.ttt };
        if !open {
            return Err(DataOutError::Unexpected);
        }
        let end = u64::from(pdu.offset.get()) + u64::from(len);
        let at_end = end == u64::from(self.burst_end);
        let in_order = pdu.data_sn.get() == self.data_sn && pdu.offset.get() == self.at;
        // An unsolicited sequence may end early; a solicited one may not.
        let ends_right = is_final == at_end || is_final && self.unsolicited;
        if !in_order || end > u64::from(self.burst_end) || !ends_right {
            return Err(DataOutError::Sequence);
        }
        // Empty PDUs do not advance the offset, so the length of the sequence does not bound their number.
        self.data_sn = self.data_sn.checked_add(1).ok_or(DataOutError::Sequence)?;
        Ok(is_final)
    }

    /// Closes the open sequence and opens that of the next outstanding R2T, of up to `burst_bytes`.
    pub fn close_burst(&mut self, burst_bytes: u32) {
        self.unsolicited = false;
        if self.queued == 0 {
            self.ttt = NO_TAG;
            return;
        }
        self.queued -= 1;
        self.ttt = tag((self.ttt >> 16) as u16, self.ttt + 1);
        self.data_sn = 0;
        self.burst_end = self.solicited_end.min(self.burst_end + burst_bytes);
    }

    /// Returns true if a sequence is open.
    pub fn is_open(&self) -> bool {
        self.unsolicited || self.ttt != NO_TAG
    }

    /// Returns true if all needed data has been received.
    pub fn is_complete(&self) -> bool {
        self.at >= self.take
    }

    /// Returns true if another R2T may be sent, with at most `r2ts_max` outstanding.
    pub fn may_solicit(&self, r2ts_max: u32) -> bool {
        let sent = if self.ttt == NO_TAG { 0 } else { 1 + self.queued };
        !self.unsolicited && sent < r2ts_max && (sent == 0 || self.solicited_end < self.take)
    }

    /// Solicits the next sequence for the command in `slot`, and returns the fields of its R2T.
    pub fn solicit(&mut self, slot: u16, burst_bytes: u32) -> Solicitation {
        let first = !self.is_open();
        let offset = if first { self.at } else { self.solicited_end };
        let bytes = burst_bytes.min(self.take - offset);
        assert!(bytes > 0, "an R2T must request at least one byte");
        let number = self.r2t_sn;
        let ttt = tag(slot, self.r2t_sn);
        self.r2t_sn += 1;
        self.solicited_end = offset + bytes;
        if first {
            (self.ttt, self.data_sn, self.burst_end) = (ttt, 0, self.solicited_end);
        } else {
            self.queued += 1;
        }
        Solicitation { ttt, number, offset, bytes }
    }
}

/// The fields of an R2T.
pub(super) struct Solicitation {
    pub ttt: u32,
    pub number: u32,
    pub offset: u32,
    pub bytes: u32,
}

/// Builds the target transfer tag of an R2T. It encodes the task's slot, so that Data-Out needs no search.
fn tag(slot: u16, number: u32) -> u32 {
    u32::from(slot) << 16 | number & 0xFFFF
}

#[cfg(test)]
mod tests {
    use zerocopy::FromZeros;

    use super::*;

    #[test]
    fn empty_pdus_that_use_up_the_data_sn_fail_their_command() {
        let mut incoming = Incoming::new(DataOutBuffer::None, 512, 0, true, 512);
        incoming.data_sn = u32::MAX - 1;
        let results = [u32::MAX - 1, u32::MAX].map(|data_sn| {
            incoming.check(&DataOut { ttt: NO_TAG.into(), data_sn: data_sn.into(), ..DataOut::new_zeroed() })
        });
        assert_eq!(results, [Ok(false), Err(DataOutError::Sequence)]);
    }
}
