//! The send path: encodes replies into batches of PDUs.

use std::collections::VecDeque;
use std::io::IoSlice;

use ashlar_codec::{crc32c, crc32c_append};
use ashlar_env::Buf;
use ashlar_target_common::batch::Batch;
use zerocopy::big_endian::{U16, U32, U64};
use zerocopy::{FromZeros, IntoBytes};

use super::reply::{Done, Reply, Residual};
use crate::login::parameters::Parameters;
use crate::scsi::{Data, Status};
use crate::wire::bhs::{FINAL, Length};
use crate::wire::response::{
    Async, DataIn, LoginResponse, LogoutResponse, NopIn, Numbers, R2t, Reject, ScsiResponse,
    TaskManagementResponse, TextResponse,
};
use crate::wire::{BHS_BYTES, NO_TAG, opcode, padding};

/// Maximum replies per batch.
const BATCH_REPLIES: usize = 32;
/// With more replies than this queued, batches shrink to [`BATCH_REPLIES_DEEP`], because consecutive large
/// sends outrun the initiator and overflow the CPU cache.
const DEEP_REPLIES: usize = 48;
/// Maximum replies per batch while more than [`DEEP_REPLIES`] are queued.
const BATCH_REPLIES_DEEP: usize = 16;
/// No further PDU is added to a batch that has this many slices.
pub const BATCH_SLICES: usize = 3 * BATCH_REPLIES;

/// Data-In that is being split into PDUs.
struct Outgoing {
    done: Done,
    /// Total bytes to send.
    total: u32,
    sent: u32,
    data_sn: u32,
    /// The index of the current buffer; `piece_sent` bytes of it have been sent.
    piece: usize,
    piece_sent: usize,
}

#[derive(Default)]
pub(super) struct Sender {
    queue: VecDeque<Reply>,
    /// Bytes held by the replies in `queue`.
    queued_bytes: usize,
    /// Bytes of Text and NOP-In responses in `queue` and, in the next field, in `batch`.
    queued_text_nop_bytes: usize,
    batch_text_nop_bytes: usize,
    outgoing: Option<Outgoing>,
    batch: Batch,
    stat_sn: u32,
    header_digest: bool,
    data_digest: bool,
    segment_bytes: u32,
    burst_bytes: u32,
    /// PDUs encoded since the last [`Self::take_pdus`].
    pdus: u64,
}

/// The current ExpCmdSN and MaxCmdSN.
#[derive(Clone, Copy, Default)]
pub(super) struct CommandNumbers {
    pub expected: u32,
    pub last: u32,
}

impl Sender {
    /// Applies the negotiated parameters on entering full feature phase.
    pub fn established(&mut self, parameters: &Parameters, depth: usize) {
        self.header_digest = parameters.header_digest;
        self.data_digest = parameters.data_digest;
        // Only the last PDU of a command may need padding.
        self.segment_bytes = parameters.send_segment_bytes & !3;
        self.burst_bytes = parameters.burst_bytes & !3;
        self.queue.reserve(depth);
        self.batch.reserve(BATCH_REPLIES * 64, BATCH_SLICES + 8);
    }

    pub fn push(&mut self, reply: Reply) {
        self.queued_bytes += reply.held_bytes();
        self.queued_text_nop_bytes += reply.text_nop_bytes();
        self.queue.push_back(reply);
    }

    pub fn has_pending(&self) -> bool {
        self.batch.bytes_left() > 0 || self.outgoing.is_some() || !self.queue.is_empty()
    }

    pub fn pending_bytes(&self) -> usize {
        let outgoing = self.outgoing.as_ref().map_or(0, |outgoing| (outgoing.total - outgoing.sent) as usize);
        self.batch.bytes_left() + outgoing + self.queued_bytes
    }

    /// Returns the unsent bytes of Text and NOP-In responses.
    pub fn text_nop_bytes(&self) -> usize {
        self.queued_text_nop_bytes + if self.batch.bytes_left() > 0 { self.batch_text_nop_bytes } else { 0 }
    }

    pub fn clear(&mut self) {
        self.queue.clear();
        (self.queued_bytes, self.queued_text_nop_bytes) = (0, 0);
        self.outgoing = None;
        self.batch.clear();
    }

    pub fn gather<'a>(&'a mut self, slices: &mut [IoSlice<'a>], numbers: CommandNumbers) -> usize {
        if self.batch.bytes_left() == 0 {
            self.encode_batch(numbers);
        }
        self.batch.gather(slices)
    }

    pub fn advance(&mut self, n: usize) {
        self.batch.advance(n);
    }

    fn encode_batch(&mut self, numbers: CommandNumbers) {
        self.batch.clear();
        self.batch_text_nop_bytes = 0;
        let limit = if self.queue.len() > DEEP_REPLIES { BATCH_REPLIES_DEEP } else { BATCH_REPLIES };
        let mut replies = 0;
        while self.batch.slice_count() < BATCH_SLICES {
            if let Some(outgoing) = self.outgoing.take() {
                self.data_in(outgoing, numbers);
                continue;
            }
            if replies == limit {
                return;
            }
            let Some(reply) = self.queue.pop_front() else { return };
            self.queued_bytes -= reply.held_bytes();
            self.queued_text_nop_bytes -= reply.text_nop_bytes();
            self.batch_text_nop_bytes += reply.text_nop_bytes();
            replies += 1;
            self.encode(reply, numbers);
        }
    }

    pub fn take_pdus(&mut self) -> u64 {
        std::mem::take(&mut self.pdus)
    }

    /// Returns the sequence numbers for a PDU, and advances StatSN if `counts` is set.
    fn numbers(&mut self, numbers: CommandNumbers, counts: bool) -> Numbers {
        let stat_sn = U32::new(self.stat_sn);
        self.stat_sn = self.stat_sn.wrapping_add(counts.into());
        Numbers { stat_sn, exp_cmd_sn: U32::new(numbers.expected), max_cmd_sn: U32::new(numbers.last) }
    }

    fn pdu(&mut self, header: &impl PduHeader, data: &[u8]) {
        self.pdus += 1;
        self.batch.push_header(header.as_bytes(), self.header_digest);
        push_segment(&mut self.batch, data, self.data_digest);
    }

    fn encode(&mut self, reply: Reply, at: CommandNumbers) {
        match reply {
            Reply::Done(done) => self.done(done, at),
            Reply::R2t { lun, tag, ttt, number, offset, bytes } => {
                let mut header = R2t::new_zeroed();
                (header.opcode, header.flags, header.lun) = (opcode::R2T, FINAL, U64::new(lun));
                (header.itt, header.ttt, header.r2t_sn) = (U32::new(tag), U32::new(ttt), U32::new(number));
                (header.offset, header.wanted_bytes) = (U32::new(offset), U32::new(bytes));
                header.numbers = self.numbers(at, false);
                self.pdu(&header, &[]);
            }
            Reply::Login { mut header, text } => {
                header.numbers = self.numbers(at, true);
                header.length = Length::for_data(text.len() as u32);
                self.pdus += 1;
                // Negotiated digests apply only after the final Login Response.
                self.batch.push_header(header.as_bytes(), false);
                push_segment(&mut self.batch, &text, false);
            }
            Reply::Nop { tag, ttt, data } => {
                let mut header = NopIn::new_zeroed();
                (header.opcode, header.flags) = (opcode::NOP_IN, FINAL);
                (header.itt, header.ttt) = (U32::new(tag), U32::new(ttt));
                header.length = Length::for_data(data.len() as u32);
                header.numbers = self.numbers(at, tag != NO_TAG);
                self.pdu(&header, &data);
            }
            encode_other => self.encode_other(encode_other, at),
        }
    }

    /// Encodes the infrequent kinds of reply.
    fn encode_other(&mut self, reply: Reply, at: CommandNumbers) {
        let numbers = self.numbers(at, true);
        match reply {
            Reply::TaskManagement { tag, status } => {
                let mut header = TaskManagementResponse { numbers, ..FromZeros::new_zeroed() };
                (header.opcode, header.flags) = (opcode::TASK_MANAGEMENT_RESPONSE, FINAL);
                (header.response, header.itt) = (status as u8, U32::new(tag));
                self.pdu(&header, &[]);
            }
            Reply::Text { tag, ttt, flags, text } => {
                let mut header = TextResponse { flags, numbers, ..FromZeros::new_zeroed() };
                (header.opcode, header.itt, header.ttt) =
                    (opcode::TEXT_RESPONSE, U32::new(tag), U32::new(ttt));
                header.length = Length::for_data(text.len() as u32);
                self.pdu(&header, &text);
            }
            Reply::Logout { tag, response, wait, retain } => {
                let mut header = LogoutResponse { response, numbers, ..FromZeros::new_zeroed() };
                (header.opcode, header.flags, header.itt) = (opcode::LOGOUT_RESPONSE, FINAL, U32::new(tag));
                (header.time_to_wait, header.time_to_retain) = (U16::new(wait), U16::new(retain));
                self.pdu(&header, &[]);
            }
            Reply::Async { event, seconds } => {
                let mut header = Async { event, numbers, ..FromZeros::new_zeroed() };
                (header.opcode, header.flags, header.itt) = (opcode::ASYNC, FINAL, U32::new(NO_TAG));
                header.parameter3 = U16::new(seconds);
                self.pdu(&header, &[]);
            }
            Reply::Reject { reason, header: rejected } => {
                let mut header = Reject { reason: reason as u8, numbers, ..FromZeros::new_zeroed() };
                (header.opcode, header.flags, header.itt) = (opcode::REJECT, FINAL, U32::new(NO_TAG));
                header.length = Length::for_data(BHS_BYTES as u32);
                self.pdu(&header, rejected.as_bytes());
            }
            Reply::Done(_) | Reply::R2t { .. } | Reply::Login { .. } | Reply::Nop { .. } => {
                unreachable!("handled by encode")
            }
        }
    }

    fn done(&mut self, done: Done, at: CommandNumbers) {
        let total = (done.data.bytes() as u32).min(done.in_bytes);
        if total == 0 {
            return self.response(&done, 0, at);
        }
        self.data_in(Outgoing { done, total, sent: 0, data_sn: 0, piece: 0, piece_sent: 0 }, at);
    }

    /// Encodes the next Data-In PDU, followed by a SCSI Response if the last one cannot carry the status.
    fn data_in(&mut self, mut outgoing: Outgoing, at: CommandNumbers) {
        let in_burst = outgoing.sent % self.burst_bytes;
        let len = self.segment_bytes.min(self.burst_bytes - in_burst).min(outgoing.total - outgoing.sent);
        let ends = outgoing.sent + len == outgoing.total;
        let ends_burst = ends || in_burst + len == self.burst_bytes;
        let done = &outgoing.done;
        // The status is collapsed into the last Data-In PDU if it is GOOD without a residual.
        let with_status = ends && done.status == Status::Good && done.residual == Residual::None;
        let mut flags = if ends_burst { FINAL } else { 0 };
        let mut numbers = Numbers { stat_sn: U32::ZERO, ..self.numbers(at, false) };
        if with_status {
            flags |= DataIn::STATUS;
            numbers = self.numbers(at, true);
        }
        let header = DataIn {
            opcode: opcode::DATA_IN,
            flags,
            reserved: 0,
            status: 0,
            length: Length::for_data(len),
            lun: U64::ZERO,
            itt: U32::new(done.tag),
            ttt: U32::new(NO_TAG),
            numbers,
            data_sn: U32::new(outgoing.data_sn),
            offset: U32::new(outgoing.sent),
            residual: U32::ZERO,
        };
        self.pdus += 1;
        self.batch.push_header(header.as_bytes(), self.header_digest);
        let crc = self.pieces(&mut outgoing, len as usize);
        end_segment(&mut self.batch, len as usize, crc, self.data_digest);
        outgoing.sent += len;
        outgoing.data_sn += 1;
        match (ends, with_status) {
            (true, true) => {}
            (true, false) => self.response(&outgoing.done, outgoing.data_sn, at),
            (false, _) => self.outgoing = Some(outgoing),
        }
    }

    /// Appends the next `len` bytes of Data-In to the batch. Returns their CRC if data digests are enabled.
    fn pieces(&mut self, outgoing: &mut Outgoing, mut len: usize) -> u32 {
        let mut crc = 0;
        while len > 0 {
            let piece_len = outgoing.done.data.piece(outgoing.piece).len();
            let n = len.min(piece_len - outgoing.piece_sent);
            let part = match &mut outgoing.done.data {
                // Usually the data is one buffer that is sent whole. Move it to avoid a reference count
                // update.
                Data::One(buf) if n == piece_len => std::mem::replace(buf, Buf::zeroes(n)),
                data => data.part(outgoing.piece, outgoing.piece_sent, n),
            };
            if self.data_digest {
                crc = crc32c_append(crc, &part);
            }
            outgoing.piece_sent += n;
            if outgoing.piece_sent == piece_len {
                (outgoing.piece, outgoing.piece_sent) = (outgoing.piece + 1, 0);
            }
            if n > 0 {
                self.batch.push_data(part);
            }
            len -= n;
        }
        crc
    }

    fn response(&mut self, done: &Done, data_pdus: u32, at: CommandNumbers) {
        let mut header = ScsiResponse::new_zeroed();
        let (residual_flag, residual) = done.residual.fields();
        (header.opcode, header.flags) = (opcode::SCSI_RESPONSE, FINAL | residual_flag);
        (header.status, header.itt) = (done.status as u8, U32::new(done.tag));
        (header.residual, header.exp_data_sn) = (U32::new(residual), U32::new(done.r2ts + data_pdus));
        header.numbers = self.numbers(at, true);
        let Some(sense) = &done.sense else { return self.pdu(&header, &[]) };
        let mut data = [0; 2 + SENSE_BYTES_MAX];
        let len = sense.len().min(SENSE_BYTES_MAX);
        data[..2].copy_from_slice(&(len as u16).to_be_bytes());
        data[2..2 + len].copy_from_slice(&sense[..len]);
        header.length = Length::for_data(2 + len as u32);
        self.pdu(&header, &data[..2 + len]);
    }
}

/// Maximum length of sense data in bytes (SPC-4, section 4.5).
const SENSE_BYTES_MAX: usize = 252;

/// The header of a PDU that is not Data-In.
trait PduHeader: IntoBytes + zerocopy::Immutable {}

impl<T: IntoBytes + zerocopy::Immutable> PduHeader for T {}

impl Data {
    /// Returns the buffer with index `number`, which must exist.
    fn piece(&self, number: usize) -> &Buf {
        match self {
            Self::One(buf) if number == 0 => buf,
            Self::Many(bufs) => &bufs[number],
            Self::None | Self::One(_) => unreachable!("the buffer index is in range"),
        }
    }

    /// Returns `len` bytes of buffer `number`, from offset `start`.
    fn part(&self, number: usize, start: usize, len: usize) -> Buf {
        self.piece(number).slice(start, len)
    }
}

impl Done {
    /// Returns the number of Data-In bytes to send.
    pub fn data_bytes(&self) -> usize {
        self.data.bytes().min(self.in_bytes as usize)
    }
}

impl Reply {
    /// Returns the memory charged for this reply, in bytes. Every reply counts at least its header, so that a
    /// flood of rejects is bounded too.
    fn held_bytes(&self) -> usize {
        let data = match self {
            Self::Done(done) => done.data_bytes(),
            Self::Login { text, .. } | Self::Text { text, .. } => text.len(),
            Self::Nop { data, .. } => data.len(),
            _ => 0,
        };
        BHS_BYTES + data
    }

    /// Returns the bytes charged for a Text or NOP-In response, and 0 for any other reply.
    fn text_nop_bytes(&self) -> usize {
        if matches!(self, Self::Text { .. } | Self::Nop { .. }) { self.held_bytes() } else { 0 }
    }
}

/// Builds a Login Response with the fields that are copied from the request.
pub(super) fn login_response(request: &crate::wire::request::Login) -> Box<LoginResponse> {
    let mut header = LoginResponse::new_zeroed();
    header.opcode = opcode::LOGIN_RESPONSE;
    (header.isid, header.itt) = (request.isid, request.itt);
    header.tsih = request.tsih;
    Box::new(header)
}

/// Appends a copy of a complete data segment.
fn push_segment(batch: &mut Batch, bytes: &[u8], digest: bool) {
    batch.push_bytes(bytes);
    end_segment(batch, bytes.len(), if digest { crc32c(bytes) } else { 0 }, digest);
}

/// Ends a data segment of `len` bytes with CRC `crc`: appends the padding and the digest, which covers both.
fn end_segment(batch: &mut Batch, len: usize, crc: u32, digest: bool) {
    let pad = &[0; 3][..padding(len)];
    batch.push_bytes(pad);
    if digest && len > 0 {
        let crc = if pad.is_empty() { crc } else { crc32c_append(crc, pad) };
        batch.push_bytes(&crc.to_le_bytes());
    }
}
